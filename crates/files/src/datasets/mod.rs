//! A worker's cache of datasets: large read-only inputs that are stored once and shared by all slots.
//!
//! Dataset files bypass the object store, which packs and encrypts its contents and shares them between users. Each is
//! a plain file named `CONTENT-PLACE`: a hash of its user and bytes, then a hash of its path, mode and time. Versions
//! of a dataset therefore share their unchanged files, and users share nothing. All of it is a cache.
//!
//! A job sees a dataset through a *view*: a tree of read-only directories with hard links to the cached files.
//!
//! Jobs get hard links because mounts need rights that users lack, and `find` skips symbolic links. The files are
//! checked after each job, because permissions do not stop root.

mod copy;
#[cfg(all(test, unix))]
mod tests;
mod view;

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime};

use copy::{CopyState, SharedCopy};
use mutirao_os::{FileStamp, locked, shows_changes};
pub use view::ReadyDataset;

use crate::link::{ObjectPart, ObjectSink};
use crate::local::remove_all;
use crate::store::{BATCH_OBJECTS, ObjectStore};
use crate::{FileEntry, KeepaliveFn, KeepaliveReader, Object, Tree, TreeNode, TreePath, listing, refused};

/// How long a recently used dataset is protected from eviction, even if the cache exceeds its size limit. Otherwise a
/// dataset larger than the limit would be downloaded again for every job.
const READY_TTL: Duration = Duration::from_secs(3600);
const MAX_READY: usize = 16;

/// Files that have been unused for this long are deleted.
const FILE_TTL: Duration = Duration::from_secs(7 * 24 * 3600);

/// A job skips checking its dataset for modifications at the start if the last check is this recent. The check at the
/// job's end always runs.
const CHECK_TTL: Duration = Duration::from_secs(1);

/// How often a job polls while another job fetches its dataset.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A callback that fetches objects until the sink has all that it needs.
pub type FetchFn<'a> = &'a dyn Fn(&mut dyn ObjectSink) -> io::Result<()>;

/// The description of a dataset that a job requires.
pub struct DatasetSpec {
    /// The dataset's path in the directory of the job.
    pub name: TreePath,
    /// The dataset's [`Tree::digest`].
    pub digest: String,
    /// The dataset's files, by their paths in the directory of the job.
    pub tree: Tree,
    root: Object,
    /// The directories of the dataset, parents before children.
    directories: Vec<TreePath>,
}

impl DatasetSpec {
    /// Moves the entry `name` out of the inputs of a job. Fails unless it is a file or a directory.
    pub fn take(name: &TreePath, inputs: &mut Tree) -> io::Result<DatasetSpec> {
        let top = inputs.get(name).filter(|node| !matches!(node, TreeNode::Link(_)));
        let top =
            top.ok_or_else(|| refused(format!("the dataset {name:?} is not a file or directory among the inputs")))?;
        let mut tree = Tree::default();
        for (path, node) in [(name, top)].into_iter().chain(inputs.descendants(name)) {
            tree.insert(path.clone(), node.clone())?;
        }
        inputs.remove(name);
        if !cfg!(unix) {
            tree = tree.without_links()?;
        }
        let own = tree.iter().filter(|(path, node)| node.is_directory() && !name.is_below(path));
        let directories = own.map(|(path, _)| path.clone()).collect();
        let root = listing::write(&tree, &mut Default::default());
        Ok(DatasetSpec { name: name.clone(), digest: tree.digest(), tree, root, directories })
    }
}

/// A file in the cache directory.
struct CachedFile {
    bytes: u64,
    last_used: SystemTime,
    /// `None` if only an earlier process has used the file.
    copy: Option<Arc<SharedCopy>>,
}

/// A worker's cache of dataset files.
#[derive(Default)]
pub struct DatasetCache {
    dir: PathBuf,
    scratch: PathBuf,
    /// The size limit of the cache. A change takes effect at the next trim.
    pub max_bytes: AtomicU64,
    /// Its size at the last trim.
    pub bytes: AtomicU64,
    slots: usize,
    /// The cached files by name. Loaded from the disk whenever the map is empty.
    files: Mutex<BTreeMap<String, CachedFile>>,
    /// The ready datasets with their user and last use, least recently used first.
    ready: Mutex<Vec<(String, Instant, Arc<ReadyDataset>)>>,
    /// The users and names of the datasets that are being fetched.
    fetching: Mutex<HashSet<(String, TreePath)>>,
}

impl DatasetCache {
    /// Caches up to `max_bytes` of files in `dir`, and keeps views in `scratch`. Both must be on the disk on which jobs
    /// run.
    pub fn new(dir: PathBuf, scratch: PathBuf, max_bytes: u64, slots: usize) -> DatasetCache {
        DatasetCache { dir, scratch, max_bytes: max_bytes.into(), slots, ..DatasetCache::default() }
    }

    /// Fetches the files of a dataset that are not cached for this user. Fails with `StorageFull` if even evicting from
    /// `store` does not free enough space.
    pub fn get_or_fetch(
        &self,
        user: &str,
        wanted: &Arc<DatasetSpec>,
        store: &ObjectStore,
        fetch: FetchFn<'_>,
        keepalive: KeepaliveFn<'_>,
    ) -> io::Result<Arc<ReadyDataset>> {
        let claim = (user.to_owned(), wanted.name.clone());
        loop {
            if let Some(dataset) = self.find_ready(user, wanted) {
                return Ok(dataset);
            }
            if locked(&self.fetching).insert(claim.clone()) {
                break;
            }
            keepalive()?;
            std::thread::sleep(POLL_INTERVAL);
        }
        let made = self.make_ready(user, wanted, store, fetch, keepalive);
        locked(&self.fetching).remove(&claim);
        made.and_then(|dataset| self.trim(0).map(|()| dataset))
    }

    fn find_ready(&self, user: &str, wanted: &DatasetSpec) -> Option<Arc<ReadyDataset>> {
        let mut ready = locked(&self.ready);
        let is_same = |other: &DatasetSpec| other.root == wanted.root && other.name == wanted.name;
        let at = ready.iter().position(|(owner, _, dataset)| owner == user && is_same(&dataset.spec))?;
        let (owner, _, dataset) = ready.remove(at);
        let now = Instant::now();
        ready.push((owner, now, Arc::clone(&dataset)));
        drop(ready);
        if dataset.check(now.checked_sub(CHECK_TTL).unwrap_or(now)).is_ok() {
            return Some(dataset);
        }
        locked(&self.ready).retain(|(.., other)| !Arc::ptr_eq(other, &dataset));
        None
    }

    fn make_ready(
        &self,
        user: &str,
        wanted: &Arc<DatasetSpec>,
        store: &ObjectStore,
        fetch: FetchFn<'_>,
        keepalive: KeepaliveFn<'_>,
    ) -> io::Result<Arc<ReadyDataset>> {
        mutirao_os::create_scratch_dir(&self.scratch)?;
        mutirao_os::create_scratch_dir(&self.dir)?;
        let reliable_stamps = shows_changes(&self.dir);
        let files = wanted.tree.files();
        let copies = Vec::from_iter(
            files.map(|(name, entry)| self.shared_copy(user, &wanted.name, name, *entry, reliable_stamps)),
        );
        // A file whose download was resumed is verified in the next iteration.
        while self.fetch_missing(user, &copies, store, fetch, keepalive)? {}
        let dataset = Arc::new(ReadyDataset {
            spec: Arc::clone(wanted),
            copies,
            has_reliable_stamps: reliable_stamps,
            scratch: self.scratch.clone(),
            idle: Mutex::default(),
            checked: Mutex::new(Ok(Instant::now())),
        });
        dataset.make_views(self.slots)?;
        locked(&self.ready).push((user.to_owned(), Instant::now(), Arc::clone(&dataset)));
        Ok(dataset)
    }

    /// Returns the cached copy of a dataset file that all jobs share. If a job has modified that copy, returns a new
    /// one.
    fn shared_copy(
        &self,
        user: &str,
        dataset: &TreePath,
        name: &TreePath,
        entry: FileEntry,
        reliable_stamps: bool,
    ) -> Arc<SharedCopy> {
        let place =
            format!("{} {} {} {}", dataset.depth(), listing::escape(name), entry.mode, entry.modified.unwrap_or(0));
        let file = format!("{}-{}", content_name(user, entry.content), short_hash(&place));
        let known = self.files().get(&file).and_then(|cached| cached.copy.clone());
        if let Some(copy) = known
            && (copy.is_intact(reliable_stamps) || *locked(&copy.state) == CopyState::Unchecked)
        {
            return copy;
        }
        let copy = Arc::new(SharedCopy { path: self.dir.join(&file), entry, state: Mutex::new(CopyState::Unchecked) });
        self.files().insert(
            file,
            CachedFile { bytes: entry.content.size, last_used: SystemTime::now(), copy: Some(Arc::clone(&copy)) },
        );
        copy
    }

    /// Fetches the files that are not on disk yet. Returns whether any were missing.
    fn fetch_missing(
        &self,
        user: &str,
        copies: &[Arc<SharedCopy>],
        store: &ObjectStore,
        fetch: FetchFn<'_>,
        keepalive: KeepaliveFn<'_>,
    ) -> io::Result<bool> {
        let mut missing = VecDeque::new();
        for copy in copies {
            if !copy.is_ready(keepalive)? {
                missing.push_back(&**copy);
            }
        }
        if missing.is_empty() {
            return Ok(false);
        }
        let bytes =
            missing.iter().map(|copy| copy.entry.content.size - copy.bytes_received()).fold(0, u64::saturating_add);
        if store.ensure_space(bytes).is_err() {
            self.trim(bytes.saturating_sub(store.free_bytes()))?;
            store.ensure_space(bytes)?;
        }
        missing.retain(|copy| self.copy_from_cache(user, copy, keepalive).is_err());
        fetch(&mut MissingFiles(missing)).map(|()| true)
    }

    /// Copies a file from a cached one that differs only in name, mode or time, to avoid another download.
    fn copy_from_cache(&self, user: &str, copy: &SharedCopy, keepalive: KeepaliveFn<'_>) -> io::Result<()> {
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
        copy.receive(0, &mut KeepaliveReader(File::open(whole.ok_or(io::ErrorKind::NotFound)?)?, keepalive))
    }

    /// Reads the downloaded part of one of this user's files, starting at offset `from`. The data may not be verified
    /// yet.
    pub fn read_partial(&self, user: &str, content: Object, from: u64) -> io::Result<Box<dyn Read>> {
        let start = content_name(user, content);
        let files = self.files();
        let equal = files.range(start.clone()..).take_while(|(name, _)| name.starts_with(&start));
        let copies = Vec::from_iter(equal.filter_map(|(_, cached)| cached.copy.clone()));
        drop(files);
        let is_usable = |copy: &&Arc<SharedCopy>| {
            copy.bytes_received() > from && (copy.is_intact(true) || *locked(&copy.state) != CopyState::Invalidated)
        };
        let mut file = File::open(&copies.iter().find(is_usable).ok_or(io::ErrorKind::NotFound)?.path)?;
        file.seek(SeekFrom::Start(from))?;
        Ok(Box::new(file.take(content.size - from)))
    }

    fn files(&self) -> MutexGuard<'_, BTreeMap<String, CachedFile>> {
        let mut files = locked(&self.files);
        if files.is_empty() {
            files.extend(fs::read_dir(&self.dir).into_iter().flatten().flatten().filter_map(|entry| {
                let stamp = FileStamp::of(&entry.metadata().ok()?);
                // Each new hard link updates the ctime, so that is the time of last use.
                let last_used = if cfg!(unix) { stamp.last_change() } else { SystemTime::now() };
                Some((entry.file_name().into_string().ok()?, CachedFile { bytes: stamp.size, last_used, copy: None }))
            }));
        }
        files
    }

    /// Evicts unused files, oldest first, until the cache is within its limits and `wanted` bytes have been freed.
    pub fn trim(&self, wanted: u64) -> io::Result<()> {
        let mut ready = locked(&self.ready);
        let surplus = if wanted > 0 { ready.len() } else { ready.len().saturating_sub(MAX_READY) };
        let old = ready.iter().take_while(|(_, used, _)| used.elapsed() > READY_TTL).count();
        let evicted =
            Vec::from_iter(ready.extract_if(..surplus.max(old), |(.., dataset)| Arc::strong_count(dataset) == 1));
        // Release the lock first, because deleting the views of datasets is slow.
        drop(ready);
        drop(evicted);

        let mut files = self.files();
        let size_of = |files: &BTreeMap<_, CachedFile>| files.values().map(|it| it.bytes).fold(0, u64::saturating_add);
        let mut excess = wanted.max(size_of(&files).saturating_sub(self.max_bytes.load(Ordering::Relaxed)));
        let now = SystemTime::now();
        let mut unused = Vec::new();
        for (name, cached) in files.iter_mut() {
            if cached.copy.as_ref().is_some_and(|copy| Arc::strong_count(copy) > 1) {
                cached.last_used = now;
            } else if excess > 0 || cached.last_used + FILE_TTL < now {
                unused.push((cached.last_used, name.clone()));
            }
        }
        unused.sort_by_key(|(used, _)| *used);
        for (used, name) in unused {
            if excess > 0 || used + FILE_TTL < now {
                remove_all(&self.dir.join(&name))?;
                excess = excess.saturating_sub(files.remove(&name).map_or(0, |cached| cached.bytes));
            }
        }
        self.bytes.store(size_of(&files), Ordering::Relaxed);
        Ok(())
    }
}

fn content_name(user: &str, content: Object) -> String {
    short_hash(&format!("{content} {user}"))
}

fn short_hash(text: &str) -> String {
    Object::of(text.as_bytes()).to_string()[..32].to_owned()
}

/// The dataset files that still have to be fetched.
struct MissingFiles<'a>(VecDeque<&'a SharedCopy>);

impl ObjectSink for MissingFiles<'_> {
    fn remaining(&self) -> Option<u64> {
        Some(self.0.iter().map(|copy| copy.entry.content.size - copy.bytes_received()).fold(0, u64::saturating_add))
    }

    fn wanted(&mut self) -> io::Result<Vec<ObjectPart>> {
        Ok(self.0.iter().take(BATCH_OBJECTS).map(|copy| (copy.entry.content, copy.bytes_received())).collect())
    }

    fn receive(&mut self, part: ObjectPart, bytes: &mut dyn Read) -> io::Result<()> {
        let is_match =
            |copy: &&SharedCopy| copy.entry.content == part.0 && (part.1 == 0 || copy.bytes_received() == part.1);
        if let Some(at) = self.0.iter().position(is_match) {
            self.0[at].receive(part.1, bytes)?;
            self.0.remove(at);
        }
        Ok(())
    }
}
