//! The datasets of a worker: large inputs of which all slots share one copy.
//!
//! Their files do not go through the store, which packs and seals what it has, and shares it between users. Each is a
//! plain file named `CONTENT-PLACE`. The first part stands for its user and its bytes, and the second for its path,
//! mode and time. So versions of a dataset share their unchanged files, and users share nothing. All of it is a cache.

mod copy;
#[cfg(all(test, unix))]
mod tests;
mod view;

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use copy::{SharedCopy, State};
use mutirao_os::{Stamp, shows_changes};
use mutirao_sorted::Order;
pub use view::Dataset;

use crate::link::{Part, Sink};
use crate::local::remove_all;
use crate::store::{BATCH_OBJECTS, Store};
use crate::{FileEntry, Name, Node, Object, Pulse, Pulsing, Tree, listing, refused};

/// The last datasets stay ready for this long, even above the limit. Otherwise each job would fetch a large one again.
const READY_FOR: Duration = Duration::from_secs(3600);
const MAX_READY: usize = 16;

/// A file that nobody has used for this long is deleted.
const KEPT_FOR: Duration = Duration::from_secs(7 * 24 * 3600);

/// A job starts without a check if the last one is this recent. The check at its end decides in any case.
const TRUSTED_FOR: Duration = Duration::from_secs(1);

/// The pause of a job while another one fetches its dataset.
const PAUSE: Duration = Duration::from_millis(10);

/// Fetches objects until the sink wants no more.
pub type Fetch<'a> = &'a dyn Fn(&mut dyn Sink) -> io::Result<()>;

/// A dataset as a job describes it.
pub struct Wanted {
    /// Its path in the directory of the job.
    pub name: Name,
    /// Its [`Tree::digest`].
    pub digest: String,
    /// Its files, by their paths in the directory of the job.
    pub tree: Tree,
    root: Object,
    /// Its own directories, each before those in it.
    directories: Vec<Name>,
}

impl Wanted {
    /// Moves what has this name out of the inputs of a job. Fails unless that is a file or a directory.
    pub fn take(name: &Name, inputs: &mut Tree) -> io::Result<Wanted> {
        let top = inputs.get(name).filter(|node| !matches!(node, Node::Link(_)));
        let top =
            top.ok_or_else(|| refused(format!("the dataset {name:?} is no file or directory among the inputs")))?;
        let mut tree = Tree::default();
        for (path, node) in [(name, top)].into_iter().chain(inputs.below(name)) {
            tree.insert(path.clone(), node.clone())?;
        }
        inputs.remove(name);
        if !cfg!(unix) {
            tree = tree.without_links()?;
        }
        let own = tree.iter().filter(|(path, node)| **node == Node::Directory && !name.is_below(path));
        let directories = own.map(|(path, _)| path.clone()).collect();
        let root = listing::write(&tree, &mut Default::default());
        Ok(Wanted { name: name.clone(), digest: tree.digest(), tree, root, directories })
    }
}

/// A file in the directory.
struct Kept {
    bytes: u64,
    used: SystemTime,
    /// `None` if only an earlier process has used it.
    copy: Option<Arc<SharedCopy>>,
}

/// See the module.
#[derive(Default)]
pub struct Datasets {
    dir: PathBuf,
    scratch: PathBuf,
    /// The limit of the cache. A new one counts from the next trimming.
    pub max_bytes: AtomicU64,
    slots: usize,
    /// By their names. They are read from the disk while this is empty.
    files: Mutex<BTreeMap<String, Kept>>,
    /// Each with its user and its last use, in the order of these uses.
    ready: Mutex<Vec<(String, Instant, Arc<Dataset>)>>,
    /// The users and names of those that are being fetched.
    fetching: Mutex<HashSet<(String, Name)>>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Datasets {
    /// Keeps files of `max_bytes` in `dir`, and views in `scratch`. Both must be on the disk on which jobs run.
    pub fn new(dir: PathBuf, scratch: PathBuf, max_bytes: u64, slots: usize) -> Datasets {
        Datasets { dir, scratch, max_bytes: max_bytes.into(), slots, ..Datasets::default() }
    }

    /// Fetches what this user lacks of a dataset. Fails with `StorageFull` if even the cache of `store` cannot make room.
    pub fn provide(
        &self,
        user: &str,
        wanted: &Arc<Wanted>,
        store: &Store,
        fetch: Fetch<'_>,
        pulse: Pulse<'_>,
    ) -> io::Result<Arc<Dataset>> {
        let claim = (user.to_owned(), wanted.name.clone());
        loop {
            if let Some(dataset) = self.find_ready(user, wanted) {
                return Ok(dataset);
            }
            if locked(&self.fetching).insert(claim.clone()) {
                break;
            }
            pulse()?;
            std::thread::sleep(PAUSE);
        }
        let made = self.make_ready(user, wanted, store, fetch, pulse);
        locked(&self.fetching).remove(&claim);
        made.and_then(|dataset| self.trim(0).map(|()| dataset))
    }

    fn find_ready(&self, user: &str, wanted: &Wanted) -> Option<Arc<Dataset>> {
        let mut ready = locked(&self.ready);
        let is_same = |other: &Wanted| other.root == wanted.root && other.name == wanted.name;
        let at = ready.iter().position(|(owner, _, dataset)| owner == user && is_same(&dataset.wanted))?;
        let (owner, _, dataset) = ready.remove(at);
        let now = Instant::now();
        ready.push((owner, now, Arc::clone(&dataset)));
        drop(ready);
        if dataset.check(now.checked_sub(TRUSTED_FOR).unwrap_or(now)).is_ok() {
            return Some(dataset);
        }
        locked(&self.ready).retain(|(.., other)| !Arc::ptr_eq(other, &dataset));
        None
    }

    fn make_ready(
        &self,
        user: &str,
        wanted: &Arc<Wanted>,
        store: &Store,
        fetch: Fetch<'_>,
        pulse: Pulse<'_>,
    ) -> io::Result<Arc<Dataset>> {
        mutirao_os::create_scratch_dir(&self.scratch)?;
        mutirao_os::create_scratch_dir(&self.dir)?;
        let shows_changes = shows_changes(&self.dir);
        let files = wanted.tree.files();
        let copies =
            Vec::from_iter(files.map(|(name, entry)| self.copy_of(user, &wanted.name, name, *entry, shows_changes)));
        // A file that was continued is checked in the next round.
        while self.fetch_missing(user, &copies, store, fetch, pulse)? {}
        let dataset = Arc::new(Dataset {
            wanted: Arc::clone(wanted),
            copies,
            shows_changes,
            scratch: self.scratch.clone(),
            idle: Mutex::default(),
            checked: Mutex::new(Ok(Instant::now())),
        });
        dataset.make_views(self.slots)?;
        locked(&self.ready).push((user.to_owned(), Instant::now(), Arc::clone(&dataset)));
        Ok(dataset)
    }

    /// The copy of a file. It is a new one if the last is spoiled.
    fn copy_of(
        &self,
        user: &str,
        dataset: &Name,
        name: &Name,
        entry: FileEntry,
        shows_changes: bool,
    ) -> Arc<SharedCopy> {
        let place =
            format!("{} {} {} {}", dataset.depth(), listing::escape(name), entry.mode, entry.modified.unwrap_or(0));
        let file = format!("{}-{}", content_name(user, entry.content), letters(&place));
        let known = self.files().get(&file).and_then(|kept| kept.copy.clone());
        if let Some(copy) = known
            && (copy.is_intact(shows_changes) || *locked(&copy.state) == State::Unchecked)
        {
            return copy;
        }
        let copy = Arc::new(SharedCopy { path: self.dir.join(&file), entry, state: Mutex::new(State::Unchecked) });
        self.files()
            .insert(file, Kept { bytes: entry.content.size, used: SystemTime::now(), copy: Some(Arc::clone(&copy)) });
        copy
    }

    /// Returns whether anything was missing.
    fn fetch_missing(
        &self,
        user: &str,
        copies: &[Arc<SharedCopy>],
        store: &Store,
        fetch: Fetch<'_>,
        pulse: Pulse<'_>,
    ) -> io::Result<bool> {
        let mut missing = VecDeque::new();
        for copy in copies {
            if !copy.is_ready(pulse)? {
                missing.push_back(&**copy);
            }
        }
        if missing.is_empty() {
            return Ok(false);
        }
        let bytes = missing.iter().map(|copy| copy.entry.content.size - copy.arrived()).fold(0, u64::saturating_add);
        if store.make_room(bytes).is_err() {
            self.trim(bytes.saturating_sub(store.room()))?;
            store.make_room(bytes)?;
        }
        missing.retain(|copy| self.fill_locally(user, copy, pulse).is_err());
        fetch(&mut Missing(missing)).map(|()| true)
    }

    /// A file that has only got another name, mode or time need not travel again.
    fn fill_locally(&self, user: &str, copy: &SharedCopy, pulse: Pulse<'_>) -> io::Result<()> {
        let content = copy.entry.content;
        if content.size == 0 {
            return copy.receive(0, &mut io::empty());
        }
        let start = content_name(user, content);
        let files = self.files();
        let equal = files.range(start.clone()..).take_while(|(name, _)| name.starts_with(&start));
        let paths = Vec::from_iter(equal.take(MAX_READY).map(|(name, _)| self.dir.join(name)));
        drop(files);
        let whole = paths.iter().find(|path| path.metadata().is_ok_and(|found| found.len() == content.size));
        copy.receive(0, &mut Pulsing(File::open(whole.ok_or(io::ErrorKind::NotFound)?)?, pulse))
    }

    /// Reads what has arrived of one of this user's files, from byte `from` on. Those bytes may not be verified yet.
    pub fn read_arrived(&self, user: &str, content: Object, from: u64) -> io::Result<Box<dyn Read>> {
        let start = content_name(user, content);
        let files = self.files();
        let equal = files.range(start.clone()..).take_while(|(name, _)| name.starts_with(&start));
        let copies = Vec::from_iter(equal.filter_map(|(_, kept)| kept.copy.clone()));
        drop(files);
        let is_usable = |copy: &&Arc<SharedCopy>| {
            copy.arrived() > from && (copy.is_intact(true) || *locked(&copy.state) != State::Spoiled)
        };
        let mut file = File::open(&copies.iter().find(is_usable).ok_or(io::ErrorKind::NotFound)?.path)?;
        file.seek(SeekFrom::Start(from))?;
        Ok(Box::new(file.take(content.size - from)))
    }

    fn files(&self) -> MutexGuard<'_, BTreeMap<String, Kept>> {
        let mut files = locked(&self.files);
        if files.is_empty() {
            files.extend(fs::read_dir(&self.dir).into_iter().flatten().flatten().filter_map(|entry| {
                let stamp = Stamp::of(&entry.metadata().ok()?);
                // Each new link has moved the time of change.
                let used = if cfg!(unix) { stamp.last_change() } else { SystemTime::now() };
                Some((entry.file_name().into_string().ok()?, Kept { bytes: stamp.size, used, copy: None }))
            }));
        }
        files
    }

    /// Deletes unused files, the oldest first, until the rest is within the limits and `wanted` bytes have been freed.
    pub fn trim(&self, wanted: u64) -> io::Result<()> {
        let mut ready = locked(&self.ready);
        let surplus = if wanted > 0 { ready.len() } else { ready.len().saturating_sub(MAX_READY) };
        let old = ready.iter().take_while(|(_, used, _)| used.elapsed() > READY_FOR).count();
        let leaving =
            Vec::from_iter(ready.extract_if(..surplus.max(old), |(.., dataset)| Arc::strong_count(dataset) == 1));
        // Deleting their views takes time.
        drop(ready);
        drop(leaving);

        let mut files = self.files();
        let bytes = files.values().map(|kept| kept.bytes).fold(0, u64::saturating_add);
        let mut excess = wanted.max(bytes.saturating_sub(self.max_bytes.load(Ordering::Relaxed)));
        let now = SystemTime::now();
        let mut unused = Vec::new();
        for (name, kept) in files.iter_mut() {
            if kept.copy.as_ref().is_some_and(|copy| Arc::strong_count(copy) > 1) {
                kept.used = now;
            } else if excess > 0 || kept.used + KEPT_FOR < now {
                unused.push((kept.used, name.clone()));
            }
        }
        unused.order_by_key(|(used, _)| *used);
        for (used, name) in unused {
            if excess > 0 || used + KEPT_FOR < now {
                remove_all(&self.dir.join(&name))?;
                excess = excess.saturating_sub(files.remove(&name).map_or(0, |kept| kept.bytes));
            }
        }
        Ok(())
    }
}

fn content_name(user: &str, content: Object) -> String {
    letters(&format!("{content} {user}"))
}

fn letters(text: &str) -> String {
    Object::of(text.as_bytes()).to_string()[..32].to_owned()
}

/// The copies that are still to be fetched.
struct Missing<'a>(VecDeque<&'a SharedCopy>);

impl Sink for Missing<'_> {
    fn remaining(&self) -> Option<u64> {
        Some(self.0.iter().map(|copy| copy.entry.content.size - copy.arrived()).fold(0, u64::saturating_add))
    }

    fn wanted(&mut self) -> io::Result<Vec<Part>> {
        Ok(self.0.iter().take(BATCH_OBJECTS).map(|copy| (copy.entry.content, copy.arrived())).collect())
    }

    fn take(&mut self, part: Part, bytes: &mut dyn Read) -> io::Result<()> {
        let is_meant = |copy: &&SharedCopy| copy.entry.content == part.0 && (part.1 == 0 || copy.arrived() == part.1);
        if let Some(at) = self.0.iter().position(is_meant) {
            self.0[at].receive(part.1, bytes)?;
            self.0.remove(at);
        }
        Ok(())
    }
}
