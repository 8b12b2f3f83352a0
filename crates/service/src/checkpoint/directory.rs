//! Lists a job's directory, and finds what the job has changed there since its command first started.
//!
//! Names are relative to the job's directory. What the job has written beside it has a name that starts with `..`.

use std::collections::{BTreeMap, HashSet};
use std::fs::Metadata;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mutirao_os::FileStamp;

/// The metadata of one file, directory or symlink.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ListedEntry {
    /// The location on disk, which had no symlink among its ancestors.
    pub(super) path: PathBuf,
    pub(super) stamp: FileStamp,
    created: Option<SystemTime>,
}

impl ListedEntry {
    pub(super) fn new(path: PathBuf, found: &Metadata) -> ListedEntry {
        let stamp = FileStamp::of(found);
        // Other jobs add and remove hard links to the large products of a setup.
        #[cfg(unix)]
        let stamp = if found.is_file() && std::os::unix::fs::MetadataExt::nlink(found) > 1 {
            stamp.ignoring_links()
        } else {
            stamp
        };
        ListedEntry { path, stamp, created: found.created().ok() }
    }

    fn replaces(&self, old: &ListedEntry) -> bool {
        (self.stamp.kind, self.stamp.id, self.created) != (old.stamp.kind, old.stamp.id, old.created)
    }

    fn differs_from(&self, old: &ListedEntry) -> bool {
        if self.stamp.kind.is_dir() { self.stamp.mode != old.stamp.mode } else { self.stamp != old.stamp }
    }
}

/// The entries of a job's directory by name. Each directory directly precedes its contents.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct DirectoryListing(pub(super) BTreeMap<PathBuf, ListedEntry>);

/// The difference between a listing and the job's inputs.
pub(super) struct DirectoryChanges<'a> {
    pub(super) written: Vec<(&'a PathBuf, &'a ListedEntry)>,
    /// The entries that this attempt has replaced with new ones, as `sed -i` does, instead of writing into them.
    pub(super) replaced: Vec<PathBuf>,
    /// The topmost entries that this attempt has deleted.
    pub(super) deleted: Vec<PathBuf>,
}

/// What is known about a job's directory before its command starts.
#[derive(Debug, Default)]
pub(super) struct JobDirectory {
    /// The canonical path of the directory.
    pub(super) dir: PathBuf,
    /// The paths that the job names as its checkpoint. They are carried even if they are unchanged.
    pub(super) state_paths: Vec<PathBuf>,
    /// The entries that are not the job's own, such as datasets.
    pub(super) ignored: HashSet<PathBuf>,
    /// The entries that earlier attempts have written.
    pub(super) restored: HashSet<PathBuf>,
    pub(super) at_start: DirectoryListing,
}

impl JobDirectory {
    fn is_state(&self, name: &Path) -> bool {
        self.state_paths.iter().any(|path| name.starts_with(path))
    }

    /// Lists the directory without following symlinks. Leaves out special files, Python's bytecode, and package
    /// environments, which only work at the path where they were created.
    pub(super) fn list(&self) -> io::Result<DirectoryListing> {
        let (Some(root), Some(own)) = (self.dir.parent(), self.dir.file_name()) else {
            return Err(io::ErrorKind::NotFound.into());
        };
        let is_environment = |dir: &Path| ["pyvenv.cfg", "conda-meta"].iter().any(|it| dir.join(it).exists());
        let mut entries = BTreeMap::new();
        mutirao_os::walk(root, |below, found| {
            let name = below.strip_prefix(own).map_or_else(|_| Path::new("..").join(below), Path::to_owned);
            if name.as_os_str().is_empty() {
                return if found.is_dir() {
                    Ok(true)
                } else {
                    Err(io::Error::other("the job has replaced its directory"))
                };
            }
            let path = root.join(below);
            let is_plain = found.is_dir() || found.is_file() || found.is_symlink();
            let has_state = || self.is_state(&name) || self.state_paths.iter().any(|it| it.starts_with(&name));
            let is_new_dir = found.is_dir() && !self.at_start.0.contains_key(&name);
            let is_rebuilt = is_new_dir && (name.ends_with("__pycache__") || is_environment(&path)) && !has_state();
            let is_listed = is_plain && !is_rebuilt && !self.ignored.contains(&name);
            if is_listed {
                entries.insert(name, ListedEntry::new(path, found));
            }
            Ok(is_listed)
        })?;
        Ok(DirectoryListing(entries))
    }

    /// `mapped` are the inodes of the files that may have been written without a change of their stamps.
    pub(super) fn changes<'a>(&self, now: &'a DirectoryListing, mapped: &HashSet<u64>) -> DirectoryChanges<'a> {
        let mut written = Vec::new();
        let mut replaced: Vec<PathBuf> = Vec::new();
        for (name, entry) in &now.0 {
            // A replaced directory is restored from nothing, so it needs all that it contains.
            let is_in_replaced = replaced.last().is_some_and(|dir| name.starts_with(dir));
            let is_changed = match self.at_start.0.get(name) {
                Some(old) if !is_in_replaced && entry.replaces(old) => {
                    replaced.push(name.clone());
                    true
                }
                Some(old) => is_in_replaced || entry.differs_from(old) || mapped.contains(&entry.stamp.id.1),
                None => true,
            };
            if is_changed || self.restored.contains(name) || self.is_state(name) {
                written.push((name, entry));
            }
        }
        let mut deleted: Vec<PathBuf> = Vec::new();
        for name in self.at_start.0.keys().filter(|name| !now.0.contains_key(*name)) {
            if deleted.last().is_none_or(|dir| !name.starts_with(dir)) {
                deleted.push(name.clone());
            }
        }
        DirectoryChanges { written, replaced, deleted }
    }
}

impl DirectoryListing {
    pub(super) fn is_quiet_for(&self, time: Duration) -> bool {
        self.0.values().all(|entry| super::is_quiet_for(&entry.stamp, time))
    }

    /// The time until every further write is certain to change a stamp.
    pub(super) fn settles_in(&self) -> Duration {
        self.0.values().map(|entry| entry.stamp.settles_in()).max().unwrap_or_default()
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn changes_are_what_a_script_has_done_to_the_directory() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().canonicalize().unwrap().join("files");
        fs::create_dir(&dir).unwrap();
        let run = |line: &str| {
            assert!(crate::child_command("sh").args(["-ec", line]).current_dir(&dir).status().unwrap().success());
        };
        run("mkdir -p gone/a out/sub data; touch same log edited old state earlier out/sub/kept");
        let mut job = JobDirectory {
            dir: dir.clone(),
            state_paths: vec!["state".into()],
            ignored: ["data".into()].into(),
            restored: ["earlier".into()].into(),
            ..JobDirectory::default()
        };
        job.at_start = job.list().unwrap();
        run("echo 1 >> log; echo 1 > e; mv e edited; mv old new; mkdir o empty env __pycache__; rm -r gone
             mv out/sub o; rmdir out; mv o out; touch data/x env/pyvenv.cfg ../beside; mkfifo pipe");
        let now = job.list().unwrap();
        let changes = job.changes(&now, &HashSet::new());
        let written = Vec::from_iter(changes.written.iter().map(|(name, _)| name.to_str().unwrap()));
        assert_eq!(written.join(" "), "../beside earlier edited empty log new out out/sub out/sub/kept state");
        assert_eq!(changes.replaced, ["edited", "out"].map(PathBuf::from));
        assert_eq!(changes.deleted, ["gone", "old"].map(PathBuf::from));
    }
}
