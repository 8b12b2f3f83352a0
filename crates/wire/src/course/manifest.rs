//! The manifest: the file in which a team tells other teams the identities and addresses of its nodes.
//!
//! Reading accepts whatever a node can work with. [`Manifest::problems`] lists what strict programs would refuse.

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use uuid::Variant;

use super::{Master, Party, Role, VERSION};

/// The nodes of one team.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Manifest {
    pub group: String,
    pub masters: Vec<Master>,
    /// Each with its `home_master`.
    pub workers: Vec<(Party, Master)>,
    /// `telemetry_destination`.
    pub collector: Option<Master>,
    /// The entries whose `version` is missing or wrong.
    #[doc(hidden)]
    pub unversioned: Vec<String>,
}

/// Reads the value at `place`, or adds to `faults` why that fails.
fn entry<T: DeserializeOwned>(value: &Value, place: &str, faults: &mut Vec<String>) -> Option<T> {
    serde_path_to_error::deserialize(value).map_err(|error| faults.push(format!("{place}: {error}"))).ok()
}

/// Reads the identity first, because errors in a flattened struct do not name their key.
fn master(value: &Value, place: &str, faults: &mut Vec<String>) -> Option<Master> {
    entry::<Party>(value, place, faults).and_then(|_| entry(value, place, faults))
}

impl Manifest {
    /// Reads a file. Returns the usable entries, and what is wrong with each of the others.
    pub fn read(text: &str) -> Result<(Manifest, Vec<String>), serde_json::Error> {
        #[derive(Deserialize)]
        #[serde(expecting = "an object with group_label and nodes")]
        struct File {
            version: Option<Value>,
            group_label: String,
            nodes: Vec<Value>,
            telemetry_destination: Option<Value>,
        }
        let file: File = serde_json::from_str(text)?;
        let mut it = Manifest { group: file.group_label, ..Manifest::default() };
        let mut faults = Vec::new();
        let mut versions = vec![("the file".to_owned(), file.version.as_ref())];
        for (at, node) in file.nodes.iter().enumerate() {
            let place = format!("nodes[{at}]");
            match entry::<Party>(node, &place, &mut faults) {
                Some(party) if party.node_role == Role::Worker => {
                    let home = master(&node["home_master"], &format!("{place}.home_master"), &mut faults);
                    it.workers.extend(home.map(|home| (party, home)));
                }
                Some(party) if party.node_role == Role::Master => it.masters.extend(master(node, &place, &mut faults)),
                Some(_) => faults.push(format!("{place}: expected the node_role master or worker")),
                None => {}
            }
            versions.push((place, node.get("version")));
        }
        if let Some(collector) = &file.telemetry_destination {
            it.collector = master(collector, "telemetry_destination", &mut faults);
            versions.push(("telemetry_destination".to_owned(), collector.get("version")));
        }
        for node in it.listeners().filter(|node| node.address().is_wildcard() || node.port == 0) {
            faults.push(format!("{node} cannot be called; write the address of its machine and its port"));
        }
        versions.retain(|(_, version)| version.is_none_or(|version| version != VERSION));
        it.unversioned = versions.into_iter().map(|(place, _)| place).collect();
        Ok((it, faults))
    }

    /// The text of the file.
    pub fn text(&self) -> String {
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
    pub fn parties(&self) -> impl Iterator<Item = &Party> {
        self.masters.iter().map(|it| &it.party).chain(self.workers.iter().map(|it| &it.0))
    }

    fn listeners(&self) -> impl Iterator<Item = &Master> {
        self.masters.iter().chain(&self.collector)
    }

    /// What is wrong with it, alone or next to `others`, and how to fix that. `local`: all teams share one machine.
    pub fn problems(&self, others: &[&Manifest], local: bool) -> Vec<String> {
        let group = &self.group;
        let mut found = Vec::new();
        let mut unless = |holds: bool, problem: String| found.extend((!holds).then_some(problem));
        let places = self.unversioned.join(", ");
        unless(places.is_empty(), format!("the version is missing or wrong in {places}; write \"{VERSION}\""));
        let is_label = Party::labelled(Default::default(), &format!("{group}_master_01")).is_some();
        unless(is_label, format!("the group_label is `{group}`; write it like grupo_07"));
        unless(!self.masters.is_empty(), "it has no usable master; add one to `nodes`".to_owned());
        for (at, it) in self.parties().enumerate() {
            let id = it.node_id;
            let form = if it.node_role == Role::Worker { "_worker_NN" } else { "" };
            let fits = it.group_label == *group && Party::labelled(id, &it.node_label).as_ref() == Some(it);
            unless(fits || !is_label, format!("{it}: wrong labels; write {group} and {group}_master_NN{form}"));
            let is_random = id.get_version_num() == 4 && id.get_variant() == Variant::RFC4122;
            unless(is_random, format!("{it}: the node_id {id} is no UUID4; generate a random one"));
            for other in self.parties().take(at).chain(others.iter().flat_map(|other| other.parties())) {
                unless(other.node_label != it.node_label, format!("{it} is listed twice; remove or rename one"));
                unless(
                    other.node_id != id || other == it,
                    format!("{it} has the node_id of {other}; generate another"),
                );
            }
        }
        for (at, it) in self.masters.iter().enumerate() {
            for other in self.masters[..at].iter().chain(others.iter().flat_map(|other| &other.masters)) {
                let differs = other.address() != it.address() || other == it;
                unless(differs, format!("{it} has the address of {}; choose another port", other.party));
            }
        }
        for Master { party, host, .. } in self.listeners().filter(|it| it.address().is_loopback()) {
            let fix = "write its address in the network, or add --local if all teams share this machine";
            unless(local, format!("{party}: other machines cannot reach {host}; {fix}"));
        }
        for (it, home) in &self.workers {
            let listed = self.masters.iter().find(|master| it.node_label.starts_with(&format!("{}_", master.party)));
            let fix = match listed {
                Some(listed) => format!("programs compare it as text, so write {listed}"),
                None => "list that master, and start the worker's label with the master's".to_owned(),
            };
            unless(listed == Some(home), format!("{it}: its home_master is {home}; {fix}"));
        }
        let is_official = self.collector.as_ref().is_none_or(|it| it.party == Party::collector());
        unless(is_official, format!("telemetry_destination is not the collector; write {}", json!(Party::collector())));
        found
    }
}
