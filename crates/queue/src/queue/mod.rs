//! The job queue of a master. No accepted job is lost, no result is recorded twice, attempts are limited, and
//! priorities let no job starve.
//!
//! The queue is a pure state machine. After each input the node takes the effects with `poll_effect` until
//! it returns `None`. `deadline` says when the next `tick` is due.
//!
//! ```text
//!   submit ─> New ─> Write(Put) ─ written ─> Accepted ─> DELAYED or QUEUED
//!                        └─────── failed ──> Refused, and the job was never there
//!
//!   QUEUED ── start ──> RUNNING ── finish(Ok), finish(Failed, no retry) ──> OK, NOK
//!      ^                   │ finish(Failed, retry), time is up: DELAYED, then QUEUED
//!      └───────────────────┤ lost: at once
//!        kick <── BURIED <─┘ no attempts left; kick also takes NOK
//!
//!   every change after the Put:  Write(State) ─ written ─> Settled
//!                                     └──────── failed ──> written again later, until it is
//! ```
//!
//! The start of an attempt is stored before its order is sent, and usually ahead of time: see `starts`.
//!
//! Clients see a job by its *shown* status, which may lag behind its state. It is shown as RUNNING only once its order
//! may go to its worker, and as ended only once that end is stored. Until then it keeps the status that it had.

mod absences;
mod after;
mod batches;
mod checkpoints;
mod copies;
mod counts;
mod datasets;
mod disk;
mod displaced;
mod ends;
mod fetched;
mod footprint;
mod forget;
mod holds;
mod ids;
mod intake;
mod invariants;
mod job;
mod lanes;
mod list;
mod lost;
#[cfg(test)]
mod model;
mod moment;
mod names;
mod outdated;
mod passed_on;
mod past;
mod people;
mod places;
mod progress;
mod reschedule;
mod retention;
mod retry;
mod setbacks;
mod shares;
mod slow_links;
mod software;
mod spans;
mod speculation;
mod starts;
mod state_machine;
mod subtotals;
mod table;
mod takeovers;
#[cfg(test)]
mod tests;
mod time_left;
mod traffic;
mod turns;
mod versions;
mod views;
mod writes;

pub use after::Predecessor;
pub(super) use copies::{Merged, Numbers};
pub use counts::ServiceCounts;
pub use lanes::Urgency;
use mutirao_state_machine::{JobNumber, LogLevel};
use mutirao_wire::{Attempt, ErrorAnswer, EventKind, ServerId, ServiceName};
pub use names::Pair;
pub use past::Wait;
pub use places::Site;
pub use setbacks::Others;
pub use state_machine::Queue;
pub use time_left::AFTER_OUTLASTING;
pub use turns::Turn;

/// The result of a submission that was not refused at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Submitted {
    /// It is a new job. Without a disk it is accepted at once. Otherwise [`Notice::Accepted`] or [`Notice::Refused`]
    /// follows, and until then nothing is reported about it.
    New(JobNumber),
    /// This job already has the key. If it is not accepted yet, the answer must wait for that.
    Known(JobNumber),
}

/// The result of a worker's report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Finish {
    /// It counts. The worker gets its ACK when the job is settled: at once if [`Queue::is_settled`], otherwise at
    /// [`Notice::Settled`].
    Recorded(JobNumber),
    /// It changes nothing: the job has ended or is unknown, or the attempt already counts as failed. The worker gets
    /// its ACK at once, so that it can forget the result.
    Late,
}

/// What [`Queue`] tells the rest of the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Notice {
    /// A job has ended. The node adds what it knows about the worker to `detail`, and publishes the event.
    Ended { job: mutirao_wire::JobId, kind: EventKind, detail: String, worker: Option<ServerId> },
    /// A new job is accepted. The node answers the client that submitted it, and all that have used its key since.
    Accepted(JobNumber),
    /// A new job is refused and removed. The node answers the same clients.
    Refused { number: JobNumber, error: ErrorAnswer },
    /// Everything about this job is durable: its end, a failed attempt, or that it was buried or kicked. The node
    /// answers the clients that wait for it, and lets the farm send the ACK to the worker.
    Settled(JobNumber),
    /// The number of this attempt is stored, so its order need not wait for that any more.
    Stored { attempt: Attempt, worker: ServerId },
    /// The job with this set of files is removed.
    FilesUnused(ServiceName),
    /// Stop this speculative attempt. That is no failure of its worker.
    Outrun { attempt: Attempt, worker: ServerId },
    /// Stop this attempt, because nobody needs it any more.
    Unwanted {
        attempt: Attempt,
        worker: ServerId,
        /// One sentence without a full stop.
        reason: String,
    },
}
