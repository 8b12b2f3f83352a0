//! Compresses objects with Zstandard when the network, rather than the CPU, is the bottleneck.
//!
//! An object is then sent as independent *frames*, each compressed or uncompressed. A frame starts with its length as a
//! big-endian `u32`. It never decodes to more than [`BUFFER_BYTES`] bytes, or more than the rest of its object. Hashes
//! and offsets always refer to the uncompressed data.

use std::io::{self, ErrorKind, Read};
use std::time::{Duration, Instant};

use crate::BUFFER_BYTES;

/// The smallest size that is worth compressing.
pub(super) const MIN_BYTES: usize = 512;

/// The bit of the length prefix that marks a compressed frame.
const COMPRESSED: u32 = 1 << 31;
const LEVEL: i32 = 1;

/// Transfer rates, in bytes per second, above which compression does not help, because the receiver's CPU or disk is
/// probably the bottleneck. The loopback threshold is lower, so that only very slow loopback links, which are probably
/// tunnels to another machine, are compressed.
const FAST_NETWORK: f64 = 300e6;
const FAST_LOOPBACK: f64 = 20e6;

/// The limit, in seconds, on how far the time budget for compression may rise above or fall below zero. This limits the
/// influence of old measurements.
const MAX_BUDGET: f64 = 0.2;

/// The time, in seconds, that may be spent compressing at the start of a message to another machine. It covers the
/// period before the socket's buffer fills, during which the link's speed cannot be measured.
const INITIAL_BUDGET: f64 = 0.005;

/// The maximum factor by which time spent compressing is multiplied when it is charged to the budget. With this cap,
/// compression is still tried on incompressible data, for 1/`MAX_PRICE` of the time spent blocked on the socket.
const MAX_PRICE: f64 = 50.0;

/// Compresses frames adaptively. Time spent blocked on the socket adds to a time budget, which compression consumes.
#[derive(Default)]
pub(super) struct FrameEncoder {
    context: Option<zstd::bulk::Compressor<'static>>,
    /// The time available for compression, in seconds.
    budget: f64,
}

impl FrameEncoder {
    pub(super) fn begin_message(&mut self, is_remote: bool) {
        if is_remote {
            self.budget = self.budget.max(INITIAL_BUDGET);
        }
    }

    /// Frees the compression context, because most open links are idle.
    pub(super) fn end_message(&mut self) {
        self.context = None;
    }

    /// Records how long a socket write of this size took.
    pub(super) fn record_write(&mut self, bytes: usize, took: Duration, is_remote: bool) {
        self.adjust_budget(took.as_secs_f64() - bytes as f64 / if is_remote { FAST_NETWORK } else { FAST_LOOPBACK });
    }

    fn adjust_budget(&mut self, seconds: f64) {
        self.budget = (self.budget + seconds).clamp(-MAX_BUDGET, MAX_BUDGET);
    }

    /// Encodes 1 to [`BUFFER_BYTES`] bytes. Returns the frame header, and the payload if it was compressed.
    pub(super) fn encode(&mut self, plain: &[u8]) -> ([u8; 4], Option<Vec<u8>>) {
        match self.compress(plain) {
            Some(compressed) if compressed.len() < plain.len() => {
                ((compressed.len() as u32 | COMPRESSED).to_be_bytes(), Some(compressed))
            }
            _ => ((plain.len() as u32).to_be_bytes(), None),
        }
    }

    fn compress(&mut self, plain: &[u8]) -> Option<Vec<u8>> {
        if self.budget <= 0.0 || plain.len() < MIN_BYTES {
            return None;
        }
        let started = Instant::now();
        let context = self.context.take().or_else(|| zstd::bulk::Compressor::new(LEVEL).ok())?;
        let compressed = self.context.insert(context).compress(plain).ok()?;
        // Charge more for poor compression. With this factor, the budget grows overall only if compressing took less
        // time than it saved in sending.
        let price = compressed.len() as f64 / plain.len().saturating_sub(compressed.len()).max(1) as f64;
        self.adjust_budget(-started.elapsed().as_secs_f64() * price.min(MAX_PRICE));
        Some(compressed)
    }
}

/// Reads the frames of one message.
#[derive(Default)]
pub(super) struct FrameDecoder {
    context: Option<zstd::bulk::Decompressor<'static>>,
    /// The number of bytes of the current frame that have not been read from the link yet.
    unread: usize,
    /// Buffers the current compressed frame. Plain frames need no buffer, so it is empty for them.
    compressed: Vec<u8>,
    decoded: io::Cursor<Vec<u8>>,
}

impl FrameDecoder {
    /// Reads from an object with `left` uncompressed bytes remaining. Returns `Interrupted` in the middle of a
    /// compressed frame, so that the caller can send keepalives. After any other error, close the link.
    pub(super) fn read(&mut self, link: &mut impl Read, buffer: &mut [u8], left: u64) -> io::Result<usize> {
        if let count @ 1.. = self.decoded.read(buffer)? {
            return Ok(count);
        }
        let limit = left.min(BUFFER_BYTES as u64) as usize;
        if self.unread == 0 {
            let mut header = [0; 4];
            link.read_exact(&mut header)?;
            let header = u32::from_be_bytes(header);
            let length = (header & !COMPRESSED) as usize;
            if !(1..=limit).contains(&length) {
                return Err(io::Error::other(format!(
                    "file transfer failed: the data arrived damaged, with a block size of {length}; \
                         expected 1 to {limit} bytes"
                )));
            }
            self.unread = length;
            self.compressed.resize(if header & COMPRESSED == 0 { 0 } else { length }, 0);
        }
        if self.compressed.is_empty() {
            return link.take(self.unread as u64).read(buffer).inspect(|count| self.unread -= count);
        }
        let filled = self.compressed.len() - self.unread;
        match link.read(&mut self.compressed[filled..])? {
            0 => return Ok(0),
            count => self.unread -= count,
        }
        if self.unread > 0 {
            return Err(ErrorKind::Interrupted.into());
        }
        let context = self.context.take().map_or_else(zstd::bulk::Decompressor::new, Ok)?;
        let mut plain = vec![0; limit];
        let length = self.context.insert(context).decompress_to_buffer(&self.compressed, &mut plain[..])?;
        plain.truncate(length);
        self.decoded = io::Cursor::new(plain);
        self.decoded.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_link_that_makes_the_sender_wait_is_compressed() {
        for (milliseconds, is_remote, compresses) in
            [(0, true, false), (2, true, true), (2, false, false), (50, false, true)]
        {
            let mut encoder = FrameEncoder::default();
            encoder.record_write(BUFFER_BYTES, Duration::from_millis(milliseconds), is_remote);
            assert_eq!(encoder.encode(&[7; 4096]).1.is_some(), compresses, "{milliseconds} ms");
        }
    }

    #[test]
    fn a_frame_never_decodes_to_more_than_the_buffer_or_the_rest_of_its_object() {
        let decode = |size: usize, left: u64| {
            let (header, compressed) = FrameEncoder { context: None, budget: 1.0 }.encode(&vec![7; size]);
            let frame = [&header[..], &compressed.unwrap()].concat();
            FrameDecoder::default().read(&mut &frame[..], &mut vec![0; size], left).ok()
        };
        assert_eq!([decode(BUFFER_BYTES, u64::MAX), decode(BUFFER_BYTES + 1, u64::MAX)], [Some(BUFFER_BYTES), None]);
        assert_eq!([decode(1000, 1000), decode(1000, 999)], [Some(1000), None]);
        for wrong in [&[0xff; 9][..], &[0; 9], &[0x80, 0, 0, 2, 1, 2]] {
            assert!(FrameDecoder::default().read(&mut &*wrong, &mut [0; 9], 9).is_err());
        }
    }
}
