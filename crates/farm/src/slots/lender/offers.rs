//! Decides who gets a free slot, and tells the borrowers.
//!
//! An offered slot is reserved until the borrower uses it or gives it back, which takes one round trip.

use std::cmp::Reverse;
use std::time::Duration;

use mutirao_machine::LinkId;
use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_wire::slots::{Hello, MAX_OFFERED_AGAIN, Method, Offered, SlotMessage, Want};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{ServerId, ServiceOffer};

use super::{Borrower, MAX_UNCONFIRMED};
use crate::Lend;
use crate::slots::links::Links;
use crate::slots::{Notice, Rule, Slots};

/// Offers are withdrawn if their borrower says nothing for this long, so that it cannot block the owner's workers.
pub(super) const OFFERED_FOR: Duration = Duration::from_millis(750);

/// The most names of workers and methods in one OFFER. Even the longest ones fit into a line.
const NAMES_PER_OFFER: usize = 128;

/// A borrower with this many slots wins a tie for the slot on which its job has just ended, because that offer needs no
/// message of its own. With fewer, one slot matters too much, so they take turns.
const KEEPS_FROM: u32 = 8;

/// A worker of this master with slots that no job of this master needs.
#[derive(Clone, Copy, Debug)]
pub struct Spare<'a> {
    pub worker: &'a ServerId,
    pub name: &'a str,
    /// Slots that are neither busy nor reserved, at least 1.
    pub free: u32,
    pub services: &'a [ServiceOffer],
}

impl Borrower {
    /// Whether its jobs of this method may run on the workers of the master `own`.
    pub(super) fn may_run(&self, method: &Method, own: &Hello) -> bool {
        // A worker refuses commands of an open master. It cannot tell that the job comes from one that is not its own.
        let would_expose = method.service.as_str() == "shell" && self.partner.is_open && !own.open;
        !would_expose && self.partner.grant.as_ref().is_none_or(|grant| grant.may_run(method))
    }

    /// What it wants that a worker may run.
    fn wants_of<'a>(&'a self, spare: &'a Spare<'a>, own: &'a Hello) -> impl Iterator<Item = &'a Want> {
        self.wants.iter().filter(move |Want { method, except, .. }| {
            let is_offered = spare.services.iter().any(|it| it.name == method.service && it.has(&method.method));
            is_offered && !except.contains(spare.worker) && self.may_run(method, own)
        })
    }

    fn slots(&self) -> u32 {
        self.offered + self.running
    }

    /// Whether it has many slots, and the offer of this worker could go with a result.
    fn keeps(&self, worker: &ServerId) -> bool {
        self.slots() >= KEEPS_FROM && self.results.iter().skip(self.sent).any(|(ended, _)| ended.worker == *worker)
    }

    /// Sends the results that wait, and these offers. An offer goes with the result of its slot if it can.
    fn flush(&mut self, link: LinkId, mut offers: Vec<Offered>, links: &mut Links, now: Time) {
        for (ended, _) in self.results.iter().skip(self.sent) {
            let mut ended = ended.clone();
            let fits =
                |it: &&mut Offered| it.worker == ended.worker && it.count > 0 && it.methods.len() <= MAX_OFFERED_AGAIN;
            if let Some(offer) = offers.iter_mut().find(fits) {
                offer.count -= 1;
                ended.methods.clone_from(&offer.methods);
            }
            links.send(link, SlotMessage::Ended(ended), now);
        }
        self.sent = self.results.len();
        offers.retain(|offer| offer.count > 0);
        while !offers.is_empty() {
            let mut names = 0;
            let fitting = offers.iter().take_while(|offer| {
                names += 1 + offer.methods.len();
                names <= NAMES_PER_OFFER
            });
            let count = fitting.count().max(1);
            self.say_offer(link, offers.drain(..count).collect(), links, now);
        }
    }

    fn say_offer(&self, link: LinkId, workers: Vec<Offered>, links: &mut Links, now: Time) {
        let (whole, refusal) = self.told.clone().unwrap_or_default();
        links.send(link, SlotMessage::Offer { workers, whole, refusal }, now);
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

    /// Why a worker has no guests, as far as this machine knows. `None`: the rule for whole workers explains it.
    pub fn why_not_lent(&self) -> Option<String> {
        if self.policy.rule == Rule::Threshold || self.policy.lend == Lend::Nobody {
            return None;
        }
        let mut waiting = self.lending.borrowers.values().filter(|borrower| !borrower.wants.is_empty());
        let borrower = waiting.next()?;
        let name = &borrower.partner.name;
        Some(match borrower.told.as_ref().and_then(|(_, refusal)| refusal.as_ref()) {
            Some(refusal) => format!("{name} asks for slots, but this master {refusal}"),
            None => format!("{name} asks for slots, and gets those that are free, may be lent and can run its jobs"),
        })
    }

    /// How many guests run on workers that `fits`.
    pub fn guests_on(&self, fits: &dyn Fn(&ServerId) -> bool) -> usize {
        self.lending.guests.keys().filter(|(_, worker)| fits(worker)).count()
    }

    /// Whether slots of an own worker are lent or offered.
    pub fn is_shared(&self, worker: &ServerId) -> bool {
        self.lending.borrowers.values().any(|borrower| borrower.shares.contains_key(worker))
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
            let can_take =
                !borrower.wants.is_empty() && !borrower.is_silent && borrower.results.len() < MAX_UNCONFIRMED;
            if refusal.is_none() && can_take {
                eligible.push(id.clone());
            }
            let state = Some((has_whole || is_whole, refusal.or_else(|| self.forbidden(borrower))));
            if borrower.told != state {
                told.push((id.clone(), state));
            }
        }
        for (id, state) in told {
            self.lending.borrowers.entry(id.clone()).and_modify(|borrower| borrower.told = state);
            news.insert(id);
        }
        let mut offers = self.deal(spares, &eligible, healthy, now);
        for (id, borrower) in &mut self.lending.borrowers {
            let Some(link) = borrower.link else { continue };
            if news.contains(id) {
                borrower.say_offer(link, Vec::new(), &mut self.links, now);
            }
            borrower.flush(link, offers.remove(id).unwrap_or_default(), &mut self.links, now);
        }
    }

    /// Why a borrower gets no slot at all, as a sentence without its subject.
    fn refusal(
        &self,
        borrower: &Borrower,
        healthy: usize,
        is_member: &dyn Fn(&ServerId) -> bool,
        now: Time,
    ) -> Option<String> {
        let partner = &borrower.partner;
        let keep = self.policy.keep;
        let is_in_group = || partner.is_recognised && is_member(&partner.id);
        match self.policy.lend {
            Lend::Nobody => Some("lends to nobody (lend=nobody)".to_owned()),
            Lend::Group if !is_in_group() => Some("lends to its own group only (lend=group)".to_owned()),
            _ if self.policy.rule == Rule::Threshold && partner.grant.is_none() => {
                Some("lends only whole workers, to a master that is saturated (threshold rule)".to_owned())
            }
            _ if keep > 0 && healthy <= keep as usize => Some(format!("keeps all its workers (keep={keep})")),
            _ if now < borrower.cools_until => {
                Some(format!("pauses after the last loan (cooldown={} s)", Seconds(self.policy.cooldown)))
            }
            _ => None,
        }
    }

    /// What a borrower wants but may not run here, as a sentence without its subject.
    fn forbidden(&self, borrower: &Borrower) -> Option<String> {
        let Some(Want { method, .. }) = borrower.wants.iter().find(|it| !borrower.may_run(&it.method, &self.links.own))
        else {
            let most = borrower.partner.grant.as_ref()?.slots?;
            let wanted = borrower.wants.iter().fold(0, |sum: u64, want| sum.saturating_add(want.count));
            let is_limited = wanted > u64::from(most.saturating_sub(borrower.running));
            return is_limited.then(|| format!("limits this neighbour (slots={most})"));
        };
        Some(match &borrower.partner.grant {
            Some(grant) if !grant.may_run(method) => format!("does not allow `{method}` to this neighbour"),
            _ => "runs no commands for a master that anybody can reach".to_owned(),
        })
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
        for spare in spares.iter().filter(|_| !eligible.is_empty()) {
            if self.is_kept(spare.worker, healthy) || self.lending.released.contains_key(spare.worker) {
                continue;
            }
            let mut dealt = 0;
            while dealt < spare.free
                && let Some(id) = self.next_in_line(spare, eligible, now)
            {
                dealt += 1;
                self.lending.turns += 1;
                let borrower = self.lending.borrowers.get_mut(id).expect("it is eligible");
                let its = offers.entry(id.clone()).or_default();
                match its.last_mut().filter(|offer| offer.worker == *spare.worker) {
                    Some(offer) => offer.count += 1,
                    None => its.push(Offered {
                        worker: spare.worker.clone(),
                        name: spare.name.to_owned(),
                        count: 1,
                        methods: borrower.wants_of(spare, &self.links.own).map(|want| want.method.clone()).collect(),
                    }),
                }
                let share = borrower.shares.entry(spare.worker.clone()).or_default();
                spare.name.clone_into(&mut share.worker_name);
                share.offered += 1;
                if borrower.offered == 0 {
                    borrower.offers_end = now + OFFERED_FOR;
                }
                borrower.offered += 1;
                borrower.served = self.lending.turns;
            }
            if dealt > 0 {
                let slots = self.lending.reserved.entry(spare.worker.clone()).or_default();
                *slots += dealt;
                self.links.out.notice(Notice::Reserve { worker: spare.worker.clone(), slots: *slots });
            }
        }
        offers
    }

    /// Whether lending slots of this worker would leave fewer workers without guests than `keep`.
    fn is_kept(&self, worker: &ServerId, healthy: usize) -> bool {
        if self.policy.keep == 0 {
            return false;
        }
        let mut shared: SortedSet<&ServerId> =
            self.lending.borrowers.values().flat_map(|it| it.shares.keys()).collect();
        shared.insert(worker);
        healthy.saturating_sub(shared.len()) < self.policy.keep as usize
    }

    /// The borrower that gets the next slot of a worker.
    fn next_in_line<'a>(&self, spare: &Spare<'_>, eligible: &'a [ServerId], now: Time) -> Option<&'a ServerId> {
        let can_use = |(_, borrower): &(&ServerId, &Borrower)| {
            let wanted = borrower.wants_of(spare, &self.links.own).fold(0, |sum, want| want.count.saturating_add(sum));
            let workers = borrower.shares.len() + usize::from(!borrower.shares.contains_key(spare.worker));
            let is_within_cap = self.policy.cap.is_none_or(|cap| workers <= cap as usize);
            u64::from(borrower.offered) < wanted && is_within_cap && self.is_within_grant(borrower)
        };
        let rank = |(id, borrower): &(&ServerId, &Borrower)| {
            let favours = self.book.account.borrowed_from(id, now);
            (borrower.slots(), Reverse(favours), !borrower.keeps(spare.worker), borrower.served)
        };
        let borrowers = eligible.iter().map(|id| (id, &self.lending.borrowers[id]));
        borrowers.filter(can_use).min_by_key(rank).map(|(id, _)| id)
    }

    /// Whether the grant of a neighbour allows another slot.
    fn is_within_grant(&self, borrower: &Borrower) -> bool {
        let Some((grant, most)) = borrower.partner.grant.as_ref().and_then(|it| Some((it, it.slots?))) else {
            return true;
        };
        let has_it = |other: &&Borrower| other.partner.grant.as_ref().is_some_and(|it| it.name == grant.name);
        self.lending.borrowers.values().filter(has_it).map(Borrower::slots).sum::<u32>() < most
    }

    /// Takes back slots of a worker that are offered to a borrower, at most `count`.
    pub(super) fn unreserve(&mut self, id: &ServerId, worker: &ServerId, count: u32) {
        let Some(borrower) = self.lending.borrowers.get_mut(id) else { return };
        let Some(share) = borrower.shares.get_mut(worker).filter(|share| share.offered > 0) else { return };
        let count = count.min(share.offered);
        share.offered -= count;
        borrower.offered -= count;
        if share.running + share.offered == 0 {
            borrower.shares.remove(worker);
        }
        let slots = self.lending.reserved.remove(worker).expect("the slots were reserved") - count;
        if slots > 0 {
            self.lending.reserved.insert(worker.clone(), slots);
        }
        self.links.out.notice(Notice::Reserve { worker: worker.clone(), slots });
    }

    pub(super) fn withdraw_offers(&mut self, id: &ServerId) {
        let workers: Vec<ServerId> = self.lending.borrowers[id].shares.keys().cloned().collect();
        workers.iter().for_each(|worker| self.unreserve(id, worker, u32::MAX));
    }

    pub(in crate::slots) fn settle_lending(&mut self, now: Time) {
        for borrower in self.lending.borrowers.values_mut() {
            if borrower.slots() == 0 && std::mem::take(&mut borrower.has_run) {
                borrower.cools_until = now + self.policy.cooldown;
            }
            let Some(link) = borrower.link else { continue };
            borrower.flush(link, Vec::new(), &mut self.links, now);
            let is_in_use = borrower.slots() > 0 || !borrower.results.is_empty();
            self.links.watch(link, is_in_use || borrower.partner.grant.is_some(), now);
            if self.links.is_due(link, now) {
                borrower.say_offer(link, Vec::new(), &mut self.links, now);
            }
        }
        let cooling = self.lending.borrowers.values().map(|borrower| borrower.cools_until);
        self.lending.warms_at = cooling.filter(|until| *until > now).min();
    }
}
