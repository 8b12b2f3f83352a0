//! What the queue does for jobs that two masters store. `core::copies` decides when.
//!
//! A copy is a job like any other, under the id that it has at its first master. It is *parked* while another master is
//! responsible for it: it counts as DELAYED, and no worker gets it.
//!
//! The states of a job are ordered by [`rank`], and merging keeps the higher one. So two masters end with the same
//! state, in whatever order they tell each other.
//!
//! Two masters that do not hear each other may both start a job. So that their attempts differ, a copy uses only even
//! numbers. The first master uses an even one only after its backup has stored that, and never once the job is
//! *contested*, which means that the two have been out of touch.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::{JobEnd, JobNumber, Lineage, StoredState};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Attempt, CopiedSpec, JobCopy, JobId, JobOptions, JobStatus, Json, Original, ServerId, StoredOptions, Submit,
    literal,
};

use super::job::{Job, Rare, State};
use super::moment::Moment;
use super::state_machine::{Queue, waits};
use super::{Notice, Submitted};

/// The queue's tables for such jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Copied {
    /// Jobs that were stored, changed or removed since [`Queue::take_changed`].
    pub(super) changed: Vec<JobNumber>,
    /// The parked jobs, each with its [`Job::since`] and the master that is responsible, if that is known.
    pub(super) parked: SortedMap<JobNumber, (Moment, Option<ServerId>)>,
    /// How many jobs another master has ended as OK, and as NOK or BURIED.
    pub(super) ended_elsewhere: (u64, u64),
    pub(super) lineage: Lineage,
    /// Whether jobs are parked because this master hears no majority of its group.
    is_cut_off: bool,
}

/// How the state of a job here compared with the one that was merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Merged {
    /// It was behind, and has changed.
    Taken,
    Same,
    /// It is ahead, so the sender must be told.
    Ahead,
}

/// The attempt numbers of a job that this master may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Numbers {
    All,
    /// The job is contested: the master with its copy may have taken it over unnoticed.
    Odd,
    /// The job is a copy.
    Even,
}

/// Orders the states of one revision. OK and CANCELLED are final. Any other state is overtaken by one after more attempts.
fn rank(status: JobStatus, attempt: u32) -> (u32, u8) {
    match status {
        JobStatus::Ok => (u32::MAX, 4),
        JobStatus::Cancelled => (u32::MAX, 3),
        JobStatus::Buried => (attempt, 2),
        JobStatus::Nok => (attempt, 1),
        _ => (attempt, 0),
    }
}

impl Job {
    #[inline]
    pub(super) fn has_copies(&self) -> bool {
        self.options().is_some_and(|options| options.copies == Some(2))
    }

    pub(super) fn is_copy(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| rare.stored.original.is_some())
    }

    /// Whether it has files at two masters. The outputs of an attempt go only to the master that has ordered it.
    pub(super) fn has_copied_files(&self) -> bool {
        self.has_copies() && self.options().is_some_and(|options| options.files.is_some())
    }

    /// Whether this master may start attempt `nth`.
    pub(super) fn may_use(&self, nth: u32) -> bool {
        self.numbers == Numbers::All || nth.is_multiple_of(2) == (self.numbers == Numbers::Even)
    }

    /// Passes over the next attempt numbers if another master has used them, or may use them.
    #[inline]
    pub(super) fn skip_foreign_numbers(&mut self) {
        if self.begun_elsewhere {
            self.spare(self.attempt.saturating_add(1));
        }
        if !self.may_use(self.attempt.saturating_add(1)) {
            self.spare(self.attempt.saturating_add(1));
        }
    }

    /// Its status, and how many attempts are over. `is_awaited`: the last one may still run on a silent worker.
    fn progress(&self, is_awaited: bool) -> (JobStatus, u32) {
        match &self.state {
            State::Ended(end) => (end.status, self.attempt),
            State::Running(_) => (JobStatus::Running, self.attempt.saturating_sub(1)),
            _ if is_awaited => (JobStatus::Running, self.attempt.saturating_sub(1)),
            _ => (JobStatus::Queued, self.attempt),
        }
    }
}

impl Queue {
    /// Whether any job with copies was restored. [`Queue::take_changed`] returns them.
    pub fn has_changed(&self) -> bool {
        !self.copied.changed.is_empty()
    }

    /// Says what the stored state may lack. Call it before the first input.
    pub fn set_lineage(&mut self, lineage: Lineage) {
        self.copied.lineage = lineage;
    }

    /// Whether this master may lack a job because its state is older than the job, and not because it was done with it.
    pub(crate) fn may_have_lost(&self, id: &JobId) -> bool {
        let Lineage { restored, highest, .. } = self.copied.lineage;
        match self.ids.place(id) {
            // A snapshot that was rolled back shows only in ids that the stored state has never given out.
            Some(number) => number.boot() < restored || (number.boot() != self.boot() && Some(number) > highest),
            None => restored > 0,
        }
    }

    pub(crate) fn boot(&self) -> u32 {
        self.ids.boot()
    }

    pub(crate) fn has_copies(&self, number: JobNumber) -> bool {
        self.table.get(number).is_some_and(Job::has_copies)
    }

    /// The age of a restored copy whose last attempt may still run. That attempt is at most as old.
    pub(crate) fn age_if_begun(&self, number: JobNumber, now: Time) -> Option<Duration> {
        let job = self.table.get(number)?;
        (job.doubtful && job.is_copy()).then(|| Moment::at(now).since(job.accepted))
    }

    /// Whether the disk refuses to write.
    pub fn is_failing(&self) -> bool {
        self.disk.failure().is_some()
    }

    /// How many of the DELAYED jobs are parked.
    pub fn parked(&self) -> u64 {
        self.copied.parked.len() as u64
    }

    pub(crate) fn take_changed(&mut self) -> Vec<JobNumber> {
        std::mem::take(&mut self.copied.changed)
    }

    /// Notes a change of a job if it has copies. It is then unsettled until [`Queue::set_uncopied`].
    #[inline]
    pub(super) fn note_change(&mut self, number: JobNumber) {
        let note = |job: &mut Job| {
            job.uncopied |= job.has_copies();
            job.has_copies()
        };
        if self.table.change_writes(number, note) == Some(true) {
            self.copied.changed.push(number);
        }
    }

    /// Whether the job is kept, accepted or not.
    pub(crate) fn has(&self, number: JobNumber) -> bool {
        self.table.get(number).is_some()
    }

    /// Where this job came from, if it is a copy.
    pub(crate) fn original(&self, number: JobNumber) -> Option<&Original> {
        self.table.get(number)?.rare.as_ref()?.stored.original.as_ref()
    }

    /// Whether all writes of a job to this disk are done. The error says why they fail.
    pub(crate) fn is_stored(&self, number: JobNumber) -> Result<bool, &str> {
        match self.table.get(number) {
            Some(job) if !job.postponed => Ok(job.writes == 0),
            _ => Err(self.disk.failure().unwrap_or("the job could not be written")),
        }
    }

    pub fn is_uncopied(&self, number: JobNumber) -> bool {
        self.table.get(number).is_some_and(|job| job.uncopied)
    }

    /// Sets whether the state of a job still has to reach another master. Until it has, it is not reported.
    pub(crate) fn set_uncopied(&mut self, number: JobNumber, uncopied: bool, now: Time) {
        let was = self.table.change_writes(number, |job| std::mem::replace(&mut job.uncopied, uncopied));
        match was == Some(true) && !uncopied {
            true if self.is_accepted(number) => {
                self.settle(number);
                self.open_gate(number, now);
            }
            true => self.accept(number, now),
            false => {}
        }
    }

    pub(crate) fn limit_numbers(&mut self, number: JobNumber, numbers: Numbers) {
        self.table.change_writes(number, |job| job.numbers = numbers);
    }

    /// Keeps a waiting job from workers. An attempt that runs goes on.
    pub(crate) fn park(&mut self, number: JobNumber, responsible: Option<&ServerId>) {
        if self.awaited_worker(number).is_some() {
            return;
        }
        if let Some((_, master)) = self.copied.parked.get_mut(&number) {
            *master = responsible.cloned();
        } else if self.table.get(number).is_some_and(|job| matches!(job.state, State::Queued | State::Delayed)) {
            self.withdraw(number);
            let since = self.table.change(number, |job| {
                job.state = State::Delayed;
                std::mem::replace(&mut job.since, Moment::at(Time::FAR))
            });
            self.copied.parked.extend(since.map(|since| (number, (since, responsible.cloned()))));
            self.admit(number);
        }
    }

    /// Undoes [`Queue::park`].
    pub(crate) fn unpark(&mut self, number: JobNumber, now: Time) {
        if self.copied.parked.contains_key(&number) {
            self.withdraw(number);
            self.table.change(number, |job| job.state = waits(job.since, now));
            self.admit(number);
        }
    }

    /// Sets whether this master hears no majority of its group, for the explanation of parked jobs.
    pub(crate) fn set_cut_off(&mut self, is_cut_off: bool) {
        self.copied.is_cut_off = is_cut_off;
    }

    /// Why a job is parked.
    pub(super) fn why_parked(&self, number: JobNumber) -> Option<(Cause, String)> {
        let (_, runner) = self.copied.parked.get(&number)?;
        let reason = match runner {
            Some(master) => format!("waits: master {master} runs it; this master has a copy, in case that one is lost"),
            None if self.copied.is_cut_off => {
                "waits: this master is cut off from the majority of its group, which may be \
                 running it; it goes on when the majority is back, or after `node member recover`"
                    .into()
            }
            None => {
                "waits: the master with its copy may have run it while this one was restarted or cut off, and has not \
                 reported yet"
                    .into()
            }
        };
        Some((if runner.is_some() { Cause::Standby } else { Cause::Other }, reason))
    }

    /// The job as another master gets it.
    pub(crate) fn copy_of(&self, number: JobNumber, with_spec: bool, now: Time) -> Option<JobCopy> {
        let job = self.table.get(number)?;
        let now = Moment::at(now);
        let since = self.copied.parked.get(&number).map_or(job.since, |(since, _)| *since);
        let spec = with_spec.then(|| {
            literal!(CopiedSpec {
                service: self.names.service(job.pair).clone(),
                method: self.names.method(job.pair).clone(),
                params: job.params.clone(),
                priority: job.priority.into(),
                timeout: job.timeout(),
                attempts: job.attempts,
                age: now.since(job.accepted),
                delay: if self.is_held_at_gate(number) { Duration::ZERO } else { since.since(now) },
                key: job.key.as_deref().map(str::to_owned),
                options: job.options().cloned().unwrap_or_default(),
            })
        });
        let (run, result, reason) = match job.stored() {
            StoredState::Ended(end) => (end.worker.map(String::from), end.result, end.reason.map(String::from)),
            _ => (None, None, None),
        };
        let is_awaited = self.awaited_worker(number).is_some();
        let (status, attempt) = job.progress(is_awaited);
        let spared = job.spared.saturating_sub(is_awaited.into()).into();
        Some(literal!(JobCopy {
            job_id: self.id(number),
            from_backup: false,
            spec,
            revision: job.revision(),
            status,
            attempt,
            spared,
            run,
            result,
            reason,
            place: job.options().filter(|options| options.identity.is_some()).and_then(JobOptions::place),
            seen: job.after().and_then(|after| after.seen.clone()),
            displaced_from: job.displaced_from().cloned(),
        }))
    }

    /// Begins to store a copy of a job that is not known here. The error says why it is refused.
    pub(crate) fn add_copy(&mut self, original: Original, spec: CopiedSpec, now: Time) -> Result<(), String> {
        // A job of this master keeps its key.
        let key = spec.key.filter(|key| !key.contains('\n') && !self.keys.contains_key(key.as_str()));
        let submit = Submit {
            priority: spec.priority as u8,
            delay: spec.delay,
            timeout: Some(spec.timeout),
            attempts: Some(spec.attempts),
            key,
            ..Submit::new(spec.service, spec.method, spec.params.unwrap_or_else(Json::null))
        };
        let id = original.job_id.clone();
        let age = original.age;
        let stored = literal!(StoredOptions {
            options: literal!(JobOptions { copies: Some(2), ..spec.options }),
            original: Some(original),
            ..StoredOptions::default()
        });
        let (Submitted::New(number) | Submitted::Known(number)) =
            self.enter_job(submit, Some(Rare::new(stored)), now).map_err(|error| error.detail)?;
        self.table.change(number, |job| job.accepted = job.accepted.before(age));
        self.ids.alias(number, id);
        Ok(())
    }

    /// Takes the state of another master if it is ahead. `wins_tie`: also if both have ended the job alike, but with
    /// different results.
    pub(crate) fn merge(&mut self, number: JobNumber, copy: JobCopy, wins_tie: bool, now: Time) -> Merged {
        let displaced_from = copy.displaced_from.clone();
        let is_decisive = !copy.from_backup && copy.status == JobStatus::Ok;
        let merged = self.merge_state(number, copy, wins_tie, now);
        if is_decisive {
            self.set_displaced(number, displaced_from.as_ref(), now);
        }
        merged
    }

    fn merge_state(&mut self, number: JobNumber, copy: JobCopy, wins_tie: bool, now: Time) -> Merged {
        if !self.is_accepted(number) && self.is_stored(number) == Ok(true) {
            self.set_uncopied(number, false, now);
        }
        if let Some(place) = copy.place.filter(|_| !copy.from_backup && self.is_accepted(number)) {
            self.move_job(number, place, now);
        }
        let Some(job) = self.table.get(number).filter(|job| job.state != State::Accepting) else { return Merged::Same };
        let (status, attempt) = job.progress(self.awaited_worker(number).is_some());
        let own = (job.revision(), rank(status, attempt));
        let other = (copy.revision.clone(), rank(copy.status, copy.attempt));
        let is_revised = other.0 > own.0;
        let differs = matches!(&job.state, State::Ended(end) if end.result != copy.result);
        if own > other {
            return Merged::Ahead;
        }
        let keeps_running = status == JobStatus::Running && !copy.status.is_ended() && !is_revised;
        let begins_elsewhere = copy.status == JobStatus::Running;
        let is_news = differs && wins_tie || begins_elsewhere && !job.begun_elsewhere;
        if keeps_running || own == other && !is_news {
            return Merged::Same;
        }
        let pair = job.pair;
        let running = job.running().map(|(attempt, worker)| (attempt, worker.clone()));
        if let Some((attempt, worker)) = running {
            let attempt = Attempt { job_id: self.id(number), attempt };
            let reason = "it has ended at another master";
            self.out.notice(Notice::Unwanted { attempt, worker, reason: reason.to_owned() });
        }
        self.end_speculation(number);
        self.withdraw(number);
        match (status.is_ended(), copy.status.is_ended()) {
            (true, false) => self.open_lane(pair),
            (false, true) => self.close_lane(pair),
            _ => {}
        }
        if let Some(revision) = other.0.filter(|_| is_revised) {
            self.revise(number, revision, !copy.status.is_ended());
        }
        let JobCopy { status: new, attempt, spared, run, result, reason, seen, .. } = copy;
        self.set_seen(number, seen, now);
        self.disturb(number);
        self.table.change(number, |job| {
            let untold = job.untold && new.is_ended();
            job.spared = u8::try_from(spared).unwrap_or(u8::MAX);
            if new.is_ended() {
                let worker = run.map(Box::from);
                let reason = reason.map(Box::from);
                let is_uncounted = matches!(&job.state, State::Ended(end) if end.is_from_copy);
                let shown = job.shown().unwrap_or(JobStatus::Queued);
                job.restore_end(JobEnd { status: new, attempt, worker, result, reason }, shown, Moment::at(now));
                if let State::Ended(end) = &mut job.state {
                    end.is_from_copy = is_uncounted || new != status;
                }
            } else {
                job.state = State::Queued;
                job.since = job.since.min(Moment::at(now));
                job.attempt = attempt;
                job.why = None;
                job.resumable = false;
                job.forget_start();
                job.begun_elsewhere = begins_elsewhere;
            }
            // The master at which it has ended reports that to its history and events.
            job.untold = untold;
        });
        self.admit(number);
        self.store(number, now);
        Merged::Taken
    }

    /// Removes a copy that its original no longer needs.
    pub(crate) fn remove_copy(&mut self, number: JobNumber, now: Time) {
        if self.take_out(number, "its first master is back").is_some() {
            self.send_remove(number, now);
        }
    }

    /// Refuses and removes a new job that is on this disk, but cannot get its second copy.
    pub(crate) fn refuse_uncopied(&mut self, number: JobNumber, why: &str, now: Time) {
        let detail = format!("the job needs 2 copies, but {why}; nothing was accepted");
        let error = mutirao_wire::ErrorAnswer::new("SUBMIT", mutirao_wire::ErrorCode::StoreFailed, detail);
        self.out.notice(Notice::Refused { number, error });
        self.remove_copy(number, now);
    }
}

#[cfg(test)]
mod tests {
    use mutirao_state_machine::{JobSpec, Outcome, QueueConfig, StoredJob};
    use mutirao_wire::{Durability, ServiceName};

    use super::*;
    use crate::queue::Finish;

    const NOW: Time = Time::ZERO;

    /// A queue with one job that has two copies and one attempt, and a worker.
    fn queue() -> (Queue, JobNumber, ServerId) {
        let config = QueueConfig { durability: Durability::Memory, ..QueueConfig::default() };
        let mut queue = Queue::new(config, &ServerId::new("m").unwrap(), 1);
        let submit = Submit { attempts: Some(1), ..Submit::new(ServiceName::run(), ServiceName::run(), Json::null()) };
        let options = literal!(JobOptions { copies: Some(2), ..JobOptions::default() });
        let Ok(Submitted::New(number)) = queue.submit_with(submit, Some(&options), NOW) else { panic!("it is new") };
        (queue, number, ServerId::new("w").unwrap())
    }

    fn fail(queue: &mut Queue, number: JobNumber, worker: &ServerId, detail: &str) -> JobStatus {
        let attempt = queue.start(number, worker, NOW).unwrap().attempt;
        queue.finish(&attempt, worker, Outcome::Failed { detail: detail.to_owned(), result: None, retry: true }, NOW);
        queue.view(number, NOW, false).unwrap().status
    }

    #[test]
    fn a_number_that_the_other_master_has_begun_or_may_begin_is_passed_over_and_does_not_count() {
        let (mut queue, number, worker) = queue();
        let mut running = queue.copy_of(number, false, NOW).unwrap();
        running.status = JobStatus::Running;
        assert_eq!(queue.merge(number, running.clone(), false, NOW), Merged::Taken);
        assert_eq!(queue.merge(number, running, false, NOW), Merged::Same);
        queue.limit_numbers(number, Numbers::Odd);
        assert_eq!(fail(&mut queue, number, &worker, "it crashed"), JobStatus::Buried);
        let view = queue.view(number, NOW, false).unwrap();
        assert_eq!(view.attempt, 3);
        assert_eq!(view.reason.unwrap(), "1 attempt failed; the last: it crashed");
    }

    #[test]
    fn a_job_from_before_a_restore_skips_the_numbers_that_it_may_have_used_and_keeps_its_attempts() {
        let (mut queue, number, worker) = queue();
        queue.set_lineage(Lineage { restored: 150, ..Lineage::default() });
        assert_eq!(fail(&mut queue, number, &worker, "it crashed"), JobStatus::Buried);
        let view = queue.view(number, NOW, false).unwrap();
        assert_eq!((view.attempt, view.reason.unwrap().as_str()), (151, "1 attempt failed; the last: it crashed"));
    }

    /// A queue that has found a job with files on its disk. `first`: the master of which it is a copy.
    fn restarted(copies: u32, first: Option<&str>, state: StoredState) -> (Queue, JobId) {
        let mut queue = Queue::new(QueueConfig::default(), &ServerId::new("m").unwrap(), 9);
        let original = first.map(|master| Original {
            master: ServerId::new(master).unwrap(),
            address: "127.0.0.1:1".parse().unwrap(),
            job_id: JobId::new("first-1-1").unwrap(),
            age: Duration::ZERO,
        });
        let options =
            literal!(JobOptions { copies: Some(copies), files: ServiceName::new("set"), ..JobOptions::default() });
        let spec = JobSpec {
            service: ServiceName::run(),
            method: ServiceName::run(),
            params: Json::null(),
            priority: 4,
            delay: Duration::ZERO,
            timeout: Duration::from_secs(10),
            attempts: 3,
            key: Some(literal!(StoredOptions { options, original, ..StoredOptions::default() }).join(None)),
        };
        let number = JobNumber::first(6);
        let job = StoredJob { number, spec, state, age: Duration::ZERO, state_age: Duration::ZERO };
        queue.restore(job, NOW);
        let id = queue.id(number);
        (queue, id)
    }

    /// Whether worker `w` may go on with an attempt, and whether its result would count without that claim.
    fn takes((mut queue, job_id): (Queue, JobId), attempt: u32) -> (bool, bool) {
        let attempt = Attempt { job_id, attempt };
        let worker = ServerId::new("w").unwrap();
        let is_kept = queue.clone().claim(&attempt, &worker, NOW);
        (is_kept, queue.finish(&attempt, &worker, Outcome::Ok(Json::null()), NOW) != Finish::Late)
    }

    fn begun(attempt: u32, worker: &str) -> StoredState {
        StoredState::Begun { attempt, spared: 0, worker: worker.into() }
    }

    #[test]
    fn a_master_takes_no_attempt_whose_outputs_have_gone_to_the_other_master() {
        let open = |attempt| StoredState::Open { attempt, spared: 0 };
        assert_eq!(takes(restarted(2, Some("first"), open(0)), 1), (false, false));
        assert_eq!(takes(restarted(2, Some("first"), open(1)), 1), (false, false));
        assert_eq!(takes(restarted(2, Some("first"), begun(1, "")), 1), (false, false));
        assert_eq!(takes(restarted(2, None, begun(2, "")), 2), (false, false));
    }

    #[test]
    fn a_master_takes_its_own_attempts_with_files_back_after_a_restart() {
        assert_eq!(takes(restarted(2, None, begun(1, "")), 1), (true, true));
        assert_eq!(takes(restarted(2, None, begun(3, "w")), 3), (true, true));
        assert_eq!(takes(restarted(2, Some("first"), begun(2, "w")), 2), (true, true));
        assert_eq!(takes(restarted(1, None, begun(1, "w")), 1), (true, true));
    }

    #[test]
    fn a_restored_master_takes_no_attempt_whose_outputs_may_have_gone_to_its_lost_disk() {
        let (mut queue, job) = restarted(1, None, begun(1, "w"));
        queue.set_lineage(Lineage { restored: 9, ..Lineage::default() });
        assert_eq!(takes((queue, job), 1), (false, false));
    }

    #[test]
    fn only_a_job_that_the_stored_state_cannot_have_forgotten_is_taken_back() {
        let mut queue = Queue::new(QueueConfig::default(), &ServerId::new("m").unwrap(), 9);
        let lost = |queue: &Queue| {
            ["m-2-5", "m-2-6", "m-7-0", "m-9-0", "other-1-0"].map(|id| queue.may_have_lost(&JobId::new(id).unwrap()))
        };
        queue.set_lineage(Lineage { highest: JobNumber::new(2, 5), ..Lineage::default() });
        assert_eq!(lost(&queue), [false, true, true, false, false]);
        queue.set_lineage(Lineage { restored: 7, highest: JobNumber::new(8, 0), ..Lineage::default() });
        assert_eq!(lost(&queue), [true, true, false, false, true]);
    }

    #[test]
    fn a_kick_is_ahead_of_the_end_that_it_replaces() {
        let (mut queue, number, worker) = queue();
        fail(&mut queue, number, &worker, "it crashed");
        let buried = queue.copy_of(number, false, NOW).unwrap();
        queue.kick(number, NOW).unwrap();
        assert_eq!(queue.merge(number, buried, true, NOW), Merged::Ahead);
    }
}
