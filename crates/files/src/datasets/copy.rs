//! The only copy that a worker has of one file of a dataset. Jobs get hard links to it.
//!
//! Its permissions stop neither root nor `chmod`, so it is also watched. Once it has changed, it is spoiled for ever.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::PathBuf;
use std::sync::Mutex;

use mutirao_os::Stamp;

use super::locked;
use crate::local::{self, remove_all};
use crate::worker::write_file;
use crate::{FileEntry, Object, Pulse, Pulsing};

#[derive(Clone, Copy, PartialEq)]
pub(super) enum State {
    /// The file is missing or incomplete, or an earlier process has left it.
    Unchecked,
    Good(Stamp),
    /// The file is deleted, and its path may belong to another copy.
    Spoiled,
}

pub(super) struct SharedCopy {
    pub(super) path: PathBuf,
    pub(super) entry: FileEntry,
    pub(super) state: Mutex<State>,
}

impl SharedCopy {
    /// How many of its bytes are on the disk.
    pub(super) fn arrived(&self) -> u64 {
        self.path.metadata().map_or(0, |found| found.len().min(self.entry.content.size))
    }

    /// Whether it can be used. An unchecked file is read, and is deleted unless it is right or can be continued.
    pub(super) fn is_ready(&self, pulse: Pulse<'_>) -> io::Result<bool> {
        if *locked(&self.state) != State::Unchecked {
            return Ok(true);
        }
        let Ok(found) = self.path.metadata() else { return Ok(false) };
        if found.len() == self.entry.content.size && self.has_content(pulse)? {
            return self.protect().map(|()| true);
        }
        if found.len() >= self.entry.content.size || found.permissions().readonly() {
            remove_all(&self.path)?;
        }
        Ok(false)
    }

    /// Takes its bytes from position `from` on. A file that is continued stays unchecked.
    pub(super) fn receive(&self, from: u64, bytes: &mut dyn Read) -> io::Result<()> {
        if from > 0 {
            return io::copy(bytes, &mut File::options().append(true).open(&self.path)?).map(drop);
        }
        if self.path.exists() {
            remove_all(&self.path)?;
        }
        match write_file(&self.path, &self.entry, None, 0, bytes) {
            Err(error) if error.kind() == ErrorKind::InvalidData => remove_all(&self.path).and(Err(error)),
            written => written.and_then(|()| self.protect()),
        }
    }

    fn protect(&self) -> io::Result<()> {
        let file = File::open(&self.path)?;
        local::set_mode(&file, (self.entry.mode & 0o555) | 0o400);
        local::set_modified(&file, self.entry.modified.unwrap_or(0));
        *locked(&self.state) = State::Good(Stamp::of(&file.metadata()?));
        Ok(())
    }

    fn has_content(&self, pulse: Pulse<'_>) -> io::Result<bool> {
        let content = self.entry.content;
        Ok(Object::of_reader(Pulsing(File::open(&self.path)?, pulse), content.size)? == content)
    }

    /// Whether nothing has changed it. `shows_changes`: whether stamps show every change on its disk.
    pub(super) fn is_intact(&self, shows_changes: bool) -> bool {
        self.check(&mut locked(&self.state), shows_changes)
    }

    fn check(&self, state: &mut State, shows_changes: bool) -> bool {
        let State::Good(before) = *state else { return false };
        let is_writable = before.owner.0 == 0 || before.mode & 0o200 != 0;
        let is_same = |now: &Stamp| {
            if *now == before && (shows_changes || !is_writable) {
                return true;
            }
            // Only the content tells a further link from an edit whose time was set back.
            now.ignoring_links() == before.ignoring_links() && self.has_content(&|| Ok(())).unwrap_or(false)
        };
        *state = Stamp::at(&self.path).ok().filter(is_same).map_or(State::Spoiled, State::Good);
        if *state == State::Spoiled {
            // If this fails, the next copy finds a wrong file and tries again.
            let _: io::Result<()> = remove_all(&self.path);
        }
        *state != State::Spoiled
    }

    /// Makes or removes a link to it. That moves its time of change, which must not make the next check read it.
    /// Does nothing if it is spoiled.
    pub(super) fn relink(&self, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let mut state = locked(&self.state);
        self.check(&mut state, true);
        if let State::Good(stamp) = &mut *state {
            change()?;
            stamp.changed = Stamp::at(&self.path)?.changed;
        }
        Ok(())
    }
}
