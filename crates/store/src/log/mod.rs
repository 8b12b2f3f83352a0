//! An append log in numbered files. The log of the jobs and that of the group are both built on it.
//!
//! ```text
//!   group-00000003.log      beginning │ frame │ frame │ frame │ preallocated space
//! ```
//!
//! A log is a sequence of batches with consecutive numbers, also across files. Each batch is a frame with a checksum,
//! and is stored completely or not at all: one write and one sync. A [`Format`] says what frames look like; the job log
//! and the group log decide what the records in them mean, and when a new file begins.
//!
//! **Restart** ([`recover`]). Reading follows the newest file to the first incomplete frame. If a complete frame behind
//! it says that the broken one was synced, the log is damaged: it is refused and left unchanged. Otherwise the broken
//! frame was never reported as stored. It is a torn tail, which is cut off and reported. Damage to the very last batch
//! looks like a torn write, so each start and each orderly end appends an empty batch.
//!
//! **Errors** ([`append`]). After a failed write, the partial batch is cut off. After a failed sync, the content of the
//! disk is unknown, and a later successful sync proves nothing about the earlier writes. So that file is never written
//! to again, and a new one begins. A new file is written under another name (number 0), synced and renamed, so its
//! beginning is never torn. One assumption about the disk remains: writing to a sector does not alter the bytes of the
//! sector that stay the same.
//!
//! **Encryption.** The records of a frame are one sealed piece, and the checksum covers them as they are stored. So
//! torn writes are found as without a key, and a complete frame that does not open is damage.
//!
//! **Thread** ([`writer`]). The event loop queues writes and never waits. A thread stores all queued writes as one
//! batch.

pub(super) mod append;
pub(super) mod disk;
pub(super) mod recover;
#[cfg(test)]
pub(super) mod sim_disk;
pub(super) mod writer;

use std::borrow::Cow;

use super::Seal;

/// What the files of a log look like.
pub(super) trait Format {
    /// The name of the log: its directory, the prefix of its files, its thread and its messages.
    const NAME: &'static str;
    /// The first bytes of each frame.
    const MAGIC: &'static [u8];
    /// The byte of preallocated space. After a power cut, file systems may leave zeroes in its place.
    const FILL: u8;
    /// Whether to give back space at once if the disk has too little to preallocate. Otherwise the log keeps what it
    /// got.
    const SPARES_SPACE: bool;
    /// What a complete frame proves about a broken one before it, for people.
    const PROOF: &'static str;
    /// What it costs to move a damaged log away, for people.
    const COST: &'static str;

    /// The frame at the beginning of `bytes`, if it is complete and valid.
    fn parse(bytes: &[u8]) -> Option<Frame<'_>>;

    /// The fields of a head that mean something, apart from the number of the batch.
    fn fields(_head: &[u8]) -> &[u8] {
        &[]
    }

    /// What the sealed records of a frame are bound to.
    fn place(file: u32, batch: u64, head: &[u8]) -> Vec<u8> {
        [Self::NAME.as_bytes(), &file.to_le_bytes(), &batch.to_le_bytes(), Self::fields(head)].concat()
    }

    /// All complete frames in `bytes`, at any offset, with their offsets.
    fn find(bytes: &[u8]) -> impl Iterator<Item = (usize, Frame<'_>)> {
        memchr::memmem::find_iter(bytes, Self::MAGIC).filter_map(|at| Some((at, Self::parse(&bytes[at..])?)))
    }
}

/// A complete frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Frame<'a> {
    /// The number of its batch: one more than the previous one.
    pub(super) batch: u64,
    /// The last batch that was synced when this one was written.
    pub(super) synced: u64,
    /// The bytes before the records.
    pub(super) head: &'a [u8],
    /// Its records.
    pub(super) records: &'a [u8],
}

impl<'a> Frame<'a> {
    /// The plain records of a frame in this file. The error is for people.
    pub(super) fn open<F: Format>(&self, seal: &Seal, file: u32) -> Result<Cow<'a, [u8]>, String> {
        if !seal.is_on() {
            return Ok(Cow::Borrowed(self.records));
        }
        seal.open(&F::place(file, self.batch, self.head), self.records).map_err(|error| error.to_string())
    }

    /// Its total length in bytes.
    pub(super) fn size(&self) -> usize {
        self.head.len() + self.records.len()
    }
}
