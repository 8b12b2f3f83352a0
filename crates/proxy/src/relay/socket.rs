//! A socket with edge-triggered readiness, and the buffers that are written to it. An idle socket holds no buffer.

use std::borrow::Cow;
use std::io::{self, ErrorKind};
use std::time::Duration;

use mio::event::Event;
use mio::net::TcpStream;
use mutirao_transport::stream::{Transport, TransportStream};

/// The size of one read, and the flow control window: reading from a sender pauses while this much of its data is
/// unsent.
pub(super) const WINDOW: usize = 64 * 1024;

/// The maximum number of empty buffers that an event loop keeps for reuse.
const MAX_SPARE: usize = 128;

pub(super) struct Socket {
    pub(super) stream: TransportStream,
    /// Input that has been read but not yet consumed.
    buffered: Vec<u8>,
    /// Whether `buffered` is incomplete and cannot be processed until more input arrives.
    needs_more: bool,
    readable: bool,
    pub(super) writable: bool,
    /// Whether a poll event has reported that the peer closed its sending side. No further event will report it.
    pub(super) read_closed: bool,
    /// Whether the connection was reset or refused.
    pub(super) failed: bool,
    /// Whether a write failed because the connection was reset. The system reports a reset only once, so without this
    /// flag a later read would look like a normal EOF.
    was_reset: bool,
    /// Whether the write side has been shut down.
    shut_down: bool,
    /// Whether closing the socket sends a TCP reset.
    pub(super) reset_on_close: bool,
}

pub(super) enum SocketInput<'a> {
    Bytes(Cow<'a, [u8]>),
    Nothing,
    End,
}

impl Socket {
    pub(super) fn new(stream: TransportStream) -> Socket {
        Socket {
            stream,
            buffered: Vec::new(),
            needs_more: false,
            readable: false,
            writable: false,
            read_closed: false,
            failed: false,
            was_reset: false,
            shut_down: false,
            reset_on_close: false,
        }
    }

    /// Wraps the socket in a transport layer such as TLS.
    pub(super) fn layered(self, wrap: impl FnOnce(TcpStream) -> io::Result<Box<dyn Transport>>) -> io::Result<Socket> {
        let TransportStream::Plain(socket) = self.stream else { return Ok(self) };
        Ok(Socket { stream: TransportStream::Layered(wrap(socket)?), readable: true, ..self })
    }

    pub(super) fn on_event(&mut self, event: &Event) {
        self.failed |= event.is_error();
        self.read_closed |= event.is_read_closed() || self.failed;
        self.readable |= event.is_readable() || self.read_closed;
        self.writable |= event.is_writable() || event.is_write_closed() || self.failed;
    }

    /// Whether [`Socket::receive`] may return input.
    pub(super) fn has_input(&self) -> bool {
        self.readable || (!self.buffered.is_empty() && !self.needs_more)
    }

    /// Returns any buffered input, reading from the socket at most once.
    pub(super) fn receive<'a>(&mut self, scratch: &'a mut [u8]) -> io::Result<SocketInput<'a>> {
        if self.buffered.is_empty() || self.needs_more {
            if !self.readable {
                return Ok(SocketInput::Nothing);
            }
            let drains = self.stream.short_read_drains() && !self.read_closed;
            let count = match self.stream.read(scratch) {
                Ok(0) if self.was_reset => return Err(ErrorKind::ConnectionReset.into()),
                Ok(0) => return Ok(SocketInput::End),
                Ok(count) => count,
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    self.readable = error.kind() == ErrorKind::Interrupted;
                    return Ok(SocketInput::Nothing);
                }
                Err(error) => return Err(error),
            };
            // Treat a short read as having drained the socket, which saves a read that would return `WouldBlock`.
            self.readable = !drains || count == scratch.len();
            if self.buffered.is_empty() {
                return Ok(SocketInput::Bytes(Cow::Borrowed(&scratch[..count])));
            }
            self.buffered.extend_from_slice(&scratch[..count]);
        }
        Ok(SocketInput::Bytes(Cow::Owned(std::mem::take(&mut self.buffered))))
    }

    /// Puts back unused input. `needs_more` means that it is an incomplete HTTP header section, which cannot be
    /// processed until more arrives.
    pub(super) fn put_back(&mut self, rest: &[u8], needs_more: bool) {
        if !rest.is_empty() {
            self.buffered = rest.to_vec();
            self.needs_more = needs_more;
        }
    }

    /// Whether the connection is open and has no pending input. The check may discard input if there is any.
    pub(super) fn is_quiet(&mut self) -> bool {
        // TLS needs a few reads for records without content, such as session tickets.
        for _ in 0..8 {
            if !self.readable {
                return self.buffered.is_empty();
            }
            if !matches!(self.receive(&mut [0; 1024]), Ok(SocketInput::Nothing)) {
                return false;
            }
        }
        false
    }

    /// Writes as much as the socket accepts. Returns whether everything was written.
    pub(super) fn send(&mut self, buffer: &mut Buffer) -> io::Result<bool> {
        while self.writable {
            let written = match &buffer.bytes[buffer.sent..] {
                [] => self.stream.flush().map(|()| None),
                unsent => self.stream.write(unsent).map(Some),
            };
            match written {
                Ok(None) => return Ok(true),
                Ok(Some(0)) => return Err(ErrorKind::WriteZero.into()),
                Ok(Some(count)) => buffer.sent += count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.writable = false,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => {
                    self.was_reset |= error.kind() == ErrorKind::ConnectionReset;
                    return Err(error);
                }
            }
        }
        Ok(false)
    }

    /// Shuts down the write side, unless that has been done already.
    pub(super) fn shut_down(&mut self) {
        if !std::mem::replace(&mut self.shut_down, true) {
            // If the connection is broken, the next read reports it.
            let _ = self.stream.end();
        }
    }

    /// Sets whether closing the socket sends a TCP reset. The kernel honours this even if the process is killed.
    pub(super) fn set_reset_on_close(&mut self, resets: bool) {
        if std::mem::replace(&mut self.reset_on_close, resets) != resets {
            let _ = socket2::SockRef::from(&*self.stream.socket()).set_linger(resets.then_some(Duration::ZERO));
        }
    }

    pub(super) fn is_shut_down(&self) -> bool {
        self.shut_down
    }
}

/// A socket's output buffer.
#[derive(Default)]
pub(super) struct Buffer {
    pub(super) bytes: Vec<u8>,
    /// How many of `bytes` are already written.
    pub(super) sent: usize,
}

impl Buffer {
    pub(super) fn unsent(&self) -> usize {
        self.bytes.len() - self.sent
    }

    pub(super) fn has_space(&self) -> bool {
        self.unsent() < WINDOW
    }
}

/// A pool of empty buffers. It is LIFO, because the most recently used buffer is still in the CPU cache.
#[derive(Default)]
pub(super) struct SpareBuffers(Vec<Vec<u8>>);

impl SpareBuffers {
    /// Returns the bytes of `buffer` for appending, taking an allocation from the pool if it has none.
    pub(super) fn ensure_allocated<'b>(&mut self, buffer: &'b mut Buffer) -> &'b mut Vec<u8> {
        if buffer.bytes.capacity() == 0 {
            buffer.bytes = self.0.pop().unwrap_or_else(|| Vec::with_capacity(1024));
        }
        &mut buffer.bytes
    }

    /// Removes the bytes that have already been sent from `buffer`.
    pub(super) fn discard_sent(&mut self, buffer: &mut Buffer) {
        if buffer.unsent() == 0 {
            self.recycle(buffer);
        } else {
            buffer.bytes.drain(..std::mem::take(&mut buffer.sent));
        }
    }

    /// Clears `buffer` and returns its allocation to the pool.
    pub(super) fn recycle(&mut self, buffer: &mut Buffer) {
        let mut bytes = std::mem::take(buffer).bytes;
        if bytes.capacity() > 0 && self.0.len() < MAX_SPARE {
            bytes.clear();
            self.0.push(bytes);
        }
    }
}
