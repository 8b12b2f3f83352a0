//! A socket with edge-triggered readiness, and the buffers that are written to it. An idle socket holds no buffer.

use std::borrow::Cow;
use std::io::{self, ErrorKind};
use std::time::Duration;

use mio::event::Event;
use mio::net::TcpStream;
use mutirao_transport::stream::{Stream, Transport};

/// Bytes of one read. A sender is not read while this much of its data waits for the receiver.
pub(super) const WINDOW: usize = 64 * 1024;

/// Empty buffers that a loop keeps for reuse.
const MAX_SPARE: usize = 128;

pub(super) struct Socket {
    pub(super) stream: Stream,
    /// Input that was read and not used yet.
    kept: Vec<u8>,
    /// Whether `kept` is of no use without more input.
    needs_more: bool,
    readable: bool,
    pub(super) writable: bool,
    /// Whether the end of the input was announced. No further event will tell of it.
    pub(super) hung_up: bool,
    /// Whether the connection was reset or refused.
    pub(super) failed: bool,
    /// Whether a write was told of a reset. The system tells only once, so reading would see an orderly end.
    was_reset: bool,
    /// Whether the sending direction was ended.
    shut_down: bool,
    /// Whether closing it resets the connection.
    pub(super) resets: bool,
}

pub(super) enum Input<'a> {
    Bytes(Cow<'a, [u8]>),
    Nothing,
    End,
}

impl Socket {
    pub(super) fn new(stream: Stream) -> Socket {
        Socket {
            stream,
            kept: Vec::new(),
            needs_more: false,
            readable: false,
            writable: false,
            hung_up: false,
            failed: false,
            was_reset: false,
            shut_down: false,
            resets: false,
        }
    }

    /// Puts a layer such as TLS on the socket.
    pub(super) fn layered(self, wrap: impl FnOnce(TcpStream) -> io::Result<Box<dyn Transport>>) -> io::Result<Socket> {
        let Stream::Plain(socket) = self.stream else { return Ok(self) };
        Ok(Socket { stream: Stream::Layered(wrap(socket)?), readable: true, ..self })
    }

    pub(super) fn note(&mut self, event: &Event) {
        self.failed |= event.is_error();
        self.hung_up |= event.is_read_closed() || self.failed;
        self.readable |= event.is_readable() || self.hung_up;
        self.writable |= event.is_writable() || event.is_write_closed() || self.failed;
    }

    /// Whether [`Socket::receive`] may bring something.
    pub(super) fn has_input(&self) -> bool {
        self.readable || (!self.kept.is_empty() && !self.needs_more)
    }

    /// Takes the input that was kept, and reads at most once.
    pub(super) fn receive<'a>(&mut self, scratch: &'a mut [u8]) -> io::Result<Input<'a>> {
        if self.kept.is_empty() || self.needs_more {
            if !self.readable {
                return Ok(Input::Nothing);
            }
            let drains = self.stream.short_read_drains() && !self.hung_up;
            let count = match self.stream.read(scratch) {
                Ok(0) if self.was_reset => return Err(ErrorKind::ConnectionReset.into()),
                Ok(0) => return Ok(Input::End),
                Ok(count) => count,
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    self.readable = error.kind() == ErrorKind::Interrupted;
                    return Ok(Input::Nothing);
                }
                Err(error) => return Err(error),
            };
            // This saves the read that would only say that nothing is left.
            self.readable = !drains || count == scratch.len();
            if self.kept.is_empty() {
                return Ok(Input::Bytes(Cow::Borrowed(&scratch[..count])));
            }
            self.kept.extend_from_slice(&scratch[..count]);
        }
        Ok(Input::Bytes(Cow::Owned(std::mem::take(&mut self.kept))))
    }

    /// Gives back input that was not used. `needs_more`: it is an incomplete head.
    pub(super) fn keep(&mut self, rest: &[u8], needs_more: bool) {
        if !rest.is_empty() {
            self.kept = rest.to_vec();
            self.needs_more = needs_more;
        }
    }

    /// Whether the connection is open and nothing has arrived on it. If not, input may be lost.
    pub(super) fn is_quiet(&mut self) -> bool {
        // TLS needs a few reads for records without content, such as session tickets.
        for _ in 0..8 {
            if !self.readable {
                return self.kept.is_empty();
            }
            if !matches!(self.receive(&mut [0; 1024]), Ok(Input::Nothing)) {
                return false;
            }
        }
        false
    }

    /// Writes what the socket accepts. Returns whether that was everything.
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

    /// Ends the sending direction, once.
    pub(super) fn shut_down(&mut self) {
        if !std::mem::replace(&mut self.shut_down, true) {
            // If the connection is gone, the next read says so.
            let _ = self.stream.end();
        }
    }

    /// Chooses whether closing resets the connection. The system does that even if this process is killed.
    pub(super) fn set_resets(&mut self, resets: bool) {
        if std::mem::replace(&mut self.resets, resets) != resets {
            let _ = socket2::SockRef::from(&*self.stream.socket()).set_linger(resets.then_some(Duration::ZERO));
        }
    }

    pub(super) fn is_shut_down(&self) -> bool {
        self.shut_down
    }
}

/// Bytes for a socket.
#[derive(Default)]
pub(super) struct Buffer {
    pub(super) bytes: Vec<u8>,
    /// How many of them are written.
    pub(super) sent: usize,
}

impl Buffer {
    pub(super) fn unsent(&self) -> usize {
        self.bytes.len() - self.sent
    }

    pub(super) fn has_room(&self) -> bool {
        self.unsent() < WINDOW
    }
}

/// Memory of empty buffers. The last one in is the first one out, because it is still in the CPU's cache.
#[derive(Default)]
pub(super) struct Spare(Vec<Vec<u8>>);

impl Spare {
    /// The bytes of `buffer`, for appending.
    pub(super) fn equip<'b>(&mut self, buffer: &'b mut Buffer) -> &'b mut Vec<u8> {
        if buffer.bytes.capacity() == 0 {
            buffer.bytes = self.0.pop().unwrap_or_else(|| Vec::with_capacity(1024));
        }
        &mut buffer.bytes
    }

    /// Removes what is written from `buffer`.
    pub(super) fn forget_sent(&mut self, buffer: &mut Buffer) {
        if buffer.unsent() == 0 {
            self.recycle(buffer);
        } else {
            buffer.bytes.drain(..std::mem::take(&mut buffer.sent));
        }
    }

    /// Empties `buffer` and takes its memory.
    pub(super) fn recycle(&mut self, buffer: &mut Buffer) {
        let mut bytes = std::mem::take(buffer).bytes;
        if bytes.capacity() > 0 && self.0.len() < MAX_SPARE {
            bytes.clear();
            self.0.push(bytes);
        }
    }
}
