//! TCP connections, from accepting or dialling them to closing them.
//!
//! Functions with a `slot` argument act on the connection in that slot. An empty slot is no error, because the core may
//! have closed the connection in the meantime. Where a connection must be closed, they return the reason, and the event
//! loop closes it.

pub(crate) mod connection;
pub(crate) mod connections;
pub(crate) mod dialer;
pub(crate) mod entrance;
mod lifecycle;
pub mod listener;
pub(crate) mod outbox;
pub(crate) mod resolver;
mod writing;

use std::io;
use std::net::SocketAddr;

use mio::Registry;
use mutirao_wire::time::Time;
use mutirao_wire::{DialectMemory, Prepared};

use self::connections::Connections;
use self::dialer::Dialer;
use self::entrance::Entrance;
use self::outbox::Pool;
use self::resolver::Resolver;
use crate::event_loop::mailbox::Post;
use crate::{Listener, Settings};

/// The connections of a node, and what remains to be done for them.
pub(crate) struct Sockets {
    pub(crate) connections: Connections,
    pub(crate) entrance: Entrance,
    pub(crate) dialer: Dialer,
    /// The dialects of the addresses that this node calls.
    pub(crate) dialects: DialectMemory,
    /// The answers that sessions give by themselves.
    pub(crate) prepared: Prepared,
    pub(crate) pool: Pool,
    /// Messages that the connection being read has passed to the core.
    pub(crate) messages_read: usize,
    /// Slots to continue reading in the next turn.
    pub(crate) again: Vec<usize>,
    /// Slots to settle at the end of the turn.
    pub(crate) dirty: Vec<usize>,
    /// Slots whose output is held back until there is more of it, or until `held_until`.
    held_back: Vec<usize>,
    held_until: Time,
    /// Slots of connections whose pending output may contain what jobs printed.
    printing: Vec<usize>,
    /// Whether one of these that this node opened has too much pending output.
    congested: bool,
}

impl Sockets {
    /// Registers the listener. `max_accepted` comes from [`entrance::make_room`].
    pub(crate) fn new(
        listener: Listener,
        max_accepted: usize,
        settings: &mut Settings,
        registry: &Registry,
        post: &Post,
    ) -> io::Result<Sockets> {
        Ok(Sockets {
            connections: Connections::default(),
            entrance: Entrance::new(listener, max_accepted, registry)?,
            dialer: Dialer::new(Resolver::new(post.clone())),
            dialects: std::mem::take(&mut settings.dialects),
            prepared: Prepared::new(&settings.identity.server_id),
            pool: Pool::default(),
            messages_read: 0,
            again: Vec::new(),
            dirty: Vec::new(),
            held_back: Vec::new(),
            held_until: Time::ZERO,
            printing: Vec::new(),
            congested: false,
        })
    }

    /// Marks a connection to be settled at the end of the turn.
    pub(crate) fn mark_dirty(&mut self, slot: usize) {
        if let Some(connection) = self.connections.get(slot)
            && !connection.dirty
        {
            connection.dirty = true;
            self.dirty.push(slot);
        }
    }

    /// Marks a connection to be read again in the next turn.
    pub(crate) fn read_again(&mut self, slot: usize) {
        if let Some(connection) = self.connections.get(slot)
            && !connection.again
        {
            connection.again = true;
            self.again.push(slot);
        }
    }
}

/// Turns an IPv4-mapped IPv6 address into IPv4.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
