//! In a lab, silence is not loss: an attempt that nobody can reach is *absent*, and may come back.
//!
//! ```text
//!   its worker is silent ──> the job is held, the longer the older the attempt ──> it is repeated
//!                              └── the attempt is back, and goes on <── the replacement is stopped ──┘
//! ```
//!
//! The first [`EXCUSED_LOSSES`] of a job do not count, and do not make it a suspect. Absences are not stored; after a
//! restart only the last attempt is known.

use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_state_machine::attempts::Process;
use mutirao_state_machine::patience::{LONGEST, Patience};
use mutirao_wire::slots::SPECULATIVE_STEP;
use mutirao_wire::time::Time;
use mutirao_wire::timeline::AttemptState;
use mutirao_wire::{Attempt, ServerId, ServiceName};

use super::Notice;
use super::job::{Job, State};
use super::moment::Moment;
use super::state_machine::{MAX_HANDED_BACK, Queue};

/// How many losses in a row are put down to the network or the power. A new checkpoint ends the row.
const EXCUSED_LOSSES: u8 = 5;

/// Maximum number of absent attempts that a job remembers.
const MAX_ABSENT: usize = 8;

/// An attempt that may still run.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Absent {
    attempt: u32,
    worker: ServerId,
    begun: Moment,
    /// How long it is known to have run.
    age: Duration,
    /// [`Job::spared`] and `AFTER_SEEN`, as they were while it ran.
    spared: u8,
    seen: Option<ServiceName>,
}

/// What outages have done to a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Absences {
    attempts: Vec<Absent>,
    pub(super) excused: u8,
    /// The highest number of an attempt that has given way to an older one.
    highest: u32,
}

impl Job {
    fn add_absent(&mut self, attempt: u32, worker: ServerId, begun: Moment, age: Duration) {
        let seen = self.after().and_then(|after| after.seen.clone());
        let absent = Absent { attempt, worker, begun, age, spared: self.spared, seen };
        let known = &mut self.setbacks_mut().absences.attempts;
        if known.iter().all(|other| other.attempt != attempt || other.worker != absent.worker) {
            known.drain(..known.len().saturating_sub(MAX_ABSENT - 1));
            known.push(absent);
        }
    }

    /// Passes over the numbers of attempts that have given way, so that none is used twice.
    #[inline]
    pub(super) fn skip_replacements(&mut self) {
        while self.setbacks().is_some_and(|setbacks| self.attempt < setbacks.absences.highest) {
            self.spare(self.attempt + 1);
        }
    }
}

impl Queue {
    /// Sets how long silent attempts are waited for. Call it before the first [`Queue::restore`].
    pub fn set_patience(&mut self, patience: Patience) {
        self.patience = patience;
    }

    /// How long the running attempt of a job has run.
    pub fn age_of(&self, attempt: &Attempt, now: Time) -> Duration {
        let job = self.number(&attempt.job_id).and_then(|number| self.table.get(number));
        job.and_then(|job| job.last_run(Moment::at(now))).map(|(_, age)| age).unwrap_or_default()
    }

    /// Reports that the worker of an attempt has been silent for this long. Returns whether the job is held for it. If
    /// not, the caller reports the attempt as lost.
    pub fn wait_for(&mut self, attempt: &Attempt, worker: &ServerId, silence: Duration, now: Time) -> bool {
        let Some(number) = self.number(&attempt.job_id) else { return false };
        let is_meant =
            |(nth, runner)| runner == worker && (nth == attempt.attempt || self.speculative(attempt).is_some());
        if !self.running_at(number).is_some_and(is_meant) {
            return false;
        }
        let age = self.note_absent(number, now).saturating_sub(silence);
        let rest = self.patience.before_repeating(age).saturating_sub(silence);
        if rest.is_zero() {
            return false;
        }
        self.end_speculation(number);
        self.hold_running(number, worker, Moment::at(now).after(rest));
        true
    }

    /// Remembers the running attempt of a job, which is out of reach. Returns its age, or zero if it is not remembered.
    pub(super) fn note_absent(&mut self, number: JobNumber, now: Time) -> Duration {
        if self.patience == Patience::Strict || self.is_fetching(number) {
            return Duration::ZERO;
        }
        let note = |job: &mut Job| {
            let worker = job.running()?.1.clone();
            let (begun, age) = job.last_run(Moment::at(now))?;
            job.add_absent(job.attempt, worker, begun, age);
            Some(age)
        };
        self.table.change(number, note).flatten().unwrap_or_default()
    }

    /// Remembers an attempt that the disk says was `begun` on this worker. Returns how long to wait for it.
    pub(super) fn restore_absent(
        &self,
        number: JobNumber,
        job: &mut Job,
        worker: &str,
        begun: Moment,
        now: Moment,
    ) -> Duration {
        let Some(worker) = ServerId::new(worker) else { return Duration::ZERO };
        // What a backup says about running attempts is long out of date.
        if self.patience == Patience::Strict || job.attempt < self.first_unused_attempt(number, job) {
            return Duration::ZERO;
        }
        // A job that takes its master down must end too, but the disk does not say why attempts were spared.
        job.setbacks_mut().absences.excused =
            if job.has_checkpoint() { job.spared / EXCUSED_LOSSES } else { job.spared };
        job.add_absent(job.attempt, worker, begun, now.since(begun));
        self.patience.before_repeating(now.since(begun))
    }

    /// Counts a loss of a job. Returns whether it is put down to an outage.
    pub(super) fn excuse_loss(&mut self, number: JobNumber) -> bool {
        let count = |job: &mut Job| {
            let excused = &mut job.setbacks_mut().absences.excused;
            *excused = excused.saturating_add(1);
            *excused <= EXCUSED_LOSSES && job.spared < MAX_HANDED_BACK
        };
        self.patience == Patience::Growing && self.table.change(number, count) == Some(true)
    }

    /// Reports that a lender has given up an attempt from before a restart, so that nobody needs to wait for it.
    pub fn stop_waiting(&mut self, attempt: &Attempt, worker: &ServerId, now: Time) {
        let Some(number) = self.number(&attempt.job_id) else { return };
        let is_last = self.table.get(number).is_some_and(|job| job.attempt == attempt.attempt);
        if is_last && self.awaited_worker(number) == Some(worker) {
            self.release(number, Some(Process::Same), now);
        }
    }

    /// Lets an absent attempt go on, and stops its replacement. Returns false if it was not absent, or must give way.
    pub(super) fn reinstate(&mut self, number: JobNumber, claimed: u32, worker: &ServerId, now: Time) -> bool {
        let Some(absent) = self.take_absent(number, claimed, worker) else { return false };
        let Some(job) = self.table.get(number) else { return false };
        if let State::Running(run) = &job.state {
            // A machine that was away for very long may have slept, and then the replacement is further.
            let is_further = Moment::at(now).since(run.begun) > absent.age.max(LONGEST);
            if run.begun < absent.begun || is_further {
                return false;
            }
            // A speculative attempt has the number of its guest, and is stopped below.
            if job.attempt != absent.attempt {
                let attempt = Attempt { job_id: self.id(number), attempt: job.attempt };
                let reason = "an older attempt is back, and goes on".to_owned();
                self.out.notice(Notice::Unwanted { attempt, worker: run.worker.clone(), reason });
            }
            self.note_span(number, AttemptState::Cancelled, now);
            self.end_speculation(number);
        }
        // The time of the stored state tells a restart how old the attempt is, so it is not written again.
        let is_stored = self.awaited_worker(number) == Some(worker);
        self.table.change(number, |job| {
            let last = job.attempt;
            let absences = &mut job.setbacks_mut().absences;
            absences.highest = absences.highest.max(last);
            absences.excused = 0;
            job.forget_start();
            job.spared = absent.spared;
            job.losses = 0;
            job.why = None;
        });
        self.resume(number, absent.attempt, worker, now);
        self.table.change(number, |job| {
            job.noted = is_stored;
            // The end of its hold must not become its place in the queue.
            job.since = job.since.min(absent.begun);
            if let State::Running(run) = &mut job.state {
                run.begun = absent.begun;
            }
        });
        if claimed != absent.attempt {
            self.resume_promoted(number, claimed, worker, absent.begun);
        }
        self.set_seen(number, absent.seen, now);
        self.note_change(number);
        true
    }

    fn take_absent(&mut self, number: JobNumber, claimed: u32, worker: &ServerId) -> Option<Absent> {
        let job = self.table.get(number)?;
        let place = job.setbacks()?.absences.attempts.iter().position(|absent| {
            let is_same = absent.attempt % SPECULATIVE_STEP == claimed % SPECULATIVE_STEP;
            is_same && absent.worker == *worker && absent.attempt >= job.first_attempt()
        })?;
        self.table.change(number, |job| job.setbacks_mut().absences.attempts.remove(place))
    }
}
