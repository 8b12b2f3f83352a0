//! An abstraction over non-blocking connections, either plain TCP or wrapped in a layer such as TLS.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::ops::{Deref, DerefMut};

use mio::net::TcpStream;
use mutirao_wire::expiry::CredentialLifetime;

/// Whether the event loop may stop after a short read, instead of reading until `WouldBlock`. On Unix it may, because
/// edge-triggered epoll and kqueue report any later bytes. On Windows, mio rearms a socket only after `WouldBlock`.
pub(crate) const SHORT_READ_DRAINS: bool = cfg!(unix);

/// The maximum number of unread bytes to discard before closing a connection, so that the client still gets the
/// response. It is enough for a refused upload of a shared value. A client that sends more is not reading responses.
pub const LINGER_BYTES: u32 = 2 * 1024 * 1024;

/// A connection as a stream of bytes. Nothing here blocks: reading and writing return [`io::ErrorKind::WouldBlock`]
/// instead, and so does flushing while a layer holds bytes that the socket does not accept yet. The event loop flushes
/// after each read, so a layer can answer a handshake there.
pub trait Transport: Read + Write + Send {
    /// The underlying socket, to register for readiness events.
    fn socket(&mut self) -> &mut TcpStream;

    /// Shuts down the write side. Call it once everything has been flushed.
    fn end(&mut self) -> io::Result<()>;

    /// Marks the output as incomplete, so that a layer does not announce an orderly shutdown.
    fn mark_truncated(&mut self) {}

    /// Whether a short read means that the input is drained, so that any further input will cause a new event.
    fn short_read_drains(&self) -> bool;

    /// Whether the layer cannot carry data yet.
    fn is_handshaking(&self) -> bool {
        false
    }

    /// Whether the peer has presented a certificate, which the layer has then verified.
    fn has_peer_certificate(&self) -> bool {
        false
    }

    /// The validity period of the peer's certificate.
    fn peer_lifetime(&self) -> Option<CredentialLifetime> {
        None
    }
}

impl Transport for TcpStream {
    fn socket(&mut self) -> &mut TcpStream {
        self
    }

    fn end(&mut self) -> io::Result<()> {
        self.shutdown(Shutdown::Write)
    }

    fn short_read_drains(&self) -> bool {
        SHORT_READ_DRAINS
    }
}

/// The transport of a connection. A plain socket needs no allocation.
pub enum TransportStream {
    Plain(TcpStream),
    Layered(Box<dyn Transport>),
}

impl TransportStream {
    pub fn is_encrypted(&self) -> bool {
        matches!(self, TransportStream::Layered(_))
    }
}

impl Deref for TransportStream {
    type Target = dyn Transport;

    fn deref(&self) -> &Self::Target {
        match self {
            TransportStream::Plain(socket) => socket,
            TransportStream::Layered(layer) => &**layer,
        }
    }
}

impl DerefMut for TransportStream {
    fn deref_mut(&mut self) -> &mut Self::Target {
        match self {
            TransportStream::Plain(socket) => socket,
            TransportStream::Layered(layer) => &mut **layer,
        }
    }
}
