//! Decides what is left out of a directory that is an input: by patterns with the rules of `.gitignore`, and because
//! the command or the client itself writes there.

use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder};
use mutirao_os::Stamp;
use mutirao_wire::text::to_utf8;

use crate::local::at;
use crate::project::is_bookkeeping;
use crate::{Name, refused, too_large};

/// The file whose patterns hold for its directory and all below it.
pub const IGNORE_FILE: &str = ".mutiraoignore";

/// From this size in bytes, asking the master for its limit costs little beside the hash of a file.
const SLOW_TO_HASH: u64 = 256 << 20;

/// The same for the copy of a stream, whose size is not known before its end.
const LONG_STREAM: u64 = 1 << 20;

/// What a command leaves out of all its inputs.
#[derive(Clone, Default)]
pub struct Exclusions {
    patterns: Option<Gitignore>,
    /// Directories that the command fills, by their real paths.
    directories: Vec<PathBuf>,
    /// Files that the command writes, by the numbers of device and inode.
    files: Vec<(u64, u64)>,
    /// Tells the size of the largest file that the master takes. It is asked only about large inputs.
    pub max_bytes: Option<Arc<dyn Fn() -> u64 + Send + Sync>>,
}

impl Exclusions {
    /// Leaves out what these patterns match, the directory for the outputs of the command, and the files to which its
    /// standard output and standard error are redirected. The error names a wrong pattern.
    pub fn new(patterns: &[String], output_dir: Option<&Path>) -> io::Result<Exclusions> {
        let given =
            patterns.iter().map(|it| it.strip_prefix("./").map_or_else(|| it.clone(), |rest| format!("/{rest}")));
        let patterns = (!patterns.is_empty()).then(|| matcher(given)).transpose()?;
        let directories = output_dir.and_then(|dir| fs::canonicalize(dir).ok()).into_iter().collect();
        Ok(Exclusions { patterns, directories, files: redirected(), max_bytes: None })
    }

    /// The same stream, which fails as soon as it is too long for the master.
    pub fn limited(&self, stream: impl Read) -> impl Read {
        Limited { stream, size: 0, exclusions: self }
    }

    fn check_size(&self, size: u64) -> io::Result<()> {
        let limit = self.max_bytes.as_ref().map_or(u64::MAX, |ask| ask());
        if size > limit { Err(too_large("it", limit)) } else { Ok(()) }
    }
}

struct Limited<'a, R> {
    stream: R,
    size: u64,
    exclusions: &'a Exclusions,
}

impl<R: Read> Read for Limited<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.stream.read(buffer)?;
        self.size += count as u64;
        if self.size >= LONG_STREAM {
            self.exclusions.check_size(self.size)?;
        }
        Ok(count)
    }
}

#[cfg(unix)]
fn redirected() -> Vec<(u64, u64)> {
    use std::os::fd::AsFd;
    let streams = [io::stdout().as_fd().try_clone_to_owned(), io::stderr().as_fd().try_clone_to_owned()];
    let found = streams.into_iter().filter_map(|stream| fs::File::from(stream.ok()?).metadata().ok());
    found.filter(Metadata::is_file).map(|it| Stamp::of(&it).id).collect()
}

/// The standard library does not tell the identity of a file on this system.
#[cfg(not(unix))]
fn redirected() -> Vec<(u64, u64)> {
    Vec::new()
}

fn matcher(lines: impl Iterator<Item = String>) -> io::Result<Gitignore> {
    let mut builder = GitignoreBuilder::new(".");
    for line in lines {
        builder.add_line(None, &line).map_err(|error| refused(error.to_string()))?;
    }
    builder.build().map_err(|error| refused(error.to_string()))
}

/// The patterns that hold at some place in one input.
pub(super) struct Ignoring<'a> {
    exclusions: &'a Exclusions,
    /// The path of the input from the current directory, or its last part if it is elsewhere.
    typed: Name,
    /// The files of patterns from the outside to the inside, each with the path of its directory.
    files: Vec<(Name, Gitignore)>,
    /// The same for `.gitignore`, which leaves nothing out.
    git_files: Vec<(Name, Gitignore)>,
}

/// Whether the patterns match, or exempt, this path from their directory. `None` if they say nothing about it.
fn verdict(patterns: &Gitignore, name: &Name, is_dir: bool) -> Option<bool> {
    match patterns.matched(name.to_path().ok()?, is_dir) {
        Match::None => None,
        found => Some(found.is_ignore()),
    }
}

/// The [`verdict`] of the innermost file of patterns that has one.
fn innermost_verdict(files: &[(Name, Gitignore)], name: &Name, is_dir: bool) -> Option<bool> {
    files.iter().rev().find_map(|(dir, patterns)| verdict(patterns, &name.within(dir), is_dir))
}

/// `None` if there is no such file.
fn read_patterns(file: &Path) -> io::Result<Option<Gitignore>> {
    let text = match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => to_utf8(text.map_err(at(file))?),
    };
    matcher(String::from_utf8_lossy(&text).split(['\r', '\n']).map(str::to_owned)).map(Some).map_err(at(file))
}

impl<'a> Ignoring<'a> {
    /// Reads the files of patterns in `base`, and in the directories between it and the input.
    pub(super) fn new(exclusions: &'a Exclusions, base: &Path, typed: &Path, is_dir: bool) -> io::Result<Ignoring<'a>> {
        let inside = Name::of_path(typed);
        let last = || typed.file_name().map(|last| Name::default().child(last)).unwrap_or_default();
        let mut ignoring = Ignoring {
            exclusions,
            typed: inside.clone().unwrap_or_else(last),
            files: Vec::new(),
            git_files: Vec::new(),
        };
        let mut above = Vec::new();
        let mut dir = inside.filter(|_| is_dir).unwrap_or_default();
        while !dir.is_empty() {
            dir = dir.parent();
            above.push(dir.clone());
        }
        for dir in above.into_iter().rev() {
            ignoring.read(&base.join(dir.to_path()?), dir)?;
        }
        Ok(ignoring)
    }

    fn read(&mut self, path: &Path, dir: Name) -> io::Result<()> {
        self.files.extend(read_patterns(&path.join(IGNORE_FILE))?.map(|patterns| (dir.clone(), patterns)));
        // A mistake in Git's file must not stop a command.
        self.git_files.extend(read_patterns(&path.join(".gitignore")).ok().flatten().map(|patterns| (dir, patterns)));
        Ok(())
    }

    /// Reads the patterns of a directory. Pass the result to [`Ignoring::leave`] after its last entry.
    pub(super) fn enter(&mut self, path: &Path, within: &Name) -> io::Result<(usize, usize)> {
        let levels = (self.files.len(), self.git_files.len());
        self.read(path, self.typed.join(within)).map(|()| levels)
    }

    pub(super) fn leave(&mut self, (level, git_level): (usize, usize)) {
        self.files.truncate(level);
        self.git_files.truncate(git_level);
    }

    /// Whether a `.gitignore` lists the entry that has the path `within` inside the input.
    pub(super) fn is_git_ignored(&self, within: &Name, is_dir: bool) -> bool {
        !self.git_files.is_empty() && innermost_verdict(&self.git_files, &self.typed.join(within), is_dir) == Some(true)
    }

    /// Fails if a file of this size would be read for a long time, only to be refused.
    pub(super) fn check_size(&self, size: u64) -> io::Result<()> {
        if size >= SLOW_TO_HASH { self.exclusions.check_size(size) } else { Ok(()) }
    }

    /// Whether to leave out the entry that has the path `within` inside the input.
    pub(super) fn leaves_out(&self, within: &Name, path: &Path, metadata: &Metadata) -> bool {
        let Exclusions { patterns, directories, files, .. } = self.exclusions;
        let is_dir = metadata.is_dir();
        let is_written = match is_dir {
            _ if path.file_name().and_then(OsStr::to_str).is_some_and(is_bookkeeping) => true,
            true => !directories.is_empty() && fs::canonicalize(path).is_ok_and(|real| directories.contains(&real)),
            false => files.contains(&Stamp::of(metadata).id),
        };
        if is_written || (patterns.is_none() && self.files.is_empty()) {
            return is_written;
        }
        let name = self.typed.join(within);
        // A pattern of the command may begin in the current directory, or in the input.
        let of_command =
            patterns.as_ref().and_then(|it| verdict(it, &name, is_dir).or_else(|| verdict(it, within, is_dir)));
        of_command.or_else(|| innermost_verdict(&self.files, &name, is_dir)).unwrap_or(false)
    }
}
