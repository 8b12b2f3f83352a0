//! Connects the slot-lending state machine to the queue, the farm and other masters.
//!
//! Once the node has dispatched jobs to its own workers, [`JobHandler::fill_borrowed_slots`] assigns the remaining jobs
//! to borrowed slots. Any local slots that are still free are then offered to other masters.

use mutirao_farm::farm::{Farm, JobRequirements, WorkerKey};
use mutirao_loans::slots::{
    KnownPeerInfo, LenderCandidate, ReadyQueueInfo, SlotLoans, SlotNotice, SlotOffer, WaitingJobs,
};
use mutirao_queue::queue::{JobClassId, Queue};
use mutirao_state_machine::attempts::{AttemptLoss, WorkerFilter};
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{JobNumber, LinkId};
use mutirao_wire::cause::ExtraKeys;
use mutirao_wire::guests::is_starvation_report;
use mutirao_wire::slots::{QualifiedMethod, SlotMessage, SlotRequest};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Body, ErrorAnswer, ErrorCode, MAX_QUOTE, Needs, NodeEntry, Role, ServerId, ServiceName, Status, Watch,
    quote,
};

use super::dispatch::requirements_of;
use super::software::{self, PythonMatcher};
use super::subjects::{JobHandler, SlotSharing};
use super::worker_side::not_a_master;

const TASK: &str = "SLOTS";

/// Describes a job class's ready queue for the slot-lending state machine.
pub(super) fn queue_info_of(queue: &Queue, class: JobClassId) -> ReadyQueueInfo {
    let (service, method) = queue.method_of(class);
    let (_, is_local) = queue.queue_and_locality(class);
    let method = QualifiedMethod { service: service.clone(), method: method.clone() };
    ReadyQueueInfo { method, number: class.index() as u32, is_local, needs: queue.needs_of(class).clone() }
}

/// What the jobs of a ready queue require of a worker. The queue must have jobs.
pub(super) fn requirements_of_queue<'q>(queue: &'q Queue, ready_queue: &ReadyQueueInfo) -> JobRequirements<'q> {
    let class = JobClassId::new(ready_queue.number);
    JobRequirements { estimates: queue.estimates_for_class(class), ..requirements_of(queue, class) }
}

pub(super) fn queue_info_of_job(queue: &Queue, number: JobNumber) -> Option<ReadyQueueInfo> {
    Some(queue_info_of(queue, queue.class_of(number)?.0))
}

/// Whether a job can run on an offered slot, assuming that the slot supports its method.
fn fits(queue: &Queue, slots: &SlotLoans, offer: &SlotOffer, number: JobNumber) -> bool {
    queue.class_of(number).is_some_and(|(class, ..)| {
        let is_admitted = queue.worker_filter(class).is_none_or(|filter| filter.admits(offer.worker(), true));
        is_admitted
            && !queue.would_exceed_ceiling(class, offer.worker())
            && queue.required_time(class).fits(offer.time_left())
            && slots.fits(offer, &queue_info_of(queue, class))
    })
}

/// Takes back a job that is still fetching its files on a slower borrowed worker, to run it on an offered slot.
fn take_over_for(
    queue: &mut Queue,
    farm: &Farm,
    slots: &SlotLoans,
    offer: &SlotOffer,
    now: Time,
) -> Option<(JobNumber, ReadyQueueInfo)> {
    let number = queue.fetching_jobs().into_iter().find(|number| {
        queue_info_of_job(queue, *number)
            .is_some_and(|ready_queue| offer.methods().contains(&ready_queue.method) && slots.fits(offer, &ready_queue))
            && queue.class_of(*number).is_some_and(|(class, ..)| queue.required_time(class).fits(offer.time_left()))
            && queue.may_take_over(*number, offer.worker(), true, now)
            && PythonMatcher { queue, farm, slots }.admits(*number, offer.worker(), now)
    })?;
    queue.revoke_attempt(number, now);
    Some((number, queue_info_of_job(queue, number)?))
}

/// Adds to `waiting` the jobs that a faster borrowed worker could take over.
fn add_takeovers(waiting: &mut Vec<WaitingJobs>, queue: &mut Queue, farm: &Farm, slots: &SlotLoans, now: Time) {
    for number in queue.fetching_jobs().into_iter().filter(|number| queue.is_fetching_as_guest(*number)) {
        let Some(ready_queue) = queue_info_of_job(queue, number)
            .filter(|ready_queue| waiting.iter().all(|it| it.ready_queue != *ready_queue))
        else {
            continue;
        };
        let (takers, except): (Vec<_>, Vec<_>) = slots.offered_workers().cloned().partition(|worker| {
            queue.may_take_over(number, worker, true, now)
                && slots
                    .workers_without_time(queue.required_time(JobClassId::new(ready_queue.number)))
                    .all(|short| short != worker)
                && PythonMatcher { queue, farm, slots }.admits(number, worker, now)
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
}

/// The next job for an offered slot.
fn job_for(
    queue: &mut Queue,
    farm: &Farm,
    slots: &SlotLoans,
    offer: &SlotOffer,
    now: Time,
) -> Option<(JobNumber, ReadyQueueInfo)> {
    let mut ready = Vec::new();
    for QualifiedMethod { service, method } in offer.methods() {
        let heads = queue.heads_of(service).filter(|(it, ..)| *it == method);
        let fitting = heads.filter(|(.., number)| {
            fits(queue, slots, offer, *number)
                && PythonMatcher { queue, farm, slots }.admits(*number, offer.worker(), now)
        });
        ready.extend(fitting.map(|(_, urgency, number)| (urgency, (number, ()))));
    }
    let number = match queue.uses_fair_share() {
        true => queue.pick_fairly(ready.into_iter()).inspect(|turn| queue.charge_start(turn))?.job,
        false => ready.iter().min_by_key(|(urgency, _)| *urgency)?.1.0,
    };
    Some((number, queue_info_of_job(queue, number)?))
}

impl JobHandler<'_> {
    /// Offers the capacity that a job is about to get to a user at another master who has fewer slots, if there is one.
    /// Returns whether it did.
    #[inline]
    pub(super) fn yield_to_fair_share(&mut self, number: JobNumber, worker: WorkerKey, now: Time) -> bool {
        let Some(slots) = self.slots.as_deref_mut().filter(|slots| slots.has_competing_masters()) else { return false };
        let next = self.queue.class_of(number).and_then(|(class, ..)| self.queue.user_share_of(class));
        let Some((next, spare)) = next.zip(self.farm.spare_worker(worker)) else { return false };
        let healthy = if slots.policy().keep > 0 { self.farm.healthy_count() } else { 0 };
        let is_retiring = self.maintenance.is_stopping() || self.drains.has_master(&self.own.identity.server_id);
        if is_retiring || !slots.offer_for_fair_share(&spare, &next, healthy, now) {
            return false;
        }
        let worker = spare.worker.clone();
        let (jobs, needs) = slots.reserved_on(&worker);
        self.farm.reserve_slots(&worker, jobs, needs, now);
        true
    }

    /// Fills the slots that other masters offer, and preempts a guest if one of this master's jobs has waited too long
    /// for its slot.
    #[inline]
    pub(super) fn fill_borrowed_slots(&mut self, now: Time) {
        let Some(slots) = self.slots.as_deref_mut().filter(|_| !self.own.stopped) else { return };
        while let Some(offer) = slots.next_offer() {
            let job = job_for(self.queue, self.farm, slots, offer, now);
            let job = job.map(|(first, ready_queue)| {
                let chosen = self.files.prefetches.choose(self.queue, first, offer.worker(), now);
                let pythons = PythonMatcher { queue: self.queue, farm: self.farm, slots };
                (
                    if chosen == first || pythons.admits(chosen, offer.worker(), now) { chosen } else { first },
                    ready_queue,
                )
            });
            let job = job.or_else(|| take_over_for(self.queue, self.farm, slots, offer, now));
            let started = job.and_then(|(number, ready_queue)| {
                Some((number, ready_queue, self.queue.start(number, offer.worker(), now)?))
            });
            match started {
                Some((number, ready_queue, mut order)) => {
                    order.output = if self.waiters.is_watched(number) || self.readers.buffers.contains(number) {
                        Watch::Bytes
                    } else {
                        Watch::No
                    };
                    self.queue.on_placed(JobClassId::new(ready_queue.number), offer.worker(), || true);
                    self.queue.on_assigned_to_lender(number);
                    // Do not speculate on a job whose output is being streamed: what the client has already shown
                    // cannot be replaced.
                    if offer.is_isolated() && !order.output.is_wanted() {
                        self.queue.on_isolated_guest_started(number);
                    }
                    let gate = self.queue.start_gate(number);
                    let user = self.queue.options_of(number).and_then(|options| options.owner.as_deref());
                    slots.run(ready_queue, order, user, gate, now);
                }
                None => slots.decline(),
            }
        }
        if slots.needs_waiting_jobs(now) {
            let mut excluded = software::review(self.queue, self.farm, slots, now);
            let startable = self.queue.startable();
            let waiting = startable.map(|(class, count, since)| {
                let ready_queue = queue_info_of(self.queue, class);
                let is_slow = self.farm.is_slow(&ready_queue.method.service, &ready_queue.method.method);
                let avoided = |filter: WorkerFilter<'_>| {
                    slots.offered_workers().filter(|it| !filter.admits(it, true)).cloned().collect()
                };
                let mut except: Vec<_> = self.queue.worker_filter(class).map(avoided).unwrap_or_default();
                except.extend(excluded.remove(&class.index()).unwrap_or_default());
                except.extend(
                    slots.offered_workers().filter(|worker| self.queue.would_exceed_ceiling(class, worker)).cloned(),
                );
                except.extend(slots.workers_without_time(self.queue.required_time(class)).cloned());
                let can_run_locally = self.farm.could_take(None, &requirements_of(self.queue, class));
                WaitingJobs {
                    ready_queue,
                    count,
                    since,
                    is_slow,
                    can_run_locally,
                    except,
                    user: self.queue.user_share_of(class),
                }
            });
            let mut waiting = waiting.collect();
            add_takeovers(&mut waiting, self.queue, self.farm, slots, now);
            slots.set_waiting_jobs(waiting, now);
            let stopped = slots.preempt_blocking_guest(
                &|worker, guest, ready_queue| {
                    self.farm.is_worth_preempting(worker, guest, &requirements_of_queue(self.queue, ready_queue))
                },
                now,
            );
            if let Some((worker, ready_queue)) = stopped {
                let is_in_queue =
                    |number: &JobNumber| queue_info_of_job(self.queue, *number).as_ref() == Some(&ready_queue);
                if let Some(number) = self.queue.large_heads().into_iter().find(is_in_queue) {
                    self.farm.move_reservation(number, &ready_queue.needs, &worker);
                }
            }
        }
    }

    pub(super) fn on_slots(&mut self, notice: SlotNotice, now: Time) {
        let Some(slots) = self.slots.as_deref_mut() else { return };
        match notice {
            SlotNotice::Reserve { worker, jobs, needs } => self.farm.reserve_slots(&worker, jobs, needs, now),
            SlotNotice::Start { worker, order, needs, is_alone, sender } => {
                let attempt = order.attempt.clone();
                if !self.farm.start_guest(&worker, order, &needs, is_alone, sender, now) {
                    slots.guest_lost(&worker, attempt, "the slot is not free any more", AttemptLoss::Preempted, now);
                }
            }
            SlotNotice::Stop { worker, attempt, reason } => self.farm.stop_guest(&worker, &attempt, reason, now),
            SlotNotice::RaiseLimits { worker, limits } => _ = self.farm.raise_limits(&worker, &limits),
            SlotNotice::OutputAck { worker, taken } => {
                if let Some(link) = self.farm.link_of(&worker) {
                    self.outbox.send(link, mutirao_wire::Message::plain(Body::OutputTaken(Box::new(taken))));
                }
            }
            SlotNotice::Claim { lender, worker, name, attempt } => {
                let ready_queue =
                    self.queue.number(&attempt.job_id).and_then(|number| queue_info_of_job(self.queue, number));
                // Reject the lender's claim if the worker is connected here, because it then claims its attempts
                // directly.
                let may_continue = |ready_queue: &ReadyQueueInfo| {
                    slots.may_run_at(&lender, ready_queue) && self.farm.is_borrowed(&worker).is_none()
                };
                let ready_queue = ready_queue.filter(may_continue).filter(|_| self.queue.claim(&attempt, &worker, now));
                let kept = ready_queue.map(|ready_queue| (ready_queue, self.queue.report().attempt_age(&attempt, now)));
                slots.resolve_claim(&lender, (worker, &name), attempt, kept, now);
            }
            SlotNotice::Finished { worker, attempt, outcome, cause, neighbour } => {
                self.finish(&attempt, (&worker, neighbour.as_ref()), outcome, cause, now);
            }
            SlotNotice::Abandoned { worker, attempt } => self.queue.stop_waiting(&attempt, &worker, now),
            SlotNotice::Unfit { worker, attempt, cause, detail } => {
                self.on_worker_unfit(&attempt, &worker, cause, &detail, now)
            }
            SlotNotice::Changed { kind, worker, loan, detail } => {
                return self.outbox.event_about(ExtraKeys::Loan(loan), kind, Some(worker), detail);
            }
            SlotNotice::Lost { attempt, reason, loss } => {
                let others = self.alternatives_for(&attempt);
                self.queue.on_guest_lost(&attempt, loss, &reason, &others, now);
                self.bury_if_too_long(&attempt, loss, now);
            }
            SlotNotice::Output(link, output) => return self.on_output(link, &output),
            SlotNotice::Progress(progress) if is_starvation_report(&progress) => {
                self.on_starved(&progress.attempt, now)
            }
            SlotNotice::Progress(progress) => return self.record_progress(progress, true, now),
            SlotNotice::GuestEnded(guest) => return self.history.add_guest(guest, now),
            SlotNotice::InboundNeighbour { id, name, gone } => {
                self.history.record_name(&id, &name, |id| self.farm.is_borrowed(id).is_some() || slots.has_loan(id));
                return self.history.add_inbound_neighbour(id, gone.as_deref(), now);
            }
            SlotNotice::WorkerName { worker, name } => {
                let is_here = |id: &ServerId| self.farm.is_borrowed(id).is_some() || slots.has_loan(id);
                self.history.record_name(&worker, &name, is_here);
            }
        }
        self.assignments.may_assign = true;
    }
}

impl SlotSharing<'_> {
    /// Requests slots from lenders, offers free slots to borrowers, and flushes pending messages.
    #[inline]
    pub(super) fn trade_slots(&mut self, now: Time) {
        let Some(slots) = self.slots.as_deref().filter(|_| !self.own.stopped) else { return };
        let asks = slots.needs_candidates(now);
        let lends = slots.needs_spare_workers();
        if asks {
            self.ask_for_slots(now);
        }
        if lends {
            self.lend_slots(now);
        }
        if let Some(slots) = self.slots.as_deref_mut().filter(|slots| slots.needs_flush()) {
            let queue = self.queue;
            slots.flush(&|attempt| queue.number(&attempt.job_id).is_none_or(|number| queue.is_settled(number)), now);
        }
    }

    fn ask_for_slots(&mut self, now: Time) {
        let candidate = |entry: NodeEntry| {
            let is_in_service = entry.role == Some(Role::Master) && entry.status == Status::Alive;
            let server_id = entry.server_id.filter(|id| is_in_service && !self.drains.has_master(id))?;
            let is_busy = entry.load.is_some_and(|load| load.pending > 0 || load.workers == 0);
            Some(LenderCandidate { server_id, address: entry.address, is_busy })
        };
        let candidates = self.members().entries(now).into_iter().filter_map(candidate).collect();
        if let Some(slots) = self.slots.as_deref_mut() {
            slots.ask_candidates(candidates, now);
        }
    }

    fn lend_slots(&mut self, now: Time) {
        let is_retiring = self.availability().is_retiring();
        let Some(slots) = self.slots.as_deref_mut() else { return };
        self.farm.reindex_dirty();
        slots.set_unlendable(self.farm.why_none_lendable(), self.farm.lacks_cores());
        let has = |needs: &Needs| {
            self.farm.software_mismatches(needs).keys().take(3).cloned().reduce(|all, one| format!("{all}, or {one}"))
        };
        slots.check_wants(&|needs| self.farm.why_unmet(needs), &has, &|worker, SlotRequest { method, needs, .. }| {
            worker.is_none_or(|worker| self.farm.why_not_lendable(worker).is_none())
                && self.farm.could_take(
                    worker,
                    &JobRequirements {
                        service: &method.service,
                        method: &method.method,
                        needs,
                        is_local: true,
                        time: Default::default(),
                        filter: None,
                        estimates: None,
                        user: None,
                    },
                )
        });
        slots.check_worker_policies(&|want, test| self.farm.any_lendable_for(want, test));
        let has_free_slot = |method: &QualifiedMethod| self.farm.pick(&method.service, &method.method).is_some();
        let may_offer = !is_retiring && self.farm.available_variants() > 0 && slots.wanted_methods().any(has_free_slot);
        let spares = if may_offer { self.farm.spare_workers() } else { Vec::new() };
        let healthy = if slots.policy().keep > 0 { self.farm.healthy_count() } else { 0 };
        let is_member = |id: &ServerId| self.group.as_deref().is_some_and(|group| group.has_member(id));
        slots.lend(&spares, (healthy, self.farm.has_whole_only_workers()), &is_member, now);
    }

    /// Handles a message about slots.
    pub(super) fn on_slot_message(&mut self, reply: &Reply, message: SlotMessage, now: Time) {
        let link = reply.link;
        let known = match &message {
            SlotMessage::Hello(hello) => self.known_peer_info(link, &hello.server_id),
            _ => None,
        };
        let is_unknown = matches!(&message, SlotMessage::Hello(hello) if !self.members().is_known(&hello.server_id));
        let Some(slots) = self.slots.as_deref_mut().filter(|_| !self.own.stopped) else {
            if self.own.stopped || link.is_outbound() {
                return self.outbox.skip_answer(reply);
            }
            let none = || ErrorAnswer::new(TASK, ErrorCode::NotAMaster, "this node lends and borrows no slots");
            return self.outbox.reply_error(reply, not_a_master(self.worker.as_deref(), TASK).unwrap_or_else(none));
        };
        self.outbox.skip_answer(reply);
        match (message, known) {
            _ if is_unknown && slots.is_outbound_to_member(link) => {
                slots.on_error(link, "a master of another cluster has its address".to_owned(), now)
            }
            (SlotMessage::Hello(hello), Some(known)) => slots.on_hello(link, hello, known, now),
            (message, _) => slots.on_message(link, message, now),
        }
    }

    /// Handles an error from the partner on a slot-lending link.
    pub(super) fn on_slots_error(&mut self, link: LinkId, error: &ErrorAnswer, now: Time) {
        let reason = format!("it answers {}: {}", quote(error.code.as_str(), 40), quote(&error.detail, MAX_QUOTE));
        if let Some(slots) = self.slots.as_mut() {
            slots.on_error(link, reason.clone(), now);
        }
    }

    fn known_peer_info(&self, link: LinkId, id: &ServerId) -> Option<KnownPeerInfo> {
        let remote = self.outbox.links.get(link)?.remote;
        let from = remote.ip().to_canonical();
        let address = self.directory().address_if_on_host(id, from);
        let is_unauthenticated = !from.is_loopback() && !self.own.protected;
        Some(KnownPeerInfo { host: Address::of(remote).host, address, is_unauthenticated })
    }
}

/// Why this master offers none of a worker's slots although its lending policy allows guests.
pub(super) fn why_not_offered(slots: &SlotLoans, farm: &Farm, worker: &ServerId, now: Time) -> Option<String> {
    if farm.lend_slot_limit(worker) == Some(0) {
        return Some("its owner lends no slots (--lend-slots 0)".to_owned());
    }
    let busy = if slots.has_sandboxed_borrower() { farm.why_no_core(worker) } else { None };
    slots.why_paused(worker, now).or(busy.map(str::to_owned))
}

/// The ids and names of the other masters that advertise this service in their heartbeats.
pub(super) fn masters_offering(
    registry: &mutirao_peers::registry::Registry,
    service: &ServiceName,
) -> Vec<(ServerId, String)> {
    let offers = |it: &mutirao_wire::Presence| {
        let is_built_in = service.as_str() == "system" && it.load.workers > 0;
        is_built_in || it.services.iter().any(|offer| offer.name == *service)
    };
    let masters = registry.masters().into_iter().map(|master| master.presence);
    masters.filter(|it| offers(it)).map(|it| (it.server_id.clone(), it.name.clone())).collect()
}
