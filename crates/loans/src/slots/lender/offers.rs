//! Decides who gets a free slot, and tells the borrowers.
//!
//! An offered slot is reserved until the borrower uses it or gives it back, which takes one round trip.

use std::cmp::Reverse;
use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::LinkId;
use mutirao_state_machine::room::Room;
use mutirao_wire::cause::Cause;
use mutirao_wire::slots::{CIRCLE, Hello, ISOLATED, MAX_OFFERED_AGAIN, Method, Offered, Refusal, SlotMessage, Want};
use mutirao_wire::software::{python_of_circles, usual_python};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{Needs, ServerId, ServiceName, ServiceOffer};

use super::{Borrower, MAX_UNCONFIRMED};
use crate::slots::links::Links;
use crate::slots::{Notice, Rule, Slots, refusals};
use crate::whole::Lend;

/// Offers are withdrawn if their borrower says nothing for this long, so that it cannot block the owner's workers.
pub(super) const OFFERED_FOR: Duration = Duration::from_millis(750);

/// The most names of workers and methods in one OFFER. Even the longest ones fit into a line.
const NAMES_PER_OFFER: usize = 128;

/// `NEEDS` take as much of a line as this many names.
const NAMES_PER_NEEDS: usize = 5;

/// Maximum number of holds for all borrowers together.
const MAX_HOLDS: usize = 16;

/// A borrower with this many slots wins a tie for the slot on which its job has just ended, because that offer needs no
/// message of its own. With fewer, one slot matters too much, so they take turns.
const KEEPS_FROM: u32 = 8;

/// A worker of this master with slots that no job of this master needs.
#[derive(Clone, Copy, Debug)]
pub struct Spare<'a> {
    pub worker: &'a ServerId,
    pub name: &'a str,
    /// What is neither busy nor reserved.
    pub room: Room<'a>,
    /// All of it, as if it ran nothing.
    pub whole: Room<'a>,
    pub services: &'a [ServiceOffer],
    /// The cores that are left for further confined guests.
    pub cores: u32,
}

/// Room on a worker that no other guest gets, until a large job of this borrower fits. Jobs of the owner ignore it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Hold {
    borrower: ServerId,
    needs: Needs,
    worker: ServerId,
}

impl Hold {
    fn is_for(&self, borrower: &ServerId, needs: &Needs) -> bool {
        self.borrower == *borrower && self.needs == *needs
    }
}

impl Borrower {
    /// Whether its jobs of this method may run on the workers of the master `own`.
    pub(super) fn may_run(&self, method: &Method, own: &Hello) -> bool {
        // A worker refuses commands of an open master. It cannot tell that the job comes from one that is not its own.
        let would_expose = method.service.as_str() == "shell" && self.partner.is_open && !own.open;
        !would_expose && self.partner.grant.as_ref().is_none_or(|grant| grant.may_run(method))
    }

    /// The method that a worker runs in place of this one, if its job must be confined.
    pub(super) fn confining(&self, method: &Method) -> Option<ServiceName> {
        self.partner.grant.as_ref()?.confining(method)
    }

    /// Whether its commands run confined and without a network on this worker.
    fn is_isolated_on(&self, spare: &Spare<'_>) -> bool {
        self.partner.grant.as_ref().is_some_and(|grant| grant.confined)
            && spare.has_shell(if self.lacks_grants_on(spare) { CIRCLE } else { ISOLATED })
    }

    /// The version that its commands get as `python3` on this worker.
    fn python_on(&self, spare: &Spare<'_>) -> Option<String> {
        let stock = spare.whole.whole_stock()?;
        if self.lacks_grants_on(spare) {
            return python_of_circles(stock);
        }
        usual_python(stock, self.partner.grant.as_ref().is_some_and(|grant| grant.confined))
    }

    /// Whether these jobs are better off waiting at home than for a busy core here.
    fn needs_free_cores(&self, want: &Want) -> bool {
        want.has_home && self.confining(&want.method).is_some()
    }

    /// What it wants with these needs that a worker may run.
    pub(super) fn wants_of<'a>(
        &'a self,
        spare: &'a Spare<'a>,
        needs: &'a Needs,
        own: &'a Hello,
    ) -> impl Iterator<Item = &'a Want> {
        let has_cores = move |want| needs.slots() <= spare.cores || !self.needs_free_cores(want);
        self.wants.iter().filter(move |want| want.needs == *needs && has_cores(*want)).filter(
            move |Want { method, except, .. }| {
                let has =
                    |name: &ServiceName| spare.services.iter().any(|it| it.name == method.service && it.has(name));
                let is_offered = has(&method.method) && self.confining(method).as_ref().is_none_or(has);
                is_offered
                    && spare.admits(self.partner.circle(), method.service.as_str())
                    && !except.contains(spare.worker)
                    && self.may_run(method, own)
            },
        )
    }

    pub(super) fn can_take(&self) -> bool {
        !self.wants.is_empty() && !self.is_silent && self.results.len() < MAX_UNCONFIRMED
    }

    fn slots(&self) -> u32 {
        self.offered + self.running + self.further_slots
    }

    /// Whether more of its jobs with these needs could run on a worker than it has offers for.
    pub(super) fn wants_more(&self, spare: &Spare<'_>, needs: &Needs, own: &Hello) -> bool {
        let wanted = self.wants_of(spare, needs, own).fold(0, |sum, want| want.count.saturating_add(sum));
        let offered = || self.shares.values().map(|share| u64::from(share.offers(needs))).sum::<u64>();
        wanted > 0 && spare.whole.fits(needs) && (u64::from(self.offered) < wanted || offered() < wanted)
    }

    /// Whether it has many slots, and the offer of this worker could go with a result.
    fn keeps(&self, worker: &ServerId) -> bool {
        self.slots() >= KEEPS_FROM && self.results.iter().skip(self.sent).any(|(ended, _)| ended.worker == *worker)
    }

    /// Sends the results that wait, and these offers. An offer goes with the result of its slot if it can.
    pub(super) fn flush(&mut self, link: LinkId, mut offers: Vec<Offered>, links: &mut Links, now: Time) {
        for (ended, _) in self.results.iter().skip(self.sent) {
            let mut ended = ended.clone();
            let fits = |it: &&mut Offered| {
                it.worker == ended.worker
                    && it.count > 0
                    && it.needs.is_plain()
                    && it.time.is_none()
                    && it.methods.len() <= MAX_OFFERED_AGAIN
            };
            // A result has no room for the worker's Python, which the borrower must know before it uses the slot.
            let is_known = |offer: &&mut Offered| self.told_pythons.get(&offer.worker) == offer.python.as_ref();
            if let Some(offer) = offers.iter_mut().find(fits).filter(is_known) {
                offer.count -= 1;
                ended.methods.clone_from(&offer.methods);
                ended.is_isolated = offer.is_isolated;
            }
            links.send(link, SlotMessage::Ended(ended), now);
        }
        self.sent = self.results.len();
        offers.retain(|offer| offer.count > 0);
        if self.told_pythons.len() >= mutirao_state_machine::MAX_WORKERS {
            self.told_pythons.clear();
        }
        self.told_pythons.extend(offers.iter().filter_map(|offer| Some((offer.worker.clone(), offer.python.clone()?))));
        while !offers.is_empty() {
            let mut names = 0;
            let fitting = offers.iter().take_while(|offer| {
                names += 1 + offer.methods.len() + if offer.needs.is_plain() { 0 } else { NAMES_PER_NEEDS };
                names <= NAMES_PER_OFFER
            });
            let count = fitting.count().max(1);
            self.say_offer(link, offers.drain(..count).collect(), links, now);
        }
    }

    fn say_offer(&self, link: LinkId, workers: Vec<Offered>, links: &mut Links, now: Time) {
        let (whole, mut refusals) = self.told.clone().unwrap_or_default();
        let refusal = refusals::sentence(&refusals);
        refusals.truncate(if workers.is_empty() { refusals::MAX_LISTED } else { 0 });
        links.send(link, SlotMessage::Offer { workers, whole, refusal, refusals }, now);
    }
}

impl Slots {
    /// Whether the node must call [`Slots::lend`] now.
    #[inline]
    pub fn wants_spares(&self) -> bool {
        self.lending.may_lend && !self.lending.borrowers.is_empty()
    }

    /// The methods that any borrower wants. A method may appear several times.
    pub fn wanted(&self) -> impl Iterator<Item = &Method> {
        self.lending.borrowers.values().flat_map(|borrower| &borrower.wants).map(|want| &want.method)
    }

    /// Whether a master gets slots here, so that it needs no worker whole whose slots can be lent.
    pub fn lends_slots_to(&self, peer: &ServerId) -> bool {
        self.policy.rule == Rule::Slots && self.lending.borrowers.get(peer).is_some_and(|it| !it.wants.is_empty())
    }

    /// Whether the rule and the settings let other masters ask for slots.
    pub fn is_open_to_borrowers(&self) -> bool {
        self.policy.rule == Rule::Slots && self.policy.lend != Lend::Nobody
    }

    /// Why a worker has no guests. `None`: no master asks for slots.
    pub fn why_not_lent(&self) -> Option<String> {
        let mut waiting = self.lending.borrowers.values().filter(|borrower| !borrower.wants.is_empty());
        let borrower = waiting.next()?;
        let name = &borrower.partner.name;
        Some(match borrower.told.as_ref().and_then(|(_, told)| refusals::sentence(told)) {
            Some(refusal) => format!("{name} asks for slots, but this master {refusal}"),
            None => format!("{name} asks for slots, and gets those that are free, may be lent and can run its jobs"),
        })
    }

    /// Sets why no worker takes guests, and whether none has a free core. Call it before [`Slots::lend`].
    pub fn set_withheld(&mut self, why: Option<&str>, lacks_cores: bool) {
        self.lending.lacks_cores = lacks_cores;
        self.lending.withheld = why.map(str::to_owned);
    }

    /// Whether any borrower's commands are confined here.
    pub fn has_confined_borrower(&self) -> bool {
        self.lending.borrowers.values().flat_map(|borrower| &borrower.partner.grant).any(|grant| grant.confined)
    }

    /// How many guests that can be recalled run on workers that `fits`.
    pub fn guests_on(&self, fits: &dyn Fn(&ServerId) -> bool) -> usize {
        self.recallable().filter(|((_, worker), _)| fits(worker)).count()
    }

    /// Whether slots of an own worker are lent or offered.
    pub fn is_shared(&self, worker: &ServerId) -> bool {
        self.lending.borrowers.values().any(|borrower| borrower.shares.contains_key(worker))
    }

    /// Checks the wants with needs against the own workers. Call it before [`Slots::lend`]. `could_take`: whether this
    /// worker, or else any, would start such a job if it ran nothing else. `remark`: what to add to a refusal of needs.
    /// `has`: what the workers have in place of the software for them.
    pub fn review_wants(
        &mut self,
        remark: &dyn Fn(&Needs) -> (Cause, String),
        has: &dyn Fn(&Needs) -> Option<String>,
        could_take: &dyn Fn(Option<&ServerId>, &Want) -> bool,
    ) {
        for borrower in self.lending.borrowers.values_mut() {
            let unmet = borrower.wants.iter().filter(|want| !want.needs.is_plain() && !could_take(None, want));
            borrower.unmet = unmet.map(|want| (want.needs.clone(), remark(&want.needs), has(&want.needs))).collect();
            borrower.lacks_confinement = borrower.wants.iter().any(|want| {
                let confined = borrower.confining(&want.method).map(|method| Method { method, ..want.method.clone() });
                confined
                    .is_some_and(|method| could_take(None, want) && !could_take(None, &Want { method, ..want.clone() }))
            });
        }
        self.lending.holds.retain(|Hold { borrower, needs, worker }| {
            let mut wants = self.lending.borrowers.get(borrower).into_iter().flat_map(|borrower| &borrower.wants);
            wants.any(|want| want.needs == *needs && !want.except.contains(worker) && could_take(Some(worker), want))
        });
    }

    /// Offers free slots. `healthy`: the number of own workers that take jobs; only needed if some are kept.
    /// `has_whole`: there are workers that can only be lent whole. `is_member`: whether a master is in this group.
    pub fn lend(
        &mut self,
        spares: &[Spare<'_>],
        (healthy, has_whole): (usize, bool),
        is_member: &dyn Fn(&ServerId) -> bool,
        now: Time,
    ) {
        self.lending.may_lend = false;
        self.is_unsettled = true;
        let mut eligible = Vec::new();
        let mut news = SortedSet::new();
        let mut told = Vec::new();
        for (id, borrower) in self.lending.borrowers.iter().filter(|(_, it)| it.link.is_some()) {
            let is_whole = self.policy.rule == Rule::Threshold && borrower.partner.grant.is_none();
            let refusal = self.refusal(borrower, healthy, is_member, now);
            if refusal.is_none() && borrower.can_take() {
                eligible.push(id.clone());
            }
            let refusals = refusal.map_or_else(|| self.forbidden(borrower), |refusal| vec![refusal]);
            let state = Some((has_whole || is_whole, refusals));
            if borrower.told != state {
                told.push((id.clone(), state));
            }
        }
        for (id, state) in told {
            self.lending.borrowers.entry(id.clone()).and_modify(|borrower| borrower.told = state);
            news.insert(id);
        }
        self.lending.holds.retain(|hold| eligible.contains(&hold.borrower));
        let mut offers = self.deal(spares, &eligible, healthy, now);
        for (id, borrower) in &mut self.lending.borrowers {
            let Some(link) = borrower.link else { continue };
            if news.contains(id) {
                borrower.say_offer(link, Vec::new(), &mut self.links, now);
            }
            borrower.flush(link, offers.remove(id).unwrap_or_default(), &mut self.links, now);
        }
    }

    /// Why a borrower gets no slot at all.
    fn refusal(
        &self,
        borrower: &Borrower,
        healthy: usize,
        is_member: &dyn Fn(&ServerId) -> bool,
        now: Time,
    ) -> Option<Refusal> {
        let partner = &borrower.partner;
        let keep = self.policy.keep;
        let is_in_group = || partner.is_recognised && is_member(&partner.id);
        let (cause, detail) = match self.policy.lend {
            Lend::Nobody => (Cause::Other, "lends to nobody (lend=nobody)".to_owned()),
            Lend::Group if !is_in_group() => (Cause::Other, "lends to its own group only (lend=group)".to_owned()),
            _ if self.policy.rule == Rule::Threshold && partner.grant.is_none() => (
                Cause::StaysHere,
                "lends only whole workers, to a master that is saturated (threshold rule)".to_owned(),
            ),
            _ if keep > 0 && healthy <= keep as usize => (Cause::Other, format!("keeps all its workers (keep={keep})")),
            _ if now < borrower.cools_until => (
                Cause::LenderAway,
                format!("pauses after the last loan (cooldown={} s)", Seconds(self.policy.cooldown)),
            ),
            _ => (Cause::LenderAway, format!("lends no worker now: {}", self.lending.withheld.as_ref()?)),
        };
        Some(refusals::of_all(cause, detail))
    }

    /// What a borrower wants but may not run here.
    fn forbidden(&self, borrower: &Borrower) -> Vec<Refusal> {
        let grant = borrower.partner.grant.as_ref();
        let mut clauses = Vec::new();
        let mut wanted: u64 = 0;
        for want @ Want { method, count, needs, .. } in &borrower.wants {
            let mut has = None;
            let (cause, detail) = if grant.is_some_and(|grant| !grant.may_run(method)) {
                (Cause::Other, refusals::of_method(method))
            } else if !borrower.may_run(method, &self.links.own) {
                (Cause::Other, refusals::NO_COMMANDS.to_owned())
            } else if let Some(barred) = borrower.barred_from(want) {
                (barred.cause, barred.detail.clone())
            } else if borrower.lacks_confinement && borrower.confining(method).is_some() {
                (Cause::Other, refusals::CANNOT_CONFINE.to_owned())
            } else if let Some((_, (cause, remark), instead)) = borrower.unmet.iter().find(|(unmet, ..)| unmet == needs)
            {
                has.clone_from(instead);
                (if needs.is_large() { *cause } else { Cause::TooOld }, refusals::of_needs(needs) + remark)
            } else if self.lending.lacks_cores && borrower.needs_free_cores(want) {
                (Cause::Busy, "has no free core, because its own programs are busy".to_owned())
            } else {
                wanted = wanted.saturating_add(count.saturating_mul(needs.slots().into()));
                continue;
            };
            clauses.push(Refusal { cause, method: Some(method.clone()), needs: needs.clone(), detail, has });
        }
        let limit =
            grant.and_then(|it| it.slots).filter(|most| wanted > u64::from(most.saturating_sub(borrower.running)));
        clauses
            .extend(limit.map(|most| refusals::of_all(Cause::Other, format!("limits this neighbour (slots={most})"))));
        clauses
    }

    /// Deals the free slots one at a time, and reserves them. Returns the offers by borrower.
    fn deal(
        &mut self,
        spares: &[Spare<'_>],
        eligible: &[ServerId],
        healthy: usize,
        now: Time,
    ) -> SortedMap<ServerId, Vec<Offered>> {
        let mut offers: SortedMap<ServerId, Vec<Offered>> = SortedMap::new();
        for (at, spare) in spares.iter().enumerate().filter(|_| !eligible.is_empty()) {
            if self.is_kept(spare.worker, healthy) || self.lending.resting.contains_key(spare.worker) {
                continue;
            }
            self.end_barred_holds(spare);
            let mut spare = *spare;
            let mut room = spare.room;
            while room.slots() > 0
                && let Some((id, needs)) = self.next_in_line(&spare, room, &spares[at + 1..], eligible, now)
            {
                if !self.fits_beside_holds(spare.worker, room, id, &needs) {
                    self.lending.holds.push(Hold { borrower: id.clone(), needs, worker: spare.worker.clone() });
                    continue;
                }
                room.take(&needs);
                let cores_left = spare.cores.saturating_sub(needs.slots());
                self.offer(&spare, id, needs, offers.entry(id.clone()).or_default(), now);
                spare.cores = cores_left;
            }
            if room.slots() < spare.room.slots() {
                self.tell_reserved(spare.worker);
            }
        }
        offers
    }

    /// Ends the holds for jobs that the terms of a worker no longer allow.
    fn end_barred_holds(&mut self, spare: &Spare<'_>) {
        let mut holds = std::mem::take(&mut self.lending.holds);
        holds.retain(|Hold { borrower, needs, worker }| {
            let borrower = &self.lending.borrowers[borrower];
            let allows = |want: &Want| want.needs == *needs && spare.allows(borrower.partner.circle(), want);
            worker != spare.worker || self.is_of_own_lab(&borrower.partner) || borrower.wants.iter().any(allows)
        });
        self.lending.holds = holds;
    }

    /// Adds room for one job to the offers of a borrower.
    pub(super) fn offer(&mut self, spare: &Spare<'_>, id: &ServerId, needs: Needs, its: &mut Vec<Offered>, now: Time) {
        self.lending.turns += 1;
        self.lending.holds.retain(|hold| !hold.is_for(id, &needs));
        *self.lending.reserved.entry(spare.worker.clone()).or_default() += 1;
        let borrower = self.lending.borrowers.get_mut(id).expect("it is eligible");
        let mut on_this_worker = its.iter_mut().rev().take_while(|offer| offer.worker == *spare.worker);
        match on_this_worker.find(|offer| offer.needs == needs) {
            Some(offer) => offer.count += 1,
            None => its.push(Offered {
                worker: spare.worker.clone(),
                name: spare.name.to_owned(),
                count: 1,
                is_isolated: borrower.is_isolated_on(spare),
                python: borrower.python_on(spare),
                time: spare.whole.whole_stock().and_then(|stock| stock.time),
                methods: borrower.wants_of(spare, &needs, &self.links.own).map(|want| want.method.clone()).collect(),
                needs: needs.clone(),
            }),
        }
        if borrower.offered == 0 {
            borrower.offers_end = now + OFFERED_FOR;
        }
        borrower.offered += 1;
        borrower.further_slots += needs.slots() - 1;
        borrower.served = self.lending.turns;
        *borrower.dealt.entry(needs.clone()).or_default() += u64::from(needs.slots());
        let share = borrower.shares.entry(spare.worker.clone()).or_default();
        spare.name.clone_into(&mut share.worker_name);
        share.offered += 1;
        share.offered_for.extend(Some(needs).filter(|needs| !needs.is_plain()));
    }

    /// Whether a job of a borrower fits into what earlier holds leave of the room on a worker.
    fn fits_beside_holds(&self, worker: &ServerId, mut room: Room<'_>, id: &ServerId, needs: &Needs) -> bool {
        let earlier = self.lending.holds.iter().take_while(|hold| !hold.is_for(id, needs));
        earlier.filter(|hold| hold.worker == *worker).for_each(|hold| room.hold(&hold.needs));
        room.fits(needs)
    }

    /// Tells the node what is offered of a worker now.
    fn tell_reserved(&mut self, worker: &ServerId) {
        let (jobs, needs) = self.reserved_on(worker);
        self.links.out.notice(Notice::Reserve { worker: worker.clone(), jobs, needs });
    }

    /// For how many jobs a worker is offered, and the needs of those that have any.
    pub fn reserved_on(&self, worker: &ServerId) -> (u32, Vec<Needs>) {
        let jobs = self.lending.reserved.get(worker).copied().unwrap_or(0);
        let shares = self.lending.borrowers.values().filter_map(|borrower| borrower.shares.get(worker));
        (jobs, shares.flat_map(|share| &share.offered_for).cloned().collect())
    }

    /// Whether lending slots of this worker would leave fewer workers without guests than `keep`.
    pub(super) fn is_kept(&self, worker: &ServerId, healthy: usize) -> bool {
        if self.policy.keep == 0 {
            return false;
        }
        let mut shared: SortedSet<&ServerId> =
            self.lending.borrowers.values().flat_map(|it| it.shares.keys()).collect();
        shared.insert(worker);
        healthy.saturating_sub(shared.len()) < self.policy.keep as usize
    }

    /// The borrower whose turn it is on a worker, and the needs of its job. That job fits into `room`, or is to get a
    /// hold because it fits on none of the `later` workers either.
    fn next_in_line<'a>(
        &self,
        spare: &Spare<'_>,
        room: Room<'_>,
        later: &[Spare<'_>],
        eligible: &'a [ServerId],
        now: Time,
    ) -> Option<(&'a ServerId, Needs)> {
        let own = &self.links.own;
        let holds = &self.lending.holds;
        let lendable = self.lendable_slots(spare);
        let next_needs = |id: &ServerId, borrower: &Borrower| {
            let fits_later = |needs| later.iter().any(|it| it.room.fits(needs) && borrower.wants_more(it, needs, own));
            let has_hold = |needs| holds.iter().any(|hold| hold.is_for(id, needs));
            let usable = borrower.dealt.iter().filter(|(needs, _)| {
                let may_hold = || needs.is_large() && holds.len() < MAX_HOLDS && !has_hold(needs) && !fits_later(needs);
                borrower.wants_more(spare, needs, own)
                    && self.is_within_grant(borrower, needs.slots())
                    && (needs.slots() <= lendable || self.is_of_own_lab(&borrower.partner))
                    && (self.fits_beside_holds(spare.worker, room, id, needs) || may_hold())
            });
            usable.min_by_key(|(_, dealt)| **dealt).map(|(needs, _)| needs.clone())
        };
        let is_within_cap = |(_, borrower): &(&ServerId, &Borrower)| self.is_within_cap(borrower, spare.worker);
        let rank = |(id, borrower, _): &(&ServerId, &Borrower, Needs)| {
            let favours = self.book.account.borrowed_from(id, now);
            (borrower.slots(), Reverse(favours), !borrower.keeps(spare.worker), borrower.served)
        };
        let borrowers = eligible.iter().map(|id| (id, &self.lending.borrowers[id]));
        let able = borrowers.filter(is_within_cap).filter_map(|(id, it)| Some((id, it, next_needs(id, it)?)));
        able.min_by_key(rank).map(|(id, _, needs)| (id, needs))
    }

    pub(super) fn is_within_cap(&self, borrower: &Borrower, worker: &ServerId) -> bool {
        let workers = borrower.shares.len() + usize::from(!borrower.shares.contains_key(worker));
        self.policy.cap.is_none_or(|cap| workers <= cap as usize)
    }

    /// Whether the grant of a neighbour allows this many more slots.
    fn is_within_grant(&self, borrower: &Borrower, slots: u32) -> bool {
        let Some((grant, most)) = borrower.partner.grant.as_ref().and_then(|it| Some((it, it.slots?))) else {
            return true;
        };
        let has_it = |other: &&Borrower| other.partner.grant.as_ref().is_some_and(|it| it.name == grant.name);
        self.lending.borrowers.values().filter(has_it).map(Borrower::slots).sum::<u32>() + slots <= most
    }

    /// Takes back at most `count` of the offers that a borrower has on a worker for these needs.
    pub(super) fn unreserve(&mut self, id: &ServerId, worker: &ServerId, count: u32, needs: &Needs) {
        let Some(borrower) = self.lending.borrowers.get_mut(id) else { return };
        let Some(share) = borrower.shares.get_mut(worker).filter(|share| share.offered > 0) else { return };
        let count = count.min(share.offers(needs));
        share.offered_for.extract_if(.., |it| it == needs).take(count as usize).for_each(drop);
        borrower.further_slots -= count * (needs.slots() - 1);
        share.offered -= count;
        borrower.offered -= count;
        if share.running + share.offered == 0 {
            borrower.shares.remove(worker);
        }
        let slots = self.lending.reserved.remove(worker).expect("the slots were reserved") - count;
        if slots > 0 {
            self.lending.reserved.insert(worker.clone(), slots);
        }
        self.tell_reserved(worker);
    }

    pub(super) fn withdraw_offers(&mut self, id: &ServerId) {
        for (worker, share) in self.lending.borrowers[id].shares.clone() {
            for needs in &share.offered_for {
                self.unreserve(id, &worker, 1, needs);
            }
            self.unreserve(id, &worker, u32::MAX, &Needs::default());
        }
    }

    pub(in crate::slots) fn settle_lending(&mut self, now: Time) {
        for borrower in self.lending.borrowers.values_mut() {
            if borrower.slots() == 0 && std::mem::take(&mut borrower.has_run) {
                borrower.cools_until = now + self.policy.cooldown;
            }
            let Some(link) = borrower.link else { continue };
            borrower.flush(link, Vec::new(), &mut self.links, now);
            let is_in_use = borrower.slots() > 0 || !borrower.results.is_empty();
            self.links.watch(link, is_in_use || borrower.partner.is_always_watched(), now);
            if self.links.is_due(link, now) {
                borrower.say_offer(link, Vec::new(), &mut self.links, now);
            }
        }
        let cooling = self.lending.borrowers.values().map(|borrower| borrower.cools_until);
        self.lending.warms_at = cooling.filter(|until| *until > now).min();
    }
}
