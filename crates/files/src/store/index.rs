//! Which file of a store holds which objects and records.
//!
//! A pack is the bytes of its objects, a [`Contents`] as JSON, and the length of that JSON in 8 bytes, lowest first.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant, SystemTime};

use mutirao_sorted::Order;
use serde::{Deserialize, Serialize};

use super::{Disk, FileName, Folder, Scope};
use crate::Object;

/// Begins the name of a pack.
pub(super) const PACK: &str = "pack-";

pub(super) const FORMAT: u32 = 1;

/// A new record is kept for this long although no job names its set, because that job is about to come.
const FRESH_FOR: Duration = Duration::from_secs(120);

/// The same after another job with this set was removed.
const FRESH_AFTER_RELEASE: Duration = Duration::from_secs(3);

/// A transfer is resumed at a multiple of this, because a sealed file can be read back only in whole chunks.
const RESUMED_AT: u64 = 64 << 10;

/// The number of a file while the process runs.
pub(super) type FileId = u64;

/// What a file of the store holds.
#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) struct Contents {
    pub(super) format: u32,
    /// The objects whose bytes it has, in their order.
    pub(super) objects: Vec<Object>,
    /// Further objects that were sent in its scope. Their bytes are in another file.
    pub(super) known: Vec<Object>,
    pub(super) folders: Vec<Folder>,
    /// The CRC-32 of its only object.
    #[serde(skip)]
    pub(super) checksum: Option<u32>,
}

impl Contents {
    pub(super) fn of(object: Object) -> Contents {
        Contents { format: FORMAT, objects: vec![object], ..Contents::default() }
    }

    /// What follows the objects in a pack.
    pub(super) fn trailer(&self) -> Vec<u8> {
        let mut bytes = serde_json::to_vec(self).expect("it has only texts and numbers");
        bytes.extend((bytes.len() as u64).to_le_bytes());
        bytes
    }

    /// `None` if the pack is cut or damaged.
    fn read(disk: &dyn Disk, name: &FileName, bytes: u64) -> io::Result<Option<Contents>> {
        let mut file = disk.read(name)?;
        let Some(end) = bytes.checked_sub(8) else { return Ok(None) };
        let mut length = [0; 8];
        file.seek(SeekFrom::Start(end))?;
        file.read_exact(&mut length)?;
        let Some(start) = end.checked_sub(u64::from_le_bytes(length)) else { return Ok(None) };
        let mut json = Vec::new();
        file.seek(SeekFrom::Start(start))?;
        file.take(end - start).read_to_end(&mut json)?;
        let contents = serde_json::from_slice::<Contents>(&json).ok();
        Ok(contents.filter(|it| it.format == FORMAT && it.objects.iter().map(|it| it.size).sum::<u64>() == start))
    }
}

pub(super) struct StoredFile {
    pub(super) name: Arc<FileName>,
    scope: Scope,
    pub(super) bytes: u64,
    /// For a file that is not complete: the object that it is to become.
    pub(super) contents: Contents,
    /// The value of [`Index::clock`] at its last use.
    pub(super) used: u64,
    /// The time of that use, roughly.
    pub(super) used_at: SystemTime,
}

pub(super) struct Record {
    pub(super) roots: Vec<Object>,
    pub(super) file: FileId,
    written: Instant,
    pub(super) fresh_until: Instant,
}

#[derive(Default)]
pub(super) struct Index {
    pub(super) files: HashMap<FileId, StoredFile>,
    /// The file that has the bytes of an object, and their position in it.
    places: HashMap<Object, (FileId, u64)>,
    /// The file that shows that an object was sent in a scope.
    known: HashMap<(Scope, Object), FileId>,
    /// The files that are not complete.
    parts: HashMap<(Scope, Object), FileId>,
    /// By set and folder.
    pub(super) records: BTreeMap<(String, String), Record>,
    /// The records of checkpoints that newer ones have replaced since the last trim.
    pub(super) outdated: Vec<Record>,
    /// The objects that threads are fetching.
    pub(super) claimed: HashSet<(Scope, Object)>,
    pub(super) pins: Vec<Weak<Mutex<HashSet<Object>>>>,
    /// The size of all files.
    pub(super) bytes: u64,
    /// Moves on with each new file and each trim. It numbers the files, too.
    pub(super) clock: u64,
    /// How often something was found damaged or gone.
    pub(super) losses: u64,
}

impl Scope {
    pub(super) fn file(self, content: String, is_complete: bool) -> FileName {
        FileName { content, scope: format!("{:032x}", self.0), is_complete }
    }
}

impl Index {
    /// Reads all files. Packs that a crash has left unfinished are deleted.
    pub(super) fn read(disk: &dyn Disk) -> io::Result<Index> {
        let mut index = Index::default();
        let mut files = disk.list()?;
        files.order_by_key(|(_, _, written)| *written);
        for (name, bytes, written) in files {
            let Ok(scope) = u128::from_str_radix(&name.scope, 16).map(Scope) else { continue };
            let contents = match Object::parse(&name.content) {
                Some(object) => (bytes == object.size || !name.is_complete).then(|| Contents::of(object)),
                None if !name.is_complete => {
                    disk.remove(&name)?;
                    continue;
                }
                None => match Contents::read(disk, &name, bytes) {
                    Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::NotFound) => None,
                    contents => contents?,
                },
            };
            if contents.is_none() {
                log::warn!("a file among the stored files of jobs is damaged; what it held has to be sent again");
            }
            // A damaged file holds nothing, and leaves the cache like any other.
            let id = index.add(name, scope, bytes, contents.unwrap_or_default());
            index.files.entry(id).and_modify(|file| file.used_at = written);
        }
        Ok(index)
    }

    /// Notes a file that was written.
    pub(super) fn add(&mut self, name: FileName, scope: Scope, bytes: u64, contents: Contents) -> FileId {
        self.clock += 1;
        let id = self.clock;
        if name.is_complete {
            let mut position = 0;
            for object in &contents.objects {
                // A later copy replaces an earlier one, which may have been found damaged.
                self.places.insert(*object, (id, position));
                position += object.size;
            }
            self.known.extend(contents.objects.iter().chain(&contents.known).map(|object| ((scope, *object), id)));
        } else {
            self.parts.extend(contents.objects.iter().map(|object| ((scope, *object), id)));
        }
        let now = Instant::now();
        for Folder { set, folder, roots } in &contents.folders {
            let record = Record { roots: roots.clone(), file: id, written: now, fresh_until: now + FRESH_FOR };
            self.records.insert((set.clone(), folder.clone()), record);
            self.outdate_checkpoints(set, folder);
        }
        let file = StoredFile { name: Arc::new(name), scope, bytes, contents, used: id, used_at: SystemTime::now() };
        self.files.insert(id, file);
        self.bytes += bytes;
        id
    }

    /// Forgets a file, and returns its name.
    pub(super) fn remove(&mut self, id: FileId) -> Option<Arc<FileName>> {
        let StoredFile { name, scope, bytes, contents, .. } = self.files.remove(&id)?;
        self.bytes -= bytes;
        for object in contents.objects.iter().chain(&contents.known) {
            if self.places.get(object).is_some_and(|(file, _)| *file == id) {
                self.places.remove(object);
            }
            for table in [&mut self.known, &mut self.parts] {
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

    /// Forgets where an object is. Returns the name of its file if that holds nothing else.
    pub(super) fn forget(&mut self, object: Object) -> Option<Arc<FileName>> {
        let (id, _) = self.places.remove(&object)?;
        self.losses += 1;
        if self.files.get(&id)?.name.content.starts_with(PACK) { None } else { self.remove(id) }
    }

    /// Forgets the beginning of an object that has arrived earlier, without deleting it.
    pub(super) fn take_part(&mut self, scope: Scope, object: Object) {
        if let Some(id) = self.parts.get(&(scope, object)).copied() {
            self.remove(id);
        }
    }

    fn touch(&mut self, id: FileId) {
        if let Some(file) = self.files.get_mut(&id).filter(|file| file.used != self.clock) {
            file.used = self.clock;
            file.used_at = SystemTime::now();
        }
    }

    /// Whether anybody has sent an object. This counts as a use, like all questions below.
    pub(super) fn has_bytes(&mut self, object: Object) -> bool {
        self.places.get(&object).map(|(id, _)| *id).inspect(|id| self.touch(*id)).is_some()
    }

    /// Whether the store has an object, and it was sent in this scope.
    pub(super) fn has(&mut self, scope: Scope, object: Object) -> bool {
        let Some(id) = self.known.get(&(scope, object)).copied() else { return object.size == 0 };
        self.touch(id);
        self.has_bytes(object)
    }

    /// How many bytes of an object have arrived in this scope.
    pub(super) fn arrived(&mut self, scope: Scope, object: Object) -> u64 {
        let Some(id) = self.parts.get(&(scope, object)).copied() else { return 0 };
        self.touch(id);
        self.files[&id].bytes.min(object.size) / RESUMED_AT * RESUMED_AT
    }

    /// The file that has an object, and the position in it. Fails with `NotFound`.
    pub(super) fn place(&mut self, object: Object) -> io::Result<(FileId, Arc<FileName>, u64)> {
        let gone = || io::Error::new(ErrorKind::NotFound, "a file is not stored any more");
        let (id, position) = *self.places.get(&object).ok_or_else(gone)?;
        self.touch(id);
        Ok((id, Arc::clone(&self.files[&id].name), position))
    }

    pub(super) fn roots(&mut self, set: &str, folder: &str) -> Option<Vec<Object>> {
        let record = self.records.get(&(set.to_owned(), folder.to_owned()))?;
        let roots = record.roots.clone();
        self.touch(record.file);
        Some(roots)
    }

    /// Treats a record as if it had just been written, if it exists. Fails if it has other roots.
    pub(super) fn renew(&mut self, Folder { set, folder, roots }: &Folder) -> io::Result<bool> {
        let Some(record) = self.records.get_mut(&(set.clone(), folder.clone())) else { return Ok(false) };
        if record.roots != *roots {
            return Err(crate::refused(format!("the set `{set}` has other files already, and cannot change")));
        }
        record.written = Instant::now();
        record.fresh_until = record.written + FRESH_FOR;
        let id = record.file;
        self.touch(id);
        Ok(true)
    }

    /// Ends the time for which the records of a set are kept without a job. Returns whether it has any.
    pub(super) fn release(&mut self, set: &str, now: Instant) -> bool {
        let from_set = self.records.range_mut((set.to_owned(), String::new())..);
        let mut has_any = false;
        for (_, record) in from_set.take_while(|((own, _), _)| own == set) {
            record.fresh_until = record.fresh_until.min(now.max(record.written + FRESH_AFTER_RELEASE));
            has_any = true;
        }
        has_any
    }
}
