//! What the queue, the farm and the slots tell each other about the start and the loss of an attempt.

use mutirao_wire::cause::Cause;
use mutirao_wire::{Attempt, ServerId};

use crate::JobNumber;

/// What the order for an attempt waits for before it may go to its worker. The default waits for nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Gate {
    /// The number of the attempt is not stored yet, so a restart could give it out again.
    pub is_unstored: bool,
    /// The job may have taken workers down. It starts when its worker runs nothing else, and nothing starts beside it.
    pub is_alone: bool,
}

impl Gate {
    /// Whether the order may be sent at once.
    #[inline]
    pub const fn is_open(self) -> bool {
        !self.is_unstored && !self.is_alone
    }
}

/// Why an attempt has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Loss {
    /// Its worker was needed elsewhere, or never got the order. The attempt does not count.
    TakenAway,
    /// The owner of its borrowed slot has stopped it for a job of its own. The attempt does not count.
    Recalled,
    /// The lender of its slot is gone, or has come back without it. The attempt does not count.
    Vanished,
    /// Its worker has refused it, or has stopped it and said goodbye. The attempt does not count, unless that has
    /// happened so often that the job must be the cause.
    HandedBack,
    /// The time of its worker is up. The attempt does not count.
    TimeUp { has_outlasted: bool },
    /// Its worker went down while it ran other jobs too. The attempt counts, but is never the last one.
    Shared,
    /// Its worker went down while it ran nothing else. The attempt counts.
    Alone,
}

impl Loss {
    /// The loss of an attempt that was handed back for this cause, if that is the end of its worker.
    pub fn by_end(cause: Cause) -> Option<Loss> {
        matches!(cause, Cause::TimeUp | Cause::Outlasted)
            .then_some(Loss::TimeUp { has_outlasted: cause == Cause::Outlasted })
    }

    /// The loss of each attempt of a worker that went down while it ran this many.
    pub const fn among(attempts: usize) -> Loss {
        if attempts > 1 { Loss::Shared } else { Loss::Alone }
    }
}

/// What a worker on a new link says about its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Process {
    /// It is the one that last worked for this master, so it has never started an attempt that it does not list.
    Same,
    /// It has not worked for any master yet.
    New,
    /// It last worked for another master, and may have been restarted before that.
    Moved,
}

/// Which workers a job may use, after what has happened to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reach {
    /// All that are not avoided for such jobs.
    Anywhere,
    /// A worker could not start it. It skips those that could not start any such job of late.
    Unstarted,
    /// It has failed. Only a worker will do that can show whether the job was to blame.
    Undecided,
    /// It was lost or recalled too often, and stays on workers of its own master.
    Home,
}

impl Reach {
    /// In the order of this enum.
    pub const ALL: [Reach; 4] = [Reach::Anywhere, Reach::Unstarted, Reach::Undecided, Reach::Home];
}

/// Knows on which workers some jobs have failed.
pub trait Admission: std::fmt::Debug {
    /// Whether a job with this reach may start on a worker.
    fn admits(&self, reach: Reach, worker: &ServerId, is_borrowed: bool) -> bool;
}

/// Knows how much memory jobs use. All amounts are in bytes.
pub trait Estimates: std::fmt::Debug {
    /// What the job of an attempt will probably use without having declared it. 0 if that is unknown.
    fn of_attempt(&self, attempt: &Attempt) -> u64;

    /// The same for a job that waits.
    fn of_job(&self, job: JobNumber) -> u64;

    /// An amount that such jobs have recently failed to get on a worker.
    fn ceiling(&self, job: JobNumber, worker: &ServerId) -> Option<u64>;

    /// Whether the job is retried after an OOM kill.
    fn is_retry(&self, job: JobNumber) -> bool;
}

/// The workers that may get the jobs of one lane.
#[derive(Clone, Copy, Debug)]
pub struct Filter<'a> {
    pub admission: &'a dyn Admission,
    pub reach: Reach,
}

impl Filter<'_> {
    pub fn admits(&self, worker: &ServerId, is_borrowed: bool) -> bool {
        self.admission.admits(self.reach, worker, is_borrowed)
    }
}
