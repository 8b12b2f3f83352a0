//! Starts jobs on a master's workers: carries out the decisions of the module `decision` on the queue and the farm,
//! until no further job can start.

use std::sync::Arc;

use mutirao_farm::farm::{Farm, WorkerKey};
use mutirao_queue::queue::{JobClassId, Queue};
use mutirao_state_machine::attempts::DispatchGate;
use mutirao_state_machine::free_gpus::GpuSet;
use mutirao_state_machine::{JobNumber, LinkId};
use mutirao_wire::time::Time;
use mutirao_wire::{JobOrder, Watch};

use crate::Scheduler;
use crate::decision::{OtherMasters, PlacementDecision};
use crate::fair_share::FairSharePick;
use crate::gpus::record_choice;
use crate::preemption::stop_victims;
use crate::worker_health::Site;

/// Keeps this master's jobs off the capacity of a worker that has just been offered to another master.
fn reserve_offers(farm: &mut Farm, others: &OtherMasters<'_>, worker: WorkerKey, now: Time) -> Option<()> {
    let worker = farm.id_of(worker)?.clone();
    let (jobs, needs) = others.slots.as_deref()?.reserved_on(&worker);
    farm.reserve_slots(&worker, jobs, needs, now);
    Some(())
}

impl Scheduler {
    /// Brings the workers' lifetimes and the reservations up to date. Returns whether capacity may have become free
    /// since the last call.
    #[inline]
    pub fn refresh(&mut self, queue: &mut Queue, farm: &mut Farm, now: Time) -> bool {
        self.sync(queue);
        farm.update_lifetimes(now);
        self.constraints.prune_reservations(queue, farm);
        std::mem::take(&mut self.constraints.reservations.has_released) | farm.take_changed()
    }

    /// Assigns waiting jobs to the farm's free slots. Call [`Scheduler::refresh`] first. `watch` says whether a job's
    /// output is wanted while it runs. `send` is called for each assignment that can go to its worker directly,
    /// bypassing the farm's outbox.
    ///
    /// If a slot is deliberately left free, returns when to dispatch again.
    pub fn dispatch(
        &mut self,
        (queue, farm): (&mut Queue, &mut Farm),
        mut others: OtherMasters<'_>,
        watch: &dyn Fn(JobNumber) -> Watch,
        send: &mut dyn FnMut(LinkId, Arc<JobOrder>),
        now: Time,
    ) -> Option<Time> {
        queue.prune_fetches();
        self.exclude_slow_links(queue, farm, now);
        // The job class and worker of the last start, and how many more jobs of that class may go to that worker
        // without a new search.
        let mut streak: Option<(JobClassId, WorkerKey, usize)> = None;
        loop {
            self.sync(queue);
            let decision = if let Some((class, worker, repeats @ 1..)) = streak.take()
                && let Some((_, job)) = queue.ready().heads().next().filter(|(next, _)| *next == class)
                && self.matcher(queue, farm).memory_estimate(job) == 0
            {
                self.substitute(queue, farm, (job, worker), repeats - 1, now)
            } else {
                farm.reindex_dirty();
                self.decide(queue, farm, &mut others, now)
            };
            match decision {
                PlacementDecision::Start { job, worker, repeats } => {
                    let (class, gate) = self.start_on((queue, farm), (job, worker), watch(job), send, now)?;
                    streak = (!gate.must_run_alone).then_some((class, worker, repeats));
                }
                PlacementDecision::TakeOver { revoked, job, worker } => {
                    queue.revoke_attempt(revoked, now);
                    self.start_on((queue, farm), (job, worker), watch(job), send, now);
                }
                PlacementDecision::Displace { revoked, job, worker } => {
                    for number in revoked {
                        let (attempt, holder, reason) = queue.revoke_attempt(number, now)?;
                        farm.stop_guest(&holder, &attempt, reason, now);
                    }
                    self.constraints.charge(queue, &FairSharePick::by_urgency((job, worker)));
                    self.start_on((queue, farm), (job, worker), watch(job), send, now)?;
                }
                PlacementDecision::Lend(worker) => reserve_offers(farm, &others, worker, now)?,
                PlacementDecision::Replace { victims, job, worker } => {
                    let user = queue.classes().owner(queue.job(job)?.class()).to_owned();
                    stop_victims((queue, farm), &victims, &user, now);
                    self.constraints.charge(queue, &FairSharePick::by_urgency((job, worker)));
                    self.start_on((queue, farm), (job, worker), watch(job), send, now)?;
                }
                PlacementDecision::HandOver { victims, user, worker } => {
                    stop_victims((queue, farm), &victims, &user, now);
                    if let Some(worker) = worker
                        && others.hand_over(farm, worker, now)
                    {
                        reserve_offers(farm, &others, worker, now)?;
                    }
                }
                PlacementDecision::Preempt(job) => {
                    let (attempt, worker) = queue.preempt_speculative(job)?;
                    farm.stop_guest(
                        &worker,
                        &attempt,
                        "this second copy of the job was stopped to free a slot for a waiting job".to_owned(),
                        now,
                    );
                }
                PlacementDecision::WaitUntil(until) => return Some(until),
                PlacementDecision::Idle => return None,
            }
        }
    }

    /// Starts a waiting job on a worker that has capacity for it. Returns the job's class, and the conditions that must
    /// be met before the assignment is sent to the worker.
    #[inline]
    fn start_on(
        &mut self,
        (queue, farm): (&mut Queue, &mut Farm),
        (job, key): (JobNumber, WorkerKey),
        output: Watch,
        send: &mut dyn FnMut(LinkId, Arc<JobOrder>),
        now: Time,
    ) -> Option<(JobClassId, DispatchGate)> {
        let worker = farm.worker(key)?;
        let has_gpus = !worker.gpus().is_empty();
        let gpus = if has_gpus { self.matcher(queue, farm).choose_gpus(job, key) } else { GpuSet::default() };
        let mut order = queue.start(job, worker.id(), now)?;
        if has_gpus {
            record_choice(queue, (job, order.attempt.attempt), worker, gpus);
        }
        order.output = output;
        let class = queue.job(job)?.class();
        worker.exempt_from_sandbox(queue.classes().owner(class), &mut order);
        let order = Arc::new(order);
        self.locality.record_start(queue, job, worker.id());
        let site = || Site::of_attempt(queue.job(job), order.attempt.attempt, worker.id());
        self.on_placed(class, site, worker.is_borrowed());
        self.offer_to_series(job, class);
        let gate = queue.start_gate(job);
        let needs = queue.classes().needs(class);
        if !gate.is_open() || needs.is_large() || worker.is_desktop() {
            farm.assign_for_user(queue.classes().owner(class), key, &order, (needs, gpus), gate, now);
        } else if let Some(link) = farm.assign(key, &order, now) {
            send(link, order);
        }
        Some((class, gate))
    }
}
