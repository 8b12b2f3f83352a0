//! Sinks that write downloaded outputs to streams, or to hidden temporary files that then replace the user's files. An
//! interrupted large download is resumed the next time.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;

use mutirao_files::link::{ObjectPart, ObjectSink};
use mutirao_files::local::with_path;
use mutirao_files::store::BATCH_OBJECTS;
use mutirao_files::{FileEntry, LARGE_BYTES, Object, ObjectHasher, for_each_chunk};

use super::saved::SavedOutputs;
use crate::user_files::{Destination, PartialFile, UserFiles};

/// Replaces the file at `path`: `write` fills a hidden temporary file, which is then renamed. `source` is a tag that
/// keeps the temporary name distinct from those of other commands.
pub(crate) fn replace(
    path: &Path,
    source: &str,
    saved: &SavedOutputs,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    replace_as_of(None, Destination::of(path, source).map_err(with_path(path))?, saved, write)
}

/// Like [`replace`], with the time at which the job wrote the content, in Unix nanoseconds. [`SavedOutputs::install`]
/// uses `written` to decide whether the user has edited the existing file.
pub(super) fn replace_as_of(
    written: Option<i64>,
    destination: Destination,
    saved: &SavedOutputs,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    let path = &destination.path.clone();
    let mut partial = saved.files.begin(destination, 0).map_err(with_path(path))?;
    write(&mut partial)?;
    let completed = partial.complete(None, |inherited, present| inherited.map_or(present, |old| old & present));
    completed.and_then(|()| saved.install(partial, written)).map_err(with_path(path))
}

/// A callback that receives each completely downloaded file.
pub(super) type OnFileComplete<'a> = &'a mut dyn FnMut(PartialFile, &FileEntry) -> io::Result<()>;

/// Writes downloaded files to disk, one after another.
pub(super) struct FileSink<'a> {
    user_files: &'a UserFiles,
    finish: OnFileComplete<'a>,
    files: VecDeque<(Destination, FileEntry)>,
    /// The partial download of the first file, if its transfer was interrupted.
    interrupted: Option<PartialFile>,
    /// The files that could not be written.
    failed: Vec<(Destination, FileEntry, io::Error)>,
}

impl<'a> FileSink<'a> {
    pub(super) fn new(
        files: Vec<(Destination, FileEntry)>,
        user_files: &'a UserFiles,
        finish: OnFileComplete<'a>,
    ) -> FileSink<'a> {
        FileSink { user_files, finish, files: files.into(), interrupted: None, failed: Vec::new() }
    }

    /// The size of the files that are still to be saved.
    pub(super) fn bytes(&self) -> u64 {
        self.files.iter().map(|(_, file)| file.content.size).sum()
    }

    /// Writes the first queued file. The outer error is a transfer error, and the inner one a disk error.
    fn write(&mut self, (object, from): ObjectPart, bytes: &mut dyn Read) -> io::Result<io::Result<()>> {
        let (destination, entry) = &self.files[0];
        let begin = || self.user_files.begin(destination.clone().with_mode(entry.mode), from);
        let mut partial = match self.interrupted.take().map_or_else(begin, Ok) {
            Ok(begun) => begun,
            Err(error) => return Ok(Err(error)),
        };
        match for_each_chunk(bytes.take(object.size - partial.size()), |chunk| partial.write_all(chunk)) {
            Err(transfer_error) => {
                self.interrupted = Some(partial);
                Err(transfer_error)
            }
            Ok(Err(error)) => Ok(Err(error)),
            Ok(Ok(())) => match object.check(partial.content()) {
                // Data written to a stream cannot be retracted, so a wrong hash is final there.
                Err(wrong) if destination.is_stream() => Ok(Err(wrong)),
                Err(wrong) => Err(wrong),
                Ok(()) => Ok((self.finish)(partial, entry)),
            },
        }
    }

    /// Requeues the files that failed on a full disk, if old outputs could be evicted. Returns whether it did.
    pub(super) fn retry_after_evicting(&mut self) -> bool {
        let is_disk_full =
            |(.., error): &(_, _, io::Error)| matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
        let may_retry = self.failed.iter().any(is_disk_full) && self.user_files.free_space(true);
        if may_retry {
            self.files
                .extend(self.failed.extract_if(.., |failed| is_disk_full(failed)).map(|(to, file, _)| (to, file)));
        }
        may_retry
    }

    /// Fails if any file could not be written. A closed pipe is reported only if nothing else has failed.
    pub(super) fn end(mut self) -> io::Result<()> {
        if let Some(partial) = self.interrupted.take().filter(|partial| partial.size() > 0)
            && self.files[0].1.content.size >= LARGE_BYTES
        {
            partial.keep();
        }
        self.failed.sort_by_key(|(.., error)| error.kind() == ErrorKind::BrokenPipe);
        let more = self.failed.len().saturating_sub(1);
        let Some((destination, _, error)) = self.failed.into_iter().next() else { return Ok(()) };
        let error = with_path(&destination.path)(error);
        match more {
            0 => Err(error),
            _ => Err(io::Error::new(error.kind(), format!("{error}; {more} more outputs are not saved either"))),
        }
    }
}

impl ObjectSink for FileSink<'_> {
    fn wanted(&mut self) -> io::Result<Vec<ObjectPart>> {
        let part_of = |(destination, file): &(Destination, FileEntry)| {
            let written = if file.content.size >= LARGE_BYTES { destination.written() } else { 0 };
            (file.content, if written < file.content.size { written } else { 0 })
        };
        let mut parts = Vec::from_iter(self.files.iter().take(BATCH_OBJECTS).map(part_of));
        if let Some(((_, from), begun)) = parts.first_mut().zip(self.interrupted.as_ref()) {
            *from = begun.size();
        }
        Ok(parts)
    }

    fn receive(&mut self, part: ObjectPart, bytes: &mut dyn Read) -> io::Result<()> {
        let written = self.write(part, bytes)?;
        let (destination, file) = self.files.pop_front().ok_or(ErrorKind::NotFound)?;
        match written {
            Ok(()) => {}
            // The reader has closed the pipe and no other file is left, so abort the transfer.
            Err(error) if error.kind() == ErrorKind::BrokenPipe && self.files.is_empty() && self.failed.is_empty() => {
                return Err(error);
            }
            Err(error) => self.failed.push((destination, file, error)),
        }
        Ok(())
    }
}

/// Writes one object to a stream.
pub(super) struct StreamSink<'a> {
    object: Object,
    out: &'a mut dyn Write,
    hasher: ObjectHasher,
}

impl<'a> StreamSink<'a> {
    pub(super) fn new(object: Object, out: &'a mut dyn Write) -> StreamSink<'a> {
        StreamSink { object, out, hasher: ObjectHasher::new() }
    }

    /// Fails if the written data does not match the object's hash.
    pub(super) fn end(self) -> io::Result<()> {
        self.object.check(self.hasher.finish())
    }
}

impl ObjectSink for StreamSink<'_> {
    fn wanted(&mut self) -> io::Result<Vec<ObjectPart>> {
        Ok(Vec::from_iter((self.hasher.size < self.object.size).then_some((self.object, self.hasher.size))))
    }

    fn receive(&mut self, (object, from): ObjectPart, bytes: &mut dyn Read) -> io::Result<()> {
        for_each_chunk(bytes.take(object.size - from), |chunk| {
            self.out.write_all(chunk).map(|()| self.hasher.update(chunk))
        })?
    }
}
