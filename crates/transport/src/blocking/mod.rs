//! Blocking connections, for threads outside the event loop and for client programs.

pub mod http;

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use mutirao_wire::Host;

use crate::account::{self, ListenerAccount};
use crate::tls::{Certificates, TlsStream, handshake};

/// The shortest timeout: the operating system does not accept zero.
pub const MIN_TIMEOUT: Duration = Duration::from_millis(1);

/// Whether the error is a socket timeout. Its error kind differs between platforms.
pub fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut)
}

/// A blocking connection, with or without TLS. TLS errors have the kind `InvalidData`. Writes must be flushed.
pub struct BlockingStream {
    /// The socket, exposed for setting options and timeouts. Only the stream may read or write it.
    pub socket: TcpStream,
    /// An overall deadline for all operations. If `None`, the socket's own timeouts apply.
    pub deadline: Option<Instant>,
    /// TLS over a clone of `socket`.
    tls: Option<Box<TlsStream<TcpStream>>>,
}

impl BlockingStream {
    /// A plain stream.
    pub fn new(socket: TcpStream, deadline: Option<Instant>) -> BlockingStream {
        BlockingStream { socket, deadline, tls: None }
    }

    /// Connects within `timeout`, and allows the same time again for all later operations.
    pub fn connect(to: SocketAddr, timeout: Duration) -> io::Result<BlockingStream> {
        let socket = TcpStream::connect_timeout(&to, timeout)?;
        Ok(BlockingStream::new(socket, Some(Instant::now() + timeout)))
    }

    /// Identifies the listener of a new connection, as [`account::introduce`] does. Call it before anything else.
    pub fn introduce(&mut self) -> io::Result<ListenerAccount> {
        let local = self.socket.local_addr()?;
        let remote = self.socket.peer_addr()?;
        account::introduce(&mut self.socket, local, remote)
    }

    /// Completes a TLS handshake with `host` within `timeout`, if there are certificates.
    pub fn secure(
        self,
        certificates: Option<&Certificates>,
        host: &Host,
        timeout: Duration,
    ) -> io::Result<BlockingStream> {
        let tls = certificates.map(|certificates| handshake(certificates, &self.socket, host, timeout)).transpose()?;
        Ok(BlockingStream { tls, ..self })
    }

    /// Whether the connection uses TLS.
    pub fn is_encrypted(&self) -> bool {
        self.tls.is_some()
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

    /// Sets the socket's timeout to the time remaining until the deadline.
    fn apply_deadline(&self, set: fn(&TcpStream, Option<Duration>) -> io::Result<()>) -> io::Result<()> {
        let Some(deadline) = self.deadline else { return Ok(()) };
        let left = deadline.checked_duration_since(Instant::now()).ok_or(ErrorKind::TimedOut)?;
        set(&self.socket, Some(left.max(MIN_TIMEOUT)))
    }
}

impl Read for BlockingStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.apply_deadline(TcpStream::set_read_timeout)?;
        match &mut self.tls {
            Some(tls) => tls.read(buffer),
            None => self.socket.read(buffer),
        }
    }
}

impl Write for BlockingStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.apply_deadline(TcpStream::set_write_timeout)?;
        match &mut self.tls {
            Some(tls) => tls.write(bytes),
            None => self.socket.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.tls.as_mut().map_or(Ok(()), |tls| tls.flush())
    }
}
