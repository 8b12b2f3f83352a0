//! Keeps a recent copy of a small checkpoint on the worker, in case SIGTERM comes from somebody else.
//!
//! A batch system signals all processes at once, and does not wait for the end of a write. What the command leaves then
//! may be half written, and the master's copy may be minutes old.

use std::fs;
use std::time::{Duration, Instant};

use super::{Checkpoint, END_SHOWS, MAX_RESERVE_BYTES, QUIET, STEP, Version};

/// Copies are so far apart that they write no more than this many bytes a second.
const BYTES_PER_SECOND: f64 = 1e6;

impl Checkpoint {
    /// Makes the checkpoint of the running command the reserve, if it is new, small and whole. Returns when to call this
    /// again at the earliest. `overdue`: as for [`Checkpoint::while_whole`].
    pub fn keep_recent(&self, overdue: Duration) -> Option<Instant> {
        let tree = self.state().tree.upgrade()?;
        let version = self.version().ok()?;
        let last = self.state().recent.clone();
        if version == last || !version.has_bytes() {
            return Some(Instant::now());
        }
        // A single file has no others to agree with. If it has shrunk, more may be about to be appended.
        let is_one_file =
            self.paths.len() == 1 && version.0.len() == 1 && version.bytes() >= last.bytes() - last.bytes() / 10;
        let quiet = if is_one_file { STEP } else { QUIET.saturating_sub(overdue / 30).max(STEP) };
        if version.cost() > MAX_RESERVE_BYTES || self.look(&tree, quiet)? != version {
            return None;
        }
        let draft = self.reserve.with_extension("new");
        let is_copied = version.copy(&draft, false).is_ok() && self.version().is_ok_and(|now| now == version);
        // The files of a process that has just been killed are closed too.
        tree.wait(END_SHOWS);
        let next = Instant::now() + Duration::from_secs_f64(version.cost() as f64 / BYTES_PER_SECOND);
        let mut state = self.state();
        if is_copied && !state.is_stopping && state.end.is_none() && !tree.has_ended() {
            self.discard_reserve();
            state.has_recent = fs::rename(&draft, &self.reserve).is_ok();
            state.recent = version;
        }
        let _ = fs::remove_dir_all(&draft);
        Some(next)
    }

    /// Deletes the copy, if there is one.
    pub fn discard_reserve(&self) {
        let _ = fs::remove_dir_all(&self.reserve);
    }
}

impl Version {
    fn bytes(&self) -> u64 {
        self.0.iter().map(|entry| entry.stamp.size).sum()
    }

    /// The effort of a copy, in bytes.
    pub(super) fn cost(&self) -> u64 {
        self.0.iter().map(|entry| entry.stamp.size.max(64 << 10)).sum()
    }
}
