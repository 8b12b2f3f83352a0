//! Decides from an attempt's exit whether its checkpoint can be trusted.

use std::path::PathBuf;

use super::{Checkpoint, CheckpointEntry, CheckpointSnapshot};

/// How far a command's last checkpoint can be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckpointValidity {
    Valid,
    /// The command failed, and its checkpoint may be damaged: for example, `program > state` leaves an empty file if
    /// the program cannot run.
    Suspect,
    /// The sandbox denied the command access to something, so all its checkpoints may be wrong.
    Invalid,
}

impl CheckpointSnapshot {
    /// Whether the snapshot contains a non-empty file.
    pub fn has_bytes(&self) -> bool {
        self.0.iter().any(|entry| entry.stamp.kind.is_file() && entry.stamp.size > 0)
    }
}

impl Checkpoint {
    /// The checkpoint paths that the command never created. Empty until the command has exited.
    pub(crate) fn never_seen(&self) -> Vec<PathBuf> {
        let state = self.state();
        if state.end.is_some() { state.unseen.clone() } else { Vec::new() }
    }

    /// Whether the command started from a non-empty checkpoint.
    pub fn started_with_data(&self) -> bool {
        self.state().initial.has_bytes()
    }

    /// Decides whether the `last` snapshot of a finished command can be trusted.
    pub fn validity(&self, last: &CheckpointSnapshot) -> CheckpointValidity {
        let state = self.state();
        if state.is_denied {
            return CheckpointValidity::Invalid;
        }
        let code = state.end.as_ref().filter(|end| !end.stopped).and_then(|end| end.status?.code());
        let is_new =
            |entry: &CheckpointEntry| !state.last_complete.0.contains(entry) && !state.initial.0.contains(entry);
        let has_new_empty_file =
            last.0.iter().filter(|entry| entry.stamp.kind.is_file() && entry.stamp.size == 0).any(is_new);
        match code {
            None | Some(0) => CheckpointValidity::Valid,
            _ if last.is_empty() => CheckpointValidity::Valid,
            // The shell has not found a program, or cannot execute it.
            Some(126 | 127) if *last != state.last_complete || *last == state.initial => CheckpointValidity::Suspect,
            _ if *last == state.initial => CheckpointValidity::Valid,
            _ if !last.has_bytes() || has_new_empty_file => CheckpointValidity::Suspect,
            Some(_) => CheckpointValidity::Valid,
        }
    }
}
