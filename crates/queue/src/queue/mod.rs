//! A master's job queue. It guarantees that no accepted job is lost, no result is recorded twice, attempts are bounded,
//! and low-priority jobs do not starve.
//!
//! It decides nothing about placement: `scheduling` has what the scheduler sees of it.
//!
//! The queue is a pure state machine. After each input the node takes the effects with `poll_effect` until
//! it returns `None`. `deadline` says when the next `tick` is due.
//!
//! ```text
//!   submit ─> New ─> Write(Put) ─ written ─> Accepted ─> DELAYED or QUEUED
//!                        └─────── failed ──> Refused, and the job is removed
//!
//!   QUEUED ── start ──> RUNNING ── finish(Ok), finish(Failed, no retry) ──> OK, NOK
//!      ^                   │ finish(Failed, retry) or timeout: DELAYED, then QUEUED
//!      └───────────────────┤ lost: requeued immediately
//!        kick <── BURIED <─┘ no attempts left; kick also retries NOK jobs
//!
//!   every change after the Put:  Write(State) ─ written ─> Settled
//!                                     └──────── failed ──> retried until it succeeds
//! ```
//!
//! The start of an attempt is persisted before its assignment is sent, usually ahead of time: see `starts`.
//!
//! Clients see a job's *shown* status, which may lag behind its internal state. A job is shown as RUNNING only once its
//! assignment may be sent to the worker, and as finished only once that is durable. Until then it shows its previous
//! status.

mod batch_control;
mod batch_requests;
mod batches;
mod checkpoints;
mod completions;
mod counts;
mod dependents;
mod disk;
mod displaced;
mod expiry;
mod fetched;
mod fetching;
mod holds;
mod ids;
mod intake;
mod invariants;
mod job;
mod job_classes;
mod job_control;
mod list;
mod lost_attempts;
#[cfg(test)]
mod model;
mod past_waits;
mod preemption;
mod progress;
mod ready_queues;
mod replicas;
mod report;
mod reschedule;
mod retention;
mod retry;
mod retry_history;
mod runs;
mod scheduling;
mod shares;
mod signed_time;
mod speculation;
mod starts;
mod state_machine;
mod subtotals;
mod successors;
mod table;
#[cfg(test)]
mod tests;
mod time_left;
mod timeline;
mod transfer_reports;
mod unreachable_attempts;
mod views;
mod writes;

pub use batches::{BatchEditor, BatchReader, ExpiredCounts};
pub use counts::ServiceCounts;
pub use disk::WriteTracker;
pub use fetching::FetchState;
pub use ids::JobIds;
pub use job::Job;
pub use job_classes::{JobClassId, JobClasses, WorkloadId};
use mutirao_state_machine::{JobNumber, LogLevel};
use mutirao_wire::{Attempt, ErrorAnswer, EventKind, ServerId, ServiceName};
pub use past_waits::PastWait;
pub use ready_queues::{ReadyQueues, SchedulingKey};
pub use replicas::SALVAGE_HOLD;
pub(super) use replicas::{AttemptParity, MergeResult};
pub use report::{DependencyJob, QueueReport};
pub use retry_history::{OomRetry, RetryHistory, UndecidedFailure};
pub use runs::{AttemptRun, RunStage};
pub use scheduling::SchedulingEvent;
pub use shares::QueueShares;
pub use speculation::SpeculativeAttempts;
pub use state_machine::{AttemptFailure, Queue};
pub use table::JobTable;
pub use time_left::OUTLASTED_REASON;

/// The result of a submission that passed the initial checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SubmitResult {
    /// A new job was created. Without a disk it is accepted immediately. Otherwise [`QueueNotice::Accepted`] or
    /// [`QueueNotice::Refused`] follows, and until then nothing is reported about it.
    New(JobNumber),
    /// An existing job has the same idempotency key. If that job is not accepted yet, the answer must wait until it is.
    Known(JobNumber),
}

/// How the queue handled a result reported by a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FinishResult {
    /// The result was recorded. The worker gets its ACK once the job is durable: immediately if [`Queue::is_settled`],
    /// otherwise at [`QueueNotice::Settled`].
    Recorded(JobNumber),
    /// The report was ignored: the job has finished or is unknown, or the attempt already counts as failed. The worker
    /// gets its ACK immediately, so that it can discard the result.
    Late,
}

/// Notifications from [`Queue`] to the rest of the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum QueueNotice {
    /// A job has ended. The node adds what it knows about the worker to `detail`, and publishes the event.
    Ended { job: mutirao_wire::JobId, kind: EventKind, detail: String, worker: Option<ServerId> },
    /// A new job was accepted. The node answers the submitter, and any clients that have since used the same
    /// idempotency key.
    Accepted(JobNumber),
    /// A new job was refused and removed. The node answers the submitter, and any clients that have since used the same
    /// idempotency key.
    Refused { number: JobNumber, error: ErrorAnswer },
    /// All changes to this job are durable, such as its result, a failed attempt, or being buried or retried. The node
    /// answers the waiting clients, and lets the farm send the ACK to the worker.
    Settled(JobNumber),
    /// The start of this attempt has been persisted, so its assignment to the worker no longer has to wait for the
    /// disk.
    Stored { attempt: Attempt, worker: ServerId },
    /// The job that used this file set has been removed.
    FilesUnused(ServiceName),
    /// Stop this speculative attempt. This does not count as a failure of its worker.
    SpeculationLost { attempt: Attempt, worker: ServerId },
    /// Stop this attempt, because its result is no longer needed.
    Unwanted {
        attempt: Attempt,
        worker: ServerId,
        /// The reason for stopping, as one sentence without a full stop.
        reason: String,
    },
    /// Like `Unwanted`, but the attempt makes way for other jobs, so its worker is not at fault.
    Preempted { attempt: Attempt, worker: ServerId, reason: String },
}
