//! The text format of the group log: a sequence of frames, each with a header line and one line per record.
//!
//! A *frame* stores one *batch*: the writes that are persisted together.

use std::fmt::Write as _;

use super::GROUP;
use crate::log::append::Appender;
use crate::log::disk::{DiskError, FileDisk, LogDisk};
use crate::log::recover::{read_all, read_first, read_newest};
use crate::log::{LogFormat, LogFrame};
use crate::{DataDir, StateError};

/// The maximum length of a header line: `#`, two numbers of up to 20 digits, an 8-digit checksum, two spaces and a
/// newline.
const MAX_HEAD_BYTES: usize = 1 + 20 + 1 + 20 + 1 + 8 + 1;

/// Encodes a batch as a frame. `body` contains the newline-terminated records.
fn write(batch: u64, body: &[u8]) -> Vec<u8> {
    [head(batch, body).as_bytes(), body].concat()
}

/// Encodes a frame for this file of the log `F`, encrypting it if encryption is enabled.
pub(crate) fn encode_for_disk<F: LogFormat>(disk: &impl LogDisk, file: u32, batch: u64, body: &[u8]) -> Vec<u8> {
    if disk.cipher().is_enabled() {
        write(batch, &disk.cipher().encrypt(&F::associated_data(file, batch, &[]), body))
    } else {
        write(batch, body)
    }
}

/// Appends `body` as the log's next batch and syncs it. `fill` is as in [`Appender::append`].
pub(crate) fn append<F: LogFormat>(log: &mut Appender<impl LogDisk>, body: &[u8], fill: u64) -> Result<(), DiskError> {
    let mut frame = encode_for_disk::<F>(&log.disk, log.file, log.written.batch + 1, body);
    log.append::<F>(&mut frame, fill)?;
    log.sync()
}

/// Begins the log's next file, whose number is `file`, with `body` as its first batch.
pub(crate) fn begin_file<F: LogFormat>(
    log: &mut Appender<impl LogDisk>,
    file: u32,
    body: &[u8],
) -> Result<(), DiskError> {
    let batch = log.written.batch + 1;
    log.begin_file(&encode_for_disk::<F>(&log.disk, file, batch, body), batch, "write")
}

/// Copies the newest file of the log `F` to another directory, without a torn tail.
pub(crate) fn convert<F: LogFormat>(from: &DataDir, to: &DataDir) -> Result<(), StateError> {
    let from = FileDisk::new(from, F::NAME)?;
    let mut to = FileDisk::new(to, F::NAME)?;
    let Some(file) = from.list().map_err(from.error_context("find", 1))?.pop() else { return Ok(()) };
    let bytes = read_all(&from, file)?;
    let (first, start) = read_first::<F>(&from, file, &bytes)?;
    let mut copy = encode_for_disk::<F>(&to, file, start.batch, &first);
    let newest = read_newest::<F>(&from, file, &bytes, start, |frame| {
        copy.extend(encode_for_disk::<F>(&to, file, frame.batch, frame.records));
        Ok(())
    })?;
    if let Some(torn) = &newest.torn {
        log::warn!("{torn}");
    }
    Ok(to.put(file, &copy)?)
}

/// Whether this file of the log is encrypted. Plain records are text, and ciphertext with its random salt is not.
pub(crate) fn is_encrypted(file: &[u8]) -> bool {
    GroupFormat::parse(file).is_some_and(|frame| str::from_utf8(frame.records).is_err())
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
pub(crate) struct GroupFormat;

impl LogFormat for GroupFormat {
    const NAME: &'static str = GROUP;
    const MAGIC: &'static [u8] = b"#";
    const FILL: u8 = b'\n';
    const RELEASES_SPACE: bool = true;
    const PROOF_TEXT: &'static str = "was made after they were safely stored";
    const COST_TEXT: &'static str = "join the group as a new member";

    fn parse(bytes: &[u8]) -> Option<LogFrame<'_>> {
        let start = &bytes[..bytes.len().min(MAX_HEAD_BYTES)];
        let line = std::str::from_utf8(&start[..memchr::memchr(b'\n', start)?]).ok()?;
        let mut words = line.strip_prefix('#')?.split(' ');
        let batch = words.next()?.parse().ok()?;
        let length = words.next()?.parse::<usize>().ok()?;
        let (line, rest) = bytes.split_at(line.len() + 1);
        let records = rest.get(..length)?;
        // Re-encode the header and compare. This verifies the checksum, and that the numbers are in canonical form.
        let is_valid = head(batch, records).as_bytes() == line;
        // A batch is written only after the previous one is synced.
        is_valid.then(|| LogFrame { batch, synced: batch.saturating_sub(1), head: line, records })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_reads_back_and_no_flipped_bit_passes() {
        for body in [&b"{\"VOTE\":{\"TERM\":7}}\n"[..], b""] {
            let mut bytes = write(u64::MAX, body);
            let read = GroupFormat::parse(&bytes).unwrap();
            assert_eq!((read.batch, read.records, read.size()), (u64::MAX, body, bytes.len()));
            for bit in 0..bytes.len() * 8 {
                bytes[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(GroupFormat::parse(&bytes), None, "bit {bit}");
                bytes[bit / 8] ^= 1 << (bit % 8);
            }
            for cut in 0..bytes.len() {
                assert_eq!(GroupFormat::parse(&bytes[..cut]), None);
            }
        }
    }

    #[test]
    fn frames_match_the_documented_format() {
        assert_eq!(write(17, b"{}\n"), b"#17 3 1a2963bd\n{}\n");
    }

    #[test]
    fn invalid_heads_are_not_frames() {
        let good = String::from_utf8(write(17, b"{}\n")).unwrap();
        for (from, to) in
            [("#17", "#017"), ("#17", "#+17"), (" 3 ", " 03 "), (" 3 ", " 18446744073709551615 "), ("\n{", " x\n{")]
        {
            assert_eq!(GroupFormat::parse(good.replacen(from, to, 1).as_bytes()), None, "{to}");
        }
        assert_eq!(GroupFormat::parse("#".repeat(100).as_bytes()), None);
    }

    #[test]
    fn frames_are_found_after_damage_but_not_in_user_data() {
        let mut bytes = write(1, b"{\"SAY\":\"#2 0 00000000\\n\"}\n");
        let second = bytes.len() + 3;
        bytes.extend_from_slice(b"##\n");
        bytes.extend(write(9, b"{}\n"));
        bytes[8] ^= 1;
        let found: Vec<(usize, u64)> = GroupFormat::find(&bytes).map(|(at, frame)| (at, frame.batch)).collect();
        assert_eq!(found, [(second, 9)]);
    }
}
