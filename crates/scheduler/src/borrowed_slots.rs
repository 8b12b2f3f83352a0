//! Places jobs on the slots that other masters offer, and tells the slot-lending state machine which jobs are still
//! waiting. This happens after `dispatch`, so a master's own workers come first.

use std::collections::BTreeMap;

use mutirao_farm::farm::Farm;
use mutirao_loans::slots::{ReadyQueueInfo, SlotLoans, SlotOffer, WaitingJobs};
use mutirao_queue::queue::{Job, JobClassId, Queue};
use mutirao_state_machine::JobNumber;
use mutirao_wire::slots::QualifiedMethod;
use mutirao_wire::time::Time;
use mutirao_wire::{ServerId, Watch};

use crate::Scheduler;
use crate::fair_share::FairSharePick;
use crate::matching::Matcher;
use crate::speculation::may_duplicate;
use crate::worker_health::Site;

/// Describes a job class's ready queue for the slot-lending state machine.
pub fn queue_info_of(queue: &Queue, class: JobClassId) -> ReadyQueueInfo {
    let classes = queue.classes();
    let method = QualifiedMethod { service: classes.service(class).clone(), method: classes.method(class).clone() };
    let needs = classes.needs(class).clone();
    let number = class.index() as u32;
    ReadyQueueInfo { method, number, is_local: classes.is_local(class), is_lab_only: classes.is_lab_only(class), needs }
}

impl Matcher<'_> {
    /// Whether an offered slot has the resources, time and software for a job, and its worker is not being avoided for
    /// such jobs.
    fn suits_offer(&self, slots: &SlotLoans, offer: &SlotOffer, job: JobNumber, class: JobClassId, now: Time) -> bool {
        let required = self.requirements(class);
        required.admits(offer.worker(), true)
            && required.time.fits(offer.time_left())
            && slots.fits(offer, &queue_info_of(self.queue, class))
            && self.pythons(slots).admits(job, offer.worker(), now)
    }

    /// A job that is still fetching its files on a slower borrowed worker, and should move to an offered slot.
    fn takeover_for(&self, slots: &SlotLoans, offer: &SlotOffer, now: Time) -> Option<JobNumber> {
        let found = self.queue.fetches().find(|(number, job, _)| {
            offer.methods().contains(&queue_info_of(self.queue, job.class()).method)
                && self.suits_offer(slots, offer, *number, job.class(), now)
                && self.may_take_over(*number, offer.worker(), true, now)
        });
        found.map(|(number, ..)| number)
    }

    /// The jobs that want a borrowed slot: the waiting ones, and those that a faster borrowed worker could take over.
    /// `wrong_python` lists, for each job class, the workers that must not get its next job.
    fn wanting_slots(
        &self,
        slots: &SlotLoans,
        mut wrong_python: BTreeMap<JobClassId, Vec<ServerId>>,
        now: Time,
    ) -> Vec<WaitingJobs> {
        let mut waiting = Vec::new();
        for (class, count, since) in self.queue.shares().startable() {
            let ready_queue = queue_info_of(self.queue, class);
            let required = self.requirements(class);
            let is_slow = self.farm.is_slow(required.service, required.method);
            let mut except = Vec::from_iter(slots.offered_workers().filter(|it| !required.admits(it, true)).cloned());
            except.extend(wrong_python.remove(&class).unwrap_or_default());
            except.extend(slots.offered_workers().filter(|worker| self.would_exceed_ceiling(class, worker)).cloned());
            except.extend(slots.workers_without_time(required.time).cloned());
            let can_run_locally = self.could_take(None, &required);
            let user = self.user_share(class, now);
            waiting.push(WaitingJobs { ready_queue, count, since, is_slow, can_run_locally, except, user });
        }
        for (number, job, _) in self.queue.fetches().filter(|(.., fetch)| fetch.is_borrowed) {
            let ready_queue = queue_info_of(self.queue, job.class());
            if waiting.iter().any(|it| it.ready_queue == ready_queue) {
                continue;
            }
            let (takers, except): (Vec<_>, Vec<_>) = slots.offered_workers().cloned().partition(|worker| {
                self.may_take_over(number, worker, true, now)
                    && slots.workers_without_time(self.requirements(job.class()).time).all(|short| short != worker)
                    && self.pythons(slots).admits(number, worker, now)
            });
            if !takers.is_empty() {
                waiting.push(WaitingJobs {
                    ready_queue,
                    count: 1,
                    since: Time::ZERO,
                    is_slow: true,
                    can_run_locally: true,
                    except,
                    user: None,
                });
            }
        }
        waiting
    }
}

impl Scheduler {
    /// Assigns waiting jobs to the slots that other masters offer. Also preempts a guest on a local worker if one of
    /// this master's jobs has waited too long for that slot. `watch` says whether a job's output is wanted while it
    /// runs.
    #[inline]
    pub fn fill_borrowed_slots(
        &mut self,
        (queue, farm): (&mut Queue, &Farm),
        slots: &mut SlotLoans,
        watch: &dyn Fn(JobNumber) -> Watch,
        now: Time,
    ) {
        self.sync(queue);
        while let Some(offer) = slots.next_offer() {
            let job = self.job_for_offer((queue, farm), slots, offer, now).or_else(|| {
                let job = self.matcher(queue, farm).takeover_for(slots, offer, now);
                job.inspect(|job| _ = queue.revoke_attempt(*job, now))
            });
            let started =
                job.and_then(|job| Some((job, queue.job(job)?.class(), queue.start(job, offer.worker(), now)?)));
            let Some((job, class, mut order)) = started else {
                slots.decline();
                continue;
            };
            order.output = watch(job);
            self.on_placed(class, || Site::of(offer.worker()), true);
            queue.on_assigned_to_lender(job);
            self.offer_to_series(job, class);
            if offer.is_isolated() && queue.job(job).is_some_and(|job| may_duplicate(job, &order)) {
                queue.allow_speculation(job);
            }
            let user = queue.options_of(job).and_then(|options| options.owner.as_deref());
            slots.run(queue_info_of(queue, class), order, user, queue.start_gate(job), now);
        }
        if slots.needs_waiting_jobs(now) {
            let wrong_python = self.constraints.review_software(queue, farm, slots, now);
            slots.set_waiting_jobs(self.matcher(queue, farm).wanting_slots(slots, wrong_python, now), now);
            self.preempt_guest(queue, farm, slots, now);
        }
    }

    /// Chooses the waiting job for an offered slot, and charges it to its user and queue.
    fn job_for_offer(
        &mut self,
        (queue, farm): (&Queue, &Farm),
        slots: &SlotLoans,
        offer: &SlotOffer,
        now: Time,
    ) -> Option<JobNumber> {
        let matcher = self.constraints.matcher(queue, farm);
        let heads = offer.methods().iter().flat_map(|offered| {
            queue.ready().heads_of(&offered.service).filter(|(method, _)| **method == offered.method)
        });
        let place = |job| {
            let class = queue.job(job)?.class();
            let fits = matcher.suits_offer(slots, offer, job, class, now)
                && !matcher.would_exceed_ceiling(class, offer.worker());
            fits.then_some(())
        };
        let fitting = heads.filter_map(|(_, urgency @ (_, job))| Some((urgency, (job, place(job)?))));
        let turn = matcher.fair_share.pick(queue, fitting)?;
        let is_offered =
            |job| offer.methods().contains(&queue_info_of(queue, queue.job(job)?.class()).method).then_some(job);
        let turn =
            matcher.better_claim(turn.job, |job| place(is_offered(job)?), now).map_or(turn, FairSharePick::by_urgency);
        let prefetched = self.prefetches.choose(queue, turn.job, offer.worker(), now);
        let may_substitute = prefetched != turn.job && matcher.pythons(slots).admits(prefetched, offer.worker(), now);
        self.constraints.charge(queue, &turn);
        Some(if may_substitute { prefetched } else { turn.job })
    }

    fn preempt_guest(&mut self, queue: &Queue, farm: &Farm, slots: &mut SlotLoans, now: Time) {
        let matcher = self.matcher(queue, farm);
        let stopped = slots.preempt_blocking_guest(
            &|worker, guest, waiting| matcher.is_worth_preempting(worker, guest, JobClassId::new(waiting.number)),
            now,
        );
        let Some((worker, waiting)) = stopped else { return };
        let is_waiting = |job: &JobNumber| queue.job(*job).map(Job::class) == Some(JobClassId::new(waiting.number));
        if let Some((job, worker)) = matcher.large_heads().into_iter().find(is_waiting).zip(farm.get(&worker)) {
            self.constraints.reservations.move_to(job, &waiting.needs, worker.key());
        }
    }
}
