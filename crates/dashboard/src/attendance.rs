//! Compares those who have joined a lab with the workers and neighbours that its masters have now. The dashboard,
//! `member ls`, `why` and `doctor` all show this one result. Times are seconds since 1970.

use std::time::Duration;

use mutirao_wire::time::age_text;
use serde::{Deserialize, Serialize};

use super::state::CircleMember;
use super::{ABSENT, LOST, Master, State, Worker, key_of};

/// A machine asks for its credentials every 5 s. After this many seconds it counts as silent.
const SILENT_AFTER: u64 = 20;

/// The answer to `GET /lab`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Attendance {
    pub now: u64,
    /// The version of the master that answers.
    pub version: String,
    pub members: Vec<LabMember>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LabRole {
    Master,
    #[default]
    Worker,
    Client,
    Neighbour,
}

/// A machine, a person or a neighbour that has joined a lab.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LabMember {
    pub name: String,
    pub role: LabRole,
    /// The circle through which it is a neighbour.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub circle: Option<String>,
    /// The id of its worker. Empty if that is not known.
    pub worker: String,
    /// Whether it is a login node, whose workers come and go.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub slurm: bool,
    /// What has gone wrong with its allocations.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
    /// Its last contact with the master that answers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seen: Option<u64>,
    /// Empty if it has not told it.
    pub version: String,
    /// Whether no master is connected to its worker, or to this neighbour. A client is never absent.
    pub absent: bool,
    /// Whether it has left or was revoked. Answers leave those out.
    #[serde(skip)]
    pub has_ended: bool,
}

impl LabMember {
    /// Whether it runs a worker of this lab.
    pub fn is_machine(&self) -> bool {
        matches!(self.role, LabRole::Master | LabRole::Worker)
    }

    /// The name of its worker, unless its owner has chosen another one since joining.
    pub fn worker_name(&self) -> String {
        if self.role == LabRole::Master { format!("{}-worker", self.name) } else { self.name.clone() }
    }

    /// Whether the worker with this id and name is its own.
    pub fn has_worker(&self, id: &str, name: &str) -> bool {
        self.is_machine() && (id == self.worker || name == self.worker_name())
    }

    /// Whether it is the neighbour that lists show as `NAME` or `NAME (ITS MASTER)`.
    pub fn is_neighbour(&self, shown: &str) -> bool {
        self.role == LabRole::Neighbour && shown.split(' ').next() == Some(&self.name)
    }

    /// `NAME` of `NAME@CIRCLE`, if it is a member of a circle.
    pub fn name_in_circle(&self) -> Option<&str> {
        self.name.strip_suffix(self.circle.as_deref()?)?.strip_suffix('@')
    }

    /// Its version, as people are told it. `None` before the first contact.
    pub fn shown_version(&self) -> Option<&str> {
        self.seen?;
        Some(if self.version.is_empty() { "0.3.0 or older" } else { &self.version })
    }
}

impl Attendance {
    /// The time since the last contact.
    pub fn age(&self, member: &LabMember) -> Option<Duration> {
        Some(Duration::from_secs(self.now.saturating_sub(member.seen?)))
    }

    /// Whether the whole machine has stopped asking, so that more than its worker is missing.
    pub fn is_silent(&self, member: &LabMember) -> bool {
        self.age(member).is_none_or(|age| age.as_secs() >= SILENT_AFTER)
    }

    /// Says whether a member is there, and when its last contact was.
    pub fn presence(&self, member: &LabMember) -> String {
        let name = &member.name;
        let contact = match self.age(member) {
            Some(age) => format!("last contact {} ago", age_text(age)),
            None => "this master has recorded no contact".to_owned(),
        };
        match member.role {
            LabRole::Client => format!("{name} only submits jobs; {contact}"),
            _ if !member.absent => format!("{name} is present; {contact}"),
            LabRole::Neighbour => format!("neighbour {name} is absent; {contact}"),
            _ if self.is_silent(member) => format!("{name} is absent; {contact}"),
            _ => format!("the worker of {name} is absent; {contact} with its machine"),
        }
    }

    /// Names both versions if they differ. A neighbour's version is its own business.
    pub fn other_version(&self, member: &LabMember) -> Option<String> {
        let version = member.shown_version()?;
        let differs = member.role != LabRole::Neighbour && version != self.version;
        differs.then(|| format!("{} has version {version}, and this master has {}", member.name, self.version))
    }

    /// Decides who is absent, and gives each absent machine a worker in the state.
    pub(super) fn compare(&mut self, state: &mut State) {
        self.now = state.now;
        let absent: Vec<bool> = self.members.iter().map(|member| self.is_absent(member, state)).collect();
        for (member, absent) in self.members.iter_mut().zip(absent) {
            member.absent = absent;
            state.workers.retain(|_, worker| worker.status != LOST || !member.has_worker(&worker.id, &worker.name));
        }
        self.members.retain(|member| !member.has_ended);
        let in_circle = |member: &LabMember| {
            let seen = if member.absent { member.seen } else { None };
            Some((member.name.clone(), CircleMember { circle: member.circle.clone()?, seen }))
        };
        state.circle_members = self.members.iter().filter_map(in_circle).collect();
        for member in self.members.iter().filter(|member| member.absent && member.is_machine()) {
            if state.workers.values().any(|worker| member.has_worker(&worker.id, &worker.name)) {
                continue;
            }
            let own_master = state.masters.iter().find(|(_, master)| master.name == member.name);
            let home = own_master.map_or(&state.viewer, |(key, _)| key);
            let worker = Worker {
                id: member.worker.clone(),
                name: member.worker_name(),
                home: home.clone(),
                at: home.clone(),
                status: ABSENT.to_owned(),
                seen: member.seen,
                ..Worker::default()
            };
            let key = if worker.id.is_empty() { format!("~{}", worker.name) } else { key_of(&worker.id) };
            state.workers.entry(key).or_insert(worker);
        }
    }

    fn is_absent(&self, member: &LabMember, state: &State) -> bool {
        if !member.is_machine() {
            let mut neighbours = state.masters.values().flat_map(|master| master.neighbours.values());
            let is_connected = neighbours.any(|neighbour| neighbour.connected && member.is_neighbour(&neighbour.name));
            return member.role == LabRole::Neighbour && !is_connected && self.is_silent(member);
        }
        if member.slurm {
            return self.is_silent(member);
        }
        let is_alive = |key: &String| state.masters.get(key).is_some_and(Master::is_alive);
        let works = |worker: &&Worker| worker.is_present() && (is_alive(&worker.at) || is_alive(&worker.home));
        if state.workers.values().filter(works).any(|worker| member.has_worker(&worker.id, &worker.name)) {
            return false;
        }
        // A master has a reason while its figures are missing or late.
        let may_have_more = |master: &Master| {
            master.native && master.status == "ALIVE" && (!master.reason.is_empty() || master.unlisted > 0)
        };
        // A member of version 0.3.0 does not tell which worker is its own, and may have renamed it.
        let would_be_found = !member.version.is_empty() && !state.masters.values().any(may_have_more);
        would_be_found || self.is_silent(member)
    }
}
