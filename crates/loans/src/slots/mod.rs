//! Slots: a master whose jobs wait runs them on free slots of other masters' workers.
//!
//! ```text
//!        as borrower                                         as lender
//!   a job has waited 25 ms ── WANT ────────────────────> remembers the want
//!                                                           │ a slot is free, and no job of its own needs it
//!   starts an attempt <─────────────────────────── OFFER ───┘
//!        └── RUN, or the slot goes back at once ───────> gives the job to its worker, as a guest
//!   records the result <──────────── ENDED, and perhaps the next offer
//! ```
//!
//! The worker never leaves its owner, and takes orders only from it. So a slot works for one master at a time, a
//! worker never exceeds its slots, and the owner decides anew each time a slot becomes free. The job stays in the
//! queue of the borrower. Whole workers are lent by the crate `loans`.
//!
//! A *partner* is the master at the other end of a link. A *guest* is an attempt of a partner on a worker of this
//! master. A *neighbour* is a partner of another cluster, which is known only by a token (see [`Grant`]).
//!
//! # Rules
//!
//! - **The owner comes first.** The node gives free slots to its own jobs before it calls [`Slots::lend`]. If one of
//!   its jobs has waited for the grace time, the youngest guest that is in its way is stopped.
//! - **Borrowers share equally.** A free slot goes to the one that has the fewest, then to the one that has lent most.
//! - **Offers are made for needs.** A job with needs uses only an offer that was made for exactly these. If it fits on
//!   no worker now, other guests leave room for it on one.
//! - **Nobody polls.** A lender remembers what is wanted until the borrower changes it.
//! - **A cut link loses nothing.** Guests go on and results are kept. On the next link the lender lists what it has,
//!   and the borrower queues the rest again. Without a link for the timeout, both give up. Such attempts do not count.
//!   In a lab, both wait longer for older attempts.
//! - **An orderly restart is like a cut link.** A lender stores its guests when it stops.
//!
//! # What the node must do
//!
//! [`Slots`] knows neither the queue nor the farm. The node therefore takes these steps each time it has assigned
//! its own jobs, and then carries out the effects:
//!
//! 1. It starts a job on each slot from [`Slots::next_offer`], or declines the slot.
//! 2. If [`Slots`] needs to know, it reports the waiting jobs with [`Slots::waiting`], and the masters that could help
//!    with [`Slots::ask`].
//! 3. It calls [`Slots::make_room`] to stop guests that delay its own jobs, and [`Slots::lend`] to offer free slots.
//! 4. It calls [`Slots::settle`] last.

mod account;
mod book;
mod borrower;
mod config;
mod lender;
mod links;
mod refusals;
mod shortage;
mod state_machine;
#[cfg(test)]
mod tests;

pub use account::Account;
pub use borrower::{Offer, OfferedPython};
pub use config::{Grant, Neighbour, Policy, Rule, SlotConfig};
pub use lender::{Sender, Spare};
pub use links::{Acquaintance, Candidate, FileRoute};
use mutirao_state_machine::attempts::Loss;
use mutirao_state_machine::{LinkId, Outcome};
use mutirao_wire::cause::Cause;
use mutirao_wire::setup::Origin;
use mutirao_wire::slots::Method;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, EventKind, JobOrder, JobOutput, LoanId, Needs, OutputTaken, ServerId};
pub use state_machine::Slots;

/// Jobs that wait together. They have one method and equal needs, and may use the same workers.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Lane {
    pub method: Method,
    /// Tells it from other lanes, as long as it has jobs.
    pub number: u32,
    /// Its jobs run only on workers of this master.
    pub is_local: bool,
    pub needs: Needs,
}

/// The jobs of a lane for which this master has no free slot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Waiting {
    pub lane: Lane,
    /// How many could start now, at least 1.
    pub count: u64,
    /// Since when the oldest has waited.
    pub since: Time,
    /// Such jobs have been slow here, or no worker here can run them.
    pub is_slow: bool,
    /// A worker here can run them when it is free.
    pub has_home: bool,
    /// Those of [`Slots::offered_workers`] that must not get them.
    pub except: Vec<ServerId>,
    /// Whose they are. `None` outside a lab.
    pub person: Option<mutirao_wire::slots::Standing>,
}

/// What [`Slots`] tells the rest of the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Notice {
    /// Keep room for this many jobs on an own worker, because it is offered. `needs`: those of the jobs that have any.
    /// Replaces the last such notice.
    Reserve { worker: ServerId, jobs: u32, needs: Vec<Needs> },
    /// Give a guest to an own worker. If that is impossible, call [`Slots::guest_lost`].
    Start { worker: ServerId, order: JobOrder, needs: Needs, is_alone: bool, sender: Sender },
    /// Stop a guest. Its slot is free at once.
    Stop { worker: ServerId, attempt: Attempt, reason: String },
    /// Tell an own worker how much output of a guest was received.
    Taken { worker: ServerId, taken: OutputTaken },
    /// Tell an own worker the higher limits of a guest.
    Raise { worker: ServerId, limits: mutirao_wire::schedule::Limits },
    /// A lender runs an attempt that this master does not know. Answer at once with [`Slots::claimed`].
    Claim { lender: ServerId, worker: ServerId, name: String, attempt: Attempt },
    /// An attempt on a borrowed slot has ended. `neighbour`: what this cluster calls the lender, if that is one.
    Finished { worker: ServerId, attempt: Attempt, outcome: Outcome, cause: Cause, neighbour: Option<Origin> },
    /// A borrowed worker lacks what an attempt needs.
    Unfit { worker: ServerId, attempt: Attempt, cause: Cause, detail: String },
    /// A lender has given up an attempt that this master does not know, perhaps because of a restart.
    Abandoned { worker: ServerId, attempt: Attempt },
    /// A loan has begun or ended. The node publishes the event.
    Changed { kind: EventKind, worker: ServerId, loan: LoanId, detail: String },
    /// An attempt on a borrowed slot has no result.
    Lost { attempt: Attempt, reason: String, loss: Loss },
    /// An attempt on a borrowed slot has printed something. Confirm it with TAKEN on this link.
    Printed(LinkId, JobOutput),
    /// An attempt on a borrowed slot has printed this so far.
    Progress(mutirao_wire::Progress),
    /// A job of a neighbour has ended here.
    GuestEnded(Box<mutirao_wire::guests::GuestView>),
    /// A neighbour that calls this master is connected, or is `gone` for this reason.
    Caller { id: ServerId, name: String, gone: Option<String> },
    /// A worker of another master has this name.
    Named { worker: ServerId, name: String },
}
