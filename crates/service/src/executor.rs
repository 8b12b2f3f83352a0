//! The executor: starts runs, assigns them to threads or programs, and stops them.
//!
//! A *program* is a service that is implemented by an external process.

use std::collections::BTreeMap;
use std::ops::ControlFlow::{self, Break, Continue};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{any, io};

use mutirao_state_machine::{Outcome, Run, RunId};
use mutirao_wire::{MAX_SERVICES, ServiceName, ServiceOffer};

use super::active_run::{ActiveRun, RunStopReason};
use super::cache::{CacheCounts, CacheTicket, Redis, ResultCache};
use super::program::ProgramManager;
use super::run_table::RunTable;
use super::shell::ShellService;
use super::{Context, ExecutorConfig, Failure, Report, Service, Workspace, enforce_result_limit};

/// Executes runs for the core. Dropping it ends all runs immediately.
pub struct Executor {
    services: BTreeMap<ServiceName, RustService>,
    pub(super) runs: Arc<RunTable>,
    #[cfg(target_os = "linux")]
    pub(super) parked: super::parked::ParkedRuns,
    programs: Option<ProgramManager>,
    watch: Option<JoinHandle<()>>,
}

struct RustService {
    offer: ServiceOffer,
    service: Arc<dyn Service>,
}

impl Executor {
    /// Starts the executor and reports its offers before it returns. Fails without starting anything if a setting is
    /// out of range, two services have the same name, the directory cannot be read, or a thread cannot be started.
    pub fn start(config: ExecutorConfig, report: Arc<dyn Report>) -> io::Result<Executor> {
        Executor::start_with(config, None, report)
    }

    /// Like [`Executor::start`], with Redis as the second level of the cache.
    pub(crate) fn start_with(
        config: ExecutorConfig,
        redis: Option<Redis>,
        report: Arc<dyn Report>,
    ) -> io::Result<Executor> {
        let invalid = |detail: String| Err(io::Error::new(io::ErrorKind::InvalidInput, detail));
        if !(1..=4096).contains(&config.threads) {
            return invalid(format!("threads is {}; expected 1 to 4096", config.threads));
        }
        if config.rescan < Duration::from_millis(10) || config.rescan > Duration::from_secs(3600) {
            return invalid(format!("rescan is {:?}; expected 10 ms to 1 h", config.rescan));
        }
        let mut services = BTreeMap::new();
        let lacks_shell = config.allow_exec && !config.services.iter().any(|it| it.is_shell());
        let shell: Option<Box<dyn Service>> = if lacks_shell { Some(Box::<ShellService>::default()) } else { None };
        let (fallbacks, others): (Vec<_>, Vec<_>) = config.services.into_iter().partition(|it| it.is_fallback());
        for service in fallbacks.into_iter().chain(others).chain(shell) {
            let offer = service.offer();
            let name = offer.name.clone();
            let entry = RustService { offer, service: Arc::from(service) };
            if services.insert(name.clone(), entry).is_some_and(|replaced| !replaced.service.is_fallback()) {
                return invalid(format!("two services are named {name}"));
            }
        }
        if services.len() > MAX_SERVICES {
            return invalid(format!("{} services; at most {MAX_SERVICES} are allowed", services.len()));
        }
        let runs = Arc::new(RunTable::new(report, config.threads, Arc::new(ResultCache::start(redis)?)));
        let watch = runs.spawn_watcher()?;
        let own: Vec<_> = services.values().map(|it| (it.offer.clone(), it.service.is_fallback())).collect();
        let mut executor = Executor {
            services,
            runs: Arc::clone(&runs),
            #[cfg(target_os = "linux")]
            parked: super::parked::ParkedRuns::default(),
            programs: None,
            watch: Some(watch),
        };
        match config.directory {
            // An error drops the executor, which also ends the watch thread.
            Some(path) => executor.programs = Some(ProgramManager::start(path, config.rescan, own, runs)?),
            None => runs.report.offers(own.into_iter().map(|(offer, _)| offer).collect()),
        }
        Ok(executor)
    }

    /// Replaces the Rust service with the same name, and returns that name. Runs in progress keep using the old
    /// service.
    pub(super) fn replace(&mut self, service: Box<dyn Service>) -> ServiceName {
        let offer = service.offer();
        self.services.insert(offer.name.clone(), RustService { offer: offer.clone(), service: Arc::from(service) });
        match &self.programs {
            Some(programs) => programs.replace_rust_offer(&offer),
            None => self.runs.report.offers(self.services.values().map(|own| own.offer.clone()).collect()),
        }
        offer.name
    }

    pub(super) fn end_idle_processes(&self) {
        self.services.values().for_each(|own| own.service.end_idle_processes());
    }

    /// Starts a run and returns immediately. The outcome is sent to the [`Report`]; for a cheap method or a result in
    /// memory this happens before the function returns. The time limit includes waiting for a thread or a program.
    pub fn run(&self, run: Run) {
        self.run_with(run, None, false);
    }

    /// Like [`Executor::run`], with a workspace for files. `is_inner` means that another service requested the run.
    pub(crate) fn run_with(&self, run: Run, workspace: Option<Arc<Workspace>>, is_inner: bool) {
        let id = run.run;
        if let Some(outcome) = self.finish_or_start(run, workspace, is_inner) {
            self.runs.report_outcome(id, outcome);
        }
    }

    /// Like [`Executor::run`], but an immediately available outcome is returned instead of reported.
    pub(crate) fn run_inline(&self, run: Run) -> Option<Outcome> {
        self.finish_or_start(run, None, false).map(|outcome| self.runs.count_outcome(enforce_result_limit(outcome)))
    }

    /// Returns the outcome of a run that is refused, cheap or cached in memory. Starts any other run in the background.
    fn finish_or_start(&self, run: Run, workspace: Option<Arc<Workspace>>, is_inner: bool) -> Option<Outcome> {
        self.runs.counts.started.fetch_add(1, Ordering::Relaxed);
        let id = run.run;
        let refuse = |failure: Failure| Some(failure.into());
        let is_call = run.attempt.is_none();
        let program = || self.programs.as_ref().and_then(|programs| programs.find(&run.service));
        if let Some(RustService { offer, service }) = self.services.get(&run.service)
            && !(service.is_fallback() && program().is_some())
        {
            if !offer.has(&run.method) {
                return refuse(no_method(offer, &run.method));
            }
            let time = is_call.then(|| service.cache_time(run.method.as_str())).flatten();
            let ticket = match self.try_memory(&run, time, "") {
                Break(outcome) => return Some(outcome),
                Continue(ticket) => ticket,
            };
            let running = Arc::new(ActiveRun::new(run, workspace, None, &self.runs));
            // Never run inline if there is a workspace: the parameters may then come from a file, and be too long to
            // handle quickly.
            if running.workspace.is_none() && service.is_cheap(running.run.method.as_str()) {
                if let Some(ticket) = ticket {
                    running.on_cache_miss(ticket);
                }
                running.set_nonblocking();
                let outcome = call(&**service, &running);
                running.end();
                running.fill_cache(&outcome);
                return Some(outcome);
            }
            let service = Arc::clone(service);
            #[cfg(target_os = "linux")]
            if running.workspace.is_some() && ticket.is_none() {
                if self.runs.add(Arc::clone(&running)) {
                    self.parked.start(&self.runs, running, service);
                }
                return None;
            }
            self.begin(running, ticket, move |runs, running| submit_to_pool(runs, running, service));
            return None;
        }
        let Some(program) = program() else {
            return refuse(Failure::broken(format!("this node has no service {}", run.service)));
        };
        if !program.offer.has(&run.method) {
            return refuse(no_method(&program.offer, &run.method));
        }
        let time = program.cache.get(&run.method).copied().filter(|_| is_call);
        let ticket = match self.try_memory(&run, time, &program.version) {
            Break(outcome) => return Some(outcome),
            Continue(ticket) => ticket,
        };
        let mut running = ActiveRun::new(run, workspace, program.timeout, &self.runs);
        running.is_inner = is_inner;
        self.begin(Arc::new(running), ticket, move |runs, running| {
            if let Err(failure) = program.request(running) {
                runs.finish(id, failure.into());
            }
        });
        None
    }

    /// Checks the memory cache. Returns `Break` with the outcome on a hit. Otherwise returns `Continue`, with a ticket
    /// for storing the result later if the method is cacheable.
    fn try_memory(
        &self,
        run: &Run,
        time: Option<Duration>,
        version: &str,
    ) -> ControlFlow<Outcome, Option<Box<CacheTicket>>> {
        match time.map(|time| self.runs.counts.cache.get_from_memory(run, time, version)) {
            Some(Ok(result)) => Break(Outcome::Ok(result)),
            missed => Continue(missed.and_then(Result::err)),
        }
    }

    /// Adds a run to the table and executes it, unless Redis has its result.
    fn begin(
        &self,
        running: Arc<ActiveRun>,
        ticket: Option<Box<CacheTicket>>,
        execute: impl FnOnce(&Arc<RunTable>, Arc<ActiveRun>) + Send + 'static,
    ) {
        if !self.runs.add(Arc::clone(&running)) {
            return;
        }
        let Some(ticket) = ticket else { return execute(&self.runs, running) };
        let runs = Arc::clone(&self.runs);
        self.runs.counts.cache.get_from_redis(ticket, move |found| match found {
            Ok(result) => runs.finish(running.run.run, Outcome::Ok(result)),
            // The run was stopped during the lookup. The run table reports its outcome.
            Err(_) if running.stop_reason().is_some() => {}
            Err(ticket) => {
                running.on_cache_miss(ticket);
                execute(&runs, running);
            }
        });
    }

    /// The statistics of the cache.
    pub fn cache_counts(&self) -> CacheCounts {
        self.runs.counts.cache.counts()
    }

    /// Asks a run to stop, and kills it after two seconds or the grace period that its job requested. Its outcome is
    /// still reported. Unknown and finished runs are ignored.
    pub fn stop(&self, run: RunId) {
        self.runs.stop(run, RunStopReason::Stopped, self.runs.time_to_stop(run));
    }

    /// Acknowledges the output of a run up to this byte, so that the run may print more.
    pub fn taken(&self, run: RunId, through: u64) {
        self.runs.acknowledge(run, through);
    }

    /// Shuts down: asks all runs to stop, and kills them after `grace`. Returns when all runs and processes have ended,
    /// at most about two seconds after `grace`.
    pub fn finish(mut self, grace: Duration) {
        self.shut_down(grace);
    }

    fn shut_down(&mut self, grace: Duration) {
        let Some(watch) = self.watch.take() else { return };
        let until = Instant::now() + grace;
        #[cfg(target_os = "linux")]
        self.parked.move_to_threads(&self.runs);
        if let Some(programs) = &mut self.programs {
            programs.shut_down(until);
        }
        self.runs.shut_down(grace, until + Duration::from_secs(1));
        if let Some(programs) = self.programs.take() {
            programs.join();
        }
        // This returns promptly, because the watch thread only waits on its own timers.
        let _ = watch.join();
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        self.shut_down(Duration::ZERO);
    }
}

/// Runs a method on a thread of the pool, and reports its outcome.
pub(super) fn submit_to_pool(runs: &Arc<RunTable>, running: Arc<ActiveRun>, service: Arc<dyn Service>) {
    let shared = Arc::clone(runs);
    let id = running.run.run;
    let unstarted = Arc::clone(&running);
    let job = move || {
        if !running.claim_thread() {
            return;
        }
        let outcome = call(&*service, &running);
        shared.finish(id, running.with_stop_reason(outcome));
        if !running.release_thread() {
            shared.pool.on_abandoned_finished();
        }
    };
    if let Err(reason) = runs.pool.run(Box::new(job)) {
        unstarted.set_cause(mutirao_wire::cause::Cause::HandedBack);
        // A process may have the job already.
        unstarted.stop(RunStopReason::Stopped, Instant::now());
        runs.finish(id, Failure::broken(reason).into());
    }
}

fn no_method(offer: &ServiceOffer, method: &ServiceName) -> Failure {
    let methods: Vec<&str> = offer.methods.iter().map(ServiceName::as_str).collect();
    Failure::refused(format!("{} has no method {method}; its methods: {}", offer.name, methods.join(", ")))
}

/// Calls a service and converts a panic into a failure.
fn call(service: &dyn Service, running: &Arc<ActiveRun>) -> Outcome {
    let context = Context(Arc::clone(running));
    let called = catch_unwind(AssertUnwindSafe(|| {
        service.call_json(running.run.method.as_str(), &running.run.params, &context)
    }));
    match called {
        Ok(Ok(result)) => Outcome::Ok(result),
        Ok(Err(failure)) => failure.into(),
        Err(panic) => Failure::broken(format!("{} panicked: {}", running.run.service, panic_message(&*panic))).into(),
    }
}

/// Message of a panic.
fn panic_message(panic: &(dyn any::Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no text")
}
