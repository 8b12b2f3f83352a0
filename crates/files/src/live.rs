//! Reads the directory of a job while its command runs.
//!
//! A sandboxed command may replace any entry with a symlink at any moment. Each path component is therefore opened
//! relative to the previous one, and no symlink is followed. Windows has no sandbox, and uses plain paths.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::link::LinkAnswer;
use crate::listing::{escape, unescape};
use crate::tree::MAX_DEPTH;
use crate::{MAX_ENTRIES, TreePath};

/// The maximum number of bytes of a file in one answer.
pub const CHUNK_BYTES: u64 = 1 << 20;

/// The maximum total length of the paths in one answer.
const MAX_LISTED_BYTES: usize = 16 << 20;

/// The parameters of a `LOOK` request, which lists or reads the files of a running job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE", default)]
pub struct PeekQuery {
    /// The file to read, escaped as in a listing. `None` lists all files.
    pub path: Option<String>,
    /// The offset at which to start reading.
    pub from: u64,
    /// The attempt's folder name, filled in by the job's master.
    pub folder: String,
    /// The id of the job's master, if the attempt runs on a lent slot.
    pub borrower: Option<String>,
}

impl PeekQuery {
    /// Runs the query on the job's directory. Fails with `NotFound` for a missing file, and with `PermissionDenied` for
    /// anything else that is not a readable regular file.
    pub fn answer(&self, dir: &Path) -> io::Result<LinkAnswer> {
        let Some(path) = &self.path else { return list(dir) };
        let name = unescape(path).ok_or(ErrorKind::PermissionDenied)?;
        let mut file = match open(dir, &name) {
            Ok(file) if file.metadata()?.is_file() => file,
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(file_not_found(&name)),
            _ => {
                let detail = format!("{name:?} is not a readable regular file; symbolic links are not followed");
                return Err(io::Error::new(ErrorKind::PermissionDenied, detail));
            }
        };
        let data = read_chunk(&mut file, self.from)?;
        Ok(LinkAnswer { data, size: file.metadata()?.len(), ..LinkAnswer::default() })
    }
}

/// The error for a file that a job does not have.
pub fn file_not_found(name: &TreePath) -> io::Error {
    io::Error::new(ErrorKind::NotFound, format!("the job has no file {name:?}"))
}

/// Reads at most [`CHUNK_BYTES`] bytes, starting at byte `from`.
pub fn read_chunk(file: &mut File, from: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(from))?;
    file.take(CHUNK_BYTES).read_to_end(&mut bytes).map(|_| bytes)
}

fn list(dir: &Path) -> io::Result<LinkAnswer> {
    let mut answer = LinkAnswer::default();
    let mut pending = vec![TreePath::default()];
    let mut count = 0;
    let mut bytes = 0;
    while let Some(parent) = pending.pop() {
        let Ok(children) = children(dir, &parent) else {
            answer.files.push((escape(&parent), None));
            continue;
        };
        for ChildEntry { name, is_dir, size, mode } in children {
            count += 1;
            bytes += name.len();
            if count > MAX_ENTRIES || bytes > MAX_LISTED_BYTES {
                return Err(io::Error::other("the job has too many files to list"));
            }
            let for_everybody = if is_dir { 0o055 } else { 0o044 };
            if mode & for_everybody != for_everybody {
                answer.modes.push((escape(&name), mode));
            }
            if is_dir && name.depth() < MAX_DEPTH {
                pending.push(name);
            } else {
                answer.files.push((escape(&name), size));
            }
        }
    }
    Ok(answer)
}

/// An entry of a directory.
struct ChildEntry {
    name: TreePath,
    is_dir: bool,
    /// `None` unless it is a regular file.
    size: Option<u64>,
    mode: u32,
}

#[cfg(unix)]
fn open(dir: &Path, name: &TreePath) -> io::Result<File> {
    use rustix::fs::{Mode, OFlags};
    // Without NONBLOCK, opening a named pipe would wait for a writer.
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let mut opened = rustix::fs::open(dir, flags, Mode::empty())?;
    for part in &name.to_path()? {
        opened = rustix::fs::openat(&opened, part, flags, Mode::empty())?;
    }
    Ok(opened.into())
}

#[cfg(unix)]
fn children(dir: &Path, parent: &TreePath) -> io::Result<impl Iterator<Item = ChildEntry>> {
    use rustix::fs::{AtFlags, Dir, FileType, statat};
    let opened = open(dir, parent)?;
    Ok(Dir::read_from(&opened)?.map_while(Result::ok).filter_map(move |entry| {
        let name = parent.join(&TreePath::parse(entry.file_name().to_bytes())?);
        let found = statat(&opened, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW).ok()?;
        let kind = FileType::from_raw_mode(found.st_mode);
        let size = (kind == FileType::RegularFile).then_some(found.st_size as u64);
        Some(ChildEntry { name, is_dir: kind == FileType::Directory, size, mode: (found.st_mode & 0o777) as _ })
    }))
}

#[cfg(not(unix))]
fn open(dir: &Path, name: &TreePath) -> io::Result<File> {
    File::open(dir.join(name.to_path()?))
}

#[cfg(not(unix))]
fn children(dir: &Path, parent: &TreePath) -> io::Result<impl Iterator<Item = ChildEntry>> {
    Ok(dir.join(parent.to_path()?).read_dir()?.map_while(Result::ok).filter_map(move |entry| {
        let found = entry.path().symlink_metadata().ok()?;
        let size = found.is_file().then_some(found.len());
        Some(ChildEntry { name: parent.child(&entry.file_name()), is_dir: found.is_dir(), size, mode: 0o777 })
    }))
}
