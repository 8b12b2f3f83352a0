//! A worker's cache of the directories in which `--setup` commands run, so that later jobs can reuse what a setup has
//! built.
//!
//! Setups in the same *family* can reuse a directory: they have the same command, variables and name, and come from the
//! same user of the same master or neighbour. A directory is prepared for one run at a time, and only while no job is
//! using it. It is emptied first, unless a setup has succeeded there with the same inputs and nothing has changed
//! since.
//!
//! ```text
//!   setups/FAMILY-N/files          the inputs, and the files that the setup produced
//!   setups/FAMILY-N/inputs.json    lists the inputs; its mtime is the time of the last setup
//!   setups/FAMILY-N/succeeded      the digest of the inputs, and the fingerprint of `files` after the setup
//!   setups/FAMILY-N/doubts.json    the setup's sandbox violations
//!   setups/FAMILY-N/spares         copies for the next jobs
//!   setups/FAMILY-N/.home          the setup's private home
//!   setups/FAMILY-N/.uses.json     what the setup has read and missed
//!   setups/packages                the unpacked packages that environments share
//! ```
//!
//! Everything here can be recreated. The run for which a directory is prepared is not persisted.
//!
//! Jobs share the directory, because an environment's scripts name its absolute path, so a copy would not be private.
//! Permissions do not stop root, so the worker checks it after each job. A sandboxed job can only read it. The worker
//! then never works where a guest is changing links, and measuring a job's disk need not walk a whole environment.

mod caches;
mod changes;
mod contents;
mod environment;
mod eviction;
mod packages;
mod products;

use std::collections::{HashSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, io};

pub use caches::CacheAccess;
pub(crate) use contents::link;
pub(crate) use environment::CondaInstallation;
pub use environment::JobCondaEnv;
pub use eviction::CacheDisk;
use mutirao_os::locked;
use mutirao_process::sandbox::SandboxViolation;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::setup::SetupSpec;
use mutirao_wire::stable_text::format_stable;
pub(crate) use packages::{ChangeCause, PackageArchive, PackageStore};
pub(crate) use products::SetupProducts;

use crate::Failure;

/// A failed setup is not retried for this long. In the meantime, the other jobs of its run fail with the same error.
const FAILURE_TTL: Duration = Duration::from_secs(30);

/// How often a job that is waiting for another job's setup checks whether it has been stopped.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The maximum number of directories. The oldest are deleted first.
const MAX_DIRS: usize = 64;

const SUCCEEDED: &str = "succeeded";
const VIOLATIONS_FILE: &str = "doubts.json";
const REPORT_FILE: &str = ".uses.json";
pub(crate) const HOME_DIR: &str = ".home";

/// The names that the worker uses beside a setup's directory.
pub(crate) const ENTRIES: [&str; 8] = [
    contents::FILES,
    contents::MANIFEST_FILE,
    SUCCEEDED,
    VIOLATIONS_FILE,
    "spares",
    REPORT_FILE,
    HOME_DIR,
    packages::USED_PACKAGES,
];

/// An upper bound on the granularity of file timestamps. Waiting this long after a setup ensures that any write by the
/// first job changes a timestamp, and so can be detected.
const TIMESTAMP_GRANULARITY: Duration = Duration::from_millis(12);

/// A worker's cache of setup directories.
#[derive(Debug)]
pub struct SetupCache {
    cache_dir: PathBuf,
    /// The size limit of the cache. A new value applies from the next trim.
    pub max_bytes: AtomicU64,
    /// Its size at the last trim.
    pub bytes: AtomicU64,
    disk: Box<dyn CacheDisk>,
    table: Mutex<SetupTable>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct SetupTable {
    dirs: Vec<SetupEntry>,
    /// Recent runs whose directories were given to other runs. If more jobs of a displaced run arrive, they do not take
    /// another run's directory, or the two runs would keep evicting each other and repeating their setups.
    displaced: VecDeque<SetupKey>,
    /// Recent runs in which a job modified the setup directory. Their jobs no longer use a directory concurrently.
    unshared: VecDeque<SetupKey>,
    preparations: u64,
}

/// Identifies the setup, inputs and run for which a directory is prepared.
#[derive(Clone, Debug, PartialEq)]
struct SetupKey {
    family: String,
    /// The digest of the inputs.
    version: String,
    run: String,
}

#[derive(Debug)]
struct SetupEntry {
    name: String,
    key: SetupKey,
    /// Whether two jobs have used the directory concurrently since it was last idle.
    is_shared: bool,
    /// Whether another run has since forced a fresh setup, so that later runs must not reuse this directory.
    is_superseded: bool,
    /// A serial number that identifies this preparation on the worker.
    number: u64,
    users: usize,
    /// When a job last released the directory.
    released: Option<Instant>,
    state: SetupState,
}

#[derive(Clone, Debug)]
enum SetupState {
    /// The setup is running or, if the directory has no users, was interrupted.
    Preparing,
    Ready(Arc<SetupProducts>),
    Failed(Failure, Instant),
    /// A job has modified the directory.
    Modified,
}

/// The roles that a job's files have for its setup. All paths except `source` are relative to the job's directory.
#[derive(Debug, Default)]
pub struct SetupJobFiles {
    /// The setup's inputs and their parent directories. `digest` is a hash of their contents.
    pub paths: HashSet<PathBuf>,
    pub digest: String,
    /// The datasets that are available in the setup's directory. The digest covers them.
    pub datasets: Vec<Arc<dyn crate::LocalDataset>>,
    /// The directory with the original inputs, if a checkpoint has replaced some in the job's directory.
    pub source: Option<PathBuf>,
    /// Paths that belong only to this job. The setup's products never replace them.
    pub own: HashSet<PathBuf>,
    /// The paths of the job's declared outputs and its checkpoint. Files that the setup created under these paths count
    /// as the job's outputs or checkpoint.
    pub outputs: Vec<PathBuf>,
    /// The file that is the job's standard input.
    pub stdin: Option<PathBuf>,
    /// The paths that were cleared in the directory of the job, because the setup has deleted or replaced them.
    pub removed: OnceLock<HashSet<PathBuf>>,
}

/// One job's access to the setup cache.
#[derive(Debug)]
pub struct SetupAccess {
    pub setups: Arc<SetupCache>,
    /// Identifies the master or neighbour, and the user.
    pub owner: String,
    /// The run (the set of jobs submitted together) that the job belongs to, unless its setup specifies another.
    pub run: String,
    /// The command of the job.
    pub spec: Arc<CommandSpec>,
    /// The job's files, if it has any. Set when the inputs have arrived.
    pub job_files: OnceLock<SetupJobFiles>,
    pub environment: Option<JobCondaEnv>,
}

/// A job's hold on a setup directory, which is neither evicted nor reassigned until this is dropped.
#[derive(Debug)]
pub struct SetupLease {
    pub(crate) setups: Arc<SetupCache>,
    pub(crate) name: String,
    key: SetupKey,
    /// A serial number that identifies this preparation of the directory on the worker.
    pub number: u64,
    /// The setup's products. `None` means that the holder has to run the setup.
    pub(crate) products: Option<Arc<SetupProducts>>,
}

impl SetupCache {
    /// Creates a cache in `cache_dir`, which is created on demand. Unused directories take at most `max_bytes`.
    pub fn new(cache_dir: PathBuf, max_bytes: u64, disk: Box<dyn CacheDisk>) -> SetupCache {
        SetupCache {
            cache_dir,
            max_bytes: max_bytes.into(),
            bytes: 0.into(),
            disk,
            table: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    fn table(&self) -> MutexGuard<'_, SetupTable> {
        locked(&self.table)
    }

    /// Whether the directory with this name has had no job for so long, or has been evicted.
    pub(crate) fn is_unused_for(&self, name: &str, time: Duration) -> bool {
        let is_used = |entry: &SetupEntry| entry.users > 0 || entry.released.is_some_and(|at| at.elapsed() < time);
        !self.table().dirs.iter().any(|entry| entry.name == name && is_used(entry))
    }

    fn lease(self: &Arc<Self>, entry: &mut SetupEntry, key: &SetupKey) -> SetupLease {
        entry.is_shared = entry.users > 0;
        entry.users += 1;
        SetupLease {
            setups: Arc::clone(self),
            name: entry.name.clone(),
            key: key.clone(),
            number: entry.number,
            products: entry.products(),
        }
    }
}

impl SetupAccess {
    /// Leases an already prepared setup directory for a resident command (one whose process stays alive between jobs),
    /// so that the job need not fetch its inputs. `None` if the job has inputs of its own, or the directory is not
    /// ready.
    pub fn lease_without_inputs(&self) -> Option<SetupLease> {
        let CommandSpec { setup: Some(setup), resident: Some(resident), python, .. } = &*self.spec else { return None };
        if resident.has_inputs {
            return None;
        }
        let installed = match &self.environment {
            Some(environment) => Some(self.ready_environment(environment)?),
            None => None,
        };
        let key = self.key(setup, python.as_deref(), true, installed.as_ref().map(SetupLease::dir));
        let mut table = self.setups.table();
        let entry = table.dirs.iter_mut().find(|entry| entry.key == key)?;
        let lease = matches!(entry.state, SetupState::Ready(_)).then(|| self.setups.lease(entry, &key))?;
        if let Some(environment) = &self.environment {
            *locked(&environment.reserved) = installed;
        }
        Some(lease)
    }

    pub(crate) fn job_files(&self) -> &SetupJobFiles {
        self.job_files.get_or_init(SetupJobFiles::default)
    }

    /// Leases the directory for a setup, waiting while another job prepares it. Returns `None` if `is_stopped` becomes
    /// true.
    ///
    /// # Errors
    /// The setup's failure, if it failed recently.
    pub(crate) fn acquire(
        &self,
        setup: &SetupSpec,
        python: Option<&str>,
        is_resident: bool,
        is_stopped: impl Fn() -> bool,
    ) -> Result<Option<SetupLease>, Failure> {
        let environment = self.installed().map(|installed| installed.dir.clone());
        self.acquire_for(setup, self.key(setup, python, is_resident, environment), is_stopped)
    }

    fn acquire_for(
        &self,
        setup: &SetupSpec,
        key: SetupKey,
        is_stopped: impl Fn() -> bool,
    ) -> Result<Option<SetupLease>, Failure> {
        let mut table = self.setups.table();
        loop {
            let at = table.find(setup, &key).unwrap_or_else(|| table.assign(&key, &self.setups.cache_dir));
            table.preparations += 1;
            let number = table.preparations;
            let entry = &mut table.dirs[at];
            match &entry.state {
                SetupState::Ready(_) => return Ok(Some(self.setups.lease(entry, &key))),
                SetupState::Failed(failure, at) if at.elapsed() < FAILURE_TTL => return Err(failure.clone()),
                _ if entry.users == 0 => {
                    entry.state = SetupState::Preparing;
                    entry.number = number;
                    entry.key = key.clone();
                    return Ok(Some(self.setups.lease(entry, &key)));
                }
                _ if is_stopped() => return Ok(None),
                _ => {}
            }
            table = self.setups.changed.wait_timeout(table, POLL_INTERVAL).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// The cache key of a setup. For a resident command, the key omits inputs and variables, because its setup updates
    /// the directory itself. Installed Python packages are thus kept when the caller's modules or variables change.
    fn key(
        &self,
        setup: &SetupSpec,
        python: Option<&str>,
        is_resident: bool,
        environment: Option<PathBuf>,
    ) -> SetupKey {
        let mut text = format_stable("(%, %, %, %)", &[&self.owner, &setup.name, &setup.command, &python]).0;
        // A setup's products may contain the path of its conda environment.
        text.extend(environment.map(|dir| format_stable(" in %", &[&dir]).0));
        text.extend(self.environment.as_ref().map(|environment| &*environment.id));
        let mut version = String::new();
        if !is_resident {
            text += &self.spec.setup_key(setup);
            text += if self.spec.plain { " plain" } else { "" };
            text.extend(self.spec.project.as_ref().map(|project| format_stable(" at %", &[&project.dir]).0));
            version.clone_from(&self.job_files().digest);
            for in_place in setup.datasets.iter().flatten().filter_map(|path| self.spec.datasets_in_place.get(path)) {
                version = contents::digest_of((version + in_place).as_bytes());
            }
        }
        let run = setup.run.clone().unwrap_or_else(|| self.run.clone());
        SetupKey { family: contents::digest_of(text.as_bytes()), version, run }
    }
}

impl SetupEntry {
    fn new(name: String, key: SetupKey) -> SetupEntry {
        let state = SetupState::Preparing;
        SetupEntry { name, key, is_shared: false, is_superseded: false, number: 0, users: 0, released: None, state }
    }

    fn products(&self) -> Option<Arc<SetupProducts>> {
        if let SetupState::Ready(products) = &self.state { Some(Arc::clone(products)) } else { None }
    }

    fn can_serve(&self, setup: &SetupSpec, key: &SetupKey) -> bool {
        let has_same_inputs = self.key.family == key.family && self.key.version == key.version;
        match self.state {
            SetupState::Modified => false,
            _ if self.key == *key => true,
            SetupState::Failed(..) => false,
            _ => has_same_inputs && setup.once && setup.afresh != Some(true) && !self.is_superseded,
        }
    }
}

fn remember(last: &mut VecDeque<SetupKey>, key: SetupKey) {
    last.retain(|other| *other != key);
    last.push_front(key);
    last.truncate(MAX_DIRS);
}

/// The fingerprint recorded by the last setup in a directory, if that setup succeeded with this version of the inputs.
fn stored_fingerprint(root: &Path, version: &str) -> Option<u64> {
    fs::read_to_string(root.join(SUCCEEDED)).ok()?.strip_prefix(version)?.strip_prefix(' ')?.parse().ok()
}

impl SetupTable {
    /// The index of a directory that is prepared, or being prepared, for this setup and that one more job may use.
    fn find(&self, setup: &SetupSpec, key: &SetupKey) -> Option<usize> {
        let is_unshared = self.unshared.contains(key);
        self.dirs.iter().position(|entry| entry.can_serve(setup, key) && !(is_unshared && entry.users > 0))
    }

    /// Assigns a run a directory of its family, preferably one with the same inputs. Returns its index in the table.
    fn assign(&mut self, key: &SetupKey, cache_dir: &Path) -> usize {
        let has_returned = self.displaced.contains(key);
        let is_modified = |entry: &SetupEntry| matches!(entry.state, SetupState::Modified);
        let is_evictable = |entry: &SetupEntry| entry.users == 0 && (!has_returned || is_modified(entry));
        let is_free = |name: &String| self.dirs.iter().all(|entry| entry.name != *name || is_evictable(entry));
        let free = || (0..).map(|nth| format!("{}-{nth}", key.family)).filter(is_free);
        let same_inputs =
            free().take(MAX_DIRS).find(|name| stored_fingerprint(&cache_dir.join(name), &key.version).is_some());
        let name = same_inputs.or_else(|| free().next()).expect("the numbers do not end");
        for former in self.dirs.extract_if(.., |entry| entry.name == name).filter(|entry| !is_modified(entry)) {
            remember(&mut self.displaced, former.key);
        }
        self.dirs.push(SetupEntry::new(name, key.clone()));
        self.dirs.len() - 1
    }
}

impl SetupLease {
    /// Stores the setup's sandbox violations. If there are none, any from an earlier setup in this directory are kept,
    /// because its files are kept too.
    pub(crate) fn store_violations(&self, violations: &[SandboxViolation]) -> io::Result<()> {
        if violations.is_empty() {
            Ok(())
        } else {
            fs::write(self.dir().with_file_name(VIOLATIONS_FILE), serde_json::to_vec(violations)?)
        }
    }

    pub(crate) fn violations(&self) -> Vec<SandboxViolation> {
        let stored = fs::read(self.dir().with_file_name(VIOLATIONS_FILE)).unwrap_or_default();
        serde_json::from_slice(&stored).unwrap_or_default()
    }

    pub(crate) fn report_file(&self) -> PathBuf {
        self.root().join(REPORT_FILE)
    }

    fn root(&self) -> PathBuf {
        self.setups.cache_dir.join(&self.name)
    }

    /// The working directory of the setup.
    pub(crate) fn dir(&self) -> PathBuf {
        self.root().join(contents::FILES)
    }

    /// Whether the directory is unchanged since a successful setup with the same inputs.
    pub(crate) fn is_current(&self) -> bool {
        let stored = stored_fingerprint(&self.root(), &self.key.version);
        stored.is_some() && stored == changes::fingerprint(&self.dir(), |_| {}).ok()
    }

    /// Whether the directory is unchanged since its last successful setup. Unlike [`SetupLease::is_current`], this
    /// ignores which inputs that setup had.
    pub(crate) fn is_untouched(&self) -> bool {
        let record = fs::read_to_string(self.root().join(SUCCEEDED)).unwrap_or_default();
        changes::fingerprint(&self.dir(), |_| {}).is_ok_and(|found| record.ends_with(&format!(" {found}")))
    }

    /// Marks the directory as the most recently used, so that it is evicted last.
    pub(crate) fn touch(&self) {
        // Ignore errors: at worst, the directory is evicted early and the setup has to run again.
        let _: io::Result<()> = contents::touch(&self.root());
    }

    /// Prevents later runs from reusing anything that this family's setups have produced so far.
    pub(crate) fn supersede(&self) -> io::Result<()> {
        let family = &self.key.family;
        for entry in self.setups.table().dirs.iter_mut().filter(|entry| entry.key.family == *family) {
            entry.is_superseded = entry.key != self.key;
        }
        (0..MAX_DIRS).try_for_each(|nth| {
            mutirao_os::remove_all(&self.setups.cache_dir.join(format!("{family}-{nth}")).join(SUCCEEDED))
        })
    }

    /// Copies the setup's inputs from the `job` directory. The setup directory is emptied first, unless it `is_reused`.
    pub(crate) fn update(&self, job: Option<&Path>, job_files: &SetupJobFiles, is_reused: bool) -> io::Result<()> {
        mutirao_os::remove_all(&self.root().join(SUCCEEDED))?;
        if !is_reused {
            mutirao_os::remove_all(&self.root())?;
        }
        mutirao_os::create_scratch_dir(&self.dir())?;
        contents::update(&self.root(), job_files.source.as_deref().or(job), &job_files.paths)
    }

    /// Whether the directory has changed since its setup. If so, it is not given to any further job.
    pub(crate) fn is_modified(&self, is_sandboxed: bool) -> bool {
        if self.products.as_ref().is_none_or(|products| products.is_intact(is_sandboxed)) {
            return false;
        }
        self.mark_modified();
        true
    }

    /// Keeps the directory from being given to any further job.
    pub(crate) fn mark_modified(&self) {
        if let Some(entry) = self.setups.table().dirs.iter_mut().find(|entry| entry.name == self.name) {
            entry.state = SetupState::Modified;
        }
    }

    /// The modified path as ` ("PATH")`, for a message. Empty if it cannot be determined.
    pub(crate) fn describe_change(&self) -> String {
        self.products.as_ref().map(|products| products.describe_change()).unwrap_or_default()
    }

    /// Stops this run's jobs from sharing directories. Returns whether another job has used this directory
    /// concurrently.
    pub(crate) fn stop_sharing(&self) -> bool {
        let mut table = self.setups.table();
        remember(&mut table.unshared, self.key.clone());
        table.dirs.iter().any(|entry| entry.name == self.name && entry.is_shared)
    }

    /// Records the setup's outcome for all jobs of the run.
    pub(crate) fn finish(
        &mut self,
        outcome: Result<(), Failure>,
        job_files: &SetupJobFiles,
        unreadable: fn(io::Error) -> Failure,
    ) -> Result<(), Failure> {
        // Measure the directory even after a failure, because it counts towards the size limit.
        let scanned = SetupProducts::find(&self.root(), job_files).map_err(unreadable);
        let products = outcome.and(scanned).and_then(|products| {
            let success = format!("{} {}", self.key.version, products.fingerprint);
            fs::write(self.root().join(SUCCEEDED), success).map(|()| Arc::new(products)).map_err(unreadable)
        });
        std::thread::sleep(TIMESTAMP_GRANULARITY);
        let state =
            products.clone().map_or_else(|failure| SetupState::Failed(failure, Instant::now()), SetupState::Ready);
        if let Some(entry) = self.setups.table().dirs.iter_mut().find(|it| it.name == self.name) {
            entry.state = state;
        }
        self.setups.changed.notify_all();
        self.setups.trim();
        products.map(|products| self.products = Some(products))
    }
}

impl Drop for SetupLease {
    fn drop(&mut self) {
        if let Some(entry) = self.setups.table().dirs.iter_mut().find(|it| it.name == self.name) {
            entry.users -= 1;
            entry.released = Some(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::*;

    struct SetupFixture(tempfile::TempDir, Arc<SetupCache>);

    /// A fake disk with space for three setup directories.
    #[derive(Debug)]
    struct SmallDisk(PathBuf);

    impl CacheDisk for SmallDisk {
        fn free_bytes(&self) -> u64 {
            5000 * (3 - fs::read_dir(&self.0).unwrap().count() as u64)
        }

        fn clear_other_caches(&self) {}
    }

    impl SetupFixture {
        fn with_limit(max_bytes: u64) -> SetupFixture {
            let cache_dir = tempfile::tempdir().unwrap();
            let setups = Arc::new(SetupCache::new(
                cache_dir.path().to_owned(),
                max_bytes,
                Box::new(SmallDisk(cache_dir.path().to_owned())),
            ));
            SetupFixture(cache_dir, setups)
        }

        fn acquire(&self, owner: &str, run: &str) -> Result<Option<SetupLease>, Failure> {
            let access = SetupAccess {
                setups: Arc::clone(&self.1),
                owner: owner.to_owned(),
                run: run.to_owned(),
                spec: Arc::default(),
                job_files: OnceLock::new(),
                environment: None,
            };
            access.acquire(&SetupSpec::default(), None, false, || true)
        }

        /// The lease of a job, and whether it had to run the setup.
        fn job(&self, owner: &str, run: &str) -> (SetupLease, bool) {
            let mut lease = self.acquire(owner, run).unwrap().unwrap();
            let is_first = lease.products.is_none();
            if is_first {
                lease.update(None, &SetupJobFiles::default(), false).unwrap();
                fs::write(lease.dir().join("made"), [0; 5000]).unwrap();
                lease.finish(Ok(()), &SetupJobFiles::default(), |error| panic!("{error}")).unwrap();
            }
            (lease, is_first)
        }
    }

    #[test]
    fn a_setup_runs_once_for_each_run_and_the_next_run_of_the_same_owner_gets_its_directory() {
        let worker = SetupFixture::with_limit(u64::MAX);
        let dir = worker.job("ana", "1").0.dir();
        assert!(!worker.job("ana", "1").1);
        assert_ne!(worker.job("rui", "2").0.dir(), dir);
        let (next, is_first) = worker.job("ana", "2");
        assert!(is_first && next.dir() == dir);
        assert_ne!(worker.job("ana", "3").0.dir(), dir, "a job of the second run still uses it");
    }

    #[test]
    fn a_directory_is_not_current_after_an_interrupted_setup_or_a_write() {
        let worker = SetupFixture::with_limit(u64::MAX);
        let first = worker.job("ana", "1").0;
        assert!(first.is_current());
        first.update(None, &SetupJobFiles::default(), true).unwrap();
        assert!(!first.is_current());
        let second = worker.job("ana", "2").0;
        assert!(!second.is_modified(false));
        fs::write(second.dir().join("made"), [1; 5000]).unwrap();
        assert!(second.is_modified(false) && !second.is_current());
        assert_eq!(second.describe_change(), r#" ("made")"#);
    }

    #[test]
    fn a_directory_is_unused_from_the_end_of_its_last_job() {
        let worker = SetupFixture::with_limit(u64::MAX);
        let lease = worker.job("ana", "1").0;
        let name = lease.name.clone();
        assert!(!worker.1.is_unused_for(&name, Duration::ZERO));
        drop(lease);
        assert!(worker.1.is_unused_for(&name, Duration::ZERO) && !worker.1.is_unused_for(&name, Duration::MAX));
    }

    #[test]
    fn two_runs_that_take_turns_end_up_with_a_directory_each() {
        let worker = SetupFixture::with_limit(u64::MAX);
        let setups = ["1", "2"].iter().cycle().take(20).filter(|run| worker.job("ana", run).1).count();
        assert_eq!(setups, 3);
    }

    #[test]
    fn others_wait_for_a_setup_take_it_over_if_it_is_stopped_and_share_its_failure() {
        let worker = SetupFixture::with_limit(u64::MAX);
        let first = worker.acquire("ana", "1").unwrap().unwrap();
        assert!(worker.acquire("ana", "1").unwrap().is_none());
        drop(first);
        let mut second = worker.acquire("ana", "1").unwrap().unwrap();
        assert!(second.products.is_none());
        let failure = Failure::refused("no uv");
        assert_eq!(
            second.finish(Err(failure.clone()), &SetupJobFiles::default(), |_| Failure::refused("")),
            Err(failure.clone())
        );
        assert_eq!(worker.acquire("ana", "1").unwrap_err(), failure);
    }

    #[test]
    fn above_the_limit_directories_are_deleted_unless_a_job_uses_them() {
        let worker = SetupFixture::with_limit(1);
        let used = worker.job("ana", "1").0;
        let unused = worker.job("rui", "1").0.dir();
        drop(worker.job("eva", "1"));
        assert!(used.dir().exists() && !unused.exists());
        assert_eq!(fs::read_dir(worker.0.path()).unwrap().count(), 2);
        assert!(worker.job("rui", "1").1);
    }

    #[test]
    fn home_caches_count_towards_the_limit_and_are_evicted_when_no_job_uses_them() {
        let worker = SetupFixture::with_limit(30_000);
        let fill = |owner: &str, bytes: usize| {
            let lease = CacheAccess { setups: Arc::clone(&worker.1), owner: owner.to_owned() }.lease("", u64::MAX);
            lease.inspect(|lease| fs::write(lease.dir().join("model"), vec![0; bytes]).unwrap()).unwrap()
        };
        let small = fill("ana", 5000).dir();
        worker.1.trim_home_caches();
        assert!(small.exists());
        let lease = fill("rui", 50_000);
        let large = lease.dir();
        worker.1.trim_home_caches();
        assert!(large != small && large.exists());
        drop(lease);
        worker.1.trim_home_caches();
        assert!(!large.exists());
    }

    #[cfg(unix)]
    #[test]
    fn a_package_counts_once_is_replaced_when_damaged_and_goes_with_its_last_environment() {
        let dir = tempfile::tempdir().unwrap();
        let setups = Arc::new(SetupCache::new(dir.path().to_owned(), u64::MAX, Box::new(SmallDisk(dir.path().into()))));
        let worker = SetupFixture(dir, Arc::clone(&setups));
        let install = |user: &str, scope: Option<&str>| {
            let mut lease = worker.acquire(user, "1").unwrap().unwrap();
            lease.update(None, &SetupJobFiles::default(), false).unwrap();
            let store = setups.package_store(scope).unwrap();
            store.provide(&lease, &[PackageArchive { name: "a.whl".into(), hash: "1".into() }]).unwrap();
            let package = fs::read_link(lease.dir().join("stored/a.whl")).unwrap();
            let is_new = fs::create_dir(&package).is_ok();
            if is_new {
                fs::write(package.join("a.py"), vec![0; 1 << 20]).unwrap();
            }
            fs::hard_link(package.join("a.py"), lease.dir().join("a.py")).unwrap();
            store.record_new(&lease).unwrap();
            lease.finish(Ok(()), &SetupJobFiles::default(), |error| panic!("{error}")).unwrap();
            (is_new, lease.dir().join("a.py"), package)
        };
        let mebibytes = || setups.bytes.load(Ordering::Relaxed) >> 20;
        let (is_new, file, package) = install("ana", None);
        assert_eq!((is_new, install("rui", None).0, mebibytes()), (true, false, 1));
        assert_eq!((install("guest", Some("guest")).0, mebibytes()), (true, 2));
        fs::write(file, "changed").unwrap();
        assert!(install("eva", None).0);
        setups.max_bytes.store(0, Ordering::Relaxed);
        setups.trim();
        assert_eq!((package.exists(), mebibytes()), (false, 0));
    }

    #[test]
    fn a_full_disk_evicts_the_oldest_unused_directory_unless_that_cannot_help() {
        let worker = SetupFixture::with_limit(u64::MAX);
        let used = worker.job("ana", "1").0;
        let dirs = [used.dir(), worker.job("rui", "1").0.dir(), worker.job("eva", "1").0.dir()];
        for (bytes, stored) in [(10_001, [true; 3]), (1, [true, false, true]), (10_000, [true, false, false])] {
            worker.1.free_space(bytes);
            assert_eq!(dirs.each_ref().map(|dir| dir.exists()), stored);
        }
    }
}
