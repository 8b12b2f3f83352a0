//! The simulated disk of a master. It has three logs: for jobs, for the state of the group, and for shared values. It
//! stores the writes of each in order, in batches.
//!
//! ```text
//!   write ─> waiting ─ begin ─> being written ─ end ──> durable, reported
//!               │                │   ^  └── error: jobs and values are given up, the group's writes are retried
//!               │                └───┘
//!               └──── crash ─────┴────> lost, except the beginning of the batch being written
//! ```

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_core::CoreInput;
use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::{
    GroupWrite, Input, JobNumber, JobSpec, JobWrite, LogTicket, StoredGroup, StoredJob, StoredState, Ticket,
};
use mutirao_wire::shared::Entry;
use mutirao_wire::time::Time;
use mutirao_wire::{GroupId, JobStatus, LedgerEntry};

use super::dice::Dice;

/// Pause before a failed batch of the group is retried.
const AGAIN: Duration = Duration::from_millis(100);

/// A write to one of the logs.
#[derive(Clone, Debug)]
pub(super) enum Write {
    Job(Ticket, JobWrite),
    Group(LogTicket, GroupWrite),
    /// Each entry with the wall clock of the write.
    Values(Vec<(Duration, Entry)>),
}

impl Write {
    pub(super) fn log(&self) -> Log {
        match self {
            Write::Job(..) => Log::Jobs,
            Write::Group(..) => Log::Group,
            Write::Values(_) => Log::Values,
        }
    }

    /// The report that this write and all before it are durable.
    fn written(&self) -> CoreInput {
        match self {
            Write::Job(through, _) => Input::Written { through: *through }.into(),
            Write::Group(through, _) => Input::GroupWritten { through: *through }.into(),
            Write::Values(_) => CoreInput::ValuesStored(Ok(())),
        }
    }
}

/// The logs of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Log {
    Jobs,
    Group,
    Values,
}

/// The writes of a log that are not durable yet.
#[derive(Clone, Debug, Default)]
struct Queue {
    waiting: VecDeque<Write>,
    under_way: VecDeque<Write>,
    busy: bool,
    /// Whether the master was told that the group's writes fail.
    reported_failing: bool,
}

/// A stored job.
#[derive(Clone, Debug)]
struct Kept {
    spec: JobSpec,
    put: Time,
    state: StoredState,
    changed: Time,
}

/// What was durable on a disk at one moment.
#[derive(Clone, Debug)]
pub(super) struct Backup {
    jobs: SortedMap<JobNumber, Kept>,
    highest: Option<JobNumber>,
    group: StoredGroup,
    values: Vec<(Duration, Entry)>,
}

/// The disk of a machine.
#[derive(Clone, Debug)]
pub(super) struct Disk {
    jobs: SortedMap<JobNumber, Kept>,
    /// The highest number of a job that was ever stored.
    highest: Option<JobNumber>,
    group: StoredGroup,
    values: Vec<(Duration, Entry)>,
    queues: [Queue; 3],
    /// Until then, most batches fail.
    pub(super) failing_until: Time,
    /// Until then, each batch takes this much longer.
    pub(super) slow: (Time, Duration),
    /// Deliberate fault: jobs that were reported as durable but are not.
    lied: SortedSet<JobNumber>,
    loses_ends: bool,
    /// Whether the data directory was ever lost.
    pub(super) was_lost: bool,
}

impl Disk {
    /// An empty disk. `loses_ends`: a deliberate fault loses stored ends of jobs.
    pub(super) fn new(loses_ends: bool, dice: &mut Dice) -> Disk {
        Disk {
            jobs: SortedMap::new(),
            highest: None,
            group: fresh(dice),
            values: Vec::new(),
            queues: Default::default(),
            failing_until: Time::ZERO,
            slow: (Time::ZERO, Duration::ZERO),
            lied: SortedSet::new(),
            loses_ends,
            was_lost: false,
        }
    }

    /// Takes a write.
    pub(super) fn take(&mut self, write: Write) {
        self.queues[write.log() as usize].waiting.push_back(write);
    }

    /// Deliberate fault: reports all waiting writes as durable, although they are not.
    pub(super) fn lie(&mut self, log: Log) -> Option<CoreInput> {
        let waiting = &self.queues[log as usize].waiting;
        let jobs = waiting.iter().filter_map(|write| match write {
            Write::Job(_, write) => Some(write.number()),
            Write::Group(..) | Write::Values(_) => None,
        });
        self.lied.extend(jobs);
        waiting.back().map(Write::written)
    }

    /// Starts a batch, if there is something to write and none is being written. Returns how long it takes.
    pub(super) fn begin(&mut self, log: Log, sync: Duration, now: Time, dice: &mut Dice) -> Option<Duration> {
        let queue = &mut self.queues[log as usize];
        if queue.busy || (queue.waiting.is_empty() && queue.under_way.is_empty()) {
            return None;
        }
        queue.busy = true;
        if !queue.under_way.is_empty() {
            return Some(AGAIN);
        }
        let most = if dice.chance(70) { queue.waiting.len() } else { 1 + dice.pick(queue.waiting.len()) };
        queue.under_way = queue.waiting.drain(..most).collect();
        let slow = if now < self.slow.0 { self.slow.1 } else { Duration::ZERO };
        Some(dice.duration(Duration::ZERO, sync) + slow)
    }

    /// Ends a batch, successfully or not. Returns the reports for the master, and whether the batch failed.
    ///
    /// Invariant: writes fit what is stored.
    pub(super) fn end(&mut self, log: Log, now: Time, dice: &mut Dice) -> Result<(Vec<CoreInput>, bool), String> {
        let fails = now < self.failing_until && dice.chance(80);
        let queue = &mut self.queues[log as usize];
        queue.busy = false;
        let reason = || "no space left".to_owned();
        let mut told = Vec::new();
        if fails && log == Log::Group {
            if !std::mem::replace(&mut queue.reported_failing, true) {
                told.push(Input::GroupTrouble { reason: Some(reason()) }.into());
            }
            return Ok((told, true));
        }
        let batch = std::mem::take(&mut queue.under_way);
        if fails && let (Some(Write::Job(from, _)), Some(Write::Job(through, _))) = (batch.front(), batch.back()) {
            told.push(Input::WriteFailed { from: *from, through: *through, reason: reason() }.into());
            return Ok((told, true));
        }
        if fails && log == Log::Values {
            return Ok((vec![CoreInput::ValuesStored(Err(reason()))], true));
        }
        if std::mem::take(&mut queue.reported_failing) {
            told.push(Input::GroupTrouble { reason: None }.into());
        }
        told.extend(batch.back().map(Write::written));
        batch.into_iter().try_for_each(|write| self.store(write, now))?;
        Ok((told, false))
    }

    /// Handles a crash: waiting writes are lost, and of the current batch none, the first few or all writes are kept.
    pub(super) fn crash(&mut self, now: Time, dice: &mut Dice) -> Result<(), String> {
        self.lied.clear();
        for Queue { under_way, .. } in std::mem::take(&mut self.queues) {
            let kept = match dice.pick(3) {
                0 => 0,
                1 => under_way.len(),
                _ => dice.pick(under_way.len() + 1),
            };
            under_way.into_iter().take(kept).try_for_each(|write| self.store(write, now))?;
        }
        Ok(())
    }

    /// Ends all errors and delays.
    pub(super) fn heal(&mut self) {
        self.failing_until = Time::ZERO;
        self.slow = (Time::ZERO, Duration::ZERO);
    }

    /// Handles the loss of the data directory.
    pub(super) fn lose(&mut self, dice: &mut Dice) {
        self.jobs.clear();
        self.highest = None;
        self.values.clear();
        self.was_lost = true;
        self.group = fresh(dice);
    }

    pub(super) fn back_up(&self) -> Backup {
        Backup {
            jobs: self.jobs.clone(),
            highest: self.highest,
            group: self.group.clone(),
            values: self.values.clone(),
        }
    }

    /// Replaces the data directory with an older copy.
    pub(super) fn restore(&mut self, backup: Backup) {
        Backup { jobs: self.jobs, highest: self.highest, group: self.group, values: self.values } = backup;
        self.was_lost = true;
    }

    pub(super) fn highest_job(&self) -> Option<JobNumber> {
        self.highest
    }

    /// The jobs that a master finds when it starts.
    pub(super) fn stored_jobs(&self, now: Time) -> Vec<StoredJob> {
        let stored = |(number, kept): (&JobNumber, &Kept)| StoredJob {
            number: *number,
            spec: kept.spec.clone(),
            state: kept.state.clone(),
            age: now.since(kept.put),
            state_age: now.since(kept.changed),
        };
        self.jobs.iter().map(stored).collect()
    }

    /// The state of the group that a master finds when it starts.
    pub(super) fn stored_group(&self) -> &StoredGroup {
        &self.group
    }

    /// The shared values that a master finds when it starts.
    pub(super) fn stored_values(&self) -> Vec<(Duration, Entry)> {
        self.values.clone()
    }

    /// Whether this job is durable, or was reported as such.
    pub(super) fn has(&self, number: JobNumber) -> bool {
        self.jobs.contains_key(&number) || self.lied.contains(&number)
    }

    /// Whether no writes of jobs are left.
    pub(super) fn has_written_jobs(&self) -> bool {
        let queue = &self.queues[Log::Jobs as usize];
        !queue.busy && queue.waiting.is_empty()
    }

    fn store(&mut self, write: Write, now: Time) -> Result<(), String> {
        match write {
            Write::Job(_, write) => self.store_job(write, now),
            Write::Group(ticket, write) => self.store_group(ticket, write),
            Write::Values(entries) => {
                self.values.extend(entries);
                Ok(())
            }
        }
    }

    /// Invariant: entries are stored as text, and reading the text returns the same entry.
    fn store_group(&mut self, ticket: LogTicket, write: GroupWrite) -> Result<(), String> {
        let text = format!("{write:?}");
        if let GroupWrite::Append(entries) = &write
            && let Some(entry) = entries.iter().find(|entry| !is_read_back(entry))
        {
            return Err(format!("write {}: reading it back gives another entry than {entry:?}", ticket.0));
        }
        self.group.apply(write).map_err(|why| format!("write {} does not fit what is stored: {why}: {text}", ticket.0))
    }

    /// Invariants: job numbers grow, states belong to stored jobs, and an end replaces another one only if one of
    /// them is BURIED, or a NOK job was kicked in between.
    fn store_job(&mut self, write: JobWrite, now: Time) -> Result<(), String> {
        match write {
            JobWrite::Put { number, spec } => {
                if self.jobs.keys().next_back().is_some_and(|last| *last >= number) {
                    return Err(format!("{number:?} is stored, but its number is not above all earlier ones"));
                }
                let state = StoredState::Open { attempt: 0, spared: 0 };
                self.highest = Some(number);
                self.jobs.insert(number, Kept { spec, put: now, state, changed: now });
            }
            JobWrite::State { number, state } => {
                let Some(kept) = self.jobs.get_mut(&number) else {
                    // A reservation follows its job at once, and the store leaves it out if the job was not stored.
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
                // After disk errors, several states of a job may be in one batch. If a NOK job was buried and then
                // cancelled or kicked, only the last state is seen here.
                let unseen = was == Some(JobStatus::Nok) && self.failing_until > Time::ZERO;
                let buried = [was, is].contains(&Some(JobStatus::Buried));
                let kicked = was == Some(JobStatus::Nok) && is.is_none();
                // Masters that were cut off from each other may both have ended a job.
                let is_copied = kept.spec.key.as_ref().is_some_and(|key| key.contains("COPIES"));
                if was.is_some() && kept.state != state && !buried && !kicked && !unseen && !is_copied {
                    return Err(format!("{number:?} ended twice: as {:?}, then as {state:?}", kept.state));
                }
                if !(self.loses_ends && is.is_some()) {
                    kept.state = state;
                    kept.changed = now;
                }
            }
            JobWrite::Remove { number } => {
                self.jobs.remove(&number);
            }
        }
        Ok(())
    }
}

fn is_read_back(entry: &LedgerEntry) -> bool {
    let mut text = String::new();
    entry.to_json(&mut text);
    LedgerEntry::from_json(&text).is_ok_and(|read| read == *entry)
}

/// A new data directory.
fn fresh(dice: &mut Dice) -> StoredGroup {
    let text = format!("{:016x}", dice.next());
    StoredGroup::fresh(GroupId::new(text).expect("hexadecimal digits"))
}
