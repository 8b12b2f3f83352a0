//! Keeps a recent copy of a small checkpoint on the worker, in case the command gets SIGTERM from outside.
//!
//! A batch system signals all processes at once, without waiting for a write to finish. The checkpoint may then be half
//! written, and the master's copy may be minutes old.

use std::fs;
use std::time::{Duration, Instant};

use super::{Checkpoint, CheckpointSnapshot, EXIT_DETECTION_TIME, MAX_BACKUP_BYTES, POLL_INTERVAL, QUIET_PERIOD};

/// Copies are spaced so that they write at most this many bytes per second.
const BYTES_PER_SECOND: f64 = 1e6;

impl Checkpoint {
    /// Backs up the running command's checkpoint if it is new, small and complete. Returns the earliest time for the
    /// next call. For `overdue`, see [`Checkpoint::while_complete`].
    pub fn refresh_backup(&self, overdue: Duration) -> Option<Instant> {
        let tree = self.state().tree.upgrade()?;
        let snapshot = self.snapshot().ok()?;
        let last = self.state().recent.clone();
        if snapshot == last || !snapshot.has_bytes() {
            return Some(Instant::now());
        }
        // The quiet period lets several files become consistent with each other, so a single file needs none. The
        // exception is a file that has shrunk, because the command may still be appending to it.
        let is_one_file =
            self.paths.len() == 1 && snapshot.0.len() == 1 && snapshot.bytes() >= last.bytes() - last.bytes() / 10;
        let quiet =
            if is_one_file { POLL_INTERVAL } else { QUIET_PERIOD.saturating_sub(overdue / 30).max(POLL_INTERVAL) };
        if snapshot.cost() > MAX_BACKUP_BYTES || self.stable_snapshot(&tree, quiet)? != snapshot {
            return None;
        }
        let staging = self.backup_dir.with_extension("new");
        let is_copied = snapshot.copy(&staging, false).is_ok() && self.snapshot().is_ok_and(|now| now == snapshot);
        // The files may be closed only because the process was just killed, so wait to see whether it has exited.
        tree.wait(EXIT_DETECTION_TIME);
        let next = Instant::now() + Duration::from_secs_f64(snapshot.cost() as f64 / BYTES_PER_SECOND);
        let mut state = self.state();
        if is_copied && !state.is_stopping && state.end.is_none() && !tree.has_ended() {
            self.discard_backup();
            state.has_recent = fs::rename(&staging, &self.backup_dir).is_ok();
            state.recent = snapshot;
        }
        let _ = fs::remove_dir_all(&staging);
        Some(next)
    }

    /// Deletes the backup, if there is one.
    pub fn discard_backup(&self) {
        let _ = fs::remove_dir_all(&self.backup_dir);
    }
}

impl CheckpointSnapshot {
    fn bytes(&self) -> u64 {
        self.0.iter().map(|entry| entry.stamp.size).sum()
    }

    /// The cost of copying the checkpoint, in bytes. Each entry counts as at least 64 KiB.
    pub(super) fn cost(&self) -> u64 {
        self.0.iter().map(|entry| entry.stamp.size.max(64 << 10)).sum()
    }
}
