//! Holds back jobs that may still be running on a worker after a restart of their master, or in a lab while
//! that worker is silent (see `absences`).
//!
//! The disk says which attempts may have begun (see `starts`). One that has run for [`NOTE_AFTER`] is written again,
//! together with its worker. After a restart, such a job is held back, because a worker probably still runs it:
//!
//! ```text
//!   begun ──> held: DELAYED ──┬── its worker is back and has it: claimed, RUNNING
//!                             ├── its worker is back without it, or the time is over: QUEUED, or BURIED
//!                             └── its worker reports its end: it has ended
//! ```
//!
//! The attempt counts only if a worker has it, or if its worker is known and may have gone down with it.

use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::JobNumber;
use mutirao_state_machine::attempts::Process;
use mutirao_state_machine::patience::Patience;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{JobStatus, JobView, ServerId};

use super::LogLevel;
use super::disk::Kind;
use super::job::{Job, Run, State};
use super::moment::Moment;
use super::state_machine::{Failure, Queue};

/// How long an attempt runs before it is written. This may take up to twice as long.
pub(super) const NOTE_AFTER: Duration = Duration::from_millis(250);

/// The longest hold for an attempt whose worker is not known. Workers are back within this time.
const BACK_WITHIN: Duration = Duration::from_secs(3);

/// How many further attempts a job gets if its worker merely stays away after restarts, as one does that has found
/// another master.
const EXTRA_IF_AWAY: u32 = 2;

/// How many attempts are written at once, so that other writes need not wait long.
const NOTE_BATCH: usize = 1000;

/// A job that is held back.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Hold {
    worker: Option<ServerId>,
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
    /// The workers for which more than one job was held.
    crowded: SortedSet<ServerId>,
    /// The attempts that were running before the restart, each with its start.
    pub(super) begun: SortedMap<JobNumber, (u32, Moment)>,
    /// When running attempts are checked next. Only meaningful while some are running.
    next_look: Time,
}

impl Holds {
    fn insert(&mut self, number: JobNumber, hold: Hold) {
        if let Some(worker) = &hold.worker {
            if self.by_worker.contains_key(worker) {
                self.crowded.insert(worker.clone());
            } else {
                self.crowded.remove(worker);
            }
            self.by_worker.entry(worker.clone()).or_default().insert(number);
        }
        self.jobs.insert(number, hold);
    }

    /// Ends the hold on a job. Returns since when it had waited, if it was held.
    pub(super) fn remove(&mut self, number: JobNumber) -> Option<Moment> {
        let Hold { worker, since } = self.jobs.remove(&number)?;
        if let Some(worker) = worker
            && let Some(jobs) = self.by_worker.get_mut(&worker)
        {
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

    /// Holds back a restored job whose last attempt may have begun, at least for `wait`. `worker` is empty if it is
    /// not known.
    pub(super) fn hold(&mut self, number: JobNumber, job: &mut Job, worker: &str, wait: Duration, now: Moment) {
        let attempt = job.attempt;
        job.spare(attempt);
        job.doubtful = true;
        // An attempt of the other master is stored without a worker. So is the first one, which no copy ever begins.
        let is_own = !worker.is_empty() || attempt == 1 && !job.is_copy();
        job.resumable = is_own || !job.has_copied_files();
        if !self.holds.time.is_zero() {
            let worker = ServerId::new(worker);
            let time = if worker.is_some() { self.holds.time } else { self.holds.time.min(BACK_WITHIN) };
            self.holds.insert(number, Hold { worker, since: job.since });
            job.since = now.after(time.max(wait));
        }
        job.state = if job.since > now { State::Delayed } else { State::Queued };
    }

    /// Holds back a running job. The disk goes on saying that its attempt has begun.
    pub(super) fn hold_running(&mut self, number: JobNumber, worker: &ServerId, until: Moment) {
        self.withdraw(number);
        self.table.change(number, |job| {
            self.holds.insert(number, Hold { worker: Some(worker.clone()), since: job.since });
            job.spare(job.attempt);
            job.doubtful = true;
            job.resumable = true;
            job.since = until;
            job.state = State::Delayed;
        });
        self.admit(number);
    }

    /// In a lab: the worker for which a job is held back. For the master with its copy, such a job still runs.
    pub(super) fn awaited_worker(&self, number: JobNumber) -> Option<&ServerId> {
        if self.patience == Patience::Strict { None } else { self.holds.jobs.get(&number)?.worker.as_ref() }
    }

    /// Reports that a worker is back and has claimed its running attempts. Other jobs that were held for it are
    /// released.
    pub fn returned(&mut self, worker: &ServerId, process: Process, now: Time) -> bool {
        let Some(numbers) = self.holds.by_worker.get(worker).cloned() else { return false };
        for number in numbers {
            self.release(number, Some(process), now);
        }
        true
    }

    /// The number of jobs that are held back.
    pub fn held(&self) -> u64 {
        self.holds.jobs.len() as u64
    }

    /// Releases a job, so that any worker can get it. `process`: what its worker has said, if it is back.
    pub(super) fn release(&mut self, number: JobNumber, process: Option<Process>, now: Time) {
        let Some(Hold { worker, since }) = self.holds.jobs.get(&number).cloned() else { return };
        if self.awaited_worker(number).is_some() {
            self.note_change(number);
        }
        let is_lab = self.patience == Patience::Growing;
        let why = match (&worker, process) {
            (Some(worker), Some(Process::New)) if is_lab => format!("worker {worker} was restarted"),
            (Some(worker), None) if is_lab => format!("worker {worker} has not come back in time"),
            (Some(worker), Some(Process::New)) => format!("worker {worker} and this master were both restarted"),
            (Some(worker), Some(_)) => format!("worker {worker} is back without it"),
            (Some(worker), None) => format!("worker {worker} has not come back in time after a restart of this master"),
            (None, _) => "no worker has come back with it".to_owned(),
        };
        self.withdraw(number);
        self.table.change(number, |job| {
            // The wall clock may have been set back, so limit the time to the present.
            job.state = State::Queued;
            job.since = since.min(Moment::at(now));
        });
        self.admit(number);
        let text = format!("job {} is not held back any longer: {why}", self.id(number));
        self.out.log(LogLevel::Debug, text);
        let Some(worker) = worker.filter(|_| process != Some(Process::Same)) else { return };
        let Some(job) = self.table.get(number) else { return };
        let nth = job.attempt;
        // A power cut during the first attempt must not bury a job, whatever its number of attempts is. Attempts that
        // do not count are included in `nth`: the disk does not say why they were spared, and a job that takes its
        // machine down must end.
        let excused = if process == Some(Process::New) { 1 } else { job.attempts.saturating_add(EXTRA_IF_AWAY) };
        let is_shared = nth <= excused || self.holds.crowded.contains(&worker);
        self.resume(number, nth, &worker, now);
        self.fail(number, nth, Failure::Lost { is_shared }, why, now);
    }

    /// Explains the state of a job that is held back.
    pub(super) fn explain_hold(&self, number: JobNumber, view: &mut JobView, now: Time) {
        let Some(hold) = self.holds.jobs.get(&number) else { return };
        let Some(job) = self.table.get(number) else { return };
        let rest = Seconds(job.since.since(Moment::at(now)));
        let place = match &hold.worker {
            Some(worker) => format!("worker {worker}, which has"),
            None => "a worker that has".to_owned(),
        };
        let when = if self.patience == Patience::Growing { "yet" } else { "since the restart" };
        view.reason = Some(format!(
            "waits: its attempt {} may still run on {place} not come back {when}; held for at most {rest} s more",
            job.attempt,
        ));
    }

    /// Writes the attempts that have run for a while.
    pub(super) fn note_runs(&mut self, now: Time) {
        if self.notes_due().is_none_or(|due| due > now) {
            return;
        }
        self.holds.next_look = now + NOTE_AFTER;
        self.end_reservations(now);
        if self.disk.failure().is_some() {
            return;
        }
        let old = |job: &Job, run: &Run| {
            !job.noted && !job.order.is_unstored() && Moment::at(now).since(run.begun) >= NOTE_AFTER
        };
        let running = self.table.after(None, Some(JobStatus::Running));
        let due = running.filter(|(_, job)| matches!(&job.state, State::Running(run) if old(job, run)));
        let due: Vec<JobNumber> = due.map(|(number, _)| number).take(NOTE_BATCH).collect();
        for number in due {
            self.table.change_writes(number, |job| job.noted = true);
            self.send_unawaited(number, Kind::Note, now);
            if self.patience == Patience::Growing {
                // The master that keeps the job's copy needs the attempt's age to know how long to wait.
                self.note_change(number);
            }
        }
    }

    /// Panics if the tables contradict each other.
    pub(super) fn check_holds(&self) {
        let Holds { jobs, by_worker, .. } = &self.holds;
        let known = jobs.values().filter(|hold| hold.worker.is_some());
        assert_eq!(known.count(), by_worker.values().map(SortedSet::len).sum::<usize>());
        for (number, hold) in jobs {
            let is_listed = |worker| by_worker.get(worker).is_some_and(|jobs| jobs.contains(number));
            assert!(hold.worker.as_ref().is_none_or(is_listed), "{number:?}");
            assert!(self.table.get(*number).is_some_and(|job| job.state == State::Delayed), "{number:?}");
        }
    }

    /// When [`Queue::note_runs`] is due.
    pub(super) fn notes_due(&self) -> Option<Time> {
        let runs = self.table.tally(JobStatus::Running).jobs > 0 || self.starts.has_reservations();
        (runs && self.is_durable()).then_some(self.holds.next_look)
    }
}
