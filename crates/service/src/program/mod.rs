//! Programs: executables that read requests as lines and write answers as lines.
//!
//! Each line of the protocol is a JSON object:
//!
//! ```text
//!   node ──> {"ID":"7","METHOD":"count","PARAMS":{...},"JOB_ID":"...","ATTEMPT":1,"TIMEOUT_MS":30000}
//!   node <── {"ID":"7","RESULT":{...}}
//!   node <── {"ID":"7","ERROR":"one sentence","RETRY":false,"RESULT":{...}}      RETRY and RESULT are optional
//!   node <── {"ID":"7","CALL":"text.reverse","PARAMS":{...},"CALL_ID":1}         see `calls`
//!   node ──> {"CALL_ID":1,"RESULT":{...}}
//! ```
//!
//! `JOB_ID` and `ATTEMPT` are only sent for jobs, not for calls. Answers may come in any order. A line that looks like
//! an answer but cannot be parsed fails its request, unless a valid answer follows soon (see `answers`). All other
//! lines on standard output, and all lines on standard error, go to the log and to clients that watch the run. A
//! program must exit when its standard input ends.
//!
//! Programs are started with the node, not on first use, so that a broken program is known before it gets work.

mod answers;
mod calls;
mod directory;
mod lines;
mod log_limiter;
mod manifest;
mod process;
mod python;
mod runner;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{io, mem};

use crossbeam_channel::{RecvTimeoutError, Sender, bounded, unbounded};
use directory::{Changes, Directory};
use manifest::Manifest;
pub use manifest::manifest_help;
use mutirao_sorted::{Order, SortedMap, SortedSet};
use mutirao_wire::{MAX_SERVICES, ServiceName, ServiceOffer};
pub use python::PYTHON_MODULE;
use runner::{Command, Runner};

use super::Failure;
use super::cache::Filter;
use super::running::Running;
use super::runs::Runs;

/// All programs of this node.
pub(super) struct Programs {
    shelf: Arc<Shared>,
    /// The thread that monitors the directory. Closing the channel ends it.
    looking: Option<(Sender<()>, JoinHandle<()>)>,
}

struct Shared {
    programs: Mutex<Table>,
    /// The Rust services, and whether a program may replace each.
    own: Mutex<Vec<(ServiceOffer, bool)>>,
    /// The services that were last reported as available.
    told: Mutex<Option<Vec<ServiceOffer>>>,
    runs: Arc<Runs>,
}

#[derive(Default)]
struct Table {
    active: SortedMap<ServiceName, Started>,
    /// Programs without a manifest, until they have ended.
    retired: Vec<Started>,
}

/// A program with its thread.
struct Started {
    program: Arc<Program>,
    /// Whether the service should be offered.
    is_up: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

/// A handle for sending requests to a program.
pub(super) struct Program {
    pub(super) offer: ServiceOffer,
    /// Time limit for one request.
    pub(super) timeout: Option<Duration>,
    /// The cache times of methods.
    pub(super) cache: SortedMap<ServiceName, Duration>,
    /// See [`Manifest::version`].
    pub(super) version: String,
    commands: Sender<Command>,
}

impl Program {
    fn new(manifest: &Manifest, version: String, commands: Sender<Command>) -> Arc<Program> {
        let offer = manifest.offer.clone();
        let cache = manifest.cache.clone();
        Arc::new(Program { offer, timeout: manifest.timeout, cache, version, commands })
    }

    /// Sends a request. The run must already be in the table.
    pub(super) fn request(&self, running: Arc<Running>) -> Result<(), Failure> {
        running.never_waits();
        let run = running.run.run;
        let commands = self.commands.clone();
        running.on_stop(move || drop(commands.send(Command::Stop(run))));
        let sent = self.commands.send(Command::Request(running));
        sent.map_err(|_| Failure::broken(format!("{} has just been removed", self.offer.name)))
    }
}

impl Programs {
    /// Starts the programs of a directory, and checks it for changes every `rescan`. They are offered together with
    /// `own`, the Rust services.
    pub(super) fn start(
        path: PathBuf,
        rescan: Duration,
        own: Vec<(ServiceOffer, bool)>,
        runs: Arc<Runs>,
    ) -> io::Result<Programs> {
        let shelf = Arc::new(Shared { programs: Mutex::default(), own: Mutex::new(own), told: Mutex::default(), runs });
        let mut directory = Directory::new(path.clone());
        let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        shelf.apply(directory.look().map_err(named)?);
        let shared = Arc::clone(&shelf);
        let (alive, ended) = bounded::<()>(0);
        let thread = thread::Builder::new().name("services-dir".into()).stack_size(512 * 1024).spawn(move || {
            while ended.recv_timeout(rescan) == Err(RecvTimeoutError::Timeout) {
                if let Some(changes) = directory.look_again() {
                    shared.apply(changes);
                }
            }
        })?;
        Ok(Programs { shelf, looking: Some((alive, thread)) })
    }

    /// Changes what one of the Rust services offers.
    pub(super) fn replace_own(&self, new: &ServiceOffer) {
        if let Some((offer, _)) = self.shelf.own().iter_mut().find(|(offer, _)| offer.name == new.name) {
            offer.clone_from(new);
        }
        self.shelf.tell();
    }

    /// Finds a program by name.
    pub(super) fn find(&self, name: &ServiceName) -> Option<Arc<Program>> {
        self.shelf.programs().active.get(name).map(|found| Arc::clone(&found.program))
    }

    /// Tells all programs to end, by force at this time.
    pub(super) fn end(&mut self, by: Instant) {
        if let Some((alive, thread)) = self.looking.take() {
            drop(alive);
            // Checking the directory takes only some milliseconds. After it, no program is started any more.
            let _ = thread.join();
        }
        let programs = self.shelf.programs();
        for one in programs.active.values().chain(&programs.retired) {
            let _ = one.program.commands.send(Command::End(by));
        }
    }

    /// Waits until all programs have ended.
    pub(super) fn join(self) {
        let Table { active, retired } = mem::take(&mut *self.shelf.programs());
        for one in active.into_values().chain(retired) {
            if one.thread.join().is_err() {
                log::warn!("the thread of the program {} panicked", one.program.offer.name);
            }
        }
    }
}

impl Shared {
    fn programs(&self) -> MutexGuard<'_, Table> {
        self.programs.lock().expect("no holder of this lock panics")
    }

    /// Starts, changes and removes programs to match the directory.
    fn apply(self: &Arc<Shared>, changes: Changes) {
        for warning in &changes.warnings {
            log::warn!("{warning}");
        }
        if let Some(note) = &changes.note {
            log::info!("{note}");
        }
        let mut wanted = SortedSet::new();
        for (manifest, is_new) in changes.manifests {
            let name = manifest.offer.name.clone();
            let problem = if self.own().iter().any(|(offer, is_fallback)| offer.name == name && !is_fallback) {
                Some("is the name of a built-in service")
            } else if wanted.len() + self.own().len() >= MAX_SERVICES {
                Some("exceeds the number of services that a node may have")
            } else {
                None
            };
            if let Some(problem) = problem {
                if is_new {
                    log::warn!("{}: `name`: {name} {problem}; ignored", manifest.file.display());
                }
                continue;
            }
            wanted.insert(name.clone());
            if !is_new && self.programs().active.contains_key(&name) {
                continue;
            }
            // This reads files, so it must not hold the lock, which the event loop needs.
            let version = manifest.version();
            let mut programs = self.programs();
            match programs.active.get_mut(&name) {
                Some(Started { program, .. }) => {
                    let old = mem::replace(program, Program::new(&manifest, version, program.commands.clone()));
                    let _ = program.commands.send(Command::Change(Box::new(manifest)));
                    self.invalidate(&old);
                }
                None => match self.start_runner(manifest, version) {
                    Ok(program) => drop(programs.active.insert(name, program)),
                    Err(error) => log::warn!("service {name}: cannot start a thread: {error}"),
                },
            }
        }
        let mut programs = self.programs();
        programs.retired.retain(|one| !one.thread.is_finished());
        let (kept, gone) = mem::take(&mut programs.active).into_iter().partition(|(name, _)| wanted.contains(name));
        programs.active = kept;
        for one in gone.into_values() {
            let _ = one.program.commands.send(Command::Retire);
            self.invalidate(&one.program);
            programs.retired.push(one);
        }
        drop(programs);
        self.tell();
    }

    /// Drops the cached results of a program that was changed or removed.
    fn invalidate(&self, program: &Program) {
        if !program.cache.is_empty() {
            self.runs.counts.cache.invalidate(&Filter::service(&program.offer.name));
        }
    }

    /// Starts the thread of a program, which starts the program.
    fn start_runner(self: &Arc<Shared>, manifest: Manifest, version: String) -> io::Result<Started> {
        let (commands, told) = unbounded();
        let program = Program::new(&manifest, version, commands);
        let is_up = Arc::new(AtomicBool::new(true));
        let runner = Runner::new(manifest, self, Arc::clone(&is_up));
        let thread = thread::Builder::new().name(format!("program-{}", program.offer.name)).stack_size(512 * 1024);
        Ok(Started { program, is_up, thread: thread.spawn(move || runner.run(&told))? })
    }

    fn own(&self) -> MutexGuard<'_, Vec<(ServiceOffer, bool)>> {
        self.own.lock().expect("no holder of this lock panics")
    }

    /// Reports the available services in order, if they have changed.
    fn tell(&self) {
        // Collect them under this lock, so that the last report is always the newest.
        let mut told = self.told.lock().expect("no holder of this lock panics");
        let offered = |one: &Started| one.is_up.load(Ordering::SeqCst).then(|| one.program.offer.clone());
        let mut offers: Vec<ServiceOffer> = {
            let active = &self.programs().active;
            let own =
                self.own().clone().into_iter().map(|(offer, _)| offer).filter(|it| !active.contains_key(&it.name));
            own.chain(active.values().filter_map(offered)).collect()
        };
        offers.order();
        if told.as_ref() != Some(&offers) {
            self.runs.report.offers(offers.clone());
            *told = Some(offers);
        }
    }
}
