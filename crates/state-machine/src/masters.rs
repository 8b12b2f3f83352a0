//! What the registry knows about other masters, in the forms that the group and the loans read.

use mutirao_wire::{Address, GroupId, GroupPresence, Presence, ServerId, ServiceName};

use super::LinkId;

/// A master, as seen by this node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Sight {
    pub server_id: ServerId,
    pub name: String,
    /// The address at which this node calls it.
    pub address: Address,
    /// The open link that this node dialled, if any.
    pub link: Option<LinkId>,
    pub alive: bool,
    /// The name of its group.
    pub group: String,
    /// What its heartbeats say about its group.
    pub presence: GroupPresence,
    /// Its waiting jobs and its workers, from its last heartbeat.
    pub load: (u64, u64),
    pub implementation: Implementation,
}

/// Whether a peer runs this program or another one. Its heartbeats cannot tell, because any program can copy them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Implementation {
    /// It has not answered `HELLO` yet.
    #[default]
    Unknown,
    Native,
    /// It has rejected or skipped `HELLO`.
    ThirdParty,
}

/// What a master's heartbeats say about its part in elections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Participation {
    /// It has a group, or looks for one.
    Active,
    /// It has left its group on its operator's command, and founds none.
    Left,
    /// They say nothing.
    None,
}

impl Participation {
    pub fn of(server_id: &ServerId, said: &GroupPresence) -> Participation {
        match (&said.group_id, &said.founder) {
            (None, None) if said.sees == 0 => Participation::None,
            // A master that looks for a group names the smallest id, which is at most its own.
            (None, Some(founder)) if founder > server_id => Participation::Left,
            _ => Participation::Active,
        }
    }
}

/// The master that belongs at an address.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Occupant {
    /// `None` for a member of the own group that has not answered yet. The ledger has its id.
    pub server_id: Option<ServerId>,
    /// The name of its group.
    pub group: String,
}

impl Occupant {
    /// The master that describes itself like this.
    pub fn of(presence: &Presence) -> Occupant {
        Occupant { server_id: Some(presence.server_id.clone()), group: presence.group.clone() }
    }
}

/// An address that this node calls, whether or not a master of its cluster answers there.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Contact {
    pub address: Address,
    /// Whether `--peer` names the address.
    pub is_named: bool,
    /// The node that answered there last, in this run or an earlier one.
    pub server_id: Option<ServerId>,
    pub responder: Responder,
}

/// Who answers the heartbeats at an address.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Responder {
    Nobody,
    /// A third-party program.
    Foreign,
    /// A native master, with the id of its group. That is `None` for a master of another cluster, too.
    Master(Option<GroupId>),
}

/// The state of the registry at a check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct View {
    /// The known native masters, ordered by id.
    pub masters: Vec<Sight>,
    /// Links that this node dialled and on which its own id answers: this node itself, or a copy of it.
    pub doubles: Vec<LinkId>,
    /// Configured peers that have not answered yet. They may be masters.
    pub unanswered: usize,
    /// Waiting jobs and workers of this node.
    pub own_load: (u64, u64),
    /// The masters that this node calls on loopback, each with the address that other machines must use.
    pub external: Vec<(ServerId, Address)>,
}

impl View {
    /// Whether a master is ALIVE.
    pub fn is_alive(&self, server_id: &ServerId) -> bool {
        self.master(server_id).is_some_and(|sight| sight.alive)
    }

    /// The master with this id.
    pub fn master(&self, server_id: &ServerId) -> Option<&Sight> {
        self.masters.binary_search_by(|sight| sight.server_id.cmp(server_id)).ok().map(|at| &self.masters[at])
    }
}

/// What is known about another master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Neighbour {
    pub peer: ServerId,
    pub name: String,
    /// Where this node connects to it.
    pub address: Address,
    /// The native link to it, if one is open.
    pub link: Option<LinkId>,
    /// It understands `LOANS` with `ACTION`: leases, renewals and recalls.
    pub native: bool,
    /// Its status is ALIVE.
    pub alive: bool,
    /// It has reported that it is saturated.
    pub saturated: bool,
    /// Its score in thousandths. Lower is better.
    pub score: u64,
    /// It is a member of the same group. The ids of the groups are equal, not only the names.
    pub member: bool,
    /// What its workers can run. Empty: unknown, or only the classroom's service for a stranger.
    pub services: Vec<ServiceName>,
    /// It expects a `COMMAND_RELEASE` before its workers go home (protocol 2025/2).
    pub asks_back: bool,
}
