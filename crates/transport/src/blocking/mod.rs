//! Blocking connections, for threads beside the event loop and for programs that ask a node.

pub mod http;

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use mutirao_wire::Host;

use crate::tls::{Certificates, TlsStream, handshake};

/// The shortest timeout: the operating system does not accept zero.
pub const SHORTEST: Duration = Duration::from_millis(1);

/// Whether an operation has run into the timeout of its socket. Systems differ in how they say that.
pub fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut)
}

/// A connection, plain or with TLS. Errors of TLS have the kind `InvalidData`. Writes must be flushed.
pub struct Stream {
    /// For options and timeouts. Only the stream reads and writes it.
    pub socket: TcpStream,
    /// One deadline for all operations together. Without it, the timeouts of the socket hold.
    pub until: Option<Instant>,
    /// TLS over a clone of `socket`.
    tls: Option<Box<TlsStream<TcpStream>>>,
}

impl Stream {
    /// A plain stream.
    pub fn new(socket: TcpStream, until: Option<Instant>) -> Stream {
        Stream { socket, until, tls: None }
    }

    /// Connects within `wait`, and allows the same time again for everything that follows.
    pub fn connect(to: SocketAddr, wait: Duration) -> io::Result<Stream> {
        let socket = TcpStream::connect_timeout(&to, wait)?;
        Ok(Stream::new(socket, Some(Instant::now() + wait)))
    }

    /// Completes a TLS handshake with `host` within `wait`, if there are certificates.
    pub fn secure(self, own: Option<&Certificates>, host: &Host, wait: Duration) -> io::Result<Stream> {
        let tls = own.map(|own| handshake(own, &self.socket, host, wait)).transpose()?;
        Ok(Stream { tls, ..self })
    }

    /// Whether the operating system already knows that the peer has closed the connection.
    pub fn is_closed(&mut self) -> bool {
        let peeked = self
            .socket
            .set_nonblocking(true)
            .and_then(|()| match &mut self.tls {
                Some(tls) => tls.is_at_end(),
                None => self.socket.peek(&mut [0]).map(|count| count == 0),
            })
            .unwrap_or_else(|error| error.kind() != ErrorKind::WouldBlock);
        self.socket.set_nonblocking(false).is_err() || peeked
    }

    /// Gives the socket the time that is left until the deadline.
    fn limit(&self, set: fn(&TcpStream, Option<Duration>) -> io::Result<()>) -> io::Result<()> {
        let Some(until) = self.until else { return Ok(()) };
        let left = until.checked_duration_since(Instant::now()).ok_or(ErrorKind::TimedOut)?;
        set(&self.socket, Some(left.max(SHORTEST)))
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.limit(TcpStream::set_read_timeout)?;
        match &mut self.tls {
            Some(tls) => tls.read(buffer),
            None => self.socket.read(buffer),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.limit(TcpStream::set_write_timeout)?;
        match &mut self.tls {
            Some(tls) => tls.write(bytes),
            None => self.socket.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.tls.as_mut().map_or(Ok(()), |tls| tls.flush())
    }
}
