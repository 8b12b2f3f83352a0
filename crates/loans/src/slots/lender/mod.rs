//! The lender's side: the guests, which are attempts of other masters on workers of this one.
//!
//! Each RUN ends in exactly one ENDED, unless its borrower stops it or is gone. An ENDED is kept until the borrower has
//! stored it. `offers` decides who gets a free slot, and `endings` what the result of a worker means.

mod endings;
mod offers;
mod people;
mod restart;
mod shown;
mod silence;
mod terms;

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::attempts::Loss;
use mutirao_state_machine::patience::Patience;
use mutirao_state_machine::worker_timing::lost_after;
use mutirao_state_machine::{LinkId, Outcome};
use mutirao_wire::cause::Cause;
use mutirao_wire::files::{FileOrder, is_fetching};
use mutirao_wire::guests::{GuestView, is_measurement, is_starvation};
use mutirao_wire::slots::{
    CIRCLE, Ended, Ending, MAX_WANTS, Method, RAN_CONFINED, RECALLED, Refusal, Side, SlotMessage, Unused, Want,
};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::traffic::Traffic;
use mutirao_wire::{Attempt, EventKind, JobOrder, JobOutput, Needs, OutputTaken, ServerId, ServiceName};
pub use offers::Spare;
pub use terms::Sender;

use super::links::Partner;
use super::{FileRoute, Lane, Notice, Slots};
use mutirao_state_machine::unread::Unread;

/// How long the result of a guest that was stopped may still arrive.
const LATE_WITHIN: Duration = Duration::from_secs(30);

/// A borrower that has not confirmed this many results gets no offers.
const MAX_UNCONFIRMED: usize = 4096;

/// A guest is known by its attempt and its worker. With two copies of a job, two masters can use one attempt.
type GuestKey = (Attempt, ServerId);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Guest {
    borrower: ServerId,
    is_command: bool,
    begun: Time,
    timeout: Duration,
    needs: Needs,
    /// The job waits for its files. That time does not count as a favour.
    is_fetching: bool,
    /// How long it had run before `begun`, when this master restarted.
    earlier: Duration,
    /// When it is given up, while its worker is silent or has not reconnected after that restart.
    awaited_until: Option<Time>,
    /// What that would mean, if its worker has fallen silent.
    loss: Option<Loss>,
    /// What the owner sees, if it is a job of a neighbour. Its duration is that before `begun`.
    shown: Option<Box<GuestView>>,
}

/// The jobs for which one borrower has room on one worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Share {
    worker_name: String,
    offered: u32,
    /// The needs of those offers that have any.
    offered_for: Vec<Needs>,
    running: u32,
}

impl Share {
    /// How many offers there are for these needs.
    fn offers(&self, needs: &Needs) -> u32 {
        let count = self.offered_for.iter().filter(|it| needs.is_plain() || *it == needs).count() as u32;
        if needs.is_plain() { self.offered - count } else { count }
    }
}

/// A master that borrows from this one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Borrower {
    partner: Partner,
    link: Option<LinkId>,
    /// When its guests are stopped. `Some` while it has no link.
    give_up_at: Option<Time>,
    patience: Patience,
    wants: Vec<Want>,
    shares: SortedMap<ServerId, Share>,
    /// The sums over `shares`.
    offered: u32,
    running: u32,
    /// The slots that its offers and guests take beyond one each.
    further_slots: u32,
    /// How many slots it has got for each of the needs that it wants, so that they take turns.
    dealt: SortedMap<Needs, u64>,
    /// Needs that it wants, but that no worker here could meet.
    unmet: Vec<(Needs, (Cause, String), Option<String>)>,
    /// The version of `python3` that it was told for each worker.
    told_pythons: SortedMap<ServerId, String>,
    /// Whether it has commands that workers here could run, but not confine.
    lacks_confinement: bool,
    /// What it wants and workers here could run, but the terms of their machines do not allow.
    barred: Vec<Refusal>,
    /// When its offers are withdrawn if it says nothing.
    offers_end: Time,
    /// It has let offers end, and gets no more until it speaks.
    is_silent: bool,
    /// The results that it has not confirmed, each with the name of its worker.
    results: VecDeque<(Ended, String)>,
    /// How many of these were sent on this link.
    sent: usize,
    /// How many it has confirmed on this link.
    confirmed: u64,
    unread: Unread,
    /// The turn at which it last got a slot.
    served: u64,
    /// It has run a guest since it last had no slot.
    has_run: bool,
    cools_until: Time,
    /// `WHOLE` and `REFUSAL` as it was told them on this link.
    told: Option<(bool, Vec<Refusal>)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Lending {
    borrowers: SortedMap<ServerId, Borrower>,
    guests: SortedMap<GuestKey, Guest>,
    /// Guests that were stopped, each with the time at which it is forgotten.
    stopped: SortedMap<GuestKey, Time>,
    /// When to look at `stopped`.
    forget_at: Option<Time>,
    /// The offered slots of each worker, to all borrowers together.
    reserved: SortedMap<ServerId, u32>,
    /// The room that guests leave for large jobs of borrowers, in the order in which these had their turn.
    holds: Vec<offers::Hold>,
    /// Set when a slot may have become free or a borrower may want more, so that new offers are considered.
    pub(super) may_lend: bool,
    /// Workers that an operator has released. Their guests are stopped at this time.
    pub(super) released: SortedMap<ServerId, Time>,
    /// The same workers are not lent until this time. Otherwise a stopped job would begin anew in the same place.
    pub(super) resting: SortedMap<ServerId, Time>,
    /// Why no worker takes guests, if the terms of all their machines say so.
    withheld: Option<String>,
    /// Whether the owners' programs leave no core free on any worker.
    lacks_cores: bool,
    /// When the next cool-down ends.
    warms_at: Option<Time>,
    turns: u64,
    is_lab: bool,
    departed: SortedMap<GuestKey, silence::Departed>,
    /// When the next awaited guest is given up.
    awaited_until: Option<Time>,
}

/// Counts a job off what is wanted.
pub(super) fn use_want(wants: &mut Vec<Want>, method: &Method, needs: &Needs) {
    if let Some(at) = wants.iter().position(|want| want.method == *method && want.needs == *needs) {
        wants[at].count = wants[at].count.saturating_sub(1);
        if wants[at].count == 0 {
            wants.remove(at);
        }
    }
}

impl Lending {
    pub(super) fn link_of(&self, borrower: &ServerId) -> Option<LinkId> {
        self.borrowers.get(borrower)?.link
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        let borrowers =
            self.borrowers.values().flat_map(|it| [it.give_up_at, (it.offered > 0).then_some(it.offers_end)]);
        borrowers
            .chain([self.forget_at, self.warms_at, self.awaited_until])
            .flatten()
            .chain(self.released.values().chain(self.resting.values()).copied())
            .min()
    }

    pub(super) fn excuse(&mut self, lost: Duration) {
        for borrower in self.borrowers.values_mut() {
            borrower.give_up_at = borrower.give_up_at.map(|due| due + lost);
            borrower.offers_end = borrower.offers_end + lost;
        }
    }

    /// `booked`: the number of slots according to the book.
    pub(super) fn check_invariants(&self, booked: usize) {
        assert_eq!(self.guests.values().map(|guest| guest.needs.slots() as usize).sum::<usize>(), booked);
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

impl Slots {
    /// Tells a borrower on a new link what this master has of it.
    pub(super) fn borrower_linked(&mut self, link: LinkId, partner: Partner, now: Time) {
        let id = partner.id.clone();
        let borrower = self.lending.borrowers.entry(id.clone()).or_insert_with(|| Borrower::new(partner.clone(), now));
        borrower.partner = partner;
        borrower.link = Some(link);
        borrower.give_up_at = None;
        borrower.patience = self.patience;
        let guests = self.lending.guests.iter().filter(|(_, guest)| guest.borrower == id);
        let running = guests.map(|((attempt, worker), _)| (attempt, worker, &borrower.shares[worker].worker_name));
        // In a lab, a listed attempt takes the place of its replacement, so it must have something to show.
        let is_listed = |ending| self.patience == Patience::Strict || matches!(ending, Ending::Ok | Ending::Nok);
        let ended = borrower.results.iter().filter(|(ended, _)| is_listed(ended.ending));
        let ended = ended.map(|(ended, name)| (&ended.attempt, &ended.worker, name));
        for (attempt, worker, name) in running.chain(ended) {
            let hold = SlotMessage::Hold { worker: worker.clone(), name: name.clone(), attempt: attempt.clone() };
            self.links.send(link, hold, now);
        }
        for output in borrower.unread.all() {
            self.links.send(link, SlotMessage::Output(output), now);
        }
        self.lending.may_lend = true;
    }

    pub(super) fn borrower_unlinked(&mut self, link: LinkId, id: &ServerId, now: Time) {
        if self.lending.link_of(id) != Some(link) {
            return;
        }
        self.withdraw_offers(id);
        let borrower = self.lending.borrowers.get_mut(id).expect("it has a link");
        // Its guests are stopped no later than it gives them up. A neighbour, whose token may be revoked, cannot ask
        // for more time than this master takes itself.
        let Partner { timeout, grant, .. } = &borrower.partner;
        let timeout = if grant.is_some() { self.links.own.timeout.min(*timeout) } else { *timeout };
        let gives_up = now + lost_after(timeout);
        let has_nothing = borrower.running == 0 && borrower.results.is_empty();
        borrower.give_up_at = Some(if has_nothing { borrower.cools_until.max(now) } else { gives_up });
        borrower.link = None;
        borrower.wants.clear();
        borrower.sent = 0;
        borrower.confirmed = 0;
        borrower.told = None;
        borrower.told_pythons.clear();
        if has_nothing && borrower.cools_until <= now {
            self.lending.borrowers.remove(id);
        }
        self.wait_for_borrower(id, now);
    }

    /// Handles a message of a borrower. Returns false if no borrower may send it.
    pub(super) fn borrower_says(&mut self, id: &ServerId, message: SlotMessage, now: Time) -> bool {
        let Some(borrower) = self.lending.borrowers.get_mut(id) else { return false };
        borrower.is_silent = false;
        borrower.offers_end = now + offers::OFFERED_FOR;
        self.lending.may_lend = true;
        match message {
            SlotMessage::Want { mut wants, unused, received } => {
                wants.retain(|want| want.count > 0);
                wants.truncate(MAX_WANTS);
                // Needs that are new start level with the others, so that they have no turns to catch up on.
                borrower.dealt.retain(|needs, _| wants.iter().any(|want| want.needs == *needs));
                let least = borrower.dealt.values().copied().min().unwrap_or(0);
                for want in wants.iter() {
                    _ = borrower.dealt.entry(want.needs.clone()).or_insert(least);
                }
                borrower.wants = wants;
                borrower.confirm(received);
                for Unused { worker, count, needs } in unused.iter() {
                    self.unreserve(id, worker, *count, needs);
                }
            }
            SlotMessage::Run { worker, received, is_alone, needs, user, order } => {
                borrower.confirm(received);
                if borrower.results.len() > 2 * MAX_UNCONFIRMED {
                    return false;
                }
                // A neighbour's names mean other people.
                let person = if borrower.partner.grant.is_none() { user.clone() } else { None };
                let named = user.map(|user| ((order.attempt.clone(), worker.clone()), user));
                self.start(id, worker, (order, person), needs, is_alone, now);
                if let Some((key, user)) = named {
                    self.name_user(id, &key, &user);
                }
            }
            SlotMessage::Stop { worker, attempt, reason } => {
                let key = (attempt, worker);
                if self.lending.guests.get(&key).is_some_and(|guest| guest.borrower == *id) {
                    self.stop(key, reason, now);
                }
            }
            SlotMessage::Taken(taken) => self.pass_taken(id, taken),
            SlotMessage::Raise(limits) => {
                for worker in borrower.shares.keys() {
                    let guest = self.lending.guests.get_mut(&(limits.attempt.clone(), worker.clone()));
                    if let Some(guest) = guest.filter(|guest| guest.borrower == *id) {
                        guest.timeout = guest.timeout.max(limits.timeout.saturating_sub(guest.earlier));
                        self.links.out.notice(Notice::Raise { worker: worker.clone(), limits: limits.clone() });
                    }
                }
            }
            _ => return false,
        }
        true
    }

    fn pass_taken(&mut self, id: &ServerId, taken: OutputTaken) {
        let Some(borrower) = self.lending.borrowers.get_mut(id) else { return };
        borrower.unread.taken(&taken);
        let has_it = |worker: &&ServerId| {
            let guest = self.lending.guests.get(&(taken.attempt.clone(), (*worker).clone()));
            guest.is_some_and(|guest| guest.borrower == *id)
        };
        if let Some(worker) = borrower.shares.keys().find(has_it).cloned() {
            self.links.out.notice(Notice::Taken { worker, taken });
        }
    }

    /// Starts a guest on a slot that is offered to its borrower, or hands it back.
    fn start(
        &mut self,
        id: &ServerId,
        worker: ServerId,
        (mut order, person): (JobOrder, Option<String>),
        needs: Needs,
        is_alone: bool,
        now: Time,
    ) {
        let borrower = self.lending.borrowers.get_mut(id).expect("it has just spoken");
        let has_room = FileOrder::change(&mut order, |files| {
            files.master = Some(borrower.partner.address.to_string());
            files.scope = Some(id.to_string());
            true
        });
        let wrapped = FileOrder::of(&order.service, &order.params).and_then(|(it, _)| ServiceName::new(it.service));
        let method = Method { service: wrapped.unwrap_or_else(|| order.service.clone()), method: order.method.clone() };
        let circle = borrower.partner.circle().map(str::to_owned);
        if let Some(confining) = borrower.confining(&method) {
            // Only the worker knows for certain whether it trusts a circle.
            order.method =
                if circle.is_some() { ServiceName::new(CIRCLE).expect("a name of letters") } else { confining };
        }
        use_want(&mut borrower.wants, &method, &needs);
        let share = borrower.shares.get(&worker).filter(|share| share.offers(&needs) > 0);
        let name = share.map_or(worker.short(), |share| &share.worker_name).to_owned();
        let key = (order.attempt.clone(), worker.clone());
        // The result of an id of this master could be taken for that of its own job.
        let own_prefix = format!("{}-", self.links.own.server_id.short());
        let refusal = if share.is_none() {
            Some((Ending::Returned, "the slot is not offered any more"))
        } else if self.lending.guests.contains_key(&key) || order.attempt.job_id.as_str().starts_with(&own_prefix) {
            Some((Ending::Unfit, "its owner has a job with the same id"))
        } else if order.call || !borrower.may_run(&method, &self.links.own) {
            Some((Ending::Unfit, "its owner does not allow this job"))
        } else {
            (!has_room).then_some((Ending::Unfit, "PARAMS leaves no room for the address of the files"))
        };
        if let Some((ending, why)) = refusal {
            borrower.results.push_back((endings::without_result(key, ending, Cause::HandedBack, why), name));
            return self.unreserve(id, &worker, 1, &needs);
        }
        let guest = Guest {
            borrower: id.clone(),
            is_command: method.service.as_str() == "shell",
            begun: now,
            timeout: order.timeout,
            needs: needs.clone(),
            is_fetching: false,
            earlier: Duration::ZERO,
            awaited_until: None,
            loss: None,
            shown: shown::begun(&borrower.partner, (&worker, &name), &order, &method, needs.slots()),
        };
        self.add_guest(key, guest, name, now);
        self.unreserve(id, &worker, 1, &needs);
        self.links.out.notice(Notice::Start { worker, order, needs, is_alone, sender: Sender { person, circle } });
    }

    fn add_guest(&mut self, key: GuestKey, guest: Guest, worker_name: String, now: Time) {
        let borrower = self.lending.borrowers.get_mut(&guest.borrower).expect("only a known borrower has guests");
        let slots = guest.needs.slots();
        let partner = (&guest.borrower, borrower.partner.name.as_str());
        self.book.begin(Side::Lender, partner, (&key.1, &worker_name), slots, &mut self.links.out, now);
        let share = borrower.shares.entry(key.1.clone()).or_default();
        share.worker_name = worker_name;
        share.running += 1;
        borrower.running += 1;
        borrower.has_run = true;
        borrower.further_slots += slots - 1;
        self.lending.stopped.remove(&key);
        self.lending.guests.insert(key, guest);
    }

    /// The borrowers to which there is a link.
    pub fn routes_to_borrowers(&self) -> impl Iterator<Item = FileRoute<'_>> {
        let borrowers = self.lending.borrowers.values();
        borrowers.filter_map(|it| Some(self.links.file_route(it.link?, &it.partner, it.running as usize)))
    }

    /// Whether an attempt of this borrower runs on any own worker.
    pub fn is_guest_of(&self, borrower: &ServerId, attempt: &Attempt) -> bool {
        self.host_of(borrower, attempt).is_some()
    }

    /// The own worker that runs an attempt of this borrower.
    pub fn host_of(&self, borrower: &ServerId, attempt: &Attempt) -> Option<&ServerId> {
        let known = self.lending.borrowers.get(borrower)?;
        let guest_on = |worker: &ServerId| self.lending.guests.get(&(attempt.clone(), worker.clone()));
        known.shares.keys().find(|worker| guest_on(worker).is_some_and(|guest| guest.borrower == *borrower))
    }

    /// Whether any result of a worker may belong to a guest.
    #[inline]
    pub fn has_guests(&self) -> bool {
        !self.lending.guests.is_empty() || !self.lending.stopped.is_empty()
    }

    /// Whether an attempt on an own worker is a guest, or was one a moment ago.
    pub fn is_guest(&self, worker: &ServerId, attempt: &Attempt) -> bool {
        let key = (attempt.clone(), worker.clone());
        self.lending.guests.contains_key(&key) || self.lending.stopped.contains_key(&key)
    }

    /// The worker of a guest has reported its end.
    pub fn guest_ended(&mut self, worker: &ServerId, attempt: Attempt, outcome: Outcome, cause: Cause, now: Time) {
        let key = (attempt, worker.clone());
        let Some(guest) = self.lending.guests.get(&key) else { return };
        let cannot_have_timed_out = now.since(guest.begun) < guest.timeout;
        let mut ended = endings::of_outcome(key.clone(), outcome, cause, guest.is_command, cannot_have_timed_out);
        let is_confined =
            || self.lending.borrowers[&guest.borrower].partner.grant.as_ref().is_some_and(|it| it.confined);
        if ended.ending == Ending::Nok && guest.is_command && is_confined() {
            ended.detail.get_or_insert_default().push_str(RAN_CONFINED);
            if !matches!(cause, Cause::SetupFailed | Cause::Raised | Cause::OutOfMemory) {
                ended.cause = Some(Cause::Confined);
            }
        }
        self.end_guest(&key, Some(ended), now);
    }

    /// A guest has no result.
    pub fn guest_lost(&mut self, worker: &ServerId, attempt: Attempt, reason: &str, loss: Loss, now: Time) {
        let key = (attempt, worker.clone());
        let ending = if matches!(loss, Loss::Shared | Loss::Alone) { Ending::Lost } else { Ending::Returned };
        let mut ended = endings::without_result(key.clone(), ending, Cause::Other, reason);
        ended.retry = loss == Loss::Shared;
        self.end_guest(&key, Some(ended), now);
    }

    /// An own worker has passed on output. Returns whether it is that of a guest.
    pub fn guest_printed(&mut self, worker: &ServerId, output: &JobOutput, now: Time) -> bool {
        let key = (Attempt { job_id: output.job_id.clone(), attempt: output.attempt }, worker.clone());
        let Some(guest) = self.lending.guests.get(&key) else { return false };
        let borrower = self.lending.borrowers.get_mut(&guest.borrower).expect("a borrower with guests is kept");
        borrower.unread.keep(output);
        if let Some(link) = borrower.link {
            self.links.send(link, SlotMessage::Output(output.clone()), now);
        }
        true
    }

    /// An own worker has said what a job has printed so far. Returns whether that job is a guest.
    pub fn guest_progressed(&mut self, worker: &ServerId, progress: &mutirao_wire::Progress, now: Time) -> bool {
        let Some(guest) = self.lending.guests.get_mut(&(progress.attempt.clone(), worker.clone())) else {
            return is_measurement(progress);
        };
        guest.note_usage(&progress.result);
        let takes_starved = self.lending.borrowers[&guest.borrower].partner.takes_starved;
        if is_measurement(progress) && !(takes_starved && is_starvation(progress)) {
            return true;
        }
        let waits = is_fetching(progress) == Some(true);
        if Traffic::in_report(progress).is_none() && std::mem::replace(&mut guest.is_fetching, waits) != waits {
            self.book.count(Side::Lender, &guest.borrower, guest.needs.slots(), !waits, now);
        }
        let borrower = self.lending.borrowers.get(&guest.borrower).filter(|it| it.partner.takes_progress);
        if let Some(link) = borrower.and_then(|borrower| borrower.link) {
            self.links.send(link, SlotMessage::Progress(progress.clone()), now);
        }
        true
    }

    /// Stops the youngest guest that keeps a job of this master waiting for longer than the grace time. Call it after
    /// [`Slots::waiting`]. `blocks`: whether a guest on a worker is in the way of a lane. Returns the worker and the
    /// lane if a guest is stopped.
    pub fn make_room(
        &mut self,
        blocks: &dyn Fn(&ServerId, &Attempt, &Lane) -> bool,
        now: Time,
    ) -> Option<(ServerId, Lane)> {
        let in_the_way = self.shortage.overdue(self.policy.grace, now).find_map(|(lane, waited)| {
            let guests = self.recallable().filter(|((attempt, worker), _)| blocks(worker, attempt, lane));
            guests.max_by_key(|(_, guest)| guest.begun).map(|(key, _)| (key.clone(), lane.clone(), waited))
        });
        let (key, lane, waited) = in_the_way?;
        let reason = format!("{RECALLED}, which had waited {} s", Seconds(waited));
        let (attempt, worker) = &key;
        let borrower = &self.lending.borrowers[&self.lending.guests[&key].borrower].partner.name;
        let detail = format!("job {} of {borrower} goes back: {reason}", attempt.job_id);
        self.links.out.decision(worker, detail.clone());
        self.links.out.event(EventKind::WorkerRecalled, Some(worker.clone()), detail);
        self.hand_back(key.clone(), Cause::Recalled, reason, now);
        // The node assigns the slot, and then shows whether another job is overdue.
        self.shortage.is_urgent = true;
        Some((key.1, lane))
    }

    /// Stops all guests, or those on one worker, and hands them back at once.
    pub fn dismiss(&mut self, worker: Option<&ServerId>, reason: &str, now: Time) {
        let guests = self.lending.guests.keys().filter(|(_, it)| worker.is_none_or(|worker| worker == it));
        let guests: Vec<GuestKey> = guests.cloned().collect();
        for key in guests {
            self.hand_back(key, Cause::HandedBack, reason.to_owned(), now);
        }
        self.settle_lending(now);
    }

    fn hand_back(&mut self, key: GuestKey, cause: Cause, reason: String, now: Time) {
        self.end_guest(&key, Some(endings::without_result(key.clone(), Ending::Returned, cause, &reason)), now);
        self.stop(key, reason, now);
    }

    fn stop(&mut self, key: GuestKey, reason: String, now: Time) {
        self.end_guest(&key, None, now);
        self.lending.stopped.insert(key.clone(), now + LATE_WITHIN);
        self.lending.forget_at.get_or_insert(now + LATE_WITHIN);
        self.links.out.notice(Notice::Stop { attempt: key.0, worker: key.1, reason });
    }

    fn end_guest(&mut self, key: &GuestKey, ended: Option<Ended>, now: Time) {
        let Some(mut guest) = self.lending.guests.remove(key) else { return };
        if let Some(notice) = guest.farewell(ended.as_ref(), now) {
            self.links.out.notice(notice);
        }
        let (attempt, worker) = key;
        let is_ok = ended.as_ref().is_some_and(|ended| ended.ending == Ending::Ok);
        if guest.is_fetching {
            self.book.count(Side::Lender, &guest.borrower, guest.needs.slots(), true, now);
        }
        self.book.end(Side::Lender, &guest.borrower, worker, guest.needs.slots(), is_ok, now);
        let borrower = self.lending.borrowers.get_mut(&guest.borrower).expect("a borrower with guests is kept");
        let share = borrower.shares.get_mut(worker).expect("a guest has its share");
        share.running -= 1;
        borrower.running -= 1;
        borrower.further_slots -= guest.needs.slots() - 1;
        match ended {
            Some(ended) => borrower.results.push_back((ended, share.worker_name.clone())),
            None => borrower.unread.forget(attempt),
        }
        if share.running + share.offered == 0 {
            borrower.shares.remove(worker);
        }
        self.lending.may_lend = true;
        self.is_unsettled = true;
    }

    pub(super) fn tick_lending(&mut self, now: Time) {
        let is_due = |due: Option<Time>| due.is_some_and(|due| due <= now);
        let slow = self.lending.borrowers.iter().filter(|(_, it)| it.offered > 0 && it.offers_end <= now);
        for id in slow.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.withdraw_offers(&id);
            self.lending.borrowers.entry(id).and_modify(|borrower| borrower.is_silent = true);
        }
        let gone = self.lending.borrowers.iter().filter(|(_, it)| is_due(it.give_up_at));
        for id in gone.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.give_up_borrower(&id, now);
        }
        let released = self.lending.released.iter().filter(|(_, until)| **until <= now);
        for worker in released.map(|(worker, _)| worker.clone()).collect::<Vec<_>>() {
            self.lending.released.remove(&worker);
            self.lending.may_lend = true;
            self.dismiss(Some(&worker), "an operator has released the worker", now);
        }
        self.lending.may_lend |= self.lending.resting.values().any(|until| *until <= now);
        self.lending.resting.retain(|_, until| *until > now);
        if self.lending.awaited_until.take_if(|until| *until <= now).is_some() {
            self.stop_awaiting(None, now);
        }
        if is_due(self.lending.forget_at) {
            self.lending.stopped.retain(|_, until| *until > now);
            self.lending.forget_at = self.lending.stopped.values().max().copied();
        }
        self.lending.may_lend |= self.lending.warms_at.take_if(|due| *due <= now).is_some();
    }
}

impl Borrower {
    fn new(partner: Partner, now: Time) -> Borrower {
        Borrower {
            partner,
            link: None,
            give_up_at: None,
            patience: Patience::Strict,
            wants: Vec::new(),
            shares: SortedMap::new(),
            offered: 0,
            running: 0,
            further_slots: 0,
            dealt: SortedMap::new(),
            unmet: Vec::new(),
            told_pythons: SortedMap::new(),
            lacks_confinement: false,
            barred: Vec::new(),
            offers_end: now,
            is_silent: false,
            results: VecDeque::new(),
            sent: 0,
            confirmed: 0,
            unread: Unread::default(),
            served: 0,
            has_run: false,
            cools_until: now,
            told: None,
        }
    }

    /// Forgets the results that it has stored. `received` counts from the start of the link.
    fn confirm(&mut self, received: u64) {
        while self.confirmed < received && self.sent > 0 {
            if let Some((ended, _)) = self.results.pop_front() {
                self.unread.forget(&ended.attempt);
            }
            self.sent -= 1;
            self.confirmed += 1;
        }
    }
}
