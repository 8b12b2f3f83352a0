//! Connects the slot-lending state machine to the queue, the farm and other masters.
//!
//! Once the scheduler has placed the waiting jobs, any local slots that are still free are offered to other masters.

use mutirao_farm::farm::Farm;
use mutirao_loans::slots::{KnownPeerInfo, LenderCandidate, ReadyQueueInfo, SlotLoans, SlotNotice};
use mutirao_peers::registry::Registry;
use mutirao_queue::queue::{JobClassId, Queue};
use mutirao_scheduler::{JobRequirements, queue_info_of, software_mismatches, why_unmet};
use mutirao_state_machine::LinkId;
use mutirao_state_machine::attempts::AttemptLoss;
use mutirao_state_machine::links::Reply;
use mutirao_wire::guests::is_starvation_report;
use mutirao_wire::slots::{QualifiedMethod, SlotMessage, rerun_reason_in};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Body, ErrorAnswer, ErrorCode, MAX_QUOTE, Needs, NodeEntry, Role, ServerId, ServiceName, Status, quote,
};

use super::subjects::{JobHandler, SlotSharing};
use super::worker_side::not_a_master;

use mutirao_farm::farm::SuccessorOrigin;
use mutirao_wire::series::{SeriesStep, SlotReport};

const TASK: &str = "SLOTS";

impl JobHandler<'_> {
    pub(super) fn on_slots(&mut self, notice: SlotNotice, now: Time) {
        let Some(slots) = self.slots.as_deref_mut() else { return };
        match notice {
            SlotNotice::Reserve { worker, jobs, needs } => self.farm.reserve_slots(&worker, jobs, needs, now),
            SlotNotice::Start { worker, order, needs, is_alone, sender } => {
                let attempt = order.attempt.clone();
                if !self.farm.start_guest(&worker, order, &needs, is_alone, sender, now) {
                    slots.guest_lost(
                        &worker,
                        attempt,
                        "the offered slot was taken before the job could start",
                        AttemptLoss::Preempted,
                        now,
                    );
                }
            }
            SlotNotice::Successor { worker, order, needs, series, sender } => {
                let attempt = order.attempt.clone();
                let is_allowed = self.scheduler.matcher(self.queue, self.farm).may_lend_again(&worker);
                if !(is_allowed
                    && self.farm.send_successor(&worker, (order, &needs), series, SuccessorOrigin::Guest(sender)))
                {
                    slots.on_guest_report(&worker, &attempt, SlotReport::Returned, now);
                }
            }
            SlotNotice::SeriesStep { worker, attempt, step, series } => {
                if step == SeriesStep::Recall || self.scheduler.matcher(self.queue, self.farm).may_lend_again(&worker) {
                    self.farm.send_series_step(&worker, &attempt, step, series);
                }
            }
            SlotNotice::SlotReport { worker, attempt, report } => {
                self.scheduler.on_slot_report(self.queue, &worker, &attempt, report, now)
            }
            SlotNotice::Stop { worker, attempt, reason } => self.farm.stop_guest(&worker, &attempt, reason, now),
            SlotNotice::RaiseLimits { worker, limits } => {
                _ = self.farm.raise_limits(&worker, &limits, |it| self.scheduler.lendable(it))
            }
            SlotNotice::OutputAck { worker, taken } => {
                if let Some(link) = self.farm.link_of(&worker) {
                    self.outbox.send(link, mutirao_wire::Message::plain(Body::OutputTaken(Box::new(taken))));
                }
            }
            SlotNotice::Claim { lender, worker, name, attempt } => {
                let job = self.queue.number(&attempt.job_id).and_then(|number| self.queue.job(number));
                let ready_queue = job.map(|job| queue_info_of(self.queue, job.class()));
                // The lender reports that this attempt is still running on its slot. Reject the report if the worker is
                // now connected to this master, because the worker then reports its attempts itself.
                let may_continue = |ready_queue: &ReadyQueueInfo| {
                    slots.may_run_at(&lender, ready_queue) && self.farm.is_borrowed(&worker).is_none()
                };
                let ready_queue = ready_queue.filter(may_continue).filter(|_| self.queue.claim(&attempt, &worker, now));
                let kept = ready_queue.map(|ready_queue| (ready_queue, self.queue.report().attempt_age(&attempt, now)));
                slots.resolve_claim(&lender, (worker, &name), attempt, kept, now);
            }
            SlotNotice::Finished { worker, attempt, outcome, neighbour } => {
                self.finish(&attempt, (&worker, neighbour.as_ref()), outcome, now);
            }
            SlotNotice::Abandoned { worker, attempt } => self.queue.stop_waiting(&attempt, &worker, now),
            SlotNotice::Unfit { worker, attempt, cause, detail } => {
                self.on_worker_unfit(&attempt, &worker, cause, &detail, now)
            }
            SlotNotice::Changed { kind, worker, loan, detail, facts } => {
                return self.outbox.loan_event(loan, kind, Some(worker), facts.with_text(detail));
            }
            SlotNotice::Lost { attempt, reason, loss } => {
                let others = self.alternatives_for(&attempt);
                self.scheduler.on_guest_lost(self.queue, &attempt, loss, &reason, &others, now);
                self.bury_if_too_long(&attempt, loss, now);
            }
            SlotNotice::Output(link, output) => return self.on_output(link, &output),
            SlotNotice::Progress(progress) if is_starvation_report(&progress) => {
                self.on_starved(&progress.attempt, now)
            }
            SlotNotice::Progress(progress) => {
                let denied = rerun_reason_in(&progress.result).map(|why| (progress.attempt.clone(), why));
                self.record_progress(progress, true, now);
                let Some((attempt, why)) = denied else { return };
                self.on_guest_denied(&attempt, &why, now);
            }
            SlotNotice::GuestEnded(guest) => {
                if !guest.is_unconfirmed {
                    self.history.usage.charge_guest(&guest.view, &guest.neighbour, guest.gpus, now);
                }
                return self.history.add_guest(guest.view, now);
            }
            SlotNotice::InboundNeighbour { id, name, gone } => {
                self.history.record_name(&id, &name, |id| self.farm.is_borrowed(id).is_some() || slots.has_loan(id));
                return self.history.add_inbound_neighbour(id, gone.as_deref(), now);
            }
            SlotNotice::WorkerName { worker, name } => {
                let is_here = |id: &ServerId| self.farm.is_borrowed(id).is_some() || slots.has_loan(id);
                self.history.record_name(&worker, &name, is_here);
                self.history.record_lender(&worker, slots.neighbour_of(&worker).as_deref());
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
            software_mismatches(self.farm, needs).keys().take(3).cloned().reduce(|all, one| format!("{all}, or {one}"))
        };
        let matcher = self.scheduler.matcher(self.queue, self.farm);
        slots.check_wants(&|needs| why_unmet(self.farm, needs), &has, &|worker, request| {
            worker.is_none_or(|worker| self.farm.why_not_lendable(worker).is_none())
                && matcher.could_take(worker, &JobRequirements::of_guest(request))
        });
        slots.check_worker_policies(&|want, test| self.farm.any_lendable_for(want, test));
        let has_free_slot = |method: &QualifiedMethod| self.farm.pick(&method.service, &method.method).is_some();
        let may_offer = !is_retiring && self.farm.available_variants() > 0 && slots.wanted_methods().any(has_free_slot);
        let spares = if may_offer { self.farm.spare_workers(|it| self.scheduler.lendable(it)) } else { Vec::new() };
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
            let none = || ErrorAnswer::new(TASK, ErrorCode::NotAMaster, "this node does not lend or borrow slots");
            return self.outbox.reply_error(reply, not_a_master(self.worker.as_deref(), TASK).unwrap_or_else(none));
        };
        self.outbox.skip_answer(reply);
        match (message, known) {
            _ if is_unknown && slots.is_outbound_to_member(link) => {
                slots.on_error(link, "the address now belongs to a master of another cluster".to_owned(), now)
            }
            (SlotMessage::Hello(hello), Some(known)) => slots.on_hello(link, hello, known, now),
            (message, _) => slots.on_message(link, message, now),
        }
    }

    /// Handles an error from the partner on a slot-lending link.
    pub(super) fn on_slots_error(&mut self, link: LinkId, error: &ErrorAnswer, now: Time) {
        let reason = format!(
            "the other master answered with the error {}: {}",
            quote(error.code.as_str(), 40),
            quote(&error.detail, MAX_QUOTE)
        );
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
pub(super) fn masters_offering(registry: &Registry, service: &ServiceName) -> Vec<(ServerId, String)> {
    let offers = |it: &mutirao_wire::Presence| {
        let is_built_in = service.as_str() == "system" && it.load.workers > 0;
        is_built_in || it.services.iter().any(|offer| offer.name == *service)
    };
    let masters = registry.masters().into_iter().map(|master| master.presence);
    masters.filter(|it| offers(it)).map(|it| (it.server_id.clone(), it.name.clone())).collect()
}

/// Whether another master might lend a worker or a slot for the jobs of a class.
pub(super) fn has_lender_for(queue: &Queue, class: JobClassId, slots: Option<&SlotLoans>, registry: &Registry) -> bool {
    slots.is_some_and(|slots| {
        slots.has_lender_for(&queue_info_of(queue, class))
            || !masters_offering(registry, queue.classes().service(class)).is_empty()
    })
}
