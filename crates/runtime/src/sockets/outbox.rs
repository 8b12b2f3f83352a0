//! Pending output of a connection, and its buffers.

use std::io::{self, ErrorKind, Write};

use crate::limits::{EVENTS_PER_TURN, KEPT_BUFFER, KEPT_BUFFERS, SMALL_BUFFER};

/// Empty buffers for reuse, so that answers need no allocation and idle connections hold no buffer.
#[derive(Debug, Default)]
pub(crate) struct Pool {
    buffers: Vec<Vec<u8>>,
}

impl Pool {
    fn take(&mut self) -> Vec<u8> {
        self.buffers.pop().unwrap_or_default()
    }

    fn give(&mut self, mut buffer: Vec<u8>) {
        let most = if buffer.capacity() <= SMALL_BUFFER { EVENTS_PER_TURN } else { KEPT_BUFFERS };
        if buffer.capacity() <= KEPT_BUFFER && self.buffers.len() < most {
            buffer.clear();
            self.buffers.push(buffer);
        }
    }
}

/// The pending output of one connection. It holds a buffer only while it has output.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    bytes: Vec<u8>,
    /// The number of bytes at the front of `bytes` that are already written.
    written: usize,
}

/// The result of a flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Flushed {
    /// The number of bytes written.
    pub(crate) bytes: usize,
    /// Whether everything is written.
    pub(crate) all: bool,
}

impl Outbox {
    /// The buffer to which output is appended.
    pub(crate) fn buffer(&mut self, pool: &mut Pool) -> &mut Vec<u8> {
        if self.bytes.capacity() == 0 {
            self.bytes = pool.take();
        }
        &mut self.bytes
    }

    /// The number of bytes that are not written yet.
    pub(crate) fn pending(&self) -> usize {
        self.bytes.len() - self.written
    }

    /// Writes and flushes until nothing is left or `to` accepts no more. The latter is not an error.
    pub(crate) fn flush(&mut self, to: &mut dyn Write, pool: &mut Pool) -> io::Result<Flushed> {
        let before = self.written;
        while self.written < self.bytes.len() {
            match to.write(&self.bytes[self.written..]) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(count) => self.written += count,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    let flushed = Flushed { bytes: self.written - before, all: false };
                    self.compact();
                    return Ok(flushed);
                }
                Err(error) => return Err(error),
            }
        }
        let bytes = self.written - before;
        match to.flush() {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(Flushed { bytes, all: false }),
            flushed => flushed?,
        }
        self.written = 0;
        if self.bytes.capacity() > 0 {
            pool.give(std::mem::take(&mut self.bytes));
        }
        Ok(Flushed { bytes, all: true })
    }

    /// Removes written bytes once they are most of the buffer, so that moving the rest costs less than writing did.
    fn compact(&mut self) {
        if self.written >= KEPT_BUFFER && self.written >= self.bytes.len() / 2 {
            self.bytes.drain(..self.written);
            self.written = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes `room` bytes and then no more.
    struct Narrow {
        room: usize,
        got: Vec<u8>,
    }

    impl Write for Narrow {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if self.room == 0 {
                return Err(ErrorKind::WouldBlock.into());
            }
            let count = bytes.len().min(self.room).min(1000);
            self.room -= count;
            self.got.extend_from_slice(&bytes[..count]);
            Ok(count)
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn what_is_not_taken_now_is_written_later_in_order() {
        let mut pool = Pool::default();
        let mut out = Outbox::default();
        let sent: Vec<u8> = (0..300_000u32).map(|n| (n % 251) as u8).collect();
        out.buffer(&mut pool).extend_from_slice(&sent[..200_000]);
        let mut to = Narrow { room: 150_000, got: Vec::new() };
        assert_eq!(out.flush(&mut to, &mut pool).unwrap(), Flushed { bytes: 150_000, all: false });
        assert_eq!(out.pending(), 50_000);
        out.buffer(&mut pool).extend_from_slice(&sent[200_000..]);
        to.room = 7;
        assert_eq!(out.flush(&mut to, &mut pool).unwrap(), Flushed { bytes: 7, all: false });
        to.room = usize::MAX;
        assert_eq!(out.flush(&mut to, &mut pool).unwrap(), Flushed { bytes: 149_993, all: true });
        assert_eq!(out.pending(), 0);
        assert!(to.got == sent);
    }

    #[test]
    fn an_empty_outbox_holds_no_memory_and_small_buffers_are_used_again() {
        let mut pool = Pool::default();
        let mut out = Outbox::default();
        let mut to = Narrow { room: usize::MAX, got: Vec::new() };
        out.buffer(&mut pool).extend_from_slice(&[1; 100]);
        let place = out.buffer(&mut pool).as_ptr();
        out.flush(&mut to, &mut pool).unwrap();
        assert_eq!(out.bytes.capacity(), 0);
        assert_eq!(Outbox::default().buffer(&mut pool).as_ptr(), place);
        out.buffer(&mut pool).resize(KEPT_BUFFER + 1, 0);
        out.flush(&mut to, &mut pool).unwrap();
        assert!(pool.buffers.is_empty(), "a large buffer is not kept");
    }

    #[test]
    fn a_broken_connection_is_an_error() {
        struct Broken;
        impl Write for Broken {
            fn write(&mut self, _: &[u8]) -> io::Result<usize> {
                Err(ErrorKind::BrokenPipe.into())
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        let mut pool = Pool::default();
        let mut out = Outbox::default();
        out.buffer(&mut pool).push(1);
        assert_eq!(out.flush(&mut Broken, &mut pool).unwrap_err().kind(), ErrorKind::BrokenPipe);
    }
}
