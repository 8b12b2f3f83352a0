//! Keeps a recent copy of a small checkpoint on the worker, in case the command gets SIGTERM from outside.
//!
//! A batch system signals all processes at once, without waiting for a write to finish. The checkpoint may then be half
//! written, and the master's copy may be minutes old.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::copies::CopyTerms;
use super::{Checkpoint, CheckpointSnapshot, EXIT_DETECTION_TIME, POLL_INTERVAL, QUIET_PERIOD};

/// Copies are spaced so that they write at most this many bytes per second.
const BYTES_PER_SECOND: f64 = 1e6;

impl Checkpoint {
    /// Backs up the running command's checkpoint if it is new, small and complete. Returns the earliest time for the
    /// next call. For `overdue`, see [`Checkpoint::poll`].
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
        if self.stable_snapshot(&tree, quiet)? != snapshot {
            return None;
        }
        let copy = self.copy_at_rest(&tree, &snapshot, CopyTerms { is_suspended: false, is_backup: true }).ok()??;
        // The files may be closed only because the process was just killed, so wait to see whether it has exited.
        tree.wait(EXIT_DETECTION_TIME);
        let next = Instant::now() + Duration::from_secs_f64(copy.cost() as f64 / BYTES_PER_SECOND);
        let mut state = self.state();
        if !state.is_ending() && !tree.has_ended() {
            state.backup = Some(Arc::new(copy));
            state.recent = snapshot;
        }
        Some(next)
    }
}

impl CheckpointSnapshot {
    fn bytes(&self) -> u64 {
        self.0.iter().map(|entry| entry.stamp.size).sum()
    }
}
