//! All connections, found by slot or by link.

use std::io;

use mio::net::TcpStream;
use mutirao_sorted::SortedMap;
use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::LinkOwner;
use mutirao_transport::stream::Stream;
use mutirao_wire::Session;
use mutirao_wire::time::Time;
use slab::Slab;

use super::connection::Connection;

/// Bits for the slot in the id of an accepted link. The other bits are a serial number. So ids never repeat, and the
/// slot is found without a map.
const SLOT_BITS: u32 = 20;

/// All open connections.
#[derive(Default)]
pub(crate) struct Connections {
    slots: Slab<Connection>,
    /// The slots of connections that this node opened, whose link ids the core chose.
    outbound: SortedMap<LinkId, usize>,
    serial: u64,
}

impl Connections {
    /// Adds an accepted connection. `None` if no slot is free.
    pub(crate) fn accepted(&mut self, stream: TcpStream, session: Session, now: Time) -> Option<usize> {
        let slot = self.vacant()?;
        self.serial += 1;
        let link = LinkOwner::Listener.link((self.serial << SLOT_BITS) | slot as u64);
        self.slots.insert(Connection::new(Stream::Plain(stream), link, session, now));
        Some(slot)
    }

    /// Adds a connection that this node opened, in the slot that [`Connections::vacant`] has named.
    pub(crate) fn opened(&mut self, connection: Connection) {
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

    /// The connection in a slot.
    pub(crate) fn get(&mut self, slot: usize) -> Option<&mut Connection> {
        self.slots.get_mut(slot)
    }

    /// Replaces the stream of an accepted connection. After an error the connection is gone, and the time of its timer
    /// is returned.
    pub(crate) fn change_stream(
        &mut self,
        slot: usize,
        change: impl FnOnce(Stream) -> io::Result<Stream>,
    ) -> Result<(), (Time, io::Error)> {
        let Some(mut connection) = self.slots.try_remove(slot) else { return Ok(()) };
        connection.stream = change(connection.stream).map_err(|error| (connection.armed, error))?;
        let again = self.slots.insert(connection);
        debug_assert_eq!(again, slot, "a slab reuses the slot that was freed last");
        Ok(())
    }

    /// Removes a connection.
    pub(crate) fn remove(&mut self, slot: usize) -> Option<Connection> {
        let connection = self.slots.try_remove(slot)?;
        if connection.link.is_outbound() {
            self.outbound.remove(&connection.link);
        }
        Some(connection)
    }

    /// The number of open connections that were accepted.
    pub(crate) fn inbound(&self) -> usize {
        self.slots.len() - self.outbound.len()
    }

    /// All open connections.
    pub(crate) fn iter(&mut self) -> impl Iterator<Item = (usize, &mut Connection)> {
        self.slots.iter_mut()
    }
}
