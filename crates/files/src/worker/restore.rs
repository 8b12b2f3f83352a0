//! Repeats in a run's directory what the job's earlier attempts have done there.
//!
//! The changes are made on top of the placed inputs, as the job made them, so the scan for outputs finds them as if
//! this run had. They may come from another lab, so no symlink is followed.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use mutirao_os::nanoseconds_of;

use super::{Checkout, fill_file, worker_entries};
use crate::local::{self, prepare_path, remove_all, with_path};
use crate::project::PARENT;
use crate::store::ObjectStore;
use crate::{FileEntry, KeepaliveFn, KeepaliveReader, ObjectSource, Tree, TreeNode, TreePath, refused};

/// The changes that earlier attempts have made to a job's inputs. What is below [`PARENT`] belongs beside the job's
/// directory.
#[derive(Default)]
pub struct EarlierChanges {
    /// The entries that were deleted or replaced.
    pub removed: BTreeSet<TreePath>,
    pub written: Tree,
    /// The symlinks that a tree cannot hold, each with its target.
    pub links: Vec<(TreePath, Vec<u8>)>,
}

impl EarlierChanges {
    /// The changed paths, apart from the directories that only contain changes.
    pub fn paths(&self) -> impl Iterator<Item = &TreePath> {
        let written = self.written.iter().filter(|(_, node)| !node.is_directory()).map(|(name, _)| name);
        written.chain(&self.removed).chain(self.links.iter().map(|(name, _)| name))
    }
}

impl Checkout {
    /// Applies `changes`, whose objects must be in the store. Call this when the directory is otherwise ready.
    ///
    /// `InvalidData` means that a corrupt object was removed from the store; fetch it and call this again.
    pub fn restore(&self, changes: &EarlierChanges, store: &ObjectStore, keepalive: KeepaliveFn<'_>) -> io::Result<()> {
        store.ensure_space(changes.written.bytes())?;
        // Go from the inside out, because finding a place creates its parents.
        for name in changes.removed.iter().rev().filter(|name| self.placed.contains_key(name)) {
            remove_all(&self.place_for(name)?)?;
        }
        let entries = || changes.written.iter().filter(|(name, _)| name.top_level_name() != Some(PARENT));
        for (name, node) in entries() {
            let path = self.place_for(name)?;
            let found = path.symlink_metadata().ok();
            let restored = match node {
                TreeNode::Directory(_) if found.as_ref().is_some_and(|it| it.is_dir()) => Ok(()),
                TreeNode::Directory(_) => remove_all(&path).and_then(|()| fs::create_dir(&path)),
                TreeNode::Link(text) => remove_all(&path).and_then(|()| local::create_symlink(text, &path)),
                TreeNode::File(file) => {
                    restore_file(&path, found.is_some_and(|it| it.is_file()), file, store, keepalive)
                }
            };
            restored.map_err(with_path(&name.to_path()?))?;
        }
        for (name, text) in &changes.links {
            let path = self.place_for(name)?;
            remove_all(&path).and_then(|()| local::create_symlink(text, &path))?;
        }
        // The permissions come last and from the inside out, because they may forbid writing.
        for (name, node) in Vec::from_iter(entries()).into_iter().rev() {
            if let TreeNode::Directory(mode) = node
                && *node != TreeNode::DIRECTORY
                && let path = self.place_for(name)?
                && path.symlink_metadata()?.is_dir()
            {
                local::set_directory_mode(&path, *mode);
            }
        }
        Ok(())
    }

    /// The path for this entry, whose parent directories it creates.
    fn place_for(&self, name: &TreePath) -> io::Result<PathBuf> {
        let top = name.first();
        let (base, name) = if top.top_level_name() == Some(PARENT) {
            let beside = name.relative_to(&top);
            let is_reserved = |it: &str| worker_entries().any(|own| own.eq_ignore_ascii_case(it));
            if beside.is_empty() || beside.first().top_level_name().is_some_and(is_reserved) {
                return Err(refused(format!("the checkpoint has the reserved name {name:?}")));
            }
            (self.root.clone(), beside)
        } else {
            (self.dir(), name.clone())
        };
        Ok(prepare_path(&base, &name.parent(), true)?.join(name.last().to_path()?))
    }
}

/// Writes a file, into the one that is there if it `exists`, as an append does.
fn restore_file(
    path: &Path,
    exists: bool,
    entry: &FileEntry,
    store: &ObjectStore,
    keepalive: KeepaliveFn<'_>,
) -> io::Result<()> {
    if exists {
        local::set_mode(&File::open(path)?, 0o600);
    } else {
        remove_all(path)?;
    }
    let file = File::create(path)?;
    let now = nanoseconds_of(SystemTime::now());
    let filled = store.reader().read(entry.content, 0).and_then(|bytes| {
        fill_file(file, path, entry, store.checksum(entry.content), now, &mut KeepaliveReader(bytes, keepalive))
    });
    match filled {
        Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::NotFound) => {
            store.invalidate(entry.content)?;
            Err(io::Error::new(ErrorKind::InvalidData, error))
        }
        filled => filled.and_then(|()| File::open(path)).map(|file| local::set_mode(&file, entry.mode)),
    }
}
