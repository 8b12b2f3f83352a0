//! How a connection exchanges bytes with the other side: plainly, or through a layer such as TLS.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::ops::{Deref, DerefMut};

use mio::net::TcpStream;
use mutirao_wire::expiry::Lifetime;

/// Edge-triggered epoll and kqueue report bytes that arrive after a short read. On Windows, mio rearms a socket only
/// after it has returned `WouldBlock`.
pub(crate) const SHORT_READ_DRAINS: bool = cfg!(unix);

/// A connection as a stream of bytes. Nothing here blocks: reading and writing return [`io::ErrorKind::WouldBlock`]
/// instead, and so does flushing while a layer holds bytes that the socket does not accept yet. The event loop flushes
/// after each read, so a layer can answer a handshake there.
pub trait Transport: Read + Write + Send {
    /// The socket, whose events tell when to continue.
    fn socket(&mut self) -> &mut TcpStream;

    /// Ends the sending direction, once everything is written.
    fn end(&mut self) -> io::Result<()>;

    /// Says that the output stays incomplete, so that a layer does not announce an orderly end.
    fn cut_off(&mut self) {}

    /// Whether a read that does not fill the buffer has taken everything, so that the next event tells of more.
    fn short_read_drains(&self) -> bool;

    /// Whether the layer cannot carry data yet.
    fn is_handshaking(&self) -> bool {
        false
    }

    /// When the certificate is valid that the other side has shown.
    fn peer_lifetime(&self) -> Option<Lifetime> {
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
pub enum Stream {
    Plain(TcpStream),
    Layered(Box<dyn Transport>),
}

impl Stream {
    pub fn is_encrypted(&self) -> bool {
        matches!(self, Stream::Layered(_))
    }
}

impl Deref for Stream {
    type Target = dyn Transport;

    fn deref(&self) -> &Self::Target {
        match self {
            Stream::Plain(socket) => socket,
            Stream::Layered(layer) => &**layer,
        }
    }
}

impl DerefMut for Stream {
    fn deref_mut(&mut self) -> &mut Self::Target {
        match self {
            Stream::Plain(socket) => socket,
            Stream::Layered(layer) => &mut **layer,
        }
    }
}
