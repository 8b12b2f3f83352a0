//! Gives a service access to its current run.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use mutirao_wire::{Attempt, Json, Stream};
use serde_json::Value;

use super::active_run::ActiveRun;
use super::{Failure, JobFiles, inner_call};

/// A run, as its service sees it. It is cheap to clone and can be passed to other threads.
#[derive(Clone)]
pub struct Context(pub(super) Arc<ActiveRun>);

impl Context {
    /// Job id and attempt number; `None` for a call. An attempt never runs twice, but a job may have several attempts.
    /// A service whose work must not be repeated has to remember the ids of finished jobs.
    pub fn attempt(&self) -> Option<&Attempt> {
        self.0.run.attempt.as_ref()
    }

    /// The files of the job. `None` if it was submitted without any.
    pub fn files(&self) -> Option<&JobFiles> {
        self.0.files()
    }

    /// The number of worker slots granted to the job, and thus the number of cores that it may use. Always 1 for a
    /// call.
    pub fn slots(&self) -> u32 {
        self.0.grant.as_ref().map_or(1, |grant| grant.needs.slots())
    }

    /// The memory that the job requested, in bytes. `None` if it did not specify an amount.
    pub fn memory_limit(&self) -> Option<u64> {
        self.0.memory_limit()
    }

    /// The indices, from 0, of the job's units of a counted resource such as `gpu`. Empty if it was granted none.
    pub fn units(&self, name: &str) -> &[u32] {
        let mut all = self.0.grant.iter().flat_map(|grant| &grant.units);
        all.find(|(it, _)| it.as_str() == name).map_or(&[], |(_, units)| units)
    }

    /// The time at which the run times out.
    pub fn deadline(&self) -> Instant {
        self.0.deadline()
    }

    /// Time until the deadline; zero afterwards.
    pub fn remaining(&self) -> Duration {
        self.0.deadline().saturating_duration_since(Instant::now())
    }

    /// Whether the result is no longer needed, because the run was stopped or has timed out.
    pub fn is_stopped(&self) -> bool {
        self.0.stop_reason().is_some()
    }

    /// Waits for `time` and returns true. Returns false as soon as the run is stopped or times out.
    pub fn wait(&self, time: Duration) -> bool {
        self.0.wait(time)
    }

    /// Calls a method of any service in the cluster, such as `"text.reverse"`, and waits for its result. The call
    /// inherits this run's remaining time, up to one hour, and is stopped when this run is.
    ///
    /// # Errors
    /// The method has failed, nobody offers it, calls are nested more than 32 deep, or this run was stopped. The
    /// failure can be returned as it is. [Cheap](crate::Service::is_cheap) methods cannot call others, and no service
    /// can call `shell` or `system.invalidate`.
    pub fn call(&self, method: &str, params: Value) -> Result<Value, Failure> {
        if !self.0.may_wait() {
            return Err(Failure::refused(
                "a method for which `Service::is_cheap` is true must not block, so it cannot call other \
                 services",
            ));
        }
        let answer = Arc::new(OnceLock::new());
        let filled = Arc::clone(&answer);
        let running = Arc::clone(&self.0);
        inner_call::start(&self.0, method, Json::of(&params), None, move |result| {
            let _ = filled.set(result);
            running.wake();
        })?;
        self.0.wait_until(|| answer.get().is_some());
        let result = answer.get().cloned().unwrap_or_else(|| Err(self.0.interruption()))?;
        serde_json::from_str(result.as_str())
            .map_err(|error| Failure::refused(format!("cannot parse the result of {method}: {error}")))
    }

    /// Prints text to clients that watch this run. Blocks while they are more than 256 KiB behind.
    pub fn print(&self, stream: Stream, text: &str) {
        self.0.write(stream, text.as_bytes());
    }

    /// Like [`Context::print`], for bytes that need not be UTF-8. They arrive unchanged.
    pub fn print_bytes(&self, stream: Stream, bytes: &[u8]) {
        self.0.write(stream, bytes);
    }
}
