//! Gives each run a directory with its inputs, and keeps them for the next run of the same set. Everything blocks.
//!
//! A set is downloaded once, into an *original* that no run sees. A run gets a copy. Afterwards, what the run has
//! created or changed is removed from that copy, which then waits as a *spare* for the next run. So only changed files
//! are copied again. A [`Stamp`] shows any change, also one by a job that runs as root.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, TryLockError};
use std::time::{Duration, Instant, SystemTime};
use std::{mem, thread};

use mutirao_auth::nonce;
use mutirao_os::create_scratch_dir;
use mutirao_sorted::{Order, SortedMap};
use mutirao_store::files::check_room;
use mutirao_wire::files::Listing;

use super::Remote;
use super::tree::{Content, at, is_executable, make_executable, make_place, receive, walk};

/// A set that no run has used for this long is deleted.
const KEPT_FOR: Duration = Duration::from_secs(3600);

/// The most sets that are kept.
const MAX_SETS: usize = 64;

/// The pause of a run that waits for the download of another one.
const PAUSE: Duration = Duration::from_millis(5);

/// What is known about a file or a directory without reading it.
#[derive(Clone, PartialEq)]
pub(super) struct Stamp {
    /// The size in bytes and the time of modification. `None` for a directory.
    content: Option<(u64, Option<SystemTime>)>,
    kind: fs::FileType,
    permissions: fs::Permissions,
    /// For a file, the time of its last change, which no program can set. For a directory, its user and group.
    status: (i64, i64),
}

impl Stamp {
    fn of(metadata: &Metadata) -> Stamp {
        #[cfg(unix)]
        let status = {
            use std::os::unix::fs::MetadataExt;
            match metadata.is_dir() {
                true => (metadata.uid().into(), metadata.gid().into()),
                false => (metadata.ctime(), metadata.ctime_nsec()),
            }
        };
        #[cfg(not(unix))]
        let status = (0, 0);
        let content = (!metadata.is_dir()).then(|| (metadata.len(), metadata.modified().ok()));
        Stamp { content, kind: metadata.file_type(), permissions: metadata.permissions(), status }
    }

    fn at(path: &Path) -> io::Result<Stamp> {
        path.symlink_metadata().map(|metadata| Stamp::of(&metadata))
    }

    /// Whether this is still the input that it was, and so no output. Other permissions do not make it one.
    pub(super) fn has_content_of(&self, metadata: &Metadata) -> bool {
        self.content == Stamp::of(metadata).content
    }
}

/// The stamps of everything in a directory by relative paths, so parents come first. The empty path is the directory.
pub(super) type Stamps = BTreeMap<PathBuf, Stamp>;

/// A directory of the cache. It is deleted when this is dropped.
struct Tree {
    dir: PathBuf,
    stamps: Stamps,
}

impl Drop for Tree {
    fn drop(&mut self) {
        // What remains is deleted when the node ends.
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// The original of a set. It is locked during its download, and has one owner more for each run that uses it.
type Original = Arc<Mutex<Option<Arc<Tree>>>>;

struct Kept {
    original: Original,
    spares: Vec<Tree>,
    /// The size of one tree.
    bytes: u64,
    used: Instant,
}

/// The inputs in the directory of a run.
#[derive(Default)]
pub(super) struct Inputs {
    pub(super) stamps: Stamps,
    /// The key of their set, which stays in the cache as long as this exists.
    kept: Option<(String, Original)>,
}

/// The inputs that a worker keeps.
pub(super) struct Cache {
    dir: PathBuf,
    /// The most bytes of originals and spares. Originals that runs are using stay even beyond it.
    max_bytes: u64,
    sets: Mutex<SortedMap<String, Kept>>,
}

impl Cache {
    /// `dir` is created with the first set. It must be on the disk of the directories of runs.
    pub(super) fn new(dir: PathBuf, max_bytes: u64) -> Cache {
        Cache { dir, max_bytes, sets: Mutex::default() }
    }

    fn sets(&self) -> MutexGuard<'_, SortedMap<String, Kept>> {
        self.sets.lock().expect("no holder of this lock panics")
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sets().is_empty()
    }

    /// Creates `dir` with the inputs of a set. `key` names the master, the set and its version; without it nothing is
    /// kept. `after`: the folder of a run that also gets the outputs of its predecessors.
    pub(super) fn provide(
        &self,
        remote: &Remote,
        listing: &Listing,
        after: Option<&Remote>,
        key: Option<String>,
        dir: &Path,
    ) -> io::Result<Inputs> {
        let bytes = listing.files.values().copied().fold(0, u64::saturating_add);
        let download = |dir: &Path| self.make_room(dir, bytes).and_then(|()| download(remote, listing, after, dir));
        match key.filter(|_| self.max_bytes > 0) {
            Some(key) => self.provide_kept(key, bytes, dir, &download, &|| remote.pause(PAUSE)),
            None => download(dir).map(|stamps| Inputs { stamps, kept: None }),
        }
    }

    fn provide_kept(
        &self,
        key: String,
        bytes: u64,
        dir: &Path,
        download: &dyn Fn(&Path) -> io::Result<Stamps>,
        pause: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<Inputs> {
        let mut sets = self.sets();
        let new = || Kept { original: Original::default(), spares: Vec::new(), bytes, used: Instant::now() };
        let kept = sets.entry(key.clone()).or_insert_with(new);
        let original = Arc::clone(&kept.original);
        let spare = kept.spares.pop();
        drop(sets);
        self.trim(self.max_bytes);

        create_scratch_dir(dir.parent().unwrap_or(dir))?;
        let reused = spare.and_then(|mut spare| {
            let stamps = remove_changes(&spare.dir, mem::take(&mut spare.stamps)).ok()?;
            fs::rename(&spare.dir, dir).ok().map(|()| stamps)
        });
        let mut stamps = reused.unwrap_or_default();
        let mut damaged = None;
        loop {
            let tree = self.load(&original, damaged.as_ref(), download, pause)?;
            // The outputs of predecessors are not in the listing.
            let bytes = tree.stamps.values().filter_map(|stamp| Some(stamp.content?.0)).sum();
            self.sets().entry(key.clone()).and_modify(|kept| kept.bytes = kept.bytes.max(bytes));
            match self.complete(dir, &mut stamps, &tree) {
                // Somebody has changed the original, for example a program that cleans the temporary directory.
                Err(error) if error.kind() == ErrorKind::NotFound && damaged.is_none() => damaged = Some(tree),
                done => return done.map(|()| Inputs { stamps, kept: Some((key, original)) }),
            }
        }
    }

    /// The original of a set. It is downloaded if there is none, or only the `damaged` one.
    fn load(
        &self,
        original: &Original,
        damaged: Option<&Arc<Tree>>,
        download: &dyn Fn(&Path) -> io::Result<Stamps>,
        pause: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<Arc<Tree>> {
        // Waiting in `lock` would keep a job from being stopped.
        let mut place = loop {
            match original.try_lock() {
                Ok(place) => break place,
                Err(TryLockError::Poisoned(error)) => break error.into_inner(),
                Err(TryLockError::WouldBlock) => pause()?,
            }
        };
        if let Some(tree) = place.as_ref().filter(|tree| !damaged.is_some_and(|damaged| Arc::ptr_eq(tree, damaged))) {
            return Ok(Arc::clone(tree));
        }
        let mut tree = Tree { dir: self.dir.join(nonce()), stamps: Stamps::new() };
        tree.stamps = download(&tree.dir)?;
        Ok(Arc::clone(place.insert(Arc::new(tree))))
    }

    /// Copies what `dir` lacks. Fails with `NotFound` if the original is not as it was downloaded.
    fn complete(&self, dir: &Path, stamps: &mut Stamps, original: &Tree) -> io::Result<()> {
        let missing = Vec::from_iter(original.stamps.iter().filter(|(name, _)| !stamps.contains_key(*name)));
        if missing.is_empty() {
            return Ok(());
        }
        self.make_room(dir, missing.iter().filter_map(|(_, stamp)| Some(stamp.content?.0)).sum())?;
        for (name, stamp) in missing {
            let path = dir.join(name);
            if let Some((_, modified)) = stamp.content {
                let mut source = File::open(original.dir.join(name))?;
                let is_executable = is_executable(&source.metadata()?);
                // Where the file system can, this clones the file instead of copying its bytes.
                write_input(&path, is_executable, modified, |file| io::copy(&mut source, file).map(drop))?;
                if Stamp::of(&source.metadata()?) != *stamp {
                    return Err(io::Error::new(ErrorKind::NotFound, "the worker's copy of an input keeps changing"));
                }
            } else {
                fs::create_dir_all(&path)?;
            }
            stamps.insert(name.clone(), Stamp::at(&path)?);
        }
        outlast(stamps, &self.dir.join(nonce()))
    }

    /// Creates `dir`, and checks that its disk has room. Unused sets give way if it has none.
    fn make_room(&self, dir: &Path, bytes: u64) -> io::Result<()> {
        let after_trimming = |_| {
            self.trim(0);
            check_room(dir, bytes, 0)
        };
        let room = create_scratch_dir(dir).and_then(|()| check_room(dir, bytes, 0).or_else(after_trimming));
        room.map_err(|error| io::Error::other(format!("the worker cannot store the inputs: {error}")))
    }

    /// Takes the directory of a run that has ended as a spare, if it can be one.
    pub(super) fn take_back(&self, inputs: Inputs, dir: &Path) {
        let Some((key, original)) = inputs.kept else { return };
        let mut spare = Tree { dir: self.dir.join(nonce()), stamps: Stamps::new() };
        let is_moved = shows_changes(dir) && fs::rename(dir, &spare.dir).is_ok();
        let stamps = is_moved.then(|| remove_changes(&spare.dir, inputs.stamps).ok()).flatten();
        if let Some(kept) = self.sets().get_mut(&key) {
            kept.used = Instant::now();
            if let Some(stamps) = stamps {
                spare.stamps = stamps;
                kept.spares.push(spare);
            }
        }
        drop(original);
        self.trim(self.max_bytes);
    }

    /// Deletes what is too old or beyond the limit.
    pub(super) fn tidy(&self) {
        self.trim(self.max_bytes);
    }

    /// Deletes until at most `max_bytes` are left: first spares, then originals, each in the order of their last use.
    fn trim(&self, max_bytes: u64) {
        // These are dropped after the lock, because deleting takes time.
        let mut spares = Vec::new();
        let mut removed = Vec::new();
        let mut sets = self.sets();
        let mut by_age = Vec::from_iter(sets.iter().map(|(key, kept)| (kept.used, key.clone())));
        by_age.order();
        let size = |kept: &Kept| u128::from(kept.bytes) * (1 + kept.spares.len() as u128);
        let mut total: u128 = sets.values().map(size).sum();
        for (_, key) in &by_age {
            let kept = sets.get_mut(key).expect("it has just been listed");
            while total > max_bytes.into()
                && let Some(spare) = kept.spares.pop()
            {
                total -= u128::from(kept.bytes);
                spares.push(spare);
            }
        }
        for (used, key) in &by_age {
            let is_due = total > max_bytes.into() || sets.len() > MAX_SETS || used.elapsed() > KEPT_FOR;
            if is_due && Arc::strong_count(&sets[key].original) == 1 {
                total -= size(&sets[key]);
                removed.extend(sets.remove(key));
            }
        }
    }
}

/// Fills a directory with the files of a folder.
fn download(remote: &Remote, listing: &Listing, after: Option<&Remote>, dir: &Path) -> io::Result<Stamps> {
    // Times are coarse. With an earlier one, any change by the service shows.
    let modified = Some(SystemTime::now() - Duration::from_secs(5));
    receive(remote, listing, &mut |arrival| {
        let path = make_place(dir, arrival.name, arrival.content.is_dir())?;
        match arrival.content {
            Content::Directory => Ok(()),
            content => write_input(&path, arrival.is_executable, modified, |file| content.copy_to(file)),
        }
    })?;
    after.map_or(Ok(()), |folder| super::after::download(folder, dir))?;
    stamps_of(dir)
}

fn stamps_of(dir: &Path) -> io::Result<Stamps> {
    let mut stamps = Stamps::from([(PathBuf::new(), Stamp::at(dir)?)]);
    walk(dir, Path::new(""), &mut |name, path| {
        let stamp = Stamp::at(path)?;
        Ok(stamps.entry(name.to_owned()).or_insert(stamp).kind.is_dir())
    })?;
    Ok(stamps)
}

pub(super) fn write_input(
    path: &Path,
    is_executable: bool,
    modified: Option<SystemTime>,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let mut file = File::create(path).map_err(at(path))?;
    fill(&mut file)?;
    modified.map_or(Ok(()), |time| file.set_modified(time))?;
    if is_executable {
        make_executable(&file)?;
        // A process that another thread is just starting has the file open for writing too, and until it has closed it
        // the file cannot be executed. It also shares this lock, so the second lock waits for that.
        if file.lock().is_ok() {
            drop(file);
            File::open(path)?.lock_shared()?;
        }
    }
    Ok(())
}

/// Removes everything from a directory that has another stamp than in `stamps`, or none. Returns the stamps of the
/// rest.
fn remove_changes(dir: &Path, mut stamps: Stamps) -> io::Result<Stamps> {
    // If the directory itself has become a link, the files behind it are not ours.
    let own = stamps.remove_entry(Path::new("")).filter(|(_, stamp)| Stamp::at(dir).is_ok_and(|now| now == *stamp));
    let mut unchanged = Stamps::from([own.ok_or(ErrorKind::NotFound)?]);
    walk(dir, Path::new(""), &mut |name, path| {
        let now = Stamp::at(path)?;
        match stamps.remove_entry(name).filter(|(_, stamp)| *stamp == now) {
            Some((name, stamp)) => Ok(unchanged.entry(name).or_insert(stamp).kind.is_dir()),
            None if now.kind.is_dir() => fs::remove_dir_all(path).map(|()| false),
            None => fs::remove_file(path).map(|()| false),
        }
    })?;
    Ok(unchanged)
}

/// Waits until the clock of the file system has moved past the stamps, so that the next change gets another time.
fn outlast(stamps: &Stamps, probe: &Path) -> io::Result<()> {
    let newest = stamps.values().filter(|stamp| stamp.content.is_some()).map(|stamp| stamp.status).max();
    // The coarsest clocks move every two seconds.
    let until = Instant::now() + Duration::from_secs(3);
    create_scratch_dir(probe.parent().unwrap_or(probe))?;
    loop {
        fs::write(probe, "x")?;
        if cfg!(not(unix)) || Some(Stamp::at(probe)?.status) > newest || Instant::now() > until {
            return fs::remove_file(probe);
        }
        thread::sleep(Duration::from_millis(1));
    }
}

/// Whether stamps show every change below `dir`. In a tmpfs, writing through mapped memory can leave the times as they
/// are.
#[cfg(target_os = "linux")]
fn shows_changes(dir: &Path) -> bool {
    const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;
    rustix::fs::statfs(dir).is_ok_and(|disk| disk.f_type != TMPFS_MAGIC)
}

/// Whether stamps show every change. Only Unix has a time that programs cannot set.
#[cfg(not(target_os = "linux"))]
fn shows_changes(_: &Path) -> bool {
    cfg!(unix)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    use super::*;

    /// A cache whose sets count as 100 bytes, and have the files `a` and `sub/b`.
    struct Bench {
        root: tempfile::TempDir,
        cache: Cache,
        downloads: AtomicUsize,
    }

    impl Bench {
        fn new(max_bytes: u64) -> Bench {
            let root = tempfile::tempdir().unwrap();
            Bench { cache: Cache::new(root.path().join("cache"), max_bytes), root, downloads: AtomicUsize::new(0) }
        }

        /// Checks that a run gets its inputs and nothing else, and then lets it do its work.
        fn run(&self, key: &str, work: impl FnOnce(&Path)) {
            let download = |dir: &Path| {
                self.downloads.fetch_add(1, SeqCst);
                fs::create_dir_all(dir.join("sub"))?;
                ["a", "sub/b"].iter().try_for_each(|name| fs::write(dir.join(name), key))?;
                stamps_of(dir)
            };
            let dir = self.root.path().join(nonce());
            let inputs = self.cache.provide_kept(key.to_owned(), 100, &dir, &download, &|| Ok(())).unwrap();
            assert_eq!(Vec::from_iter(stamps_of(&dir).unwrap().into_keys()), ["", "a", "sub", "sub/b"].map(Path::new));
            assert!(["a", "sub/b"].iter().all(|name| fs::read_to_string(dir.join(name)).unwrap() == key));
            work(&dir);
            self.cache.take_back(inputs, &dir);
        }
    }

    #[test]
    fn runs_that_start_together_share_one_download() {
        let bench = Bench::new(1000);
        thread::scope(|scope| (0..8).for_each(|_| _ = scope.spawn(|| bench.run("one", |_| {}))));
        assert_eq!(bench.downloads.load(SeqCst), 1);
    }

    #[cfg(unix)]
    #[test]
    fn no_change_of_a_run_reaches_the_next_one() {
        let bench = Bench::new(1000);
        let foreign = tempfile::tempdir().unwrap();
        fs::write(foreign.path().join("precious"), "").unwrap();
        bench.run("one", |dir| {
            let time = dir.join("a").metadata().unwrap().modified().unwrap();
            fs::write(dir.join("a"), "two").unwrap();
            File::open(dir.join("a")).unwrap().set_modified(time).unwrap();
        });
        bench.run("one", |dir| fs::write(dir.join("sub/new"), "").unwrap());
        for name in ["sub", ""] {
            bench.run("one", |dir| {
                let path: PathBuf = dir.join(name).components().collect();
                fs::remove_dir_all(&path).unwrap();
                std::os::unix::fs::symlink(foreign.path(), path).unwrap();
            });
        }
        bench.run("one", |_| {});
        assert!(bench.downloads.load(SeqCst) == 1 && foreign.path().join("precious").exists());
    }

    #[test]
    fn a_changed_original_is_downloaded_again() {
        let bench = Bench::new(1000);
        bench.run("one", |dir| {
            fs::remove_file(dir.join("a")).unwrap();
            let original = fs::read_dir(&bench.cache.dir).unwrap().next().unwrap().unwrap().path();
            fs::write(original.join("a"), "longer").unwrap();
        });
        bench.run("one", |_| {});
        assert_eq!(bench.downloads.load(SeqCst), 2);
    }

    #[test]
    fn the_set_that_was_used_longest_ago_gives_way() {
        let bench = Bench::new(200);
        for (key, downloads) in [("a", 1), ("b", 2), ("a", 2), ("c", 3), ("a", 3), ("b", 4)] {
            bench.run(key, |_| {});
            assert_eq!(bench.downloads.load(SeqCst), downloads, "{key}");
            assert!(fs::read_dir(&bench.cache.dir).unwrap().count() <= 2);
        }
    }
}
