//! `--group-label`, `--label` and `--manifest`: looks the node up in the team manifests, and derives its other options
//! from them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::str::FromStr;

use clap::Args;
use mutirao_classroom::manifest::TeamManifest;
use mutirao_cli_support::option_types::{
    AdvertiseArg, BindHost, CollectorArg, DurationArg, GroupLabel, NameArg, PeerArg, PeerListArg,
};
use mutirao_cli_support::options::{OptionError, check};
use mutirao_loans::course::CourseSettings;
use mutirao_os::PROGRAM;
use mutirao_wire::Host;
use mutirao_wire::course::{Master, Party, Role};
use serde::Deserialize;

use crate::cli::node::options::RunArgs;
use crate::cli::path;

#[derive(Args, Clone, Debug, Default, Deserialize, PartialEq)]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct TeamArgs {
    /// Your team, such as grupo_07 or 7. The node reads the imported manifests and takes the defaults of the course:
    /// --capacity 10 --release 4 --retry-pause 0, and one slot for a worker
    #[arg(long, value_name = "GROUP", help_heading = "Class of 2026/2")]
    group_label: Option<GroupLabel>,

    /// This node's label in its team, such as master_01, worker_02 or master_02_worker_01; sets the name [default: the
    /// first master; a worker gets a number from its id]
    #[arg(long, value_name = "LABEL", help_heading = "Class of 2026/2")]
    label: Option<NameArg>,

    /// Manifest of a team, with the identities and addresses of its nodes; can be repeated. NODE_MANIFEST separates
    /// files by commas
    #[arg(long, value_name = "FILE", help_heading = "Class of 2026/2", value_parser = path::parser())]
    #[arg(value_delimiter = ',')]
    #[serde(deserialize_with = "path::toml_list")]
    manifest: Option<Vec<PathBuf>>,
}

/// A node's course settings, derived from the options and the manifests.
#[derive(Default)]
pub(crate) struct Team {
    /// Whether `--group-label` or `--label` was given, which makes the node use the course's default settings.
    pub(crate) is_enrolled: bool,
    pub(crate) name: Option<NameArg>,
    /// The manifest entry of this master or, on a worker, of its master.
    pub(crate) home: Option<Master>,
    pub(crate) settings: CourseSettings,
    /// The manifests that were read.
    pub(crate) files: Vec<PathBuf>,
}

impl TeamArgs {
    /// Fills in unset options from a lower-priority source.
    pub(crate) fn or(self, other: TeamArgs) -> TeamArgs {
        let label = self.label.or(other.label);
        let manifest = self.manifest.or(other.manifest);
        TeamArgs { group_label: self.group_label.or(other.group_label), label, manifest }
    }

    /// Derives a node's course settings from the manifests, given its role and the values of `--name` and `--master`.
    pub(crate) fn team(&self, role: Role, name: Option<NameArg>, masters: &[PeerArg]) -> Result<Team, OptionError> {
        let party = |label: &str| Party::labelled(Default::default(), label);
        let mut team = Team { is_enrolled: self.group_label.is_some() || self.label.is_some(), ..Team::default() };
        let manifests = team.read(self.manifest.clone().unwrap_or_default()).map_err(OptionError)?;
        let label = self.label.as_ref().or(name.as_ref()).map(|it| it.0.as_str());
        let group = self.group_label.clone().map(|it| it.0).or_else(|| Some(party(label?)?.group_label));
        let Some(group) = group.filter(|_| team.is_enrolled || !manifests.is_empty()) else {
            check(self.label.is_none(), || "--label needs --group-label, such as grupo_07".to_owned())?;
            return Ok(Team { name, ..team });
        };
        let own = || manifests.iter().filter(|it| it.group == group);
        let own_masters = || own().flat_map(|it| &it.masters);
        let specified =
            own_masters().find(|it| masters.first().is_some_and(|specified| specified.address == it.address()));
        let first = specified.or(own_masters().next());
        let master = first.map_or_else(|| format!("{group}_master_01"), |it| it.party.to_string());
        team.settings.collector = own().find_map(|it| it.collector.clone()).or(team.settings.collector);
        let full = match label {
            // Leave the worker unnamed, so that the same command can start any number of workers.
            None if role == Role::Worker => return Ok(Team { home: first.cloned(), ..team }),
            None => master,
            Some(label) if label.starts_with("worker_") => format!("{master}_{label}"),
            Some(label) if label.starts_with("master_") => format!("{group}_{label}"),
            Some(label) => label.to_owned(),
        };
        let given = format!("--{} {}", if self.label.is_some() { "label" } else { "name" }, label.unwrap_or(&full));
        check(party(&full).is_some_and(|it| it.node_role == role && it.group_label == group), || {
            let example = if role == Role::Worker { "worker_02 or master_01_worker_02" } else { "master_01" };
            format!("{given}: expected a label in {group}, such as {example}")
        })?;
        check(self.label.is_none() || name.is_none_or(|name| name.0 == full), || {
            format!("{given} sets the name {full}; remove the conflicting --name")
        })?;
        let listed = own().flat_map(TeamManifest::nodes).filter(|it| it.node_role == role);
        let listed: Vec<String> = listed.map(Party::to_string).collect();
        check(listed.is_empty() || listed.contains(&full), || {
            let fix = format!("use one of these, or add it with `{PROGRAM} class manifest create`");
            format!("{given}: the manifest of {group} has no {full}, only {}; {fix}", listed.join(", "))
        })?;
        let home = own_masters().find(|it| full.split("_worker_").next() == Some(&it.party.node_label)).cloned();
        Ok(Team { name: Some(NameArg(full)), home, ..team })
    }
}

impl Team {
    /// Reads the given manifests, plus the imported manifests of other groups.
    fn read(&mut self, files: Vec<PathBuf>) -> Result<Vec<TeamManifest>, String> {
        let given: Result<Vec<TeamManifest>, String> = files.iter().map(|file| super::read(file)).collect();
        let mut manifests = given.map_err(|error| format!("--manifest {error}"))?;
        self.files = files;
        for file in if self.is_enrolled { super::imported() } else { Vec::new() } {
            let manifest = super::read(&file).map_err(|error| format!("{error}; import it again, or delete it"))?;
            if manifests.iter().all(|it| it.group != manifest.group) {
                manifests.push(manifest);
                self.files.push(file);
            }
        }
        self.settings.masters = manifests.iter().flat_map(|it| it.masters.clone()).collect();
        self.settings.workers = manifests.iter().flat_map(|it| &it.workers).map(|it| it.0.clone()).collect();
        self.settings.collector = manifests.iter().find_map(|it| it.collector.clone());
        Ok(manifests)
    }

    /// Resolves a master's team, and fills in its name, thresholds, peers and addresses in `args`.
    pub(crate) fn for_master(args: &mut RunArgs) -> Result<Team, OptionError> {
        let mut team = args.shared.team.team(Role::Master, args.name.take(), &[])?;
        args.name = team.name.clone();
        if team.is_enrolled && args.capacity.is_none() {
            args.capacity = Some(10);
            args.release = args.release.or(Some(4));
        }
        args.retry_pause = args.retry_pause.or(team.is_enrolled.then_some(DurationArg(Default::default())));
        if let Some(CollectorArg(address)) = &args.collector {
            team.settings.collector = address.as_ref().map(|address| Party::collector().at(address));
        }
        let others = team.settings.masters.iter().filter(|it| Some(*it) != team.home.as_ref());
        args.peer.get_or_insert_default().push(PeerListArg(others.map(|it| PeerArg::new(it.address())).collect()));
        let Some(own) = &team.home else { return Ok(team) };
        let address = own.address();
        let port = *args.port.get_or_insert(own.port);
        let listed = format!(
            "the manifest has {} at {address}, and other teams' programs expect exactly that address",
            own.party
        );
        let fix = format!("leave the option out, or change the manifest with `{PROGRAM} class manifest create`");
        let specified = args.advertise.get_or_insert(AdvertiseArg { host: address.host.clone(), port: None });
        check(specified.host == address.host && specified.port.is_none_or(|port| port == own.port), || {
            format!("--advertise names another address, but {listed}; {fix}")
        })?;
        check(specified.port.unwrap_or(port) == own.port, || {
            format!("--port {port}: {listed}; {fix}. If that port is forwarded to this one, add --advertise {address}")
        })?;
        args.host.get_or_insert(match (BindHost::from_str(&own.host), &address.host) {
            (Ok(host), _) if address.is_loopback() => host,
            (_, Host::Ip(IpAddr::V6(_))) => BindHost(Ipv6Addr::UNSPECIFIED.into()),
            _ => BindHost(Ipv4Addr::UNSPECIFIED.into()),
        });
        Ok(team)
    }
}
