//! Takes outputs from a transfer, and writes them to streams or to the hidden files that then replace the user's. A
//! large download that was interrupted is continued the next time.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;

use mutirao_files::link::{Part, Sink};
use mutirao_files::local::at;
use mutirao_files::store::BATCH_OBJECTS;
use mutirao_files::{FileEntry, Hasher, LARGE, Object, pass_on};

use super::saved::Saved;
use crate::user_files::{Destination, Partial, UserFiles};

/// Lets `write` fill a hidden file, which then gets the name `path`. `source` tells it from what other commands write.
pub fn replace(
    path: &Path,
    source: &str,
    saved: &Saved,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    replace_as_of(None, path, source, saved, write)
}

/// Like [`replace`], for content that was `written` at this time: see [`Saved::install`].
pub(super) fn replace_as_of(
    written: Option<i64>,
    path: &Path,
    source: &str,
    saved: &Saved,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    let mut partial = saved.files.begin(Destination::of(path, source), 0).map_err(at(path))?;
    write(&mut partial)?;
    let completed = partial.complete(None, |inherited, present| inherited.unwrap_or(present));
    completed.and_then(|()| saved.install(partial, written)).map_err(at(path))
}

/// Adds the executable bit for whoever may read.
pub(super) fn executable(mode: u32) -> u32 {
    mode | ((mode & 0o444) >> 2)
}

/// Takes a file once it has all its bytes.
pub(super) type Finish<'a> = &'a mut dyn FnMut(Partial, &FileEntry) -> io::Result<()>;

/// Writes some files, one after the other.
pub(super) struct Saver<'a> {
    user_files: &'a UserFiles,
    finish: Finish<'a>,
    files: VecDeque<(Destination, FileEntry)>,
    has_hashes: bool,
    /// The first of them, if its transfer was cut.
    begun: Option<Partial>,
    /// Those that could not be written.
    failed: Vec<(Destination, FileEntry, io::Error)>,
}

impl<'a> Saver<'a> {
    pub(super) fn new(
        files: Vec<(Destination, FileEntry)>,
        has_hashes: bool,
        user_files: &'a UserFiles,
        finish: Finish<'a>,
    ) -> Saver<'a> {
        Saver { user_files, finish, files: files.into(), has_hashes, begun: None, failed: Vec::new() }
    }

    /// The size of the files that are still to be saved.
    pub(super) fn bytes(&self) -> u64 {
        self.files.iter().map(|(_, file)| file.content.size).sum()
    }

    /// Writes the first file. The outer error is that of the transfer, and the inner one that of the disk.
    fn write(&mut self, (object, from): Part, bytes: &mut dyn Read) -> io::Result<io::Result<()>> {
        let (destination, entry) = &self.files[0];
        let begin = || self.user_files.begin(destination.clone(), from);
        let mut partial = match self.begun.take().map_or_else(begin, Ok) {
            Ok(begun) => begun,
            Err(error) => return Ok(Err(error)),
        };
        match pass_on(bytes.take(object.size - partial.size()), |piece| partial.write_all(piece)) {
            Err(cut) => {
                self.begun = Some(partial);
                Err(cut)
            }
            Ok(Err(error)) => Ok(Err(error)),
            Ok(Ok(())) => match object.check(partial.content()) {
                // What has gone into a pipe cannot be taken back.
                Err(wrong) if self.has_hashes && destination.is_stream() => Ok(Err(wrong)),
                Err(wrong) if self.has_hashes => Err(wrong),
                _ => Ok((self.finish)(partial, entry)),
            },
        }
    }

    /// Queues the files again for which the disk had no room, if old outputs could be evicted. Returns whether it has.
    pub(super) fn retry_after_evicting(&mut self) -> bool {
        let lacks_room =
            |(.., error): &(_, _, io::Error)| matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
        let may_retry = self.failed.iter().any(lacks_room) && self.user_files.make_room(true);
        if may_retry {
            self.files.extend(self.failed.extract_if(.., |failed| lacks_room(failed)).map(|(to, file, _)| (to, file)));
        }
        may_retry
    }

    /// Fails if any file could not be written. A closed pipe is reported only if nothing else has failed.
    pub(super) fn end(mut self) -> io::Result<()> {
        if let Some(partial) = self.begun.take().filter(|partial| partial.size() > 0)
            && self.files[0].1.content.size >= LARGE
        {
            partial.keep();
        }
        self.failed.sort_by_key(|(.., error)| error.kind() == ErrorKind::BrokenPipe);
        let more = self.failed.len().saturating_sub(1);
        let Some((destination, _, error)) = self.failed.into_iter().next() else { return Ok(()) };
        let error = at(&destination.path)(error);
        match more {
            0 => Err(error),
            _ => Err(io::Error::new(error.kind(), format!("{error}; {more} more outputs are not saved either"))),
        }
    }
}

impl Sink for Saver<'_> {
    fn wanted(&mut self) -> io::Result<Vec<Part>> {
        let part_of = |(destination, file): &(Destination, FileEntry)| {
            let written = if file.content.size >= LARGE { destination.written() } else { 0 };
            (file.content, if written < file.content.size { written } else { 0 })
        };
        let mut parts = Vec::from_iter(self.files.iter().take(BATCH_OBJECTS).map(part_of));
        if let Some(((_, from), begun)) = parts.first_mut().zip(self.begun.as_ref()) {
            *from = begun.size();
        }
        Ok(parts)
    }

    fn take(&mut self, part: Part, bytes: &mut dyn Read) -> io::Result<()> {
        let written = self.write(part, bytes)?;
        let (destination, file) = self.files.pop_front().ok_or(ErrorKind::NotFound)?;
        match written {
            Ok(()) => {}
            // Nobody wants the rest of this transfer.
            Err(error) if error.kind() == ErrorKind::BrokenPipe && self.files.is_empty() && self.failed.is_empty() => {
                return Err(error);
            }
            Err(error) => self.failed.push((destination, file, error)),
        }
        Ok(())
    }
}

/// Writes one object to a stream.
pub(super) struct Streaming<'a> {
    object: Object,
    has_hash: bool,
    out: &'a mut dyn Write,
    hasher: Hasher,
}

impl<'a> Streaming<'a> {
    pub(super) fn new(object: Object, has_hash: bool, out: &'a mut dyn Write) -> Streaming<'a> {
        Streaming { object, has_hash, out, hasher: Hasher::new() }
    }

    /// Fails if what was written is not the object.
    pub(super) fn end(self) -> io::Result<()> {
        if self.has_hash { self.object.check(self.hasher.finish()) } else { Ok(()) }
    }
}

impl Sink for Streaming<'_> {
    fn wanted(&mut self) -> io::Result<Vec<Part>> {
        Ok(Vec::from_iter((self.hasher.size < self.object.size).then_some((self.object, self.hasher.size))))
    }

    fn take(&mut self, (object, from): Part, bytes: &mut dyn Read) -> io::Result<()> {
        pass_on(bytes.take(object.size - from), |piece| self.out.write_all(piece).map(|()| self.hasher.update(piece)))?
    }
}
