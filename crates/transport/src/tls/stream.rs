//! One TLS connection, on a socket that blocks or on one that does not.
//!
//! Each `read` reads the socket at most once, so that a peer cannot hold up the caller. If that brings no plaintext,
//! the result is [`ErrorKind::Interrupted`], and the caller reads again. Failures of TLS are
//! [`ErrorKind::InvalidData`].

use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;

use mio::net::TcpStream;
use mutirao_wire::expiry::Lifetime;
use rustls::{Connection, Error};

use super::dates::Dated;
use crate::stream::{SHORT_READ_DRAINS, Transport};

/// A socket with TLS. What is written during the handshake is sent after it.
pub struct TlsStream<S: Read + Write> {
    socket: S,
    tls: Connection,
    /// Decrypted input that is not read yet.
    plain: Vec<u8>,
    /// Whether the input ends after `plain`.
    ended: bool,
    /// Whether there may be input, or its end, that no event will announce.
    unannounced: bool,
    /// Whether any plaintext was written.
    has_written: bool,
    /// Whether the output is incomplete, so that no `close_notify` may follow it.
    is_cut_off: bool,
    /// Says what has failed, and what helps.
    pub(super) explain: fn(&Error) -> String,
}

impl<S: Read + Write> TlsStream<S> {
    pub(super) fn new(socket: S, tls: Connection) -> TlsStream<S> {
        let explain = super::words::explain_for_node;
        TlsStream {
            socket,
            tls,
            plain: Vec::new(),
            ended: false,
            unannounced: true,
            has_written: false,
            is_cut_off: false,
            explain,
        }
    }

    pub fn is_handshaking(&self) -> bool {
        self.tls.is_handshaking()
    }

    /// Reads the socket once, through `scratch`, and decrypts what has come.
    pub fn receive(&mut self, scratch: &mut [u8]) -> io::Result<()> {
        let read = self.socket.read(scratch);
        let count = read.inspect_err(|error| self.unannounced &= error.kind() != ErrorKind::WouldBlock)?;
        // Many programs close without `close_notify`. Lines and HTTP messages show by themselves whether they are
        // whole.
        self.ended |= count == 0;
        self.decrypt(&scratch[..count])?;
        self.unannounced |= self.ended || count == scratch.len();
        if self.ended && self.is_handshaking() {
            let text = "it closed the connection during the TLS handshake; a node needs --tls-cert to speak TLS";
            return Err(io::Error::new(ErrorKind::UnexpectedEof, text));
        }
        Ok(())
    }

    /// Whether the input has ended and is all read. It may read the socket, but consumes no plaintext.
    pub fn is_at_end(&mut self) -> io::Result<bool> {
        if self.plain.is_empty() && !self.ended {
            self.receive(&mut [0; 4096])?;
        }
        Ok(self.plain.is_empty() && self.ended)
    }

    /// Takes bytes that came from the socket.
    pub(super) fn decrypt(&mut self, mut input: &[u8]) -> io::Result<()> {
        while !input.is_empty() && !self.ended {
            self.tls.read_tls(&mut input)?;
            let state = self.tls.process_new_packets().map_err(|error| {
                // The alert tells the other side why. The connection ends whether it can be sent or not.
                let _ = self.send();
                super::invalid((self.explain)(&error))
            })?;
            let start = self.plain.len();
            self.plain.resize(start + state.plaintext_bytes_to_read(), 0);
            self.tls.reader().read_exact(&mut self.plain[start..])?;
            self.ended = state.peer_has_closed();
        }
        Ok(())
    }

    /// Writes everything that is encrypted to the socket.
    fn send(&mut self) -> io::Result<()> {
        while self.tls.wants_write() {
            match self.tls.write_tls(&mut self.socket) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Tells the other side that the output is complete, if it is and if the socket has room.
    fn notify_close(&mut self) {
        if !self.is_cut_off && !self.is_handshaking() && !self.tls.wants_write() {
            self.tls.send_close_notify();
            let _ = self.send();
        }
    }
}

impl<S: Read + Write> Read for TlsStream<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.plain.is_empty() && !self.ended && !buffer.is_empty() {
            let before = self.unannounced;
            self.receive(buffer)?;
            // The event loop asks `short_read_drains` before it reads, so it must ask again when the answer changes.
            if self.plain.is_empty() && !self.ended || !self.plain.is_empty() && self.unannounced != before {
                return Err(ErrorKind::Interrupted.into());
            }
        }
        let count = self.plain.as_slice().read(buffer)?;
        // This frees the memory when nothing is left.
        self.plain = self.plain[count..].to_vec();
        Ok(count)
    }
}

impl<S: Read + Write> Write for TlsStream<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.has_written = true;
        // The library takes 64 KiB at most until that is sent.
        match self.tls.writer().write(bytes)? {
            0 => self.flush().and_then(|()| self.tls.writer().write(bytes)),
            count => Ok(count),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.send()?;
        if self.has_written && self.is_handshaking() { Err(ErrorKind::WouldBlock.into()) } else { Ok(()) }
    }
}

impl<S: Read + Write> Drop for TlsStream<S> {
    fn drop(&mut self) {
        self.notify_close();
    }
}

impl Transport for TlsStream<TcpStream> {
    fn socket(&mut self) -> &mut TcpStream {
        &mut self.socket
    }

    fn end(&mut self) -> io::Result<()> {
        self.notify_close();
        self.socket.shutdown(Shutdown::Write)
    }

    fn cut_off(&mut self) {
        self.is_cut_off = true;
    }

    fn is_handshaking(&self) -> bool {
        self.tls.is_handshaking()
    }

    fn peer_lifetime(&self) -> Option<Lifetime> {
        Some(Dated::read(self.tls.peer_certificates()?.first()?)?.lifetime)
    }

    fn short_read_drains(&self) -> bool {
        SHORT_READ_DRAINS && !self.unannounced
    }
}
