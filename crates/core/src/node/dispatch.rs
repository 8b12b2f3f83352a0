//! The dispatcher, which connects the queue to the farm: it assigns jobs to workers, records their results, and
//! explains why a job is waiting.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use mutirao_farm::farm::{FinishedAttempt, JobRequirements, WorkerKey};
use mutirao_loans::slots::{LendingRule, ReadyQueueInfo};
use mutirao_loans::whole::THIRD_PARTY_SERVICE;
use mutirao_queue::queue;
use mutirao_queue::queue::{FairSharePick, FinishResult, JobClassId, Queue, WaitReason};
use mutirao_sorted::SortedMap;
use mutirao_state_machine::attempts::{AttemptLoss, DispatchGate, PlacementScope};
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{JobNumber, Outcome};
use mutirao_wire::cause::{Cause, CauseCodes};
use mutirao_wire::course::SUM_RANGE;
use mutirao_wire::message_text;
use mutirao_wire::text::bytes_text;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{Attempt, Body, Message, ServiceName, StatusAck, Watch, WorkerStatus};

use super::locality::LocalityChoice;
use super::slots::{masters_offering, queue_info_of_job, requirements_of_queue};
use super::subjects::{JobHandler, WaitExplainer};

/// Outstanding work between the queue and the farm.
#[derive(Debug, Default)]
pub(super) struct DispatchState {
    /// Whether a job may have become ready since jobs were last assigned.
    pub(super) may_assign: bool,
    /// Attempts whose results are not on disk yet. Each is acknowledged to its worker after the write.
    pub(super) unacknowledged: SortedMap<JobNumber, Vec<Attempt>>,
}

/// What the jobs of a class require of a worker.
#[inline]
pub(super) fn requirements_of(queue: &Queue, class: JobClassId) -> JobRequirements<'_> {
    let (service, method) = queue.method_of(class);
    JobRequirements {
        service,
        method,
        needs: queue.needs_of(class),
        time: queue.required_time(class),
        is_local: queue.queue_and_locality(class).1,
        filter: queue.worker_filter(class),
        user: Some(queue.owner_of(class)),
        estimates: None,
    }
}

#[inline]
pub(super) fn requirements_of_job(queue: &Queue, number: JobNumber) -> Option<JobRequirements<'_>> {
    let (class, ..) = queue.class_of(number)?;
    let time = queue.job_required_time(class, number);
    Some(JobRequirements { estimates: queue.estimates_for(number), time, ..requirements_of(queue, class) })
}

impl JobHandler<'_> {
    /// Assigns jobs to idle workers, the most urgent first.
    pub(super) fn dispatch(&mut self, now: Time) {
        self.farm.update_lifetimes(now);
        self.prune_reservations();
        if !(std::mem::take(&mut self.assignments.may_assign) | self.farm.take_changed()) || self.own.stopped {
            return;
        }
        self.queue
            .update_slow_link_exclusions(|queue, class| super::placement::free_slots(queue, class, self.farm), now);
        // Skip the search while consecutive jobs have the same class and the same worker remains the best choice.
        let mut streak: Option<(queue::JobClassId, WorkerKey, usize)> = None;
        loop {
            let repeated = streak.as_mut().filter(|(.., left)| *left > 0).and_then(|(class, worker, left)| {
                let (_, number) = self
                    .queue
                    .most_urgent()
                    .filter(|(first, number)| first == class && self.queue.memory_estimate(*number) == 0)?;
                *left -= 1;
                Some((number, *worker))
            });
            let (number, worker) = match repeated {
                Some(found) => found,
                None => {
                    let Some(pick @ FairSharePick { job: number, worker, .. }) = self.choose() else {
                        if !self.preempt_speculative(now) {
                            let Some((number, worker)) = self.take_over(now) else { break };
                            self.start_on(number, worker, now);
                        }
                        streak = None;
                        continue;
                    };
                    if self.yield_to_fair_share(number, worker, now) {
                        continue;
                    }
                    let local = self.choose_by_locality(number, worker, now);
                    if let Some(until) = local.and_then(|choice| choice.wait_until)
                        && self.may_wait_for_locality()
                    {
                        self.locality_timer.due = Some(until);
                        self.assignments.may_assign = true;
                        return;
                    }
                    let (number, worker) = local.map_or((number, worker), |choice| (choice.job, choice.worker));
                    if self.queue.uses_fair_share() {
                        self.queue.charge_start(&pick);
                    }
                    let worker = self.files.installations.worker_for(self.queue, self.farm, number).unwrap_or(worker);
                    // The free slot count predicts how many jobs fit only if each job takes one slot.
                    let is_simple = !self.queue.uses_fair_share()
                        && !self.farm.has_reservations()
                        && self.queue.large_heads().is_empty();
                    streak = self
                        .queue
                        .class_of(number)
                        .filter(|it| is_simple && self.queue.worker_filter(it.0).is_none())
                        .map(|(class, service, method)| {
                            (class, worker, self.farm.consecutive_picks(worker, service, method) - 1)
                        });
                    if local.is_some() {
                        streak = None;
                    }
                    (number, worker)
                }
            };
            let Some(id) = self.farm.id_of(worker) else { break };
            let overdue =
                self.queue.overdue_before(number, id, now).filter(|_| self.farm.is_borrowed(id) == Some(false));
            overdue.iter().for_each(|held| self.queue.revoke_attempt(*held, now));
            let chosen = overdue.unwrap_or_else(|| self.files.prefetches.choose(self.queue, number, id, now));
            // The worker was picked for the original job's memory estimate, so substitute only a job with the same
            // estimate.
            let number =
                if self.queue.memory_estimate(chosen) == self.queue.memory_estimate(number) { chosen } else { number };
            let Some(gate) = self.start_on(number, worker, now) else { break };
            streak.take_if(|_| gate.must_run_alone);
        }
        let registry = self.registry;
        let loans = &*self.loans;
        let is_elsewhere = |service: &ServiceName| {
            let is_lent = loans.iter().any(|loans| loans.borrowers_of(service).next().is_some());
            is_lent || !masters_offering(registry, service).is_empty()
        };
        let cause_of = |service: &_, method: &_| match self.farm.worker_counts(service, method) {
            counts if counts.offering == 0 && is_elsewhere(service) => WaitReason::Elsewhere,
            counts if counts.offering == 0 => WaitReason::NoWorker,
            counts if counts.quarantined + counts.draining + counts.reserved >= counts.alive => WaitReason::Unavailable,
            _ => WaitReason::Busy,
        };
        self.queue.record_stalls(cause_of, now);
        if let Some(slots) = self.slots.as_deref_mut() {
            slots.on_dispatched(self.queue.waiting_class_count() > 0 || !self.queue.fetching_jobs().is_empty());
        }
    }

    /// Chooses a job and worker by data locality. A job promised to the worker takes precedence, because its inputs are
    /// already being prefetched.
    #[inline]
    fn choose_by_locality(
        &mut self,
        first: JobNumber,
        worker: WorkerKey,
        now: Time,
    ) -> Option<LocalityChoice<WorkerKey>> {
        self.queue.options_of(first)?.files.as_ref()?;
        let id = self.farm.id_of(worker)?;
        let job = self.files.prefetches.choose(self.queue, first, id, now);
        if self.files.prefetches.is_promised(job)
            || self.queue.memory_estimate(job) != self.queue.memory_estimate(first)
        {
            return None;
        }
        self.files.locality.place((self.queue, self.farm, &self.files.prefetches), job, worker, now)
    }

    /// Whether the next job may wait although a slot is free. That requires that no other job class or master wants the
    /// slot, and that no lender could take the job.
    fn may_wait_for_locality(&self) -> bool {
        let is_trading =
            self.slots.iter().any(|slots| slots.next_offer().is_some() || slots.wanted_methods().next().is_some());
        !is_trading && !self.queue.needs_review() && self.ready_heads().nth(1).is_none()
    }

    /// Starts a waiting job on a worker that has capacity for it. Returns the conditions that its assignment waits for.
    #[inline]
    fn start_on(&mut self, number: JobNumber, worker: WorkerKey, now: Time) -> Option<DispatchGate> {
        let id = self.farm.id_of(worker)?;
        let mut order = self.queue.start(number, id, now)?;
        order.output = if self.waiters.is_watched(number) || self.readers.buffers.contains(number) {
            Watch::Bytes
        } else {
            Watch::No
        };
        let order = Arc::new(order);
        self.files.locality.record_start(self.queue, number, id);
        let gate = self.queue.start_gate(number);
        let (class, ..) = self.queue.class_of(number)?;
        self.queue.on_placed(class, id, || self.farm.is_borrowed(id) == Some(true));
        let needs = self.queue.needs_of(class);
        if !gate.is_open() || needs.is_large() || self.farm.is_desktop(worker) {
            self.farm.assign_for_user(self.queue.owner_of(class), worker, &order, needs, gate, now);
        } else if let Some(link) = self.farm.assign(worker, &order, now) {
            self.outbox.send(link, Message::plain(Body::Job(order)));
        }
        Some(gate)
    }

    #[inline]
    fn prune_reservations(&mut self) {
        let queue = &*self.queue;
        self.farm.prune_reservations(|number| requirements_of_job(queue, number).filter(|_| queue.may_start(number)));
    }

    /// Chooses the next job to start, and its worker. Large jobs that are ahead of it but fit nowhere get a reservation
    /// first. If nothing can start, all large jobs get one, because the free slots would otherwise be lent.
    fn choose(&mut self) -> Option<FairSharePick<WorkerKey>> {
        self.farm.reindex_dirty();
        self.prune_reservations();
        let queue = &*self.queue;
        let mut large = if self.farm.available_variants() > 0 { queue.large_heads() } else { Vec::new() };
        loop {
            let next = match queue.uses_fair_share() {
                true => queue.pick_fairly(self.ready_heads()),
                false => self.next_assignment().map(FairSharePick::from),
            };
            let is_ahead =
                |it: &mut JobNumber| next.is_none_or(|next| *it != next.job && queue.precedes(*it, next.job));
            let mut has_new_reservations = false;
            for number in large.extract_if(.., is_ahead) {
                let blocked = requirements_of_job(queue, number).filter(|_| self.find_worker(number).is_none());
                has_new_reservations |= blocked.is_some_and(|demand| self.farm.reserve_for_job(number, &demand));
            }
            if !has_new_reservations {
                return next;
            }
        }
    }

    /// The most urgent job that fits on a worker, and that worker. Searches either the services with waiting jobs or
    /// those with idle workers, whichever are fewer, because thousands of jobs may be waiting for workers that never
    /// come.
    pub(super) fn next_assignment(&self) -> Option<(JobNumber, WorkerKey)> {
        if self.queue.waiting_class_count() <= self.farm.available_variants() {
            self.next_by_waiting()
        } else {
            self.next_by_free_worker()
        }
    }

    pub(super) fn next_by_waiting(&self) -> Option<(JobNumber, WorkerKey)> {
        self.queue.waiting().find_map(|(.., number)| self.find_worker(number))
    }

    pub(super) fn next_by_free_worker(&self) -> Option<(JobNumber, WorkerKey)> {
        self.ready_heads().min_by_key(|(urgency, _)| *urgency).map(|(_, found)| found)
    }

    /// The head of each ready queue that fits on a worker, with its urgency and that worker.
    fn ready_heads(&self) -> impl Iterator<Item = (queue::SchedulingKey, (JobNumber, WorkerKey))> {
        self.farm.available_services().flat_map(move |service| {
            let heads = self.queue.heads_of(service);
            heads.filter_map(move |(_, urgency, number)| Some((urgency, self.find_worker(number)?)))
        })
    }

    fn find_worker(&self, number: JobNumber) -> Option<(JobNumber, WorkerKey)> {
        let demand = requirements_of_job(self.queue, number)?;
        Some((number, self.farm.pick_for(number, &demand, |held| self.queue.overtakes(number, held))?))
    }

    /// Records the end of an attempt, as reported by its worker. The worker gets its ACK when the record is durable.
    pub(super) fn on_worker_status(&mut self, reply: Reply, cause: Cause, status: WorkerStatus, now: Time) {
        if let Some(error) = super::worker_side::not_a_master(self.worker.as_deref(), "") {
            return self.outbox.refuse_once(&reply, error);
        }
        if self.outbox.links.get(reply.link).is_none() {
            return self.outbox.skip_answer(&reply);
        }
        let Some(FinishedAttempt { attempt, outcome, ack }) = self.farm.on_status(reply, status, cause, now) else {
            return;
        };
        if let Some(slots) =
            self.slots.as_deref_mut().filter(|it| it.has_guests() && it.is_guest(&ack.worker, &attempt))
        {
            slots.guest_ended(&ack.worker, attempt.clone(), outcome, cause, now);
            self.assignments.may_assign = true;
            return self.farm.acknowledge(attempt, ack);
        }
        if let Some(loans) = self.loans.as_mut().filter(|loans| loans.counts().1 > 0) {
            loans.on_job_done(&ack.worker, now);
        }
        let mut changed = None;
        if let Outcome::Failed { detail, retry: true, .. } = &outcome
            && (cause.is_refusal() || cause == Cause::DiskFull)
        {
            let loss = AttemptLoss::from_time_limit(cause).unwrap_or(AttemptLoss::HandedBack);
            match cause.is_refusal() {
                true => self.queue.on_attempt_lost(&attempt, loss, detail, now),
                false => self.on_worker_unfit(&attempt, &ack.worker, cause, detail, now),
            }
            self.bury_if_too_long(&attempt, loss, now);
            // Delay the ACK until the loss is persisted, because a restart could otherwise count the attempt.
            changed = self.queue.number(&attempt.job_id);
        }
        let raced = self.queue.on_speculation_ended(&attempt, &ack.worker, matches!(outcome, Outcome::Ok(_)), now);
        let finished = raced.as_ref().unwrap_or(&attempt);
        if let FinishResult::Recorded(number) = self.finish(finished, (&ack.worker, None), outcome, cause, now) {
            changed = Some(number);
        }
        match changed {
            Some(number) if !self.queue.is_settled(number) => {
                self.assignments.unacknowledged.entry(number).or_default().push(attempt.clone());
                self.farm.defer_ack(attempt, ack);
            }
            // A native worker's ACK changes no state in the farm, so send it directly.
            _ if ack.native => {
                let answer = StatusAck { worker: Some(ack.worker), attempt: Some(attempt) };
                self.outbox.reply(&ack.reply, Body::StatusAck(Box::new(answer)));
            }
            _ => self.farm.acknowledge(attempt, ack),
        }
        self.assignments.may_assign = true;
    }
}

impl WaitExplainer<'_> {
    /// Explains in one sentence why a job is waiting for a worker. `None` if it is not.
    pub(super) fn why_queued(&self, number: JobNumber) -> Option<(CauseCodes, String)> {
        let ahead = self.queue.jobs_ahead_of(number)?;
        let (class, service, method) = self.queue.class_of(number)?;
        let special = self
            .why_no_time(class)
            .or_else(|| self.why_desktops_exclude(number))
            .or_else(|| self.why_workers_avoided(number))
            .or_else(|| self.why_no_memory(number))
            .or_else(|| self.why_no_resources(number));
        let (cause, mut reason) = self
            .with_pending_workers(class, special.unwrap_or_else(|| self.why_no_free_worker(service, method, ahead)));
        let mut codes = CauseCodes::from(cause);
        if self.may_borrow(cause, service) {
            codes.help.push(Cause::MayBorrow);
        }
        for (cause, clause) in self.why_not_borrowing(&queue_info_of_job(self.queue, number)?) {
            reason = format!("{reason}; {clause}");
            codes.help.push(cause);
        }
        reason.extend(self.why_python_mismatch(number).map(|clause| format!("; {clause}")));
        codes.help.retain(|cause| *cause != Cause::Other);
        let (codes, reason) = self.queue.explain_share(number, codes, reason);
        debug_assert!(
            matches!(cause, Cause::NoTime | Cause::Outlasted)
                || [codes.cause(), Cause::NoPython].contains(&message_text::queued_causes(&reason).cause()),
            "earlier releases look for other words than: {reason}"
        );
        Some((codes, reason + &self.describe_failing_workers(number)))
    }

    /// Whether another master might have a worker for a job that cannot be placed here because of `cause`.
    fn may_borrow(&self, cause: Cause, service: &ServiceName) -> bool {
        let has_lender = match cause {
            Cause::NotOffered => self.slots.as_deref().is_some_and(|slots| slots.may_have_service(service)),
            _ if cause.is_unplaceable() => self.slots.as_deref().is_some_and(|slots| slots.has_lenders()),
            _ => return cause == Cause::FailsHere,
        };
        has_lender || !masters_offering(self.registry, service).is_empty()
    }

    /// Explains that a job is waiting because the lending policies of desktops exclude it.
    fn why_desktops_exclude(&self, number: JobNumber) -> Option<(Cause, String)> {
        let demand = requirements_of_job(self.queue, number)?;
        let mut closed = self.farm.excluded_by_policy(&demand);
        let (name, why) = closed.next()?;
        let mut policy = format!("{name} takes only its owner's jobs now ({why})");
        if let more @ 1.. = closed.count() {
            policy += &format!(", like {more} more");
        }
        Some(if self.farm.could_take(None, &demand) {
            (Cause::Busy, format!("waits: the workers on which it may run are busy, and {policy}"))
        } else {
            (Cause::Other, format!("waits: the desktop {policy}"))
        })
    }

    /// Explains that a job is waiting because the free slots have too little memory, if so.
    fn why_no_memory(&self, number: JobNumber) -> Option<(Cause, String)> {
        if !self.farm.lacks_memory(&requirements_of_job(self.queue, number)?) {
            return None;
        }
        let basis = match self.queue.memory_estimate(number) {
            0 => "the jobs there are expected to use it".to_owned(),
            bytes => format!("earlier runs suggest that it needs {} (--memory overrides that)", bytes_text(bytes)),
        };
        Some((Cause::Busy, format!("waits: the free slots have too little memory, because {basis}")))
    }

    /// Explains that a job is waiting because of its resource requirements or another job's reservation, if so.
    fn why_no_resources(&self, number: JobNumber) -> Option<(Cause, String)> {
        let demand = requirements_of_job(self.queue, number)?;
        let JobRequirements { service, method, needs, .. } = demand;
        let counts = self.farm.worker_counts(service, method);
        if !needs.is_large() && counts.idle > 0 && self.farm.has_reservations() && self.farm.could_take(None, &demand) {
            let reason = "waits: the free slots are kept for a larger job that has its turn first";
            return Some((Cause::Busy, reason.to_owned()));
        }
        if needs.is_plain() || counts.offering == 0 {
            return None;
        }
        let eligibility = self.farm.eligibility(&demand);
        let whose = if self.may_borrow(Cause::NeedsUnmet, service) { " of this master" } else { "" };
        let nobody = format!("waits: no worker{whose} can run it, because");
        if eligibility.new_enough == 0 {
            return Some((Cause::TooOld, format!("{nobody} those that offer `{service}` are too old for its options")));
        }
        if eligibility.large_enough == 0 {
            let (cause, pythons) = self.farm.why_unmet(needs);
            return Some((cause, format!("{nobody} none that offers `{service}` has what it needs: {needs}{pythons}")));
        }
        if eligibility.available == 0 {
            let states = "away, draining, quarantined or promised to other masters";
            return Some((Cause::Other, format!("waits: the workers that could run it are {states}")));
        }
        let reason = match self.farm.reserved_worker_for(number) {
            Some(worker) => format!("waits: it needs {needs}, and room is kept for it on worker {worker}"),
            None if needs.is_large() => format!("waits: it needs {needs}, and the workers that have that are busy"),
            None if counts.idle > 0 => {
                "waits: the free workers are too old for its options, and the others are busy".to_owned()
            }
            None => return None,
        };
        Some((Cause::Busy, reason))
    }

    /// Explains, as a list of clauses, why other masters' workers are not running the jobs of a ready queue.
    pub(super) fn why_not_borrowing(&self, ready_queue: &ReadyQueueInfo) -> Vec<(Cause, String)> {
        let service = &ready_queue.method.service;
        let mut others = masters_offering(self.registry, service);
        let mut clauses = Vec::from_iter(self.why_slots_lent(ready_queue).map(|clause| (Cause::Other, clause)));
        if JobClassId::new(ready_queue.number).scope() == PlacementScope::LocalOnly {
            let clause = "it stays on workers of this master, because its attempts elsewhere gave no usable result";
            clauses.push((Cause::Other, clause.to_owned()));
            return clauses;
        }
        if ready_queue.is_local {
            if !others.is_empty() {
                clauses.push((Cause::StaysHere, "it is local, so no other master is asked".to_owned()));
            }
            return clauses;
        }
        clauses.extend(self.slots.iter().flat_map(|slots| slots.why_no_slot(ready_queue)));
        let by_slots = self.slots.as_deref().filter(|slots| slots.policy().rule == LendingRule::Slots);
        others.retain(|(id, _)| !by_slots.is_some_and(|slots| slots.may_borrow_from(id)));
        let is_stranded = self.farm.worker_counts(service, &ready_queue.method.method).offering == 0;
        if let Some((_, name)) = others.first().filter(|_| is_stranded && !self.load.report().saturated) {
            let capacity = self.load.config().capacity;
            let rule = format!("its workers are borrowed only when more than {capacity} jobs wait (threshold rule)");
            clauses.push((Cause::StaysHere, format!("{name} offers it, but {rule}")));
        }
        if self.loans.is_some() && [THIRD_PARTY_SERVICE, SUM_RANGE].contains(&service.as_str()) {
            clauses.extend(super::loans::why_no_third_party(self.registry, self.load).map(|why| (Cause::Other, why)));
        }
        clauses
    }

    /// A clause for `why` that says how many slots could run these jobs but are lent.
    fn why_slots_lent(&self, ready_queue: &ReadyQueueInfo) -> Option<String> {
        let slots = self.slots.as_deref()?;
        let lent = match slots
            .guests_on(&|worker| self.farm.could_take(Some(worker), &requirements_of_queue(self.queue, ready_queue)))
        {
            0 => return None,
            1 => "1 slot is lent".to_owned(),
            more => format!("{more} slots are lent"),
        };
        let grace = Seconds(slots.policy().grace);
        Some(format!("{lent}, and a guest job is stopped for a job that has waited {grace} s"))
    }

    fn why_not_offered(&self, service: &ServiceName) -> (Cause, String) {
        let borrowers: Vec<&str> = self.loans.iter().flat_map(|loans| loans.borrowers_of(service)).collect();
        let reason = match borrowers.as_slice() {
            [] if !self.may_borrow(Cause::NotOffered, service) => {
                format!("waits: no worker offers the service `{service}`")
            }
            [] => format!("waits: no worker of this master offers the service `{service}`"),
            [only] => format!("waits: the only worker that offers `{service}` is lent to {only}"),
            [first, rest @ ..] => {
                let others = if rest.iter().all(|it| it == first) { "" } else { " and others" };
                format!("waits: all {} workers that offer `{service}` are lent to {first}{others}", borrowers.len())
            }
        };
        (if borrowers.is_empty() { Cause::NotOffered } else { Cause::Other }, reason)
    }

    /// Explains why no worker is free for a job of this method, which has `ahead` jobs in front of it.
    pub(super) fn why_no_free_worker(
        &self,
        service: &ServiceName,
        method: &ServiceName,
        ahead: usize,
    ) -> (Cause, String) {
        let counts = self.farm.worker_counts(service, method);
        let ahead = match ahead {
            0 => "it is next".to_owned(),
            1 => "1 job ahead of it".to_owned(),
            more => format!("{more} jobs ahead of it"),
        };
        let reason = match (counts.offering, counts.alive, counts.idle) {
            (0, _, _) => return self.why_not_offered(service),
            (1, 0, _) => format!("waits: the only worker that offers `{service}` is not ALIVE"),
            (offering, 0, _) => format!("waits: {offering} workers offer `{service}`, none of them is ALIVE"),
            (_, 1, 0) if counts.draining == 1 => {
                format!("waits: the only worker that offers `{service}` is draining")
            }
            (_, alive, 0) if counts.draining == alive => {
                format!("waits: all {alive} workers that offer `{service}` are draining")
            }
            (_, 1, 0) if counts.reserved == 1 => {
                format!("waits: the only worker that offers `{service}` is promised to another master")
            }
            (_, alive, 0) if counts.reserved == alive => {
                format!("waits: all {alive} workers that offer `{service}` are promised to other masters")
            }
            (_, alive, 0) if counts.quarantined >= alive => {
                format!("waits: all {alive} workers that offer `{service}` are quarantined")
            }
            (_, alive, 0) if counts.quarantined + counts.draining >= alive => {
                format!("waits: all {alive} workers that offer `{service}` are quarantined or draining")
            }
            (_, alive, 0) if counts.quarantined + counts.draining + counts.reserved >= alive => format!(
                "waits: all {alive} workers that offer `{service}` are quarantined, draining or promised to other masters"
            ),
            (_, 1, 0) => format!("waits: the only worker that offers `{service}` is busy; {ahead}"),
            (_, alive, 0) if counts.reserved > 0 => format!(
                "waits: {alive} workers offer `{service}`; those that are not quarantined, draining or promised to other masters are busy; {ahead}"
            ),
            (_, alive, 0) if counts.quarantined + counts.draining > 0 => format!(
                "waits: {alive} workers offer `{service}`; those that are not quarantined or draining are busy; {ahead}"
            ),
            (_, 2, 0) => format!("waits: 2 workers offer `{service}`, both busy; {ahead}"),
            (_, alive, 0) => format!("waits: {alive} workers offer `{service}`, all busy; {ahead}"),
            (..) => return (Cause::Starting, "waits: a worker is about to get it".to_owned()),
        };
        let has_usable = counts.quarantined + counts.draining + counts.reserved < counts.alive;
        (if has_usable { Cause::Busy } else { Cause::Other }, reason)
    }
}
