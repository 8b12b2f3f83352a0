//! A simulated executor: runs take some time, and succeed or fail.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::{Outcome, Run, RunId};
use mutirao_wire::course::Range;
use mutirao_wire::{Attempt, Json};

use super::dice::Dice;
use super::jobs::JobPlan;

/// The longest time until a stopped run ends. A real one is asked to end, and killed after two seconds.
const STOPPING: Duration = Duration::from_secs(2);

/// A run.
#[derive(Clone, Debug)]
struct Running {
    /// The job and attempt. `None` for tasks of masters of other authors.
    attempt: Option<Attempt>,
    /// The result that it computes.
    made: Made,
    /// `None` if it has ended.
    outcome: Option<Outcome>,
    stopped: bool,
}

/// A result that was really computed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Made {
    /// A unique number.
    pub(super) serial: u64,
    /// The key of the job.
    pub(super) key: String,
}

/// The executor of a worker.
#[derive(Clone, Debug, Default)]
pub(super) struct Executor {
    runs: SortedMap<RunId, Running>,
}

impl Executor {
    /// Starts a run that will compute `made`. Returns how long it takes, which `MICROS` in its PARAMS may set.
    pub(super) fn start(&mut self, run: &Run, made: Made, plan: &JobPlan, dice: &mut Dice) -> Duration {
        let result = Json::of(&match Range::of(&run.params.value()) {
            Ok(range) => serde_json::json!({ "sum": range.sum() }),
            Err(_) => serde_json::json!({ "SERIAL": made.serial, "KEY": &made.key }),
        });
        let mut takes = dice.duration(plan.run_least, plan.run_most);
        if plan.short > 0 && dice.chance(plan.short) {
            takes /= 50;
        }
        let takes = run.params.value()["MICROS"].as_u64().map_or(takes, Duration::from_micros);
        let outcome = if takes > run.timeout {
            Outcome::Failed { detail: "its time is up".to_owned(), result: None, retry: true }
        } else if !dice.chance(plan.failing) {
            Outcome::Ok(result)
        } else {
            let retry = dice.chance(80);
            Outcome::Failed { detail: format!("failed, {}", made.serial), result: (!retry).then_some(result), retry }
        };
        let running = Running { attempt: run.attempt.clone(), made, outcome: Some(outcome), stopped: false };
        self.runs.insert(run.run, running);
        takes.min(run.timeout)
    }

    /// Stops a run. Returns how long that takes at most.
    pub(super) fn stop(&mut self, run: RunId, dice: &mut Dice) -> Option<Duration> {
        let running = self.runs.get_mut(&run).filter(|running| running.outcome.is_some())?;
        running.stopped = true;
        if !dice.chance(20) {
            let detail = "it was stopped".to_owned();
            running.outcome = Some(Outcome::Failed { detail, result: None, retry: true });
        }
        Some(dice.duration(Duration::ZERO, STOPPING))
    }

    /// Ends a run, unless it has ended already. Returns its outcome and what it has computed.
    pub(super) fn end(&mut self, run: RunId) -> Option<(Outcome, Made)> {
        let running = self.runs.get_mut(&run)?;
        running.outcome.take().map(|outcome| (outcome, running.made.clone()))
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

    /// The attempts that run and were not told to stop. `None` for tasks of masters of other authors.
    pub(super) fn unstopped(&self) -> impl Iterator<Item = Option<&Attempt>> {
        let unstopped = |running: &&Running| running.outcome.is_some() && !running.stopped;
        self.runs.values().filter(unstopped).map(|running| running.attempt.as_ref())
    }
}
