//! The in-memory index of a store, which maps objects and folder records to the files that contain them.
//!
//! A *pack* is a file that holds many small objects. It consists of its objects' data, a [`FileContents`] as JSON, and
//! the length of that JSON as a little-endian `u64`.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant, SystemTime};

use serde::{Deserialize, Serialize};

use super::{AccessScope, Folder, StoreDisk, StoreFileName};
use crate::Object;

/// The file name prefix of packs.
pub(super) const PACK_PREFIX: &str = "pack-";

pub(super) const FORMAT: u32 = 1;

/// How long a new folder record is kept while no job refers to its set. Inputs are uploaded before their job is
/// submitted.
const GRACE_PERIOD: Duration = Duration::from_secs(120);

/// The shorter grace period that applies to a set's folder records, instead of `GRACE_PERIOD`, once a job that used the
/// set has been removed.
const GRACE_AFTER_RELEASE: Duration = Duration::from_secs(3);

/// A transfer is resumed at a multiple of this, because an encrypted file can be read back only in whole chunks.
const RESUME_ALIGNMENT: u64 = 64 << 10;

/// Identifies a store file for the lifetime of the process.
pub(super) type FileId = u64;

/// The objects and folder records in one file of the store.
#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) struct FileContents {
    pub(super) format: u32,
    /// The objects whose bytes are in the file, in order.
    pub(super) objects: Vec<Object>,
    /// Objects that were also uploaded in this file's access scope, but whose bytes were already stored in another
    /// file.
    pub(super) known: Vec<Object>,
    pub(super) folders: Vec<Folder>,
    /// The CRC-32 of the file's only object.
    #[serde(skip)]
    pub(super) checksum: Option<u32>,
}

impl FileContents {
    pub(super) fn single(object: Object) -> FileContents {
        FileContents { format: FORMAT, objects: vec![object], ..FileContents::default() }
    }

    /// Encodes the trailer that follows the objects in a pack.
    pub(super) fn trailer(&self) -> Vec<u8> {
        let mut bytes = serde_json::to_vec(self).expect("it has only texts and numbers");
        bytes.extend((bytes.len() as u64).to_le_bytes());
        bytes
    }

    /// Reads the trailer of a pack. `None` if the pack is truncated or damaged.
    fn read(disk: &dyn StoreDisk, name: &StoreFileName, bytes: u64) -> io::Result<Option<FileContents>> {
        let mut file = disk.read(name)?;
        let Some(end) = bytes.checked_sub(8) else { return Ok(None) };
        let mut length = [0; 8];
        file.seek(SeekFrom::Start(end))?;
        file.read_exact(&mut length)?;
        let Some(start) = end.checked_sub(u64::from_le_bytes(length)) else { return Ok(None) };
        let mut json = Vec::new();
        file.seek(SeekFrom::Start(start))?;
        file.take(end - start).read_to_end(&mut json)?;
        let contents = serde_json::from_slice::<FileContents>(&json).ok();
        Ok(contents.filter(|it| it.format == FORMAT && it.objects.iter().map(|it| it.size).sum::<u64>() == start))
    }
}

pub(super) struct StoredFile {
    pub(super) name: Arc<StoreFileName>,
    scope: AccessScope,
    pub(super) bytes: u64,
    /// For an incomplete file, this names the object that is being received.
    pub(super) contents: FileContents,
    /// The value of [`StoreIndex::clock`] when the file was last used.
    pub(super) used: u64,
    /// The approximate time of the last use.
    pub(super) used_at: SystemTime,
}

pub(super) struct FolderRecord {
    pub(super) roots: Vec<Object>,
    pub(super) file: FileId,
    written: Instant,
    pub(super) grace_until: Instant,
}

#[derive(Default)]
pub(super) struct StoreIndex {
    pub(super) files: HashMap<FileId, StoredFile>,
    /// The file and offset at which each object is stored.
    locations: HashMap<Object, (FileId, u64)>,
    /// For each scope and object, the file that records that the object was uploaded in that scope.
    known: HashMap<(AccessScope, Object), FileId>,
    /// The files of partially received objects.
    partial: HashMap<(AccessScope, Object), FileId>,
    /// The folder records, by set and folder name.
    pub(super) records: BTreeMap<(String, String), FolderRecord>,
    /// The records of checkpoints that newer ones have replaced since the last trim.
    pub(super) outdated: Vec<FolderRecord>,
    /// The objects that threads are fetching.
    pub(super) claimed: HashSet<(AccessScope, Object)>,
    pub(super) pins: Vec<Weak<Mutex<HashSet<Object>>>>,
    /// The total size of all files in bytes.
    pub(super) bytes: u64,
    /// A logical clock that advances with each new file and each trim. It also provides the file ids.
    pub(super) clock: u64,
    /// How many times an object or file was found damaged or missing.
    pub(super) losses: u64,
}

impl AccessScope {
    pub(super) fn file(self, content: String, is_complete: bool) -> StoreFileName {
        StoreFileName { content, scope: format!("{:032x}", self.0), is_complete }
    }
}

impl StoreIndex {
    /// Builds the index from the files on disk. Deletes packs that a crash has left incomplete.
    pub(super) fn load(disk: &dyn StoreDisk) -> io::Result<StoreIndex> {
        let mut index = StoreIndex::default();
        let mut files = disk.list()?;
        files.sort_by_key(|(_, _, written)| *written);
        for (name, bytes, written) in files {
            let Ok(scope) = u128::from_str_radix(&name.scope, 16).map(AccessScope) else { continue };
            let contents = match Object::parse(&name.content) {
                Some(object) => (bytes == object.size || !name.is_complete).then(|| FileContents::single(object)),
                None if !name.is_complete => {
                    disk.remove(&name)?;
                    continue;
                }
                None => match FileContents::read(disk, &name, bytes) {
                    Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::NotFound) => None,
                    contents => contents?,
                },
            };
            if contents.is_none() {
                log::warn!("a job's stored file is damaged, and has to be sent again");
            }
            // A corrupt file is indexed as empty, and is eventually evicted like any other cached file.
            let id = index.add(name, scope, bytes, contents.unwrap_or_default());
            index.files.entry(id).and_modify(|file| file.used_at = written);
        }
        Ok(index)
    }

    /// Adds a newly written file to the index.
    pub(super) fn add(
        &mut self,
        name: StoreFileName,
        scope: AccessScope,
        bytes: u64,
        contents: FileContents,
    ) -> FileId {
        self.clock += 1;
        let id = self.clock;
        if name.is_complete {
            let mut position = 0;
            for object in &contents.objects {
                // A later copy replaces an earlier one, which may have been found damaged.
                self.locations.insert(*object, (id, position));
                position += object.size;
            }
            self.known.extend(contents.objects.iter().chain(&contents.known).map(|object| ((scope, *object), id)));
        } else {
            self.partial.extend(contents.objects.iter().map(|object| ((scope, *object), id)));
        }
        let now = Instant::now();
        for Folder { set, folder, roots } in &contents.folders {
            let record = FolderRecord { roots: roots.clone(), file: id, written: now, grace_until: now + GRACE_PERIOD };
            self.records.insert((set.clone(), folder.clone()), record);
            self.prune_checkpoints(set, folder);
        }
        let file = StoredFile { name: Arc::new(name), scope, bytes, contents, used: id, used_at: SystemTime::now() };
        self.files.insert(id, file);
        self.bytes += bytes;
        id
    }

    /// Removes a file from the index, and returns its name.
    pub(super) fn remove(&mut self, id: FileId) -> Option<Arc<StoreFileName>> {
        let StoredFile { name, scope, bytes, contents, .. } = self.files.remove(&id)?;
        self.bytes -= bytes;
        for object in contents.objects.iter().chain(&contents.known) {
            if self.locations.get(object).is_some_and(|(file, _)| *file == id) {
                self.locations.remove(object);
            }
            for table in [&mut self.known, &mut self.partial] {
                if table.get(&(scope, *object)) == Some(&id) {
                    table.remove(&(scope, *object));
                }
            }
        }
        for Folder { set, folder, .. } in contents.folders {
            let key = (set, folder);
            if self.records.get(&key).is_some_and(|record| record.file == id) {
                self.records.remove(&key);
            }
        }
        Some(name)
    }

    /// Removes an object from the index. Returns the name of its file, unless that file is a pack.
    pub(super) fn remove_object(&mut self, object: Object) -> Option<Arc<StoreFileName>> {
        let (id, _) = self.locations.remove(&object)?;
        self.losses += 1;
        if self.files.get(&id)?.name.content.starts_with(PACK_PREFIX) { None } else { self.remove(id) }
    }

    /// Removes a partially received object from the index, without deleting its file.
    pub(super) fn remove_partial(&mut self, scope: AccessScope, object: Object) {
        if let Some(id) = self.partial.get(&(scope, object)).copied() {
            self.remove(id);
        }
    }

    fn touch(&mut self, id: FileId) {
        if let Some(file) = self.files.get_mut(&id).filter(|file| file.used != self.clock) {
            file.used = self.clock;
            file.used_at = SystemTime::now();
        }
    }

    /// Whether the object is stored, in any scope. Like all lookups below, this counts as a use.
    pub(super) fn has_bytes(&mut self, object: Object) -> bool {
        self.locations.get(&object).map(|(id, _)| *id).inspect(|id| self.touch(*id)).is_some()
    }

    /// Whether the object is stored and was uploaded in this scope.
    pub(super) fn has(&mut self, scope: AccessScope, object: Object) -> bool {
        let Some(id) = self.known.get(&(scope, object)).copied() else { return object.size == 0 };
        self.touch(id);
        self.has_bytes(object)
    }

    /// The number of bytes of an object received so far in this scope.
    pub(super) fn bytes_received(&mut self, scope: AccessScope, object: Object) -> u64 {
        let Some(id) = self.partial.get(&(scope, object)).copied() else { return 0 };
        self.touch(id);
        self.files[&id].bytes.min(object.size) / RESUME_ALIGNMENT * RESUME_ALIGNMENT
    }

    /// Returns the file that contains an object, and the object's offset in it. Fails with `NotFound`.
    pub(super) fn locate(&mut self, object: Object) -> io::Result<(FileId, Arc<StoreFileName>, u64)> {
        let gone = || {
            io::Error::new(
                ErrorKind::NotFound,
                "a job's file is no longer stored on this node; send the inputs again, or rerun the job that \
             wrote it",
            )
        };
        let (id, position) = *self.locations.get(&object).ok_or_else(gone)?;
        self.touch(id);
        Ok((id, Arc::clone(&self.files[&id].name), position))
    }

    pub(super) fn roots(&mut self, set: &str, folder: &str) -> Option<Vec<Object>> {
        let record = self.records.get(&(set.to_owned(), folder.to_owned()))?;
        let roots = record.roots.clone();
        self.touch(record.file);
        Some(roots)
    }

    /// Restarts the grace period of a folder record, and returns whether it exists. Fails if it has different roots.
    pub(super) fn renew(&mut self, Folder { set, folder, roots }: &Folder) -> io::Result<bool> {
        let Some(record) = self.records.get_mut(&(set.clone(), folder.clone())) else { return Ok(false) };
        if record.roots != *roots {
            return Err(crate::refused(format!(
                "the upload `{set}` already has different files, and cannot be changed; use a new name"
            )));
        }
        record.written = Instant::now();
        record.grace_until = record.written + GRACE_PERIOD;
        let id = record.file;
        self.touch(id);
        Ok(true)
    }

    /// Cuts short the grace period during which a set's folder records are kept even though no job refers to them.
    /// Returns whether the set has any records.
    pub(super) fn release(&mut self, set: &str, now: Instant) -> bool {
        let from_set = self.records.range_mut((set.to_owned(), String::new())..);
        let mut has_any = false;
        for (_, record) in from_set.take_while(|((own, _), _)| own == set) {
            record.grace_until = record.grace_until.min(now.max(record.written + GRACE_AFTER_RELEASE));
            has_any = true;
        }
        has_any
    }
}
