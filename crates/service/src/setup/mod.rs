//! The directories in which the setups of commands run, and which a worker keeps from one run to the next.
//!
//! Setups of one *family* may use the same directory: they have the same command and name, and come from the same user
//! of the same master or neighbour. A directory is prepared for one *run* at a time, and only while no job uses it.
//!
//! ```text
//!   setups/FAMILY-N/files          the inputs, and what the setup has made
//!   setups/FAMILY-N/inputs.json    which of these are inputs; its time is that of the last setup
//! ```
//!
//! All of it is a cache. Which run a directory is prepared for is not stored, so a setup runs again after a restart.

mod contents;

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, io};

pub(crate) use contents::Made;
use mutirao_sorted::Order;
use mutirao_wire::Json;
use mutirao_wire::setup::{Preparation, Setup};
use mutirao_wire::spelling::spelled;

use crate::Failure;

/// A failed setup is not tried again for this long. Meanwhile the jobs of its run get the same failure.
const FAILURE_LASTS: Duration = Duration::from_secs(30);

/// How often a job that waits for the setup of another one checks whether it is still wanted.
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// A directory is deleted when it has not been prepared for this long, or when so many others are newer.
const KEPT_FOR: Duration = Duration::from_secs(30 * 24 * 3600);
const MAX_KEPT: usize = 64;

/// The directories of a worker.
#[derive(Debug)]
pub struct Setups {
    place: PathBuf,
    max_bytes: u64,
    table: Mutex<Table>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Table {
    dirs: Vec<Entry>,
    /// The last runs whose directories went to others. If such a run comes back, it takes none from another run, so
    /// that two runs do not repeat their setups in turn.
    displaced: VecDeque<(String, String)>,
    preparations: u64,
}

#[derive(Debug)]
struct Entry {
    name: String,
    run: String,
    /// Tells this preparation from all others of the worker.
    number: u64,
    users: usize,
    state: State,
}

#[derive(Clone, Debug)]
enum State {
    /// Without users, the setup was cut short.
    Preparing,
    Ready(Arc<Made>),
    Failed(Failure, Instant),
}

/// The directories as one job sees them.
#[derive(Clone, Debug)]
pub struct Access {
    pub setups: Arc<Setups>,
    /// Stands for the master or neighbour, and the user.
    pub owner: String,
    /// The run of the job, unless its setup names one.
    pub run: String,
}

/// Keeps a directory as it is, until it is dropped.
#[derive(Debug)]
pub struct Lease {
    setups: Arc<Setups>,
    name: String,
    pub(crate) number: u64,
    /// `None`: the holder has to run the setup.
    pub(crate) made: Option<Arc<Made>>,
}

impl Setups {
    /// The directories in `place`, which is created when needed. Those that no job uses have `max_bytes` at most.
    pub fn new(place: PathBuf, max_bytes: u64) -> Setups {
        Setups { place, max_bytes, table: Mutex::default(), changed: Condvar::new() }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Deletes the directories that are too old or too many.
    fn trim(&self) {
        let entries = fs::read_dir(&self.place).into_iter().flatten().flatten();
        let mut kept = Vec::from_iter(entries.map(|entry| (contents::age_and_bytes(&entry.path()), entry)));
        kept.order_by_key(|((age, _), _)| *age);
        let mut all_bytes: u64 = 0;
        for (nth, ((age, bytes), entry)) in kept.into_iter().enumerate() {
            all_bytes = all_bytes.saturating_add(bytes);
            if age <= KEPT_FOR && nth < MAX_KEPT && all_bytes <= self.max_bytes {
                continue;
            }
            let mut table = self.table();
            if table.dirs.iter().any(|it| *it.name == entry.file_name() && it.users > 0) {
                continue;
            }
            table.dirs.retain(|it| *it.name != entry.file_name());
            // Deleting takes time, so the directory only gets out of the way while the table is locked.
            let gone = self.place.join(format!("deleted-{}", uuid::Uuid::new_v4()));
            let moved = fs::rename(entry.path(), &gone);
            drop(table);
            if let Err(error) = moved.and_then(|()| mutirao_os::remove_all(&gone)) {
                log::warn!("cannot delete the directory of a setup, {}: {error}", entry.path().display());
            }
        }
    }
}

impl Access {
    /// The directory of a resident command that needs none of its inputs, because its setup has got them already.
    pub fn without_inputs(&self, params: &Json) -> Option<Lease> {
        let Preparation { setup, resident, python } = serde_json::from_str(params.as_str()).ok()?;
        resident.filter(|resident| !resident.has_inputs)?;
        let (family, run) = self.names(&setup?, python.as_deref());
        let mut table = self.setups.table();
        let entry = table.dirs.iter_mut().find(|it| it.name.starts_with(&family) && it.run == run)?;
        matches!(entry.state, State::Ready(_)).then(|| self.lease(entry))
    }

    /// Takes the directory for a setup, and waits while another job prepares it. `None` if `is_stopped` meanwhile.
    ///
    /// # Errors
    /// The failure of this setup, if that was a short time ago.
    pub(crate) fn take(
        &self,
        setup: &Setup,
        python: Option<&str>,
        is_stopped: impl Fn() -> bool,
    ) -> Result<Option<Lease>, Failure> {
        let (family, run) = self.names(setup, python);
        let mut table = self.setups.table();
        loop {
            let at = table.dirs.iter().position(|it| it.name.starts_with(&family) && it.run == run);
            let at = at.unwrap_or_else(|| table.assign(&family, &run));
            table.preparations += 1;
            let number = table.preparations;
            let entry = &mut table.dirs[at];
            match &entry.state {
                State::Ready(_) => return Ok(Some(self.lease(entry))),
                State::Failed(failure, at) if at.elapsed() < FAILURE_LASTS => return Err(failure.clone()),
                _ if entry.users == 0 => {
                    entry.state = State::Preparing;
                    entry.number = number;
                    return Ok(Some(self.lease(entry)));
                }
                _ if is_stopped() => return Ok(None),
                _ => {}
            }
            table = self.setups.changed.wait_timeout(table, LOOK_AGAIN).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// The family and the run.
    fn names(&self, setup: &Setup, python: Option<&str>) -> (String, String) {
        let text = spelled("(%, %, %, %)", &[&self.owner, &setup.name, &setup.command, &python]).0;
        (contents::digest_of(text.as_bytes()), setup.run.clone().unwrap_or_else(|| self.run.clone()))
    }

    fn lease(&self, entry: &mut Entry) -> Lease {
        entry.users += 1;
        let made = if let State::Ready(made) = &entry.state { Some(Arc::clone(made)) } else { None };
        Lease { setups: Arc::clone(&self.setups), name: entry.name.clone(), number: entry.number, made }
    }
}

impl Table {
    /// Gives a run the first directory of its family that it may take, and returns its place in the table.
    fn assign(&mut self, family: &str, run: &str) -> usize {
        let has_returned = self.displaced.iter().any(|(of, it)| of == family && it == run);
        let is_free = |name: &String| self.dirs.iter().all(|it| it.name != *name || it.users == 0 && !has_returned);
        let name = (0..).map(|nth| format!("{family}-{nth}")).find(is_free).expect("the numbers do not end");
        let former = self.dirs.extract_if(.., |it| it.name == name).map(|it| (family.to_owned(), it.run));
        self.displaced.extend(former);
        if self.displaced.len() > MAX_KEPT {
            self.displaced.pop_front();
        }
        self.dirs.push(Entry { name, run: run.to_owned(), number: 0, users: 0, state: State::Preparing });
        self.dirs.len() - 1
    }
}

impl Lease {
    fn root(&self) -> PathBuf {
        self.setups.place.join(&self.name)
    }

    /// Where the setup runs.
    pub(crate) fn dir(&self) -> PathBuf {
        self.root().join(contents::FILES)
    }

    /// Creates the directory if it is new, and gives it the `inputs` of a job: `only` these names, or else all.
    pub(crate) fn update(&self, inputs: Option<&Path>, only: Option<&[String]>) -> io::Result<()> {
        mutirao_os::create_scratch_dir(&self.dir())?;
        contents::update(&self.root(), inputs, only)
    }

    /// Notes how the setup has ended, for all jobs of the run.
    pub(crate) fn conclude(
        &mut self,
        outcome: Result<(), Failure>,
        unreadable: fn(io::Error) -> Failure,
    ) -> Result<(), Failure> {
        // What a failed setup has left counts for the limit too.
        let surveyed = contents::survey(&self.root()).map_err(unreadable);
        let made = outcome.and(surveyed).map(Arc::new);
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
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Worker(tempfile::TempDir, Arc<Setups>);

    impl Worker {
        fn with_limit(max_bytes: u64) -> Worker {
            let place = tempfile::tempdir().unwrap();
            let setups = Arc::new(Setups::new(place.path().to_owned(), max_bytes));
            Worker(place, setups)
        }

        fn take(&self, owner: &str, run: &str) -> Result<Option<Lease>, Failure> {
            let access = Access { setups: Arc::clone(&self.1), owner: owner.to_owned(), run: run.to_owned() };
            access.take(&Setup::default(), None, || true)
        }

        /// The lease of a job, and whether it had to run the setup.
        fn job(&self, owner: &str, run: &str) -> (Lease, bool) {
            let mut lease = self.take(owner, run).unwrap().unwrap();
            let is_first = lease.made.is_none();
            if is_first {
                lease.update(None, None).unwrap();
                fs::write(lease.dir().join("made"), [0; 5000]).unwrap();
                lease.conclude(Ok(()), |error| panic!("{error}")).unwrap();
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
        assert_eq!(second.conclude(Err(failure.clone()), |_| Failure::refused("")), Err(failure.clone()));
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
}
