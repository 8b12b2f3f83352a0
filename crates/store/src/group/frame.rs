//! The text format of a file: frames, each with a head line and the lines of its records.

use std::fmt::Write as _;

use super::GROUP;
use crate::log::disk::{Disk, FileDisk};
use crate::log::recover::{read_all, read_first, read_newest};
use crate::log::{Format, Frame};
use crate::{Dir, StateError};

/// The longest head line: `#`, two numbers of up to 20 digits, a checksum of 8, two spaces and the line end.
const MAX_HEAD_BYTES: usize = 1 + 20 + 1 + 20 + 1 + 8 + 1;

/// A batch as a frame. `body` is the records, each with its line end.
fn write(batch: u64, body: &[u8]) -> Vec<u8> {
    [head(batch, body).as_bytes(), body].concat()
}

/// The frame to store in this file of the log `F`.
pub(crate) fn stored<F: Format>(disk: &impl Disk, file: u32, batch: u64, body: &[u8]) -> Vec<u8> {
    if disk.seal().is_on() {
        write(batch, &disk.seal().close(&F::place(file, batch, &[]), body))
    } else {
        write(batch, body)
    }
}

/// Copies the newest file of the log `F` to another directory, without a torn tail.
pub(crate) fn convert<F: Format>(from: &Dir, to: &Dir) -> Result<(), StateError> {
    let from = FileDisk::new(from, F::NAME)?;
    let mut to = FileDisk::new(to, F::NAME)?;
    let Some(file) = from.list().map_err(from.cannot("find", 1))?.pop() else { return Ok(()) };
    let bytes = read_all(&from, file)?;
    let (first, start) = read_first::<F>(&from, file, &bytes)?;
    let mut copy = stored::<F>(&to, file, start.batch, &first);
    let newest = read_newest::<F>(&from, file, &bytes, start, |frame| {
        copy.extend(stored::<F>(&to, file, frame.batch, frame.records));
        Ok(())
    })?;
    if let Some(torn) = &newest.torn {
        log::warn!("{torn}");
    }
    Ok(to.put(file, &copy)?)
}

fn head(batch: u64, body: &[u8]) -> String {
    let mut head = format!("#{batch} {} ", body.len());
    let mut sum = crc32fast::Hasher::new();
    sum.update(head.as_bytes());
    sum.update(body);
    let _ = writeln!(head, "{:08x}", sum.finalize());
    head
}

/// The format of the group log.
pub(crate) struct Group;

impl Format for Group {
    const NAME: &'static str = GROUP;
    const MAGIC: &'static [u8] = b"#";
    const FILL: u8 = b'\n';
    const SPARES_SPACE: bool = true;
    const PROOF: &'static str = "was written after it";
    const COST: &'static str = "join the group as a new member";

    fn parse(bytes: &[u8]) -> Option<Frame<'_>> {
        let start = &bytes[..bytes.len().min(MAX_HEAD_BYTES)];
        let line = std::str::from_utf8(&start[..memchr::memchr(b'\n', start)?]).ok()?;
        let mut words = line.strip_prefix('#')?.split(' ');
        let batch = words.next()?.parse().ok()?;
        let length = words.next()?.parse::<usize>().ok()?;
        let (line, behind) = bytes.split_at(line.len() + 1);
        let records = behind.get(..length)?;
        // Encode the head again and compare: this checks the checksum, and that the numbers are in their only valid
        // form.
        let is_whole = head(batch, records).as_bytes() == line;
        // A batch is written only after the previous one is synced.
        is_whole.then(|| Frame { batch, synced: batch.saturating_sub(1), head: line, records })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_reads_back_and_no_flipped_bit_passes() {
        for body in [&b"{\"VOTE\":{\"TERM\":7}}\n"[..], b""] {
            let mut bytes = write(u64::MAX, body);
            let read = Group::parse(&bytes).unwrap();
            assert_eq!((read.batch, read.records, read.size()), (u64::MAX, body, bytes.len()));
            for bit in 0..bytes.len() * 8 {
                bytes[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(Group::parse(&bytes), None, "bit {bit}");
                bytes[bit / 8] ^= 1 << (bit % 8);
            }
            for cut in 0..bytes.len() {
                assert_eq!(Group::parse(&bytes[..cut]), None);
            }
        }
    }

    #[test]
    fn it_looks_as_the_documents_say() {
        assert_eq!(write(17, b"{}\n"), b"#17 3 1a2963bd\n{}\n");
    }

    #[test]
    fn heads_that_cannot_be_are_no_frames() {
        let good = String::from_utf8(write(17, b"{}\n")).unwrap();
        for (from, to) in
            [("#17", "#017"), ("#17", "#+17"), (" 3 ", " 03 "), (" 3 ", " 18446744073709551615 "), ("\n{", " x\n{")]
        {
            assert_eq!(Group::parse(good.replacen(from, to, 1).as_bytes()), None, "{to}");
        }
        assert_eq!(Group::parse("#".repeat(100).as_bytes()), None);
    }

    #[test]
    fn frames_are_found_behind_damage_and_are_not_made_of_what_users_say() {
        let mut bytes = write(1, b"{\"SAY\":\"#2 0 00000000\\n\"}\n");
        let second = bytes.len() + 3;
        bytes.extend_from_slice(b"##\n");
        bytes.extend(write(9, b"{}\n"));
        bytes[8] ^= 1;
        let found: Vec<(usize, u64)> = Group::find(&bytes).map(|(at, frame)| (at, frame.batch)).collect();
        assert_eq!(found, [(second, 9)]);
    }
}
