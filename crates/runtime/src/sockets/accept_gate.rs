//! Decides how many connections a node accepts, and when.

use std::io;

use mio::Registry;
use mio::net::TcpStream;
use mutirao_auth::AccountKey;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ErrorAnswer, ErrorCode, Message, encode};

use super::listener::{AcceptOutcome, Acceptor};
use crate::event_loop::scheduler::LoopScheduler;
use crate::event_loop::timers::TimerOwner;
use crate::event_loop::tokens;
use crate::limits::{
    ACCEPT_BACKOFF, DESCRIPTORS_FOR_SERVICES, DESCRIPTORS_PER_RUN, MAX_CONNECTIONS, RESERVED_DESCRIPTORS,
};
use crate::{Listener, Settings, os};

/// The listening socket, with its connection limit and backoff state.
pub(crate) struct AcceptGate {
    /// `None` once the node has stopped accepting connections.
    acceptor: Option<Acceptor>,
    /// The maximum number of inbound connections.
    pub(crate) max_accepted: usize,
    /// The refusal that is sent to connections beyond the limit.
    pub(super) busy_answer: Vec<u8>,
    /// Whether the listen backlog may hold more connections.
    pub(crate) is_ready: bool,
    paused_until: Time,
}

/// Raises the process's limit of descriptors, and returns how many of them are left for accepted connections.
pub(crate) fn reserve_descriptors(settings: &Settings) -> usize {
    let config = &settings.config;
    // Two per peer: the node's own link, and a new one that is being opened to replace it.
    let mut reserved = RESERVED_DESCRIPTORS + 2 * config.peers.len();
    let limit = os::raise_descriptor_limit();
    if settings.services.is_some() {
        let slots = config.worker.as_ref().map_or(0, |worker| worker.slots as usize);
        // With a low limit, leave three quarters for connections, because services are useless on an unreachable node.
        reserved += (DESCRIPTORS_FOR_SERVICES + DESCRIPTORS_PER_RUN * slots).min(limit / 4);
    }
    limit.saturating_sub(reserved).clamp(1, MAX_CONNECTIONS)
}

impl AcceptGate {
    pub(super) fn new(listener: Listener, max_accepted: usize, registry: &Registry) -> io::Result<AcceptGate> {
        let detail = format!("this node is at its limit of {max_accepted} connections; try again later");
        let refusal = ErrorAnswer::new("", ErrorCode::Busy, detail);
        let mut busy_answer = Vec::new();
        encode(&Message::plain(Body::Error(Box::new(refusal))), &mut busy_answer);
        let acceptor = Some(Acceptor::new(listener.with_account_key(), registry, tokens::LISTENER)?);
        Ok(AcceptGate { acceptor, max_accepted, busy_answer, is_ready: false, paused_until: Time::ZERO })
    }

    /// Accepts waiting connections, up to a limit.
    pub(crate) fn accept(&mut self, scheduler: &mut LoopScheduler) -> Vec<TcpStream> {
        let mut streams = Vec::new();
        let acceptor = self.acceptor.as_mut().filter(|_| self.paused_until <= scheduler.now);
        let accepted = acceptor.map(|acceptor| acceptor.accept(&mut streams));
        self.is_ready = accepted == Some(AcceptOutcome::More);
        if accepted == Some(AcceptOutcome::Pause) {
            self.paused_until = scheduler.now + ACCEPT_BACKOFF;
            scheduler.timers.arm(self.paused_until, TimerOwner::Acceptor);
        }
        streams
    }

    /// The key with which callers prove their account, on a system that does not name the owners of sockets.
    #[inline]
    pub(crate) fn account_key(&self) -> Option<&AccountKey> {
        self.acceptor.as_ref()?.account_key.as_ref()
    }

    /// Closes the listening socket.
    pub(crate) fn close(&mut self) {
        self.acceptor = None;
    }
}
