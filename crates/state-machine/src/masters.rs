//! Read-only views of what the peer registry knows about other masters, for the consensus group and the loans state
//! machine.

use mutirao_wire::{Address, GroupId, GroupPresence, Presence, ServerId, ServiceName};

use super::LinkId;

/// A master, as seen by this node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct MasterView {
    pub server_id: ServerId,
    pub name: String,
    /// The address at which this node connects to the master.
    pub address: Address,
    /// The open outbound link to the master, if any.
    pub link: Option<LinkId>,
    pub alive: bool,
    /// Whether the registry shows the master as LEFT. Only for display.
    pub has_left: bool,
    /// The name of the master's group.
    pub group: String,
    /// The group state reported in the master's heartbeats.
    pub presence: GroupPresence,
    /// The numbers of waiting jobs and of workers, from the master's last heartbeat.
    pub load: (u64, u64),
    pub implementation: Implementation,
}

/// Whether a peer runs this program or a third-party one. Heartbeats are no evidence, because any program can imitate
/// them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Implementation {
    /// The peer has not answered `HELLO` yet.
    #[default]
    Unknown,
    Native,
    /// The peer rejected or ignored `HELLO`.
    ThirdParty,
}

/// Whether a master takes part in elections, according to its heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Participation {
    /// The master is in a group, or is looking for one.
    Active,
    /// The master left its group on the operator's command, and will not found another.
    Left,
    /// The heartbeats contain no group information.
    None,
}

impl Participation {
    pub fn from_presence(server_id: &ServerId, presence: &GroupPresence) -> Participation {
        match (&presence.group_id, &presence.founder) {
            (None, None) if presence.sees == 0 => Participation::None,
            // A master that is looking for a group proposes the smallest id that it knows, including its own, as
            // founder. So if it proposes an id greater than its own, it is not looking for a group.
            (None, Some(founder)) if founder > server_id => Participation::Left,
            _ => Participation::Active,
        }
    }
}

/// The master that is expected at an address.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ExpectedMaster {
    /// `None` for a member of this node's group that has not answered yet; its id is in the ledger.
    pub server_id: Option<ServerId>,
    /// The name of the master's group.
    pub group: String,
}

impl ExpectedMaster {
    /// Builds the record from a master's self-description.
    pub fn from_presence(presence: &Presence) -> ExpectedMaster {
        ExpectedMaster { server_id: Some(presence.server_id.clone()), group: presence.group.clone() }
    }
}

/// An address that this node connects to, whether or not a master of its cluster answers there.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PeerContact {
    pub address: Address,
    /// Whether the address was given with `--peer`.
    pub is_configured: bool,
    /// The id of the node that last answered at this address, possibly before this node restarted.
    pub server_id: Option<ServerId>,
    pub responder: Responder,
}

/// The kind of node that answers heartbeats at an address.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Responder {
    Nobody,
    /// A third-party program.
    ThirdParty,
    /// A native master, with its group id. The id is `None` if the master is in no group, or belongs to another
    /// cluster.
    Master(Option<GroupId>),
}

/// A snapshot of the peer registry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RegistryView {
    /// The known native masters, ordered by id.
    pub masters: Vec<MasterView>,
    /// Outbound links whose peer reports this node's own id. That peer is either this node itself or a clone of it.
    pub self_links: Vec<LinkId>,
    /// The number of configured peers that have not answered yet, and so may be masters.
    pub unanswered: usize,
    /// This node's numbers of waiting jobs and of workers.
    pub own_load: (u64, u64),
    /// The masters that this node reaches over loopback, each with the address that other machines must use.
    pub external: Vec<(ServerId, Address)>,
}

impl RegistryView {
    /// Whether a master is ALIVE.
    pub fn is_alive(&self, server_id: &ServerId) -> bool {
        self.master(server_id).is_some_and(|master| master.alive)
    }

    /// The master with this id.
    pub fn master(&self, server_id: &ServerId) -> Option<&MasterView> {
        self.masters.binary_search_by(|master| master.server_id.cmp(server_id)).ok().map(|at| &self.masters[at])
    }
}

/// Another master, as a potential lender or borrower.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LoanPeer {
    pub peer: ServerId,
    pub name: String,
    /// The address at which this node connects to the peer.
    pub address: Address,
    /// The native link to the peer, if one is open.
    pub link: Option<LinkId>,
    /// The peer supports `LOANS` with `ACTION`: leases, renewals and recalls.
    pub native: bool,
    /// The peer's status is ALIVE.
    pub alive: bool,
    /// The peer has reported that it is saturated.
    pub saturated: bool,
    /// The peer's load score, `0.7 × CPU % + 0.3 × RTT ms`, in thousandths. Lower is better.
    pub score: u64,
    /// The peer is in the same group as this node, by group id and not just by name.
    pub member: bool,
    /// The services that the peer's workers offer. If the list is empty, they are unknown; for a third-party master, it
    /// means that only the classroom service is offered.
    pub services: Vec<ServiceName>,
    /// The peer expects a `COMMAND_RELEASE` before its workers are returned (protocol 2025/2).
    pub expects_release: bool,
}
