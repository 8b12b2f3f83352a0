//! The files of jobs on a master. Only [`FileStore`] knows how they are stored. Its methods block.
//!
//! A file is `files/SET/FOLDER.NAME.part` while it grows, and ends with `.file` once it is complete and durable. Callers
//! check the names; those of sets and folders have no dot.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use super::disk::{create_dir, if_found, sync_dir};
use crate::wire::files::{Listing, MAX_FILES};

/// Files leave this much of the disk to the logs of the node.
const KEPT_FREE: u64 = 128 << 20;

/// An upload is synced after this many bytes, because the sync of the job log may have to wait for them.
const SYNC_EVERY: u64 = 1 << 20;

/// The stored files.
pub(crate) struct FileStore {
    dir: PathBuf,
    /// The size of the largest file.
    pub(crate) max_bytes: u64,
    syncs: bool,
    /// The running uploads, each with the bytes that it has announced and not written yet.
    uploads: Mutex<BTreeMap<PathBuf, u64>>,
}

/// A file that is being written. Dropping it keeps what has arrived.
pub(crate) struct Upload<'a> {
    store: &'a FileStore,
    path: PathBuf,
    file: File,
    bytes: u64,
    total: Option<u64>,
}

impl FileStore {
    /// `dir` is created with the first file. `syncs`: whether complete files must survive a power cut.
    pub(crate) fn new(dir: PathBuf, max_bytes: u64, syncs: bool) -> FileStore {
        FileStore { dir, max_bytes, syncs, uploads: Mutex::default() }
    }

    fn uploads(&self) -> MutexGuard<'_, BTreeMap<PathBuf, u64>> {
        self.uploads.lock().expect("no holder of this lock panics")
    }

    /// The folders of a set that have files.
    pub(crate) fn list(&self, set: &str) -> io::Result<BTreeMap<String, Listing>> {
        let mut folders = BTreeMap::<String, Listing>::new();
        for entry in if_found(fs::read_dir(self.dir.join(set)))?.into_iter().flatten() {
            let entry = entry?;
            if let Some((folder, rest)) = entry.file_name().to_string_lossy().split_once('.')
                && let Some((name, state)) = rest.rsplit_once('.')
                && let Some(metadata) = if_found(entry.metadata())?
            {
                let listing = folders.entry(folder.to_owned()).or_default();
                let names = if state == "file" { &mut listing.files } else { &mut listing.partial };
                names.insert(name.to_owned(), metadata.len());
            }
        }
        Ok(folders)
    }

    /// Opens a complete file.
    pub(crate) fn read(&self, set: &str, folder: &str, name: &str) -> io::Result<impl Read + Seek + use<>> {
        File::open(self.dir.join(set).join(format!("{folder}.{name}.file")))
    }

    /// Begins a file, or continues it at byte `from`. `total`: its final size, if that is known.
    ///
    /// The kinds of refusals are `FileTooLarge`, `StorageFull`, `ResourceBusy` during another upload of the file, and
    /// `InvalidInput` if `from` would leave a gap. They change nothing.
    pub(crate) fn write(
        &self,
        set: &str,
        folder: &str,
        name: &str,
        from: u64,
        total: Option<u64>,
    ) -> io::Result<Upload<'_>> {
        self.check_size(total.unwrap_or(0))?;
        let Listing { mut files, mut partial } = self.list(set)?.remove(folder).unwrap_or_default();
        let has = partial.remove(name).unwrap_or(0);
        files.remove(name);
        if files.len() + partial.len() >= MAX_FILES {
            return Err(io::Error::new(ErrorKind::FileTooLarge, format!("a job may have {MAX_FILES} files at most")));
        }
        if from > has {
            return Err(io::Error::new(
                ErrorKind::InvalidInput,
                format!("only {has} bytes have arrived; continue there"),
            ));
        }
        let (dir, missing) = (self.dir.join(set), total.unwrap_or(0).saturating_sub(from));
        let path = dir.join(format!("{folder}.{name}.part"));
        let mut uploads = self.uploads();
        if uploads.contains_key(&path) {
            return Err(io::Error::new(ErrorKind::ResourceBusy, "another upload of this file is running"));
        }
        create_dir(&self.dir)?;
        check_room(&self.dir, missing, uploads.values().sum())?;
        create_dir(&dir)?;
        let mut file = File::options().create(true).write(true).truncate(false).open(&path)?;
        if from < has {
            file.set_len(from)?;
        }
        file.seek(SeekFrom::Start(from))?;
        uploads.insert(path.clone(), missing);
        Ok(Upload { store: self, path, file, bytes: from, total })
    }

    fn check_size(&self, bytes: u64) -> io::Result<()> {
        let detail = || format!("the file has more than {} bytes, the master's --max-file-bytes", self.max_bytes);
        if bytes > self.max_bytes { Err(io::Error::new(ErrorKind::FileTooLarge, detail())) } else { Ok(()) }
    }

    pub(crate) fn has(&self, set: &str) -> bool {
        self.dir.join(set).exists()
    }

    /// The sets in which no upload has begun or ended for this long.
    pub(crate) fn idle_sets(&self, time: Duration) -> Vec<String> {
        let age = |entry: &fs::DirEntry| entry.metadata().ok()?.modified().ok()?.elapsed().ok();
        let idle = fs::read_dir(&self.dir).into_iter().flatten().flatten().filter(|entry| age(entry) > Some(time));
        idle.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }

    /// Deletes a set, if it exists.
    pub(crate) fn remove(&self, set: &str) -> io::Result<()> {
        if_found(fs::remove_dir_all(self.dir.join(set))).map(drop)
    }
}

impl Upload<'_> {
    /// Adds bytes. After an error the file is gone, so that it does not keep the disk full.
    pub(crate) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.try_append(bytes).inspect_err(|_| drop(fs::remove_file(&self.path)))
    }

    fn try_append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let before = self.bytes;
        self.bytes += bytes.len() as u64;
        self.store.check_size(self.bytes)?;
        self.file.write_all(bytes)?;
        if before / SYNC_EVERY == self.bytes / SYNC_EVERY {
            return Ok(());
        }
        match self.total {
            Some(total) => _ = self.store.uploads().insert(self.path.clone(), total.saturating_sub(self.bytes)),
            None => check_room(&self.store.dir, SYNC_EVERY, self.store.uploads().values().sum())?,
        }
        if self.store.syncs { self.file.sync_data() } else { Ok(()) }
    }

    /// Completes the file, unless announced bytes are missing. Returns its size, and whether it is complete.
    pub(crate) fn end(self) -> io::Result<(u64, bool)> {
        if self.total.is_some_and(|total| self.bytes < total) {
            return Ok((self.bytes, false));
        }
        if self.store.syncs {
            self.file.sync_data()?;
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
        self.store.uploads().remove(&self.path);
    }
}

/// Fails with `StorageFull` unless the disk of `dir` can take `bytes` beside those that are `promised` to others.
pub(crate) fn check_room(dir: &Path, bytes: u64, promised: u64) -> io::Result<()> {
    let room = free_bytes(dir).unwrap_or(u64::MAX).saturating_sub(KEPT_FREE).saturating_sub(promised);
    let detail = || format!("the disk has no room: {bytes} bytes are needed, and {room} are free for files");
    if bytes > room { Err(io::Error::new(ErrorKind::StorageFull, detail())) } else { Ok(()) }
}

#[cfg(unix)]
fn free_bytes(dir: &Path) -> Option<u64> {
    rustix::fs::statvfs(dir).ok().map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}

#[cfg(not(unix))]
fn free_bytes(dir: &Path) -> Option<u64> {
    let (disks, dir) = (sysinfo::Disks::new_with_refreshed_list(), std::path::absolute(dir).ok()?);
    let around = disks.iter().filter(|disk| dir.starts_with(disk.mount_point()));
    around.max_by_key(|disk| disk.mount_point()).map(sysinfo::Disk::available_space)
}
