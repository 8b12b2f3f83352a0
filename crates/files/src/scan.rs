//! Finds the files that a user has named as inputs, and hashes them. Nothing is sent.
//!
//! A relative link that stays inside its input stays a link. Any other is followed, because what it points to is not on
//! the worker. Whatever cannot be sent is an error that names the path.

mod credentials;
mod hashes;
mod ignoring;

use std::fs::{self, File, Metadata};
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use credentials::CREDENTIALS_IN_USE;
use credentials::is_credential;
use hashes::Hashes;
use ignoring::Ignoring;
pub use ignoring::{Exclusions, IGNORE_FILE};

use mutirao_os::Stamp;

use crate::listing::too_many;
use crate::local::{Local, Origin, at, hash_file};
use crate::{FileEntry, MAX_ENTRIES, Name, Node, Object, Tree, refused};

/// Some inputs, and where their bytes are.
#[derive(Default)]
pub struct Scan {
    pub tree: Tree,
    pub local: Local,
    /// The directory in which hashes are remembered between runs. Without it, every file is read.
    pub hashes: Option<PathBuf>,
    /// Names that are left out of directories, because they are added on their own.
    pub apart: Vec<Name>,
    /// This program's credentials that were left out of directories.
    pub withheld: Vec<PathBuf>,
    /// What a `.gitignore` lists although it is sent, without what is below these names.
    pub git_ignored: Vec<Name>,
}

/// The search through one input.
struct Search<'a> {
    scan: &'a mut Scan,
    hashes: Hashes,
    ignoring: Ignoring<'a>,
}

impl Scan {
    /// Adds a file or a directory under this name, which is empty for the content of a directory. The input itself is
    /// never left out. `typed`: its path from the directory `base`, to which patterns refer.
    pub fn add(&mut self, name: Name, base: &Path, typed: &Path, exclusions: &Exclusions) -> io::Result<()> {
        let path = &base.join(typed);
        let metadata = path.metadata().map_err(at(path))?;
        // The files of /proc claim to be empty.
        if !metadata.is_dir() && (!metadata.is_file() || metadata.len() == 0) {
            let stamp = metadata.is_file().then(|| Stamp::of(&metadata));
            return File::open(path)
                .and_then(|pipe| self.add_copy(name, exclusions.limited(pipe), stamp))
                .map_err(at(path));
        }
        if metadata.is_dir() && is_credential(path, &metadata) {
            return Err(at(path)(refused("this directory has the credentials of your lab, and is never sent")));
        }
        let hashes = Hashes::open(self.hashes.as_deref(), path, &metadata);
        let ignoring = Ignoring::new(exclusions, base, typed, metadata.is_dir())?;
        let mut search = Search { scan: self, hashes, ignoring };
        search.add(name, path, &Name::default(), &metadata, 0)?;
        search.hashes.save();
        Ok(())
    }

    /// Adds what can be read only once. It is copied to a temporary file, so that its upload can be resumed.
    pub fn add_copy(&mut self, name: Name, mut from: impl Read, stamp: Option<Stamp>) -> io::Result<()> {
        let mut copy = tempfile::tempfile()?;
        let size = io::copy(&mut from, &mut copy)?;
        copy.rewind()?;
        let content = Object::of_reader(&copy, size)?;
        if size > 0 {
            self.local.files.insert(content, Origin::Copy(Arc::new(copy), 0));
        }
        self.insert(
            name,
            Node::File(stamp.map_or(FileEntry::plain(content), |stamp| FileEntry::stamped(content, stamp))),
        )
    }

    fn insert(&mut self, name: Name, node: Node) -> io::Result<()> {
        if self.tree.len() >= MAX_ENTRIES {
            return Err(too_many(MAX_ENTRIES));
        }
        match self.tree.get(&name) {
            Some(other) if *other != node => {
                Err(refused(format!("expected a name that no other input has, not {name:?}")))
            }
            _ => self.tree.insert(name, node),
        }
    }
}

impl Search<'_> {
    /// Adds a file or a directory. `within`: its path from the input. `depth`: how many directories a link in it may go
    /// up without leaving the input, or the directory that another link has led to.
    fn add(&mut self, name: Name, path: &Path, within: &Name, metadata: &Metadata, depth: usize) -> io::Result<()> {
        if metadata.is_file() {
            let known = self.hashes.get(path, within, Stamp::of(metadata));
            let (content, stamp) = known.map_or_else(|| self.hash(path, within, metadata), Ok).map_err(at(path))?;
            self.scan.local.files.insert(content, Origin::Path(path.to_owned(), stamp));
            return self.scan.insert(name, Node::File(FileEntry::stamped(content, stamp))).map_err(at(path));
        }
        if !metadata.is_dir() {
            let detail = "expected a file or a directory; special files cannot be sent, so leave it out with --exclude";
            return Err(at(path)(refused(detail)));
        }
        if !name.is_empty() {
            self.scan.insert(name.clone(), Node::Directory).map_err(at(path))?;
        }
        let level = self.ignoring.enter(path, within)?;
        for entry in fs::read_dir(path).map_err(at(path))? {
            let entry = entry.map_err(at(path))?;
            let part = entry.file_name();
            match entry.metadata() {
                // An editor has just removed its temporary file.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                found => {
                    let path = path.join(&part);
                    self.add_entry(name.child(&part), &path, &within.child(&part), &found.map_err(at(&path))?, depth)?;
                }
            }
        }
        self.ignoring.leave(level);
        Ok(())
    }

    /// Adds something that is in a directory, unless it is left out.
    fn add_entry(&mut self, name: Name, path: &Path, within: &Name, found: &Metadata, depth: usize) -> io::Result<()> {
        if self.ignoring.leaves_out(within, path, found) {
            return Ok(());
        }
        if self.scan.apart.contains(&name) {
            return Ok(());
        }
        if self.withholds(path, found) {
            return Ok(());
        }
        let is_below_ignored = self.scan.git_ignored.last().is_some_and(|dir| name.is_below(dir));
        if !is_below_ignored && self.ignoring.is_git_ignored(within, found.is_dir()) {
            self.scan.git_ignored.push(name.clone());
        }
        if !found.is_symlink() {
            return self.add(name, path, within, found, depth + 1);
        }
        let text = fs::read_link(path).map_err(at(path))?.into_os_string().into_encoded_bytes();
        if cfg!(unix) && Node::read_link(&text).is_some_and(|(ups, _)| ups <= depth) {
            return self.scan.insert(name, Node::Link(text)).map_err(at(path));
        }
        let nowhere = |error| refused(format!("this link leads nowhere: {error}; leave it out with --exclude"));
        let target = path.metadata().map_err(nowhere).map_err(at(path))?;
        if self.ignoring.leaves_out(within, path, &target) || self.withholds(path, &target) {
            return Ok(());
        }
        if target.is_dir() {
            let real = fs::canonicalize(path).map_err(at(path))?;
            if path.ancestors().skip(1).any(|above| fs::canonicalize(above).is_ok_and(|above| above == real)) {
                return Err(at(path)(refused("this link leads to a directory that contains it")));
            }
        }
        self.add(name, path, within, &target, 0)
    }

    fn withholds(&mut self, path: &Path, found: &Metadata) -> bool {
        let is_withheld = is_credential(path, found);
        self.scan.withheld.extend(is_withheld.then(|| path.to_owned()));
        is_withheld
    }

    fn hash(&mut self, path: &Path, within: &Name, metadata: &Metadata) -> io::Result<(Object, Stamp)> {
        let before = Stamp::of(metadata);
        self.ignoring.check_size(before.size)?;
        let is_settled = self.hashes.prepare(path, before);
        let (content, stamp) = hash_file(path)?;
        if is_settled && stamp == before {
            self.hashes.put(within, stamp, content);
        }
        Ok((content, stamp))
    }
}

#[cfg(all(test, unix))]
mod tests;
