//! Writes outputs to the user's disk. A file gets its name only when it is complete, and one that it replaces gives it
//! its mode. A download that was interrupted is continued the next time.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use mutirao_files::link::{Part, Sink};
use mutirao_files::local::{at, set_mode, set_modified};
use mutirao_files::store::BATCH_OBJECTS;
use mutirao_files::{FileEntry, Hasher, LARGE, Object, pass_on};
use mutirao_os::{Commit, Stamp};

use super::is_dash;
use super::saved::Saved;

/// A file of the user while it is being written.
struct Replacement {
    /// `None` for standard output.
    file: Option<File>,
    /// The hidden file that is written, and the path that it is to get. `None` for a device or a pipe.
    rename: Option<(PathBuf, PathBuf)>,
    is_new: bool,
    /// Has seen all that the file has so far.
    hasher: Hasher,
}

/// The hidden file for a path, and the path that it is to get. `None` if the path is no regular file.
fn hidden_file(path: &Path, source: &str) -> Option<(PathBuf, PathBuf)> {
    let found = path.symlink_metadata().ok();
    // The file behind a link is replaced like any other. Links such as /dev/stdout stand for an open file instead.
    let path = match found {
        _ if is_dash(path) => return None,
        Some(found) if found.is_symlink() && !path.starts_with("/dev") && !path.starts_with("/proc") => {
            fs::canonicalize(path).ok().filter(|real| real.is_file())?
        }
        Some(found) if !found.is_file() => return None,
        _ => path.to_owned(),
    };
    let identity = Object::of(&[source.as_bytes(), path.file_name()?.as_encoded_bytes()].concat());
    Some((path.with_file_name(format!(".{}.part", &identity.to_string()[..32])), path))
}

/// Whether this is the name of a [`hidden_file`].
pub(super) fn is_partial(name: &str) -> bool {
    let digits = name.strip_prefix('.').and_then(|rest| rest.strip_suffix(".part"));
    digits.is_some_and(|digits| digits.len() == 32 && digits.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

impl Replacement {
    /// Keeps the first `from` bytes that an earlier command has left of the same `source`.
    fn begin(path: &Path, source: &str, from: u64) -> io::Result<Replacement> {
        let Some((hidden, real)) = hidden_file(path, source) else {
            return Ok(Replacement {
                file: (!is_dash(path)).then(|| File::create(path)).transpose()?,
                rename: None,
                is_new: false,
                hasher: Hasher::new(),
            });
        };
        let file = File::options().create(true).read(true).write(true).truncate(false).open(&hidden)?;
        if let Err(fs::TryLockError::WouldBlock) = file.try_lock() {
            return Err(io::Error::other("another command is saving the same output in this directory"));
        }
        let before = Stamp::at(&real).ok();
        if let Some(before) = before {
            // Only root may give a file away, but anybody may keep a group that they are in.
            #[cfg(unix)]
            let _: io::Result<()> = std::os::unix::fs::fchown(&file, Some(before.owner.0), Some(before.owner.1))
                .or_else(|_| std::os::unix::fs::fchown(&file, None, Some(before.owner.1)));
            // The last bit comes at the end, so that the next command can continue this one.
            set_mode(&file, before.mode | 0o600);
        }
        // ext4 writes a file to the disk at once if it was truncated, even if it was empty.
        if file.metadata()?.len() != from {
            file.set_len(from)?;
        }
        let mut hasher = Hasher::new();
        pass_on((&file).take(from), |piece| hasher.write_all(piece))??;
        Ok(Replacement { file: Some(file), rename: Some((hidden, real)), is_new: before.is_none(), hasher })
    }

    fn commit(mut self, entry: Option<&FileEntry>, saved: &Saved) -> io::Result<()> {
        self.flush()?;
        let Some((file, (hidden, real))) = self.file.zip(self.rename) else { return Ok(()) };
        if let Some(modified) = entry.and_then(|entry| entry.modified) {
            set_modified(&file, modified);
        }
        if !self.is_new {
            Stamp::at(&real).into_iter().for_each(|before| set_mode(&file, before.mode));
        } else if entry.is_some_and(FileEntry::is_executable) {
            let mode = Stamp::of(&file.metadata()?).mode;
            set_mode(&file, mode | ((mode & 0o444) >> 2));
        }
        let ready = saved.before_replacing(&real, self.hasher.finish(), entry.and_then(|entry| entry.modified));
        ready.inspect_err(|_| drop(fs::remove_file(&hidden)))?;
        Commit::UNSYNCED.rename(&file, &hidden, &real)
    }

    fn discard(self) {
        let _: Option<io::Result<()>> = self.rename.map(|(hidden, _)| fs::remove_file(hidden));
    }
}

impl Write for Replacement {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.file.as_mut().map_or_else(|| io::stdout().write(bytes), |file| file.write(bytes))?;
        self.hasher.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.file.is_none() { io::stdout().flush() } else { Ok(()) }
    }
}

/// Lets `write` fill a hidden file, which then gets the name `path`. `source` tells it from what other commands write.
pub fn replace(
    path: &Path,
    source: &str,
    saved: &Saved,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    let mut replacement = Replacement::begin(path, source, 0).map_err(at(path))?;
    match write(&mut replacement) {
        Ok(()) => replacement.commit(None, saved).map_err(at(path)),
        Err(error) => Err(error).inspect_err(|_| replacement.discard()),
    }
}

/// Saves some files, one after the other.
pub(super) struct Saver<'a> {
    saved: &'a Saved,
    files: VecDeque<(PathBuf, FileEntry)>,
    has_hashes: bool,
    /// The first of them, if its transfer was cut.
    begun: Option<Replacement>,
    /// The first error of the disk, and how many have followed.
    failure: Option<(io::Error, usize)>,
}

impl<'a> Saver<'a> {
    /// Leaves out the files that are there already.
    pub(super) fn new(mut files: Vec<(PathBuf, FileEntry)>, has_hashes: bool, saved: &'a Saved) -> Saver<'a> {
        if has_hashes {
            files.retain(|(path, file)| hidden_file(path, "").is_none() || !saved.has(path, file));
        }
        Saver { saved, files: files.into(), has_hashes, begun: None, failure: None }
    }

    /// The size of the files that are still to be saved.
    pub(super) fn bytes(&self) -> u64 {
        self.files.iter().map(|(_, file)| file.content.size).sum()
    }

    /// Writes the first file. The outer error is that of the transfer, and the inner one that of the disk.
    fn write(&mut self, (object, from): Part, bytes: &mut dyn Read) -> io::Result<io::Result<()>> {
        let (path, entry) = &self.files[0];
        let begin = || Replacement::begin(path, &object.to_string(), from);
        let mut replacement = match self.begun.take().map_or_else(begin, Ok) {
            Ok(begun) => begun,
            Err(error) => return Ok(Err(error)),
        };
        let passed = pass_on(bytes.take(object.size - replacement.hasher.size), |piece| replacement.write_all(piece));
        match passed {
            Err(cut) => {
                self.begun = Some(replacement);
                Err(cut)
            }
            Ok(Err(error)) => Ok(Err(error)).inspect(|_| replacement.discard()),
            Ok(Ok(())) => match object.check(replacement.hasher.clone().finish()) {
                // What has gone into a pipe cannot be taken back.
                Err(wrong) if self.has_hashes && replacement.rename.is_none() => Ok(Err(wrong)),
                Err(wrong) if self.has_hashes => Err(wrong).inspect_err(|_| replacement.discard()),
                _ => Ok(replacement.commit(Some(entry), self.saved)),
            },
        }
    }

    /// Fails if any file could not be written.
    pub(super) fn end(mut self) -> io::Result<()> {
        if let Some(replacement) = self.begun.take().filter(|_| self.files[0].1.content.size < LARGE) {
            replacement.discard();
        }
        self.failure.map_or(Ok(()), |(error, more)| match more {
            0 => Err(error),
            _ => Err(io::Error::new(error.kind(), format!("{error}; {more} more outputs are not saved either"))),
        })
    }
}

impl Sink for Saver<'_> {
    fn wanted(&mut self) -> io::Result<Vec<Part>> {
        let part_of = |(path, file): &(PathBuf, FileEntry)| {
            let hidden = (file.content.size >= LARGE).then(|| hidden_file(path, &file.content.to_string())).flatten();
            let has = hidden.and_then(|(hidden, _)| hidden.metadata().ok()).map(|it| it.len());
            (file.content, has.filter(|has| *has < file.content.size).unwrap_or(0))
        };
        let mut parts = Vec::from_iter(self.files.iter().take(BATCH_OBJECTS).map(part_of));
        if let Some(((_, from), begun)) = parts.first_mut().zip(self.begun.as_ref()) {
            *from = begun.hasher.size;
        }
        Ok(parts)
    }

    fn take(&mut self, part: Part, bytes: &mut dyn Read) -> io::Result<()> {
        let written = self.write(part, bytes)?;
        let (path, _) = self.files.pop_front().ok_or(ErrorKind::NotFound)?;
        match (written, &mut self.failure) {
            (Ok(()), _) => {}
            (Err(error), _) if error.kind() == ErrorKind::BrokenPipe => return Err(error),
            (Err(_), Some((_, more))) => *more += 1,
            (Err(error), none) => *none = Some((at(&path)(error), 0)),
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
