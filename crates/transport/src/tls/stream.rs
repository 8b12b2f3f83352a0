//! A TLS stream over a blocking or non-blocking socket.
//!
//! Each `read` reads the socket at most once, so that a peer cannot hold up the caller. If that brings no plaintext,
//! the result is [`ErrorKind::Interrupted`], and the caller reads again. Failures of TLS are
//! [`ErrorKind::InvalidData`].

use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;

use mio::net::TcpStream;
use mutirao_wire::expiry::CredentialLifetime;
use rustls::{Connection, Error};

use super::dates::CertificateInfo;
use crate::stream::{SHORT_READ_DRAINS, Transport};

/// A TLS stream. Data written during the handshake is buffered until it completes.
pub struct TlsStream<S: Read + Write> {
    socket: S,
    tls: Connection,
    /// Decrypted input that has not been read yet.
    plaintext: Vec<u8>,
    /// Whether the peer has closed, so that nothing follows the buffered plaintext.
    ended: bool,
    /// Whether input or EOF may be pending that will not trigger another readiness event.
    may_have_input: bool,
    /// Whether any plaintext was written.
    has_written: bool,
    /// Whether the output is incomplete, so that no `close_notify` may follow it.
    is_truncated: bool,
    /// Describes a TLS failure and how to fix it.
    pub(super) explain: fn(&Error) -> String,
}

impl<S: Read + Write> TlsStream<S> {
    pub(super) fn new(socket: S, tls: Connection) -> TlsStream<S> {
        TlsStream {
            socket,
            tls,
            plaintext: Vec::new(),
            ended: false,
            may_have_input: true,
            has_written: false,
            is_truncated: false,
            explain: super::errors::explain_for_node,
        }
    }

    pub fn is_handshaking(&self) -> bool {
        self.tls.is_handshaking()
    }

    /// Reads from the socket once into `scratch`, and decrypts the data.
    pub fn receive(&mut self, scratch: &mut [u8]) -> io::Result<()> {
        let read = self.socket.read(scratch);
        let count = read.inspect_err(|error| self.may_have_input &= error.kind() != ErrorKind::WouldBlock)?;
        // Many programs close without `close_notify`. That is tolerated, because lines and HTTP messages have their own
        // framing.
        self.ended |= count == 0;
        self.decrypt(&scratch[..count])?;
        self.may_have_input |= self.ended || count == scratch.len();
        if self.ended && self.is_handshaking() {
            let text =
                "the other side closed the connection during the TLS handshake; a node needs --tls-cert to speak TLS";
            return Err(io::Error::new(ErrorKind::UnexpectedEof, text));
        }
        Ok(())
    }

    /// Whether the input has ended and been fully read. May read from the socket, but consumes no plaintext.
    pub fn is_at_end(&mut self) -> io::Result<bool> {
        if self.plaintext.is_empty() && !self.ended {
            self.receive(&mut [0; 4096])?;
        }
        Ok(self.plaintext.is_empty() && self.ended)
    }

    /// Decrypts bytes read from the socket.
    pub(super) fn decrypt(&mut self, mut input: &[u8]) -> io::Result<()> {
        while !input.is_empty() && !self.ended {
            self.tls.read_tls(&mut input)?;
            let state = self.tls.process_new_packets().map_err(|error| {
                // Try to send the alert that tells the peer why. The connection ends either way.
                let _ = self.send();
                super::invalid((self.explain)(&error))
            })?;
            let start = self.plaintext.len();
            self.plaintext.resize(start + state.plaintext_bytes_to_read(), 0);
            self.tls.reader().read_exact(&mut self.plaintext[start..])?;
            self.ended = state.peer_has_closed();
        }
        Ok(())
    }

    /// Writes all pending TLS records to the socket.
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

    /// Sends `close_notify` if the output is complete and nothing is waiting to be written.
    fn notify_close(&mut self) {
        if !self.is_truncated && !self.is_handshaking() && !self.tls.wants_write() {
            self.tls.send_close_notify();
            let _ = self.send();
        }
    }
}

impl<S: Read + Write> Read for TlsStream<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.plaintext.is_empty() && !self.ended && !buffer.is_empty() {
            let before = self.may_have_input;
            self.receive(buffer)?;
            // Make the caller retry if no plaintext has arrived, or if `may_have_input` has changed. In the second
            // case, the value of `short_read_drains` that the event loop took before this read is stale.
            if self.plaintext.is_empty() && !self.ended || !self.plaintext.is_empty() && self.may_have_input != before {
                return Err(ErrorKind::Interrupted.into());
            }
        }
        let count = self.plaintext.as_slice().read(buffer)?;
        // This frees the memory when nothing is left.
        self.plaintext = self.plaintext[count..].to_vec();
        Ok(count)
    }
}

impl<S: Read + Write> Write for TlsStream<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.has_written = true;
        // rustls buffers at most 64 KiB, so flush when it accepts nothing.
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

    fn mark_truncated(&mut self) {
        self.is_truncated = true;
    }

    fn is_handshaking(&self) -> bool {
        self.tls.is_handshaking()
    }

    fn has_peer_certificate(&self) -> bool {
        self.tls.peer_certificates().is_some()
    }

    fn peer_lifetime(&self) -> Option<CredentialLifetime> {
        Some(CertificateInfo::read(self.tls.peer_certificates()?.first()?)?.lifetime)
    }

    fn short_read_drains(&self) -> bool {
        SHORT_READ_DRAINS && !self.may_have_input
    }
}
