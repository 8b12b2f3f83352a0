//! Per-connection send buffers, and the pool that recycles them.

use std::io::{self, ErrorKind, Write};

use crate::limits::{EVENTS_PER_TURN, MAX_POOLED_BUFFERS, MAX_POOLED_BYTES, SMALL_BUFFER};

/// Empty buffers for reuse, so that answers need no allocation and idle connections hold no buffer.
#[derive(Debug, Default)]
pub(crate) struct BufferPool {
    buffers: Vec<Vec<u8>>,
}

impl BufferPool {
    fn take(&mut self) -> Vec<u8> {
        self.buffers.pop().unwrap_or_default()
    }

    fn release(&mut self, mut buffer: Vec<u8>) {
        let max_buffers = if buffer.capacity() <= SMALL_BUFFER { EVENTS_PER_TURN } else { MAX_POOLED_BUFFERS };
        if buffer.capacity() <= MAX_POOLED_BYTES && self.buffers.len() < max_buffers {
            buffer.clear();
            self.buffers.push(buffer);
        }
    }
}

/// The pending output of one connection. It holds a buffer only while it has output.
#[derive(Debug, Default)]
pub(crate) struct SendBuffer {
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
    pub(crate) is_complete: bool,
}

impl SendBuffer {
    /// The buffer to which output is appended.
    pub(crate) fn buffer(&mut self, pool: &mut BufferPool) -> &mut Vec<u8> {
        if self.bytes.capacity() == 0 {
            self.bytes = pool.take();
        }
        &mut self.bytes
    }

    /// The number of bytes that are not written yet.
    pub(crate) fn pending(&self) -> usize {
        self.bytes.len() - self.written
    }

    /// Writes and flushes until the buffer is empty or `to` would block, which is not an error.
    pub(crate) fn flush(&mut self, to: &mut dyn Write, pool: &mut BufferPool) -> io::Result<Flushed> {
        let before = self.written;
        while self.written < self.bytes.len() {
            match to.write(&self.bytes[self.written..]) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(count) => self.written += count,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    let flushed = Flushed { bytes: self.written - before, is_complete: false };
                    self.compact();
                    return Ok(flushed);
                }
                Err(error) => return Err(error),
            }
        }
        let bytes = self.written - before;
        match to.flush() {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(Flushed { bytes, is_complete: false }),
            flushed => flushed?,
        }
        self.written = 0;
        if self.bytes.capacity() > 0 {
            pool.release(std::mem::take(&mut self.bytes));
        }
        Ok(Flushed { bytes, is_complete: true })
    }

    /// Drops the written prefix once it makes up most of the buffer, which amortises the cost of moving the rest.
    fn compact(&mut self) {
        if self.written >= MAX_POOLED_BYTES && self.written >= self.bytes.len() / 2 {
            self.bytes.drain(..self.written);
            self.written = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Accepts `capacity` bytes and then no more.
    struct BoundedSink {
        capacity: usize,
        received: Vec<u8>,
    }

    impl Write for BoundedSink {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if self.capacity == 0 {
                return Err(ErrorKind::WouldBlock.into());
            }
            let count = bytes.len().min(self.capacity).min(1000);
            self.capacity -= count;
            self.received.extend_from_slice(&bytes[..count]);
            Ok(count)
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_partial_write_resumes_in_order() {
        let mut pool = BufferPool::default();
        let mut out = SendBuffer::default();
        let sent: Vec<u8> = (0..300_000u32).map(|n| (n % 251) as u8).collect();
        out.buffer(&mut pool).extend_from_slice(&sent[..200_000]);
        let mut to = BoundedSink { capacity: 150_000, received: Vec::new() };
        assert_eq!(out.flush(&mut to, &mut pool).unwrap(), Flushed { bytes: 150_000, is_complete: false });
        assert_eq!(out.pending(), 50_000);
        out.buffer(&mut pool).extend_from_slice(&sent[200_000..]);
        to.capacity = 7;
        assert_eq!(out.flush(&mut to, &mut pool).unwrap(), Flushed { bytes: 7, is_complete: false });
        to.capacity = usize::MAX;
        assert_eq!(out.flush(&mut to, &mut pool).unwrap(), Flushed { bytes: 149_993, is_complete: true });
        assert_eq!(out.pending(), 0);
        assert!(to.received == sent);
    }

    #[test]
    fn an_empty_output_buffer_holds_no_memory_and_small_buffers_are_reused() {
        let mut pool = BufferPool::default();
        let mut out = SendBuffer::default();
        let mut to = BoundedSink { capacity: usize::MAX, received: Vec::new() };
        out.buffer(&mut pool).extend_from_slice(&[1; 100]);
        let place = out.buffer(&mut pool).as_ptr();
        out.flush(&mut to, &mut pool).unwrap();
        assert_eq!(out.bytes.capacity(), 0);
        assert_eq!(SendBuffer::default().buffer(&mut pool).as_ptr(), place);
        out.buffer(&mut pool).resize(MAX_POOLED_BYTES + 1, 0);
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
        let mut pool = BufferPool::default();
        let mut out = SendBuffer::default();
        out.buffer(&mut pool).push(1);
        assert_eq!(out.flush(&mut Broken, &mut pool).unwrap_err().kind(), ErrorKind::BrokenPipe);
    }
}
