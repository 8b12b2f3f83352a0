//! Finds and hashes the files that a user has specified as inputs, before they are uploaded.
//!
//! A relative symlink that points inside its input is preserved. Any other symlink is followed, because its target will
//! not exist on the worker. An entry that cannot be uploaded causes an error that names its path. A Git repository
//! is made self-contained.

mod credentials;
mod exclusions;
mod git;
mod hash_cache;
mod privacy;
mod repository;

use std::fs::{self, File, Metadata};
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use credentials::is_credential;
pub use credentials::{CREDENTIALS_IN_USE, has_credential_name};
use exclusions::IgnoreRules;
pub use exclusions::{Exclusions, IGNORE_FILE, PathPatterns, is_ignore_file, literal_pattern};
use hash_cache::HashCache;
pub use privacy::{InputPrivacy, Privacy, PrivateFile, Withheld};
use repository::WalkedEntry;
pub use repository::{Relocation, repository_directories};

use mutirao_os::{FileStamp, current_entry, current_metadata};

use crate::listing::too_many_entries;
use crate::local::{LocalObjects, ObjectOrigin, hash_file, with_path};
use crate::project::is_environment;
use crate::{FileEntry, MAX_ENTRIES, Object, Tree, TreeNode, TreePath, refused};

/// The scanned inputs, and where their bytes are on this machine.
#[derive(Default)]
pub struct InputScan {
    pub tree: Tree,
    pub local: LocalObjects,
    /// The directory in which hashes are cached between runs. If `None`, every file is read.
    pub hash_cache_dir: Option<PathBuf>,
    /// Called before the symlinks in a path are followed. Its error ends the scan.
    pub check_links: Option<fn(&Path) -> io::Result<()>>,
    /// Paths to skip when walking directories, because they are added separately.
    pub added_separately: Vec<TreePath>,
    /// The paths of mutirão credentials that were found in directories and skipped.
    pub skipped_credentials: Vec<PathBuf>,
    /// The package environments that were found in a [project](Exclusions::project) and skipped.
    pub skipped_environments: Vec<PathBuf>,
    pub relocations: Vec<Relocation>,
}

/// Walks the directory tree of one input.
struct InputWalker<'a> {
    scan: &'a mut InputScan,
    input: &'a Path,
    hashes: HashCache,
    ignore_rules: IgnoreRules<'a>,
}

impl InputScan {
    /// Adds a file or directory as the input `name`. An empty `name` puts a directory's contents at the top level.
    /// `typed` is the path that the user gave, relative to `base`. Exclusion patterns are also relative to `base`, and
    /// never exclude the input itself.
    pub fn add(&mut self, name: TreePath, base: &Path, typed: &Path, exclusions: &Exclusions) -> io::Result<()> {
        let path = &base.join(typed);
        self.check_links.map_or(Ok(()), |check| check(path)).map_err(with_path(path))?;
        let metadata = current_metadata(path, Path::metadata).map_err(with_path(path))?;
        // Treat an empty file as a stream too, because files in /proc report a size of zero.
        if !metadata.is_dir() && (!metadata.is_file() || metadata.len() == 0) {
            let stamp = metadata.is_file().then(|| FileStamp::of(&metadata));
            return File::open(path)
                .and_then(|pipe| self.add_stream(name, exclusions.limited(pipe), stamp))
                .map_err(with_path(path));
        }
        if metadata.is_dir() && is_credential(path, &metadata) {
            return Err(with_path(path)(refused("this directory has the credentials of your lab, and is never sent")));
        }
        let hashes = HashCache::open(self.hash_cache_dir.as_deref(), path, &metadata);
        let ignore_rules = IgnoreRules::new(exclusions, base, typed, metadata.is_dir())?;
        let mut walker = InputWalker { scan: self, input: path, hashes, ignore_rules };
        let within = &TreePath::default();
        if name.is_empty() {
            walker.add_terminal_repository(path)?;
        }
        if !walker.add_git_entry(WalkedEntry { name: &name, path, within, depth: 0 })? {
            walker.add(name, path, within, &metadata, 0)?;
        }
        walker.hashes.save();
        Ok(())
    }

    /// Adds a stream that can be read only once. It is copied to a temporary file, so that its upload can be resumed.
    pub fn add_stream(&mut self, name: TreePath, mut from: impl Read, stamp: Option<FileStamp>) -> io::Result<()> {
        let mut copy = tempfile::tempfile()?;
        let size = io::copy(&mut from, &mut copy)?;
        copy.rewind()?;
        let content = Object::from_reader(&copy, size)?;
        if size > 0 {
            self.local.files.insert(content, ObjectOrigin::TempFile(Arc::new(copy)));
        }
        self.insert(
            name,
            TreeNode::File(stamp.map_or(FileEntry::plain(content), |stamp| FileEntry::from_stamp(content, stamp))),
        )
    }

    fn insert(&mut self, name: TreePath, node: TreeNode) -> io::Result<()> {
        if self.tree.len() >= MAX_ENTRIES {
            return Err(too_many_entries(MAX_ENTRIES));
        }
        match self.tree.get(&name) {
            Some(other) if *other != node && !(other.is_directory() && node.is_directory()) => {
                Err(refused(format!("two inputs are named {name:?}; rename one of them")))
            }
            _ => self.tree.insert(name, node),
        }
    }
}

impl InputWalker<'_> {
    /// Adds a file or directory. `within` is its path relative to the input. `depth` is the number of leading `..` that
    /// a symlink inside it may have and still be preserved. It is counted from the input's root, or from the target of
    /// the last symlink that was followed.
    fn add(
        &mut self,
        name: TreePath,
        path: &Path,
        within: &TreePath,
        metadata: &Metadata,
        depth: usize,
    ) -> io::Result<()> {
        if metadata.is_file() {
            let known = self.hashes.get(within, FileStamp::of(metadata));
            let (content, stamp) =
                known.map_or_else(|| self.hash(path, within, metadata), Ok).map_err(with_path(path))?;
            self.scan.local.files.insert(content, ObjectOrigin::Path(path.to_owned(), stamp));
            return self
                .scan
                .insert(name, TreeNode::File(FileEntry::from_stamp(content, stamp)))
                .map_err(with_path(path));
        }
        if !metadata.is_dir() {
            let detail = "expected a file or a directory; special files cannot be sent, so leave it out with --exclude";
            return Err(with_path(path)(refused(detail)));
        }
        if !name.is_empty() {
            self.scan
                .insert(name.clone(), TreeNode::Directory(FileStamp::of(metadata).directory_mode()))
                .map_err(with_path(path))?;
        }
        let level = self.ignore_rules.enter(path, within)?;
        for entry in fs::read_dir(path).map_err(with_path(path))? {
            let entry = entry.map_err(with_path(path))?;
            let part = entry.file_name();
            let path = path.join(&part);
            match entry.metadata().and_then(|listed| current_entry(&path, listed)) {
                // The entry has just been deleted, like an editor's temporary file.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                found => {
                    self.add_entry(
                        name.child(&part),
                        &path,
                        &within.child(&part),
                        &found.map_err(with_path(&path))?,
                        depth,
                    )?;
                }
            }
        }
        self.ignore_rules.leave(level);
        Ok(())
    }

    /// Adds a directory entry, unless it is excluded.
    fn add_entry(
        &mut self,
        name: TreePath,
        path: &Path,
        within: &TreePath,
        found: &Metadata,
        depth: usize,
    ) -> io::Result<()> {
        if self.ignore_rules.excludes(within, path, found) {
            return Ok(());
        }
        if self.scan.added_separately.contains(&name) {
            return Ok(());
        }
        if self.skips_credential(path, found) || self.add_git_entry(WalkedEntry { name: &name, path, within, depth })? {
            return Ok(());
        }
        let project = self.ignore_rules.project();
        if project.is_some() && !found.is_file() {
            // Unlike the others, `node_modules` works at any path.
            if is_environment(path) && !path.ends_with("node_modules") {
                self.scan.skipped_environments.push(path.to_owned());
                return Ok(());
            }
            if !found.is_dir() && !found.is_symlink() {
                return Ok(());
            }
        }
        if !found.is_symlink() {
            return self.add(name, path, within, found, depth + 1);
        }
        let text = fs::read_link(path).map_err(with_path(path))?.into_os_string().into_encoded_bytes();
        if cfg!(unix) && TreeNode::parse_link_target(&text).is_some_and(|(ups, _)| ups <= depth) {
            return self.scan.insert(name, TreeNode::Link(text)).map_err(with_path(path));
        }
        if let Some(root) = project {
            if cfg!(unix)
                && let Some(text) = relative_link(root, &name, path)
            {
                return self.scan.insert(name, TreeNode::Link(text)).map_err(with_path(path));
            }
            // A program finds nothing there in the terminal either, or something that only works on this machine.
            if !path.is_file() && !path.is_dir() {
                return Ok(());
            }
        }
        let dangling = |error| refused(format!("broken symbolic link: {error}; leave it out with --exclude"));
        let target =
            path.metadata().and_then(|it| current_entry(path, it)).map_err(dangling).map_err(with_path(path))?;
        if self.ignore_rules.excludes(within, path, &target) || self.skips_credential(path, &target) {
            return Ok(());
        }
        self.scan.check_links.map_or(Ok(()), |check| check(path)).map_err(with_path(path))?;
        if target.is_dir() {
            let real = fs::canonicalize(path).map_err(with_path(path))?;
            if path.ancestors().skip(1).any(|above| fs::canonicalize(above).is_ok_and(|above| above == real)) {
                return Err(with_path(path)(refused("this symbolic link points to one of its own parent directories")));
            }
        }
        if within.depth() == 1
            && let Some(other) = fs::read_link(path).ok().as_deref().and_then(Path::parent)
            && let Ok(metadata) = other.metadata()
        {
            // This input may consist of symlinks to the entries of another input, as an edited software bundle does.
            // Load that input's cached hashes too, so that its files are not hashed again.
            self.hashes.include(HashCache::open(self.scan.hash_cache_dir.as_deref(), other, &metadata));
        }
        self.add(name, path, within, &target, 0)
    }

    fn skips_credential(&mut self, path: &Path, found: &Metadata) -> bool {
        let is_skipped = is_credential(path, found);
        self.scan.skipped_credentials.extend(is_skipped.then(|| path.to_owned()));
        is_skipped
    }

    fn hash(&mut self, path: &Path, within: &TreePath, metadata: &Metadata) -> io::Result<(Object, FileStamp)> {
        let before = FileStamp::of(metadata);
        self.ignore_rules.check_size(before.size)?;
        let is_cacheable = self.hashes.prepare(path, before);
        let (content, stamp) = hash_file(path)?;
        if is_cacheable && stamp == before {
            self.hashes.put(within, stamp, content);
        }
        Ok((content, stamp))
    }
}

/// The relative text for the link at `path`, which is the input `name`, if it leads into the project at `root`.
fn relative_link(root: &Path, name: &TreePath, path: &Path) -> Option<Vec<u8>> {
    let text = fs::read_link(path).ok()?;
    // The target of a broken link may be an output that does not exist yet.
    let target = fs::canonicalize(path).unwrap_or(text);
    let below = TreePath::from_path(target.strip_prefix(root).ok()?)?;
    Some([b"../".repeat(name.depth() - 1), if below.is_empty() { b".".to_vec() } else { below.to_bytes() }].concat())
}

#[cfg(all(test, unix))]
mod tests;
