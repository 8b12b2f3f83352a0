//! The executor: starts runs, assigns them to threads or programs, and stops them.

use std::ops::ControlFlow::{self, Break, Continue};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{any, io};

use mutirao_sorted::SortedMap;
use mutirao_state_machine::{Outcome, Run, RunId};
use mutirao_wire::{MAX_SERVICES, ServiceName, ServiceOffer};

use super::cache::{Cache, CacheCounts, Redis, Ticket};
use super::program::Programs;
use super::running::{Running, Why};
use super::runs::Runs;
use super::shell::Shell;
use super::{Context, ExecutorConfig, Failure, Report, Service, Workspace, within_limits};

/// Executes runs for the core. Dropping it ends all runs immediately.
pub struct Executor {
    services: SortedMap<ServiceName, RustService>,
    pub(super) runs: Arc<Runs>,
    programs: Option<Programs>,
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
        let mut services = SortedMap::new();
        let lacks_shell = config.allow_exec && !config.services.iter().any(|it| it.is_shell());
        let shell: Option<Box<dyn Service>> = if lacks_shell { Some(Box::<Shell>::default()) } else { None };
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
        let runs = Arc::new(Runs::new(report, config.threads, Arc::new(Cache::start(redis)?)));
        let watch = runs.watch()?;
        let own: Vec<_> = services.values().map(|it| (it.offer.clone(), it.service.is_fallback())).collect();
        let mut executor = Executor { services, runs: Arc::clone(&runs), programs: None, watch: Some(watch) };
        match config.directory {
            // An error drops the executor, which also ends the watch thread.
            Some(path) => executor.programs = Some(Programs::start(path, config.rescan, own, runs)?),
            None => runs.report.offers(own.into_iter().map(|(offer, _)| offer).collect()),
        }
        Ok(executor)
    }

    /// Replaces the Rust service of the same name, which it returns. Runs that have begun keep the former one.
    pub(super) fn replace(&mut self, service: Box<dyn Service>) -> ServiceName {
        let offer = service.offer();
        self.services.insert(offer.name.clone(), RustService { offer: offer.clone(), service: Arc::from(service) });
        match &self.programs {
            Some(programs) => programs.replace_own(&offer),
            None => self.runs.report.offers(self.services.values().map(|own| own.offer.clone()).collect()),
        }
        offer.name
    }

    /// Starts a run and returns immediately. The outcome is sent to the [`Report`]; for a cheap method or a result in
    /// memory this happens before the function returns. The time limit includes waiting for a thread or a program.
    pub fn run(&self, run: Run) {
        self.run_with(run, None, false);
    }

    /// Like [`Executor::run`], with a place for files. `is_inner`: another service has asked for the run.
    pub(crate) fn run_with(&self, run: Run, workspace: Option<Arc<Workspace>>, is_inner: bool) {
        let id = run.run;
        if let Some(outcome) = self.end_or_begin(run, workspace, is_inner) {
            self.runs.tell(id, outcome);
        }
    }

    /// Like [`Executor::run`], but an outcome that is known at once is returned instead of reported.
    pub(crate) fn run_at_once(&self, run: Run) -> Option<Outcome> {
        self.end_or_begin(run, None, false).map(|outcome| self.runs.counted(within_limits(outcome)))
    }

    /// Returns the outcome of a run that is refused, cheap or answered from memory. Begins any other run.
    fn end_or_begin(&self, run: Run, workspace: Option<Arc<Workspace>>, is_inner: bool) -> Option<Outcome> {
        self.runs.counts.begun.fetch_add(1, Ordering::Relaxed);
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
            let running = Arc::new(Running::new(run, workspace, None, &self.runs));
            // With files, the parameters may be long.
            if running.workspace.is_none() && service.is_cheap(running.run.method.as_str()) {
                if let Some(ticket) = ticket {
                    running.missed_cache(ticket);
                }
                running.never_waits();
                let outcome = call(&**service, &running);
                running.end();
                running.fill_cache(&outcome);
                return Some(outcome);
            }
            let service = Arc::clone(service);
            self.begin(running, ticket, move |runs, running| hand_to_pool(runs, running, service));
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
        let mut running = Running::new(run, workspace, program.timeout, &self.runs);
        running.is_inner = is_inner;
        self.begin(Arc::new(running), ticket, move |runs, running| {
            if let Err(failure) = program.request(running) {
                runs.finish(id, failure.into());
            }
        });
        None
    }

    /// Ends a run whose result is in memory. Any other continues, with a ticket if it has a cache time.
    fn try_memory(
        &self,
        run: &Run,
        time: Option<Duration>,
        version: &str,
    ) -> ControlFlow<Outcome, Option<Box<Ticket>>> {
        match time.map(|time| self.runs.counts.cache.in_memory(run, time, version)) {
            Some(Ok(result)) => Break(Outcome::Ok(result)),
            missed => Continue(missed.and_then(Result::err)),
        }
    }

    /// Adds a run to the table and executes it, unless Redis has its result.
    fn begin(
        &self,
        running: Arc<Running>,
        ticket: Option<Box<Ticket>>,
        execute: impl FnOnce(&Arc<Runs>, Arc<Running>) + Send + 'static,
    ) {
        if !self.runs.add(Arc::clone(&running)) {
            return;
        }
        let Some(ticket) = ticket else { return execute(&self.runs, running) };
        let runs = Arc::clone(&self.runs);
        self.runs.counts.cache.in_redis(ticket, move |found| match found {
            Ok(result) => runs.finish(running.run.run, Outcome::Ok(result)),
            // It was stopped during the lookup. The table reports its end.
            Err(_) if running.why().is_some() => {}
            Err(ticket) => {
                running.missed_cache(ticket);
                execute(&runs, running);
            }
        });
    }

    /// The statistics of the cache.
    pub fn cache_counts(&self) -> CacheCounts {
        self.runs.counts.cache.counts()
    }

    /// Asks a run to stop, and forces it after two seconds, or after the time that its job has asked for. Its end is
    /// still reported. Unknown and ended runs are ignored.
    pub fn stop(&self, run: RunId) {
        self.runs.stop(run, Why::Stopped, self.runs.time_to_stop(run));
    }

    /// Acknowledges the output of a run up to this byte, so that the run may print more.
    pub fn taken(&self, run: RunId, through: u64) {
        self.runs.taken(run, through);
    }

    /// Ends everything: asks all runs to stop and forces them after `grace`. Returns when all runs and
    /// processes have ended, at most about two seconds after `grace`.
    pub fn finish(mut self, grace: Duration) {
        self.shut_down(grace);
    }

    fn shut_down(&mut self, grace: Duration) {
        let Some(watch) = self.watch.take() else { return };
        let until = Instant::now() + grace;
        if let Some(programs) = &mut self.programs {
            programs.end(until);
        }
        self.runs.end(grace, until + Duration::from_secs(1));
        if let Some(programs) = self.programs.take() {
            programs.join();
        }
        // The watch thread only waits for its own alarms.
        let _ = watch.join();
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        self.shut_down(Duration::ZERO);
    }
}

fn hand_to_pool(runs: &Arc<Runs>, running: Arc<Running>, service: Arc<dyn Service>) {
    let shared = Arc::clone(runs);
    let id = running.run.run;
    let job = move || {
        if !running.take() {
            return;
        }
        let outcome = call(&*service, &running);
        shared.finish(id, running.judged(outcome));
        if !running.leave() {
            shared.pool.returned();
        }
    };
    if let Err(reason) = runs.pool.run(Box::new(job)) {
        runs.finish(id, Failure::broken(reason).into());
    }
}

fn no_method(offer: &ServiceOffer, method: &ServiceName) -> Failure {
    let methods: Vec<&str> = offer.methods.iter().map(ServiceName::as_str).collect();
    Failure::refused(format!("{} has no method {method}; it has {}", offer.name, methods.join(", ")))
}

/// Calls a service and converts a panic into a failure.
fn call(service: &dyn Service, running: &Arc<Running>) -> Outcome {
    let context = Context(Arc::clone(running));
    let called = catch_unwind(AssertUnwindSafe(|| {
        service.call_json(running.run.method.as_str(), &running.run.params, &context)
    }));
    match called {
        Ok(Ok(result)) => Outcome::Ok(result),
        Ok(Err(failure)) => failure.into(),
        Err(panic) => Failure::broken(format!("{} panicked: {}", running.run.service, text_of(&*panic))).into(),
    }
}

/// Message of a panic.
fn text_of(panic: &(dyn any::Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no text")
}
