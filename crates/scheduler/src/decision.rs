//! Decides what to do next with a master's free slots. [`Scheduler::decide`] shows the order in which the policies
//! apply. Nothing here changes the queue or the farm: `dispatch` carries the decisions out.

use mutirao_farm::farm::{Farm, WorkerKey};
use mutirao_loans::slots::SlotLoans;
use mutirao_queue::queue::{Queue, SchedulingKey};
use mutirao_state_machine::JobNumber;
use mutirao_wire::slots::UserShare;
use mutirao_wire::time::Time;

use crate::Scheduler;
use crate::fair_share::{FairShare, FairSharePick};
use crate::matching::{Constraints, Matcher};

#[derive(Clone, Debug)]
pub(crate) enum PlacementDecision {
    /// Start a waiting job. The same worker is also the best choice for the next `repeats` jobs of its class.
    Start { job: JobNumber, worker: WorkerKey, repeats: usize },
    /// Take the job `revoked` away from a worker that is still fetching its files, and start `job` on `worker`. The two
    /// jobs are usually the same.
    TakeOver { revoked: JobNumber, job: JobNumber, worker: WorkerKey },
    /// Requeue these jobs, which only wait for an installation on `worker`, and start `job` in their place.
    Displace { revoked: Vec<JobNumber>, job: JobNumber, worker: WorkerKey },
    /// Start nothing in this worker's free slot, because it has just been offered to another master.
    Lend(WorkerKey),
    /// Stop this job's speculative attempt, because a waiting job can use its slot.
    Preempt(JobNumber),
    /// Stop these preemptible jobs, and start `job` in their place.
    Replace { victims: Vec<JobNumber>, job: JobNumber, worker: WorkerKey },
    /// Stop these preemptible jobs for a job of `user`, which gets their capacity through another master of the lab.
    /// `worker` is set if they run on one of this master's workers, which must then be offered to that master.
    HandOver { victims: Vec<JobNumber>, user: String, worker: Option<WorkerKey> },
    /// Keep the free slot until this time, for a job whose inputs its worker has cached.
    WaitUntil(Time),
    /// No job can start. [`Matcher::wait_reason`] says why.
    Idle,
}

/// The other masters that compete for this master's slots, or offer their own.
#[derive(Debug, Default)]
pub struct OtherMasters<'a> {
    pub slots: Option<&'a mut SlotLoans>,
    /// Whether this master is drained or stopping, and so lends nothing.
    pub is_retiring: bool,
    /// How many of the other masters have a lower id than this one. `None` if there are no others. It is only needed
    /// while preemptible jobs are running.
    pub rank: Option<usize>,
}

impl OtherMasters<'_> {
    /// Applies fair share between masters. If a user at another master has fewer slots than the owner of the job picked
    /// in `turn`, offers that master the slot instead. Returns whether it did.
    #[inline]
    fn take_turn(&mut self, matcher: Matcher<'_>, turn: &FairSharePick<WorkerKey>, now: Time) -> bool {
        let Matcher { queue, farm, .. } = matcher;
        let Some(slots) = self.slots.as_deref_mut().filter(|slots| slots.has_competing_masters()) else { return false };
        let next = queue.job(turn.job).and_then(|job| matcher.user_share(job.class(), now));
        let Some((next, spare)) = next.zip(farm.spare_worker(turn.worker)) else { return false };
        let healthy = if slots.policy().keep > 0 { farm.healthy_count() } else { 0 };
        !self.is_retiring && slots.offer_for_fair_share(&spare, &next, healthy, now)
    }

    /// Offers a worker's free capacity to the master of the lab whose next user has the fewest slots. Returns whether it
    /// did.
    pub(crate) fn hand_over(&mut self, farm: &Farm, worker: WorkerKey, now: Time) -> bool {
        let Some((slots, spare)) = self.slots.as_deref_mut().zip(farm.spare_worker(worker)) else { return false };
        let last = UserShare { user: String::new(), slots: u32::MAX, weight: 1, milli_gpus: None };
        slots.offer_for_fair_share(&spare, &last, farm.healthy_count(), now)
    }

    fn are_trading(&self) -> bool {
        self.slots.iter().any(|slots| slots.next_offer().is_some() || slots.wanted_methods().next().is_some())
    }
}

impl Scheduler {
    /// Applies the policies in order. Call [`Farm::reindex_dirty`] first.
    pub(crate) fn decide(
        &mut self,
        queue: &Queue,
        farm: &Farm,
        others: &mut OtherMasters<'_>,
        now: Time,
    ) -> PlacementDecision {
        self.constraints.prune_reservations(queue, farm);
        // 1. A starved job, which has been passed over too often, goes first. Otherwise fair share and priority choose
        // among the jobs that fit. Jobs with a GPU come first, and large jobs that are passed over get reservations.
        // Jobs that would only wait for an installation come last.
        let starved = self.constraints.starved_turn(queue, farm);
        let Some(turn) = starved.or_else(|| self.constraints.next_turn(queue, farm)) else {
            return self.make_room(queue, farm, others, now);
        };
        let matcher = self.constraints.matcher(queue, farm);
        let turn = matcher.turn_past_installation(&turn).unwrap_or(turn);
        // 2. A user at another master of the lab may have a better claim to the slot.
        if others.take_turn(matcher, &turn, now) {
            return PlacementDecision::Lend(turn.worker);
        }
        // 3. A preemptible job gives way to a job that would preempt it.
        let place = |job| matcher.pick(job, &matcher.requirements_of_job(job)?, &|_| true);
        if starved.is_none()
            && let Some((job, worker)) = matcher.better_claim(turn.job, place, now)
        {
            self.constraints.charge(queue, &FairSharePick::by_urgency((job, worker)));
            return PlacementDecision::Start { job, worker, repeats: 0 };
        }
        // 4. Data locality may choose another worker or job of the batch, or wait if nobody else wants the slot.
        let nearby = self.locality.place(matcher, &mut self.prefetches, turn.job, turn.worker, now);
        if let Some(until) = nearby.and_then(|choice| choice.wait_until)
            && !(others.are_trading() || self.needs_review() || matcher.startable_heads().nth(1).is_some())
        {
            return PlacementDecision::WaitUntil(until);
        }
        let (job, worker) = nearby.map_or((turn.job, turn.worker), |choice| (choice.job, choice.worker));
        // 5. The first job of a program prefers a worker that has its software.
        let worker = self.installations.worker_for(matcher, job).unwrap_or(worker);
        let repeats = if nearby.is_none() { matcher.repeats(job, worker) } else { 0 };
        self.constraints.charge(queue, &turn);
        // 6. The worker may get another job of the batch instead: an overdue one, or one that it has prefetched.
        self.substitute(queue, farm, (job, worker), repeats, now)
    }

    /// Decides what to do when no waiting job fits anywhere.
    #[inline]
    fn make_room(&mut self, queue: &Queue, farm: &Farm, others: &OtherMasters<'_>, now: Time) -> PlacementDecision {
        let matcher = self.constraints.matcher(queue, farm);
        // 1. A speculative attempt gives up its slot, which costs nothing.
        if let Some(job) = matcher.speculation_to_preempt() {
            return PlacementDecision::Preempt(job);
        }
        // 2. So does a job that waits for another one to install its software.
        if let Some(decision) = matcher.find_displacement() {
            return decision;
        }
        // 3. Preemptible jobs give way to a better claim.
        if self.may_preempt(queue, others.slots.as_deref())
            && let Some(decision) = self.preemption.search(matcher, others, now)
        {
            return decision;
        }
        // 4. An idle worker takes over a job whose files are slow to arrive at another.
        let take_over = |(job, worker)| PlacementDecision::TakeOver { revoked: job, job, worker };
        matcher.find_takeover(now).map_or(PlacementDecision::Idle, take_over)
    }

    /// Decides which job of `next`'s batch starts on the worker that was chosen for `next`.
    #[inline]
    pub(crate) fn substitute(
        &mut self,
        queue: &Queue,
        farm: &Farm,
        (next, worker): (JobNumber, WorkerKey),
        repeats: usize,
        now: Time,
    ) -> PlacementDecision {
        if self.prefetches.is_empty() && queue.fetches().next().is_none() {
            return PlacementDecision::Start { job: next, worker, repeats };
        }
        let Some(chosen) = farm.worker(worker) else { return PlacementDecision::Idle };
        let matcher = self.constraints.matcher(queue, farm);
        // The worker was picked for the memory estimate of `next`, so a substitute must have the same estimate.
        let fits = |job| matcher.memory_estimate(job) == matcher.memory_estimate(next);
        if let Some(overdue) = matcher.overdue_before(next, chosen, now) {
            return PlacementDecision::TakeOver {
                revoked: overdue,
                job: if fits(overdue) { overdue } else { next },
                worker,
            };
        }
        let prefetched = self.prefetches.choose(queue, next, chosen.id(), now);
        PlacementDecision::Start { job: if fits(prefetched) { prefetched } else { next }, worker, repeats }
    }
}

impl Constraints {
    /// Chooses the next job to start, and its worker. First reserves capacity for any large jobs (those that need more
    /// than one plain slot) that are ahead of it but fit nowhere. If no job can start, all large jobs get reservations,
    /// because the free slots would otherwise be lent.
    fn next_turn(&mut self, queue: &Queue, farm: &Farm) -> Option<FairSharePick<WorkerKey>> {
        if farm.available_variants() == 0 || queue.ready().waiting() == 0 {
            return None;
        }
        let mut large = self.matcher(queue, farm).large_heads();
        loop {
            let matcher = self.matcher(queue, farm);
            let next = matcher.next_startable().map(|next| matcher.gpu_turn(next.job).unwrap_or(next));
            let mut has_reserved = false;
            large.retain(|job| {
                let precedes = |next| {
                    self.fair_share.precedes(queue, *job, next)
                        || self.matcher(queue, farm).has_gpu_precedence(*job, next)
                };
                let is_ahead = next.is_none_or(|next| *job != next.job && precedes(next.job));
                has_reserved |= is_ahead && self.reserve(queue, farm, *job);
                !is_ahead
            });
            if !has_reserved {
                return next;
            }
        }
    }
}

impl Matcher<'_> {
    /// The next job to start among those that fit on a worker now.
    ///
    /// Without fair share, the search iterates over either the job classes with waiting jobs or the services with idle
    /// workers, whichever are fewer. This matters because thousands of jobs may be waiting for a service that no worker
    /// offers.
    fn next_startable(&self) -> Option<FairSharePick<WorkerKey>> {
        if FairShare::applies(self.queue) || self.queue.ready().waiting() > self.farm.available_variants() {
            return self.fair_share.pick(self.queue, self.startable_heads());
        }
        self.most_urgent_startable().map(FairSharePick::by_urgency)
    }

    pub(crate) fn most_urgent_startable(&self) -> Option<(JobNumber, WorkerKey)> {
        self.queue.ready().heads().find_map(|(_, job)| Some((job, self.find_worker(job)?)))
    }

    /// The head of each ready queue that fits on a worker, with its urgency and that worker.
    pub(crate) fn startable_heads(&self) -> impl Iterator<Item = (SchedulingKey, (JobNumber, WorkerKey))> {
        let heads = self.farm.available_services().flat_map(|service| self.queue.ready().heads_of(service));
        heads.filter_map(|(_, urgency @ (_, job))| Some((urgency, (job, self.find_worker(job)?))))
    }

    /// How many further jobs of this job's class would certainly go to the same worker.
    fn repeats(&self, job: JobNumber, worker: WorkerKey) -> usize {
        // Repeating a choice is valid only if each job takes one slot and nothing can change the order. Fair share,
        // reservations and large jobs rule that out.
        if FairShare::applies(self.queue) || !self.reservations.is_empty() || !self.large_heads().is_empty() {
            return 0;
        }
        // A preemptible job may have to give way to one that is not the most urgent.
        let job = self.queue.job(job).filter(|job| !job.is_preemptible());
        let unfiltered = job
            .map(|job| self.requirements(job.class()))
            .filter(|required| required.filter.is_none() && required.sandbox.is_none());
        unfiltered.map_or(0, |required| self.farm.consecutive_picks(worker, required.service, required.method) - 1)
    }
}
