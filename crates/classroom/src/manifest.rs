//! The manifest: the file in which a team tells other teams the identities and addresses of its nodes.
//!
//! Reading accepts whatever a node can work with. [`TeamManifest::problems`] lists what strict programs would refuse.

use mutirao_wire::course::{Master, Party, Role, VERSION};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use uuid::Variant;

/// The nodes of one team.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TeamManifest {
    pub group: String,
    pub masters: Vec<Master>,
    /// The workers, each with its `home_master`.
    pub workers: Vec<(Party, Master)>,
    /// `telemetry_destination`: the collector that receives reports.
    pub collector: Option<Master>,
    /// The entries whose `version` is missing or wrong.
    pub unversioned: Vec<String>,
}

/// Deserialises the value at `path`, or adds the reason for failure to `errors`.
fn parse_entry<T: DeserializeOwned>(value: &Value, path: &str, errors: &mut Vec<String>) -> Option<T> {
    serde_path_to_error::deserialize(value).map_err(|error| errors.push(format!("{path}: {error}"))).ok()
}

/// Parses a master's entry. Its `Party` fields are first parsed on their own, because serde's errors for a flattened
/// struct do not name the key.
fn parse_master(value: &Value, path: &str, errors: &mut Vec<String>) -> Option<Master> {
    parse_entry::<Party>(value, path, errors).and_then(|_| parse_entry(value, path, errors))
}

impl TeamManifest {
    /// Parses a manifest. Returns the usable entries, and an error for each unusable one.
    pub fn read(text: &str) -> Result<(TeamManifest, Vec<String>), serde_json::Error> {
        #[derive(Deserialize)]
        #[serde(expecting = "an object with group_label and nodes")]
        struct ManifestFile {
            version: Option<Value>,
            group_label: String,
            nodes: Vec<Value>,
            telemetry_destination: Option<Value>,
        }
        let file: ManifestFile = serde_json::from_str(text)?;
        let mut it = TeamManifest { group: file.group_label, ..TeamManifest::default() };
        let mut errors = Vec::new();
        let mut versions = vec![("the file".to_owned(), file.version.as_ref())];
        for (at, node) in file.nodes.iter().enumerate() {
            let path = format!("nodes[{at}]");
            match parse_entry::<Party>(node, &path, &mut errors) {
                Some(party) if party.node_role == Role::Worker => {
                    let home = parse_master(&node["home_master"], &format!("{path}.home_master"), &mut errors);
                    it.workers.extend(home.map(|home| (party, home)));
                }
                Some(party) if party.node_role == Role::Master => {
                    it.masters.extend(parse_master(node, &path, &mut errors))
                }
                Some(_) => errors.push(format!("{path}: expected the node_role master or worker")),
                None => {}
            }
            versions.push((path, node.get("version")));
        }
        if let Some(collector) = &file.telemetry_destination {
            it.collector = parse_master(collector, "telemetry_destination", &mut errors);
            versions.push(("telemetry_destination".to_owned(), collector.get("version")));
        }
        for node in it.listeners().filter(|node| node.address().is_wildcard() || node.port == 0) {
            errors.push(format!("{node} has no usable address; write the address of its machine and its port"));
        }
        versions.retain(|(_, version)| version.is_none_or(|version| version != VERSION));
        it.unversioned = versions.into_iter().map(|(path, _)| path).collect();
        Ok((it, errors))
    }

    /// Serialises the manifest as pretty-printed JSON.
    pub fn to_json(&self) -> String {
        let with = |mut object: Value, key: &str, value: Value| {
            object[key] = value;
            object
        };
        let versioned = |object| with(object, "version", json!(VERSION));
        let workers = self.workers.iter().map(|(worker, home)| with(json!(worker), "home_master", json!(home)));
        let nodes: Vec<Value> = self.masters.iter().map(|it| json!(it)).chain(workers).map(versioned).collect();
        let collector = self.collector.as_ref().map(|it| versioned(json!(it)));
        let file = json!({"group_label": self.group, "nodes": nodes, "telemetry_destination": collector});
        format!("{:#}\n", versioned(file))
    }

    /// The masters and the workers.
    pub fn nodes(&self) -> impl Iterator<Item = &Party> {
        self.masters.iter().map(|it| &it.party).chain(self.workers.iter().map(|it| &it.0))
    }

    fn listeners(&self) -> impl Iterator<Item = &Master> {
        self.masters.iter().chain(&self.collector)
    }

    /// Lists the problems in this manifest and its conflicts with `others`, each with a fix. `local` means that all
    /// teams share one machine.
    pub fn problems(&self, others: &[&TeamManifest], local: bool) -> Vec<String> {
        let group = &self.group;
        let mut found = Vec::new();
        let mut require = |holds: bool, problem: String| found.extend((!holds).then_some(problem));
        let paths = self.unversioned.join(", ");
        require(paths.is_empty(), format!("the version is missing or wrong in {paths}; write \"{VERSION}\""));
        let is_label = Party::labelled(Default::default(), &format!("{group}_master_01")).is_some();
        require(is_label, format!("the group_label is `{group}`; expected a label such as grupo_07"));
        require(!self.masters.is_empty(), "the manifest has no usable master; add one to `nodes`".to_owned());
        for (at, it) in self.nodes().enumerate() {
            let id = it.node_id;
            let form = if it.node_role == Role::Worker { "_worker_NN" } else { "" };
            let fits = it.group_label == *group && Party::labelled(id, &it.node_label).as_ref() == Some(it);
            require(
                fits || !is_label,
                format!(
                    "{it}: wrong labels; expected the group_label {group} and a node_label of the form \
                     {group}_master_NN{form}"
                ),
            );
            let is_random = id.get_version_num() == 4 && id.get_variant() == Variant::RFC4122;
            require(is_random, format!("{it}: the node_id {id} is not a UUID4; generate a random one"));
            for other in self.nodes().take(at).chain(others.iter().flat_map(|other| other.nodes())) {
                require(other.node_label != it.node_label, format!("{it} is listed twice; remove or rename one"));
                require(
                    other.node_id != id || other == it,
                    format!("{it} has the same node_id as {other}; generate a new one"),
                );
            }
        }
        for (at, it) in self.masters.iter().enumerate() {
            for other in self.masters[..at].iter().chain(others.iter().flat_map(|other| &other.masters)) {
                let differs = other.address() != it.address() || other == it;
                require(differs, format!("{it} has the address of {}; choose another port", other.party));
            }
        }
        for Master { party, host, .. } in self.listeners().filter(|it| it.address().is_loopback()) {
            let fix = "write its network address, or add --local if all teams share this machine";
            require(local, format!("{party}: other machines cannot reach {host}; {fix}"));
        }
        for (it, home) in &self.workers {
            let listed = self.masters.iter().find(|master| it.node_label.starts_with(&format!("{}_", master.party)));
            let fix = match listed {
                Some(listed) => format!("other programs compare home_master as text, so write exactly {listed}"),
                None => "add that master to `nodes`, and start the worker's node_label with the master's node_label"
                    .to_owned(),
            };
            require(listed == Some(home), format!("{it}: its home_master is {home}; {fix}"));
        }
        let is_official = self.collector.as_ref().is_none_or(|it| it.party == Party::collector());
        require(
            is_official,
            format!("telemetry_destination is not the collector; write {}", json!(Party::collector())),
        );
        found
    }
}
