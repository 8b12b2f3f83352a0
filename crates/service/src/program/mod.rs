//! Runs service programs: external executables that read requests from stdin and write answers to stdout, one per line.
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

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{io, mem};

use crossbeam_channel::{RecvTimeoutError, Sender, bounded, unbounded};
use directory::{ManifestChanges, ManifestDirectory};
use manifest::ProgramManifest;
pub use manifest::manifest_help;
use mutirao_wire::{MAX_SERVICES, ServiceName, ServiceOffer};
pub use python::PYTHON_MODULE;
use runner::{ProgramRunner, RunnerCommand};

use super::Failure;
use super::active_run::ActiveRun;
use super::cache::CacheFilter;
use super::run_table::RunTable;

/// All programs of this node.
pub(super) struct ProgramManager {
    shared: Arc<SharedPrograms>,
    /// The thread that monitors the directory. Closing the channel ends it.
    watcher: Option<(Sender<()>, JoinHandle<()>)>,
}

struct SharedPrograms {
    programs: Mutex<ProgramTable>,
    /// The Rust services, and whether a program may replace each.
    rust_services: Mutex<Vec<(ServiceOffer, bool)>>,
    /// The services that were last reported as available.
    reported: Mutex<Option<Vec<ServiceOffer>>>,
    runs: Arc<RunTable>,
}

#[derive(Default)]
struct ProgramTable {
    active: BTreeMap<ServiceName, StartedProgram>,
    /// Programs whose manifest was removed, until they have exited.
    retired: Vec<StartedProgram>,
}

/// A program with its thread.
struct StartedProgram {
    program: Arc<ProgramHandle>,
    /// Whether the service should be offered.
    is_up: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

/// A handle for sending requests to a program.
pub(super) struct ProgramHandle {
    pub(super) offer: ServiceOffer,
    /// Time limit for one request.
    pub(super) timeout: Option<Duration>,
    /// The cache TTL of each method.
    pub(super) cache: BTreeMap<ServiceName, Duration>,
    /// A hash of the program, for cache keys. See [`ProgramManifest::version`].
    pub(super) version: String,
    commands: Sender<RunnerCommand>,
}

impl ProgramHandle {
    fn new(manifest: &ProgramManifest, version: String, commands: Sender<RunnerCommand>) -> Arc<ProgramHandle> {
        let offer = manifest.offer.clone();
        let cache = manifest.cache.clone();
        Arc::new(ProgramHandle { offer, timeout: manifest.timeout, cache, version, commands })
    }

    /// Sends a request. The run must already be in the table.
    pub(super) fn request(&self, running: Arc<ActiveRun>) -> Result<(), Failure> {
        running.set_nonblocking();
        let run = running.run.run;
        let commands = self.commands.clone();
        running.on_stop(move || drop(commands.send(RunnerCommand::Stop(run))));
        let sent = self.commands.send(RunnerCommand::Request(running));
        sent.map_err(|_| {
            Failure::broken(format!("the service {} has just been removed from this node", self.offer.name))
        })
    }
}

impl ProgramManager {
    /// Starts the programs of a directory, and checks it for changes every `rescan`. They are offered together with
    /// `own`, the Rust services.
    pub(super) fn start(
        path: PathBuf,
        rescan: Duration,
        own: Vec<(ServiceOffer, bool)>,
        runs: Arc<RunTable>,
    ) -> io::Result<ProgramManager> {
        let shared = Arc::new(SharedPrograms {
            programs: Mutex::default(),
            rust_services: Mutex::new(own),
            reported: Mutex::default(),
            runs,
        });
        let mut directory = ManifestDirectory::new(path.clone());
        let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        shared.apply(directory.scan().map_err(named)?);
        let for_watcher = Arc::clone(&shared);
        let (alive, ended) = bounded::<()>(0);
        let thread = thread::Builder::new().name("services-dir".into()).stack_size(512 * 1024).spawn(move || {
            while ended.recv_timeout(rescan) == Err(RecvTimeoutError::Timeout) {
                if let Some(changes) = directory.rescan() {
                    for_watcher.apply(changes);
                }
            }
        })?;
        Ok(ProgramManager { shared, watcher: Some((alive, thread)) })
    }

    /// Updates the offer of one of the Rust services.
    pub(super) fn replace_rust_offer(&self, new: &ServiceOffer) {
        if let Some((offer, _)) = self.shared.rust_services().iter_mut().find(|(offer, _)| offer.name == new.name) {
            offer.clone_from(new);
        }
        self.shared.report_offers();
    }

    /// Finds a program by name.
    pub(super) fn find(&self, name: &ServiceName) -> Option<Arc<ProgramHandle>> {
        self.shared.programs().active.get(name).map(|found| Arc::clone(&found.program))
    }

    /// Tells all programs to exit. Those still running at `by` are killed.
    pub(super) fn shut_down(&mut self, by: Instant) {
        if let Some((alive, thread)) = self.watcher.take() {
            drop(alive);
            // A scan takes only a few milliseconds. Once the thread has exited, no more programs are started.
            let _ = thread.join();
        }
        let programs = self.shared.programs();
        for started in programs.active.values().chain(&programs.retired) {
            let _ = started.program.commands.send(RunnerCommand::Shutdown(by));
        }
    }

    /// Waits until all programs have ended.
    pub(super) fn join(self) {
        let ProgramTable { active, retired } = mem::take(&mut *self.shared.programs());
        for started in active.into_values().chain(retired) {
            if started.thread.join().is_err() {
                log::warn!(
                    "the thread that manages the service {} crashed; please report this bug",
                    started.program.offer.name
                );
            }
        }
    }
}

impl SharedPrograms {
    fn programs(&self) -> MutexGuard<'_, ProgramTable> {
        self.programs.lock().expect("no holder of this lock panics")
    }

    /// Starts, changes and removes programs to match the directory.
    fn apply(self: &Arc<SharedPrograms>, changes: ManifestChanges) {
        for warning in &changes.warnings {
            log::warn!("{warning}");
        }
        if let Some(note) = &changes.note {
            log::info!("{note}");
        }
        let mut wanted = BTreeSet::new();
        for (manifest, is_new) in changes.manifests {
            let name = manifest.offer.name.clone();
            let problem = if self.rust_services().iter().any(|(offer, is_fallback)| offer.name == name && !is_fallback)
            {
                Some("is the name of a built-in service")
            } else if wanted.len() + self.rust_services().len() >= MAX_SERVICES {
                Some("would be one service more than a node may have")
            } else {
                None
            };
            if let Some(problem) = problem {
                if is_new {
                    log::warn!("{}: `name`: {name} {problem}; this manifest is ignored", manifest.file.display());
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
                Some(StartedProgram { program, .. }) => {
                    let old = mem::replace(program, ProgramHandle::new(&manifest, version, program.commands.clone()));
                    let _ = program.commands.send(RunnerCommand::Change(Box::new(manifest)));
                    self.invalidate(&old);
                }
                None => match self.start_runner(manifest, version) {
                    Ok(program) => drop(programs.active.insert(name, program)),
                    Err(error) => log::warn!("service {name}: cannot start a thread: {error}"),
                },
            }
        }
        let mut programs = self.programs();
        programs.retired.retain(|started| !started.thread.is_finished());
        let (kept, gone) = mem::take(&mut programs.active).into_iter().partition(|(name, _)| wanted.contains(name));
        programs.active = kept;
        for started in gone.into_values() {
            let _ = started.program.commands.send(RunnerCommand::Retire);
            self.invalidate(&started.program);
            programs.retired.push(started);
        }
        drop(programs);
        self.report_offers();
    }

    /// Drops the cached results of a program that was changed or removed.
    fn invalidate(&self, program: &ProgramHandle) {
        if !program.cache.is_empty() {
            self.runs.counts.cache.invalidate(&CacheFilter::service(&program.offer.name));
        }
    }

    /// Starts the thread of a program, which starts the program.
    fn start_runner(
        self: &Arc<SharedPrograms>,
        manifest: ProgramManifest,
        version: String,
    ) -> io::Result<StartedProgram> {
        let (commands, command_receiver) = unbounded();
        let program = ProgramHandle::new(&manifest, version, commands);
        let is_up = Arc::new(AtomicBool::new(true));
        let runner = ProgramRunner::new(manifest, self, Arc::clone(&is_up));
        let thread = thread::Builder::new().name(format!("program-{}", program.offer.name)).stack_size(512 * 1024);
        Ok(StartedProgram { program, is_up, thread: thread.spawn(move || runner.run(&command_receiver))? })
    }

    fn rust_services(&self) -> MutexGuard<'_, Vec<(ServiceOffer, bool)>> {
        self.rust_services.lock().expect("no holder of this lock panics")
    }

    /// Reports the available services in order, if they have changed.
    fn report_offers(&self) {
        // Collect the offers under this lock, so that the last report is always the newest.
        let mut reported = self.reported.lock().expect("no holder of this lock panics");
        let offered =
            |started: &StartedProgram| started.is_up.load(Ordering::SeqCst).then(|| started.program.offer.clone());
        let mut offers: Vec<ServiceOffer> = {
            let active = &self.programs().active;
            let own = self
                .rust_services()
                .clone()
                .into_iter()
                .map(|(offer, _)| offer)
                .filter(|it| !active.contains_key(&it.name));
            own.chain(active.values().filter_map(offered)).collect()
        };
        offers.sort();
        if reported.as_ref() != Some(&offers) {
            self.runs.report.offers(offers.clone());
            *reported = Some(offers);
        }
    }
}
