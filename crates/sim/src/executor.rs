//! A simulated job executor for workers. Each execution takes a random time, and then succeeds or fails.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::{Outcome, Run, RunId};
use mutirao_wire::cause::Cause;
use mutirao_wire::course::Range;
use mutirao_wire::{Attempt, Json};

use super::jobs::JobPlan;
use super::rng::SimRng;

/// The maximum time that a run takes to stop. A real process is asked to exit, and killed after two seconds.
pub(super) const MAX_STOP_TIME: Duration = Duration::from_secs(2);

/// A run on the simulated executor.
#[derive(Clone, Debug)]
struct SimRun {
    /// The job and attempt. `None` for tasks from third-party masters.
    attempt: Option<Attempt>,
    /// The result that the run computes.
    computed: ComputedResult,
    /// The outcome that the run will have. `None` once it has ended.
    outcome: Option<Outcome>,
    stopped: bool,
}

/// Identifies a result that a worker actually computed, so that oracles can detect invented results.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ComputedResult {
    /// A serial number that is unique to this result.
    pub(super) serial: u64,
    /// The key of the job.
    pub(super) key: String,
}

/// The executor of a worker.
#[derive(Clone, Debug, Default)]
pub(super) struct SimExecutor {
    runs: BTreeMap<RunId, SimRun>,
}

impl SimExecutor {
    /// Starts a run that will produce `computed`. Returns its duration, which is random unless its PARAMS contain
    /// `MICROS`.
    pub(super) fn start(&mut self, run: &Run, computed: ComputedResult, plan: &JobPlan, rng: &mut SimRng) -> Duration {
        let result = Json::of(&match Range::of(&run.params.value()) {
            Ok(range) => serde_json::json!({ "sum": range.sum() }),
            Err(_) => serde_json::json!({ "SERIAL": computed.serial, "KEY": &computed.key }),
        });
        let mut duration = rng.duration(plan.min_run, plan.max_run);
        if plan.short_percent > 0 && rng.chance(plan.short_percent) {
            duration /= 50;
        }
        let duration = run.params.value()["MICROS"].as_u64().map_or(duration, Duration::from_micros);
        let outcome = if duration > run.timeout {
            Outcome::Failed { detail: "its time is up".to_owned(), result: None, retry: true, cause: Cause::Other }
        } else if !rng.chance(plan.failure_percent) {
            Outcome::Ok(result)
        } else {
            let retry = rng.chance(80);
            Outcome::Failed {
                detail: format!("failed, {}", computed.serial),
                result: (!retry).then_some(result),
                retry,
                cause: Cause::Other,
            }
        };
        let running = SimRun { attempt: run.attempt.clone(), computed, outcome: Some(outcome), stopped: false };
        self.runs.insert(run.run, running);
        duration.min(run.timeout)
    }

    /// Makes a run fail like a command that exits with an error.
    pub(super) fn fail(&mut self, run: RunId, detail: &str) {
        if let Some(running) = self.runs.get_mut(&run) {
            running.outcome =
                Some(Outcome::Failed { detail: detail.to_owned(), result: None, retry: false, cause: Cause::Other });
        }
    }

    /// Tells a run to stop. Returns the delay after which it ends at the latest, or `None` if it is not running.
    pub(super) fn stop(&mut self, run: RunId, rng: &mut SimRng) -> Option<Duration> {
        let running = self.runs.get_mut(&run).filter(|running| running.outcome.is_some())?;
        running.stopped = true;
        if !rng.chance(20) {
            let detail = "it was stopped".to_owned();
            running.outcome = Some(Outcome::Failed { detail, result: None, retry: true, cause: Cause::Other });
        }
        Some(rng.duration(Duration::ZERO, MAX_STOP_TIME))
    }

    /// Finishes a run, and returns its outcome and computed result. Returns `None` if it has already finished.
    pub(super) fn finish(&mut self, run: RunId) -> Option<(Outcome, ComputedResult)> {
        let running = self.runs.get_mut(&run)?;
        running.outcome.take().map(|outcome| (outcome, running.computed.clone()))
    }

    /// Kills all runs.
    pub(super) fn crash(&mut self) {
        self.runs.clear();
    }

    /// The attempt of a run, even if the run has ended.
    pub(super) fn attempt(&self, run: RunId) -> Option<&Attempt> {
        self.runs.get(&run)?.attempt.as_ref()
    }

    /// Whether a run was told to stop. `None` if it has ended.
    pub(super) fn is_stopped(&self, run: RunId) -> Option<bool> {
        self.runs.get(&run).filter(|running| running.outcome.is_some()).map(|running| running.stopped)
    }

    /// The attempts that are running and were not told to stop. `None` for tasks from third-party masters.
    pub(super) fn active_attempts(&self) -> impl Iterator<Item = Option<&Attempt>> {
        let unstopped = |running: &&SimRun| running.outcome.is_some() && !running.stopped;
        self.runs.values().filter(unstopped).map(|running| running.attempt.as_ref())
    }
}
