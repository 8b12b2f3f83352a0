//! The objects that a master or a worker keeps. Each is stored once, however many jobs and users have it.
//!
//! **A hash is a name, not a right.** The store knows for each [`Scope`] which objects were sent in it. An object that
//! only others have sent counts as missing, so nobody learns that it exists, and nobody gets it by naming it.
//!
//! A *folder* is a record that gives some roots a name: the inputs of a set, or the outputs of an attempt. What the
//! folders of live sets stand for is kept, and so is what a [`Pin`] holds. All else is a cache; see `trim`.
//!
//! On the [`Disk`], a large object is a file of its own. Small objects and records are gathered in *packs*, so that
//! thousands cost one sync. No file ever changes. The index is in memory, and is read from the files at first use.
//!
//! ```text
//!   index    which file has what, and the format of packs
//!   intake   checks and stores what arrives
//!   trim     deletes from the cache;  checkpoints: keeps only the newest of each job
//! ```

mod checkpoints;
mod index;
mod intake;
#[cfg(test)]
pub(crate) mod tests;
mod trim;

use std::collections::HashSet;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use index::{FileId, Index};
pub use intake::Intake;
use serde::{Deserialize, Serialize};

use crate::listing::{self, Listings, Survey};
use crate::{Object, ReadSeek, Source, Tree};

/// One request asks for at most this many objects.
pub const BATCH_OBJECTS: usize = 8192;

/// The size and the number of the listings that are kept in memory for the orders of jobs.
const SHORT_LISTING: u64 = 512;
const MAX_SHORT_LISTINGS: usize = 4096;

/// How long a thread waits for objects that another one fetches, before it looks whether it is still wanted.
const PAUSE: Duration = Duration::from_millis(100);

/// Those who may know of each other's files: one user, or the jobs of one neighbour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Scope(u128);

impl Scope {
    /// The name under which a worker stores plain files of this scope. It must never change.
    pub fn record_name(self, name: &str) -> String {
        format!("Scope({}) {name}", self.0)
    }

    /// The scope with this description.
    pub fn of(text: &str) -> Scope {
        let hash = Object::of(text.as_bytes()).hash;
        Scope(u128::from_be_bytes(*hash.first_chunk().expect("a hash has 32 bytes")))
    }
}

/// The name of a file on the [`Disk`]. Both parts have only letters, digits and `-`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct FileName {
    /// The name of its only object, or that of a pack.
    pub content: String,
    pub scope: String,
    /// False while it grows, and after a transfer was cut.
    pub is_complete: bool,
}

/// A file that is being written. Dropping it keeps what was added, as a file that is not complete.
pub trait Writing {
    /// After an error the file is gone.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;
    /// Makes it complete and durable.
    fn end(self: Box<Self>) -> io::Result<()>;
}

/// Where a store keeps its files.
pub trait Disk: Send + Sync {
    /// All files, each with its size in bytes and the time when it was written.
    fn list(&self) -> io::Result<Vec<(FileName, u64, SystemTime)>>;
    fn read(&self, name: &FileName) -> io::Result<Box<dyn ReadSeek>>;
    /// Begins a file of about `size` bytes, or continues it at byte `from`. Fails with `ResourceBusy` while somebody
    /// else writes it, and with `InvalidInput` if it has fewer than `from` bytes.
    fn write(&self, name: &FileName, from: u64, size: u64) -> io::Result<Box<dyn Writing + '_>>;
    /// It is no error if the file does not exist.
    fn remove(&self, name: &FileName) -> io::Result<()>;
    /// The bytes that are free for files.
    fn room(&self) -> u64;
}

/// Some roots under a name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub struct Folder {
    pub set: String,
    /// The name of the folder in its set.
    #[serde(default)]
    pub folder: String,
    /// The trees that are merged into one directory. Where two have the same name, the earlier one counts.
    pub roots: Vec<Object>,
}

/// Keeps only those of some sets whose files are needed.
pub type Needs = Box<dyn Fn(&mut HashSet<String>) -> io::Result<()> + Send + Sync>;

/// Gives up at most this many results that are only kept while there is room. Returns the set and the job of each.
pub type Evict = Box<dyn Fn(usize) -> io::Result<Vec<(mutirao_wire::SetName, mutirao_wire::JobId)>> + Send + Sync>;

/// Keeps objects in the store as long as it exists, also those that arrive later.
#[derive(Clone)]
pub struct Pin(Arc<Mutex<HashSet<Object>>>);

impl Pin {
    /// Call it before asking whether the store has them.
    pub fn add(&self, objects: &[Object]) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend(objects);
    }
}

/// See the module.
pub struct Store {
    disk: Box<dyn Disk>,
    needs: Needs,
    /// Called when the disk is full although the cache is empty.
    pub evict: Option<Evict>,
    /// Asks the other caches on the disk to give way until this many bytes are free.
    pub reclaim: Box<dyn Fn(u64) + Send + Sync>,
    /// The limit of the cache in bytes.
    /// The limit of the cache. A new one counts from the next trimming.
    pub max_cache_bytes: AtomicU64,
    /// `None` until it is read from the disk.
    index: Mutex<Option<Index>>,
    /// Signals the end of a [`Claim`].
    released: Condvar,
    trimming: Mutex<()>,
    short_listings: Mutex<Listings>,
}

/// The locked index.
struct Locked<'a>(MutexGuard<'a, Option<Index>>);

impl std::ops::Deref for Locked<'_> {
    type Target = Index;

    fn deref(&self) -> &Index {
        self.0.as_ref().expect("the index is read before it is handed out")
    }
}

impl std::ops::DerefMut for Locked<'_> {
    fn deref_mut(&mut self) -> &mut Index {
        self.0.as_mut().expect("the index is read before it is handed out")
    }
}

impl Store {
    /// Does not touch the disk yet.
    pub fn new(disk: Box<dyn Disk>, needs: Needs, max_cache_bytes: u64) -> Store {
        Store {
            disk,
            needs,
            evict: None,
            reclaim: Box::new(drop),
            max_cache_bytes: max_cache_bytes.into(),
            index: Mutex::default(),
            released: Condvar::new(),
            trimming: Mutex::new(()),
            short_listings: Mutex::default(),
        }
    }

    fn index(&self) -> io::Result<Locked<'_>> {
        let mut index = self.index.lock().unwrap_or_else(PoisonError::into_inner);
        if index.is_none() {
            *index = Some(Index::read(&*self.disk)?);
        }
        Ok(Locked(index))
    }

    /// A new pin that holds nothing yet.
    pub fn pin(&self) -> io::Result<Pin> {
        let pin = Pin(Arc::default());
        let mut index = self.index()?;
        index.pins.retain(|pin| pin.strong_count() > 0);
        index.pins.push(Arc::downgrade(&pin.0));
        Ok(pin)
    }

    /// Those of some objects that were not sent in this scope, each with the number of its bytes that have arrived.
    pub fn missing(&self, scope: Scope, objects: &[Object]) -> io::Result<Vec<(Object, u64)>> {
        let mut index = self.index()?;
        let mut missing = Vec::new();
        for object in objects {
            if !index.has(scope, *object) {
                missing.push((*object, index.arrived(scope, *object)));
            }
        }
        Ok(missing)
    }

    /// Reserves a batch of the missing objects for the caller to fetch, so that no other thread fetches them too.
    /// Objects that are there are removed from `wanted`. If others fetch all the rest, it waits a moment for them, and
    /// the claim is empty. It takes no further objects once it has `max_bytes`.
    pub fn claim(&self, scope: Scope, wanted: &mut Vec<Object>, max_bytes: u64) -> io::Result<Claim<'_>> {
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
            drop(self.released.wait_timeout(index.0, PAUSE));
        }
        Ok(Claim { store: self, scope, objects })
    }

    /// The roots of a folder, if there is such a record.
    pub fn roots(&self, set: &str, folder: &str) -> io::Result<Option<Vec<Object>>> {
        Ok(self.index()?.roots(set, folder))
    }

    /// Like [`Store::roots`], but it never waits. `None` may also mean that the store is busy.
    pub fn roots_at_once(&self, set: &str, folder: &str) -> Option<Vec<Object>> {
        self.index.try_lock().ok()?.as_mut()?.roots(set, folder)
    }

    /// Keeps a listing in memory for a while, if it is short.
    pub fn remember_listing(&self, root: Object) {
        let Some(Ok(bytes)) = (root.size <= SHORT_LISTING).then(|| self.reader().load(root)) else { return };
        let mut all = self.short_listings.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() >= MAX_SHORT_LISTINGS {
            all.clear();
        }
        all.insert(root, bytes);
    }

    /// A listing that was remembered. It never waits for the disk.
    pub fn listing_at_once(&self, root: Object) -> Option<String> {
        String::from_utf8(self.short_listings.lock().ok()?.get(&root)?.clone()).ok()
    }

    /// Says that the jobs which these sets were made for have come and gone. Returns whether the store has any of them.
    pub fn release(&self, sets: &[String]) -> io::Result<bool> {
        let mut index = self.index()?;
        let now = Instant::now();
        Ok(sets.iter().filter(|set| index.release(set, now)).count() > 0)
    }

    /// Reads objects, whoever has sent them. The caller decides who may have them.
    pub fn reader(&self) -> Reader<'_> {
        Reader { store: self, open: None }
    }

    /// Reads what has arrived of an object in this scope, from byte `from` on. Those bytes may not be verified yet.
    pub fn read_arrived(&self, scope: Scope, object: Object, from: u64) -> io::Result<Box<dyn Read>> {
        let mut index = self.index()?;
        let (name, start) = match index.has(scope, object) {
            true => index.place(object).map(|(_, name, start)| (name, start))?,
            false => (Arc::new(scope.file(object.to_string(), false)), 0),
        };
        drop(index);
        let mut file = self.disk.read(&name)?;
        file.seek(SeekFrom::Start(start + from))?;
        Ok(Box::new(file.take(object.size.saturating_sub(from))))
    }

    /// The CRC-32 of a large object, if this process has computed that while it verified the hash.
    pub(crate) fn checksum(&self, object: Object) -> Option<u32> {
        let mut index = self.index().ok()?;
        let (id, ..) = index.place(object).ok()?;
        index.files.get(&id)?.contents.checksum
    }

    /// Fails with `NotFound` unless the store has all these objects, from whomever.
    pub fn check_presence(&self, objects: &[Object]) -> io::Result<()> {
        let mut index = self.index()?;
        objects.iter().filter(|object| object.size > 0).try_for_each(|object| index.place(*object).map(drop))
    }

    /// Reads an object, and forgets it if it does not have its hash any more. The error is then `InvalidData`.
    pub fn verify(&self, object: Object) -> io::Result<()> {
        let found = self.reader().read(object, 0).and_then(|bytes| Object::of_reader(bytes, object.size));
        match found.and_then(|found| object.check(found)) {
            Ok(()) => Ok(()),
            Err(error) => {
                log::warn!("a stored file is damaged, and has to be sent again: {error}");
                self.forget(object)?;
                Err(io::Error::new(ErrorKind::InvalidData, format!("a stored file is damaged: {error}")))
            }
        }
    }

    /// Forgets a damaged object, so that it counts as missing.
    pub fn forget(&self, object: Object) -> io::Result<()> {
        let own_file = self.index()?.forget(object);
        own_file.map_or(Ok(()), |name| self.disk.remove(&name))
    }

    /// All objects that these roots stand for. Fails if a listing is missing.
    pub fn survey(&self, roots: &[Object]) -> io::Result<Survey> {
        let mut reader = self.reader();
        let mut survey = Survey::default();
        for root in roots {
            survey.add(*root, &mut |listing| reader.load(listing).map(Some))?;
        }
        Ok(survey)
    }

    /// The trees of these roots as one, in which each may have `most` entries.
    pub fn tree(&self, roots: &[Object], most: usize) -> io::Result<Tree> {
        let mut reader = self.reader();
        let mut merged = Tree::default();
        for root in roots {
            let tree = listing::read(*root, most, &mut |level| reader.load_all(level))?;
            if merged.is_empty() {
                merged = tree;
            } else {
                merged.underlay(&tree);
            }
        }
        Ok(merged)
    }
}

/// Objects that one thread is fetching.
pub struct Claim<'a> {
    store: &'a Store,
    scope: Scope,
    pub objects: Vec<Object>,
}

impl Drop for Claim<'_> {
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
pub struct Reader<'a> {
    store: &'a Store,
    open: Option<(FileId, Box<dyn ReadSeek>)>,
}

impl Reader<'_> {
    /// The bytes of a listing. If they are damaged, the store forgets them.
    pub fn load(&mut self, listing: Object) -> io::Result<Vec<u8>> {
        listing::check_size(listing)?;
        let mut bytes = Vec::new();
        let read = self.read(listing, 0).and_then(|mut from| from.read_to_end(&mut bytes));
        match read.and_then(|_| listing.check(Object::of(&bytes))) {
            Ok(()) => Ok(bytes),
            Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::NotFound) => {
                self.store.forget(listing).and(Err(error))
            }
            Err(error) => Err(error),
        }
    }

    /// The same for several.
    pub fn load_all(&mut self, listings: &[Object]) -> io::Result<Listings> {
        listings.iter().map(|listing| Ok((*listing, self.load(*listing)?))).collect()
    }
}

impl Source for Reader<'_> {
    fn read(&mut self, object: Object, from: u64) -> io::Result<Box<dyn Read + '_>> {
        if from >= object.size {
            return Ok(Box::new(io::empty()));
        }
        let (id, name, start) = self.store.index()?.place(object)?;
        let file = match self.open.take().filter(|(open, _)| *open == id) {
            Some((_, file)) => file,
            None => self.store.disk.read(&name)?,
        };
        let (_, file) = self.open.insert((id, file));
        file.seek(SeekFrom::Start(start + from))?;
        Ok(Box::new(file.take(object.size - from)))
    }
}
