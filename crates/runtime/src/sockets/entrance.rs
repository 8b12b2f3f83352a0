//! Decides how many connections a node accepts, and when.

use std::io;

use mio::Registry;
use mio::net::TcpStream;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ErrorAnswer, ErrorCode, Message, encode};

use super::listener::{Accepted, Acceptor};
use crate::event_loop::scheduler::Scheduler;
use crate::event_loop::timers::TimerOwner;
use crate::event_loop::tokens;
use crate::limits::{ACCEPT_PAUSE, CONNECTIONS, DESCRIPTORS_FOR_SERVICES, DESCRIPTORS_PER_RUN, RESERVED_DESCRIPTORS};
use crate::{Listener, Settings, os};

/// The listening socket in the event loop.
pub(crate) struct Entrance {
    /// `None` once the node takes no more connections.
    acceptor: Option<Acceptor>,
    /// The highest number of accepted connections.
    pub(crate) max_accepted: usize,
    /// The answer to connections beyond that.
    pub(super) busy_answer: Vec<u8>,
    /// Whether connections may be waiting.
    pub(crate) is_ready: bool,
    paused_until: Time,
}

/// Raises the process's limit of descriptors, and returns how many of them are left for accepted connections.
pub(crate) fn make_room(settings: &Settings) -> usize {
    let config = &settings.config;
    // Two per peer: the node's own link, and a new one that is being opened to replace it.
    let mut reserved = RESERVED_DESCRIPTORS + 2 * config.peers.len();
    let limit = os::raise_descriptor_limit();
    if settings.services.is_some() {
        let slots = config.worker.as_ref().map_or(0, |worker| worker.slots as usize);
        // If the limit is low, connections get three quarters: a node that cannot be reached needs no services.
        reserved += (DESCRIPTORS_FOR_SERVICES + DESCRIPTORS_PER_RUN * slots).min(limit / 4);
    }
    limit.saturating_sub(reserved).clamp(1, CONNECTIONS)
}

impl Entrance {
    pub(super) fn new(listener: Listener, max_accepted: usize, registry: &Registry) -> io::Result<Entrance> {
        let detail = format!("this node serves {max_accepted} connections already; try again later");
        let refusal = ErrorAnswer::new("", ErrorCode::Busy, detail);
        let mut busy_answer = Vec::new();
        encode(&Message::plain(Body::Error(Box::new(refusal))), &mut busy_answer);
        let acceptor = Some(Acceptor::new(listener, registry, tokens::LISTENER)?);
        Ok(Entrance { acceptor, max_accepted, busy_answer, is_ready: false, paused_until: Time::ZERO })
    }

    /// Accepts waiting connections, up to a limit.
    pub(crate) fn accept(&mut self, scheduler: &mut Scheduler) -> Vec<TcpStream> {
        let mut streams = Vec::new();
        let acceptor = self.acceptor.as_mut().filter(|_| self.paused_until <= scheduler.now);
        let accepted = acceptor.map(|acceptor| acceptor.accept(&mut streams));
        self.is_ready = accepted == Some(Accepted::More);
        if accepted == Some(Accepted::Pause) {
            self.paused_until = scheduler.now + ACCEPT_PAUSE;
            scheduler.timers.arm(self.paused_until, TimerOwner::Acceptor);
        }
        streams
    }

    /// Closes the listening socket.
    pub(crate) fn close(&mut self) {
        self.acceptor = None;
    }
}
