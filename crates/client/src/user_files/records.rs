//! Decides which directory a command runs in, and so which records are its own: the undo logs, and those of saved
//! outputs, merges and edits.
//!
//! A directory is known by its inode and creation time, which a rename keeps and a copy does not. When it turns up
//! under a new path, the paths in its records are rewritten once. Without a creation time, an inode could be a reused
//! one, so the directory is known only by its path. So is one whose records release 0.6.0 wrote, until its next
//! command. If the state directory is itself a copy, as in a home that was restored from a backup, the recorded ids are
//! those of the originals, so each directory gets the records of its path.
//!
//! The known directories are JSON lines in the file `directories` of the state directory.
//!
//! A marker file would be copied with the project. Because the records are rewritten, their readers need no notion of a
//! rename.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use mutirao_os::{CommitMode, FileStamp, replace_private, state_directory};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::log::UndoLog;
use super::{links, locked};
use crate::json_lines::{self, Journal, StoredPath};

/// What tells a directory from its copies. The device number is left out, because a restart may change it.
#[derive(Clone, Copy, Deserialize, PartialEq, Serialize)]
struct DirectoryId {
    inode: u64,
    /// The creation time, in Unix nanoseconds.
    created: i64,
}

/// A line of `directories`. The last one with a name applies.
#[derive(Clone, Deserialize, Serialize)]
struct KnownDirectory {
    /// The file name of the directory's records.
    name: String,
    path: StoredPath,
    id: DirectoryId,
    /// The id of the state directory when this line was written.
    state: Option<DirectoryId>,
}

/// The old and the new path of a directory.
pub(crate) struct DirectoryMove<'a> {
    from: &'a Path,
    to: &'a Path,
}

/// The directories that this process has looked up.
static FOUND: Mutex<Vec<KnownDirectory>> = Mutex::new(Vec::new());

/// The file name of the records of this canonical directory. Brings them up to date if it was renamed, or if one of its
/// ancestors was.
pub(crate) fn name_of(directory: &Path) -> String {
    let Some(id) = DirectoryId::at(directory) else { return json_lines::name_for(directory) };
    let mut found = locked(&FOUND);
    if let Some(known) = found.iter().find(|known| *known.path == *directory && known.id == id) {
        return known.name.clone();
    }
    let mut registry = Registry::open();
    let name = registry.find_with_ancestors(directory).unwrap_or_else(|| registry.add(directory, id));
    found.push(registry.line(&name, directory, id));
    name
}

/// Brings the records of this canonical directory and its ancestors up to date, if they have any.
pub(super) fn follow_renames(directory: &Path) {
    static CHECKED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    let mut checked = locked(&CHECKED);
    if checked.insert(directory.to_owned()) {
        Registry::open().find_with_ancestors(directory);
    }
}

/// The path of the journal of this canonical directory. Its other records in `saved/` add an extension.
pub(crate) fn journal_of(directory: &Path) -> io::Result<PathBuf> {
    journal_named(&name_of(directory))
}

fn journal_named(name: &str) -> io::Result<PathBuf> {
    Ok(state_directory().map_err(io::Error::other)?.join("saved").join(name))
}

impl DirectoryId {
    fn at(path: &Path) -> Option<DirectoryId> {
        // With musl, the standard library does not ask for the creation time.
        #[cfg(target_os = "linux")]
        let created = {
            use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
            let found = statx(CWD, path, AtFlags::empty(), StatxFlags::BTIME).ok()?;
            let time = (found.stx_mask & StatxFlags::BTIME.bits() != 0).then_some(found.stx_btime)?;
            time.tv_sec.saturating_mul(1_000_000_000).saturating_add(time.tv_nsec.into())
        };
        #[cfg(not(target_os = "linux"))]
        let created = mutirao_os::nanoseconds_of(path.metadata().ok()?.created().ok()?);
        (created != 0).then_some(DirectoryId { inode: FileStamp::at(path).ok()?.id.1, created })
    }

    /// Whether the directory at `path`, which had this id, is still the one that now has the id `now`.
    fn has_become(self, now: DirectoryId, _path: &Path) -> bool {
        // In a container, the first change to a directory of the image gives it a new creation time.
        #[cfg(target_os = "linux")]
        if self.inode == now.inode && rustix::fs::statfs(_path).is_ok_and(|disk| disk.f_type == 0x794c_7630) {
            return true;
        }
        // FAT, whose times are multiples of 10 ms, numbers its inodes anew at each mount.
        self.created == now.created && (self.inode == now.inode || now.created % 10_000_000 == 0)
    }
}

/// The known directories by name. Other commands wait while it is open.
struct Registry {
    /// `None` if the state directory cannot be written.
    file: Option<(Journal, PathBuf)>,
    known: BTreeMap<String, KnownDirectory>,
    /// The state directory and its id.
    state: Option<(PathBuf, DirectoryId)>,
}

impl Registry {
    fn open() -> Registry {
        let path = state_directory().ok().map(|state| state.join("directories"));
        let file = path.clone().and_then(|path| Some((Journal::open(&path).ok()?, path)));
        let known = match &file {
            Some((Journal(file), _)) => {
                let _: io::Result<()> = file.lock();
                read(file)
            }
            None => path.and_then(|path| File::open(path).ok()).map(|file| read(&file)).unwrap_or_default(),
        };
        let state = state_directory().ok().and_then(|path| DirectoryId::at(&path).map(|id| (path, id)));
        Registry { file, known, state }
    }

    fn line(&self, name: &str, path: &Path, id: DirectoryId) -> KnownDirectory {
        KnownDirectory { name: name.to_owned(), path: path.into(), id, state: self.state.as_ref().map(|(_, id)| *id) }
    }

    /// Whether this line was written in a state directory of which the present one is a copy.
    fn is_copied(&self, known: &KnownDirectory) -> bool {
        known.state.zip(self.state.as_ref()).is_some_and(|(then, (path, now))| !then.has_become(*now, path))
    }

    fn find_with_ancestors(&mut self, path: &Path) -> Option<String> {
        for ancestor in path.ancestors().skip(1) {
            self.find(ancestor);
        }
        self.find(path)
    }

    /// The name of the known directory that is now at this path.
    fn find(&mut self, path: &Path) -> Option<String> {
        let id = DirectoryId::at(path)?;
        let is_here = |known: &&KnownDirectory| *known.path == *path && known.id.has_become(id, path);
        // A bind mount or a snapshot shows the id at a second path, while the directory is still at the first.
        let was_moved = |known: &&KnownDirectory| known.id == id && !is_at(id, &known.path);
        let same = self.known.values().find(is_here).or_else(|| self.known.values().find(was_moved));
        let latest_here = self.known.values().filter(|known| *known.path == *path).max_by_key(|known| known.id.created);
        let known = same.or(latest_here.filter(|known| self.is_copied(known)))?.clone();
        let name = known.name.clone();
        let step = DirectoryMove { from: &known.path, to: path };
        if step.from == step.to {
            if known.id != id || self.is_copied(&known) {
                self.store(self.line(&name, path, id));
            }
        } else if step.rewrite_records(&name).is_ok() {
            self.store(self.line(&name, path, id));
            let below = self.known.values().filter(|other| other.name != name && other.path.starts_with(step.from));
            for inner in Vec::from_iter(below.map(|other| step.apply(&other.path))) {
                self.find(&inner);
            }
        }
        Some(name)
    }

    /// Adds a directory, and returns its name. The first one at a path gets the name that release 0.6.0 uses.
    fn add(&mut self, path: &Path, id: DirectoryId) -> String {
        let mut name = json_lines::name_for(path);
        if self.known.contains_key(&name) {
            name = json_lines::name_for(&path.join(format!("{}-{}", id.inode, id.created)));
        }
        self.store(self.line(&name, path, id));
        name
    }

    fn store(&mut self, directory: KnownDirectory) {
        if let Some((file, path)) = &mut self.file {
            let has_records = |name| journal_named(name).is_ok_and(|journal| journal.exists());
            let live = self.known.values().filter(|known| has_records(&known.name) || is_at(known.id, &known.path));
            unlock_on_windows(file);
            // After a failure, the next command finds the same name, and tries again.
            let _: io::Result<()> =
                file.append_compacting(path, &directory, |_| json_lines::lines(live.chain([&directory])));
            unlock_on_windows(file);
            let _: io::Result<()> = file.0.lock();
        }
        self.known.insert(directory.name.clone(), directory);
    }
}

/// Releases a lock before it is taken again. Windows would wait for it, even if the same handle holds it.
fn unlock_on_windows(journal: &Journal) {
    if cfg!(windows) {
        let _: io::Result<()> = journal.0.unlock();
    }
}

/// Whether this is the canonical path of the directory with this id.
fn is_at(id: DirectoryId, path: &Path) -> bool {
    DirectoryId::at(path) == Some(id) && super::canonical(path) == path
}

fn read(file: &File) -> BTreeMap<String, KnownDirectory> {
    json_lines::read::<KnownDirectory>(file).map_while(Result::ok).map(|known| (known.name.clone(), known)).collect()
}

impl DirectoryMove<'_> {
    /// The path that a file has after the move.
    pub(crate) fn apply(&self, path: &Path) -> PathBuf {
        path.strip_prefix(self.from).map_or_else(|_| path.to_owned(), |rest| self.to.iter().chain(rest).collect())
    }

    /// Fails with `WouldBlock` while a command that started before the move is still writing the records.
    fn rewrite_records(&self, name: &str) -> io::Result<()> {
        links::add_moved(self)?;
        let logs = UndoLog::named(name, self.to);
        // Locks are not kept, because there may be thousands of logs.
        logs.iter().try_for_each(|log| log.lock().map(drop))?;
        let journal = journal_named(name)?;
        self.rewrite(&journal, &|line| crate::files::journal::move_digest(line, self))?;
        for edits in fs::read_dir(journal.with_extension("edits")).into_iter().flatten() {
            self.rewrite(&edits?.path(), &|_| {})?;
        }
        logs.iter().try_for_each(|log| self.rewrite(&log.file()?.path, &|_| {}))
    }

    /// Replaces the paths in a file of JSON lines, after `prepare` has seen each line. The file keeps its age.
    fn rewrite(&self, path: &Path, prepare: &dyn Fn(&mut Value)) -> io::Result<()> {
        let (Ok(file), Some(dir)) = (File::open(path), path.parent()) else { return Ok(()) };
        let modified = FileStamp::of(&file.metadata()?).modified;
        let mut lines = json_lines::read(file).collect::<io::Result<Vec<Value>>>()?;
        for line in &mut lines {
            prepare(line);
            self.replace_paths(line);
        }
        replace_private(dir, path, &json_lines::lines(lines.iter())?, CommitMode::UNSYNCED)?;
        File::options().write(true).open(path)?.set_modified(modified)
    }

    fn replace_paths(&self, value: &mut Value) {
        match value {
            Value::String(text) if Path::new(text).starts_with(self.from) => {
                *value = json!(StoredPath(self.apply(Path::new(text))));
            }
            Value::Array(items) => items.iter_mut().for_each(|item| self.replace_paths(item)),
            Value::Object(_) => match OsString::deserialize(&*value) {
                Ok(path) => *value = json!(self.apply(path.as_ref()).into_os_string()),
                Err(_) => value.as_object_mut().into_iter().flatten().for_each(|(_, field)| self.replace_paths(field)),
            },
            _ => {}
        }
    }
}
