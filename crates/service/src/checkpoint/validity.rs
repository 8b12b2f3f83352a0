//! Finds the output that an attempt wrote outside its checkpoint, and decides from its exit whether the checkpoint can
//! be trusted.

use std::fs;
use std::path::PathBuf;

use mutirao_wire::Stream;
use mutirao_wire::checkpoint::UnsavedOutput;

use super::{Checkpoint, CheckpointEntry, CheckpointSnapshot, open_without_links};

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
    /// Sets the job's declared outputs. If there are any, its other files are ignored.
    pub fn set_outputs(&self, outputs: Vec<PathBuf>) {
        self.state().outputs = outputs;
    }

    /// Records the files that exist outside the checkpoint when the command starts.
    pub(crate) fn record_other_files(&self) {
        let others = self.other_files().into_iter().map(|entry| (entry.name.clone(), entry)).collect();
        self.state().other_files = others;
    }

    pub(crate) fn on_output(&self, stream: Stream) {
        let mut state = self.state();
        state.printed.stdout |= stream == Stream::Out;
        // Ignore stderr during a stop: a shell prints "Terminated", which is not worth keeping.
        state.printed.stderr |= stream == Stream::Err && !state.is_stopping;
    }

    /// Lists the possible output files outside the checkpoint, skipping any that disappear during the scan.
    fn other_files(&self) -> Vec<CheckpointEntry> {
        let Ok(dir) = self.dir.canonicalize() else { return Vec::new() };
        let mut pending = self.state().outputs.clone();
        // Include `$OUTPUT`, which can take the place of a declared output.
        pending.push(PathBuf::from(if pending.is_empty() { "" } else { mutirao_wire::files::OUTPUT_FILE }));
        let mut files = Vec::new();
        while let Some(name) = pending.pop() {
            if name.ends_with("__pycache__") || self.paths.iter().any(|path| name.starts_with(path)) {
                continue;
            }
            let Ok(entry) = CheckpointEntry::at(name.clone(), dir.join(&name)) else { continue };
            if entry.stamp.kind.is_dir() {
                pending.extend(
                    fs::read_dir(&entry.path).into_iter().flatten().flatten().map(|child| name.join(child.file_name())),
                );
            } else if entry.stamp.kind.is_file() {
                files.push(entry);
            }
        }
        files.sort_by_key(|entry| (entry.name.components().count(), entry.name.clone()));
        files
    }

    /// Adds the output that this attempt wrote outside `snapshot` to that of the `earlier` attempts.
    pub fn unsaved_outputs(&self, mut earlier: UnsavedOutput, snapshot: &CheckpointSnapshot) -> UnsavedOutput {
        let others = self.other_files();
        let state = self.state();
        earlier.stdout |= state.printed.stdout;
        earlier.stderr |= state.printed.stderr;
        for file in others.iter().filter(|file| state.other_files.get(&file.name) != Some(*file)) {
            // Do not follow symlinks, which would reveal file names outside the sandbox.
            if !earlier.has_more
                && snapshot.0.iter().all(|kept| kept.path != file.path)
                && open_without_links(&file.path).is_ok()
            {
                earlier.add(file.name.to_string_lossy().into_owned());
            }
        }
        earlier
    }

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
            _ if !last.has_bytes() || has_new_empty_file => CheckpointValidity::Suspect,
            // The shell has not found a program, or cannot execute it.
            Some(126 | 127) if *last != state.last_complete => CheckpointValidity::Suspect,
            Some(_) => CheckpointValidity::Valid,
        }
    }
}
