//! An append-only log stored in numbered files. Both the job log and the group log are built on it.
//!
//! ```text
//!   group-00000003.log      preamble │ frame │ frame │ frame │ preallocated space
//! ```
//!
//! A log is a sequence of batches, numbered consecutively across files. Each batch is a checksummed frame, and is
//! stored atomically with one write and one sync. A [`LogFormat`] defines the frame encoding. The job log and the group
//! log define the records, and decide when to start a new file.
//!
//! **Restart** ([`recover`]). Recovery reads the newest file up to the first invalid frame. If a later valid frame
//! shows that the invalid one had been synced, the log is corrupt: it is refused and left unchanged. Otherwise the
//! frame was never acknowledged. It is a torn tail, which is truncated and reported. Corruption of the very last batch
//! would look like a torn write, so an empty batch is appended at each startup and clean shutdown.
//!
//! **Errors** ([`append`]). After a failed write, the partial batch is truncated. After a failed sync, the file's
//! content is unknown, and a later successful sync proves nothing about the earlier writes. The file is therefore
//! abandoned, and a new one is started. A new file is written under a temporary name (number 0), synced and renamed, so
//! its preamble is never torn. The log assumes that a write to a sector does not corrupt the unchanged bytes of that
//! sector.
//!
//! **Encryption.** The records of a frame are encrypted as one unit, and the checksum covers the ciphertext. Torn
//! writes are therefore detected as without a key, and a complete frame that fails to decrypt is damage.
//!
//! **Thread** ([`writer`]). The event loop queues writes and never waits. A thread stores all queued writes as one
//! batch.
//!
//! The logs are our own because an embedded database did not reach the required rate of durable submissions.

pub(super) mod append;
pub(super) mod disk;
pub(super) mod recover;
#[cfg(test)]
pub(super) mod sim_disk;
pub(super) mod writer;

use std::borrow::Cow;

use super::Cipher;

/// The on-disk format of a log.
pub(super) trait LogFormat {
    /// The name of the log, used for its directory, its file name prefix, its thread and its log messages.
    const NAME: &'static str;
    /// The first bytes of each frame.
    const MAGIC: &'static [u8];
    /// The byte that fills preallocated space. After a power failure, the file system may leave zeroes instead.
    const FILL: u8;
    /// Whether to give the space back immediately if the disk fills up during a preallocation. If false, the log keeps
    /// the part that was allocated.
    const RELEASES_SPACE: bool;
    /// A phrase for the error message about a corrupt frame. It says why a later valid frame rules out a torn write,
    /// such as "shows that they were fully written".
    const PROOF_TEXT: &'static str;
    /// A phrase for the error message about a corrupt log. It says what happens if the operator moves the log away,
    /// such as "lose the jobs".
    const COST_TEXT: &'static str;
    /// Whether `mutirao admin salvage` can rebuild this log from its intact frames.
    const CAN_BE_SALVAGED: bool = false;

    /// The frame at the beginning of `bytes`, if it is complete and valid.
    fn parse(bytes: &[u8]) -> Option<LogFrame<'_>>;

    /// The fields of a frame header that encryption must authenticate, apart from the batch number.
    fn authenticated_fields(_head: &[u8]) -> &[u8] {
        &[]
    }

    /// The associated data to which the encrypted records of a frame are bound.
    fn associated_data(file: u32, batch: u64, head: &[u8]) -> Vec<u8> {
        [Self::NAME.as_bytes(), &file.to_le_bytes(), &batch.to_le_bytes(), Self::authenticated_fields(head)].concat()
    }

    /// All complete frames in `bytes`, at any offset, with their offsets.
    fn find(bytes: &[u8]) -> impl Iterator<Item = (usize, LogFrame<'_>)> {
        memchr::memmem::find_iter(bytes, Self::MAGIC).filter_map(|at| Some((at, Self::parse(&bytes[at..])?)))
    }
}

/// A complete frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LogFrame<'a> {
    /// The batch number: one more than the previous frame's.
    pub(super) batch: u64,
    /// The last batch that was synced when this one was written.
    pub(super) synced: u64,
    /// The frame header.
    pub(super) head: &'a [u8],
    /// The encoded records.
    pub(super) records: &'a [u8],
}

impl<'a> LogFrame<'a> {
    /// The plain records of a frame in this file. The error is human-readable.
    pub(super) fn decrypt<F: LogFormat>(&self, cipher: &Cipher, file: u32) -> Result<Cow<'a, [u8]>, String> {
        if !cipher.is_enabled() {
            return Ok(Cow::Borrowed(self.records));
        }
        cipher
            .decrypt(&F::associated_data(file, self.batch, self.head), self.records)
            .map_err(|error| error.to_string())
    }

    /// The total length of the frame in bytes.
    pub(super) fn size(&self) -> usize {
        self.head.len() + self.records.len()
    }
}
