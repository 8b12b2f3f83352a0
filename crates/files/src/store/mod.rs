//! The content-addressed object store of a master or a worker. Each object is stored once, however many jobs and users
//! refer to it.
//!
//! **Knowing a hash grants no access.** The store records which objects were sent in each [`AccessScope`]. An object
//! that only others have sent counts as missing, so nobody learns that it exists, and nobody gets it by naming it.
//!
//! A *folder* is a record that names some roots: the inputs of a set, or the outputs of an attempt. Objects are kept if
//! they are reachable from the folders of live sets or held by an [`ObjectPin`]. Everything else is a cache; see
//! `trim`.
//!
//! On the [`StoreDisk`], each large object has its own file. Small objects and records are grouped into *packs*, so
//! that thousands of them need only one sync. Files are immutable. The index is kept in memory, and is rebuilt from the
//! files on first use.
//!
//! ```text
//!   index    maps objects to files, and defines the pack format
//!   writer   verifies and stores incoming objects
//!   trim     evicts cached files;  checkpoints: keeps only the newest checkpoints of each job
//! ```
//!
//! The price of scopes is that each user uploads a file once.

mod checkpoints;
mod index;
#[cfg(test)]
pub(crate) mod tests;
mod trim;
mod writer;

use std::collections::HashSet;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use index::{FileId, StoreIndex};
use serde::{Deserialize, Serialize};
pub use writer::StoreWriter;

use crate::listing::{self, ListingMap, ReachableObjects};
use crate::{Object, ObjectSource, ReadSeek, Tree};

/// The maximum number of objects in one request.
pub const BATCH_OBJECTS: usize = 8192;

/// The maximum size and number of the listings that are cached in memory for job assignments.
const SHORT_LISTING_BYTES: u64 = 512;
const MAX_SHORT_LISTINGS: usize = 4096;

/// How often a thread that waits for another thread's fetch checks for cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An isolation domain within which files are shared: one user, or the jobs of one neighbour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct AccessScope(u128);

impl AccessScope {
    /// Prefixes `name` with this scope, to form the key under which a worker caches plain files or datasets. The format
    /// is persisted, so it must never change.
    pub fn record_name(self, name: &str) -> String {
        format!("Scope({}) {name}", self.0)
    }

    /// Derives a scope from a string that identifies it.
    pub fn of(text: &str) -> AccessScope {
        let hash = Object::of(text.as_bytes()).hash;
        AccessScope(u128::from_be_bytes(*hash.first_chunk().expect("a hash has 32 bytes")))
    }
}

/// The name of a file on the [`StoreDisk`]. Both parts have only letters, digits and `-`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct StoreFileName {
    /// The name of the file's only object, or the name of a pack.
    pub content: String,
    pub scope: String,
    /// False while the file is being written, and after an interrupted transfer.
    pub is_complete: bool,
}

/// A store file that is open for writing. Dropping the writer leaves the data as an incomplete file.
pub trait StoreFileWriter {
    /// Appends to the file. An error deletes the file.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;
    /// Marks the file as complete and makes it durable.
    fn commit(self: Box<Self>) -> io::Result<()>;
}

/// The storage backend of an object store.
pub trait StoreDisk: Send + Sync {
    /// Lists all files with their sizes in bytes and their modification times.
    fn list(&self) -> io::Result<Vec<(StoreFileName, u64, SystemTime)>>;
    fn read(&self, name: &StoreFileName) -> io::Result<Box<dyn ReadSeek>>;
    /// Creates a file of about `size` bytes, or resumes it at offset `from`. Fails with `ResourceBusy` if another
    /// writer has it open, and with `InvalidInput` if it is shorter than `from`.
    fn write(&self, name: &StoreFileName, from: u64, size: u64) -> io::Result<Box<dyn StoreFileWriter + '_>>;
    /// Deletes a file. A missing file is not an error.
    fn remove(&self, name: &StoreFileName) -> io::Result<()>;
    /// The disk space available for files, in bytes.
    fn free_bytes(&self) -> u64;
}

/// A named list of root listings: the inputs of a set, or the outputs of an attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub struct Folder {
    pub set: String,
    /// The name of the folder in its set.
    #[serde(default)]
    pub folder: String,
    /// The trees that are merged into one directory. If two contain the same path, the earlier one wins.
    pub roots: Vec<Object>,
}

/// Filters a collection of set names, keeping the sets whose files are still needed.
pub type RetainLiveSetsFn = Box<dyn Fn(&mut HashSet<String>) -> io::Result<()> + Send + Sync>;

/// A callback that frees disk space by evicting at most the given number of expendable job results: those kept only
/// while there is space. Returns the file set and job id of each.
pub type EvictResultsFn =
    Box<dyn Fn(usize) -> io::Result<Vec<(mutirao_wire::SetName, mutirao_wire::JobId)>> + Send + Sync>;

/// Protects objects from eviction until it is dropped, including objects that are stored after being pinned.
#[derive(Clone)]
pub struct ObjectPin(Arc<Mutex<HashSet<Object>>>);

impl ObjectPin {
    /// Pins objects. Call this before checking whether the store has them.
    pub fn add(&self, objects: &[Object]) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend(objects);
    }
}

/// The content-addressed store of a master or a worker.
pub struct ObjectStore {
    disk: Box<dyn StoreDisk>,
    retain_live_sets: RetainLiveSetsFn,
    /// Called when the disk is full although the cache is empty.
    pub evict: Option<EvictResultsFn>,
    /// Asks the other caches on the disk to evict files until this many bytes are free.
    pub reclaim: Box<dyn Fn(u64) + Send + Sync>,
    /// The size limit of the cache in bytes. A change takes effect at the next trim.
    pub max_cache_bytes: AtomicU64,
    /// The index, which is loaded from the disk on first use.
    index: Mutex<Option<StoreIndex>>,
    /// Notified when a [`FetchClaim`] is dropped.
    released: Condvar,
    trimming: Mutex<()>,
    short_listings: Mutex<ListingMap>,
}

/// The locked index.
struct IndexGuard<'a>(MutexGuard<'a, Option<StoreIndex>>);

impl std::ops::Deref for IndexGuard<'_> {
    type Target = StoreIndex;

    fn deref(&self) -> &StoreIndex {
        self.0.as_ref().expect("the index is read before it is handed out")
    }
}

impl std::ops::DerefMut for IndexGuard<'_> {
    fn deref_mut(&mut self) -> &mut StoreIndex {
        self.0.as_mut().expect("the index is read before it is handed out")
    }
}

impl ObjectStore {
    /// Creates a store without accessing the disk.
    pub fn new(disk: Box<dyn StoreDisk>, retain_live_sets: RetainLiveSetsFn, max_cache_bytes: u64) -> ObjectStore {
        ObjectStore {
            disk,
            retain_live_sets,
            evict: None,
            reclaim: Box::new(drop),
            max_cache_bytes: max_cache_bytes.into(),
            index: Mutex::default(),
            released: Condvar::new(),
            trimming: Mutex::new(()),
            short_listings: Mutex::default(),
        }
    }

    fn index(&self) -> io::Result<IndexGuard<'_>> {
        let mut index = self.index.lock().unwrap_or_else(PoisonError::into_inner);
        if index.is_none() {
            *index = Some(StoreIndex::load(&*self.disk)?);
        }
        Ok(IndexGuard(index))
    }

    /// Creates an empty pin.
    pub fn pin(&self) -> io::Result<ObjectPin> {
        let pin = ObjectPin(Arc::default());
        let mut index = self.index()?;
        index.pins.retain(|pin| pin.strong_count() > 0);
        index.pins.push(Arc::downgrade(&pin.0));
        Ok(pin)
    }

    /// Returns the objects that have not been uploaded in this access scope, each with the number of its bytes received
    /// so far.
    pub fn missing(&self, scope: AccessScope, objects: &[Object]) -> io::Result<Vec<(Object, u64)>> {
        let mut index = self.index()?;
        let mut missing = Vec::new();
        for object in objects {
            if !index.has(scope, *object) {
                missing.push((*object, index.bytes_received(scope, *object)));
            }
        }
        Ok(missing)
    }

    /// Reserves a batch of missing objects for the caller to fetch, so that no other thread fetches them too. Stored
    /// objects are removed from `wanted`. If other threads are fetching all the rest, waits briefly and returns an
    /// empty claim. Stops adding objects once the claim has `max_bytes`.
    pub fn claim(&self, scope: AccessScope, wanted: &mut Vec<Object>, max_bytes: u64) -> io::Result<FetchClaim<'_>> {
        let mut index = self.index()?;
        wanted.retain(|object| !index.has(scope, *object));
        let mut objects = Vec::new();
        let mut bytes = 0;
        for object in wanted.iter() {
            if bytes >= max_bytes || objects.len() >= BATCH_OBJECTS {
                break;
            }
            if index.claimed.insert((scope, *object)) {
                bytes += object.size;
                objects.push(*object);
            }
        }
        if objects.is_empty() && !wanted.is_empty() {
            drop(self.released.wait_timeout(index.0, POLL_INTERVAL));
        }
        Ok(FetchClaim { store: self, scope, objects })
    }

    /// The roots of a folder, or `None` if the folder is not recorded.
    pub fn roots(&self, set: &str, folder: &str) -> io::Result<Option<Vec<Object>>> {
        Ok(self.index()?.roots(set, folder))
    }

    /// A non-blocking version of [`ObjectStore::roots`]. Also returns `None` if the store is busy.
    pub fn try_roots(&self, set: &str, folder: &str) -> Option<Vec<Object>> {
        self.index.try_lock().ok()?.as_mut()?.roots(set, folder)
    }

    /// Caches a listing in memory if it is small enough.
    pub fn cache_listing(&self, root: Object) {
        let Some(Ok(bytes)) = (root.size <= SHORT_LISTING_BYTES).then(|| self.reader().load(root)) else { return };
        let mut all = self.short_listings.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() >= MAX_SHORT_LISTINGS {
            all.clear();
        }
        all.insert(root, bytes);
    }

    /// Returns a listing from the in-memory cache. Never waits for the disk.
    pub fn cached_listing(&self, root: Object) -> Option<String> {
        String::from_utf8(self.short_listings.lock().ok()?.get(&root)?.clone()).ok()
    }

    /// Tells the store that the jobs of these file sets have been removed, so that their files can be evicted sooner.
    /// Returns whether the store has any of the sets.
    pub fn release(&self, sets: &[String]) -> io::Result<bool> {
        let mut index = self.index()?;
        let now = Instant::now();
        Ok(sets.iter().filter(|set| index.release(set, now)).count() > 0)
    }

    /// Returns a reader for objects of any scope. The caller is responsible for access control.
    pub fn reader(&self) -> StoreReader<'_> {
        StoreReader { store: self, open: None }
    }

    /// Reads the part of an object received so far in this scope, starting at offset `from`. The data may not be
    /// verified yet.
    pub fn read_partial(&self, scope: AccessScope, object: Object, from: u64) -> io::Result<Box<dyn Read>> {
        let mut index = self.index()?;
        let (name, start) = match index.has(scope, object) {
            true => index.locate(object).map(|(_, name, start)| (name, start))?,
            false => (Arc::new(scope.file(object.to_string(), false)), 0),
        };
        drop(index);
        let mut file = self.disk.read(&name)?;
        file.seek(SeekFrom::Start(start + from))?;
        Ok(Box::new(file.take(object.size.saturating_sub(from))))
    }

    /// The CRC-32 of a large object, if this process computed it while verifying the hash.
    pub(crate) fn checksum(&self, object: Object) -> Option<u32> {
        let mut index = self.index().ok()?;
        let (id, ..) = index.locate(object).ok()?;
        index.files.get(&id)?.contents.checksum
    }

    /// Fails with `NotFound` unless the store has all these objects, in any scope.
    pub fn check_presence(&self, objects: &[Object]) -> io::Result<()> {
        let mut index = self.index()?;
        objects.iter().filter(|object| object.size > 0).try_for_each(|object| index.locate(*object).map(drop))
    }

    /// Rehashes an object. If it is corrupt, removes it from the store and fails with `InvalidData`.
    pub fn verify(&self, object: Object) -> io::Result<()> {
        let found = self.reader().read(object, 0).and_then(|bytes| Object::from_reader(bytes, object.size));
        match found.and_then(|found| object.check(found)) {
            Ok(()) => Ok(()),
            Err(error) => {
                log::warn!("a stored file is damaged, and has to be sent again: {error}");
                self.invalidate(object)?;
                Err(io::Error::new(ErrorKind::InvalidData, format!("a stored file is damaged: {error}")))
            }
        }
    }

    /// Removes a corrupt object, so that it counts as missing.
    pub fn invalidate(&self, object: Object) -> io::Result<()> {
        let own_file = self.index()?.remove_object(object);
        own_file.map_or(Ok(()), |name| self.disk.remove(&name))
    }

    /// All objects reachable from these roots. Fails if a listing is missing.
    pub fn reachable_objects(&self, roots: &[Object]) -> io::Result<ReachableObjects> {
        let mut reader = self.reader();
        let mut reachable = ReachableObjects::default();
        for root in roots {
            reachable.add(*root, &mut |listing| reader.load(listing).map(Some))?;
        }
        Ok(reachable)
    }

    /// Merges the trees of these roots, each of which may have at most `limit` entries.
    pub fn tree(&self, roots: &[Object], limit: usize) -> io::Result<Tree> {
        let mut reader = self.reader();
        let mut merged = Tree::default();
        for root in roots {
            let tree = listing::read(*root, limit, &mut |level| reader.load_all(level))?;
            if merged.is_empty() {
                merged = tree;
            } else {
                merged.merge_missing(&tree);
            }
        }
        Ok(merged)
    }
}

/// A thread's reservation of the objects that it is fetching. Released on drop.
pub struct FetchClaim<'a> {
    store: &'a ObjectStore,
    scope: AccessScope,
    pub objects: Vec<Object>,
}

impl Drop for FetchClaim<'_> {
    fn drop(&mut self) {
        if self.objects.is_empty() {
            return;
        }
        if let Ok(mut index) = self.store.index() {
            for object in &self.objects {
                index.claimed.remove(&(self.scope, *object));
            }
        }
        self.store.released.notify_all();
    }
}

/// Reads objects of a store. It keeps the last file open, because the next object is usually in the same pack.
pub struct StoreReader<'a> {
    store: &'a ObjectStore,
    open: Option<(FileId, Box<dyn ReadSeek>)>,
}

impl StoreReader<'_> {
    /// Reads and verifies a listing. A corrupt listing is removed from the store.
    pub fn load(&mut self, listing: Object) -> io::Result<Vec<u8>> {
        listing::check_size(listing)?;
        let mut bytes = Vec::new();
        let read = self.read(listing, 0).and_then(|mut from| from.read_to_end(&mut bytes));
        match read.and_then(|_| listing.check(Object::of(&bytes))) {
            Ok(()) => Ok(bytes),
            Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::NotFound) => {
                self.store.invalidate(listing).and(Err(error))
            }
            Err(error) => Err(error),
        }
    }

    /// Loads several listings.
    pub fn load_all(&mut self, listings: &[Object]) -> io::Result<ListingMap> {
        listings.iter().map(|listing| Ok((*listing, self.load(*listing)?))).collect()
    }
}

impl ObjectSource for StoreReader<'_> {
    fn read(&mut self, object: Object, from: u64) -> io::Result<Box<dyn Read + '_>> {
        if from >= object.size {
            return Ok(Box::new(io::empty()));
        }
        let (id, name, start) = self.store.index()?.locate(object)?;
        let file = match self.open.take().filter(|(open, _)| *open == id) {
            Some((_, file)) => file,
            None => self.store.disk.read(&name)?,
        };
        let (_, file) = self.open.insert((id, file));
        file.seek(SeekFrom::Start(start + from))?;
        Ok(Box::new(file.take(object.size - from)))
    }
}
