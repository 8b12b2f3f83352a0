//! The directories in which the setups of commands run, and which a worker keeps from one run to the next.
//!
//! Setups of one *family* may use the same directory: they have the same command, variables and name, and come from the
//! same user of the same master or neighbour. A directory is prepared for one *run* at a time, and only while no job uses
//! it. It is emptied first, unless a setup has succeeded there with the same inputs and nothing has changed since.
//!
//! ```text
//!   setups/FAMILY-N/files          the inputs, and what the setup has made
//!   setups/FAMILY-N/inputs.json    which of these are inputs; its time is that of the last setup
//!   setups/FAMILY-N/succeeded      the digest of the inputs, and the fingerprint of `files` after the setup
//!   setups/FAMILY-N/doubts.json    what the sandbox has denied the setup
//!   setups/FAMILY-N/spares         copies for the next jobs
//! ```
//!
//! All of it is a cache. Which run a directory is prepared for is not stored.

mod changes;
mod contents;
mod environment;
mod eviction;
mod products;

use std::collections::{HashSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, io};

pub use environment::Environment;
pub(crate) use environment::Installed;
pub use eviction::Disk;
use mutirao_process::confine::Doubt;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::setup::Setup;
use mutirao_wire::spelling::spelled;
pub(crate) use products::Made;

use crate::Failure;

/// A failed setup is not tried again for this long. Meanwhile the jobs of its run get the same failure.
const FAILURE_LASTS: Duration = Duration::from_secs(30);

/// How often a job that waits for the setup of another one checks whether it is still wanted.
pub(crate) const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// A directory is deleted when so many others are newer.
const MAX_KEPT: usize = 64;

const SUCCEEDED: &str = "succeeded";
const DOUBTS: &str = "doubts.json";

/// The clock of a disk moves on within this time, so that a write by the first job shows in the time of a file.
const CLOCK_STEP: Duration = Duration::from_millis(12);

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The directories of a worker.
#[derive(Debug)]
pub struct Setups {
    place: PathBuf,
    /// The limit of the cache. A new one counts from the next trimming.
    pub max_bytes: AtomicU64,
    disk: Box<dyn Disk>,
    table: Mutex<Table>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Table {
    dirs: Vec<Entry>,
    /// The last runs whose directories went to others. If such a run comes back, it takes none from another run, so
    /// that two runs do not repeat their setups in turn.
    displaced: VecDeque<Purpose>,
    /// The last runs in which a job has changed the directory. Their jobs do not use one at the same time any more.
    unshared: VecDeque<Purpose>,
    preparations: u64,
}

/// What a directory is prepared for.
#[derive(Clone, Debug, PartialEq)]
struct Purpose {
    family: String,
    /// The digest of the inputs.
    version: String,
    run: String,
}

#[derive(Debug)]
struct Entry {
    name: String,
    purpose: Purpose,
    /// Whether it has had two users at once since it last had none.
    is_shared: bool,
    /// Whether another run has started afresh since, so that no later run may use it.
    is_superseded: bool,
    /// Tells this preparation from all others of the worker.
    number: u64,
    users: usize,
    /// When a job has last used it.
    released: Option<Instant>,
    state: State,
}

#[derive(Clone, Debug)]
enum State {
    /// Without users, the setup was cut short.
    Preparing,
    Ready(Arc<Made>),
    Failed(Failure, Instant),
    /// A job has changed it.
    Spoiled,
}

/// How the files of a job concern its setup. All paths but `source` begin in the directory of the job.
#[derive(Debug, Default)]
pub struct Given {
    /// The inputs of the setup with their directories, and the digest of their contents.
    pub paths: HashSet<PathBuf>,
    pub digest: String,
    /// The datasets that the setup finds in its directory. The digest includes them.
    pub datasets: Vec<Arc<dyn crate::Dataset>>,
    /// The directory that has them, if a checkpoint has replaced some in that of the job.
    pub source: Option<PathBuf>,
    /// What belongs to this job alone. Nothing of the setup takes its place.
    pub own: HashSet<PathBuf>,
    /// Its named outputs and its checkpoint. What the setup has made there is a part of them.
    pub outputs: Vec<PathBuf>,
    /// The file that is its standard input.
    pub stdin: Option<PathBuf>,
    /// The paths that were cleared in the directory of the job, because the setup has deleted or replaced them.
    pub removed: OnceLock<HashSet<PathBuf>>,
}

/// The directories as one job sees them.
#[derive(Debug)]
pub struct Access {
    pub setups: Arc<Setups>,
    /// Stands for the master or neighbour, and the user.
    pub owner: String,
    /// The run of the job, unless its setup names one.
    pub run: String,
    /// The command of the job.
    pub spec: Arc<CommandSpec>,
    /// It is set when the inputs have arrived, if the job has any.
    pub given: OnceLock<Given>,
    pub environment: Option<Environment>,
}

/// Keeps a directory as it is, until it is dropped.
#[derive(Debug)]
pub struct Lease {
    pub(crate) setups: Arc<Setups>,
    name: String,
    purpose: Purpose,
    pub(crate) number: u64,
    /// `None`: the holder has to run the setup.
    pub(crate) made: Option<Arc<Made>>,
}

impl Setups {
    /// The directories in `place`, which is created when needed. Those that no job uses have `max_bytes` at most.
    pub fn new(place: PathBuf, max_bytes: u64, disk: Box<dyn Disk>) -> Setups {
        Setups { place, max_bytes: max_bytes.into(), disk, table: Mutex::default(), changed: Condvar::new() }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        locked(&self.table)
    }
}

impl Access {
    /// The directory of a resident command that needs none of its inputs, because its setup has got them already.
    pub fn without_inputs(&self) -> Option<Lease> {
        let CommandSpec { setup: Some(setup), resident: Some(resident), python, .. } = &*self.spec else { return None };
        if resident.has_inputs {
            return None;
        }
        let installed = match &self.environment {
            Some(environment) => Some(self.ready_environment(environment)?),
            None => None,
        };
        let purpose = self.purpose(setup, python.as_deref(), true, installed.as_ref().map(Lease::dir));
        let mut table = self.setups.table();
        let entry = table.dirs.iter_mut().find(|entry| entry.purpose == purpose)?;
        let lease = matches!(entry.state, State::Ready(_)).then(|| self.lease(entry, &purpose))?;
        if let Some(environment) = &self.environment {
            *locked(&environment.reserved) = installed;
        }
        Some(lease)
    }

    pub(crate) fn given(&self) -> &Given {
        self.given.get_or_init(Given::default)
    }

    /// Takes the directory for a setup, and waits while another job prepares it. `None` if `is_stopped` meanwhile.
    ///
    /// # Errors
    /// The failure of this setup, if that was a short time ago.
    pub(crate) fn take(
        &self,
        setup: &Setup,
        python: Option<&str>,
        is_resident: bool,
        is_stopped: impl Fn() -> bool,
    ) -> Result<Option<Lease>, Failure> {
        let environment = self.installed().map(|installed| installed.dir.clone());
        self.take_for(setup, self.purpose(setup, python, is_resident, environment), is_stopped)
    }

    fn take_for(
        &self,
        setup: &Setup,
        purpose: Purpose,
        is_stopped: impl Fn() -> bool,
    ) -> Result<Option<Lease>, Failure> {
        let mut table = self.setups.table();
        loop {
            let at = table.find(setup, &purpose).unwrap_or_else(|| table.assign(&purpose, &self.setups.place));
            table.preparations += 1;
            let number = table.preparations;
            let entry = &mut table.dirs[at];
            match &entry.state {
                State::Ready(_) => return Ok(Some(self.lease(entry, &purpose))),
                State::Failed(failure, at) if at.elapsed() < FAILURE_LASTS => return Err(failure.clone()),
                _ if entry.users == 0 => {
                    entry.state = State::Preparing;
                    entry.number = number;
                    entry.purpose = purpose.clone();
                    return Ok(Some(self.lease(entry, &purpose)));
                }
                _ if is_stopped() => return Ok(None),
                _ => {}
            }
            table = self.setups.changed.wait_timeout(table, LOOK_AGAIN).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// The setup of a resident command keeps its directory up to date itself: Python's packages outlast a change of the
    /// caller's modules and variables.
    fn purpose(&self, setup: &Setup, python: Option<&str>, is_resident: bool, environment: Option<PathBuf>) -> Purpose {
        let mut text = spelled("(%, %, %, %)", &[&self.owner, &setup.name, &setup.command, &python]).0;
        // What a setup makes may name the path of its conda environment.
        text.extend(environment.map(|dir| spelled(" in %", &[&dir]).0));
        text.extend(self.environment.as_ref().map(|environment| &*environment.id));
        let mut version = String::new();
        if !is_resident {
            text += &self.spec.setup_key(setup);
            version.clone_from(&self.given().digest);
            for in_place in setup.datasets.iter().flatten().filter_map(|path| self.spec.datasets_in_place.get(path)) {
                version = contents::digest_of((version + in_place).as_bytes());
            }
        }
        let run = setup.run.clone().unwrap_or_else(|| self.run.clone());
        Purpose { family: contents::digest_of(text.as_bytes()), version, run }
    }

    fn lease(&self, entry: &mut Entry, purpose: &Purpose) -> Lease {
        entry.is_shared = entry.users > 0;
        entry.users += 1;
        let setups = Arc::clone(&self.setups);
        Lease { setups, name: entry.name.clone(), purpose: purpose.clone(), number: entry.number, made: entry.made() }
    }
}

impl Entry {
    fn made(&self) -> Option<Arc<Made>> {
        if let State::Ready(made) = &self.state { Some(Arc::clone(made)) } else { None }
    }

    fn serves(&self, setup: &Setup, purpose: &Purpose) -> bool {
        let is_alike = self.purpose.family == purpose.family && self.purpose.version == purpose.version;
        match self.state {
            State::Spoiled => false,
            _ if self.purpose == *purpose => true,
            State::Failed(..) => false,
            _ => is_alike && setup.once && setup.afresh != Some(true) && !self.is_superseded,
        }
    }
}

fn remember(last: &mut VecDeque<Purpose>, purpose: Purpose) {
    last.retain(|other| *other != purpose);
    last.push_front(purpose);
    last.truncate(MAX_KEPT);
}

/// The fingerprint that the last setup has left in a directory, if it has succeeded with this version of the inputs.
fn success_in(root: &Path, version: &str) -> Option<u64> {
    fs::read_to_string(root.join(SUCCEEDED)).ok()?.strip_prefix(version)?.strip_prefix(' ')?.parse().ok()
}

impl Table {
    /// The place of a directory that a further job may use, or wait for.
    fn find(&self, setup: &Setup, purpose: &Purpose) -> Option<usize> {
        let is_unshared = self.unshared.contains(purpose);
        self.dirs.iter().position(|entry| entry.serves(setup, purpose) && !(is_unshared && entry.users > 0))
    }

    /// Gives a run a directory of its family, if possible one with the same inputs. Returns its place in the table.
    fn assign(&mut self, purpose: &Purpose, place: &Path) -> usize {
        let has_returned = self.displaced.contains(purpose);
        let is_spoiled = |entry: &Entry| matches!(entry.state, State::Spoiled);
        let gives_way = |entry: &Entry| entry.users == 0 && (!has_returned || is_spoiled(entry));
        let is_free = |name: &String| self.dirs.iter().all(|entry| entry.name != *name || gives_way(entry));
        let free = || (0..).map(|nth| format!("{}-{nth}", purpose.family)).filter(is_free);
        let alike = free().take(MAX_KEPT).find(|name| success_in(&place.join(name), &purpose.version).is_some());
        let name = alike.or_else(|| free().next()).expect("the numbers do not end");
        for former in self.dirs.extract_if(.., |entry| entry.name == name).filter(|entry| !is_spoiled(entry)) {
            remember(&mut self.displaced, former.purpose);
        }
        let purpose = purpose.clone();
        let state = State::Preparing;
        self.dirs.push(Entry {
            name,
            purpose,
            is_shared: false,
            is_superseded: false,
            number: 0,
            users: 0,
            released: None,
            state,
        });
        self.dirs.len() - 1
    }
}

impl Lease {
    /// Stores why the sandbox may have changed what the setup has made. The doubts of an earlier run stay, like its files.
    pub(crate) fn keep_doubts(&self, doubts: &[Doubt]) -> io::Result<()> {
        if doubts.is_empty() {
            Ok(())
        } else {
            fs::write(self.dir().with_file_name(DOUBTS), serde_json::to_vec(doubts)?)
        }
    }

    pub(crate) fn doubts(&self) -> Vec<Doubt> {
        let stored = fs::read(self.dir().with_file_name(DOUBTS)).unwrap_or_default();
        serde_json::from_slice(&stored).unwrap_or_default()
    }

    fn root(&self) -> PathBuf {
        self.setups.place.join(&self.name)
    }

    /// Where the setup runs.
    pub(crate) fn dir(&self) -> PathBuf {
        self.root().join(contents::FILES)
    }

    /// Whether the directory is as a successful setup with the same inputs has left it.
    pub(crate) fn is_current(&self) -> bool {
        let left = success_in(&self.root(), &self.purpose.version);
        left.is_some() && left == changes::fingerprint(&self.dir(), |_| {}).ok()
    }

    /// Like [`Lease::is_current`], for any inputs.
    pub(crate) fn is_untouched(&self) -> bool {
        let record = fs::read_to_string(self.root().join(SUCCEEDED)).unwrap_or_default();
        changes::fingerprint(&self.dir(), |_| {}).is_ok_and(|found| record.ends_with(&format!(" {found}")))
    }

    /// Makes it the last directory to be deleted.
    pub(crate) fn note_use(&self) {
        // At worst, the setup has to run again.
        let _: io::Result<()> = contents::renew(&self.root());
    }

    /// Keeps later runs from all that the setups of this family have made so far.
    pub(crate) fn supersede(&self) -> io::Result<()> {
        let family = &self.purpose.family;
        for entry in self.setups.table().dirs.iter_mut().filter(|entry| entry.purpose.family == *family) {
            entry.is_superseded = entry.purpose != self.purpose;
        }
        (0..MAX_KEPT).try_for_each(|nth| {
            mutirao_os::remove_all(&self.setups.place.join(format!("{family}-{nth}")).join(SUCCEEDED))
        })
    }

    /// Gives the directory its inputs from that of a `job`. It is emptied first, unless it `is_reused`.
    pub(crate) fn update(&self, job: Option<&Path>, given: &Given, is_reused: bool) -> io::Result<()> {
        mutirao_os::remove_all(&self.root().join(SUCCEEDED))?;
        if !is_reused {
            mutirao_os::remove_all(&self.root())?;
        }
        mutirao_os::create_scratch_dir(&self.dir())?;
        contents::update(&self.root(), given.source.as_deref().or(job), &given.paths)
    }

    /// Whether the directory has changed since its setup. No further job gets it then.
    pub(crate) fn is_spoiled(&self, is_confined: bool) -> bool {
        if self.made.as_ref().is_none_or(|made| made.is_intact(is_confined)) {
            return false;
        }
        if let Some(entry) = self.setups.table().dirs.iter_mut().find(|entry| entry.name == self.name) {
            entry.state = State::Spoiled;
        }
        true
    }

    /// What has spoiled the directory, as ` ("PATH")` for a message. Empty if that cannot be told.
    pub(crate) fn change(&self) -> String {
        self.made.as_ref().map(|made| made.change()).unwrap_or_default()
    }

    /// Keeps the jobs of this run apart from now on. Returns whether another one has used this directory meanwhile.
    pub(crate) fn stop_sharing(&self) -> bool {
        let mut table = self.setups.table();
        remember(&mut table.unshared, self.purpose.clone());
        table.dirs.iter().any(|entry| entry.name == self.name && entry.is_shared)
    }

    /// Notes how the setup has ended, for all jobs of the run.
    pub(crate) fn conclude(
        &mut self,
        outcome: Result<(), Failure>,
        given: &Given,
        unreadable: fn(io::Error) -> Failure,
    ) -> Result<(), Failure> {
        // What a failed setup has left counts for the limit too.
        let surveyed = Made::find(&self.root(), given).map_err(unreadable);
        let made = outcome.and(surveyed).and_then(|made| {
            let success = format!("{} {}", self.purpose.version, made.fingerprint);
            fs::write(self.root().join(SUCCEEDED), success).map(|()| Arc::new(made)).map_err(unreadable)
        });
        std::thread::sleep(CLOCK_STEP);
        let state = made.clone().map_or_else(|failure| State::Failed(failure, Instant::now()), State::Ready);
        if let Some(entry) = self.setups.table().dirs.iter_mut().find(|it| it.name == self.name) {
            entry.state = state;
        }
        self.setups.changed.notify_all();
        self.setups.trim();
        made.map(|made| self.made = Some(made))
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Some(entry) = self.setups.table().dirs.iter_mut().find(|it| it.name == self.name) {
            entry.users -= 1;
            entry.released = Some(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Worker(tempfile::TempDir, Arc<Setups>);

    /// It has room for three directories.
    #[derive(Debug)]
    struct SmallDisk(PathBuf);

    impl Disk for SmallDisk {
        fn room(&self) -> u64 {
            5000 * (3 - fs::read_dir(&self.0).unwrap().count() as u64)
        }

        fn clear_other_caches(&self) {}
    }

    impl Worker {
        fn with_limit(max_bytes: u64) -> Worker {
            let place = tempfile::tempdir().unwrap();
            let setups =
                Arc::new(Setups::new(place.path().to_owned(), max_bytes, Box::new(SmallDisk(place.path().to_owned()))));
            Worker(place, setups)
        }

        fn take(&self, owner: &str, run: &str) -> Result<Option<Lease>, Failure> {
            let access = Access {
                setups: Arc::clone(&self.1),
                owner: owner.to_owned(),
                run: run.to_owned(),
                spec: Arc::default(),
                given: OnceLock::new(),
                environment: None,
            };
            access.take(&Setup::default(), None, false, || true)
        }

        /// The lease of a job, and whether it had to run the setup.
        fn job(&self, owner: &str, run: &str) -> (Lease, bool) {
            let mut lease = self.take(owner, run).unwrap().unwrap();
            let is_first = lease.made.is_none();
            if is_first {
                lease.update(None, &Given::default(), false).unwrap();
                fs::write(lease.dir().join("made"), [0; 5000]).unwrap();
                lease.conclude(Ok(()), &Given::default(), |error| panic!("{error}")).unwrap();
            }
            (lease, is_first)
        }
    }

    #[test]
    fn a_setup_runs_once_for_each_run_and_the_next_run_of_the_same_owner_gets_its_directory() {
        let worker = Worker::with_limit(u64::MAX);
        let dir = worker.job("ana", "1").0.dir();
        assert!(!worker.job("ana", "1").1);
        assert_ne!(worker.job("rui", "2").0.dir(), dir);
        let (next, is_first) = worker.job("ana", "2");
        assert!(is_first && next.dir() == dir);
        assert_ne!(worker.job("ana", "3").0.dir(), dir, "a job of the second run still uses it");
    }

    #[test]
    fn a_directory_is_not_current_after_an_interrupted_setup_or_a_write() {
        let worker = Worker::with_limit(u64::MAX);
        let first = worker.job("ana", "1").0;
        assert!(first.is_current());
        first.update(None, &Given::default(), true).unwrap();
        assert!(!first.is_current());
        let second = worker.job("ana", "2").0;
        assert!(!second.is_spoiled(false));
        fs::write(second.dir().join("made"), [1; 5000]).unwrap();
        assert!(second.is_spoiled(false) && !second.is_current());
        assert_eq!(second.change(), r#" ("made")"#);
    }

    #[test]
    fn two_runs_that_take_turns_end_up_with_a_directory_each() {
        let worker = Worker::with_limit(u64::MAX);
        let setups = ["1", "2"].iter().cycle().take(20).filter(|run| worker.job("ana", run).1).count();
        assert_eq!(setups, 3);
    }

    #[test]
    fn others_wait_for_a_setup_take_it_over_if_it_is_stopped_and_share_its_failure() {
        let worker = Worker::with_limit(u64::MAX);
        let first = worker.take("ana", "1").unwrap().unwrap();
        assert!(worker.take("ana", "1").unwrap().is_none());
        drop(first);
        let mut second = worker.take("ana", "1").unwrap().unwrap();
        assert!(second.made.is_none());
        let failure = Failure::refused("no uv");
        assert_eq!(
            second.conclude(Err(failure.clone()), &Given::default(), |_| Failure::refused("")),
            Err(failure.clone())
        );
        assert_eq!(worker.take("ana", "1").unwrap_err(), failure);
    }

    #[test]
    fn above_the_limit_directories_are_deleted_unless_a_job_uses_them() {
        let worker = Worker::with_limit(1);
        let used = worker.job("ana", "1").0;
        let unused = worker.job("rui", "1").0.dir();
        drop(worker.job("eva", "1"));
        assert!(used.dir().exists() && !unused.exists());
        assert_eq!(fs::read_dir(worker.0.path()).unwrap().count(), 2);
        assert!(worker.job("rui", "1").1);
    }

    #[test]
    fn a_full_disk_evicts_the_oldest_unused_directory_unless_that_cannot_help() {
        let worker = Worker::with_limit(u64::MAX);
        let used = worker.job("ana", "1").0;
        let dirs = [used.dir(), worker.job("rui", "1").0.dir(), worker.job("eva", "1").0.dir()];
        for (bytes, left) in [(10_001, [true; 3]), (1, [true, false, true]), (10_000, [true, false, false])] {
            worker.1.make_room(bytes);
            assert_eq!(dirs.each_ref().map(|dir| dir.exists()), left);
        }
    }
}
