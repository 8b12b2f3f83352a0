//! The lender side of slot lending: tracks *guests*, which are other masters' attempts running on local workers.
//!
//! Each RUN ends in exactly one ENDED, unless the borrower stops it or disappears. An ENDED is kept until the borrower
//! has persisted it. The module `offers` decides who gets a free slot, and `outcomes` classifies workers' results.

mod fair_share;
mod offers;
mod outages;
mod outcomes;
mod restart;
mod successors;
mod views;
mod worker_policy;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mutirao_state_machine::attempts::AttemptLoss;
use mutirao_state_machine::grace_policy::GracePolicy;
use mutirao_state_machine::worker_timing::lost_after;
use mutirao_state_machine::{LinkId, Outcome};
use mutirao_wire::cause::Cause;
use mutirao_wire::facts::Facts;
use mutirao_wire::files::{attempt_of, is_fetching};
use mutirao_wire::guests::{GuestView, is_starvation_report, is_usage_report};
use mutirao_wire::series::SlotReport;
use mutirao_wire::slots::{
    CIRCLE_METHOD, GuestEnded, GuestOutcome, LoanSide, MAX_SLOT_REQUESTS, QualifiedMethod, RAN_SANDBOXED, RECALLED,
    SlotMessage, SlotRefusal, SlotRequest, UnusedSlots,
};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::traffic::TransferProgress;
use mutirao_wire::{Attempt, EventKind, JobOrder, JobOutput, Needs, OutputTaken, ServerId, ServiceName};
pub use offers::SpareWorker;
pub use views::GuestRun;
pub use worker_policy::GuestOrigin;

use super::links::SlotPartner;
use super::{FileRoute, ReadyQueueInfo, SlotLoans, SlotNotice};
use mutirao_state_machine::unacked_output::UnackedOutput;

/// How long after a guest is stopped its result may still arrive.
const LATE_RESULT_WINDOW: Duration = Duration::from_secs(30);

/// A borrower with this many unacknowledged results gets no more offers.
const MAX_UNCONFIRMED: usize = 4096;

/// Identifies a guest by attempt and worker. The attempt alone is not unique, because two masters with replicas of a
/// job can both use it.
type GuestKey = (Attempt, ServerId);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct GuestAttempt {
    borrower: ServerId,
    is_command: bool,
    started_at: Time,
    timeout: Duration,
    needs: Needs,
    /// Whether the job is waiting for its files. That time does not count as lent slot time.
    is_fetching: bool,
    /// How long the guest had already run when this master restarted.
    prior_runtime: Duration,
    /// When the guest is abandoned, if its worker is unresponsive or has not reconnected since this master restarted.
    awaited_until: Option<Time>,
    /// The kind of loss to report at `awaited_until`, if the worker is unresponsive.
    loss: Option<AttemptLoss>,
    /// For a neighbour's job, the entry that shows it to this master's users. The run time stored in it covers only the
    /// time before `started_at`.
    view: Option<Box<GuestView>>,
    /// For a neighbour's job, the name under which its usage is counted.
    neighbour: Option<String>,
}

/// One borrower's offers and running jobs on one worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct WorkerShare {
    worker_name: String,
    offered: u32,
    /// The resource needs for which slots were offered, one entry per offer. Offers without special needs have no
    /// entry.
    offered_for: Vec<Needs>,
    running: u32,
}

impl WorkerShare {
    /// How many offers there are for these needs.
    fn offers(&self, needs: &Needs) -> u32 {
        let count = self.offered_for.iter().filter(|it| needs.is_plain() || *it == needs).count() as u32;
        if needs.is_plain() { self.offered - count } else { count }
    }
}

/// A master that borrows from this one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct BorrowerState {
    partner: SlotPartner,
    link: Option<LinkId>,
    /// When the borrower's guests are stopped. `Some` while it is disconnected.
    give_up_at: Option<Time>,
    grace_policy: GracePolicy,
    wants: Vec<SlotRequest>,
    shares: BTreeMap<ServerId, WorkerShare>,
    /// The total of `offered` over all `shares`. `running` is summed likewise.
    offered: u32,
    running: u32,
    /// The additional slots taken by the borrower's multi-slot offers and guests. `offered` and `running` count each of
    /// them only once.
    extra_slots: u32,
    /// The number of slots offered so far for each requested set of needs, so that the sets take turns.
    slots_by_needs: BTreeMap<Needs, u64>,
    /// Requested needs that no local worker could meet.
    unmet: Vec<(Needs, (Cause, String), Option<String>)>,
    /// The `python3` version last sent to the borrower for each worker.
    sent_pythons: BTreeMap<ServerId, String>,
    /// Whether the borrower has commands that local workers could run but cannot sandbox.
    lacks_sandbox: bool,
    /// Requests that local workers could serve, but that their machines' lending policies forbid.
    policy_refusals: Vec<SlotRefusal>,
    /// When the offers are withdrawn unless the borrower sends a message.
    offers_expire_at: Time,
    /// Whether the borrower has let offers expire. It gets no more until it sends a message.
    is_unresponsive: bool,
    /// Whether the lending settings currently give the borrower no slots at all.
    is_refused: bool,
    /// The results that the borrower has not acknowledged, each with its worker's name.
    results: VecDeque<(GuestEnded, String)>,
    /// How many of `results` were sent on the current link.
    sent: usize,
    /// The number of results acknowledged on the current link.
    confirmed: u64,
    unacked_output: UnackedOutput,
    /// The value of the round-robin counter when the borrower last got a slot.
    last_turn: u64,
    /// Whether the borrower has run a guest since it last held no slots. If so, its cooldown starts when it returns its
    /// last slot.
    has_run: bool,
    cooldown_until: Time,
    /// The status last sent on the current link: whether some workers can only be lent whole (`WHOLE`), and the reasons
    /// for refusing slots (`REFUSAL`).
    sent_status: Option<(bool, Vec<SlotRefusal>)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct SlotLender {
    borrowers: BTreeMap<ServerId, BorrowerState>,
    guests: BTreeMap<GuestKey, GuestAttempt>,
    successors: BTreeMap<GuestKey, successors::WaitingGuest>,
    series_numbers: successors::SeriesNumbers,
    /// The number of local workers that accept jobs, if `keep` is set.
    healthy_workers: usize,
    /// Recently stopped guests, whose results may still arrive, each with the time until which it is remembered.
    stopped: BTreeMap<GuestKey, Time>,
    /// When to prune `stopped`.
    prune_at: Option<Time>,
    /// The number of offered slots on each worker, summed over all borrowers.
    reserved: BTreeMap<ServerId, u32>,
    /// Capacity that other guests may not use, so that a borrower's large job will eventually fit. Oldest reservation
    /// first.
    holds: Vec<offers::CapacityHold>,
    /// Set when a slot may have become free or a borrower may want more, so that new offers are considered.
    pub(super) may_lend: bool,
    /// Workers whose loans an operator has ended, each with the time at which its guests are stopped.
    pub(super) released: BTreeMap<ServerId, Time>,
    /// Workers whose loans an operator has ended, each with the time at which it may be lent again. Without this pause,
    /// a stopped job would restart on the same worker.
    pub(super) paused: BTreeMap<ServerId, Time>,
    /// The reason why no worker accepts guests, if every machine's lending policy forbids it.
    unlendable_reason: Option<String>,
    /// Whether the machine owners' own programs leave no core free on any worker.
    lacks_cores: bool,
    /// When the next cooldown ends.
    next_cooldown_end: Option<Time>,
    turns: u64,
    is_lab: bool,
    lost_guests: BTreeMap<GuestKey, outages::LostGuest>,
    /// The earliest deadline of a guest whose worker is missing.
    awaited_until: Option<Time>,
}

/// Subtracts one job from the matching slot request.
pub(super) fn decrement_want(wants: &mut Vec<SlotRequest>, method: &QualifiedMethod, needs: &Needs) {
    if let Some(at) = wants.iter().position(|want| want.method == *method && want.needs == *needs) {
        wants[at].count = wants[at].count.saturating_sub(1);
        if wants[at].count == 0 {
            wants.remove(at);
        }
    }
}

impl SlotLender {
    pub(super) fn link_of(&self, borrower: &ServerId) -> Option<LinkId> {
        self.borrowers.get(borrower)?.link
    }

    fn guest_or_successor(&self, key: &GuestKey) -> Option<&GuestAttempt> {
        self.guests.get(key).or_else(|| self.successors.get(key).map(|waiting| &waiting.guest))
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        let borrowers =
            self.borrowers.values().flat_map(|it| [it.give_up_at, (it.offered > 0).then_some(it.offers_expire_at)]);
        borrowers
            .chain([self.prune_at, self.next_cooldown_end, self.awaited_until])
            .flatten()
            .chain(self.released.values().chain(self.paused.values()).copied())
            .min()
    }

    pub(super) fn compensate_for_suspend(&mut self, lost: Duration) {
        for borrower in self.borrowers.values_mut() {
            borrower.give_up_at = borrower.give_up_at.map(|due| due + lost);
            borrower.offers_expire_at = borrower.offers_expire_at + lost;
        }
    }

    /// Panics if the state is inconsistent. `table_slots` is the number of lent slots according to the loan table.
    pub(super) fn check_invariants(&self, table_slots: usize) {
        assert_eq!(self.guests.values().map(|guest| guest.needs.slots() as usize).sum::<usize>(), table_slots);
        assert_eq!(self.borrowers.values().map(|it| it.running as usize).sum::<usize>(), self.guests.len());
        assert_eq!(self.borrowers.values().map(|it| it.offered).sum::<u32>(), self.reserved.values().sum::<u32>());
        for borrower in self.borrowers.values() {
            assert_eq!(borrower.link.is_none(), borrower.give_up_at.is_some(), "{borrower:?}");
            assert_eq!(borrower.shares.values().map(|share| share.offered).sum::<u32>(), borrower.offered);
            assert_eq!(borrower.shares.values().map(|share| share.running).sum::<u32>(), borrower.running);
            assert!(borrower.link.is_some() || borrower.offered == 0, "offers end with their link");
        }
    }
}

impl SlotLoans {
    /// Registers a borrower's new link, and sends it the attempts and output that this master holds for it.
    pub(super) fn on_borrower_connected(&mut self, link: LinkId, partner: SlotPartner, now: Time) {
        let id = partner.id.clone();
        let borrower =
            self.lending.borrowers.entry(id.clone()).or_insert_with(|| BorrowerState::new(partner.clone(), now));
        borrower.partner = partner;
        borrower.link = Some(link);
        borrower.give_up_at = None;
        borrower.grace_policy = self.grace_policy;
        let guests = self.lending.guests.iter().filter(|(_, guest)| guest.borrower == id);
        let running = guests.map(|((attempt, worker), _)| (attempt, worker, &borrower.shares[worker].worker_name));
        // In a lab, do not list attempts that ended without a result. The borrower may already be rerunning the job,
        // and would stop that rerun on seeing the original attempt listed.
        let is_listed =
            |ending| self.grace_policy == GracePolicy::Strict || matches!(ending, GuestOutcome::Ok | GuestOutcome::Nok);
        let ended = borrower.results.iter().filter(|(ended, _)| is_listed(ended.ending));
        let ended = ended.map(|(ended, name)| (&ended.attempt, &ended.worker, name));
        for (attempt, worker, name) in running.chain(ended) {
            let hold = SlotMessage::Hold { worker: worker.clone(), name: name.clone(), attempt: attempt.clone() };
            self.links.send(link, hold, now);
        }
        for output in borrower.unacked_output.all() {
            self.links.send(link, SlotMessage::Output(output), now);
        }
        self.lending.may_lend = true;
    }

    pub(super) fn on_borrower_disconnected(&mut self, link: LinkId, id: &ServerId, now: Time) {
        if self.lending.link_of(id) != Some(link) {
            return;
        }
        self.withdraw_offers(id);
        self.stop_successors_of(id, now);
        let borrower = self.lending.borrowers.get_mut(id).expect("it has a link");
        // Use the borrower's timeout, so that its guests are stopped no later than it abandons them. For a neighbour,
        // cap it at this master's own timeout, because the link may have closed when the neighbour's token was revoked.
        let SlotPartner { timeout, grant, .. } = &borrower.partner;
        let timeout = if grant.is_some() { self.links.hello.timeout.min(*timeout) } else { *timeout };
        let gives_up = now + lost_after(timeout);
        let has_nothing = borrower.running == 0 && borrower.results.is_empty();
        borrower.give_up_at = Some(if has_nothing { borrower.cooldown_until.max(now) } else { gives_up });
        borrower.link = None;
        borrower.wants.clear();
        borrower.sent = 0;
        borrower.confirmed = 0;
        borrower.sent_status = None;
        borrower.sent_pythons.clear();
        if has_nothing && borrower.cooldown_until <= now {
            self.lending.borrowers.remove(id);
        }
        self.wait_for_borrower(id, now);
    }

    /// Handles a message from a borrower. Returns false if the message violates the protocol.
    pub(super) fn on_borrower_message(&mut self, id: &ServerId, message: SlotMessage, now: Time) -> bool {
        let Some(borrower) = self.lending.borrowers.get_mut(id) else { return false };
        borrower.is_unresponsive = false;
        borrower.offers_expire_at = now + offers::OFFER_TIMEOUT;
        self.lending.may_lend = true;
        match message {
            SlotMessage::Want { mut wants, unused, received } => {
                wants.retain(|want| want.count > 0);
                wants.truncate(MAX_SLOT_REQUESTS);
                // A newly requested set of needs starts at the lowest existing count. Starting at zero, it would get
                // every slot until it had caught up with the others.
                borrower.slots_by_needs.retain(|needs, _| wants.iter().any(|want| want.needs == *needs));
                let least = borrower.slots_by_needs.values().copied().min().unwrap_or(0);
                for want in wants.iter() {
                    _ = borrower.slots_by_needs.entry(want.needs.clone()).or_insert(least);
                }
                borrower.wants = wants;
                borrower.confirm(received);
                for UnusedSlots { worker, count, needs } in unused.iter() {
                    self.unreserve(id, worker, *count, needs);
                }
            }
            SlotMessage::Run { worker, received, is_alone, needs, user, series, order } => {
                borrower.confirm(received);
                if borrower.results.len() > 2 * MAX_UNCONFIRMED {
                    return false;
                }
                // A neighbour's user names do not refer to this lab's users.
                let lab_user = if borrower.partner.grant.is_none() { user.clone() } else { None };
                let named = user.map(|user| ((order.attempt.clone(), worker.clone()), user));
                self.start_guest(id, worker, (order, lab_user), needs, (is_alone, series), now);
                if let Some((key, user)) = named {
                    self.set_guest_user(id, &key, &user);
                }
            }
            SlotMessage::Series { worker, attempt, series, step } => {
                self.on_series_step(id, (attempt, worker), step, series)
            }
            SlotMessage::Stop { worker, attempt, reason } => {
                let key = (attempt, worker);
                if self.lending.guest_or_successor(&key).is_some_and(|guest| guest.borrower == *id) {
                    self.stop_guest(key, reason, now);
                }
            }
            SlotMessage::Taken(taken) => self.forward_output_ack(id, taken),
            SlotMessage::Raise(limits) => {
                for worker in borrower.shares.keys() {
                    let guest = self.lending.guests.get_mut(&(limits.attempt.clone(), worker.clone()));
                    if let Some(guest) = guest.filter(|guest| guest.borrower == *id) {
                        guest.timeout = limits.timeout.saturating_sub(guest.prior_runtime);
                        self.links
                            .out
                            .notice(SlotNotice::RaiseLimits { worker: worker.clone(), limits: limits.clone() });
                    }
                }
            }
            _ => return false,
        }
        true
    }

    fn forward_output_ack(&mut self, id: &ServerId, taken: OutputTaken) {
        let Some(borrower) = self.lending.borrowers.get_mut(id) else { return };
        borrower.unacked_output.acknowledge(&taken);
        let runs_attempt = |worker: &&ServerId| {
            let guest = self.lending.guests.get(&(taken.attempt.clone(), (*worker).clone()));
            guest.is_some_and(|guest| guest.borrower == *id)
        };
        if let Some(worker) = borrower.shares.keys().find(runs_attempt).cloned() {
            self.links.out.notice(SlotNotice::OutputAck { worker, taken });
        }
    }

    /// Starts a guest on a slot that was offered to its borrower, or sends it ahead in its `series`, or returns the job
    /// to the borrower.
    fn start_guest(
        &mut self,
        id: &ServerId,
        worker: ServerId,
        (mut order, lab_user): (JobOrder, Option<String>),
        needs: Needs,
        (is_alone, series): (bool, Option<u64>),
        now: Time,
    ) {
        if series.is_some() && !self.keeps_slots(id, &worker) {
            return self.send_slot_report(id, order.attempt, SlotReport::Returned, now);
        }
        let borrower = self.lending.borrowers.get_mut(id).expect("it has just spoken");
        if let Some(files) = &mut order.files {
            std::sync::Arc::make_mut(files).scope = Some(id.clone());
        }
        let method = QualifiedMethod { service: order.service.clone(), method: order.method.clone() };
        let circle = borrower.partner.circle().map(str::to_owned);
        if let Some(sandboxed_method) = borrower.sandboxed_method(&method) {
            // Only the worker knows for certain whether it trusts a circle. So send a job from a circle member with
            // `CIRCLE_METHOD`, which lets the worker choose the sandbox permissions.
            order.method = if circle.is_some() {
                ServiceName::new(CIRCLE_METHOD).expect("a name of letters")
            } else {
                sandboxed_method
            };
        }
        let offers_used = u32::from(series.is_none());
        if series.is_none() {
            decrement_want(&mut borrower.wants, &method, &needs);
        }
        let share = borrower.shares.get(&worker).filter(|share| share.offers(&needs) >= offers_used);
        let name = share.map_or(worker.short(), |share| &share.worker_name).to_owned();
        let key = (order.attempt.clone(), worker.clone());
        // If a guest had one of this master's job ids, its result could be mistaken for that of the local job.
        let own_prefix = format!("{}-", self.links.hello.server_id.short());
        let refusal = if share.is_none() {
            Some((GuestOutcome::Returned, "the slot is not offered any more"))
        } else if self.lending.guests.contains_key(&key)
            || self.lending.successors.contains_key(&key)
            || order.attempt.job_id.as_str().starts_with(&own_prefix)
        {
            Some((GuestOutcome::Unfit, "the lender has a job with the same id"))
        } else if order.call || !borrower.may_run(&method, &self.links.hello) {
            Some((GuestOutcome::Unfit, "the lender does not allow this job"))
        } else if order.files.as_ref().is_some_and(|files| attempt_of(&files.folder).as_ref() != Some(&order.attempt)) {
            Some((GuestOutcome::Unfit, "the folder for the job's outputs belongs to another attempt"))
        } else {
            (!order.has_room_for_lenders_token()).then_some((
                GuestOutcome::Unfit,
                "the job's parameters leave no room for its file instructions; make them smaller",
            ))
        };
        if let Some((ending, why)) = refusal {
            borrower.results.push_back((outcomes::without_result(key, ending, Cause::HandedBack, why), name));
            return self.unreserve(id, &worker, offers_used, &needs);
        }
        let guest = GuestAttempt {
            borrower: id.clone(),
            is_command: method.service.as_str() == "shell",
            started_at: now,
            timeout: order.timeout,
            needs: needs.clone(),
            is_fetching: false,
            prior_runtime: Duration::ZERO,
            awaited_until: None,
            loss: None,
            neighbour: borrower.partner.neighbour_name().map(str::to_owned),
            view: views::new_guest_view(&borrower.partner, (&worker, &name), &order, &method, needs.slots()),
        };
        let sender = GuestOrigin { user: lab_user, circle };
        if let Some(series) = series.map(|series| self.lending.series_numbers.of(id, series, &needs)) {
            let waiting = successors::WaitingGuest { guest, worker_name: name, is_recalled: false };
            self.lending.successors.insert(key, waiting);
            return self.links.out.notice(SlotNotice::Successor { worker, order, needs, series, sender });
        }
        self.add_guest(key, guest, name, now);
        self.unreserve(id, &worker, 1, &needs);
        self.links.out.notice(SlotNotice::Start { worker, order, needs, is_alone, sender });
    }

    fn add_guest(&mut self, key: GuestKey, guest: GuestAttempt, worker_name: String, now: Time) {
        let borrower = self.lending.borrowers.get_mut(&guest.borrower).expect("only a known borrower has guests");
        let slots = guest.needs.slots();
        let partner = (&guest.borrower, borrower.partner.name.as_str());
        self.loan_table.begin(LoanSide::Lender, partner, (&key.1, &worker_name), slots, &mut self.links.out, now);
        let share = borrower.shares.entry(key.1.clone()).or_default();
        share.worker_name = worker_name;
        share.running += 1;
        borrower.running += 1;
        borrower.has_run = true;
        borrower.extra_slots += slots - 1;
        self.lending.stopped.remove(&key);
        self.lending.guests.insert(key, guest);
    }

    /// The file transfer routes to all connected borrowers.
    pub fn routes_to_borrowers(&self) -> impl Iterator<Item = FileRoute<'_>> {
        let borrowers = self.lending.borrowers.values();
        borrowers.filter_map(|it| Some(self.links.file_route(it.link?, &it.partner, it.running as usize)))
    }

    /// Whether an attempt of this borrower runs on any local worker.
    pub fn is_guest_of(&self, borrower: &ServerId, attempt: &Attempt) -> bool {
        self.worker_of_guest(borrower, attempt).is_some()
    }

    /// The local worker that runs an attempt of this borrower.
    pub fn worker_of_guest(&self, borrower: &ServerId, attempt: &Attempt) -> Option<&ServerId> {
        let known = self.lending.borrowers.get(borrower)?;
        let guest_on = |worker: &ServerId| self.lending.guest_or_successor(&(attempt.clone(), worker.clone()));
        known.shares.keys().find(|worker| guest_on(worker).is_some_and(|guest| guest.borrower == *borrower))
    }

    /// Whether any guests are running or were recently stopped, so that a worker's result might belong to one.
    #[inline]
    pub fn has_guests(&self) -> bool {
        !self.lending.guests.is_empty() || !self.lending.stopped.is_empty()
    }

    /// Whether an attempt on a local worker is a guest, or was one a moment ago.
    pub fn is_guest(&self, worker: &ServerId, attempt: &Attempt) -> bool {
        let key = (attempt.clone(), worker.clone());
        self.lending.guest_or_successor(&key).is_some() || self.lending.stopped.contains_key(&key)
    }

    /// Handles a worker's report that a guest has finished.
    pub fn guest_ended(&mut self, worker: &ServerId, attempt: Attempt, outcome: Outcome, now: Time) {
        let cause = outcome.cause();
        let key = (attempt, worker.clone());
        let Some(guest) = self.lending.guests.get(&key) else { return };
        let cannot_have_timed_out = now.since(guest.started_at) < guest.timeout;
        let mut ended = outcomes::from_outcome(key.clone(), outcome, guest.is_command, cannot_have_timed_out);
        let is_sandboxed =
            || self.lending.borrowers[&guest.borrower].partner.grant.as_ref().is_some_and(|it| it.sandboxed);
        if ended.ending == GuestOutcome::Nok && guest.is_command && is_sandboxed() {
            ended.detail.get_or_insert_default().push_str(RAN_SANDBOXED);
            if !matches!(cause, Cause::SetupFailed | Cause::Raised | Cause::OutOfMemory) {
                ended.cause = Some(Cause::Sandboxed);
            }
        }
        self.end_guest(&key, Some(ended), now);
    }

    /// Handles a guest that ended without a result.
    pub fn guest_lost(&mut self, worker: &ServerId, attempt: Attempt, reason: &str, loss: AttemptLoss, now: Time) {
        let key = (attempt, worker.clone());
        let ending = if matches!(loss, AttemptLoss::WorkerDiedShared | AttemptLoss::WorkerDiedAlone) {
            GuestOutcome::Lost
        } else {
            GuestOutcome::Returned
        };
        let mut ended = outcomes::without_result(key.clone(), ending, Cause::Other, reason);
        ended.retry = loss == AttemptLoss::WorkerDiedShared;
        self.end_guest(&key, Some(ended), now);
    }

    /// Forwards a local worker's output to the borrower. Returns whether the output belongs to a guest.
    pub fn forward_guest_output(&mut self, worker: &ServerId, output: &JobOutput, now: Time) -> bool {
        let key = (Attempt { job_id: output.job_id.clone(), attempt: output.attempt }, worker.clone());
        let Some(guest) = self.lending.guests.get(&key) else { return false };
        let borrower = self.lending.borrowers.get_mut(&guest.borrower).expect("a borrower with guests is kept");
        borrower.unacked_output.push(output);
        if let Some(link) = borrower.link {
            self.links.send(link, SlotMessage::Output(output.clone()), now);
        }
        true
    }

    /// Forwards a local worker's progress report to the borrower. Returns whether the report was consumed here.
    pub fn forward_guest_progress(
        &mut self,
        worker: &ServerId,
        progress: &mutirao_wire::AttemptProgress,
        now: Time,
    ) -> bool {
        let Some(guest) = self.lending.guests.get_mut(&(progress.attempt.clone(), worker.clone())) else {
            return is_usage_report(progress);
        };
        guest.record_usage(&progress.result);
        if is_usage_report(progress) && !is_starvation_report(progress) {
            return true;
        }
        let waits = is_fetching(progress) == Some(true);
        if TransferProgress::from_report(progress).is_none()
            && std::mem::replace(&mut guest.is_fetching, waits) != waits
        {
            self.loan_table.set_counted(LoanSide::Lender, &guest.borrower, guest.needs.slots(), !waits, now);
        }
        let borrower = self.lending.borrowers.get(&guest.borrower);
        if let Some(link) = borrower.and_then(|borrower| borrower.link) {
            self.links.send(link, SlotMessage::Progress(progress.clone()), now);
        }
        true
    }

    /// Preempts the youngest guest that has kept a local job waiting for longer than the grace period. Call it after
    /// [`SlotLoans::set_waiting_jobs`]. `blocks` tests whether a guest on a worker blocks a ready queue. Returns the
    /// worker and the ready queue if a guest was preempted.
    pub fn preempt_blocking_guest(
        &mut self,
        blocks: &dyn Fn(&ServerId, &Attempt, &ReadyQueueInfo) -> bool,
        now: Time,
    ) -> Option<(ServerId, ReadyQueueInfo)> {
        let blocker = self.shortage.overdue(self.policy.grace, now).find_map(|(ready_queue, waited)| {
            let guests =
                self.preemptible_guests().filter(|((attempt, worker), _)| blocks(worker, attempt, ready_queue));
            guests.max_by_key(|(_, guest)| guest.started_at).map(|(key, _)| (key.clone(), ready_queue.clone(), waited))
        });
        let (key, ready_queue, waited) = blocker?;
        let reason = format!("{RECALLED}, which had waited {} s", Seconds(waited));
        let (attempt, worker) = &key;
        let borrower = &self.lending.borrowers[&self.lending.guests[&key].borrower].partner.name;
        let detail = format!(
            "returning guest job {} to {borrower}, because this master needs the slot for its own job: {reason}",
            attempt.job_id
        );
        self.links.out.decision(worker, detail.clone());
        let detail = Facts::lent_to(borrower).with_text(detail);
        self.links.out.event(EventKind::WorkerRecalled, Some(worker.clone()), detail);
        self.return_guest(key.clone(), Cause::Recalled, reason, now);
        // The node assigns the freed slot, and then reports whether another job is overdue.
        self.shortage.is_urgent = true;
        Some((key.1, ready_queue))
    }

    /// Stops all guests, or those on one worker, and returns them to their borrowers immediately.
    pub fn evict_guests(&mut self, worker: Option<&ServerId>, reason: &str, now: Time) {
        let guests = self.lending.guests.keys().filter(|(_, it)| worker.is_none_or(|worker| worker == it));
        let guests: Vec<GuestKey> = guests.cloned().collect();
        for key in guests {
            self.return_guest(key, Cause::HandedBack, reason.to_owned(), now);
        }
        self.flush_lending(now);
    }

    fn return_guest(&mut self, key: GuestKey, cause: Cause, reason: String, now: Time) {
        self.end_guest(&key, Some(outcomes::without_result(key.clone(), GuestOutcome::Returned, cause, &reason)), now);
        self.stop_guest(key, reason, now);
    }

    fn stop_guest(&mut self, key: GuestKey, reason: String, now: Time) {
        self.end_guest(&key, None, now);
        self.lending.stopped.insert(key.clone(), now + LATE_RESULT_WINDOW);
        self.lending.prune_at.get_or_insert(now + LATE_RESULT_WINDOW);
        self.links.out.notice(SlotNotice::Stop { attempt: key.0, worker: key.1, reason });
    }

    fn end_guest(&mut self, key: &GuestKey, ended: Option<GuestEnded>, now: Time) {
        if let Some(waiting) = self.lending.successors.remove(key) {
            let borrower =
                self.lending.borrowers.get_mut(&waiting.guest.borrower).expect("successors end with their link");
            borrower.results.extend(ended.map(|ended| (ended, waiting.worker_name)));
            self.needs_flush = true;
            return;
        }
        let Some(mut guest) = self.lending.guests.remove(key) else { return };
        if let Some(notice) = guest.end_notice(ended.as_ref(), now) {
            self.links.out.notice(notice);
        }
        let (attempt, worker) = key;
        let is_ok = ended.as_ref().is_some_and(|ended| ended.ending == GuestOutcome::Ok);
        if guest.is_fetching {
            self.loan_table.set_counted(LoanSide::Lender, &guest.borrower, guest.needs.slots(), true, now);
        }
        self.loan_table.end(LoanSide::Lender, &guest.borrower, worker, guest.needs.slots(), is_ok, now);
        let borrower = self.lending.borrowers.get_mut(&guest.borrower).expect("a borrower with guests is kept");
        let share = borrower.shares.get_mut(worker).expect("a guest has its share");
        share.running -= 1;
        borrower.running -= 1;
        borrower.extra_slots -= guest.needs.slots() - 1;
        match ended {
            Some(ended) => borrower.results.push_back((ended, share.worker_name.clone())),
            None => borrower.unacked_output.forget(attempt),
        }
        if share.running + share.offered == 0 {
            borrower.shares.remove(worker);
        }
        self.lending.may_lend = true;
        self.needs_flush = true;
    }

    pub(super) fn tick_lending(&mut self, now: Time) {
        let is_due = |due: Option<Time>| due.is_some_and(|due| due <= now);
        let slow = self.lending.borrowers.iter().filter(|(_, it)| it.offered > 0 && it.offers_expire_at <= now);
        for id in slow.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.withdraw_offers(&id);
            self.lending.borrowers.entry(id).and_modify(|borrower| borrower.is_unresponsive = true);
        }
        let gone = self.lending.borrowers.iter().filter(|(_, it)| is_due(it.give_up_at));
        for id in gone.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.give_up_borrower(&id, now);
        }
        let released = self.lending.released.iter().filter(|(_, until)| **until <= now);
        for worker in released.map(|(worker, _)| worker.clone()).collect::<Vec<_>>() {
            self.lending.released.remove(&worker);
            self.lending.may_lend = true;
            self.evict_guests(Some(&worker), "an administrator released the worker", now);
        }
        self.lending.may_lend |= self.lending.paused.values().any(|until| *until <= now);
        self.lending.paused.retain(|_, until| *until > now);
        if self.lending.awaited_until.take_if(|until| *until <= now).is_some() {
            self.expire_awaited_guests(None, now);
        }
        if is_due(self.lending.prune_at) {
            self.lending.stopped.retain(|_, until| *until > now);
            self.lending.prune_at = self.lending.stopped.values().max().copied();
        }
        self.lending.may_lend |= self.lending.next_cooldown_end.take_if(|due| *due <= now).is_some();
    }
}

impl BorrowerState {
    fn new(partner: SlotPartner, now: Time) -> BorrowerState {
        BorrowerState {
            partner,
            link: None,
            give_up_at: None,
            grace_policy: GracePolicy::Strict,
            wants: Vec::new(),
            shares: BTreeMap::new(),
            offered: 0,
            running: 0,
            extra_slots: 0,
            slots_by_needs: BTreeMap::new(),
            unmet: Vec::new(),
            sent_pythons: BTreeMap::new(),
            lacks_sandbox: false,
            policy_refusals: Vec::new(),
            offers_expire_at: now,
            is_unresponsive: false,
            is_refused: false,
            results: VecDeque::new(),
            sent: 0,
            confirmed: 0,
            unacked_output: UnackedOutput::default(),
            last_turn: 0,
            has_run: false,
            cooldown_until: now,
            sent_status: None,
        }
    }

    /// Discards the results that the borrower has persisted. `received` counts from the start of the link.
    fn confirm(&mut self, received: u64) {
        while self.confirmed < received && self.sent > 0 {
            if let Some((ended, _)) = self.results.pop_front() {
                self.unacked_output.forget(&ended.attempt);
            }
            self.sent -= 1;
            self.confirmed += 1;
        }
    }
}
