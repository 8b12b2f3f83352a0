//! A node's links (connections): id allocation, addresses, and the peer at the other end.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use mutirao_wire::{Dialect, PeerProbe, RequestId, RequestSeq, ServerId, Session};

use super::LinkId;

/// The component that allocates a link's id. Each has its own id range, so they need not coordinate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkOwner {
    /// The event loop, for the connections that it accepts.
    Listener,
    /// The peer registry, for heartbeats.
    Registry,
    /// A worker, for links to its masters. On a master, the same id range is used for the links that carry its loan
    /// requests.
    Worker,
    /// The state machine of the classroom protocol's generation 2026/2, for the links that carry its requests.
    Course,
    /// Slot lending between masters.
    Slots,
    /// Calls and broadcasts to masters that are known only through gossip.
    Calls,
    /// Polling third-party peers with `LOAD`.
    LoadPolls,
    /// Requests of gossip, shared values and job replication.
    Requests,
    /// This node's services, when they call other services. This and the following variants are virtual links without a
    /// connection.
    Services,
    /// Requests to the core from another thread of this process.
    Thread,
    /// Requests to the core from the event loop.
    EventLoop,
    /// Requests from the node to its own group.
    Node,
}

impl LinkOwner {
    /// This owner's id range, as (first, step, last).
    const fn id_range(self) -> (u64, u64, u64) {
        match self {
            LinkOwner::Listener => (0, 2, u64::MAX - 9),
            LinkOwner::Registry => (1, 4, u64::MAX - 2),
            LinkOwner::Worker => (3, 4, (1 << 57) - 1),
            LinkOwner::Course => ((1 << 57) + 3, 4, (3 << 56) - 1),
            LinkOwner::Slots => ((3 << 56) + 3, 4, (7 << 55) - 1),
            LinkOwner::Calls => ((7 << 55) + 3, 4, (15 << 54) - 1),
            LinkOwner::LoadPolls => ((15 << 54) + 3, 4, (1 << 58) - 1),
            LinkOwner::Requests => ((1 << 58) + 3, 4, u64::MAX),
            LinkOwner::Services => (u64::MAX - 7, 2, u64::MAX - 7),
            LinkOwner::Thread => (u64::MAX - 5, 2, u64::MAX - 5),
            LinkOwner::EventLoop => (u64::MAX - 3, 2, u64::MAX - 3),
            LinkOwner::Node => (u64::MAX - 1, 2, u64::MAX - 1),
        }
    }

    /// The id of this owner's `nth` link, counted from 0.
    #[inline]
    pub const fn link(self, nth: u64) -> LinkId {
        let (first, step, _) = self.id_range();
        LinkId(first + nth * step)
    }

    /// Whether the id is in this owner's range.
    #[inline]
    pub const fn owns(self, LinkId(id): LinkId) -> bool {
        let (first, step, last) = self.id_range();
        first <= id && id <= last && (id - first).is_multiple_of(step)
    }
}

/// Creates the protocol session for an outbound link. `is_known_course` is set if the operator has configured the peer
/// as using generation 2026/2 of the classroom protocol.
pub fn outbound_session(link: LinkId, dialect: Option<Dialect>, is_known_course: bool) -> Session {
    let heartbeats = if is_known_course { PeerProbe::CourseHeartbeats } else { PeerProbe::Heartbeats };
    let probes = [(LinkOwner::Registry, heartbeats), (LinkOwner::LoadPolls, PeerProbe::Load)];
    let probe = probes.into_iter().find(|(owner, _)| owner.owns(link)).map(|(_, probe)| probe);
    Session::opened(dialect).with_probe(probe)
}

/// A handle for answering one request. It must be used exactly once, either to answer or to complete the request
/// without an answer. The connection's session keeps the answers in order.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Reply {
    /// The link on which the request arrived.
    pub link: LinkId,
    /// The `ID` of the request, which the answer repeats.
    pub id: Option<RequestId>,
    /// The request's sequence number. `None` if no session numbers the requests on this link.
    pub seq: Option<RequestSeq>,
}

/// An open link.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OpenLink {
    pub local: SocketAddr,
    pub remote: SocketAddr,
    /// The id of the native peer, learned from its heartbeats. Only set for inbound links; the registry tracks the
    /// peers of outbound links.
    pub peer_id: Option<ServerId>,
    /// Whether the peer must neither send nor get commands, because it is not known to belong to this node's account.
    is_other_account: bool,
    /// The number of lines that got no answer.
    ignored_lines: u32,
}

/// All open links.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LinkTable {
    table: BTreeMap<LinkId, OpenLink>,
    /// The link and sequence number of the request being handled. `None` once a handler has taken them to answer it.
    current_request: Option<(LinkId, RequestSeq)>,
}

impl LinkTable {
    pub fn opened(&mut self, link: LinkId, local: SocketAddr, remote: SocketAddr) {
        self.table.insert(link, OpenLink { local, remote, peer_id: None, is_other_account: false, ignored_lines: 0 });
    }

    pub fn closed(&mut self, link: LinkId) {
        self.table.remove(&link);
    }

    pub fn get(&self, link: LinkId) -> Option<&OpenLink> {
        self.table.get(&link)
    }

    /// Counts a line that got no answer. Returns the count and the address of the sender.
    pub fn count_ignored(&mut self, link: LinkId) -> Option<(u32, SocketAddr)> {
        let link = self.table.get_mut(&link)?;
        link.ignored_lines = link.ignored_lines.saturating_add(1);
        Some((link.ignored_lines, link.remote))
    }

    pub fn set_peer_id(&mut self, link: LinkId, peer_id: ServerId) {
        if let Some(link) = self.table.get_mut(&link) {
            link.peer_id = Some(peer_id);
        }
    }

    pub fn set_other_account(&mut self, link: LinkId) {
        if let Some(link) = self.table.get_mut(&link) {
            link.is_other_account = true;
        }
    }

    pub fn is_other_account(&self, link: LinkId) -> bool {
        self.get(link).is_some_and(|link| link.is_other_account)
    }

    /// The links whose peer belongs to another account.
    pub fn of_other_accounts(&self) -> impl Iterator<Item = LinkId> + '_ {
        self.table.iter().filter(|(_, link)| link.is_other_account).map(|(id, _)| *id)
    }

    /// The inbound links whose peer is a native node.
    pub fn native(&self) -> impl Iterator<Item = LinkId> + '_ {
        self.table.iter().filter(|(_, link)| link.peer_id.is_some()).map(|(id, _)| *id)
    }

    /// Records the link and sequence number of the request about to be handled.
    pub fn begin_request(&mut self, link: LinkId, seq: Option<RequestSeq>) {
        self.current_request = seq.map(|seq| (link, seq));
    }

    /// Takes the reply handle for the request being handled.
    pub fn take_reply(&mut self, link: LinkId, id: Option<RequestId>) -> Reply {
        let seq = self.current_request.take_if(|(from, _)| *from == link).map(|(_, seq)| seq);
        Reply { link, id, seq }
    }

    /// Takes the link and sequence number of the last request, if no handler has taken them. In that case the request
    /// gets no answer.
    pub fn take_unanswered(&mut self) -> Option<(LinkId, RequestSeq)> {
        self.current_request.take()
    }
}
