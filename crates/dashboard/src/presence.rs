//! Finds out which members of a lab are absent, by comparing them with the workers and neighbours currently connected
//! to its masters. The dashboard, `member ls`, `why` and `doctor` all show this one result. Times are seconds since
//! 1970.

use std::time::Duration;

use mutirao_wire::time::age_text;
use serde::{Deserialize, Serialize};

use super::state::CircleMember;
use super::{ABSENT, ClusterState, LOST, MasterOverview, WorkerOverview, key_of};

/// Seconds without contact after which a machine counts as silent. Machines poll for their credentials every 5 s.
const SILENT_AFTER: u64 = 20;

/// The answer to `GET /lab`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LabPresence {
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

/// A machine, user or neighbour that has joined a lab.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LabMember {
    pub name: String,
    pub role: LabRole,
    /// The circle through which the member is a neighbour.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub circle: Option<String>,
    /// The id of the member's worker. Empty if unknown.
    pub worker: String,
    /// Whether the member is a Slurm login node, whose workers come and go.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub slurm: bool,
    /// The problem with the member's Slurm allocations, if any.
    #[serde(rename = "trouble", skip_serializing_if = "Option::is_none")]
    pub allocation_error: Option<String>,
    /// The time of the member's last contact with the responding master.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seen: Option<u64>,
    /// The member's version. Empty if it has not reported one.
    pub version: String,
    /// Whether the member's worker (or the member itself, for a neighbour) is connected to none of the lab's masters.
    /// Always false for a client.
    pub absent: bool,
    /// Whether the member has left or was revoked. Such members are omitted from answers.
    #[serde(skip)]
    pub has_ended: bool,
}

impl LabMember {
    /// Whether the member runs a worker of this lab.
    pub fn is_machine(&self) -> bool {
        matches!(self.role, LabRole::Master | LabRole::Worker)
    }

    /// The name that the member's worker had when it joined. The machine's owner may have renamed the worker since.
    pub fn worker_name(&self) -> String {
        if self.role == LabRole::Master { format!("{}-worker", self.name) } else { self.name.clone() }
    }

    /// Whether the worker with this id and name belongs to the member.
    pub fn has_worker(&self, id: &str, name: &str) -> bool {
        self.is_machine() && (id == self.worker || name == self.worker_name())
    }

    /// Whether the member is the neighbour with the display name `shown`, which has the form `NAME` or `NAME (ITS
    /// MASTER)`.
    pub fn is_neighbour(&self, shown: &str) -> bool {
        self.role == LabRole::Neighbour && shown.split(' ').next() == Some(&self.name)
    }

    /// The `NAME` in `NAME@CIRCLE`, for a member of a circle.
    pub fn name_in_circle(&self) -> Option<&str> {
        self.name.strip_suffix(self.circle.as_deref()?)?.strip_suffix('@')
    }

    /// The member's version for display. `None` before the first contact.
    pub fn shown_version(&self) -> Option<&str> {
        self.seen?;
        Some(if self.version.is_empty() { "unknown" } else { &self.version })
    }
}

impl LabPresence {
    /// The time since the last contact.
    pub fn age(&self, member: &LabMember) -> Option<Duration> {
        Some(Duration::from_secs(self.now.saturating_sub(member.seen?)))
    }

    /// Whether the member's machine has stopped polling for its credentials. If so, the whole machine is out of
    /// contact, and not just its worker.
    pub fn is_silent(&self, member: &LabMember) -> bool {
        self.age(member).is_none_or(|age| age.as_secs() >= SILENT_AFTER)
    }

    /// Describes whether a member is present, and when it was last in contact.
    pub fn describe_presence(&self, member: &LabMember) -> String {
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

    /// Describes a version mismatch between a member and this master. Neighbours are not compared.
    pub fn version_mismatch(&self, member: &LabMember) -> Option<String> {
        let version = member.shown_version()?;
        let differs = member.role != LabRole::Neighbour && version != self.version;
        differs.then(|| format!("{} has version {version}, and this master has {}", member.name, self.version))
    }

    /// Marks the absent members, and adds a placeholder worker to the state for each absent machine.
    pub(super) fn mark_absent(&mut self, state: &mut ClusterState) {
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
            let worker = WorkerOverview {
                id: member.worker.clone(),
                name: member.worker_name(),
                home: home.clone(),
                at: home.clone(),
                status: ABSENT.to_owned(),
                seen: member.seen,
                ..WorkerOverview::default()
            };
            let key = if worker.id.is_empty() { format!("~{}", worker.name) } else { key_of(&worker.id) };
            state.workers.entry(key).or_insert(worker);
        }
    }

    fn is_absent(&self, member: &LabMember, state: &ClusterState) -> bool {
        if !member.is_machine() {
            let mut neighbours = state.masters.values().flat_map(|master| master.neighbours.values());
            let is_connected = neighbours.any(|neighbour| neighbour.connected && member.is_neighbour(&neighbour.name));
            return member.role == LabRole::Neighbour && !is_connected && self.is_silent(member);
        }
        if member.slurm {
            return self.is_silent(member);
        }
        let is_alive = |key: &String| state.masters.get(key).is_some_and(MasterOverview::is_alive);
        let works = |worker: &&WorkerOverview| worker.is_present() && (is_alive(&worker.at) || is_alive(&worker.home));
        if state.workers.values().filter(works).any(|worker| member.has_worker(&worker.id, &worker.name)) {
            return false;
        }
        // Whether a live master may have workers that are not in the state. A non-empty `reason` means that its
        // statistics are missing or late.
        let may_have_more = |master: &MasterOverview| {
            master.native && master.status == "ALIVE" && (!master.reason.is_empty() || master.unlisted > 0)
        };
        // The member's worker was not found. That proves nothing if a master's list is incomplete, or if the member
        // has reported neither its version nor its worker's id. In those cases,
        // the member is absent only if its machine is silent.
        let would_be_found = !member.version.is_empty() && !state.masters.values().any(may_have_more);
        would_be_found || self.is_silent(member)
    }
}
