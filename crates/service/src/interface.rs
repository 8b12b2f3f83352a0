//! The interface between the event loop and whatever executes services: the [`Executor`], or a program's own.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::{Outcome, Run, RunId};
use mutirao_wire::needs::Allotment;

use super::{CacheCounts, Executor, ExecutorConfig, Redis, Report, Service, Workspace};

/// A service executor that is not started yet. The event loop starts it with the node.
pub trait ServicesAtRest: Send {
    /// Starts the executor.
    ///
    /// # Errors
    /// The operating system refuses something that the executor needs. The node does not start then.
    fn start(self: Box<Self>, report: Arc<dyn Report>) -> io::Result<Box<dyn Services>>;
}

/// A running service executor.
pub trait Services: Send {
    /// Begins a run. Blocks only for cheap built-in methods. May report the end of the run before it returns.
    fn run(&self, run: Run);
    /// Like [`Services::run`], for a job with files. Returns false, and begins nothing, if this executor knows no
    /// files.
    fn run_in(&self, _run: Run, _workspace: Arc<Workspace>) -> bool {
        false
    }

    /// Like [`Services::run`], for the call of another service, which may itself wait in the same program.
    #[doc(hidden)]
    fn run_inner(&self, run: Run) {
        self.run(run);
    }

    /// Like [`Services::run`], but an outcome that is known at once may be returned instead of reported.
    #[doc(hidden)]
    fn run_at_once(&self, run: Run) -> Option<Outcome> {
        self.run(run);
        None
    }

    /// Notes what a run has got of its worker, before that run begins. Never blocks.
    #[doc(hidden)]
    fn allot(&self, _run: RunId, _allotment: &Arc<Allotment>) {}

    /// Raises the time limit of a run that has begun, and its memory limit in bytes. Never blocks.
    #[doc(hidden)]
    fn raise(&self, _run: RunId, _timeout: Duration, _memory: Option<u64>) {}

    /// Lets another `shell` run the commands that begin from now on. Returns the runs of `shell.run` that have begun.
    #[doc(hidden)]
    fn replace_shell(&mut self, _shell: Box<dyn Service>) -> Vec<RunId> {
        Vec::new()
    }

    /// Stops a run: asks it to end, and kills it after two seconds. Its end is reported as usual. Never blocks.
    fn stop(&self, run: RunId);
    /// Confirms the run's output up to this byte, so that it may print more. Never blocks.
    fn taken(&self, _run: RunId, _through: u64) {}
    /// The processes of a run, if it is a command that has started. Never blocks.
    #[doc(hidden)]
    fn tree(&self, _run: RunId) -> Option<std::sync::Weak<mutirao_process::tree::Tree>> {
        None
    }
    /// The statistics of the cache. Never blocks.
    fn cache_counts(&self) -> CacheCounts {
        CacheCounts::default()
    }
    /// Stops all runs with their process trees: asks them to end, and kills them after `grace`. Returns when all have
    /// ended.
    fn finish(self: Box<Self>, grace: Duration);
}

impl ServicesAtRest for ExecutorConfig {
    fn start(self: Box<Self>, report: Arc<dyn Report>) -> io::Result<Box<dyn Services>> {
        Ok(Box::new(Executor::start(*self, report)?))
    }
}

impl ExecutorConfig {
    /// Adds Redis as a second level of the cache, which nodes share. The node also starts and works while Redis is
    /// down.
    pub fn with_redis(self, redis: Redis) -> impl ServicesAtRest {
        WithRedis(self, redis)
    }
}

struct WithRedis(ExecutorConfig, Redis);

impl ServicesAtRest for WithRedis {
    fn start(self: Box<Self>, report: Arc<dyn Report>) -> io::Result<Box<dyn Services>> {
        Ok(Box::new(Executor::start_with(self.0, Some(self.1), report)?))
    }
}

impl Services for Executor {
    fn run_in(&self, run: Run, workspace: Arc<Workspace>) -> bool {
        self.run_with(run, Some(workspace), false);
        true
    }

    fn run(&self, run: Run) {
        Executor::run(self, run);
    }

    fn run_inner(&self, run: Run) {
        self.run_with(run, None, true);
    }

    fn run_at_once(&self, run: Run) -> Option<Outcome> {
        Executor::run_at_once(self, run)
    }

    fn allot(&self, run: RunId, allotment: &Arc<Allotment>) {
        self.runs.allot(run, allotment);
    }

    fn raise(&self, run: RunId, timeout: Duration, memory: Option<u64>) {
        self.runs.raise(run, timeout, memory);
    }

    fn replace_shell(&mut self, shell: Box<dyn Service>) -> Vec<RunId> {
        let name = self.replace(shell);
        self.runs.matching(|run| run.service == name && run.method == mutirao_wire::ServiceName::run())
    }

    fn stop(&self, run: RunId) {
        Executor::stop(self, run);
    }

    fn tree(&self, run: RunId) -> Option<std::sync::Weak<mutirao_process::tree::Tree>> {
        self.runs.tree(run)
    }

    fn taken(&self, run: RunId, through: u64) {
        Executor::taken(self, run, through);
    }

    fn cache_counts(&self) -> CacheCounts {
        Executor::cache_counts(self)
    }

    fn finish(self: Box<Self>, grace: Duration) {
        Executor::finish(*self, grace);
    }
}
