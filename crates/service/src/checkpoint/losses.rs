//! Finds what an attempt has written outside its checkpoint, and whether its end casts doubt on the checkpoint itself.

use std::fs;
use std::path::PathBuf;

use mutirao_sorted::Order;
use mutirao_wire::Stream;
use mutirao_wire::checkpoint::Unkept;

use super::{Checkpoint, Entry, Version, open_without_links};

/// What the last checkpoint of a command is good for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trust {
    Sound,
    /// It looks like what `program > state` leaves on a worker where the program cannot run.
    Doubtful,
    /// The command was denied something, so all its checkpoints may be wrong.
    Void,
}

impl Version {
    /// Whether any of its files is not empty.
    pub fn has_bytes(&self) -> bool {
        self.0.iter().any(|entry| entry.stamp.kind.is_file() && entry.stamp.size > 0)
    }
}

impl Checkpoint {
    /// Says which outputs the job names. If it names any, its other files are of no interest.
    pub fn expect(&self, outputs: Vec<PathBuf>) {
        self.state().outputs = outputs;
    }

    /// Notes the files that the command finds outside its checkpoint.
    pub(crate) fn note_others(&self) {
        let others = self.others().into_iter().map(|entry| (entry.name.clone(), entry)).collect();
        self.state().others = others;
    }

    pub(crate) fn note_printed(&self, stream: Stream) {
        let mut state = self.state();
        state.printed.stdout |= stream == Stream::Out;
        // A shell says "Terminated" when it is stopped, which is no loss.
        state.printed.stderr |= stream == Stream::Err && !state.is_stopping;
    }

    /// The possible outputs outside the checkpoint. What vanishes during the search is left out.
    fn others(&self) -> Vec<Entry> {
        let Ok(dir) = self.dir.canonicalize() else { return Vec::new() };
        let mut open = self.state().outputs.clone();
        // What is written to `$OUTPUT` can stand for a named output.
        open.push(PathBuf::from(if open.is_empty() { "" } else { mutirao_wire::files::OUTPUT_FILE }));
        let mut files = Vec::new();
        while let Some(name) = open.pop() {
            if name.ends_with("__pycache__") || self.paths.iter().any(|path| name.starts_with(path)) {
                continue;
            }
            let Ok(entry) = Entry::at(name.clone(), dir.join(&name)) else { continue };
            if entry.stamp.kind.is_dir() {
                open.extend(
                    fs::read_dir(&entry.path).into_iter().flatten().flatten().map(|below| name.join(below.file_name())),
                );
            } else if entry.stamp.kind.is_file() {
                files.push(entry);
            }
        }
        files.order_by_key(|entry| (entry.name.components().count(), entry.name.clone()));
        files
    }

    /// Adds what this attempt has written outside `version` to the work of the `earlier` ones.
    pub fn unkept(&self, mut earlier: Unkept, version: &Version) -> Unkept {
        let others = self.others();
        let state = self.state();
        earlier.stdout |= state.printed.stdout;
        earlier.stderr |= state.printed.stderr;
        for file in others.iter().filter(|file| state.others.get(&file.name) != Some(*file)) {
            // A confined command must not learn names from behind a link.
            if !earlier.has_more
                && version.0.iter().all(|kept| kept.path != file.path)
                && open_without_links(&file.path).is_ok()
            {
                earlier.add(file.name.to_string_lossy().into_owned());
            }
        }
        earlier
    }

    /// The paths at which nothing has appeared, once the command has ended.
    pub(crate) fn never_seen(&self) -> Vec<PathBuf> {
        let state = self.state();
        if state.end.is_some() { state.unseen.clone() } else { Vec::new() }
    }

    /// Whether the command has found a checkpoint with some content.
    pub fn has_begun_with_bytes(&self) -> bool {
        self.state().first.has_bytes()
    }

    /// Judges the `last` version of a command that has ended.
    pub fn trust(&self, last: &Version) -> Trust {
        let state = self.state();
        if state.is_denied {
            return Trust::Void;
        }
        let code = state.end.as_ref().filter(|end| !end.stopped).and_then(|end| end.status?.code());
        let is_new = |entry: &Entry| !state.whole.0.contains(entry) && !state.first.0.contains(entry);
        let has_new_empty_file =
            last.0.iter().filter(|entry| entry.stamp.kind.is_file() && entry.stamp.size == 0).any(is_new);
        match code {
            None | Some(0) => Trust::Sound,
            _ if last.is_empty() => Trust::Sound,
            _ if !last.has_bytes() || has_new_empty_file => Trust::Doubtful,
            // The shell has not found a program, or cannot execute it.
            Some(126 | 127) if *last != state.whole => Trust::Doubtful,
            Some(_) => Trust::Sound,
        }
    }
}
