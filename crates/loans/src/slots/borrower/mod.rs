//! The borrower's side: the attempts of this master that run on slots of others.
//!
//! Each such attempt ends in exactly one [`Notice::Finished`], [`Notice::Unfit`] or [`Notice::Lost`], unless the node
//! has called [`Slots::unwanted`] before. `wants` decides what the lenders are asked for, and `why` explains it.

mod locale;
mod software;
mod time_left;
mod wants;
mod why;

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::attempts::{Gate, Loss};
use mutirao_state_machine::patience::Patience;
use mutirao_state_machine::worker_timing::lost_after;
use mutirao_state_machine::{LinkId, MAX_WORKERS, Outcome};
use mutirao_wire::cause::Cause;
use mutirao_wire::files::is_fetching;
use mutirao_wire::sentences;
use mutirao_wire::setup::Origin;
use mutirao_wire::slots::{Ended, Ending, Method, Offered, Refusal, Side, SlotMessage, Unused, Want};
use mutirao_wire::time::Time;
use mutirao_wire::traffic::Traffic;
use mutirao_wire::{Attempt, JobOrder, Json, MAX_QUOTE, MAX_SLOTS, Needs, ServerId, abridge, quote};
pub use software::OfferedPython;
use wants::Asking;

use super::links::Partner;
use super::{FileRoute, Lane, Notice, Slots};

/// An offered slot that needs a job now, or goes back.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Offer {
    lender: ServerId,
    slots: Offered,
}

impl Offer {
    /// How long its worker still runs jobs, if that has an end.
    pub fn time(&self) -> Option<mutirao_wire::time_left::TimeLeft> {
        self.slots.time
    }

    pub fn worker(&self) -> &ServerId {
        &self.slots.worker
    }

    /// Whether its lender says that commands run there confined and without a network.
    pub fn is_isolated(&self) -> bool {
        self.slots.is_isolated
    }

    /// The methods that it may run.
    pub fn methods(&self) -> &[Method] {
        &self.slots.methods
    }
}

/// A `RUN` that waits for the disk: its link, its order, the user of the job, and the write that it waits for.
type Unsent = (LinkId, JobOrder, Option<String>, Gate);

/// An attempt on a borrowed slot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Borrowed {
    lender: ServerId,
    worker: ServerId,
    lane: Lane,
    /// The job waits for its files. That time does not count as a favour.
    is_fetching: bool,
    /// Its RUN, while that waits until the number of the attempt is stored, and the link on which the slot was offered.
    unsent: Option<Box<Unsent>>,
    /// When it was sent or claimed, and how long it had run before.
    begun: Time,
    earlier: Duration,
}

/// A master from which this one borrows.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Lender {
    partner: Partner,
    session: Option<Session>,
    /// When its attempts are given up. `Some` from the end of a link until the first OFFER of the next.
    give_up_at: Option<Time>,
    /// When that link ended, unless its attempts get only the plain timeout.
    silent_since: Option<Time>,
    patience: Patience,
    /// How many attempts it has.
    running: usize,
}

/// What is known on the current link to a lender.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Session {
    link: LinkId,
    /// The attempts that it has listed so far. `None` after its first OFFER.
    listed: Option<SortedSet<Attempt>>,
    /// What it believes to be wanted.
    told: Vec<Want>,
    /// Offered slots that go back with the next WANT.
    unused: Vec<Unused>,
    /// The attempts of those ENDED that are not stored yet, in their order.
    unstored: VecDeque<Attempt>,
    stored: u64,
    /// The value of `stored` that it was told.
    confirmed: u64,
    /// When a slot was last wanted or in use.
    needed: Time,
    /// The workers that it has offered.
    workers: SortedSet<ServerId>,
    /// The versions of `python3` on them, as far as it has told.
    pythons: SortedMap<ServerId, String>,
    has_whole_workers: bool,
    refusal: Option<String>,
    /// Its clauses, unless the lender is of an earlier release.
    refusals: Vec<Refusal>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Borrowing {
    lenders: SortedMap<ServerId, Lender>,
    running: SortedMap<Attempt, Borrowed>,
    offers: VecDeque<Offer>,
    times: time_left::OfferedTimes,
    /// Workers that an operator has released. They get no jobs until this time.
    released: SortedMap<ServerId, Time>,
    asking: Asking,
    locale: Option<Json>,
}

impl Borrowing {
    pub(super) fn link_of(&self, lender: &ServerId) -> Option<LinkId> {
        Some(self.lenders.get(lender)?.session.as_ref()?.link)
    }

    fn session(&mut self, lender: &ServerId) -> Option<&mut Session> {
        self.lenders.get_mut(lender)?.session.as_mut()
    }

    pub(super) fn excuse(&mut self, lost: Duration) {
        self.lenders.values_mut().flat_map(|lender| &mut lender.give_up_at).for_each(|due| *due = *due + lost);
    }

    /// Gives these lenders no more time than `until`.
    pub(super) fn lose_patience(&mut self, is_meant: &dyn Fn(&ServerId) -> bool, until: Time) {
        for lender in self.lenders.values_mut().filter(|lender| is_meant(&lender.partner.id)) {
            lender.patience = Patience::Strict;
            lender.give_up_at = lender.give_up_at.min(Some(until));
        }
    }

    /// The attempts at a silent lender that are still worth waiting for, each with the end of that wait.
    fn awaited_at(&self, id: &ServerId, now: Time) -> SortedMap<Attempt, Time> {
        let Some(Lender { silent_since: Some(since), patience, .. }) = self.lenders.get(id) else {
            return SortedMap::new();
        };
        let end =
            |borrowed: &Borrowed| *since + patience.before_repeating(borrowed.earlier + since.since(borrowed.begun));
        let attempts = self.running.iter().filter(|(_, borrowed)| borrowed.lender == *id && now < end(borrowed));
        attempts.map(|(attempt, borrowed)| (attempt.clone(), end(borrowed))).collect()
    }

    /// `booked`: the number of slots according to the book.
    pub(super) fn check_invariants(&self, booked: usize) {
        assert_eq!(self.running.values().map(|it| it.lane.needs.slots() as usize).sum::<usize>(), booked);
        assert_eq!(self.lenders.values().map(|lender| lender.running).sum::<usize>(), self.running.len());
        for lender in self.lenders.values() {
            assert!(lender.session.is_some() || lender.give_up_at.is_some(), "its jobs would never end: {lender:?}");
        }
    }
}

impl Slots {
    pub(super) fn lender_linked(&mut self, link: LinkId, partner: Partner, now: Time) {
        let id = partner.id.clone();
        self.book.lender_is_linked(&id, true, now);
        let before = self.borrowing.lenders.remove(&id);
        let session = Session {
            link,
            listed: Some(SortedSet::new()),
            told: Vec::new(),
            unused: Vec::new(),
            unstored: VecDeque::new(),
            stored: 0,
            confirmed: 0,
            needed: now,
            workers: SortedSet::new(),
            pythons: SortedMap::new(),
            has_whole_workers: false,
            refusal: None,
            refusals: Vec::new(),
        };
        let lender = Lender {
            partner,
            session: Some(session),
            give_up_at: before.as_ref().and_then(|it| it.give_up_at),
            silent_since: before.as_ref().and_then(|before| before.silent_since),
            patience: self.patience,
            running: before.map_or(0, |it| it.running),
        };
        self.borrowing.lenders.insert(id, lender);
    }

    pub(super) fn lender_unlinked(&mut self, link: LinkId, id: &ServerId, now: Time) {
        if self.borrowing.link_of(id) != Some(link) {
            return;
        }
        self.book.lender_is_linked(id, false, now);
        self.borrowing.offers.retain(|offer| offer.lender != *id);
        let lender = self.borrowing.lenders.get_mut(id).expect("it has a link");
        lender.session = None;
        if lender.patience == Patience::Growing {
            lender.silent_since.get_or_insert(now);
        }
        lender.give_up_at.get_or_insert(now + lost_after(self.links.own.timeout));
        if lender.running == 0 {
            self.borrowing.lenders.remove(id);
        }
    }

    /// Handles a message of a lender. Returns false if no lender may send it.
    pub(super) fn lender_says(&mut self, link: LinkId, id: &ServerId, message: SlotMessage, now: Time) -> bool {
        match message {
            SlotMessage::Hold { worker, name, attempt } => return self.held(id, worker, name, attempt, now),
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
                    self.offered(id, slots);
                }
            }
            SlotMessage::Ended(ended) => self.ended(id, ended, now),
            SlotMessage::Progress(progress) => {
                if let Some(borrowed) = self.borrowing.running.get_mut(&progress.attempt).filter(|it| it.lender == *id)
                {
                    let waits = is_fetching(&progress) == Some(true);
                    if Traffic::in_report(&progress).is_none()
                        && std::mem::replace(&mut borrowed.is_fetching, waits) != waits
                    {
                        self.book.count(Side::Borrower, id, borrowed.lane.needs.slots(), !waits, now);
                    }
                    self.links.out.notice(Notice::Progress(progress));
                }
            }
            SlotMessage::Output(output) => {
                let attempt = Attempt { job_id: output.job_id.clone(), attempt: output.attempt };
                if self.borrowing.running.get(&attempt).is_some_and(|it| it.lender == *id) {
                    self.links.out.notice(Notice::Printed(link, output));
                }
            }
            _ => return false,
        }
        true
    }

    fn held(&mut self, id: &ServerId, worker: ServerId, name: String, attempt: Attempt, now: Time) -> bool {
        let known = self.borrowing.running.get(&attempt).map(|it| it.lender == *id && it.worker == worker);
        let Some(listed) = self.borrowing.session(id).and_then(|session| session.listed.as_mut()) else { return false };
        match known {
            Some(true) => _ = listed.insert(attempt),
            Some(false) => self.say_stop(id, worker, attempt, "the attempt runs elsewhere".to_owned(), now),
            None => self.links.out.notice(Notice::Claim { lender: id.clone(), worker, name, attempt }),
        }
        true
    }

    /// Answers a [`Notice::Claim`]. `kept`: the lane of the job and the age of the attempt, if it may continue.
    pub fn claimed(
        &mut self,
        id: &ServerId,
        worker: (ServerId, &str),
        attempt: Attempt,
        kept: Option<(Lane, Duration)>,
        now: Time,
    ) {
        let Some((lane, earlier)) = kept else {
            return self.say_stop(id, worker.0, attempt, "nobody waits for it any more".to_owned(), now);
        };
        if let Some(listed) = self.borrowing.session(id).and_then(|session| session.listed.as_mut()) {
            listed.insert(attempt.clone());
        }
        self.begin(
            attempt,
            Borrowed {
                lender: id.clone(),
                worker: worker.0,
                lane,
                is_fetching: false,
                unsent: None,
                begun: now,
                earlier,
            },
            worker.1,
            now,
        );
    }

    /// Whether jobs of this lane may run on slots of this lender.
    pub fn may_go_to(&self, id: &ServerId, lane: &Lane) -> bool {
        let allows = |Lender { partner, .. }: &Lender| {
            let is_new_enough = lane.needs.is_plain() || partner.takes_needs;
            is_new_enough && partner.grant.as_ref().is_none_or(|grant| grant.may_see(&lane.method))
        };
        !lane.is_local && self.borrowing.lenders.get(id).is_some_and(allows)
    }

    /// A lender has listed all that it has. Its other attempts were lost with a link or in a restart.
    fn finish_listing(&mut self, id: &ServerId, now: Time) {
        let Some(listed) = self.borrowing.session(id).and_then(|session| session.listed.take()) else { return };
        self.give_up(id, &listed, "does not have it any more", now);
        self.borrowing.lenders.entry(id.clone()).and_modify(|lender| lender.silent_since = None);
        self.borrowing.asking.may_tell = true;
    }

    fn give_up(&mut self, id: &ServerId, except: &SortedSet<Attempt>, why: &str, now: Time) {
        let Some(lender) = self.borrowing.lenders.get_mut(id) else { return };
        lender.give_up_at = None;
        if lender.running == 0 {
            return;
        }
        let reason = format!("it ran on a slot of {}, which {why}, so it does not count", lender.partner.name);
        let lost = self.borrowing.running.iter().filter(|(attempt, it)| it.lender == *id && !except.contains(*attempt));
        for attempt in lost.map(|(attempt, _)| attempt.clone()).collect::<Vec<_>>() {
            let was_sent = self.end(&attempt, false, now).is_some_and(|it| it.unsent.is_none());
            let loss = if was_sent { Loss::Vanished } else { Loss::TakenAway };
            self.links.out.notice(Notice::Lost { attempt, reason: reason.clone(), loss });
        }
    }

    fn offered(&mut self, id: &ServerId, mut slots: Offered) {
        slots.count = slots.count.min(MAX_SLOTS);
        self.borrowing.times.note(&slots);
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
            self.borrowing.offers.push_back(Offer { lender: id.clone(), slots });
        }
    }

    fn ended(&mut self, id: &ServerId, ended: Ended, now: Time) {
        let cause = ended.cause.unwrap_or_else(|| sentences::of_guest(&ended));
        let Ended { worker, attempt, ending, detail, retry, methods, is_isolated, result, .. } = ended;
        let Some(lender) = self.borrowing.lenders.get_mut(id) else { return };
        if let Some(session) = &mut lender.session {
            session.unstored.push_back(attempt.clone());
        }
        let owner = lender.partner.name.clone();
        let neighbour = lender
            .partner
            .grant
            .as_ref()
            .map(|grant| Origin { neighbour: grant.name.clone(), circle: grant.circle.clone() });
        let name = self.book.borrowed(id, &worker).unwrap_or(worker.short()).to_owned();
        if !methods.is_empty() {
            self.offered(
                id,
                Offered {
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
            if self.patience == Patience::Growing {
                self.links.out.notice(Notice::Abandoned { worker, attempt });
            }
            return;
        }
        self.end(&attempt, ending == Ending::Ok, now);
        if ending == Ending::Lost {
            self.look_out(now);
        }
        let detail = detail.unwrap_or_default();
        let detail_quoted = || abridge(&detail, 2 * MAX_QUOTE);
        let notice = match ending {
            Ending::Ok => {
                let outcome = Outcome::Ok(result.unwrap_or_else(Json::null));
                Notice::Finished { worker, attempt, outcome, cause, neighbour }
            }
            Ending::Nok => {
                let outcome = Outcome::Failed { detail, result, retry };
                Notice::Finished { worker, attempt, outcome, cause, neighbour }
            }
            Ending::Lost => Notice::Lost {
                attempt,
                reason: format!("{name} of {owner} is lost: {}", detail_quoted()),
                loss: if retry { Loss::Shared } else { Loss::Alone },
            },
            Ending::Unfit => Notice::Unfit { worker, attempt, cause, detail },
            Ending::Returned => {
                let reason = format!("{name} of {owner} handed it back, which does not count: {}", detail_quoted());
                let loss = if cause == Cause::Recalled { Loss::Recalled } else { Loss::TakenAway };
                Notice::Lost { attempt, reason, loss: Loss::by_end(cause).unwrap_or(loss) }
            }
        };
        self.links.out.notice(notice);
    }

    /// The next offered slot. The node answers it with [`Slots::run`] or [`Slots::decline`].
    #[inline]
    pub fn next_offer(&self) -> Option<&Offer> {
        self.borrowing.offers.front()
    }

    /// Whether a job of this lane may run on an offered slot.
    pub fn fits(&self, offer: &Offer, lane: &Lane) -> bool {
        lane.needs == offer.slots.needs
            && self.may_go_to(&offer.lender, lane)
            && !self.borrowing.released.contains_key(offer.worker())
    }

    /// Uses the next offered slot for an attempt that the queue has started on its worker. If the gate says that the
    /// attempt is unstored, the lender hears of it after [`Slots::stored`].
    pub fn run(&mut self, lane: Lane, mut order: JobOrder, user: Option<&str>, gate: Gate, now: Time) {
        let Some(offer) = self.borrowing.offers.front_mut() else { return };
        let id = offer.lender.clone();
        let worker = offer.slots.worker.clone();
        let name = offer.slots.name.clone();
        offer.slots.count -= 1;
        if offer.slots.count == 0 {
            self.borrowing.offers.pop_front();
        } else if gate.is_alone {
            self.decline();
        }
        let link = self.borrowing.link_of(&id).expect("offers end with their link");
        let attempt = order.attempt.clone();
        let partner = &self.borrowing.lenders[&id].partner;
        let user = if partner.grant.is_some() || self.is_of_own_lab(partner) { user.map(str::to_owned) } else { None };
        if partner.grant.is_some() {
            self.add_locale(&mut order);
        }
        let unsent = Some(Box::new((link, order, user, gate)));
        let earlier = Duration::ZERO;
        let borrowed = Borrowed { lender: id, worker, lane, is_fetching: false, unsent, begun: now, earlier };
        self.begin(attempt.clone(), borrowed, &name, now);
        if !gate.is_unstored {
            self.stored(&attempt, now);
        }
        self.shortage.warm(now);
        self.shortage.changed(true);
    }

    /// Sends the RUN of an attempt whose number is stored. Does nothing unless that RUN waits here.
    pub fn stored(&mut self, attempt: &Attempt, now: Time) {
        let Some(borrowed) = self.borrowing.running.get_mut(attempt) else { return };
        let Some((link, order, user, gate)) = borrowed.unsent.take().map(|unsent| *unsent) else { return };
        let session = self.borrowing.lenders.get_mut(&borrowed.lender).and_then(|lender| lender.session.as_mut());
        // On another link the lender does not list the attempt, which is then queued again.
        let Some(session) = session.filter(|session| session.link == link) else { return };
        super::lender::use_want(&mut session.told, &borrowed.lane.method, &borrowed.lane.needs);
        let needs = borrowed.lane.needs.clone();
        session.confirmed = session.stored;
        let worker = borrowed.worker.clone();
        self.links.send(
            link,
            SlotMessage::Run { worker, received: session.stored, is_alone: gate.is_alone, needs, user, order },
            now,
        );
        // A WANT may have been sent meanwhile, from which this RUN takes one more slot.
        self.shortage.changed(true);
        self.is_unsettled = true;
    }

    /// Gives back the next offered slot, and all others of its worker.
    pub fn decline(&mut self) {
        let Some(Offer { lender, slots }) = self.borrowing.offers.pop_front() else { return };
        if let Some(session) = self.borrowing.session(&lender) {
            session.unused.push(Unused { worker: slots.worker, count: slots.count, needs: slots.needs });
        }
        // With an outdated want, the lender would offer the slot again at once.
        self.shortage.is_urgent = true;
    }

    /// Stops an attempt that nobody waits for any more. Does nothing unless it runs on a borrowed slot.
    pub fn unwanted(&mut self, attempt: &Attempt, reason: &str, now: Time) {
        let Some(Borrowed { lender, worker, unsent, lane, .. }) = self.end(attempt, false, now) else { return };
        let Some(unsent) = unsent else {
            return self.say_stop(&lender, worker, attempt.clone(), reason.to_owned(), now);
        };
        if let Some(session) = self.borrowing.session(&lender).filter(|session| session.link == unsent.0) {
            session.unused.push(Unused { worker, count: 1, needs: lane.needs });
            self.shortage.is_urgent = true;
        }
    }

    /// Tells the lender of an attempt its higher limits. Returns false if there is none, or it is away or too old.
    pub fn raise(&mut self, limits: &mutirao_wire::schedule::Limits, now: Time) -> bool {
        let borrowed = self.borrowing.running.get(&limits.attempt);
        let lender = borrowed.and_then(|it| self.borrowing.lenders.get(&it.lender)).filter(|it| it.partner.takes_raise);
        let Some(session) = lender.and_then(|lender| lender.session.as_ref()) else { return false };
        self.links.send(session.link, SlotMessage::Raise(limits.clone()), now);
        true
    }

    /// Whether any lender that is connected may get the jobs of a lane.
    pub fn has_lender_for(&self, lane: &Lane) -> bool {
        self.borrowing.lenders.keys().any(|id| self.may_go_to(id, lane))
    }

    /// The lenders to which there is a link.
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

    /// A lender without a link learns it when it lists the attempt on the next one.
    fn say_stop(&mut self, lender: &ServerId, worker: ServerId, attempt: Attempt, reason: String, now: Time) {
        if let Some(link) = self.borrowing.link_of(lender) {
            self.links.send(link, SlotMessage::Stop { worker, attempt, reason }, now);
        }
    }

    fn begin(&mut self, attempt: Attempt, borrowed: Borrowed, worker_name: &str, now: Time) {
        let lender = self.borrowing.lenders.get_mut(&borrowed.lender).expect("only a known lender gets attempts");
        lender.running += 1;
        let partner = (&borrowed.lender, lender.partner.name.as_str());
        let slots = borrowed.lane.needs.slots();
        let worker_name = lender.partner.name_of_worker(worker_name);
        self.book.begin(Side::Borrower, partner, (&borrowed.worker, &worker_name), slots, &mut self.links.out, now);
        self.borrowing.running.insert(attempt, borrowed);
        self.is_unsettled = true;
    }

    fn end(&mut self, attempt: &Attempt, is_ok: bool, now: Time) -> Option<Borrowed> {
        let borrowed = self.borrowing.running.remove(attempt)?;
        self.borrowing.lenders.get_mut(&borrowed.lender).expect("a lender with attempts is kept").running -= 1;
        if borrowed.is_fetching {
            self.book.count(Side::Borrower, &borrowed.lender, borrowed.lane.needs.slots(), true, now);
        }
        self.book.end(Side::Borrower, &borrowed.lender, &borrowed.worker, borrowed.lane.needs.slots(), is_ok, now);
        self.shortage.warm(now);
        self.is_unsettled = true;
        Some(borrowed)
    }

    pub(super) fn tick_borrowing(&mut self, now: Time) {
        let lost = self.borrowing.lenders.iter().filter(|(_, it)| it.give_up_at.is_some_and(|due| due <= now));
        for id in lost.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            let awaited = self.borrowing.awaited_at(&id, now);
            self.give_up(&id, &awaited.keys().cloned().collect(), "cannot be reached", now);
            self.look_out(now);
            let next = awaited.values().min().copied();
            self.borrowing.lenders.entry(id.clone()).and_modify(|lender| lender.give_up_at = next);
            match self.borrowing.link_of(&id) {
                // It has listed attempts that are given up now. On a new link it is told to stop them.
                Some(link) => self.hang_up(link, "it has not listed its attempts in time", now),
                None if next.is_some() => {}
                None => _ = self.borrowing.lenders.remove(&id),
            }
        }
        self.borrowing.asking.may_tell |= self.borrowing.released.values().any(|until| *until <= now);
        self.borrowing.released.retain(|_, until| *until > now);
    }
}
