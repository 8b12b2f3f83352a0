//! Stores the input and output files of jobs on a node's disk. Only [`FileStore`] knows where they are, and encrypts
//! them. Its methods block.
//!
//! A *set* is a file set. Its *plain* files are stored under their names. The crate `files` also keeps its *objects*
//! here, which are named by their content.
//!
//! A file is named `files/SET/FOLDER.NAME.part` while it is being written, and ends in `.file` once it is complete and
//! durable. Callers validate the names. Set and folder names contain no dots.
//!
//! With encryption, each of the three names is replaced by a keyed hash, and the real names are stored inside the file;
//! see `encryption::content`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind, Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use mutirao_os::{create_dir, create_scratch_dir, sync_dir};
use mutirao_wire::doctor::DISK_LOW_BYTES;
use mutirao_wire::files::{FolderListing, HOLD, MAX_FILES};
use mutirao_wire::stable_text::format_stable;
use mutirao_wire::terminal::VARIABLES_FILE;
use uuid::Uuid;

use super::disk::if_found;
use super::encryption::content::ContentFile;
use super::shared_sync::SharedSync;
use super::state_dir::{io_error, unreadable};
use super::{Cipher, DataDir, StateError};

/// The Unix epoch as a Windows timestamp, in units of 100 ns since 1601.
const WINDOWS_1970: u64 = 116_444_736_000_000_000;

/// The subdirectory of the state directory that holds job files.
pub const FILES: &str = "files";

/// The directory of the files of running jobs. They are never encrypted, because other programs use them.
pub const WORK: &str = "work";

/// The directory for the results of commands' setups. A worker with encrypted state has none.
pub const SETUPS: &str = "setups";

/// The directory for the files of datasets. A worker with encrypted state has none.
pub const DATASETS: &str = "datasets";

/// An upload is synced after this many bytes, because much unsynced data on the disk can delay syncs of the job log.
const SYNC_EVERY: u64 = 1 << 20;

/// A file set with more files than this gets an in-memory index of its file names, so that a request for one job's
/// files need not scan those of all other jobs.
const INDEX_THRESHOLD: usize = 200;

/// The maximum number of sets that are indexed at a time.
const MAX_INDEXES: usize = 32;

/// The job files in a node's state directory.
pub struct FileStore {
    dir: PathBuf,
    cipher: Cipher,
    /// The size limit for a file.
    pub max_bytes: u64,
    syncs: bool,
    /// The active uploads, each with the number of announced bytes that remain to be written.
    uploads: Mutex<BTreeMap<PathBuf, u64>>,
    /// For each large set's directory, the on-disk `FOLDER.NAME` stems of all files that may exist.
    indexes: Mutex<BTreeMap<PathBuf, BTreeSet<String>>>,
    /// The directory of the set that got the latest file, and its syncs.
    latest_dir: Mutex<(PathBuf, Arc<SharedSync>)>,
}

/// The metadata of a file in a set.
pub struct SetFileInfo {
    pub folder: String,
    pub name: String,
    pub is_complete: bool,
    /// The size of the file's content.
    pub bytes: u64,
    pub written: SystemTime,
}

/// An upload in progress. Dropping it keeps the data received so far.
pub struct FileUpload<'a> {
    store: &'a FileStore,
    syncs: Arc<SharedSync>,
    path: PathBuf,
    file: ContentFile,
    bytes: u64,
    total: Option<u64>,
    /// Whether the maximum file size applies.
    is_limited: bool,
}

impl FileStore {
    /// Creates a store. `dir` is created with the first file. If `syncs`, complete files survive a power failure.
    pub fn new(dir: PathBuf, cipher: Cipher, max_bytes: u64, syncs: bool) -> FileStore {
        FileStore {
            dir,
            cipher,
            max_bytes,
            syncs,
            uploads: Mutex::default(),
            indexes: Mutex::default(),
            latest_dir: Mutex::default(),
        }
    }

    fn uploads(&self) -> MutexGuard<'_, BTreeMap<PathBuf, u64>> {
        self.uploads.lock().expect("no holder of this lock panics")
    }

    fn indexes(&self) -> MutexGuard<'_, BTreeMap<PathBuf, BTreeSet<String>>> {
        self.indexes.lock().expect("no holder of this lock panics")
    }

    /// The syncs of a set's directory. They start afresh if it `is_new`.
    fn syncs_of(&self, dir: &Path, is_new: bool) -> Arc<SharedSync> {
        let mut latest = self.latest_dir.lock().expect("no holder of this lock panics");
        if is_new || latest.0 != dir {
            *latest = (dir.to_owned(), Arc::default());
        }
        Arc::clone(&latest.1)
    }

    /// The on-disk names of a folder's files, as `FOLDER.NAME` without the extension. Some of the files may no longer
    /// exist.
    fn stems(&self, set: &str, folder: &str) -> io::Result<Vec<String>> {
        let dir = self.set_dir(set);
        let prefix = format!("{}.", self.cipher.hash_name(set, folder));
        let select = |all: &BTreeSet<String>| {
            all.range(prefix.clone()..).take_while(|stem| stem.starts_with(&prefix)).cloned().collect()
        };
        // The directory is read under the lock, so that a new index misses no file that is created meanwhile.
        let mut indexes = self.indexes();
        if let Some(index) = indexes.get(&dir) {
            return Ok(select(index));
        }
        let all: BTreeSet<String> = entries(&dir)?.iter().map(|it| format!("{}.{}", it.folder, it.name)).collect();
        let stems = select(&all);
        if all.len() > INDEX_THRESHOLD {
            let smallest = indexes.iter().min_by_key(|(_, index)| index.len()).map(|(dir, _)| dir.clone());
            if let Some(smallest) = smallest.filter(|_| indexes.len() >= MAX_INDEXES) {
                indexes.remove(&smallest);
            }
            indexes.insert(dir, all);
        }
        Ok(stems)
    }

    fn set_dir(&self, set: &str) -> PathBuf {
        self.dir.join(self.cipher.hash_name("", set))
    }

    /// The on-disk `FOLDER.NAME` stem of a file.
    fn stem(&self, set: &str, folder: &str, name: &str) -> String {
        format!("{}.{}", self.cipher.hash_name(set, folder), self.cipher.hash_name(&format!("{set}/{folder}"), name))
    }

    fn path(&self, set: &str, folder: &str, name: &str, is_complete: bool) -> PathBuf {
        let stem = self.stem(set, folder, name);
        self.set_dir(set).join(format!("{stem}.{}", if is_complete { "file" } else { "part" }))
    }

    /// Opens a file. Returns `None` if it does not exist, or is a partial file with an incomplete header.
    fn open(&self, path: &Path, is_complete: bool) -> io::Result<Option<ContentFile>> {
        match ContentFile::open(path, &self.cipher, is_complete) {
            Err(error) if error.kind() == ErrorKind::InvalidData && !is_complete => Ok(None),
            opened => if_found(opened),
        }
    }

    /// Returns the entries of a set's directory that exist, with their real names and sizes.
    fn describe(&self, dir: &Path, entries: Vec<SetDirEntry>) -> io::Result<Vec<(SetDirEntry, u64)>> {
        let mut found = Vec::new();
        for entry in entries {
            if !self.cipher.is_enabled() {
                found.extend(if_found(entry.path.metadata())?.map(|metadata| (entry, metadata.len())));
            } else if let Some(content) = self.open(&entry.path, entry.is_complete)? {
                let mut names = content.name.splitn(3, '/').map(str::to_owned);
                let [set, folder, name] = [(); 3].map(|()| names.next().unwrap_or_default());
                if self.set_dir(&set) != dir {
                    return Err(io::Error::new(
                        ErrorKind::InvalidData,
                        "an upload's directory contains a file that belongs to another upload",
                    ));
                }
                found.push((SetDirEntry { set, folder, name, ..entry }, content.len));
            }
        }
        Ok(found)
    }

    /// Lists the files of one folder. The cost does not depend on the other folders.
    pub fn list(&self, set: &str, folder: &str) -> io::Result<FolderListing> {
        let dir = self.set_dir(set);
        let stems = self.stems(set, folder)?;
        // Check `.part` first, so that a file is not missed if it is completed concurrently.
        let names = stems.iter().flat_map(|stem| [format!("{stem}.part"), format!("{stem}.file")]);
        let candidates = names.filter_map(|name| SetDirEntry::parse(&dir, &name)).collect();
        let mut listing = FolderListing { max_bytes: Some(self.max_bytes), ..FolderListing::default() };
        let mut state = String::new();
        for (SetDirEntry { path, name, is_complete, .. }, bytes) in self.describe(&dir, candidates)? {
            if is_complete && let Some(metadata) = if_found(path.metadata())? {
                let [created, modified] = [metadata.created(), metadata.modified()].map(|time| {
                    let time = time.ok()?.duration_since(std::time::UNIX_EPOCH).ok()?;
                    Some(match cfg!(windows) {
                        true => format_stable(
                            "SystemTime { intervals: % }",
                            &[&(WINDOWS_1970 + (time.as_nanos() / 100) as u64)],
                        ),
                        false => format_stable(
                            "SystemTime { tv_sec: %, tv_nsec: % }",
                            &[&time.as_secs(), &time.subsec_nanos()],
                        ),
                    })
                });
                state += &format_stable("(%, %, %, %)", &[&name, &bytes, &created, &modified]).0;
            }
            if is_complete { &mut listing.files } else { &mut listing.partial }.insert(name, bytes);
        }
        if !state.is_empty() {
            listing.version = Some(Uuid::new_v5(&Uuid::NAMESPACE_URL, state.as_bytes()).simple().to_string());
        }
        Ok(listing)
    }

    /// The files of all folders of a set. Damaged encrypted files are skipped.
    pub fn list_set(&self, set: &str) -> io::Result<Vec<SetFileInfo>> {
        let dir = self.set_dir(set);
        let mut found = Vec::new();
        for entry in entries(&dir)? {
            let path = entry.path.clone();
            match self.describe(&dir, vec![entry]) {
                Err(error) if error.kind() == ErrorKind::InvalidData => log::warn!("{}: {error}", path.display()),
                described => {
                    for (SetDirEntry { folder, name, is_complete, .. }, bytes) in described? {
                        let written = path.metadata().and_then(|it| it.modified()).unwrap_or(SystemTime::UNIX_EPOCH);
                        found.push(SetFileInfo { folder, name, is_complete, bytes, written });
                    }
                }
            }
        }
        Ok(found)
    }

    /// Opens a partially uploaded file.
    pub fn read_part(&self, set: &str, folder: &str, name: &str) -> io::Result<impl Read + Seek + use<>> {
        ContentFile::open(&self.path(set, folder, name, false), &self.cipher, false)
    }

    /// Deletes one file, if it exists.
    pub fn remove_file(&self, set: &str, folder: &str, name: &str, is_complete: bool) -> io::Result<()> {
        if_found(fs::remove_file(self.path(set, folder, name, is_complete)))?;
        let mut indexes = self.indexes();
        if let Some(index) =
            indexes.get_mut(&self.set_dir(set)).filter(|_| !self.path(set, folder, name, !is_complete).exists())
        {
            index.remove(&self.stem(set, folder, name));
        }
        Ok(())
    }

    /// The path of a complete file relative to the state directory, as it appears in a backup.
    pub fn name_in_backup(&self, set: &str, folder: &str, name: &str) -> String {
        format!("{FILES}/{}/{}.file", self.cipher.hash_name("", set), self.stem(set, folder, name))
    }

    /// The bytes that are free for files, minus those reserved by running uploads.
    pub fn available_bytes(&self) -> u64 {
        let reserved = self.uploads().values().sum();
        self.dir.ancestors().find(|dir| dir.exists()).map_or(u64::MAX, |dir| available_bytes(dir, reserved))
    }

    /// Opens a complete file. Damage to an encrypted file is an error of the kind `InvalidData`, here or when it is
    /// read.
    pub fn read(&self, set: &str, folder: &str, name: &str) -> io::Result<impl Read + Seek + use<>> {
        ContentFile::open(&self.path(set, folder, name, true), &self.cipher, true)
    }

    /// Starts an upload, or resumes it at offset `from`. `total` is the final size, if known.
    ///
    /// Fails without side effects with `FileTooLarge`, `StorageFull`, `ResourceBusy` if the file is already being
    /// uploaded, or `InvalidInput` if `from` would leave a gap.
    pub fn write(
        &self,
        set: &str,
        folder: &str,
        name: &str,
        from: u64,
        total: Option<u64>,
    ) -> io::Result<FileUpload<'_>> {
        // Every command has variables, so they are small by a limit of their own, and no limit for files stops them.
        let is_limited = folder != VARIABLES_FILE;
        if is_limited {
            self.check_size(total.unwrap_or(0))?;
        }
        let dir = self.set_dir(set);
        let path = self.path(set, folder, name, false);
        let stem = self.stem(set, folder, name);
        if self.stems(set, folder)?.iter().filter(|other| **other != stem).count() >= MAX_FILES {
            return Err(io::Error::new(ErrorKind::FileTooLarge, format!("a job may have {MAX_FILES} files at most")));
        }
        let received = self.open(&path, false)?.map_or(0, |part| part.len);
        if from > received {
            return Err(io::Error::new(
                ErrorKind::InvalidInput,
                format!("only {received} bytes have arrived; resume the upload from that offset"),
            ));
        }
        let missing = total.unwrap_or(0).saturating_sub(from);
        let mut uploads = self.uploads();
        if uploads.contains_key(&path) {
            return Err(io::Error::new(ErrorKind::ResourceBusy, "another upload of this file is running"));
        }
        // `FileUpload::end` syncs these directories.
        create_scratch_dir(&self.dir)?;
        if is_limited {
            check_space(&self.dir, missing, uploads.values().sum())?;
        }
        let syncs = self.syncs_of(&dir, !dir.exists());
        create_scratch_dir(&dir)?;
        let file = ContentFile::write(&path, &self.cipher, &format!("{set}/{folder}/{name}"), from)?;
        uploads.insert(path.clone(), missing);
        self.indexes().entry(dir).and_modify(|index| _ = index.insert(stem));
        Ok(FileUpload { store: self, syncs, path, file, bytes: from, total, is_limited })
    }

    fn check_size(&self, bytes: u64) -> io::Result<()> {
        let detail = || format!("the file has more than {} bytes, the master's --max-file-bytes", self.max_bytes);
        if bytes > self.max_bytes { Err(io::Error::new(ErrorKind::FileTooLarge, detail())) } else { Ok(()) }
    }

    pub fn has_set(&self, set: &str) -> bool {
        self.set_dir(set).exists()
    }

    /// Sets or clears a file set's *hold*, the marker that keeps it from being deleted while a client is still
    /// submitting jobs. Setting the hold resets the file set's idle time.
    pub fn hold(&self, set: &str, holds: bool) -> io::Result<()> {
        if holds {
            return self.write(set, HOLD, HOLD, 0, None)?.end().map(drop);
        }
        if_found(fs::remove_file(self.path(set, HOLD, HOLD, true))).map(drop)
    }

    pub fn is_held(&self, set: &str) -> bool {
        self.path(set, HOLD, HOLD, true).exists()
    }

    /// The sets in which no upload has started or finished for `time`.
    pub fn idle_sets(&self, time: Duration) -> Vec<String> {
        let age = |entry: &fs::DirEntry| entry.metadata().ok()?.modified().ok()?.elapsed().ok();
        let idle = fs::read_dir(&self.dir).into_iter().flatten().flatten().filter(|entry| age(entry) > Some(time));
        idle.filter_map(|entry| self.set_name_of(&entry.path())).collect()
    }

    /// The name of the file set that is stored in the idle directory `dir`. With encryption, the name is read from one
    /// of its files, and the directory is deleted if crashes have left no readable file.
    fn set_name_of(&self, dir: &Path) -> Option<String> {
        if !self.cipher.is_enabled() {
            return Some(dir.file_name()?.to_str()?.to_owned());
        }
        let files = self.describe(dir, entries(dir).ok()?).ok()?;
        if files.is_empty() {
            let _: io::Result<()> = fs::remove_dir_all(dir);
        }
        files.into_iter().next().map(|(file, _)| file.set)
    }

    /// Deletes a set, if it exists.
    pub fn remove(&self, set: &str) -> io::Result<()> {
        let dir = self.set_dir(set);
        let removed = if_found(fs::remove_dir_all(&dir));
        self.indexes().remove(&dir);
        removed.map(drop)
    }
}

impl FileUpload<'_> {
    /// Appends to the file. An error deletes the file, so that it does not keep the disk full.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.try_append(bytes).inspect_err(|_| drop(fs::remove_file(&self.path)))
    }

    fn try_append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let before = self.bytes;
        self.bytes += bytes.len() as u64;
        if self.is_limited {
            self.store.check_size(self.bytes)?;
        }
        self.file.append(bytes)?;
        if before / SYNC_EVERY == self.bytes / SYNC_EVERY {
            return Ok(());
        }
        match self.total {
            Some(total) => _ = self.store.uploads().insert(self.path.clone(), total.saturating_sub(self.bytes)),
            None => check_space(&self.store.dir, SYNC_EVERY, self.store.uploads().values().sum())?,
        }
        if self.store.syncs { self.file.sync() } else { Ok(()) }
    }

    /// Ends the upload, and marks the file as complete unless it is shorter than the announced size. Returns its size,
    /// and whether it is complete.
    pub fn end(mut self) -> io::Result<(u64, bool)> {
        let is_complete = self.total.is_none_or(|total| self.bytes >= total);
        self.file.finish(is_complete)?;
        if !is_complete {
            return Ok((self.bytes, false));
        }
        if self.store.syncs {
            self.file.sync()?;
        }
        fs::rename(&self.path, self.path.with_extension("file"))?;
        if self.store.syncs {
            // The first time, sync the ancestors too, because the directories of the set and the store may be new.
            let dirs = |is_first| self.path.ancestors().skip(1).take(if is_first { 3 } else { 1 });
            self.syncs.run(|is_first| dirs(is_first).try_for_each(sync_dir))?;
        }
        Ok((self.bytes, true))
    }
}

impl Drop for FileUpload<'_> {
    fn drop(&mut self) {
        // If this fails, the upload just resumes at a slightly earlier offset.
        let _: io::Result<()> = self.file.finish(false);
        self.store.uploads().remove(&self.path);
    }
}

/// A file in the directory of a set.
struct SetDirEntry {
    path: PathBuf,
    set: String,
    folder: String,
    name: String,
    is_complete: bool,
}

impl SetDirEntry {
    /// Parses an on-disk file name in a set's directory. Returns `None` if it is not the name of a stored file.
    fn parse(dir: &Path, stored: &str) -> Option<SetDirEntry> {
        let (folder, rest) = stored.split_once('.')?;
        let (name, state) = rest.rsplit_once('.')?;
        let set = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let path = dir.join(stored);
        Some(SetDirEntry { path, set, folder: folder.to_owned(), name: name.to_owned(), is_complete: state == "file" })
    }
}

/// The files in the directory of a set, with the names that they have on disk.
fn entries(dir: &Path) -> io::Result<Vec<SetDirEntry>> {
    let mut found = Vec::new();
    for entry in if_found(fs::read_dir(dir))?.into_iter().flatten() {
        found.extend(SetDirEntry::parse(dir, &entry?.file_name().to_string_lossy()));
    }
    Ok(found)
}

/// Copies all files, including partial ones, to another state directory.
pub(super) fn convert(from: &DataDir, to: &DataDir) -> Result<(), StateError> {
    let [from, to] = [from, to].map(|dir| FileStore::new(dir.join(FILES), dir.cipher.clone(), u64::MAX, true));
    let sets = fs::read_dir(&from.dir).and_then(|sets| sets.map(|set| Ok(set?.path())).collect::<io::Result<Vec<_>>>());
    let mut buffer = vec![0; 1 << 18];
    for dir in sets.map_err(unreadable(&from.dir))?.iter().filter(|dir| dir.is_dir()) {
        let files = entries(dir).and_then(|entries| from.describe(dir, entries)).map_err(unreadable(dir))?;
        for (SetDirEntry { path, set, folder, name, is_complete }, _) in files {
            let mut source = ContentFile::open(&path, &from.cipher, is_complete).map_err(unreadable(&path))?;
            let dir = to.set_dir(&set);
            let target = to.path(&set, &folder, &name, is_complete);
            let copy = create_dir(&dir)
                .and_then(|()| ContentFile::write(&target, &to.cipher, &format!("{set}/{folder}/{name}"), 0));
            let mut copy = copy.map_err(io_error("write", &target))?;
            while let count @ 1.. = source.read(&mut buffer).map_err(unreadable(&path))? {
                copy.append(&buffer[..count]).map_err(io_error("write", &target))?;
            }
            let stored = copy.finish(is_complete).and_then(|()| copy.sync()).and_then(|()| sync_dir(&dir));
            stored.map_err(io_error("write", &target))?;
        }
    }
    Ok(())
}

fn available_bytes(dir: &Path, reserved: u64) -> u64 {
    free_bytes(dir).unwrap_or(u64::MAX).saturating_sub(DISK_LOW_BYTES).saturating_sub(reserved)
}

/// Fails with `StorageFull` unless the disk of `dir` can take `bytes` in addition to the `reserved` bytes.
fn check_space(dir: &Path, bytes: u64, reserved: u64) -> io::Result<()> {
    let available = available_bytes(dir, reserved);
    let detail = || format!("the disk has no room: {bytes} bytes are needed, and {available} are free for files");
    if bytes > available { Err(io::Error::new(ErrorKind::StorageFull, detail())) } else { Ok(()) }
}

#[cfg(unix)]
pub(super) fn free_bytes(dir: &Path) -> Option<u64> {
    mutirao_os::disk_space(dir).map(|(free, _)| free)
}

#[cfg(not(unix))]
pub(super) fn free_bytes(dir: &Path) -> Option<u64> {
    let disks = sysinfo::Disks::new_with_refreshed_list().ok()?;
    let dir = std::path::absolute(dir).ok()?;
    let around = disks.iter().filter(|disk| dir.starts_with(disk.mount_point()));
    around.max_by_key(|disk| disk.mount_point()).map(sysinfo::Disk::available_space)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(store: &FileStore, folder: &str, name: &str, content: &str) {
        let mut upload = store.write("set", folder, name, 0, None).unwrap();
        upload.append(content.as_bytes()).unwrap();
        upload.end().unwrap();
    }

    #[test]
    fn a_large_set_lists_each_folder_alone_and_has_a_new_version_when_it_is_made_again() {
        for cipher in [Cipher::default(), Cipher::temporary()] {
            let dir = tempfile::tempdir().unwrap();
            let store = FileStore::new(dir.path().join(FILES), cipher, 100, false);
            put(&store, "in", "a.b", "one");
            let version = store.list("set", "in").unwrap().version;
            (0..INDEX_THRESHOLD + 9).for_each(|job| put(&store, &format!("in{job}"), "out", "x"));
            put(&store, "in2", "late", "xy");
            assert_eq!(store.indexes().len(), 1);
            assert_eq!(store.list("set", "in2").unwrap().files, [("late".into(), 2), ("out".into(), 1)].into());
            assert!(version.is_some() && store.list("set", "in").unwrap().version == version);

            let written = store.path("set", "in", "a.b", true).metadata().unwrap().modified().unwrap();
            store.remove("set").unwrap();
            assert!(store.indexes().is_empty() && store.list("set", "in2").unwrap().files.is_empty());
            // File system timestamps have a coarse resolution.
            while store.path("set", "in", "a.b", true).metadata().map_or(true, |it| it.modified().unwrap() == written) {
                put(&store, "in", "a.b", "two");
            }
            assert_ne!(store.list("set", "in").unwrap().version, version);
        }
    }
}
