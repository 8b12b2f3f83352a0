//! Compresses objects with Zstandard while the link is slower than the processor.
//!
//! An object then travels in independent *frames*, each of which is compressed or plain. A frame begins with its length
//! in four bytes, highest first. It never decodes to more than [`BUFFER`] bytes, or more than its object has left.
//! Hashes and offsets are always those of the plain bytes.

use std::io::{self, ErrorKind, Read};
use std::time::{Duration, Instant};

use crate::BUFFER;

/// Fewer bytes are not worth compressing.
pub(super) const MIN_BYTES: usize = 512;

/// The bit of the length that marks a compressed frame.
const COMPRESSED: u32 = 1 << 31;
const LEVEL: i32 = 1;

/// Above these rates in bytes per second, the limit is probably the receiver's processor or disk. A slow link on
/// loopback is a tunnel.
const FAST_NETWORK: f64 = 300e6;
const FAST_LOOPBACK: f64 = 20e6;

/// The limit of the budget in either direction, in seconds. It bounds how long old measurements count.
const MAX_BUDGET: f64 = 0.2;

/// The seconds that a message to another machine may spend before the socket's buffer is full and shows the speed.
const FIRST_BUDGET: f64 = 0.005;

/// Data that does not shrink is still sampled for one part in this many of the waiting time.
const MAX_PRICE: f64 = 50.0;

/// Time spent waiting for the socket earns a budget, which compression spends.
#[derive(Default)]
pub(super) struct Encoder {
    context: Option<zstd::bulk::Compressor<'static>>,
    /// In seconds.
    budget: f64,
}

impl Encoder {
    pub(super) fn begin_message(&mut self, is_remote: bool) {
        if is_remote {
            self.budget = self.budget.max(FIRST_BUDGET);
        }
    }

    /// Frees the context, because most open links are idle.
    pub(super) fn end_message(&mut self) {
        self.context = None;
    }

    /// Reports how long the socket has needed to take some bytes.
    pub(super) fn note_write(&mut self, bytes: usize, took: Duration, is_remote: bool) {
        self.earn(took.as_secs_f64() - bytes as f64 / if is_remote { FAST_NETWORK } else { FAST_LOOPBACK });
    }

    fn earn(&mut self, seconds: f64) {
        self.budget = (self.budget + seconds).clamp(-MAX_BUDGET, MAX_BUDGET);
    }

    /// The header of the frame for 1 to [`BUFFER`] bytes, and its content if that is compressed.
    pub(super) fn encode(&mut self, plain: &[u8]) -> ([u8; 4], Option<Vec<u8>>) {
        match self.compress(plain) {
            Some(packed) if packed.len() < plain.len() => {
                ((packed.len() as u32 | COMPRESSED).to_be_bytes(), Some(packed))
            }
            _ => ((plain.len() as u32).to_be_bytes(), None),
        }
    }

    fn compress(&mut self, plain: &[u8]) -> Option<Vec<u8>> {
        if self.budget <= 0.0 || plain.len() < MIN_BYTES {
            return None;
        }
        let begun = Instant::now();
        let context = self.context.take().or_else(|| zstd::bulk::Compressor::new(LEVEL).ok())?;
        let packed = self.context.insert(context).compress(plain).ok()?;
        // At this price the budget grows exactly if sending the saved bytes would have taken longer than compressing.
        let price = packed.len() as f64 / plain.len().saturating_sub(packed.len()).max(1) as f64;
        self.earn(-begun.elapsed().as_secs_f64() * price.min(MAX_PRICE));
        Some(packed)
    }
}

/// Reads the frames of one message.
#[derive(Default)]
pub(super) struct Decoder {
    context: Option<zstd::bulk::Decompressor<'static>>,
    /// The bytes of the current frame that are still on the link.
    unread: usize,
    /// Buffers the current compressed frame. Plain frames need no buffer, so it is empty for them.
    packed: Vec<u8>,
    decoded: io::Cursor<Vec<u8>>,
}

impl Decoder {
    /// Reads from an object that has `left` plain bytes to go. It returns `Interrupted` in the middle of a compressed
    /// frame, so that the caller can send keepalives. After any other error, close the link.
    pub(super) fn read(&mut self, link: &mut impl Read, buffer: &mut [u8], left: u64) -> io::Result<usize> {
        if let count @ 1.. = self.decoded.read(buffer)? {
            return Ok(count);
        }
        let most = left.min(BUFFER as u64) as usize;
        if self.unread == 0 {
            let mut header = [0; 4];
            link.read_exact(&mut header)?;
            let header = u32::from_be_bytes(header);
            let length = (header & !COMPRESSED) as usize;
            if !(1..=most).contains(&length) {
                return Err(io::Error::other(format!("a frame has {length} bytes; expected 1 to {most}")));
            }
            self.unread = length;
            self.packed.resize(if header & COMPRESSED == 0 { 0 } else { length }, 0);
        }
        if self.packed.is_empty() {
            return link.take(self.unread as u64).read(buffer).inspect(|count| self.unread -= count);
        }
        let filled = self.packed.len() - self.unread;
        match link.read(&mut self.packed[filled..])? {
            0 => return Ok(0),
            count => self.unread -= count,
        }
        if self.unread > 0 {
            return Err(ErrorKind::Interrupted.into());
        }
        let context = self.context.take().map_or_else(zstd::bulk::Decompressor::new, Ok)?;
        let mut plain = vec![0; most];
        let length = self.context.insert(context).decompress_to_buffer(&self.packed, &mut plain[..])?;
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
            let mut encoder = Encoder::default();
            encoder.note_write(BUFFER, Duration::from_millis(milliseconds), is_remote);
            assert_eq!(encoder.encode(&[7; 4096]).1.is_some(), compresses, "{milliseconds} ms");
        }
    }

    #[test]
    fn a_frame_never_decodes_to_more_than_the_buffer_or_the_rest_of_its_object() {
        let decode = |size: usize, left: u64| {
            let (header, packed) = Encoder { context: None, budget: 1.0 }.encode(&vec![7; size]);
            let frame = [&header[..], &packed.unwrap()].concat();
            Decoder::default().read(&mut &frame[..], &mut vec![0; size], left).ok()
        };
        assert_eq!([decode(BUFFER, u64::MAX), decode(BUFFER + 1, u64::MAX)], [Some(BUFFER), None]);
        assert_eq!([decode(1000, 1000), decode(1000, 999)], [Some(1000), None]);
        for wrong in [&[0xff; 9][..], &[0; 9], &[0x80, 0, 0, 2, 1, 2]] {
            assert!(Decoder::default().read(&mut &*wrong, &mut [0; 9], 9).is_err());
        }
    }
}
