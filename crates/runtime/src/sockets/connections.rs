//! The connection table, indexed by slot and by link id.

use std::collections::BTreeMap;
use std::io;

use mio::net::TcpStream;
use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::LinkOwner;
use mutirao_transport::stream::TransportStream;
use mutirao_wire::Session;
use mutirao_wire::time::Time;
use slab::Slab;

use super::connection::SocketConnection;

/// The number of bits that hold the slot in an inbound link's id. The rest is a serial number, so ids never repeat and
/// the slot can be found without a map.
const SLOT_BITS: u32 = 20;

/// All open connections.
#[derive(Default)]
pub(crate) struct Connections {
    slots: Slab<SocketConnection>,
    /// The slots of connections that this node opened, whose link ids the core chose.
    outbound: BTreeMap<LinkId, usize>,
    serial: u64,
}

impl Connections {
    /// Adds an accepted connection. `None` if no slot is free.
    pub(crate) fn insert_inbound(&mut self, stream: TcpStream, session: Session, now: Time) -> Option<usize> {
        let slot = self.vacant()?;
        self.serial += 1;
        let link = LinkOwner::Listener.link((self.serial << SLOT_BITS) | slot as u64);
        self.slots.insert(SocketConnection::new(TransportStream::Plain(stream), link, session, now));
        Some(slot)
    }

    /// Inserts an outbound connection into the slot returned by [`Connections::vacant`].
    pub(crate) fn insert_outbound(&mut self, connection: SocketConnection) {
        self.outbound.insert(connection.link, self.slots.insert(connection));
    }

    /// The slot that the next connection gets. `None` if no slot is free.
    pub(crate) fn vacant(&self) -> Option<usize> {
        Some(self.slots.vacant_key()).filter(|slot| *slot < 1 << SLOT_BITS)
    }

    /// The slot of a link, if it is still open.
    pub(crate) fn find(&self, link: LinkId) -> Option<usize> {
        let slot = if link.is_outbound() {
            *self.outbound.get(&link)?
        } else {
            (link.0 >> 1) as usize & ((1 << SLOT_BITS) - 1)
        };
        self.slots.get(slot).filter(|connection| connection.link == link).map(|_| slot)
    }

    /// Whether a link is open and not encrypted.
    pub(crate) fn is_plain(&self, link: LinkId) -> bool {
        self.find(link).is_some_and(|slot| !self.slots[slot].stream.is_encrypted())
    }

    pub(crate) fn get(&mut self, slot: usize) -> Option<&mut SocketConnection> {
        self.slots.get_mut(slot)
    }

    /// Replaces the stream of an inbound connection. On error, removes the connection and returns its timer's deadline,
    /// so that the caller can cancel the timer.
    pub(crate) fn replace_stream(
        &mut self,
        slot: usize,
        change: impl FnOnce(TransportStream) -> io::Result<TransportStream>,
    ) -> Result<(), (Time, io::Error)> {
        let Some(mut connection) = self.slots.try_remove(slot) else { return Ok(()) };
        connection.stream = change(connection.stream).map_err(|error| (connection.timer_at, error))?;
        let new_slot = self.slots.insert(connection);
        debug_assert_eq!(new_slot, slot, "a slab reuses the slot that was freed last");
        Ok(())
    }

    pub(crate) fn remove(&mut self, slot: usize) -> Option<SocketConnection> {
        let connection = self.slots.try_remove(slot)?;
        if connection.link.is_outbound() {
            self.outbound.remove(&connection.link);
        }
        Some(connection)
    }

    /// The number of open inbound connections.
    pub(crate) fn inbound_count(&self) -> usize {
        self.slots.len() - self.outbound.len()
    }

    pub(crate) fn iter(&mut self) -> impl Iterator<Item = (usize, &mut SocketConnection)> {
        self.slots.iter_mut()
    }
}
