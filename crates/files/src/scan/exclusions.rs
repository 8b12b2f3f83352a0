//! Decides which entries of an input directory to exclude: those that match `.gitignore`-style patterns, and those that
//! the command or the client itself writes.

use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder};
use mutirao_os::FileStamp;
use mutirao_wire::text::try_to_utf8;

use crate::local::with_path;
use crate::project::is_bookkeeping;
use crate::{Tree, TreePath, refused, too_large};

/// The file whose patterns apply to its directory and everything below it.
pub const IGNORE_FILE: &str = ".mutiraoignore";

/// Whether a path ends in [`IGNORE_FILE`], even on a file system that ignores case.
pub fn is_ignore_file(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.eq_ignore_ascii_case(IGNORE_FILE))
}

/// For files of at least this size, querying the master's size limit is cheap compared with hashing.
const FILE_CHECK_BYTES: u64 = 256 << 20;

/// A stream, whose size is not known in advance, is checked against the master's limit once it reaches this size.
const STREAM_CHECK_BYTES: u64 = 1 << 20;

/// Patterns from the command line, in the syntax of `.gitignore`.
#[derive(Clone, Default)]
pub struct PathPatterns(Option<Gitignore>);

impl PathPatterns {
    /// Fails if a pattern is invalid.
    pub fn new(patterns: &[String]) -> io::Result<PathPatterns> {
        let given =
            patterns.iter().map(|it| it.strip_prefix("./").map_or_else(|| it.clone(), |rest| format!("/{rest}")));
        (!patterns.is_empty()).then(|| matcher(given)).transpose().map(PathPatterns)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Whether the patterns match this path or a directory above it.
    pub fn matches(&self, name: &TreePath, is_dir: bool) -> bool {
        let Some((patterns, path)) = self.0.as_ref().zip(name.to_path().ok()) else { return false };
        !path.has_root() && patterns.matched_path_or_any_parents(path, is_dir).is_ignore()
    }

    /// Removes the matching entries from a tree.
    pub fn remove_from(&self, tree: &mut Tree) {
        if !self.is_empty() {
            let matching = tree.iter().filter(|(name, node)| self.matches(name, node.is_directory()));
            Vec::from_iter(matching.map(|(name, _)| name.clone())).iter().for_each(|name| _ = tree.remove(name));
        }
    }
}

/// The pattern, as in `.gitignore`, that matches only this path.
pub fn literal_pattern(name: &TreePath) -> String {
    let mut pattern = "/".to_owned();
    for letter in String::from_utf8_lossy(&name.to_bytes()).chars() {
        pattern.extend(r"\*?[]{} ".contains(letter).then_some('\\'));
        pattern.push(letter);
    }
    pattern
}

/// Describes which files a CLI command leaves out when it scans its inputs.
#[derive(Clone, Default)]
pub struct Exclusions {
    patterns: Option<Gitignore>,
    /// The canonical paths of the command's output directories.
    directories: Vec<PathBuf>,
    /// The device and inode numbers of the files that the command writes.
    files: Vec<(u64, u64)>,
    /// The canonical root of the user's project, if that is sent. It then lacks package environments, special files and
    /// broken links, and its absolute links to itself become relative.
    pub project: Option<PathBuf>,
    /// Returns the master's file size limit. Called only for large inputs.
    pub max_bytes: Option<Arc<dyn Fn() -> u64 + Send + Sync>>,
}

impl Exclusions {
    /// Excludes paths that match `patterns`, the command's output directory, and the files to which its stdout and
    /// stderr are redirected. Fails if a pattern is invalid.
    pub fn new(patterns: &[String], output_dir: Option<&Path>) -> io::Result<Exclusions> {
        let PathPatterns(patterns) = PathPatterns::new(patterns)?;
        let directories = output_dir.and_then(|dir| fs::canonicalize(dir).ok()).into_iter().collect();
        Ok(Exclusions { patterns, directories, files: redirected_files(), project: None, max_bytes: None })
    }

    /// Also excludes this file or directory, if it exists.
    pub fn leave_out(&mut self, path: &Path) {
        self.directories.extend(fs::canonicalize(path));
        self.files.extend(FileStamp::at(path).ok().filter(|stamp| cfg!(unix) && stamp.kind.is_file()).map(|it| it.id));
    }

    /// Wraps a stream so that it fails as soon as it exceeds the master's size limit.
    pub fn limited(&self, stream: impl Read) -> impl Read {
        SizeCheckedReader { stream, size: 0, exclusions: self }
    }

    fn check_size(&self, size: u64) -> io::Result<()> {
        let limit = self.max_bytes.as_ref().map_or(u64::MAX, |ask| ask());
        if size > limit { Err(too_large("it", limit)) } else { Ok(()) }
    }
}

struct SizeCheckedReader<'a, R> {
    stream: R,
    size: u64,
    exclusions: &'a Exclusions,
}

impl<R: Read> Read for SizeCheckedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.stream.read(buffer)?;
        self.size += count as u64;
        if self.size >= STREAM_CHECK_BYTES {
            self.exclusions.check_size(self.size)?;
        }
        Ok(count)
    }
}

#[cfg(unix)]
fn redirected_files() -> Vec<(u64, u64)> {
    use std::os::fd::AsFd;
    let streams = [io::stdout().as_fd().try_clone_to_owned(), io::stderr().as_fd().try_clone_to_owned()];
    let found = streams.into_iter().filter_map(|stream| fs::File::from(stream.ok()?).metadata().ok());
    found.filter(Metadata::is_file).map(|it| FileStamp::of(&it).id).collect()
}

/// A fallback for systems on which the standard library exposes no inode numbers.
#[cfg(not(unix))]
fn redirected_files() -> Vec<(u64, u64)> {
    Vec::new()
}

fn matcher(lines: impl Iterator<Item = String>) -> io::Result<Gitignore> {
    let mut builder = GitignoreBuilder::new(".");
    for line in lines {
        builder.add_line(None, &line).map_err(|error| refused(error.to_string()))?;
    }
    builder.build().map_err(|error| refused(error.to_string()))
}

/// The patterns that apply at the current position in one input.
pub(super) struct IgnoreRules<'a> {
    exclusions: &'a Exclusions,
    /// The input's path relative to the current directory, or its last component if it is outside.
    input_path: TreePath,
    /// The ignore files, outermost first, each with the path of its directory.
    files: Vec<(TreePath, Gitignore)>,
}

/// Whether the patterns exclude (`true`) or re-include (`false`) `name`, which is relative to the directory that the
/// patterns apply to. `None` if no pattern matches.
fn verdict(patterns: &Gitignore, name: &TreePath, is_dir: bool) -> Option<bool> {
    match patterns.matched(name.to_path().ok()?, is_dir) {
        Match::None => None,
        found => Some(found.is_ignore()),
    }
}

/// The [`verdict`] of the innermost ignore file that has a matching pattern.
fn innermost_verdict(files: &[(TreePath, Gitignore)], name: &TreePath, is_dir: bool) -> Option<bool> {
    files.iter().rev().find_map(|(dir, patterns)| verdict(patterns, &name.relative_to(dir), is_dir))
}

/// Parses an ignore file. Returns `None` if it does not exist.
fn read_patterns(file: &Path) -> io::Result<Option<Gitignore>> {
    let text = match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text.and_then(|bytes| try_to_utf8(&bytes)).map_err(with_path(file))?,
    };
    matcher(String::from_utf8_lossy(&text).split(['\r', '\n']).map(str::to_owned)).map(Some).map_err(with_path(file))
}

impl<'a> IgnoreRules<'a> {
    /// Reads the ignore files in `base` and in the directories between it and the input.
    pub(super) fn new(
        exclusions: &'a Exclusions,
        base: &Path,
        typed: &Path,
        is_dir: bool,
    ) -> io::Result<IgnoreRules<'a>> {
        let inside = TreePath::from_path(typed);
        let last = || typed.file_name().map(|last| TreePath::default().child(last)).unwrap_or_default();
        let mut rules = IgnoreRules { exclusions, input_path: inside.clone().unwrap_or_else(last), files: Vec::new() };
        let mut above = Vec::new();
        let mut dir = inside.filter(|_| is_dir).unwrap_or_default();
        while !dir.is_empty() {
            dir = dir.parent();
            above.push(dir.clone());
        }
        for dir in above.into_iter().rev() {
            rules.read(&base.join(dir.to_path()?), dir)?;
        }
        Ok(rules)
    }

    fn read(&mut self, path: &Path, dir: TreePath) -> io::Result<()> {
        self.files.extend(read_patterns(&path.join(IGNORE_FILE))?.map(|patterns| (dir, patterns)));
        Ok(())
    }

    /// Reads the patterns of a directory. Pass the result to [`IgnoreRules::leave`] after its last entry.
    pub(super) fn enter(&mut self, path: &Path, within: &TreePath) -> io::Result<usize> {
        let level = self.files.len();
        self.read(path, self.input_path.join(within)).map(|()| level)
    }

    pub(super) fn leave(&mut self, level: usize) {
        self.files.truncate(level);
    }

    pub(super) fn project(&self) -> Option<&'a Path> {
        self.exclusions.project.as_deref()
    }

    /// Checks a large file against the master's size limit, to avoid hashing a file that would be refused.
    pub(super) fn check_size(&self, size: u64) -> io::Result<()> {
        if size >= FILE_CHECK_BYTES { self.exclusions.check_size(size) } else { Ok(()) }
    }

    /// Whether to exclude the entry at `within`, which is relative to the input.
    pub(super) fn excludes(&self, within: &TreePath, path: &Path, metadata: &Metadata) -> bool {
        let Exclusions { patterns, directories, files, .. } = self.exclusions;
        let is_dir = metadata.is_dir();
        let is_written = match is_dir {
            _ if path.file_name().and_then(OsStr::to_str).is_some_and(is_bookkeeping) => true,
            true => !directories.is_empty() && fs::canonicalize(path).is_ok_and(|real| directories.contains(&real)),
            false => files.contains(&FileStamp::of(metadata).id),
        };
        if is_written || (patterns.is_none() && self.files.is_empty()) {
            return is_written;
        }
        let name = self.input_path.join(within);
        // A command-line pattern may be relative to the current directory or to the input.
        let from_command_line =
            patterns.as_ref().and_then(|it| verdict(it, &name, is_dir).or_else(|| verdict(it, within, is_dir)));
        from_command_line.or_else(|| innermost_verdict(&self.files, &name, is_dir)).unwrap_or(false)
    }
}
