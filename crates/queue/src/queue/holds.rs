//! Holds back jobs that may still be running on a worker after a restart of their master.
//!
//! The start of an attempt is not written to the disk, because most attempts end soon. An attempt that has run for
//! [`NOTE_AFTER`] is written together with its worker. After a restart, such a job is held back, because its worker
//! probably still runs it:
//!
//! ```text
//!   begun ──> held: DELAYED ──┬── its worker is back and has it: claimed, RUNNING
//!                             ├── its worker is back without it, or the time is over: QUEUED
//!                             └── its worker reports its end: it has ended
//! ```
//!
//! An attempt that was not written yet may run twice, as always.

use std::time::Duration;

use mutirao_machine::{JobNumber, JobWrite, Output};
use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{JobStatus, JobView, ServerId};

use super::LogLevel;
use super::disk::Kind;
use super::job::{Job, Run, State};
use super::machine::Queue;
use super::moment::Moment;

/// How long an attempt runs before it is written. This may take up to twice as long.
const NOTE_AFTER: Duration = Duration::from_millis(250);

/// How many attempts are written at once, so that other writes need not wait long.
const NOTE_BATCH: usize = 1000;

/// A job that is held back.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Hold {
    worker: ServerId,
    /// Since when the job had waited for a worker.
    since: Moment,
}

/// The jobs that are held back, and when running attempts are checked next.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Holds {
    /// How long a job is held back.
    time: Duration,
    jobs: SortedMap<JobNumber, Hold>,
    by_worker: SortedMap<ServerId, SortedSet<JobNumber>>,
    /// When running attempts are checked next. Only meaningful while some are running.
    next_look: Time,
}

impl Holds {
    fn insert(&mut self, number: JobNumber, hold: Hold) {
        self.by_worker.entry(hold.worker.clone()).or_default().insert(number);
        self.jobs.insert(number, hold);
    }

    /// Ends the hold on a job. Returns since when it had waited, if it was held.
    pub(super) fn remove(&mut self, number: JobNumber) -> Option<Moment> {
        let Hold { worker, since } = self.jobs.remove(&number)?;
        if let Some(jobs) = self.by_worker.get_mut(&worker) {
            jobs.remove(&number);
            if jobs.is_empty() {
                self.by_worker.remove(&worker);
            }
        }
        Some(since)
    }

    /// Whether a job is held back.
    pub(super) fn has(&self, number: JobNumber) -> bool {
        self.jobs.contains_key(&number)
    }

    /// Plans the next check, because an attempt begins.
    pub(super) fn begins(&mut self, now: Time) {
        if self.next_look <= now {
            self.next_look = now + NOTE_AFTER;
        }
    }
}

impl Queue {
    /// Sets how long jobs that were running before a restart are held back. Must be called before the first
    /// [`Queue::restore`]. Without this call, no jobs are held back.
    pub fn hold_for(&mut self, time: Duration) {
        self.holds.time = time;
    }

    /// Holds back a restored job whose attempt `worker` had begun. The attempt does not count as begun, so a new one
    /// gets the same number.
    pub(super) fn hold(&mut self, number: JobNumber, job: &mut Job, attempt: u32, worker: &str, now: Moment) {
        job.attempt = attempt.saturating_sub(1);
        if let Some(worker) = ServerId::new(worker).filter(|_| !self.holds.time.is_zero()) {
            self.holds.insert(number, Hold { worker, since: job.since });
            job.since = now.after(self.holds.time);
        }
        job.state = if job.since > now { State::Delayed } else { State::Queued };
    }

    /// Reports that a worker is back and has claimed its running attempts. Other jobs that were held for it are
    /// released.
    pub fn returned(&mut self, worker: &ServerId, now: Time) -> bool {
        let Some(numbers) = self.holds.by_worker.get(worker).cloned() else { return false };
        for number in numbers {
            let why = format!("worker {worker} is back without it");
            self.release(number, &why, now);
        }
        true
    }

    /// The number of jobs that are held back.
    pub fn held(&self) -> u64 {
        self.holds.jobs.len() as u64
    }

    /// Releases a job, so that any worker can get it.
    pub(super) fn release(&mut self, number: JobNumber, why: &str, now: Time) {
        let Some(since) = self.holds.jobs.get(&number).map(|hold| hold.since) else { return };
        self.withdraw(number);
        self.table.change(number, |job| {
            // The wall clock may have been set back, so limit the time to the present.
            (job.state, job.since) = (State::Queued, since.min(Moment::at(now)));
        });
        self.admit(number);
        let text = format!("job {} was started before the restart, and runs again: {why}", self.id(number));
        self.out.log(LogLevel::Debug, text);
    }

    /// Explains the state of a job that is held back.
    pub(super) fn explain_hold(&self, number: JobNumber, view: &mut JobView, now: Time) {
        let Some(hold) = self.holds.jobs.get(&number) else { return };
        let Some(job) = self.table.get(number) else { return };
        let rest = Seconds(job.since.since(Moment::at(now)));
        view.reason = Some(format!(
            "waits: its attempt {} may still run on worker {}, which has not come back since the restart; held for at \
             most {rest} s more",
            job.attempt.saturating_add(1),
            hold.worker,
        ));
    }

    /// Writes the attempts that have run for a while.
    pub(super) fn note_runs(&mut self, now: Time) {
        if self.notes_due().is_none_or(|due| due > now) {
            return;
        }
        self.holds.next_look = now + NOTE_AFTER;
        if self.disk.failure().is_some() {
            return;
        }
        let old = |job: &Job, run: &Run| !job.noted && Moment::at(now).since(run.begun) >= NOTE_AFTER;
        let running = self.table.after(None, Some(JobStatus::Running));
        let due = running.filter(|(_, job)| matches!(&job.state, State::Running(run) if old(job, run)));
        let due: Vec<JobNumber> = due.map(|(number, _)| number).take(NOTE_BATCH).collect();
        for number in due {
            let state = self.table.change_writes(number, |job| {
                job.noted = true;
                job.stored()
            });
            let Some(state) = state else { continue };
            let ticket = self.disk.send(number, Kind::Note, now);
            self.out.output(Output::Write { ticket, write: Box::new(JobWrite::State { number, state }) });
        }
    }

    /// Panics if the tables contradict each other.
    pub(super) fn check_holds(&self) {
        let Holds { jobs, by_worker, .. } = &self.holds;
        assert_eq!(jobs.len(), by_worker.values().map(SortedSet::len).sum::<usize>());
        for (number, hold) in jobs {
            assert!(by_worker.get(&hold.worker).is_some_and(|jobs| jobs.contains(number)), "{number:?}");
            assert!(self.table.get(*number).is_some_and(|job| job.state == State::Delayed), "{number:?}");
        }
    }

    /// When [`Queue::note_runs`] is due.
    pub(super) fn notes_due(&self) -> Option<Time> {
        let runs = self.table.tally(JobStatus::Running).jobs > 0;
        (runs && self.is_durable()).then_some(self.holds.next_look)
    }
}
