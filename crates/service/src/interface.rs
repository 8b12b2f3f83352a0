//! The interface between the event loop and a service executor, which is either [`Executor`] or a custom
//! implementation.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::{Outcome, Run, RunId};
use mutirao_wire::needs::ResourceGrant;

use super::{CacheCounts, Executor, ExecutorConfig, Redis, Report, Service, Workspace};

/// A service executor that is not started yet. The event loop starts it with the node.
pub trait ServicesAtRest: Send {
    /// Starts the executor.
    ///
    /// # Errors
    /// Fails if the OS denies a resource that the executor needs. The node then fails to start.
    fn start(self: Box<Self>, report: Arc<dyn Report>) -> io::Result<Box<dyn Services>>;
}

/// A running service executor.
pub trait Services: Send {
    /// Starts a run. Blocks only for cheap built-in methods. May report the run's outcome before returning.
    fn run(&self, run: Run);
    /// Like [`Services::run`], for a job with files. Returns false without starting the run if this executor does not
    /// support files.
    fn run_in(&self, _run: Run, _workspace: Arc<Workspace>) -> bool {
        false
    }

    /// Like [`Services::run`], for a call made by another service. The calling service may be blocked inside the very
    /// program that must handle this call, so waiting for that program to be free could deadlock.
    #[doc(hidden)]
    fn run_inner(&self, run: Run) {
        self.run(run);
    }

    /// Like [`Services::run`], but an immediately available outcome may be returned instead of reported.
    #[doc(hidden)]
    fn run_inline(&self, run: Run) -> Option<Outcome> {
        self.run(run);
        None
    }

    /// Lets jobs run without a thread from now on. Returns a descriptor that lives as long as the executor. The caller
    /// must call [`Services::collect_answers`] whenever it becomes readable. `None` if every job needs a thread.
    #[doc(hidden)]
    #[cfg(target_os = "linux")]
    fn answer_source(&mut self) -> Option<std::os::fd::RawFd> {
        None
    }

    /// Continues the jobs without a thread whose processes have written something or ended. Never blocks.
    #[doc(hidden)]
    fn collect_answers(&self) {}

    /// Records the resources granted to a run, before it starts. Never blocks.
    #[doc(hidden)]
    fn set_grant(&self, _run: RunId, _grant: &Arc<ResourceGrant>) {}

    /// Raises the timeout and the memory limit (in bytes) of an active run. Never blocks.
    #[doc(hidden)]
    fn raise_limits(&self, _run: RunId, _timeout: Duration, _memory: Option<u64>) {}

    /// Ends the processes that are waiting for a job. Never blocks.
    #[doc(hidden)]
    fn end_idle_processes(&self) {}

    /// Replaces the `shell` service for future commands. Returns the `shell.run` runs already in progress.
    #[doc(hidden)]
    fn replace_shell(&mut self, _shell: Box<dyn Service>) -> Vec<RunId> {
        Vec::new()
    }

    /// Asks a run to stop, and kills it after two seconds. Its outcome is reported as usual. Never blocks.
    fn stop(&self, run: RunId);
    /// Acknowledges the run's output up to this offset, so that it may print more. Never blocks.
    fn taken(&self, _run: RunId, _through: u64) {}
    /// The processes of a run, if it is a command that has started. Never blocks.
    #[doc(hidden)]
    fn tree(&self, _run: RunId) -> Option<std::sync::Weak<mutirao_process::tree::ProcessTree>> {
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

    fn run_inline(&self, run: Run) -> Option<Outcome> {
        Executor::run_inline(self, run)
    }

    #[cfg(target_os = "linux")]
    fn answer_source(&mut self) -> Option<std::os::fd::RawFd> {
        self.parked.enable()
    }

    #[cfg(target_os = "linux")]
    fn collect_answers(&self) {
        self.parked.collect_answers(&self.runs);
    }

    fn set_grant(&self, run: RunId, grant: &Arc<ResourceGrant>) {
        self.runs.set_grant(run, grant);
    }

    fn raise_limits(&self, run: RunId, timeout: Duration, memory: Option<u64>) {
        self.runs.raise_limits(run, timeout, memory);
    }

    fn end_idle_processes(&self) {
        Executor::end_idle_processes(self);
    }

    fn replace_shell(&mut self, shell: Box<dyn Service>) -> Vec<RunId> {
        let name = self.replace(shell);
        self.runs.matching(|run| run.service == name && run.method == mutirao_wire::ServiceName::run())
    }

    fn stop(&self, run: RunId) {
        Executor::stop(self, run);
    }

    fn tree(&self, run: RunId) -> Option<std::sync::Weak<mutirao_process::tree::ProcessTree>> {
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
