//! Another master with which this one shares jobs: whether it lives, and what it still has to be told.
//!
//! ```text
//!   a change ─> Dirty ─────────────────────────> Flying ── answer ──> Synced
//!                 └─> Pushing ─ files ─> Pushed ───┘ └──── failure ──> Dirty
//! ```

use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::JobNumber;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, JobId, ServiceName};

/// How far the latest state of a job has got on its way to a partner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Dirty,
    /// Its files are being sent. They must arrive before the state that refers to them.
    Pushing,
    Pushed,
    Flying,
    Synced,
}

/// A job as one partner has it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shared {
    pub(super) stage: Stage,
    /// The partner is not known to have the description of the job.
    pub(super) lacks_spec: bool,
    /// The partner is a backup that has begun an attempt while this master was away.
    pub(super) runs: bool,
    /// The partner has its copy from a third master, and would remove it on the word of that one.
    pub(super) is_indirect: bool,
}

/// The transfer of one set of files.
#[derive(Debug)]
pub(super) struct Push {
    pub(super) to: Address,
    pub(super) jobs: SortedSet<JobNumber>,
    /// Jobs whose files may be newer than this transfer, so that they need another one.
    pub(super) later: SortedSet<JobNumber>,
}

/// The request that has no answer yet. There is one at a time.
#[derive(Debug, Default)]
pub(super) struct Flight {
    pub(super) jobs: Vec<JobNumber>,
    pub(super) forget: Vec<JobId>,
}

#[derive(Debug)]
pub(super) struct Partner {
    pub(super) address: Address,
    pub(super) session: u64,
    pub(super) their_session: Option<u64>,
    pub(super) their_seq: u64,
    pub(super) heard: Time,
    /// It has been silent for the timeout.
    pub(super) is_lost: bool,
    /// Since when all requests have failed, and when the next one may be sent.
    pub(super) failing: Option<(Time, Time)>,
    /// Requests have failed for the timeout. It may be alive all the same.
    pub(super) is_unreachable: bool,
    /// Its last answer has shown that it would ignore the newer options of a job.
    pub(super) is_older: bool,
    /// Its last message has shown that it would ignore what `RETRY` changes.
    pub(super) ignores_revisions: bool,
    /// Why it stores nothing, and when it is tried again.
    pub(super) refusal: Option<(String, Time)>,
    pub(super) jobs: SortedMap<JobNumber, Shared>,
    /// The jobs that are Dirty or Pushed.
    pub(super) unsent: SortedSet<JobNumber>,
    pub(super) forget: SortedSet<JobId>,
    pub(super) pushes: SortedMap<ServiceName, Push>,
    pub(super) flight: Option<Flight>,
}

impl Partner {
    pub(super) fn new(address: Address, session: u64, now: Time) -> Partner {
        Partner {
            address,
            session,
            their_session: None,
            their_seq: 0,
            heard: now,
            is_lost: false,
            failing: None,
            is_unreachable: false,
            is_older: false,
            ignores_revisions: false,
            refusal: None,
            jobs: SortedMap::new(),
            unsent: SortedSet::new(),
            forget: SortedSet::new(),
            pushes: SortedMap::new(),
            flight: None,
        }
    }

    /// Whether jobs may wait until it has stored them.
    pub(super) fn is_usable(&self) -> bool {
        !self.is_lost && !self.is_unreachable && self.refusal.is_none()
    }

    /// Like [`Partner::is_usable`], for a job that may have a newer option.
    pub(super) fn is_usable_for(&self, is_newer: bool) -> bool {
        self.is_usable() && !(is_newer && self.is_older)
    }

    pub(super) fn is_synced(&self, number: JobNumber) -> bool {
        self.jobs.get(&number).is_some_and(|job| job.stage == Stage::Synced)
    }

    pub(super) fn share(&mut self, number: JobNumber, stage: Stage, lacks_spec: bool) {
        self.jobs.insert(number, Shared { stage, lacks_spec, runs: false, is_indirect: false });
        self.set(number, stage);
    }

    pub(super) fn unshare(&mut self, number: JobNumber) {
        self.jobs.remove(&number);
        self.unsent.remove(&number);
    }

    pub(super) fn set(&mut self, number: JobNumber, stage: Stage) {
        let Some(job) = self.jobs.get_mut(&number) else { return };
        job.stage = stage;
        match stage {
            Stage::Dirty | Stage::Pushed => self.unsent.insert(number),
            _ => self.unsent.remove(&number),
        };
    }

    /// Like [`Partner::set`], unless the job has changed since it was at the stage `from`.
    pub(super) fn advance(&mut self, number: JobNumber, from: Stage, to: Stage) {
        if self.jobs.get(&number).is_some_and(|job| job.stage == from) {
            self.set(number, to);
        }
    }

    /// Has all jobs sent again.
    pub(super) fn resend(&mut self) {
        self.jobs.values_mut().for_each(|job| job.stage = Stage::Dirty);
        self.unsent = self.jobs.keys().copied().collect();
    }

    pub(super) fn has_news(&self) -> bool {
        self.is_usable() && !(self.unsent.is_empty() && self.forget.is_empty())
    }

    /// When the next request is due. Without news, one is sent after an `interval` of silence.
    pub(super) fn next_request(&self, interval: Duration) -> Option<Time> {
        if self.flight.is_some() || self.jobs.is_empty() && !self.has_news() {
            return None;
        }
        Some(match self.failing {
            Some((_, again)) => again,
            None if self.has_news() => Time::ZERO,
            None => self.heard + interval,
        })
    }
}
