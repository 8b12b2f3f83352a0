//! Queue operations on replicated jobs. The `replication` state machine decides when to apply them.
//!
//! A job's *primary* is the master that sends its replica, and its *backup* is the master that stores the replica.
//!
//! A replica is an ordinary job that keeps the id from its primary. It is *parked* while another master is responsible
//! for it: it counts as DELAYED, and is not assigned to a worker.
//!
//! The states of a job are ordered by [`rank`], and merging keeps the higher one, so two masters converge regardless of
//! the order of their messages.
//!
//! Two partitioned masters may both start a job. To keep their attempts distinct, a replica uses only even attempt
//! numbers. The primary uses an even number only after its backup has stored that start, and never once the job is
//! *contested*, which means that the two have been out of contact.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::{JobEnd, JobNumber, RestoreHistory};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Attempt, CopiedSpec, JobCopy, JobId, JobOptions, JobStatus, Json, Original, ServerId, StoredOptions, Submit,
};

use super::job::{Job, JobExtras, JobState};
use super::report::QueueReport;
use super::signed_time::SignedTime;
use super::state_machine::{Queue, waiting_state};
use super::{QueueNotice, SubmitResult};

/// The reason of a job that a salvage has buried because its end may be lost. It is stored and replicated as the mark of
/// such a hold, so it must not change.
pub const SALVAGE_HOLD: &str = "part of the master's job log was lost, so this job may already have run or been \
                                cancelled; retry it to run it";

/// The queue's tables for replicated jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct ReplicaTables {
    /// Jobs that were stored, changed or removed since [`Queue::take_replica_changes`].
    pub(super) changed: Vec<JobNumber>,
    /// The parked (not schedulable) jobs, each with its saved [`Job::since`] and, if known, the master responsible for
    /// running it.
    pub(super) parked: BTreeMap<JobNumber, (SignedTime, Option<ServerId>)>,
    /// The numbers of jobs that succeeded and failed (NOK or BURIED) on another master.
    pub(super) ended_elsewhere: (u64, u64),
    pub(super) restore_history: RestoreHistory,
    /// Whether jobs are parked because this master has no contact with a majority of its group.
    is_cut_off: bool,
}

/// How a job's local state compared with the state received from another master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MergeResult {
    /// The local state was behind, and has been updated.
    Applied,
    Same,
    /// The local state is ahead, and must be sent back.
    Ahead,
}

/// Which attempt numbers this master may use for a job, so that two masters never use the same number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum AttemptParity {
    All,
    /// Only odd numbers. This master is the job's primary, but the master that holds the replica has been out of
    /// contact or is unusable, and may have taken the job over.
    Odd,
    /// Only even numbers, because the job is a replica of another master's job.
    Even,
}

/// The precedence of a job state within one revision. OK and CANCELLED are final; any other state is superseded by one
/// with more attempts.
///
/// A hold after a salvage only says that the state is unknown. It yields to a real end, and stops no attempt of the
/// master whose status is `rival`.
fn rank(status: JobStatus, attempt: u32, reason: Option<&str>, rival: JobStatus) -> (u32, u8) {
    let is_hold = status == JobStatus::Buried && reason == Some(SALVAGE_HOLD);
    match status {
        _ if is_hold && rival == JobStatus::Running => (0, 0),
        _ if is_hold => (attempt, 2),
        JobStatus::Ok => (u32::MAX, 6),
        JobStatus::Cancelled => (u32::MAX, 5),
        JobStatus::Buried => (attempt, 4),
        JobStatus::Nok => (attempt, 3),
        _ => (attempt, 1),
    }
}

impl Job {
    #[inline]
    pub(super) fn is_replicated(&self) -> bool {
        self.options().is_some_and(|options| options.copies == Some(2))
    }

    pub(super) fn is_replica(&self) -> bool {
        self.extras.as_ref().is_some_and(|extras| extras.stored.original.is_some())
    }

    /// Whether the job is replicated and has files. The outputs of such a job's attempt reach only the master that
    /// assigned that attempt.
    pub(super) fn has_replicated_files(&self) -> bool {
        self.is_replicated() && self.options().is_some_and(|options| options.files.is_some())
    }

    /// Whether this master may start attempt `nth`.
    pub(super) fn may_use_attempt(&self, nth: u32) -> bool {
        self.parity == AttemptParity::All || nth.is_multiple_of(2) == (self.parity == AttemptParity::Even)
    }

    /// Skips the next attempt numbers if another master has used them or may use them.
    #[inline]
    pub(super) fn skip_remote_attempts(&mut self) {
        if self.started_remotely {
            self.mark_uncounted(self.attempt.saturating_add(1));
        }
        if !self.may_use_attempt(self.attempt.saturating_add(1)) {
            self.mark_uncounted(self.attempt.saturating_add(1));
        }
    }

    /// The job's status and its number of completed attempts. `is_awaited`: the last attempt may still be running on an
    /// unresponsive worker.
    fn progress(&self, is_awaited: bool) -> (JobStatus, u32) {
        match &self.state {
            JobState::Ended(end) => (end.status, self.attempt),
            JobState::Running(_) => (JobStatus::Running, self.attempt.saturating_sub(1)),
            _ if is_awaited => (JobStatus::Running, self.attempt.saturating_sub(1)),
            _ => (JobStatus::Queued, self.attempt),
        }
    }
}

impl Queue {
    /// Whether [`Queue::take_replica_changes`] would return any jobs, as it does after replicated jobs were restored.
    pub fn has_replica_changes(&self) -> bool {
        !self.replicas.changed.is_empty()
    }

    /// Sets the store's restore history, which shows whether jobs may be missing. Call it before the first input.
    pub fn set_restore_history(&mut self, restore_history: RestoreHistory) {
        self.replicas.restore_history = restore_history;
    }

    /// Whether a job that this master does not know may have been lost when its state was restored from an older backup
    /// or snapshot, rather than removed on purpose.
    pub(crate) fn may_have_lost(&self, id: &JobId) -> bool {
        let RestoreHistory { restored, highest, .. } = self.replicas.restore_history;
        match self.ids.number_of(id) {
            // A rollback to a disk snapshot is not recorded as a restore. Its only sign is a job id from an earlier
            // boot that is higher than any in the stored state.
            Some(number) => number.boot() < restored || (number.boot() != self.boot() && Some(number) > highest),
            None => restored > 0,
        }
    }

    pub(crate) fn boot(&self) -> u32 {
        self.ids.boot()
    }

    pub(crate) fn is_replicated(&self, number: JobNumber) -> bool {
        self.table.get(number).is_some_and(Job::is_replicated)
    }

    /// If the job is a replica whose last attempt may still be running from before a restart, returns the time since
    /// the job was accepted. That is an upper bound on the attempt's age.
    pub(crate) fn age_if_started(&self, number: JobNumber, now: Time) -> Option<Duration> {
        let job = self.table.get(number)?;
        (job.is_unconfirmed && job.is_replica()).then(|| SignedTime::at(now).since(job.accepted))
    }

    pub(crate) fn take_replica_changes(&mut self) -> Vec<JobNumber> {
        std::mem::take(&mut self.replicas.changed)
    }

    /// Records that a replicated job has changed. Its new state does not count as durable until
    /// [`Queue::set_awaits_replication`] clears the flag. Does nothing for unreplicated jobs.
    #[inline]
    pub(super) fn mark_for_replication(&mut self, number: JobNumber) {
        let note = |job: &mut Job| {
            job.awaits_replication |= job.is_replicated();
            job.is_replicated()
        };
        if self.table.change_untracked(number, note) == Some(true) {
            self.replicas.changed.push(number);
        }
    }

    /// Whether the job is in the table, even if it is not accepted yet.
    pub(crate) fn contains(&self, number: JobNumber) -> bool {
        self.table.get(number).is_some()
    }

    /// The master that a replica came from, and the job's id there. `None` if the job is not a replica.
    pub(crate) fn original(&self, number: JobNumber) -> Option<&Original> {
        self.table.get(number)?.extras.as_ref()?.stored.original.as_ref()
    }

    /// Whether all of a job's writes to the local disk have completed. Returns the reason as an error if they are
    /// failing.
    pub(crate) fn is_stored(&self, number: JobNumber) -> Result<bool, &str> {
        match self.table.get(number) {
            Some(job) if !job.postponed => Ok(job.writes == 0),
            _ => Err(self.disk.failure().unwrap_or("the job could not be written to disk")),
        }
    }

    pub fn awaits_replication(&self, number: JobNumber) -> bool {
        self.table.get(number).is_some_and(|job| job.awaits_replication)
    }

    /// Sets whether a job's state has yet to be replicated. The state is not reported to clients until it has been.
    pub(crate) fn set_awaits_replication(&mut self, number: JobNumber, awaits_replication: bool, now: Time) {
        let was = self
            .table
            .change_untracked(number, |job| std::mem::replace(&mut job.awaits_replication, awaits_replication));
        match was == Some(true) && !awaits_replication {
            true if self.table.is_accepted(number) => {
                self.settle(number);
                self.open_start_gate(number, now);
            }
            true => self.accept(number, now),
            false => {}
        }
    }

    pub(crate) fn set_attempt_parity(&mut self, number: JobNumber, parity: AttemptParity) {
        self.table.change_untracked(number, |job| job.parity = parity);
    }

    /// Prevents a waiting job from being scheduled. A running attempt continues.
    pub(crate) fn park(&mut self, number: JobNumber, responsible: Option<&ServerId>) {
        if self.awaited_worker(number).is_some() {
            return;
        }
        if let Some((_, master)) = self.replicas.parked.get_mut(&number) {
            *master = responsible.cloned();
        } else if self.table.get(number).is_some_and(|job| matches!(job.state, JobState::Queued | JobState::Delayed)) {
            self.remove_from_index(number);
            let since = self.table.change(number, |job| {
                job.state = JobState::Delayed;
                std::mem::replace(&mut job.since, SignedTime::at(Time::FAR))
            });
            self.replicas.parked.extend(since.map(|since| (number, (since, responsible.cloned()))));
            self.add_to_index(number);
        }
    }

    /// Makes a job schedulable again after [`Queue::park`].
    pub(crate) fn unpark(&mut self, number: JobNumber, now: Time) {
        if self.replicas.parked.contains_key(&number) {
            self.remove_from_index(number);
            self.table.change(number, |job| job.state = waiting_state(job.since, now));
            self.add_to_index(number);
        }
    }

    /// Records whether this master has lost contact with its group's majority, for explaining why jobs are parked.
    pub(crate) fn set_cut_off(&mut self, is_cut_off: bool) {
        self.replicas.is_cut_off = is_cut_off;
    }

    /// Builds the replica of a job that is sent to another master.
    pub(crate) fn replica_of(&self, number: JobNumber, with_spec: bool, now: Time) -> Option<JobCopy> {
        let job = self.table.get(number)?;
        let now = SignedTime::at(now);
        let since = self.replicas.parked.get(&number).map_or(job.since, |(since, _)| *since);
        let spec = with_spec.then(|| CopiedSpec {
            service: self.classes.service(job.class).clone(),
            method: self.classes.method(job.class).clone(),
            params: job.params.clone(),
            priority: job.priority.into(),
            timeout: job.timeout(),
            attempts: job.attempts,
            age: now.since(job.accepted),
            delay: if self.batches().is_blocked_at_gate(number) { Duration::ZERO } else { since.since(now) },
            key: job.key.as_deref().map(str::to_owned),
            options: job.options().cloned().unwrap_or_default(),
        });
        let (run, result, reason) = match &job.state {
            JobState::Ended(end) => {
                let run = job.encode_last_run(end, false).map(String::from);
                (run, end.result.clone(), job.failure_reason.as_deref().map(String::from))
            }
            _ => (None, None, None),
        };
        let is_awaited = self.awaited_worker(number).is_some();
        let (status, attempt) = job.progress(is_awaited);
        let spared = job.uncounted.saturating_sub(is_awaited.into()).into();
        Some(JobCopy {
            job_id: self.id(number),
            from_backup: false,
            spec,
            revision: job.revision(),
            lab_only: job.options().is_some_and(|options| options.lab_only),
            status,
            attempt,
            spared,
            run,
            result,
            reason,
            place: job.options().filter(|options| options.identity.is_some()).and_then(JobOptions::position),
            seen: job.after().and_then(|after| after.seen.clone()),
            displaced_from: job.displaced_from().cloned(),
        })
    }

    /// Starts storing a replica of a job that is not known here. The error says why it is refused.
    pub(crate) fn add_replica(&mut self, original: Original, spec: CopiedSpec, now: Time) -> Result<(), String> {
        // If a local job already has the same key, the replica gets none.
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
        let stored = StoredOptions {
            options: JobOptions { copies: Some(2), ..spec.options },
            original: Some(original),
            ..StoredOptions::default()
        };
        let (SubmitResult::New(number) | SubmitResult::Known(number)) =
            self.insert_job(submit, Some(JobExtras::new(stored)), now).map_err(|error| error.detail)?;
        self.table.change(number, |job| job.accepted = job.accepted.before(age));
        self.ids.alias(number, id);
        Ok(())
    }

    /// Applies another master's state if it is ahead. With `wins_tie`, it is also applied if both masters finished the
    /// job with the same status but different results.
    pub(crate) fn merge(&mut self, number: JobNumber, replica: JobCopy, wins_tie: bool, now: Time) -> MergeResult {
        let displaced_from = replica.displaced_from.clone();
        let is_authoritative = !replica.from_backup && replica.status == JobStatus::Ok;
        let merged = self.merge_state(number, replica, wins_tie, now);
        if is_authoritative {
            self.set_displaced(number, displaced_from.as_ref(), now);
        }
        merged
    }

    fn merge_state(&mut self, number: JobNumber, replica: JobCopy, wins_tie: bool, now: Time) -> MergeResult {
        if !self.table.is_accepted(number) && self.is_stored(number) == Ok(true) {
            self.set_awaits_replication(number, false, now);
        }
        if let Some(place) = replica.place.filter(|_| !replica.from_backup && self.table.is_accepted(number)) {
            self.move_job(number, place, now);
        }
        let Some(job) = self.table.get(number).filter(|job| job.state != JobState::Accepting) else {
            return MergeResult::Same;
        };
        let (status, attempt) = job.progress(self.awaited_worker(number).is_some());
        let own = (job.revision(), rank(status, attempt, job.failure_reason.as_deref(), replica.status));
        let other =
            (replica.revision.clone(), rank(replica.status, replica.attempt, replica.reason.as_deref(), status));
        let is_revised = other.0 > own.0;
        let differs = matches!(&job.state, JobState::Ended(end) if end.result != replica.result);
        if own > other {
            return MergeResult::Ahead;
        }
        let keeps_running = status == JobStatus::Running && !replica.status.is_ended() && !is_revised;
        let started_remotely = replica.status == JobStatus::Running;
        let has_changed = differs && wins_tie || started_remotely && !job.started_remotely;
        if keeps_running || own == other && !has_changed {
            return MergeResult::Same;
        }
        let class = job.class;
        // This master's own end can come back changed, for example without a result that was too long to copy.
        let is_same_run = |end| job.encode_last_run(end, false).as_deref() == replica.run.as_deref();
        let is_own_end = !job.has_ended_elsewhere()
            && (status, attempt) == (replica.status, replica.attempt)
            && matches!(&job.state, JobState::Ended(end) if is_same_run(end));
        let running = job.running().map(|(attempt, worker)| (attempt, worker.clone()));
        if let Some((attempt, worker)) = running {
            let attempt = Attempt { job_id: self.id(number), attempt };
            let reason = "the job has already finished on another master";
            self.out.notice(QueueNotice::Unwanted { attempt, worker, reason: reason.to_owned() });
        }
        self.report_stopped(number);
        self.end_speculation(number);
        self.remove_from_index(number);
        match (status.is_ended(), replica.status.is_ended()) {
            (true, false) => {
                self.report_superseded_end(number);
                self.count_open_job(class);
            }
            (true, true) if !is_own_end => self.report_overruled_end(number),
            (false, true) => self.count_closed_job(class),
            _ => {}
        }
        if let Some(revision) = other.0.filter(|_| is_revised) {
            self.revise(number, revision, replica.lab_only, !replica.status.is_ended());
        }
        let JobCopy { status: new, attempt, spared, run, result, reason, seen, .. } = replica;
        self.set_after_seen(number, seen, now);
        self.batches_mut().invalidate_outputs(number);
        self.table.change(number, |job| {
            let unreported = job.is_unreported && new.is_ended();
            job.uncounted = u8::try_from(spared).unwrap_or(u8::MAX);
            if new.is_ended() {
                let worker = run.map(Box::from);
                let reason = reason.map(Box::from);
                let is_uncounted = matches!(&job.state, JobState::Ended(end) if end.is_from_replica);
                let shown = job.shown_status().unwrap_or(JobStatus::Queued);
                job.restore_end(JobEnd { status: new, attempt, worker, result, reason }, shown, SignedTime::at(now));
                job.set_ended_elsewhere(!is_own_end);
                if let JobState::Ended(end) = &mut job.state {
                    end.is_from_replica = is_uncounted || new != status;
                }
            } else {
                job.state = JobState::Queued;
                job.since = job.since.min(SignedTime::at(now));
                job.attempt = attempt;
                job.failure_reason = None;
                job.resumable = false;
                job.reset_start_state();
                job.started_remotely = started_remotely;
                // A finished job becomes a waiting one only if a user retries it.
                if started_remotely || attempt > 0 && !status.is_ended() {
                    job.mark_lost();
                }
            }
            // Only the master on which the job finished adds it to its history and events.
            job.is_unreported = unreported;
        });
        self.add_to_index(number);
        self.store(number, now);
        MergeResult::Applied
    }

    /// Removes a replica that its primary no longer needs.
    pub(crate) fn remove_replica(&mut self, number: JobNumber, now: Time) {
        if self.remove_job(number, "the job's original master is available again").is_some() {
            self.send_remove(number, now);
        }
    }
}

impl QueueReport<'_> {
    /// The number of DELAYED jobs that are parked, because another master may be running them.
    pub fn parked_count(&self) -> u64 {
        self.replicas.parked.len() as u64
    }

    /// Explains why a replicated job is not being scheduled on this master. `None` if it is not parked.
    pub(super) fn why_parked(&self, number: JobNumber) -> Option<(Cause, String)> {
        let (_, runner) = self.replicas.parked.get(&number)?;
        let reason = match runner {
            Some(master) => format!("waits: master {master} runs it; this master has a copy, as a backup"),
            None if self.replicas.is_cut_off => {
                "waits: this master is cut off from the majority of its group, which may be \
                 running the job; the job resumes when the majority is back, or after `mutirao member recover`"
                    .into()
            }
            None => "waits: the master that has the job's copy has not answered yet, and may have run the \
                 job while this master was restarting or disconnected"
                .into(),
        };
        Some((if runner.is_some() { Cause::Standby } else { Cause::Other }, reason))
    }
}

#[cfg(test)]
mod tests {
    use mutirao_state_machine::{JobSpec, Outcome, QueueConfig, StoredJob, StoredState};
    use mutirao_wire::{Durability, ServiceName};

    use super::*;
    use crate::queue::FinishResult;

    const NOW: Time = Time::ZERO;

    /// Creates a queue with one replicated job that allows a single attempt. Also returns a worker id.
    fn queue() -> (Queue, JobNumber, ServerId) {
        let config = QueueConfig { durability: Durability::Memory, ..QueueConfig::default() };
        let mut queue = Queue::new(config, &ServerId::new("m").unwrap(), 1);
        let submit = Submit { attempts: Some(1), ..Submit::new(ServiceName::run(), ServiceName::run(), Json::null()) };
        let options = JobOptions { copies: Some(2), ..JobOptions::default() };
        let Ok(SubmitResult::New(number)) = queue.submit_with(submit, Some(&options), NOW) else { panic!("it is new") };
        (queue, number, ServerId::new("w").unwrap())
    }

    fn fail(queue: &mut Queue, number: JobNumber, worker: &ServerId, detail: &str) -> JobStatus {
        let attempt = queue.start(number, worker, NOW).unwrap().attempt;
        queue.deliver(
            &attempt,
            worker,
            Outcome::Failed { detail: detail.to_owned(), result: None, retry: true, cause: Cause::Other },
            NOW,
        );
        queue.report().view(number, NOW, false).unwrap().status
    }

    #[test]
    fn attempt_numbers_that_the_other_master_may_use_are_skipped_and_do_not_count() {
        let (mut queue, number, worker) = queue();
        let mut running = queue.replica_of(number, false, NOW).unwrap();
        running.status = JobStatus::Running;
        assert_eq!(queue.merge(number, running.clone(), false, NOW), MergeResult::Applied);
        assert_eq!(queue.merge(number, running, false, NOW), MergeResult::Same);
        queue.set_attempt_parity(number, AttemptParity::Odd);
        assert_eq!(fail(&mut queue, number, &worker, "it crashed"), JobStatus::Buried);
        let view = queue.report().view(number, NOW, false).unwrap();
        assert_eq!(view.attempt, 3);
        assert_eq!(view.reason.unwrap(), "1 attempt failed; the last: it crashed");
    }

    #[test]
    fn a_job_from_before_a_restore_skips_the_numbers_that_it_may_have_used_and_keeps_its_attempts() {
        let (mut queue, number, worker) = queue();
        queue.set_restore_history(RestoreHistory { restored: 150, ..RestoreHistory::default() });
        assert_eq!(fail(&mut queue, number, &worker, "it crashed"), JobStatus::Buried);
        let view = queue.report().view(number, NOW, false).unwrap();
        assert_eq!((view.attempt, view.reason.unwrap().as_str()), (151, "1 attempt failed; the last: it crashed"));
    }

    /// Creates a queue that has restored a job with files from disk. `primary` is given if the job is a replica.
    fn restarted(copies: u32, primary: Option<&str>, state: StoredState) -> (Queue, JobId) {
        let mut queue = Queue::new(QueueConfig::default(), &ServerId::new("m").unwrap(), 9);
        let original = primary.map(|master| Original {
            master: ServerId::new(master).unwrap(),
            address: "127.0.0.1:1".parse().unwrap(),
            job_id: JobId::new("first-1-1").unwrap(),
            age: Duration::ZERO,
        });
        let options = JobOptions { copies: Some(copies), files: ServiceName::new("set"), ..JobOptions::default() };
        let spec = JobSpec {
            service: ServiceName::run(),
            method: ServiceName::run(),
            params: Json::null(),
            priority: 4,
            delay: Duration::ZERO,
            timeout: Duration::from_secs(10),
            attempts: 3,
            key: Some(StoredOptions { options, original, ..StoredOptions::default() }.join(None)),
        };
        let number = JobNumber::first(6);
        let job = StoredJob { number, spec, state, age: Duration::ZERO, state_age: Duration::ZERO };
        queue.restore(job, NOW);
        let id = queue.id(number);
        (queue, id)
    }

    /// Whether worker `w` may reclaim an attempt, and whether its result would be accepted without a claim.
    fn accepts_attempt((mut queue, job_id): (Queue, JobId), attempt: u32) -> (bool, bool) {
        let attempt = Attempt { job_id, attempt };
        let worker = ServerId::new("w").unwrap();
        let is_kept = queue.clone().claim(&attempt, &worker, NOW);
        (is_kept, queue.deliver(&attempt, &worker, Outcome::Ok(Json::null()), NOW) != FinishResult::Late)
    }

    fn begun(attempt: u32, worker: &str) -> StoredState {
        StoredState::Begun { attempt, spared: 0, worker: worker.into() }
    }

    #[test]
    fn an_attempt_whose_outputs_went_to_the_other_master_is_rejected() {
        let open = |attempt| StoredState::Open { attempt, spared: 0 };
        assert_eq!(accepts_attempt(restarted(2, Some("first"), open(0)), 1), (false, false));
        assert_eq!(accepts_attempt(restarted(2, Some("first"), open(1)), 1), (false, false));
        assert_eq!(accepts_attempt(restarted(2, Some("first"), begun(1, "")), 1), (false, false));
        assert_eq!(accepts_attempt(restarted(2, None, begun(2, "")), 2), (false, false));
    }

    #[test]
    fn a_master_resumes_its_own_attempts_with_files_after_a_restart() {
        assert_eq!(accepts_attempt(restarted(2, None, begun(1, "")), 1), (true, true));
        assert_eq!(accepts_attempt(restarted(2, None, begun(3, "w")), 3), (true, true));
        assert_eq!(accepts_attempt(restarted(2, Some("first"), begun(2, "w")), 2), (true, true));
        assert_eq!(accepts_attempt(restarted(1, None, begun(1, "w")), 1), (true, true));
    }

    #[test]
    fn a_restored_master_rejects_an_attempt_whose_outputs_may_be_on_its_lost_disk() {
        let (mut queue, job) = restarted(1, None, begun(1, "w"));
        queue.set_restore_history(RestoreHistory { restored: 9, ..RestoreHistory::default() });
        assert_eq!(accepts_attempt((queue, job), 1), (false, false));
    }

    #[test]
    fn a_salvage_keeps_a_recorded_attempt_with_files_unless_a_restore_preceded_it() {
        let accepts = |before_salvage, attempt| {
            let (mut queue, job) = restarted(1, None, begun(1, "w"));
            let before_salvage = Some(before_salvage);
            queue.set_restore_history(RestoreHistory { restored: 8, before_salvage, ..RestoreHistory::default() });
            accepts_attempt((queue, job), attempt)
        };
        assert_eq!([accepts(0, 1), accepts(7, 1), accepts(0, 2)], [(true, true), (false, false), (false, false)]);
    }

    #[test]
    fn a_hold_after_a_salvage_yields_to_a_result_and_to_a_running_attempt() {
        for status in [JobStatus::Queued, JobStatus::Running, JobStatus::Nok, JobStatus::Buried] {
            let (mut partner, number, worker) = queue();
            let mut salvaged = partner.clone();
            let mut hold = partner.replica_of(number, false, NOW).unwrap();
            hold.status = JobStatus::Buried;
            hold.attempt = 1;
            hold.reason = Some(SALVAGE_HOLD.to_owned());
            salvaged.merge(number, hold.clone(), false, NOW);
            if status != JobStatus::Queued {
                let attempt = partner.start(number, &worker, NOW).unwrap().attempt;
                if status.is_ended() {
                    let retry = status == JobStatus::Buried;
                    partner.deliver(
                        &attempt,
                        &worker,
                        Outcome::Failed { detail: String::new(), result: None, retry, cause: Cause::Other },
                        NOW,
                    );
                }
            }
            let real = partner.replica_of(number, false, NOW).unwrap();
            assert_eq!(real.status, status);
            let merged = [salvaged.merge(number, real, true, NOW), partner.merge(number, hold, true, NOW)];
            match status {
                JobStatus::Queued => assert_eq!(merged, [MergeResult::Ahead, MergeResult::Applied]),
                _ => assert_eq!(merged, [MergeResult::Applied, MergeResult::Ahead], "{status:?}"),
            }
        }
    }

    #[test]
    fn a_job_is_recovered_only_if_it_cannot_have_been_removed_on_purpose() {
        let mut queue = Queue::new(QueueConfig::default(), &ServerId::new("m").unwrap(), 9);
        let lost = |queue: &Queue| {
            ["m-2-5", "m-2-6", "m-7-0", "m-9-0", "other-1-0"].map(|id| queue.may_have_lost(&JobId::new(id).unwrap()))
        };
        queue.set_restore_history(RestoreHistory { highest: JobNumber::new(2, 5), ..RestoreHistory::default() });
        assert_eq!(lost(&queue), [false, true, true, false, false]);
        queue.set_restore_history(RestoreHistory {
            restored: 7,
            highest: JobNumber::new(8, 0),
            ..RestoreHistory::default()
        });
        assert_eq!(lost(&queue), [true, true, false, false, true]);
    }

    #[test]
    fn a_retry_outranks_the_failure_that_it_replaces() {
        let (mut queue, number, worker) = queue();
        fail(&mut queue, number, &worker, "it crashed");
        let buried = queue.replica_of(number, false, NOW).unwrap();
        queue.kick(number, NOW).unwrap();
        assert_eq!(queue.merge(number, buried, true, NOW), MergeResult::Ahead);
    }
}
