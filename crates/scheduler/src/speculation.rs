//! Speculative execution: duplicates guest attempts that may be slow on otherwise idle local slots, and gives those
//! slots up when regular jobs need them. The queue records which result wins.

use std::sync::Arc;
use std::time::Duration;

use mutirao_farm::farm::{Farm, WorkerKey};
use mutirao_queue::queue::{Job, JobClassId, Queue};
use mutirao_state_machine::JobNumber;
use mutirao_state_machine::attempts::DispatchGate;
use mutirao_wire::slots::{is_confined, isolated_method};
use mutirao_wire::time::Time;
use mutirao_wire::{JobOrder, ServerId, is_shell};

use crate::Scheduler;
use crate::matching::{JobRequirements, Matcher};
use crate::worker_health::Site;

/// How long a guest must run before a speculative attempt may start. Also the margin by which it may exceed its
/// expected duration.
const SPECULATION_DELAY: Duration = Duration::from_secs(1);

/// The interval between searches for guests to duplicate speculatively.
const SEARCH_INTERVAL: Duration = Duration::from_millis(100);

/// Whether a job that has just started as an isolated guest may be run a second time. An isolated guest runs on a
/// borrowed worker, in a sandbox without network access, so running it twice has no side effects.
pub(crate) fn may_duplicate(job: &Job, order: &JobOrder) -> bool {
    // Do not duplicate a job whose output is streamed, because the client cannot take back what it has already shown.
    // Nor one of a sandboxed user, because a speculative attempt installs its environment outside the sandbox.
    is_shell(&order.service, &order.method)
        && !is_confined(&order.service, &order.method)
        && !order.output.is_wanted()
        && job.attempts_left() > 0
        && !job.is_exclusive()
}

impl Scheduler {
    /// Starts speculative attempts. Call it after waiting jobs and borrowers have got their slots.
    #[inline]
    pub fn speculate(&mut self, queue: &mut Queue, farm: &mut Farm, now: Time) {
        self.sync(queue);
        let speculation = queue.speculation();
        if speculation.guests().next().is_none() || self.next_speculation.is_some() {
            return;
        }
        self.next_speculation = Some(now + SEARCH_INTERVAL);
        for number in Vec::from_iter(speculation.guests().filter(|number| !speculation.has_attempt(*number))) {
            farm.reindex_dirty();
            if let Some((class, worker)) = self.matcher(queue, farm).worker_to_speculate(number, now)
                && let Some(order) = farm.id_of(worker).and_then(|id| queue.speculate(number, id, now))
            {
                let user = queue.classes().owner(class);
                let needs = queue.classes().needs(class);
                let gpus = self.matcher(queue, farm).choose_gpus(number, worker);
                farm.assign_for_user(user, worker, &Arc::new(order), (needs, gpus), DispatchGate::default(), now);
            }
        }
    }
}

impl Matcher<'_> {
    pub(crate) fn has_waiting_job_for(&self, worker: &ServerId) -> bool {
        self.queue.shares().startable().any(|(class, ..)| self.could_take(Some(worker), &self.requirements(class)))
    }

    /// The job with the youngest speculative attempt on a worker that a waiting job could use.
    #[inline]
    pub(crate) fn speculation_to_preempt(&self) -> Option<JobNumber> {
        let blocking = self.queue.speculation().racing().filter(|(_, worker, _)| self.has_waiting_job_for(worker));
        blocking.max_by_key(|(.., started)| *started).map(|(number, ..)| number)
    }

    /// If a job on a borrowed worker is worth duplicating, returns its class and the idle local worker that should run
    /// the duplicate.
    fn worker_to_speculate(&self, number: JobNumber, now: Time) -> Option<(JobClassId, WorkerKey)> {
        let job = self.queue.job(number)?;
        let estimated = self.if_estimated(number);
        let method = &isolated_method();
        let required = JobRequirements { method, is_local: true, estimated, ..self.requirements(job.class()) };
        let key = self.pick(number, &required, &|_| false)?;
        let worker = self.farm.id_of(key)?;
        // Check that the worker explicitly lists the sandboxed method. The farm may pick one that does not know it, and
        // that would run the command without a sandbox.
        let is_spare = self.farm.lists_method(worker, required.service, method) && !self.has_waiting_job_for(worker);
        let has_started = !job.is_unsent() && self.queue.fetch_of(number).is_none();
        (is_spare && has_started && self.is_worth_racing(job, worker, now)).then_some((job.class(), key))
    }

    /// Whether to start a copy of a job on the local `worker` while a borrowed worker is still running it.
    ///
    /// The job must have run for [`SPECULATION_DELAY`]. It is then copied, unless the borrowed worker is expected to
    /// finish first and the batch can afford to wait. A worker has an expected duration only if it has succeeded at
    /// this workload before.
    fn is_worth_racing(&self, job: &Job, worker: &ServerId, now: Time) -> bool {
        let Some((guest, age)) = job.assigned(now).filter(|(_, age)| *age >= SPECULATION_DELAY) else { return false };
        let stats = &self.workloads[job.class()];
        let Some(expected) = stats.health.proven_duration(&Site::of(guest)) else { return true };
        let will_be_first = age < expected + SPECULATION_DELAY
            && stats.health.proven_duration(&Site::of(worker)).is_none_or(|local| expected < age + local);
        let required = self.requirements(job.class());
        let local_slots = self.suitable(&required).filter_map(|it| self.farm.slots_of(it.id())).map(u64::from).sum();
        // The borrowed worker may be lost at the last moment, and the job must then be rerun locally. The batch can
        // afford that once borrowing has saved as much time: that is, once borrowed workers have finished enough jobs
        // to fill all local slots once.
        let has_saved_a_round = stats.done_by_guests * u64::from(required.needs.slots()) >= local_slots;
        let can_wait = has_saved_a_round || age < SPECULATION_DELAY + job.age(now) / 10;
        !(will_be_first && can_wait)
    }
}
