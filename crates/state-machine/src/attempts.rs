//! Types that the queue, the farm and slot lending share to describe the start and the loss of an attempt.

use mutirao_wire::cause::Cause;

/// Conditions that delay sending an attempt's assignment to its worker. The default has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct DispatchGate {
    /// The attempt number is not persisted yet, so a restart could reuse it.
    pub is_unstored: bool,
    /// The job may have crashed workers before. It starts only on an otherwise idle worker, and no other job starts
    /// alongside it.
    pub must_run_alone: bool,
}

impl DispatchGate {
    /// Whether the assignment can be sent immediately.
    #[inline]
    pub const fn is_open(self) -> bool {
        !self.is_unstored && !self.must_run_alone
    }
}

/// Why an attempt ended without a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AttemptLoss {
    /// The worker was needed elsewhere, or never received the assignment. The attempt does not count towards the job's
    /// attempt limit.
    Preempted,
    /// The lender of the slot preempted the attempt for a job of its own. The attempt does not count towards the job's
    /// attempt limit.
    Recalled,
    /// The lender of the slot is gone, or has reconnected without the attempt. The attempt does not count towards the
    /// job's attempt limit.
    LenderLost,
    /// The worker refused the attempt, or stopped it and shut down cleanly. The attempt does not count towards the
    /// job's attempt limit, unless this has happened so often that the job must be the cause.
    HandedBack,
    /// The worker reached its time limit. The attempt does not count towards the job's attempt limit. `has_outlasted`
    /// is set if the attempt ran for at least half of the worker's time.
    TimeUp { has_outlasted: bool },
    /// The worker died while also running other jobs. The attempt counts towards the job's attempt limit, but the job
    /// is retried even if it has no attempts left, because another job may be to blame.
    WorkerDiedShared,
    /// The worker died while running only this job. The attempt counts towards the job's attempt limit.
    WorkerDiedAlone,
}

impl AttemptLoss {
    /// Converts the `cause` that a worker gave for returning an unfinished attempt. `None` unless the cause is the
    /// worker's time limit.
    pub fn from_time_limit(cause: Cause) -> Option<AttemptLoss> {
        matches!(cause, Cause::TimeUp | Cause::Outlasted)
            .then_some(AttemptLoss::TimeUp { has_outlasted: cause == Cause::Outlasted })
    }

    /// Classifies the loss of an attempt whose worker died. `attempts` is the number of attempts that the worker was
    /// running.
    pub const fn from_worker_death(attempts: usize) -> AttemptLoss {
        if attempts > 1 { AttemptLoss::WorkerDiedShared } else { AttemptLoss::WorkerDiedAlone }
    }
}

/// Which master a worker's process last worked for, as the worker reports it on a new link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum WorkerProcessHistory {
    /// The same process last worked for this master. So if the worker does not report an attempt that was assigned to
    /// it, it never started that attempt.
    Same,
    /// The process has not worked for any master yet.
    New,
    /// The process last worked for another master, and may have been restarted before that.
    Moved,
}

/// The workers on which a job may run, given its earlier failures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PlacementScope {
    /// Any worker, except those that are excluded because jobs of the same workload keep failing on them.
    Anywhere,
    /// A worker failed to start the job. Skip workers that have recently been unable to start any job of its class.
    AfterStartFailure,
    /// The job has failed. It needs a worker on which a rerun can show whether the job or its previous worker is at
    /// fault.
    AfterFailure,
    /// The job was lost or preempted too often, so it runs only on its own master's workers.
    LocalOnly,
}

impl PlacementScope {
    /// All scopes, in declaration order.
    pub const ALL: [PlacementScope; 4] = [
        PlacementScope::Anywhere,
        PlacementScope::AfterStartFailure,
        PlacementScope::AfterFailure,
        PlacementScope::LocalOnly,
    ];
}
