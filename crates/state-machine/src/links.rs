//! Links: who numbers them, their addresses, and the nodes at their other ends.

use std::net::SocketAddr;

use mutirao_sorted::SortedMap;
use mutirao_wire::{Dialect, Probe, RequestId, ServerId, Session, Turn};

use super::LinkId;

/// Who gives a link its id. Each has ids of its own, so nobody has to ask the others which ids are free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkOwner {
    /// The event loop, for the connections that it accepts.
    Listener,
    /// The registry, for heartbeats.
    Registry,
    /// A worker, for its masters. A master uses these ids for its requests about loans.
    Worker,
    /// Generation 2026/2, for its requests.
    Course,
    /// Masters that lend and borrow slots.
    Slots,
    /// Calls and broadcasts for masters that only gossip knows.
    Calls,
    /// `LOAD` for third-party peers.
    LoadPolls,
    /// Gossip, shared values and copies, for their requests.
    Requests,
    /// The services of this node, which call others. This link and the following ones are no connections.
    Services,
    /// Another thread of this process, which asks the core.
    Thread,
    /// The event loop, which asks the core.
    EventLoop,
    /// The node, which asks its own group.
    Node,
}

impl LinkOwner {
    /// The first id, the distance between two ids, and the last id.
    const fn ids(self) -> (u64, u64, u64) {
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

    /// The id of its `nth` link, counted from 0.
    #[inline]
    pub const fn link(self, nth: u64) -> LinkId {
        let (first, step, _) = self.ids();
        LinkId(first + nth * step)
    }

    /// Whether this id is one of its own.
    #[inline]
    pub const fn owns(self, LinkId(id): LinkId) -> bool {
        let (first, step, last) = self.ids();
        first <= id && id <= last && (id - first).is_multiple_of(step)
    }
}

/// The session for a link that the core has opened. `is_told_course`: the operator has named the peer's generation.
pub fn outbound_session(link: LinkId, dialect: Option<Dialect>, is_told_course: bool) -> Session {
    let heartbeats = if is_told_course { Probe::CourseHeartbeats } else { Probe::Heartbeats };
    let probes = [(LinkOwner::Registry, heartbeats), (LinkOwner::LoadPolls, Probe::Load)];
    let probe = probes.into_iter().find(|(owner, _)| owner.owns(link)).map(|(_, probe)| probe);
    Session::opened(dialect).with_probe(probe)
}

/// The right to answer one request. Its owner must use it exactly once, to answer or to give it back without an answer.
/// The session of the connection keeps the answers in order.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Reply {
    /// The link of the request.
    pub link: LinkId,
    /// The `ID` of the request, which the answer repeats.
    pub id: Option<RequestId>,
    /// The turn of the answer. `None` if no session counts the requests of this link.
    pub turn: Option<Turn>,
}

/// An open link.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Link {
    /// The address of this end.
    pub local: SocketAddr,
    /// The address of the other end.
    pub remote: SocketAddr,
    /// The native node at the other end, from its heartbeats. Known only for accepted links. For others, the registry
    /// knows the peer.
    pub speaker: Option<ServerId>,
    /// Lines that got no answer.
    ignored: u32,
}

/// All open links.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Links {
    table: SortedMap<LinkId, Link>,
    /// The turn of the request that is being handled, until it is taken for the answer.
    asked: Option<(LinkId, Turn)>,
}

impl Links {
    pub fn opened(&mut self, link: LinkId, local: SocketAddr, remote: SocketAddr) {
        self.table.insert(link, Link { local, remote, speaker: None, ignored: 0 });
    }

    pub fn closed(&mut self, link: LinkId) {
        self.table.remove(&link);
    }

    pub fn get(&self, link: LinkId) -> Option<&Link> {
        self.table.get(&link)
    }

    /// Counts a line that got no answer. Returns the count and the address of the sender.
    pub fn ignored(&mut self, link: LinkId) -> Option<(u32, SocketAddr)> {
        let link = self.table.get_mut(&link)?;
        link.ignored = link.ignored.saturating_add(1);
        Some((link.ignored, link.remote))
    }

    pub fn speaks(&mut self, link: LinkId, speaker: ServerId) {
        if let Some(link) = self.table.get_mut(&link) {
            link.speaker = Some(speaker);
        }
    }

    /// Accepted links with a native node at the other end.
    pub fn native(&self) -> impl Iterator<Item = LinkId> + '_ {
        self.table.iter().filter(|(_, link)| link.speaker.is_some()).map(|(id, _)| *id)
    }

    /// Notes the turn of the request that is handled next.
    pub fn asked(&mut self, link: LinkId, turn: Option<Turn>) {
        self.asked = turn.map(|turn| (link, turn));
    }

    /// The right to answer the request that is being handled.
    pub fn take(&mut self, link: LinkId, id: Option<RequestId>) -> Reply {
        let turn = self.asked.take_if(|(from, _)| *from == link).map(|(_, turn)| turn);
        Reply { link, id, turn }
    }

    /// The turn of the request that was handled, if nobody took it, because there is no answer.
    pub fn left(&mut self) -> Option<(LinkId, Turn)> {
        self.asked.take()
    }
}
