//! The borrower side of slot lending: tracks this master's attempts that run on other masters' slots.
//!
//! A borrower requests slots with WANT, gets them in an OFFER, starts a job with RUN, and gets its result in ENDED.
//!
//! Each such attempt ends in exactly one [`SlotNotice::Finished`], [`SlotNotice::Unfit`] or [`SlotNotice::Lost`],
//! unless the node has called [`SlotLoans::cancel_attempt`] first. The module `search` decides which masters to
//! ask, `wants` what to request from them, and `explain` describes that to users.

mod explain;
mod locale;
mod search;
mod software;
mod successors;
mod time_left;
mod wants;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use mutirao_state_machine::attempts::{AttemptLoss, DispatchGate};
use mutirao_state_machine::grace_policy::GracePolicy;
use mutirao_state_machine::worker_timing::lost_after;
use mutirao_state_machine::{LinkId, MAX_WORKERS, Outcome};
use mutirao_wire::cause::Cause;
use mutirao_wire::files::is_fetching;
use mutirao_wire::series::SlotReport;
use mutirao_wire::setup::NeighbourOrigin;
use mutirao_wire::slots::{
    GuestEnded, GuestOutcome, LoanSide, OfferedSlots, QualifiedMethod, SlotMessage, SlotRefusal, SlotRequest,
    UnusedSlots,
};
use mutirao_wire::time::Time;
use mutirao_wire::traffic::TransferProgress;
use mutirao_wire::{Attempt, JobOrder, Json, MAX_QUOTE, MAX_SLOTS, Needs, ServerId, abridge, quote};
use search::LenderSearch;
pub use software::OfferedPython;

use super::links::SlotPartner;
use super::{FileRoute, ReadyQueueInfo, SlotLoans, SlotNotice};

/// An offered slot, which must be used or declined immediately.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SlotOffer {
    lender: ServerId,
    slots: OfferedSlots,
}

impl SlotOffer {
    /// How much longer the worker can run jobs, if its lifetime is limited.
    pub fn time_left(&self) -> Option<mutirao_wire::time_left::TimeLeft> {
        self.slots.time
    }

    pub fn worker(&self) -> &ServerId {
        &self.slots.worker
    }

    /// Whether the lender reports that commands on this slot are sandboxed and have no network.
    pub fn is_isolated(&self) -> bool {
        self.slots.is_isolated
    }

    /// The methods that may run on the slot.
    pub fn methods(&self) -> &[QualifiedMethod] {
        &self.slots.methods
    }
}

/// A `RUN` message that is waiting for its attempt number to be persisted: the link to send it on, the assignment, the
/// job's user, and the conditions for starting the attempt.
type UnsentRun = (LinkId, JobOrder, Option<String>, DispatchGate);

/// An attempt on a borrowed slot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct BorrowedAttempt {
    lender: ServerId,
    worker: ServerId,
    ready_queue: ReadyQueueInfo,
    /// Whether the job is waiting for its files. That time does not count as borrowed slot time.
    is_fetching: bool,
    /// The RUN message while it waits for the attempt number to be persisted, with the link on which the slot was
    /// offered.
    unsent: Option<Box<UnsentRun>>,
    /// When the attempt was sent to the lender, or when the lender reported it as still running. `prior_runtime` is how
    /// long it had already run by then.
    started_at: Time,
    prior_runtime: Duration,
    /// The attempt's series, while it is a successor that has not started.
    series: Option<u64>,
}

/// A master from which this one borrows.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct LenderState {
    partner: SlotPartner,
    session: Option<LenderSession>,
    /// When the attempts at this lender are abandoned. `Some` from a disconnect until the first OFFER on the next link.
    give_up_at: Option<Time>,
    /// When the link was lost, from which each attempt's extended grace period is measured. `None` if the attempts get
    /// only the normal timeout.
    silent_since: Option<Time>,
    grace_policy: GracePolicy,
    /// The number of attempts running at this lender.
    running: usize,
}

impl LenderState {
    /// Whether this lender is a neighbour, and the jobs of a ready queue must stay in the lab.
    fn is_out_of_bounds(&self, ready_queue: &ReadyQueueInfo) -> bool {
        ready_queue.is_lab_only && self.partner.grant.is_some()
    }

    /// Whether this lender is a neighbour that would be asked for a ready queue, if its jobs could leave the lab.
    fn is_missed_by(&self, ready_queue: &ReadyQueueInfo) -> bool {
        let is_allowed = self.partner.grant.as_ref().is_some_and(|grant| grant.may_borrow_for(&ready_queue.method));
        ready_queue.is_lab_only && !ready_queue.is_local && is_allowed
    }
}

/// The state of the current link to a lender.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct LenderSession {
    link: LinkId,
    /// The running attempts that the lender has reported since this link opened. `None` once its first OFFER has marked
    /// the end of that list.
    listed: Option<BTreeSet<Attempt>>,
    /// The slot requests as the lender currently knows them.
    sent_wants: Vec<SlotRequest>,
    /// Offered slots to return with the next WANT.
    unused: Vec<UnusedSlots>,
    /// The attempts whose ENDED is not persisted yet, in order of arrival.
    unstored: VecDeque<Attempt>,
    stored: u64,
    /// The number of persisted results (`stored`) that was last acknowledged to the lender.
    confirmed: u64,
    /// When a slot of this lender was last needed or in use.
    last_needed: Time,
    /// The workers that the lender has offered.
    workers: BTreeSet<ServerId>,
    /// The `python3` version of each offered worker, where the lender has reported it.
    pythons: BTreeMap<ServerId, String>,
    has_whole_workers: bool,
    refusal: Option<String>,
    /// The structured form of `refusal`.
    refusals: Vec<SlotRefusal>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct SlotBorrower {
    lenders: BTreeMap<ServerId, LenderState>,
    running: BTreeMap<Attempt, BorrowedAttempt>,
    offers: VecDeque<SlotOffer>,
    times: time_left::OfferedTimes,
    /// Borrowed workers whose use an operator has ended, each with the time until which it gets no jobs.
    released: BTreeMap<ServerId, Time>,
    search: LenderSearch,
    /// Whether the slot requests may have changed since they were last sent.
    wants_changed: bool,
    /// Until this time, this master's own workers may still be reconnecting after its restart.
    workers_expected_by: Time,
    locale: Option<Json>,
}

impl SlotBorrower {
    pub(super) fn link_of(&self, lender: &ServerId) -> Option<LinkId> {
        Some(self.lenders.get(lender)?.session.as_ref()?.link)
    }

    fn session(&mut self, lender: &ServerId) -> Option<&mut LenderSession> {
        self.lenders.get_mut(lender)?.session.as_mut()
    }

    pub(super) fn compensate_for_suspend(&mut self, lost: Duration) {
        self.lenders.values_mut().flat_map(|lender| &mut lender.give_up_at).for_each(|due| *due = *due + lost);
    }

    /// Stops waiting for the matching lenders to reconnect at `until` at the latest.
    pub(super) fn shorten_grace_period(&mut self, matches: &dyn Fn(&ServerId) -> bool, until: Time) {
        for lender in self.lenders.values_mut().filter(|lender| matches(&lender.partner.id)) {
            lender.grace_policy = GracePolicy::Strict;
            lender.give_up_at = lender.give_up_at.min(Some(until));
        }
    }

    /// The attempts at an unreachable lender that are still worth waiting for, each with its deadline.
    fn awaited_attempts(&self, id: &ServerId, now: Time) -> BTreeMap<Attempt, Time> {
        let Some(LenderState { silent_since: Some(since), grace_policy, .. }) = self.lenders.get(id) else {
            return BTreeMap::new();
        };
        let end = |borrowed: &BorrowedAttempt| {
            *since + grace_policy.rerun_after(borrowed.prior_runtime + since.since(borrowed.started_at))
        };
        let attempts = self.running.iter().filter(|(_, borrowed)| borrowed.lender == *id && now < end(borrowed));
        attempts.map(|(attempt, borrowed)| (attempt.clone(), end(borrowed))).collect()
    }

    /// Panics if the state is inconsistent. `table_slots` is the number of borrowed slots according to the loan table.
    pub(super) fn check_invariants(&self, table_slots: usize) {
        let started = self.running.values().filter(|it| it.series.is_none());
        assert_eq!(started.map(|it| it.ready_queue.needs.slots() as usize).sum::<usize>(), table_slots);
        assert_eq!(self.lenders.values().map(|lender| lender.running).sum::<usize>(), self.running.len());
        for lender in self.lenders.values() {
            assert!(lender.session.is_some() || lender.give_up_at.is_some(), "its jobs would never end: {lender:?}");
        }
    }
}

impl SlotLoans {
    pub(super) fn on_lender_connected(&mut self, link: LinkId, partner: SlotPartner, now: Time) {
        let id = partner.id.clone();
        self.loan_table.set_lender_connected(&id, true, now);
        let before = self.borrowing.lenders.remove(&id);
        let session = LenderSession {
            link,
            listed: Some(BTreeSet::new()),
            sent_wants: Vec::new(),
            unused: Vec::new(),
            unstored: VecDeque::new(),
            stored: 0,
            confirmed: 0,
            last_needed: now,
            workers: BTreeSet::new(),
            pythons: BTreeMap::new(),
            has_whole_workers: false,
            refusal: None,
            refusals: Vec::new(),
        };
        let lender = LenderState {
            partner,
            session: Some(session),
            give_up_at: before.as_ref().and_then(|it| it.give_up_at),
            silent_since: before.as_ref().and_then(|before| before.silent_since),
            grace_policy: self.grace_policy,
            running: before.map_or(0, |it| it.running),
        };
        self.borrowing.lenders.insert(id, lender);
    }

    pub(super) fn on_lender_disconnected(&mut self, link: LinkId, id: &ServerId, now: Time) {
        if self.borrowing.link_of(id) != Some(link) {
            return;
        }
        self.loan_table.set_lender_connected(id, false, now);
        self.borrowing.offers.retain(|offer| offer.lender != *id);
        let lender = self.borrowing.lenders.get_mut(id).expect("it has a link");
        lender.session = None;
        if lender.grace_policy == GracePolicy::Growing {
            lender.silent_since.get_or_insert(now);
        }
        lender.give_up_at.get_or_insert(now + lost_after(self.links.hello.timeout));
        if lender.running == 0 {
            self.borrowing.lenders.remove(id);
        }
    }

    /// Handles a message from a lender. Returns false if the message violates the protocol.
    pub(super) fn on_lender_message(&mut self, link: LinkId, id: &ServerId, message: SlotMessage, now: Time) -> bool {
        match message {
            SlotMessage::Hold { worker, name, attempt } => return self.on_hold(id, worker, name, attempt, now),
            SlotMessage::Offer { workers, whole, refusal, refusals } => {
                self.finish_listing(id, now);
                if let Some(session) = self.borrowing.session(id) {
                    session.has_whole_workers = whole;
                    session.refusal = refusal.map(|text| quote(&text, super::refusals::MAX_LENGTH));
                    if workers.is_empty() {
                        session.refusals = refusals;
                    }
                }
                for slots in workers {
                    self.on_offer(id, slots);
                }
            }
            SlotMessage::Ended(ended) => self.on_ended(id, ended, now),
            SlotMessage::Progress(progress) => {
                if let Some(borrowed) = self.borrowing.running.get_mut(&progress.attempt).filter(|it| it.lender == *id)
                {
                    if let Some(report) = SlotReport::of(&progress) {
                        self.on_slot_report(&progress.attempt, report, now);
                        return true;
                    }
                    let waits = borrowed.series.is_none() && is_fetching(&progress) == Some(true);
                    if TransferProgress::from_report(&progress).is_none()
                        && std::mem::replace(&mut borrowed.is_fetching, waits) != waits
                    {
                        self.loan_table.set_counted(
                            LoanSide::Borrower,
                            id,
                            borrowed.ready_queue.needs.slots(),
                            !waits,
                            now,
                        );
                    }
                    self.links.out.notice(SlotNotice::Progress(progress));
                }
            }
            SlotMessage::Output(output) => {
                let attempt = Attempt { job_id: output.job_id.clone(), attempt: output.attempt };
                if self.borrowing.running.get(&attempt).is_some_and(|it| it.lender == *id) {
                    self.links.out.notice(SlotNotice::Output(link, output));
                }
            }
            _ => return false,
        }
        true
    }

    fn on_hold(&mut self, id: &ServerId, worker: ServerId, name: String, attempt: Attempt, now: Time) -> bool {
        let known = self.borrowing.running.get(&attempt).map(|it| it.lender == *id && it.worker == worker);
        let Some(listed) = self.borrowing.session(id).and_then(|session| session.listed.as_mut()) else { return false };
        match known {
            Some(true) => {
                listed.insert(attempt.clone());
                // The report of its start may have been lost with the previous link.
                self.on_slot_report(&attempt, SlotReport::Started, now);
            }
            Some(false) => self.send_stop(id, worker, attempt, "the job is running on another worker".to_owned(), now),
            None => self.links.out.notice(SlotNotice::Claim { lender: id.clone(), worker, name, attempt }),
        }
        true
    }

    /// Answers a [`SlotNotice::Claim`], a lender's report that it is still running an attempt. If the attempt may
    /// continue, `kept` holds the job's ready queue and the attempt's age. With `None`, the lender is told to stop it.
    pub fn resolve_claim(
        &mut self,
        id: &ServerId,
        worker: (ServerId, &str),
        attempt: Attempt,
        kept: Option<(ReadyQueueInfo, Duration)>,
        now: Time,
    ) {
        let Some((ready_queue, prior_runtime)) = kept else {
            return self.send_stop(id, worker.0, attempt, "the result is no longer needed".to_owned(), now);
        };
        if let Some(listed) = self.borrowing.session(id).and_then(|session| session.listed.as_mut()) {
            listed.insert(attempt.clone());
        }
        self.begin_attempt(
            attempt,
            BorrowedAttempt {
                lender: id.clone(),
                worker: worker.0,
                ready_queue,
                is_fetching: false,
                unsent: None,
                started_at: now,
                prior_runtime,
                series: None,
            },
            worker.1,
            now,
        );
    }

    /// Whether jobs of this ready queue may run on this lender's slots.
    pub fn may_run_at(&self, id: &ServerId, ready_queue: &ReadyQueueInfo) -> bool {
        let allows = |LenderState { partner, .. }: &LenderState| {
            partner.grant.as_ref().is_none_or(|grant| grant.may_borrow_for(&ready_queue.method))
        };
        let lender = self.borrowing.lenders.get(id);
        !ready_queue.is_local && lender.is_some_and(|lender| !lender.is_out_of_bounds(ready_queue) && allows(lender))
    }

    /// All lenders, except the neighbours if the jobs of this ready queue must stay in the lab.
    fn lenders_for(&self, ready_queue: &ReadyQueueInfo) -> impl Iterator<Item = &LenderState> {
        self.borrowing.lenders.values().filter(|lender| !lender.is_out_of_bounds(ready_queue))
    }

    /// Called when a lender has listed all the attempts that it runs for this master. Abandons those that it did not
    /// list, which were lost in a disconnect or a restart.
    fn finish_listing(&mut self, id: &ServerId, now: Time) {
        let Some(listed) = self.borrowing.session(id).and_then(|session| session.listed.take()) else { return };
        self.abandon_attempts(id, &listed, "no longer has the job", now);
        self.borrowing.lenders.entry(id.clone()).and_modify(|lender| lender.silent_since = None);
        self.borrowing.wants_changed = true;
    }

    fn abandon_attempts(&mut self, id: &ServerId, except: &BTreeSet<Attempt>, why: &str, now: Time) {
        let Some(lender) = self.borrowing.lenders.get_mut(id) else { return };
        lender.give_up_at = None;
        if lender.running == 0 {
            return;
        }
        let reason = format!("lender {} {why}; the attempt is not counted", lender.partner.name);
        let lost = self.borrowing.running.iter().filter(|(attempt, it)| it.lender == *id && !except.contains(*attempt));
        for attempt in lost.map(|(attempt, _)| attempt.clone()).collect::<Vec<_>>() {
            let was_sent = self.end_attempt(&attempt, false, now).is_some_and(|it| it.unsent.is_none());
            let loss = if was_sent { AttemptLoss::LenderLost } else { AttemptLoss::Preempted };
            self.links.out.notice(SlotNotice::Lost { attempt, reason: reason.clone(), loss });
        }
    }

    fn on_offer(&mut self, id: &ServerId, mut slots: OfferedSlots) {
        slots.count = slots.count.min(MAX_SLOTS);
        self.borrowing.times.record(&slots);
        if let Some(session) = self.borrowing.session(id).filter(|it| !it.workers.contains(&slots.worker)) {
            if session.workers.len() >= MAX_WORKERS {
                session.workers.clear();
                session.pythons.clear();
            }
            session.workers.insert(slots.worker.clone());
        }
        if let Some((session, version)) = self.borrowing.session(id).zip(slots.python.take()) {
            session.pythons.insert(slots.worker.clone(), version);
        }
        if slots.count > 0 {
            self.borrowing.offers.push_back(SlotOffer { lender: id.clone(), slots });
        }
    }

    fn on_ended(&mut self, id: &ServerId, ended: GuestEnded, now: Time) {
        let cause = ended.cause.unwrap_or_default();
        let GuestEnded { worker, attempt, ending, detail, retry, methods, is_isolated, result, .. } = ended;
        let Some(lender) = self.borrowing.lenders.get_mut(id) else { return };
        if let Some(session) = &mut lender.session {
            session.unstored.push_back(attempt.clone());
        }
        let lender_name = lender.partner.name.clone();
        let neighbour = lender
            .partner
            .grant
            .as_ref()
            .map(|grant| NeighbourOrigin { neighbour: grant.name.clone(), circle: grant.circle.clone() });
        let name = self.loan_table.borrowed_worker_name(id, &worker).unwrap_or(worker.short()).to_owned();
        if !methods.is_empty() {
            self.on_offer(
                id,
                OfferedSlots {
                    worker: worker.clone(),
                    name: name.clone(),
                    count: 1,
                    methods,
                    is_isolated,
                    python: None,
                    time: None,
                    needs: Needs::default(),
                },
            );
        }
        if self.borrowing.running.get(&attempt).is_none_or(|it| it.lender != *id || it.worker != worker) {
            if self.grace_policy == GracePolicy::Growing {
                self.links.out.notice(SlotNotice::Abandoned { worker, attempt });
            }
            return;
        }
        if !matches!(ending, GuestOutcome::Returned | GuestOutcome::Lost) {
            self.on_slot_report(&attempt, SlotReport::Started, now);
        }
        self.end_attempt(&attempt, ending == GuestOutcome::Ok, now);
        if ending == GuestOutcome::Lost {
            self.watch_for_lost_attempts(now);
        }
        let detail = detail.unwrap_or_default();
        let detail_quoted = || abridge(&detail, 2 * MAX_QUOTE);
        let notice = match ending {
            GuestOutcome::Ok => {
                let outcome = Outcome::Ok(result.unwrap_or_else(Json::null));
                SlotNotice::Finished { worker, attempt, outcome, neighbour }
            }
            GuestOutcome::Nok => {
                let outcome = Outcome::Failed { detail, result, retry, cause };
                SlotNotice::Finished { worker, attempt, outcome, neighbour }
            }
            GuestOutcome::Lost => SlotNotice::Lost {
                attempt,
                reason: format!("lost worker {name} of {lender_name}: {}", detail_quoted()),
                loss: if retry { AttemptLoss::WorkerDiedShared } else { AttemptLoss::WorkerDiedAlone },
            },
            GuestOutcome::Unfit => SlotNotice::Unfit { worker, attempt, cause, detail },
            GuestOutcome::Returned => {
                let reason =
                    format!("{name} of {lender_name} returned the job (attempt not counted): {}", detail_quoted());
                let loss = if cause == Cause::Recalled { AttemptLoss::Recalled } else { AttemptLoss::Preempted };
                SlotNotice::Lost { attempt, reason, loss: AttemptLoss::from_time_limit(cause).unwrap_or(loss) }
            }
        };
        self.links.out.notice(notice);
    }

    /// The next offered slot. The node must then call [`SlotLoans::run`] or [`SlotLoans::decline`].
    #[inline]
    pub fn next_offer(&self) -> Option<&SlotOffer> {
        self.borrowing.offers.front()
    }

    /// Whether a job of this ready queue may run on an offered slot.
    pub fn fits(&self, offer: &SlotOffer, ready_queue: &ReadyQueueInfo) -> bool {
        ready_queue.needs == offer.slots.needs
            && self.may_run_at(&offer.lender, ready_queue)
            && !self.borrowing.released.contains_key(offer.worker())
    }

    /// Uses the next offered slot for an attempt that the queue has started on its worker. If `gate` says that the
    /// attempt is not persisted yet, the RUN is sent by [`SlotLoans::on_attempt_stored`].
    pub fn run(
        &mut self,
        ready_queue: ReadyQueueInfo,
        order: JobOrder,
        user: Option<&str>,
        gate: DispatchGate,
        now: Time,
    ) {
        let Some(offer) = self.borrowing.offers.front_mut() else { return };
        let id = offer.lender.clone();
        let worker = offer.slots.worker.clone();
        let name = offer.slots.name.clone();
        offer.slots.count -= 1;
        if offer.slots.count == 0 {
            self.borrowing.offers.pop_front();
        } else if gate.must_run_alone {
            self.decline();
        }
        let link = self.borrowing.link_of(&id).expect("offers end with their link");
        let attempt = order.attempt.clone();
        let borrowed = self.prepare_run((link, &id, &worker), ready_queue, (order, user), gate, now);
        self.begin_attempt(attempt.clone(), borrowed, &name, now);
        if !gate.is_unstored {
            self.on_attempt_stored(&attempt, now);
        }
        self.shortage.on_slot_used(now);
        self.shortage.on_queue_changed(true);
    }

    /// The record of an attempt whose RUN is still to be sent on `link`.
    fn prepare_run(
        &self,
        (link, lender, worker): (LinkId, &ServerId, &ServerId),
        ready_queue: ReadyQueueInfo,
        (mut order, user): (JobOrder, Option<&str>),
        gate: DispatchGate,
        now: Time,
    ) -> BorrowedAttempt {
        let partner = &self.borrowing.lenders[lender].partner;
        let user = if partner.grant.is_some() || self.is_same_lab(partner) { user.map(str::to_owned) } else { None };
        if partner.grant.is_some() {
            self.add_locale(&mut order);
        }
        BorrowedAttempt {
            lender: lender.clone(),
            worker: worker.clone(),
            ready_queue,
            is_fetching: false,
            unsent: Some(Box::new((link, order, user, gate))),
            started_at: now,
            prior_runtime: Duration::ZERO,
            series: None,
        }
    }

    /// Sends an attempt's pending RUN, if there is one, now that the attempt number is persisted.
    pub fn on_attempt_stored(&mut self, attempt: &Attempt, now: Time) {
        let Some(borrowed) = self.borrowing.running.get_mut(attempt) else { return };
        let Some((link, order, user, gate)) = borrowed.unsent.take().map(|unsent| *unsent) else { return };
        let session = self.borrowing.lenders.get_mut(&borrowed.lender).and_then(|lender| lender.session.as_mut());
        // If the link that carried the offer has closed, drop the RUN. The lender will not list the attempt on the next
        // link, so the job is requeued.
        let Some(session) = session.filter(|session| session.link == link) else { return };
        let series = borrowed.series;
        if series.is_none() {
            let ReadyQueueInfo { method, needs, .. } = &borrowed.ready_queue;
            super::lender::decrement_want(&mut session.sent_wants, method, needs);
        }
        let needs = borrowed.ready_queue.needs.clone();
        session.confirmed = session.stored;
        let worker = borrowed.worker.clone();
        self.links.send(
            link,
            SlotMessage::Run {
                worker,
                received: session.stored,
                is_alone: gate.must_run_alone,
                needs,
                user,
                series,
                order,
            },
            now,
        );
        // Recompute the demand, because the lender's count of wanted slots may now be too low. A WANT sent while this
        // RUN was waiting had already left this job out, and the lender subtracts it again on receiving the RUN.
        self.shortage.on_queue_changed(true);
        self.needs_flush = true;
    }

    /// Declines the next offered slot, and all other slots of that offer's worker.
    pub fn decline(&mut self) {
        let Some(SlotOffer { lender, slots }) = self.borrowing.offers.pop_front() else { return };
        if self.borrowing.lenders.get(&lender).is_some_and(|lender| lender.partner.grant.is_some()) {
            self.shortage.on_idle_neighbour(&slots.methods);
        }
        if let Some(session) = self.borrowing.session(&lender) {
            session.unused.push(UnusedSlots { worker: slots.worker, count: slots.count, needs: slots.needs });
        }
        // Update the request now, or the lender would immediately offer the slot again.
        self.shortage.is_urgent = true;
    }

    /// Stops an attempt that is no longer needed. Does nothing unless it is running on a borrowed slot.
    pub fn cancel_attempt(&mut self, attempt: &Attempt, reason: &str, now: Time) {
        let Some(BorrowedAttempt { lender, worker, unsent, ready_queue, .. }) = self.end_attempt(attempt, false, now)
        else {
            return;
        };
        let Some(unsent) = unsent else {
            return self.send_stop(&lender, worker, attempt.clone(), reason.to_owned(), now);
        };
        if let Some(session) = self.borrowing.session(&lender).filter(|session| session.link == unsent.0) {
            session.unused.push(UnusedSlots { worker, count: 1, needs: ready_queue.needs });
            self.shortage.is_urgent = true;
        }
    }

    /// Sends an attempt's raised limits to its lender. Returns false if it has no lender, or the lender is disconnected.
    pub fn raise_limits(&mut self, limits: &mutirao_wire::schedule::AttemptLimits, now: Time) -> bool {
        let borrowed = self.borrowing.running.get(&limits.attempt);
        let lender = borrowed.and_then(|it| self.borrowing.lenders.get(&it.lender));
        let Some(session) = lender.and_then(|lender| lender.session.as_ref()) else { return false };
        self.links.send(session.link, SlotMessage::Raise(limits.clone()), now);
        true
    }

    /// Whether any connected lender may run the jobs of a ready queue.
    pub fn has_lender_for(&self, ready_queue: &ReadyQueueInfo) -> bool {
        self.borrowing.lenders.keys().any(|id| self.may_run_at(id, ready_queue))
    }

    /// The file transfer routes to all connected lenders.
    pub fn routes_to_lenders(&self) -> impl Iterator<Item = FileRoute<'_>> {
        let lenders = self.borrowing.lenders.values();
        lenders.filter_map(|it| Some(self.links.file_route(it.session.as_ref()?.link, &it.partner, it.running)))
    }

    /// The lender on whose slot an attempt runs.
    pub fn lender_of(&self, attempt: &Attempt) -> Option<&ServerId> {
        self.borrowing.running.get(attempt).map(|borrowed| &borrowed.lender)
    }

    /// Whether any job of this master runs on a borrowed slot.
    #[inline]
    pub fn is_borrowing(&self) -> bool {
        !self.borrowing.running.is_empty()
    }

    /// Sends STOP for an attempt. A disconnected lender gets it when it lists the attempt on the next link.
    fn send_stop(&mut self, lender: &ServerId, worker: ServerId, attempt: Attempt, reason: String, now: Time) {
        if let Some(link) = self.borrowing.link_of(lender) {
            self.links.send(link, SlotMessage::Stop { worker, attempt, reason }, now);
        }
    }

    /// The name of the neighbour on whose worker an attempt runs. `None` for a worker of this cluster.
    pub fn neighbour_of(&self, worker: &ServerId) -> Option<String> {
        let borrowed = self.borrowing.running.values().find(|borrowed| borrowed.worker == *worker)?;
        let partner = &self.borrowing.lenders.get(&borrowed.lender)?.partner;
        partner.neighbour_name().map(str::to_owned)
    }

    fn begin_attempt(&mut self, attempt: Attempt, borrowed: BorrowedAttempt, worker_name: &str, now: Time) {
        let lender = self.borrowing.lenders.get_mut(&borrowed.lender).expect("only a known lender gets attempts");
        lender.running += 1;
        let partner = (&borrowed.lender, lender.partner.name.as_str());
        let slots = borrowed.ready_queue.needs.slots();
        let worker_name = lender.partner.worker_display_name(worker_name);
        if borrowed.series.is_none() {
            self.loan_table.begin(
                LoanSide::Borrower,
                partner,
                (&borrowed.worker, &worker_name),
                slots,
                &mut self.links.out,
                now,
            );
        }
        self.borrowing.running.insert(attempt, borrowed);
        self.needs_flush = true;
    }

    fn end_attempt(&mut self, attempt: &Attempt, is_ok: bool, now: Time) -> Option<BorrowedAttempt> {
        let borrowed = self.borrowing.running.remove(attempt)?;
        self.borrowing.lenders.get_mut(&borrowed.lender).expect("a lender with attempts is kept").running -= 1;
        self.needs_flush = true;
        if borrowed.series.is_some() {
            return Some(borrowed);
        }
        if borrowed.is_fetching {
            self.loan_table.set_counted(
                LoanSide::Borrower,
                &borrowed.lender,
                borrowed.ready_queue.needs.slots(),
                true,
                now,
            );
        }
        self.loan_table.end(
            LoanSide::Borrower,
            &borrowed.lender,
            &borrowed.worker,
            borrowed.ready_queue.needs.slots(),
            is_ok,
            now,
        );
        self.shortage.on_slot_used(now);
        Some(borrowed)
    }

    pub(super) fn tick_borrowing(&mut self, now: Time) {
        let lost = self.borrowing.lenders.iter().filter(|(_, it)| it.give_up_at.is_some_and(|due| due <= now));
        for id in lost.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            let awaited = self.borrowing.awaited_attempts(&id, now);
            self.abandon_attempts(&id, &awaited.keys().cloned().collect(), "cannot be reached", now);
            self.watch_for_lost_attempts(now);
            let next = awaited.values().min().copied();
            self.borrowing.lenders.entry(id.clone()).and_modify(|lender| lender.give_up_at = next);
            match self.borrowing.link_of(&id) {
                // Disconnect, because the lender may already have listed attempts that have just been abandoned. On the
                // next link it lists them again, and is told to stop them.
                Some(link) => self.disconnect(link, "the lender did not list its running jobs in time", now),
                None if next.is_some() => {}
                None => _ = self.borrowing.lenders.remove(&id),
            }
        }
        self.borrowing.wants_changed |= self.borrowing.released.values().any(|until| *until <= now);
        self.borrowing.released.retain(|_, until| *until > now);
    }
}
