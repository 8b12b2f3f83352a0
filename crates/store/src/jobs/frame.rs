//! The binary format of a job log segment: a header followed by frames.
//!
//! A *segment* is one file of the log. A *frame* stores one *batch*, which here means the writes that are persisted
//! together, not a batch of jobs.

use mutirao_wire::{MAX_ID_BYTES, ServerId};

use super::JOBS;
use crate::Cipher;
use crate::encryption::OVERHEAD;
use crate::log::{LogFormat, LogFrame};

/// The first bytes of a segment.
const SEGMENT_MAGIC: [u8; 8] = *b"mutijobs";

/// The format version that this program writes and reads. Magic, version and checksum have the same offsets in every
/// version.
const VERSION: u32 = 1;

/// The version of an encrypted segment. The fields of its header are encrypted as one unit.
const ENCRYPTED_VERSION: u32 = 2;

/// Length of a segment's header.
pub(crate) const HEADER_BYTES: usize = 256;

/// Offset of the header's checksum.
const CHECKSUM_OFFSET: usize = HEADER_BYTES - 4;

/// The length of a frame header, which precedes the records.
pub(super) const FRAME_HEAD_BYTES: usize = 44;

/// The maximum size of a frame body. A greater length indicates corruption.
const MAX_BODY_BYTES: usize = 32 << 20;

/// The header of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    /// The number of this segment.
    pub(super) segment: u32,
    /// The number of the segment's first batch. All earlier batches are in earlier segments and have been synced.
    pub(super) first_batch: u64,
    /// Where the previous segment ends; bytes after that are ignored. 0 if there is no previous one.
    pub(super) previous_end: u64,
    /// The oldest segment that still belonged to the log when this header was written. Earlier segments are obsolete.
    pub(super) oldest: u32,
    /// The master that owns the jobs.
    pub(super) master: ServerId,
}

/// Why a header cannot be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum HeaderError {
    /// The header is missing or incomplete.
    Torn,
    /// The header is complete, but has another version or impossible values.
    Unsupported(String),
}

impl SegmentHeader {
    /// The [`HEADER_BYTES`] bytes of the header.
    pub(super) fn encode(&self, cipher: &Cipher) -> Vec<u8> {
        let master = self.master.as_str().as_bytes();
        let mut bytes = [
            &SEGMENT_MAGIC,
            &version(cipher).to_le_bytes()[..],
            &self.segment.to_le_bytes(),
            &self.first_batch.to_le_bytes(),
            &self.previous_end.to_le_bytes(),
            &self.oldest.to_le_bytes(),
            &[master.len() as u8],
            master,
        ]
        .concat();
        bytes.resize(CHECKSUM_OFFSET - if cipher.is_enabled() { OVERHEAD } else { 0 }, 0);
        cipher.encrypt_from(&SEGMENT_MAGIC, &mut bytes, 12);
        let sum = crc32fast::hash(&bytes);
        bytes.extend_from_slice(&sum.to_le_bytes());
        bytes
    }

    /// Reads the header at the beginning of `file`.
    pub(super) fn decode(file: &[u8], cipher: &Cipher) -> Result<SegmentHeader, HeaderError> {
        let bytes = file.get(..HEADER_BYTES).ok_or(HeaderError::Torn)?;
        if bytes[..8] != SEGMENT_MAGIC || crc32fast::hash(&bytes[..CHECKSUM_OFFSET]) != u32_at(bytes, CHECKSUM_OFFSET) {
            return Err(HeaderError::Torn);
        }
        let found = u32_at(bytes, 8);
        let expected = version(cipher);
        if found != expected {
            let reader = if cipher.is_enabled() { "an encrypted directory needs" } else { "this version reads" };
            return Err(HeaderError::Unsupported(format!("format is {found}; {reader} format {expected}")));
        }
        let fields = cipher.decrypt(&SEGMENT_MAGIC, &bytes[12..CHECKSUM_OFFSET]);
        let bytes = &[&bytes[..12], &fields.map_err(|error| HeaderError::Unsupported(error.to_string()))?].concat();
        let length = usize::from(bytes[36]).min(MAX_ID_BYTES);
        let master = std::str::from_utf8(&bytes[37..37 + length]).ok().and_then(ServerId::new);
        Ok(SegmentHeader {
            segment: u32_at(bytes, 12),
            first_batch: u64_at(bytes, 16),
            previous_end: u64_at(bytes, 24),
            oldest: u32_at(bytes, 32),
            master: master.ok_or_else(|| HeaderError::Unsupported("the job log has no valid master id".to_owned()))?,
        })
    }
}

/// Whether a segment that starts with these bytes is encrypted. Twelve bytes are enough.
pub(crate) fn is_encrypted(start: &[u8]) -> bool {
    start.strip_prefix(&SEGMENT_MAGIC).is_some_and(|rest| rest.starts_with(&ENCRYPTED_VERSION.to_le_bytes()))
}

fn version(cipher: &Cipher) -> u32 {
    if cipher.is_enabled() { ENCRYPTED_VERSION } else { VERSION }
}

/// Clears `buffer` and reserves space for the frame header. Append the records, then call [`finish`] to fill in the
/// header.
pub(super) fn begin(buffer: &mut Vec<u8>) {
    buffer.clear();
    buffer.resize(FRAME_HEAD_BYTES, 0);
}

/// Completes the frame whose records are in `buffer`. `synced` is the last synced batch, `timestamp` the wall clock in
/// milliseconds since 1970, and `oldest` the oldest segment that is needed; earlier files are leftovers.
pub(super) fn finish(
    buffer: &mut Vec<u8>,
    cipher: &Cipher,
    segment: u32,
    batch: u64,
    synced: u64,
    timestamp: u64,
    oldest: u32,
) {
    buffer[..4].copy_from_slice(JobsFormat::MAGIC);
    buffer[12..20].copy_from_slice(&batch.to_le_bytes());
    buffer[20..28].copy_from_slice(&synced.to_le_bytes());
    buffer[28..36].copy_from_slice(&timestamp.to_le_bytes());
    buffer[36..40].copy_from_slice(&oldest.to_le_bytes());
    if cipher.is_enabled() {
        cipher.encrypt_from(&JobsFormat::associated_data(segment, batch, buffer), buffer, FRAME_HEAD_BYTES);
    }
    let length = (buffer.len() - FRAME_HEAD_BYTES) as u32;
    buffer[8..12].copy_from_slice(&length.to_le_bytes());
    // The header has its own checksum, so that the length can be trusted before the records are read.
    let head_sum = crc32fast::hash(&buffer[8..40]);
    buffer[40..44].copy_from_slice(&head_sum.to_le_bytes());
    let sum = crc32fast::hash(&buffer[8..]);
    buffer[4..8].copy_from_slice(&sum.to_le_bytes());
}

/// The length of the frame at the start of `bytes`, if its header is valid.
pub(super) fn frame_len(bytes: &[u8]) -> Option<usize> {
    let head = bytes.get(..FRAME_HEAD_BYTES)?;
    let length = u32_at(head, 8) as usize;
    let is_valid = head[..4] == *JobsFormat::MAGIC && crc32fast::hash(&head[8..40]) == u32_at(head, 40);
    (is_valid && length <= MAX_BODY_BYTES).then_some(FRAME_HEAD_BYTES + length)
}

/// When the batch of a frame was written, in milliseconds of the wall clock since 1970.
pub(super) fn timestamp(frame: &LogFrame<'_>) -> u64 {
    u64_at(frame.head, 28)
}

/// The oldest segment that is still needed as of this frame.
pub(super) fn oldest(frame: &LogFrame<'_>) -> u32 {
    u32_at(frame.head, 36)
}

/// The format of the job log.
pub(crate) struct JobsFormat;

impl LogFormat for JobsFormat {
    const NAME: &'static str = JOBS;
    /// The marker at the start of each frame. Its byte `0xff` never occurs in UTF-8, so job data cannot be mistaken for
    /// a frame.
    const MAGIC: &'static [u8] = &[0xff, b'J', 0xfe, b'F'];
    const FILL: u8 = 0;
    const RELEASES_SPACE: bool = false;
    const PROOF_TEXT: &'static str = "shows that they were fully written";
    const COST_TEXT: &'static str = "lose the jobs";
    const CAN_BE_SALVAGED: bool = true;

    fn authenticated_fields(head: &[u8]) -> &[u8] {
        &head[20..40]
    }

    fn parse(bytes: &[u8]) -> Option<LogFrame<'_>> {
        let frame = bytes.get(..frame_len(bytes)?)?;
        let (head, records) = frame.split_at(FRAME_HEAD_BYTES);
        let is_valid = crc32fast::hash(&frame[8..]) == u32_at(head, 4);
        is_valid.then(|| LogFrame { batch: u64_at(head, 12), synced: u64_at(head, 20), head, records })
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes are four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes are eight bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> SegmentHeader {
        let master = ServerId::new("3fa9c1d2-0000-4000-8000-000000000000").unwrap();
        SegmentHeader { segment: 7, first_batch: 1 << 40, previous_end: 67_000_000, oldest: 3, master }
    }

    fn decode(file: &[u8]) -> Result<SegmentHeader, HeaderError> {
        SegmentHeader::decode(file, &Cipher::default())
    }

    fn frame(records: &[u8]) -> Vec<u8> {
        let mut buffer = Vec::new();
        begin(&mut buffer);
        buffer.extend_from_slice(records);
        finish(&mut buffer, &Cipher::default(), 1, 9, 8, 1_700_000_000_000, 2);
        buffer
    }

    #[test]
    fn a_header_reads_back_and_no_flipped_bit_passes() {
        let mut bytes = header().encode(&Cipher::default());
        assert_eq!(bytes.len(), HEADER_BYTES);
        assert_eq!(decode(&bytes), Ok(header()));
        for bit in 0..bytes.len() * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&bytes), Err(HeaderError::Torn), "bit {bit}");
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
        for cut in 0..bytes.len() {
            assert_eq!(decode(&bytes[..cut]), Err(HeaderError::Torn));
        }
    }

    #[test]
    fn the_longest_id_of_a_master_fits() {
        let header = SegmentHeader { master: ServerId::new("x".repeat(MAX_ID_BYTES)).unwrap(), ..header() };
        assert_eq!(decode(&header.encode(&Cipher::default())), Ok(header));
    }

    #[test]
    fn another_version_is_named() {
        let mut bytes = header().encode(&Cipher::default());
        bytes[8] = 2;
        let sum = crc32fast::hash(&bytes[..CHECKSUM_OFFSET]).to_le_bytes();
        bytes[CHECKSUM_OFFSET..].copy_from_slice(&sum);
        let expected = "format is 2; this version reads format 1".to_owned();
        assert_eq!(decode(&bytes), Err(HeaderError::Unsupported(expected)));
    }

    #[test]
    fn a_frame_reads_back_and_no_flipped_bit_passes() {
        let mut bytes = frame(b"records");
        let read = JobsFormat::parse(&bytes).unwrap();
        assert_eq!((read.records, read.size(), read.batch, read.synced), (&b"records"[..], bytes.len(), 9, 8));
        assert_eq!((timestamp(&read), oldest(&read)), (1_700_000_000_000, 2));
        for bit in 0..bytes.len() * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(JobsFormat::parse(&bytes), None, "bit {bit}");
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
        for cut in 0..bytes.len() {
            assert_eq!(JobsFormat::parse(&bytes[..cut]), None);
        }
    }

    #[test]
    fn frames_are_found_after_corrupt_data() {
        let mut bytes = frame(b"first");
        let second = bytes.len() + 3;
        bytes.extend_from_slice(b"\xff\xffJ");
        bytes.extend(frame(b"second"));
        bytes[20] ^= 1;
        let found: Vec<(usize, &[u8])> = JobsFormat::find(&bytes).map(|(at, frame)| (at, frame.records)).collect();
        assert_eq!(found, [(second, &b"second"[..])]);
    }
}
