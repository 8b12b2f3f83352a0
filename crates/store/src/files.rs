//! The files of jobs on a master. Only [`FileStore`] knows how they are stored. Its methods block.
//!
//! A file is `files/SET/FOLDER.NAME.part` while it grows, and ends with `.file` once it is complete and durable. Callers
//! check the names; those of sets and folders have no dot.
//!
//! With a key, each of the three names is replaced by a keyed hash, and the real ones are in the file; see `seal::content`.

use std::fs;
use std::io::{self, ErrorKind, Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::files::{Listing, MAX_FILES};

use super::disk::{create_dir, create_scratch_dir, if_found, sync_dir};
use super::seal::content::Content;
use super::state_dir::{io_error, unreadable};
use super::{Dir, Seal, StateError};

/// The directory of the files in the state directory.
pub const FILES: &str = "files";

/// The directory of the files of running jobs. They are never sealed, because other programs use them.
pub const WORK: &str = "work";

/// Files leave this much of the disk to the logs of the node.
const KEPT_FREE: u64 = 128 << 20;

/// An upload is synced after this many bytes, because the sync of the job log may have to wait for them.
const SYNC_EVERY: u64 = 1 << 20;

/// The stored files.
pub struct FileStore {
    dir: PathBuf,
    seal: Seal,
    /// The size of the largest file.
    pub max_bytes: u64,
    syncs: bool,
    /// The running uploads, each with the bytes that it has announced and not written yet.
    uploads: Mutex<SortedMap<PathBuf, u64>>,
}

/// A file that is being written. Dropping it keeps what has arrived.
pub struct Upload<'a> {
    store: &'a FileStore,
    path: PathBuf,
    file: Content,
    bytes: u64,
    total: Option<u64>,
}

impl FileStore {
    /// `dir` is created with the first file. `syncs`: whether complete files must survive a power cut.
    pub fn new(dir: PathBuf, seal: Seal, max_bytes: u64, syncs: bool) -> FileStore {
        FileStore { dir, seal, max_bytes, syncs, uploads: Mutex::default() }
    }

    fn uploads(&self) -> MutexGuard<'_, SortedMap<PathBuf, u64>> {
        self.uploads.lock().expect("no holder of this lock panics")
    }

    fn set_dir(&self, set: &str) -> PathBuf {
        self.dir.join(self.seal.name("", set))
    }

    /// The names of a folder and a file on disk.
    fn stored_names(&self, set: &str, folder: &str, name: &str) -> (String, String) {
        (self.seal.name(set, folder), self.seal.name(&format!("{set}/{folder}"), name))
    }

    fn path(&self, set: &str, folder: &str, name: &str, is_complete: bool) -> PathBuf {
        let (folder, name) = self.stored_names(set, folder, name);
        self.set_dir(set).join(format!("{folder}.{name}.{}", if is_complete { "file" } else { "part" }))
    }

    /// `None` if the file is gone, or is a part whose header is not written completely.
    fn open(&self, path: &Path, is_complete: bool) -> io::Result<Option<Content>> {
        match Content::open(path, &self.seal, is_complete) {
            Err(error) if error.kind() == ErrorKind::InvalidData && !is_complete => Ok(None),
            opened => if_found(opened),
        }
    }

    /// The files in the directory of a set, with their real names and sizes.
    fn describe(&self, dir: &Path) -> io::Result<Vec<(Entry, u64)>> {
        let mut found = Vec::new();
        for entry in entries(dir)? {
            if !self.seal.is_on() {
                found.extend(if_found(entry.path.metadata())?.map(|metadata| (entry, metadata.len())));
            } else if let Some(content) = self.open(&entry.path, entry.is_complete)? {
                let mut names = content.name.splitn(3, '/').map(str::to_owned);
                let [set, folder, name] = [(); 3].map(|()| names.next().unwrap_or_default());
                if self.set_dir(&set) != dir {
                    return Err(io::Error::new(ErrorKind::InvalidData, "it holds a file of another set"));
                }
                found.push((Entry { set, folder, name, ..entry }, content.len));
            }
        }
        Ok(found)
    }

    /// The folders of a set that have files.
    pub fn list(&self, set: &str) -> io::Result<SortedMap<String, Listing>> {
        let mut folders = SortedMap::<String, Listing>::new();
        for (Entry { folder, name, is_complete, .. }, bytes) in self.describe(&self.set_dir(set))? {
            let listing = folders.entry(folder).or_default();
            if is_complete { &mut listing.files } else { &mut listing.partial }.insert(name, bytes);
        }
        Ok(folders)
    }

    /// Opens a complete file. Damage to a sealed one is an error of the kind `InvalidData`, here or when it is read.
    pub fn read(&self, set: &str, folder: &str, name: &str) -> io::Result<impl Read + Seek + use<>> {
        Content::open(&self.path(set, folder, name, true), &self.seal, true)
    }

    /// Begins a file, or continues it at byte `from`. `total`: its final size, if that is known.
    ///
    /// The kinds of refusals are `FileTooLarge`, `StorageFull`, `ResourceBusy` during another upload of the file, and
    /// `InvalidInput` if `from` would leave a gap. They change nothing.
    pub fn write(&self, set: &str, folder: &str, name: &str, from: u64, total: Option<u64>) -> io::Result<Upload<'_>> {
        self.check_size(total.unwrap_or(0))?;
        let (dir, path) = (self.set_dir(set), self.path(set, folder, name, false));
        let (own_folder, own_name) = self.stored_names(set, folder, name);
        if entries(&dir)?.iter().filter(|it| it.folder == own_folder && it.name != own_name).count() >= MAX_FILES {
            return Err(io::Error::new(ErrorKind::FileTooLarge, format!("a job may have {MAX_FILES} files at most")));
        }
        let has = self.open(&path, false)?.map_or(0, |part| part.len);
        if from > has {
            return Err(io::Error::new(
                ErrorKind::InvalidInput,
                format!("only {has} bytes have arrived; continue there"),
            ));
        }
        let missing = total.unwrap_or(0).saturating_sub(from);
        let mut uploads = self.uploads();
        if uploads.contains_key(&path) {
            return Err(io::Error::new(ErrorKind::ResourceBusy, "another upload of this file is running"));
        }
        // Upload::end syncs these directories.
        create_scratch_dir(&self.dir)?;
        check_room(&self.dir, missing, uploads.values().sum())?;
        create_scratch_dir(&dir)?;
        let file = Content::write(&path, &self.seal, &format!("{set}/{folder}/{name}"), from)?;
        uploads.insert(path.clone(), missing);
        Ok(Upload { store: self, path, file, bytes: from, total })
    }

    fn check_size(&self, bytes: u64) -> io::Result<()> {
        let detail = || format!("the file has more than {} bytes, the master's --max-file-bytes", self.max_bytes);
        if bytes > self.max_bytes { Err(io::Error::new(ErrorKind::FileTooLarge, detail())) } else { Ok(()) }
    }

    pub fn has(&self, set: &str) -> bool {
        self.set_dir(set).exists()
    }

    /// The sets in which no upload has begun or ended for this long.
    pub fn idle_sets(&self, time: Duration) -> Vec<String> {
        let age = |entry: &fs::DirEntry| entry.metadata().ok()?.modified().ok()?.elapsed().ok();
        let idle = fs::read_dir(&self.dir).into_iter().flatten().flatten().filter(|entry| age(entry) > Some(time));
        idle.filter_map(|entry| self.set_in(&entry.path())).collect()
    }

    /// The set that an idle directory holds. A sealed one is deleted if crashes have left nothing in it that says so.
    fn set_in(&self, dir: &Path) -> Option<String> {
        if !self.seal.is_on() {
            return Some(dir.file_name()?.to_str()?.to_owned());
        }
        let files = self.describe(dir).ok()?;
        if files.is_empty() {
            let _: io::Result<()> = fs::remove_dir_all(dir);
        }
        files.into_iter().next().map(|(file, _)| file.set)
    }

    /// Deletes a set, if it exists.
    pub fn remove(&self, set: &str) -> io::Result<()> {
        if_found(fs::remove_dir_all(self.set_dir(set))).map(drop)
    }
}

impl Upload<'_> {
    /// Adds bytes. After an error the file is gone, so that it does not keep the disk full.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.try_append(bytes).inspect_err(|_| drop(fs::remove_file(&self.path)))
    }

    fn try_append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let before = self.bytes;
        self.bytes += bytes.len() as u64;
        self.store.check_size(self.bytes)?;
        self.file.append(bytes)?;
        if before / SYNC_EVERY == self.bytes / SYNC_EVERY {
            return Ok(());
        }
        match self.total {
            Some(total) => _ = self.store.uploads().insert(self.path.clone(), total.saturating_sub(self.bytes)),
            None => check_room(&self.store.dir, SYNC_EVERY, self.store.uploads().values().sum())?,
        }
        if self.store.syncs { self.file.sync() } else { Ok(()) }
    }

    /// Completes the file, unless announced bytes are missing. Returns its size, and whether it is complete.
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
            // The set and the store itself may be new.
            self.path.ancestors().skip(1).take(3).try_for_each(sync_dir)?;
        }
        Ok((self.bytes, true))
    }
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        // After an error the upload is resumed a little earlier.
        let _: io::Result<()> = self.file.finish(false);
        self.store.uploads().remove(&self.path);
    }
}

/// A file in the directory of a set.
struct Entry {
    path: PathBuf,
    set: String,
    folder: String,
    name: String,
    is_complete: bool,
}

/// The files in the directory of a set, with the names that they have on disk.
fn entries(dir: &Path) -> io::Result<Vec<Entry>> {
    let (set, mut found) = (dir.file_name().unwrap_or_default().to_string_lossy(), Vec::new());
    for entry in if_found(fs::read_dir(dir))?.into_iter().flatten() {
        let entry = entry?;
        if let Some((folder, rest)) = entry.file_name().to_string_lossy().split_once('.')
            && let Some((name, state)) = rest.rsplit_once('.')
        {
            let [set, folder, name] = [&set, folder, name].map(str::to_owned);
            found.push(Entry { path: entry.path(), set, folder, name, is_complete: state == "file" });
        }
    }
    Ok(found)
}

/// Copies all files to another state directory, also those that are not complete.
pub(super) fn convert(from: &Dir, to: &Dir) -> Result<(), StateError> {
    let [from, to] = [from, to].map(|dir| FileStore::new(dir.join(FILES), dir.seal.clone(), u64::MAX, true));
    let sets = fs::read_dir(&from.dir).and_then(|sets| sets.map(|set| Ok(set?.path())).collect::<io::Result<Vec<_>>>());
    let mut buffer = vec![0; 1 << 18];
    for dir in sets.map_err(unreadable(&from.dir))?.iter().filter(|dir| dir.is_dir()) {
        for (Entry { path, set, folder, name, is_complete }, _) in from.describe(dir).map_err(unreadable(dir))? {
            let mut source = Content::open(&path, &from.seal, is_complete).map_err(unreadable(&path))?;
            let (dir, target) = (to.set_dir(&set), to.path(&set, &folder, &name, is_complete));
            let copy =
                create_dir(&dir).and_then(|()| Content::write(&target, &to.seal, &format!("{set}/{folder}/{name}"), 0));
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

/// Fails with `StorageFull` unless the disk of `dir` can take `bytes` beside those that are `promised` to others.
pub fn check_room(dir: &Path, bytes: u64, promised: u64) -> io::Result<()> {
    let room = free_bytes(dir).unwrap_or(u64::MAX).saturating_sub(KEPT_FREE).saturating_sub(promised);
    let detail = || format!("the disk has no room: {bytes} bytes are needed, and {room} are free for files");
    if bytes > room { Err(io::Error::new(ErrorKind::StorageFull, detail())) } else { Ok(()) }
}

#[cfg(unix)]
pub(super) fn free_bytes(dir: &Path) -> Option<u64> {
    rustix::fs::statvfs(dir).ok().map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}

#[cfg(not(unix))]
pub(super) fn free_bytes(dir: &Path) -> Option<u64> {
    let (disks, dir) = (sysinfo::Disks::new_with_refreshed_list(), std::path::absolute(dir).ok()?);
    let around = disks.iter().filter(|disk| dir.starts_with(disk.mount_point()));
    around.max_by_key(|disk| disk.mount_point()).map(sysinfo::Disk::available_space)
}
