//! Speculative attempts: an idle own worker races a guest that may be slow or silent, and the first success counts.
//!
//! Both are *isolated*: confined and without a network, so neither changes anything outside its directory.
//!
//! ```text
//!   the guest succeeds, or the job is cancelled ──> the speculative attempt is stopped
//!   the speculative attempt fails or gives way ───> the guest goes on
//!   it succeeds, or the guest fails or is lost ───> it is *promoted*: the job's attempt is now on its worker
//! ```
//!
//! A speculative attempt is not stored. Its number is far above those of its job, so the rest of the queue ignores
//! what its worker says about it, also after a restart.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::attempts::Reach;
use mutirao_state_machine::{JobNumber, LogLevel};
use mutirao_wire::slots::{SPECULATIVE_STEP, isolated_method};
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobOrder, ServerId, Watch, is_shell};

use super::Notice;
use super::job::State;
use super::moment::Moment;
use super::state_machine::{Failure, Queue};

/// How long a guest runs before it is raced, and by how much it may be later than expected.
const GRACE: Duration = Duration::from_secs(1);

/// The time between two searches for guests to race.
const SEARCH_EVERY: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Speculative {
    attempt: u32,
    worker: ServerId,
    begun: Moment,
    is_promoted: bool,
}

/// The jobs that may be raced, and those that are. All of them are running.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Speculation {
    /// Each with the last attempt number that was given to a worker.
    guests: SortedMap<JobNumber, u32>,
    running: SortedMap<JobNumber, Speculative>,
    /// When to search next. `None`: as soon as there are guests.
    pub(super) due: Option<Time>,
}

impl Queue {
    /// Reports that a job has just been started on a borrowed slot on which commands are isolated.
    pub fn runs_isolated(&mut self, number: JobNumber) {
        let Some(job) = self.table.get(number) else { return };
        let (service, method) = self.method_of(job.pair);
        if is_shell(service, method) && job.attempt < job.limit() && !job.runs_alone() {
            self.speculation.guests.insert(number, job.attempt);
        }
    }

    /// The isolated guests without a speculative attempt, the oldest job first. Empty until the next search is due.
    #[inline]
    pub fn guests_to_race(&mut self, now: Time) -> Vec<JobNumber> {
        let Speculation { guests, running, due } = &mut self.speculation;
        if guests.is_empty() || due.is_some() {
            return Vec::new();
        }
        *due = Some(now + SEARCH_EVERY);
        guests.keys().copied().filter(|number| !running.contains_key(number)).collect()
    }

    /// Whether an idle `worker` should race such a guest. `own_slots`: the slots of this master that suit the job.
    pub fn is_worth_racing(&self, number: JobNumber, worker: &ServerId, own_slots: u64, now: Time) -> bool {
        let Some(job) = self.table.get(number) else { return false };
        let State::Running(run) = &job.state else { return false };
        let age = Moment::at(now).since(run.begun);
        if age < GRACE || job.is_unsent() || self.is_fetching(number) {
            return false;
        }
        let places = self.names.places(job.pair);
        let Some(usual) = places.proof(&run.worker) else { return true };
        let will_be_first = age < usual + GRACE && places.proof(worker).is_none_or(|at_home| usual < age + at_home);
        // Even a proved helper may vanish at the last moment, and the batch must then still end in time.
        let has_saved_a_round = places.done_by_guests * u64::from(self.needs_of(job.pair).slots()) >= own_slots;
        let can_wait = has_saved_a_round || age < GRACE + Moment::at(now).since(job.accepted) / 10;
        !(will_be_first && can_wait)
    }

    /// Starts a speculative attempt at one of [`Queue::guests_to_race`]. Its order can be sent at once.
    pub fn speculate(&mut self, number: JobNumber, worker: &ServerId, now: Time) -> Option<JobOrder> {
        let job = self.table.get(number)?;
        let attempt = self.speculation.guests.get(&number)?.checked_add(SPECULATIVE_STEP)?;
        self.speculation.guests.insert(number, attempt);
        let speculative = Speculative { attempt, worker: worker.clone(), begun: Moment::at(now), is_promoted: false };
        self.speculation.running.insert(number, speculative);
        let job_id = self.id(number);
        let text = format!("runs a speculative attempt at job {job_id}, which a lender has not finished yet");
        self.out.log(LogLevel::Debug, format!("worker {worker} {text}"));
        self.out.decision(worker, text);
        Some(JobOrder {
            attempt: Attempt { job_id, attempt },
            call: false,
            service: self.names.service(job.pair).clone(),
            method: isolated_method(),
            params: self.with_defaults(number).unwrap_or_else(|| job.params()),
            timeout: job.timeout(),
            output: Watch::No,
        })
    }

    /// The job and the worker of an attempt, if it is speculative and still wanted.
    #[inline]
    pub fn speculative(&self, attempt: &Attempt) -> Option<(JobNumber, &ServerId)> {
        if self.speculation.running.is_empty() {
            return None;
        }
        let number = self.number(&attempt.job_id)?;
        let speculative = self.speculation.running.get(&number)?;
        (speculative.attempt == attempt.attempt).then_some((number, &speculative.worker))
    }

    /// Gives up the youngest speculative attempt on a worker that `is_wanted`. The caller must stop it.
    #[inline]
    pub fn give_way(&mut self, is_wanted: impl Fn(&Queue, &ServerId) -> bool) -> Option<(Attempt, ServerId)> {
        let running = self.speculation.running.iter();
        let in_the_way = running.filter(|(_, run)| !run.is_promoted && is_wanted(self, &run.worker));
        let (&number, _) = in_the_way.max_by_key(|(_, run)| run.begun)?;
        let Speculative { attempt, worker, .. } = self.speculation.running.remove(&number)?;
        Some((Attempt { job_id: self.id(number), attempt }, worker))
    }

    /// Reports the end or loss of any attempt on an own worker. If it was speculative and `is_ok`, returns the attempt
    /// that the caller must finish with its result.
    #[inline]
    pub fn speculation_ended(
        &mut self,
        attempt: &Attempt,
        worker: &ServerId,
        is_ok: bool,
        now: Time,
    ) -> Option<Attempt> {
        let (number, _) = self.speculative(attempt).filter(|(_, runner)| *runner == worker)?;
        let (nth, _) = self.running_at(number)?;
        if is_ok {
            self.promote(number, now);
        }
        let speculative = self.speculation.running.remove(&number)?;
        self.speculation.guests.remove(&number);
        self.speculation.due = None;
        if speculative.is_promoted && !is_ok {
            // The confinement may be the cause.
            let why = "neither a lender nor a speculative attempt has finished it, which does not count";
            self.fail(number, nth, Failure::TakenAway, why.to_owned(), now);
            self.set_reach(number, Reach::Home);
        }
        is_ok.then(|| Attempt { job_id: attempt.job_id.clone(), attempt: nth })
    }

    /// Lets the speculative attempt of a job go on in place of its guest, which will bring no result in time. Returns
    /// false if there is none.
    pub(super) fn replace_guest(&mut self, number: JobNumber, now: Time) -> bool {
        // A speculative attempt saves no checkpoints, so such a job is safer with an ordinary one.
        !self.has_checkpoint(number) && self.promote(number, now)
    }

    /// The same for an attempt that has failed or is lost, if it is the one that its job runs.
    pub(super) fn replace_attempt(&mut self, attempt: &Attempt, now: Time) -> bool {
        let Some(number) = self.number(&attempt.job_id) else { return false };
        self.running_at(number).is_some_and(|(nth, _)| nth == attempt.attempt) && self.replace_guest(number, now)
    }

    /// Stops the guest, and moves the job to the worker of its speculative attempt. Returns whether it has moved.
    fn promote(&mut self, number: JobNumber, now: Time) -> bool {
        let Some(speculative) = self.speculation.running.get_mut(&number) else { return false };
        if std::mem::replace(&mut speculative.is_promoted, true) {
            return false;
        }
        let Speculative { worker, begun, .. } = speculative.clone();
        let Some((nth, helper)) = self.running_at(number) else { return false };
        let attempt = Attempt { job_id: self.id(number), attempt: nth };
        let reason = "a worker of its own master has taken the job over".to_owned();
        self.out.notice(Notice::Unwanted { attempt, worker: helper.clone(), reason });
        self.fetching.remove(&number);
        self.withdraw(number);
        if let Some(due) = self.table.change(number, |job| job.run(nth, &worker, begun)) {
            self.agenda.insert((due, number));
        }
        self.holds.begins(now);
        true
    }

    /// Notes that the attempt that a job has just resumed is a promoted one, which its worker knows by this number.
    pub(super) fn resume_promoted(&mut self, number: JobNumber, attempt: u32, worker: &ServerId, begun: Moment) {
        self.speculation.guests.insert(number, attempt);
        self.speculation
            .running
            .insert(number, Speculative { attempt, worker: worker.clone(), begun, is_promoted: true });
    }

    /// The number by which its worker knows the running attempt of a job, if that began as a speculative one.
    pub(super) fn promoted_attempt(&self, number: JobNumber) -> Option<u32> {
        self.speculation.running.get(&number).filter(|it| it.is_promoted).map(|it| it.attempt)
    }

    /// Whether a job has a speculative attempt.
    pub(super) fn is_raced(&self, number: JobNumber) -> bool {
        self.speculation.running.contains_key(&number)
    }

    /// Call it whenever a job stops running. Returns whether it was an isolated guest.
    #[inline]
    pub(super) fn end_speculation(&mut self, number: JobNumber) -> bool {
        if self.speculation.guests.remove(&number).is_none() {
            return false;
        }
        if let Some(Speculative { attempt, worker, .. }) = self.speculation.running.remove(&number) {
            self.out.notice(Notice::Outrun { attempt: Attempt { job_id: self.id(number), attempt }, worker });
            self.speculation.due = None;
        }
        true
    }

    pub(super) fn check_speculation(&self) {
        let Speculation { guests, running, .. } = &self.speculation;
        assert!(guests.keys().all(|number| self.running_at(*number).is_some()), "{guests:?}");
        assert!(running.keys().all(|number| guests.contains_key(number)), "{running:?}");
    }
}

#[cfg(test)]
mod tests {
    use mutirao_state_machine::attempts::Loss;
    use mutirao_state_machine::{Outcome, QueueConfig, StateMachine};
    use mutirao_wire::{Durability, Json, ServiceName, Submit};

    use super::*;
    use crate::queue::{Finish, Others};

    const NOW: Time = Time::ZERO;

    fn id(name: &str) -> ServerId {
        ServerId::new(name).unwrap()
    }

    fn with_guest(attempts: u32) -> (Queue, JobNumber, Attempt) {
        let config = QueueConfig { durability: Durability::Memory, ..QueueConfig::default() };
        let mut queue = Queue::new(config, &id("master"), 1);
        let submit = Submit::new(ServiceName::new("shell").unwrap(), ServiceName::run(), Json::null());
        queue.submit(Submit { attempts: Some(attempts), ..submit }, NOW).unwrap();
        let (_, _, number) = queue.waiting().next().unwrap();
        let guest = queue.start(number, &id("helper"), NOW).unwrap().attempt;
        queue.runs_isolated(number);
        (queue, number, guest)
    }

    #[test]
    fn only_a_job_that_may_start_again_is_raced() {
        assert_eq!([1, 2].map(|attempts| with_guest(attempts).0.guests_to_race(NOW).len()), [0, 1]);
    }

    #[test]
    fn a_speculative_failure_leaves_the_guest_running_and_is_not_repeated() {
        let (mut queue, number, _) = with_guest(2);
        let attempt = queue.speculate(number, &id("own"), NOW).unwrap().attempt;
        assert_eq!(queue.speculation_ended(&attempt, &id("own"), false, NOW), None);
        let failure = Outcome::Failed { detail: "denied".to_owned(), result: None, retry: false };
        assert_eq!(queue.finish(&attempt, &id("own"), failure, NOW), Finish::Late);
        assert_eq!(queue.running_at(number), Some((1, &id("helper"))));
        assert_eq!(queue.guests_to_race(NOW), []);
    }

    #[test]
    fn a_speculative_attempt_outlives_a_lost_guest_and_its_failure_does_not_count() {
        let (mut queue, number, guest) = with_guest(2);
        let attempt = queue.speculate(number, &id("own"), NOW).unwrap().attempt;
        queue.lost_away(&guest, Loss::Vanished, "gone", &Others::default(), NOW);
        assert_eq!(queue.running_at(number), Some((1, &id("own"))));
        assert_eq!(queue.give_way(|_, _| true), None);
        queue.speculation_ended(&attempt, &id("own"), false, NOW);
        assert!(queue.is_queued(number) && queue.all_spared().eq([(guest.job_id, 1)]));
        queue.check_invariants();
    }
}
