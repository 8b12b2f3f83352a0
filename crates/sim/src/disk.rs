//! The simulated disk of a master. It has three logs: for jobs, for the state of the group, and for shared values. It
//! stores the writes of each in order, in batches.
//!
//! ```text
//!   write ─> waiting ─ begin ─> being written ─ end ──> durable, reported
//!               │                │   ^  └── error: job and value writes are dropped, group writes are retried
//!               │                └───┘
//!               └──── crash ─────┴────> lost, except the beginning of the batch being written
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use mutirao_core::Input;
use mutirao_state_machine::{
    GroupWrite, GroupWriteSeq, JobNumber, JobSpec, JobWrite, StoredGroup, StoredJob, StoredState, WriteSeq,
};
use mutirao_wire::shared::Entry;
use mutirao_wire::time::Time;
use mutirao_wire::{GroupId, JobStatus, LedgerEntry};

use super::rng::SimRng;

/// Delay before a failed batch of the group's log is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A write to one of the logs.
#[derive(Clone, Debug)]
pub(super) enum DiskWrite {
    Job(WriteSeq, JobWrite),
    Group(GroupWriteSeq, GroupWrite),
    /// Shared value entries, each with the wall-clock time of its write.
    Values(Vec<(Duration, Entry)>),
}

impl DiskWrite {
    pub(super) fn log(&self) -> DiskLog {
        match self {
            DiskWrite::Job(..) => DiskLog::Jobs,
            DiskWrite::Group(..) => DiskLog::Group,
            DiskWrite::Values(_) => DiskLog::Values,
        }
    }

    /// The input that tells the master that this write and all earlier ones are durable.
    fn ack(&self) -> Input {
        match self {
            DiskWrite::Job(through, _) => Input::Written { through: *through },
            DiskWrite::Group(through, _) => Input::GroupWritten { through: *through },
            DiskWrite::Values(_) => Input::ValuesStored(Ok(())),
        }
    }
}

/// The logs of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum DiskLog {
    Jobs,
    Group,
    Values,
}

/// The writes of a log that are not durable yet.
#[derive(Clone, Debug, Default)]
struct LogWriteQueue {
    waiting: VecDeque<DiskWrite>,
    in_flight: VecDeque<DiskWrite>,
    busy: bool,
    /// Whether the master has been notified that writes to the group's log are failing.
    reported_failing: bool,
}

/// A stored job.
#[derive(Clone, Debug)]
struct JobOnDisk {
    spec: JobSpec,
    created_at: Time,
    state: StoredState,
    changed_at: Time,
}

/// The durable contents of a disk at one moment.
#[derive(Clone, Debug)]
pub(super) struct DiskSnapshot {
    jobs: BTreeMap<JobNumber, JobOnDisk>,
    /// The highest job number ever stored.
    pub(super) highest: Option<JobNumber>,
    /// The consensus state that the master loads at start-up.
    pub(super) group: StoredGroup,
    /// The shared values that the master loads at start-up.
    pub(super) values: Vec<(Duration, Entry)>,
}

impl DiskSnapshot {
    /// The contents of a disk that has never been written to.
    fn empty(rng: &mut SimRng) -> DiskSnapshot {
        let state_id = GroupId::new(format!("{:016x}", rng.next())).expect("hexadecimal digits");
        DiskSnapshot { jobs: BTreeMap::new(), highest: None, group: StoredGroup::fresh(state_id), values: Vec::new() }
    }
}

/// The disk of a machine.
#[derive(Clone, Debug)]
pub(super) struct SimDisk {
    pub(super) stored: DiskSnapshot,
    queues: [LogWriteQueue; 3],
    /// Most batches of writes fail until this time.
    pub(super) failing_until: Time,
    /// Until the given time, each batch takes the given duration longer.
    pub(super) slowdown: (Time, Duration),
    /// Deliberate fault: jobs that were reported as durable but are not.
    falsely_acked: BTreeSet<JobNumber>,
    loses_outcomes: bool,
    /// Whether the data directory was ever lost.
    pub(super) was_lost: bool,
}

impl SimDisk {
    /// An empty disk. `loses_outcomes` injects a fault that drops the outcomes of finished jobs.
    pub(super) fn new(loses_outcomes: bool, rng: &mut SimRng) -> SimDisk {
        SimDisk {
            stored: DiskSnapshot::empty(rng),
            queues: Default::default(),
            failing_until: Time::ZERO,
            slowdown: (Time::ZERO, Duration::ZERO),
            falsely_acked: BTreeSet::new(),
            loses_outcomes,
            was_lost: false,
        }
    }

    /// Queues a write.
    pub(super) fn enqueue(&mut self, write: DiskWrite) {
        self.queues[write.log() as usize].waiting.push_back(write);
    }

    /// Deliberate fault: reports all waiting writes as durable, although they are not.
    pub(super) fn ack_without_sync(&mut self, log: DiskLog) -> Option<Input> {
        let waiting = &self.queues[log as usize].waiting;
        let jobs = waiting.iter().filter_map(|write| match write {
            DiskWrite::Job(_, write) => Some(write.number()),
            DiskWrite::Group(..) | DiskWrite::Values(_) => None,
        });
        self.falsely_acked.extend(jobs);
        waiting.back().map(DiskWrite::ack)
    }

    /// Starts a batch, if there is something to write and none is being written. Returns how long it takes.
    pub(super) fn begin_batch(
        &mut self,
        log: DiskLog,
        sync: Duration,
        now: Time,
        rng: &mut SimRng,
    ) -> Option<Duration> {
        let queue = &mut self.queues[log as usize];
        if queue.busy || (queue.waiting.is_empty() && queue.in_flight.is_empty()) {
            return None;
        }
        queue.busy = true;
        if !queue.in_flight.is_empty() {
            return Some(RETRY_DELAY);
        }
        let most = if rng.chance(70) { queue.waiting.len() } else { 1 + rng.pick(queue.waiting.len()) };
        queue.in_flight = queue.waiting.drain(..most).collect();
        let slow = if now < self.slowdown.0 { self.slowdown.1 } else { Duration::ZERO };
        Some(rng.duration(Duration::ZERO, sync) + slow)
    }

    /// Completes the current batch of writes, which may fail. Returns the inputs for the master, and whether the batch
    /// failed.
    ///
    /// Returns `Err` if a write is inconsistent with the stored state, which violates an invariant.
    pub(super) fn finish_batch(
        &mut self,
        log: DiskLog,
        now: Time,
        rng: &mut SimRng,
    ) -> Result<(Vec<Input>, bool), String> {
        let fails = now < self.failing_until && rng.chance(80);
        let queue = &mut self.queues[log as usize];
        queue.busy = false;
        let reason = || "no space left".to_owned();
        let mut reports = Vec::new();
        if fails && log == DiskLog::Group {
            if !std::mem::replace(&mut queue.reported_failing, true) {
                reports.push(Input::GroupTrouble { reason: Some(reason()) });
            }
            return Ok((reports, true));
        }
        let batch = std::mem::take(&mut queue.in_flight);
        if fails
            && let (Some(DiskWrite::Job(from, _)), Some(DiskWrite::Job(through, _))) = (batch.front(), batch.back())
        {
            reports.push(Input::WriteFailed { from: *from, through: *through, reason: reason() });
            return Ok((reports, true));
        }
        if fails && log == DiskLog::Values {
            return Ok((vec![Input::ValuesStored(Err(reason()))], true));
        }
        if std::mem::take(&mut queue.reported_failing) {
            reports.push(Input::GroupTrouble { reason: None });
        }
        reports.extend(batch.back().map(DiskWrite::ack));
        batch.into_iter().try_for_each(|write| self.store(write, now))?;
        Ok((reports, false))
    }

    /// Simulates a crash. Queued writes are lost, and a random prefix of the batch in flight survives.
    pub(super) fn crash(&mut self, now: Time, rng: &mut SimRng) -> Result<(), String> {
        self.falsely_acked.clear();
        for LogWriteQueue { in_flight, .. } in std::mem::take(&mut self.queues) {
            let kept = match rng.pick(3) {
                0 => 0,
                1 => in_flight.len(),
                _ => rng.pick(in_flight.len() + 1),
            };
            in_flight.into_iter().take(kept).try_for_each(|write| self.store(write, now))?;
        }
        Ok(())
    }

    /// Stops injecting write errors and delays.
    pub(super) fn heal(&mut self) {
        self.failing_until = Time::ZERO;
        self.slowdown = (Time::ZERO, Duration::ZERO);
    }

    /// Simulates the loss of the data directory.
    pub(super) fn wipe(&mut self, rng: &mut SimRng) {
        self.restore(DiskSnapshot::empty(rng));
    }

    /// Replaces the data directory with an older copy.
    pub(super) fn restore(&mut self, backup: DiskSnapshot) {
        self.stored = backup;
        self.was_lost = true;
    }

    /// The jobs that the master loads at start-up.
    pub(super) fn stored_jobs(&self, now: Time) -> Vec<StoredJob> {
        let stored = |(number, kept): (&JobNumber, &JobOnDisk)| StoredJob {
            number: *number,
            spec: kept.spec.clone(),
            state: kept.state.clone(),
            age: now.since(kept.created_at),
            state_age: now.since(kept.changed_at),
        };
        self.stored.jobs.iter().map(stored).collect()
    }

    /// Whether this job is durable, or was reported as such.
    pub(super) fn has_job(&self, number: JobNumber) -> bool {
        self.stored.jobs.contains_key(&number) || self.falsely_acked.contains(&number)
    }

    /// Whether no job writes are queued or in flight.
    pub(super) fn is_job_log_flushed(&self) -> bool {
        let queue = &self.queues[DiskLog::Jobs as usize];
        !queue.busy && queue.waiting.is_empty()
    }

    fn store(&mut self, write: DiskWrite, now: Time) -> Result<(), String> {
        match write {
            DiskWrite::Job(_, write) => self.store_job(write, now),
            DiskWrite::Group(seq, write) => self.store_group(seq, write),
            DiskWrite::Values(entries) => {
                self.stored.values.extend(entries);
                Ok(())
            }
        }
    }

    /// Applies a write to the stored consensus state. Fails if the write is inconsistent with that state, or if a log
    /// entry does not survive a round trip through its text form.
    fn store_group(&mut self, seq: GroupWriteSeq, write: GroupWrite) -> Result<(), String> {
        let text = format!("{write:?}");
        if let GroupWrite::Append(entries) = &write
            && let Some(entry) = entries.iter().find(|entry| !round_trips(entry))
        {
            return Err(format!("write {}: reading it back gives another entry than {entry:?}", seq.0));
        }
        self.stored
            .group
            .apply(write)
            .map_err(|why| format!("write {} does not fit what is stored: {why}: {text}", seq.0))
    }

    /// Applies a write to the stored jobs, and checks these invariants: job numbers increase, states belong to stored
    /// jobs, and one outcome replaces another only if one of them is BURIED, or a NOK job was retried in between.
    fn store_job(&mut self, write: JobWrite, now: Time) -> Result<(), String> {
        match write {
            JobWrite::Put { number, spec } => {
                // A job is written again when its options change.
                if let Some(kept) = self.stored.jobs.get_mut(&number).filter(|kept| kept.spec.params == spec.params) {
                    kept.spec = spec;
                    return Ok(());
                }
                if self.stored.jobs.keys().next_back().is_some_and(|last| *last >= number) {
                    return Err(format!("{number:?} is stored, but its number is not above all earlier ones"));
                }
                let state = StoredState::Open { attempt: 0, spared: 0 };
                self.stored.highest = Some(number);
                self.stored.jobs.insert(number, JobOnDisk { spec, created_at: now, state, changed_at: now });
            }
            JobWrite::State { number, state } => {
                let Some(kept) = self.stored.jobs.get_mut(&number) else {
                    // The `Begun` state of the first attempt is queued right after the job itself. If writing the job
                    // failed, the real store skips that state, so this is not a violation.
                    if matches!(state, StoredState::Begun { attempt: 1, .. }) && self.failing_until > Time::ZERO {
                        return Ok(());
                    }
                    return Err(format!("{number:?} was never stored, but gets the state {state:?}"));
                };
                let status = |state: &StoredState| match state {
                    StoredState::Ended(end) => Some(end.status),
                    _ => None,
                };
                let was = status(&kept.state);
                let is = status(&state);
                // After disk errors, intermediate states of a job may never be written. If a NOK job was buried and
                // then cancelled or retried, only the last state is seen here.
                let unseen = was == Some(JobStatus::Nok) && self.failing_until > Time::ZERO;
                let buried = [was, is].contains(&Some(JobStatus::Buried));
                let kicked = was == Some(JobStatus::Nok) && is.is_none();
                // During a partition, two masters may both have finished a replicated job, so its outcome may change.
                let is_copied = kept.spec.key.as_ref().is_some_and(|key| key.contains("COPIES"));
                if was.is_some() && kept.state != state && !buried && !kicked && !unseen && !is_copied {
                    return Err(format!("{number:?} ended twice: as {:?}, then as {state:?}", kept.state));
                }
                if !(self.loses_outcomes && is.is_some()) {
                    kept.state = state;
                    kept.changed_at = now;
                }
            }
            JobWrite::Remove { number } => {
                self.stored.jobs.remove(&number);
            }
        }
        Ok(())
    }
}

fn round_trips(entry: &LedgerEntry) -> bool {
    let mut text = String::new();
    entry.to_json(&mut text);
    LedgerEntry::from_json(&text).is_ok_and(|read| read == *entry)
}
