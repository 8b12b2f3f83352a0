//! Manages a node's TCP connections: accepting, connecting, writing and closing.
//!
//! A `slot` argument is an index into the connection table. An empty slot is not an error, because the core may have
//! closed the connection in the meantime. If a connection must be closed, functions return the reason, and the event
//! loop closes it.

pub(crate) mod accept_gate;
pub(crate) mod connection;
pub(crate) mod connections;
pub(crate) mod dialer;
mod lifecycle;
pub mod listener;
pub(crate) mod resolver;
pub(crate) mod send_buffer;
mod writing;

use std::io;
use std::net::SocketAddr;

use mio::Registry;
use mutirao_wire::time::Time;
use mutirao_wire::{DialectMemory, Prepared};

use self::accept_gate::AcceptGate;
use self::connections::Connections;
use self::dialer::Dialer;
use self::resolver::Resolver;
use self::send_buffer::BufferPool;
use crate::event_loop::mailbox::MailboxSender;
use crate::{Listener, Settings};

/// The connections of a node, and their pending work.
pub(crate) struct Sockets {
    pub(crate) connections: Connections,
    pub(crate) accept_gate: AcceptGate,
    pub(crate) dialer: Dialer,
    /// The dialects of the addresses that this node connects to.
    pub(crate) dialects: DialectMemory,
    /// Precomputed responses that sessions send without involving the core.
    pub(crate) prepared: Prepared,
    pub(crate) pool: BufferPool,
    /// The number of messages passed to the core from the connection currently being read.
    pub(crate) messages_read: usize,
    /// Connections to continue reading in the next loop iteration.
    pub(crate) to_reread: Vec<usize>,
    /// Connections to flush at the end of this loop iteration.
    pub(crate) dirty: Vec<usize>,
    /// Connections whose output is delayed to coalesce writes, until more output follows or `held_until` passes.
    held_back: Vec<usize>,
    held_until: Time,
    /// Connections whose send buffer may contain streamed job output.
    with_job_output: Vec<usize>,
    /// Whether an outbound connection in `with_job_output` has too much pending output.
    congested: bool,
}

impl Sockets {
    /// Registers the listener. `max_accepted` comes from [`accept_gate::reserve_descriptors`].
    pub(crate) fn new(
        listener: Listener,
        max_accepted: usize,
        settings: &mut Settings,
        registry: &Registry,
        mailbox: &MailboxSender,
    ) -> io::Result<Sockets> {
        Ok(Sockets {
            connections: Connections::default(),
            accept_gate: AcceptGate::new(listener, max_accepted, registry)?,
            dialer: Dialer::new(Resolver::new(mailbox.clone())),
            dialects: std::mem::take(&mut settings.dialects),
            prepared: Prepared::new(&settings.identity.server_id),
            pool: BufferPool::default(),
            messages_read: 0,
            to_reread: Vec::new(),
            dirty: Vec::new(),
            held_back: Vec::new(),
            held_until: Time::ZERO,
            with_job_output: Vec::new(),
            congested: false,
        })
    }

    /// Marks a connection to be flushed at the end of this loop iteration.
    pub(crate) fn mark_dirty(&mut self, slot: usize) {
        if let Some(connection) = self.connections.get(slot)
            && !connection.dirty
        {
            connection.dirty = true;
            self.dirty.push(slot);
        }
    }

    /// Marks a connection to be read again in the next loop iteration.
    pub(crate) fn schedule_reread(&mut self, slot: usize) {
        if let Some(connection) = self.connections.get(slot)
            && !connection.needs_reread
        {
            connection.needs_reread = true;
            self.to_reread.push(slot);
        }
    }
}

/// Turns an IPv4-mapped IPv6 address into IPv4.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
