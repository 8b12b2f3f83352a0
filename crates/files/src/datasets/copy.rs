//! A worker's single copy of a dataset file. Jobs get hard links to it.
//!
//! Read-only permissions do not stop a job that runs as root or calls `chmod`, so the file is also checked for changes.
//! A changed copy is permanently invalid.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::PathBuf;
use std::sync::Mutex;

use mutirao_os::FileStamp;

use super::locked;
use crate::local::{self, remove_all};
use crate::worker::write_file;
use crate::{FileEntry, KeepaliveFn, KeepaliveReader, Object};

#[derive(Clone, Copy, PartialEq)]
pub(super) enum CopyState {
    /// The file is missing, incomplete, or left over from an earlier process.
    Unchecked,
    Verified(FileStamp),
    /// The file has been deleted, and another copy may now use its path.
    Invalidated,
}

pub(super) struct SharedCopy {
    pub(super) path: PathBuf,
    pub(super) entry: FileEntry,
    pub(super) state: Mutex<CopyState>,
}

impl SharedCopy {
    /// How many bytes of the file are on the disk.
    pub(super) fn bytes_received(&self) -> u64 {
        self.path.metadata().map_or(0, |found| found.len().min(self.entry.content.size))
    }

    /// Whether the copy can be used. An unchecked file is verified, and is deleted unless it is correct or its download
    /// can be resumed.
    pub(super) fn is_ready(&self, keepalive: KeepaliveFn<'_>) -> io::Result<bool> {
        if *locked(&self.state) != CopyState::Unchecked {
            return Ok(true);
        }
        let Ok(found) = self.path.metadata() else { return Ok(false) };
        if found.len() == self.entry.content.size && self.matches_hash(keepalive)? {
            return self.make_read_only().map(|()| true);
        }
        if found.len() >= self.entry.content.size || found.permissions().readonly() {
            remove_all(&self.path)?;
        }
        Ok(false)
    }

    /// Writes the file from offset `from` on. After a resumed download, the file stays `Unchecked` until its hash is
    /// verified.
    pub(super) fn receive(&self, from: u64, bytes: &mut dyn Read) -> io::Result<()> {
        if from > 0 {
            return io::copy(bytes, &mut File::options().append(true).open(&self.path)?).map(drop);
        }
        if self.path.exists() {
            remove_all(&self.path)?;
        }
        match write_file(&self.path, &self.entry, None, 0, bytes) {
            Err(error) if error.kind() == ErrorKind::InvalidData => remove_all(&self.path).and(Err(error)),
            written => written.and_then(|()| self.make_read_only()),
        }
    }

    fn make_read_only(&self) -> io::Result<()> {
        let file = File::open(&self.path)?;
        local::set_mode(&file, (self.entry.mode & 0o555) | 0o400);
        local::set_modified(&file, self.entry.modified.unwrap_or(0));
        *locked(&self.state) = CopyState::Verified(FileStamp::of(&file.metadata()?));
        Ok(())
    }

    fn matches_hash(&self, keepalive: KeepaliveFn<'_>) -> io::Result<bool> {
        let content = self.entry.content;
        Ok(Object::from_reader(KeepaliveReader(File::open(&self.path)?, keepalive), content.size)? == content)
    }

    /// Whether the file is unchanged. `has_reliable_stamps` says whether file stamps reveal every change on its disk.
    pub(super) fn is_intact(&self, has_reliable_stamps: bool) -> bool {
        self.check(&mut locked(&self.state), has_reliable_stamps)
    }

    fn check(&self, state: &mut CopyState, has_reliable_stamps: bool) -> bool {
        let CopyState::Verified(before) = *state else { return false };
        let is_writable = before.owner.0 == 0 || before.mode & 0o200 != 0;
        let is_same = |now: &FileStamp| {
            if *now == before && (has_reliable_stamps || !is_writable) {
                return true;
            }
            // A new hard link changes only the ctime, but so does an edit whose mtime was reset. Hash the content to
            // tell them apart.
            now.ignoring_links() == before.ignoring_links() && self.matches_hash(&|| Ok(())).unwrap_or(false)
        };
        *state = FileStamp::at(&self.path).ok().filter(is_same).map_or(CopyState::Invalidated, CopyState::Verified);
        if *state == CopyState::Invalidated {
            // If the deletion fails, the next copy at this path detects the bad file and deletes it again.
            let _: io::Result<()> = remove_all(&self.path);
        }
        *state != CopyState::Invalidated
    }

    /// Runs `change`, which creates or removes a hard link to the file, and records the new ctime so that the next
    /// check need not read the content. Does nothing if the copy is invalid.
    pub(super) fn relink(&self, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let mut state = locked(&self.state);
        self.check(&mut state, true);
        if let CopyState::Verified(stamp) = &mut *state {
            change()?;
            stamp.changed = FileStamp::at(&self.path)?.changed;
        }
        Ok(())
    }
}
