//! A replication partner: another master that shares jobs with this one. Tracks its liveness and the changes still to
//! be sent to it.
//!
//! ```text
//!   a change ─> Dirty ───────────────────────> InFlight ── answer ──> Synced
//!                 └─> Pushing ─ files ─> Pushed ───┘ └──── failure ──> Dirty
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, JobId, ServiceName};

/// The progress of sending a job's latest state to a partner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SyncStage {
    Dirty,
    /// The job's files are being sent. They must arrive before the state that refers to them.
    Pushing,
    Pushed,
    InFlight,
    Synced,
}

/// The replication state of one job at one partner.
#[derive(Clone, Copy, Debug)]
pub(super) struct SharedJob {
    pub(super) stage: SyncStage,
    /// The partner is not known to have the job's spec.
    pub(super) lacks_spec: bool,
    /// The partner is a backup that started an attempt while this master was unavailable.
    pub(super) is_running: bool,
    /// The partner got its replica from a third master, and would remove that replica at the third master's request.
    pub(super) is_indirect: bool,
}

/// A file set that is being transferred to a partner.
#[derive(Debug)]
pub(super) struct PendingPush {
    pub(super) to: Address,
    pub(super) jobs: BTreeSet<JobNumber>,
    /// Jobs whose files may have changed since this transfer started, and must be pushed again.
    pub(super) needs_repush: BTreeSet<JobNumber>,
}

/// A `COPY` request that is awaiting its answer. At most one is in flight per partner.
#[derive(Debug, Default)]
pub(super) struct PendingCopyRequest {
    pub(super) jobs: Vec<JobNumber>,
    pub(super) forget: Vec<JobId>,
}

#[derive(Debug)]
pub(super) struct ReplicationPartner {
    pub(super) address: Address,
    pub(super) session: u64,
    pub(super) remote_session: Option<u64>,
    pub(super) remote_seq: u64,
    pub(super) last_seen: Time,
    /// Nothing has been received from the partner within the timeout.
    pub(super) is_lost: bool,
    /// While requests keep failing: the time of the first failure, and the time of the next retry.
    pub(super) failing: Option<(Time, Time)>,
    /// Requests have kept failing for the whole timeout, although the partner may still be alive.
    pub(super) is_unreachable: bool,
    /// The reason why the partner refuses replicas, and when to try again.
    pub(super) refusal: Option<(String, Time)>,
    pub(super) jobs: BTreeMap<JobNumber, SharedJob>,
    /// The jobs that are Dirty or Pushed.
    pub(super) unsent: BTreeSet<JobNumber>,
    pub(super) forget: BTreeSet<JobId>,
    pub(super) pushes: BTreeMap<ServiceName, PendingPush>,
    pub(super) in_flight: Option<PendingCopyRequest>,
}

impl ReplicationPartner {
    pub(super) fn new(address: Address, session: u64, now: Time) -> ReplicationPartner {
        ReplicationPartner {
            address,
            session,
            remote_session: None,
            remote_seq: 0,
            last_seen: now,
            is_lost: false,
            failing: None,
            is_unreachable: false,
            refusal: None,
            jobs: BTreeMap::new(),
            unsent: BTreeSet::new(),
            forget: BTreeSet::new(),
            pushes: BTreeMap::new(),
            in_flight: None,
        }
    }

    /// Whether the partner can currently store replicas. Only then is reporting a job's state delayed until the partner
    /// has it.
    pub(super) fn is_usable(&self) -> bool {
        !self.is_lost && !self.is_unreachable && self.refusal.is_none()
    }

    pub(super) fn is_synced(&self, number: JobNumber) -> bool {
        self.jobs.get(&number).is_some_and(|job| job.stage == SyncStage::Synced)
    }

    pub(super) fn share(&mut self, number: JobNumber, stage: SyncStage, lacks_spec: bool) {
        self.jobs.insert(number, SharedJob { stage, lacks_spec, is_running: false, is_indirect: false });
        self.set_stage(number, stage);
    }

    pub(super) fn unshare(&mut self, number: JobNumber) {
        self.jobs.remove(&number);
        self.unsent.remove(&number);
    }

    pub(super) fn set_stage(&mut self, number: JobNumber, stage: SyncStage) {
        let Some(job) = self.jobs.get_mut(&number) else { return };
        job.stage = stage;
        match stage {
            SyncStage::Dirty | SyncStage::Pushed => self.unsent.insert(number),
            _ => self.unsent.remove(&number),
        };
    }

    /// Moves a job to stage `to`, provided that it is still at stage `from`.
    pub(super) fn advance(&mut self, number: JobNumber, from: SyncStage, to: SyncStage) {
        if self.jobs.get(&number).is_some_and(|job| job.stage == from) {
            self.set_stage(number, to);
        }
    }

    /// Marks all shared jobs to be sent again.
    pub(super) fn resend(&mut self) {
        self.jobs.values_mut().for_each(|job| job.stage = SyncStage::Dirty);
        self.unsent = self.jobs.keys().copied().collect();
    }

    pub(super) fn has_unsent_changes(&self) -> bool {
        self.is_usable() && !(self.unsent.is_empty() && self.forget.is_empty())
    }

    /// When the next request is due. With no changes to send, a keepalive is sent after `interval` without contact.
    pub(super) fn next_request(&self, interval: Duration) -> Option<Time> {
        if self.in_flight.is_some() || self.jobs.is_empty() && !self.has_unsent_changes() {
            return None;
        }
        Some(match self.failing {
            Some((_, retry_at)) => retry_at,
            None if self.has_unsent_changes() => Time::ZERO,
            None => self.last_seen + interval,
        })
    }
}
