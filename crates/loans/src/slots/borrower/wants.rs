//! What a short master asks for, and whom.
//!
//! It first asks a few masters, and twice as many every [`WIDEN_EVERY`] while it stays short. So a single job does not
//! make a hundred masters offer a slot each. Neighbours are always asked.
//!
//! In a large, busy cluster most waits are brief, and nearly every master that was asked would offer its slot too late.
//! So a master that has just given back an offer widens slowly, once it has asked enough masters for its jobs.
//!
//! A lender counts each RUN off what is wanted, and so does the borrower. The borrower speaks again only if it wants
//! much more than the lender believes, or gives a slot back. A want that is too high costs one unused offer.

use std::time::Duration;

use mutirao_sorted::{Order, SortedMap, SortedSet};
use mutirao_state_machine::LinkId;
use mutirao_state_machine::patience::{LONGEST, Patience};
use mutirao_wire::slots::{MAX_EXCEPTED, MAX_UNUSED, MAX_WANTS, MAX_WITH_NEEDS, Method, Side, SlotMessage, Want};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Attempt, Needs, ServerId};

use crate::slots::links::{IDLE_FOR, Partner};
use crate::slots::{Candidate, Rule, Slots, Waiting};

const WIDEN_EVERY: Duration = Duration::from_millis(10);

/// The same for a master that widens slowly. It still reaches several hundred masters within a second.
const WIDEN_SLOWLY_EVERY: Duration = Duration::from_millis(150);

/// For how long after giving back an offer a master widens slowly.
const WARY_FOR: Duration = Duration::from_secs(2);

/// How many masters are enough for each waiting job, and the fewest that are enough.
const ENOUGH_PER_JOB: u64 = 2;
const ENOUGH_AT_LEAST: u64 = 8;

/// When all are asked, the time until the next look for masters that are new or were not reached.
const ASK_AGAIN: Duration = Duration::from_millis(250);

/// A first guess at the free slots of a master, and the fewest masters that are asked at once.
const SLOTS_PER_MASTER: u64 = 4;
const FIRST_BREADTH: usize = 2;

/// How long a borrowed worker gets no jobs after an operator has released it.
const RELEASED_FOR: Duration = Duration::from_secs(60);

/// How long the own workers may take to come back to a master that was restarted.
const OWN_BACK_WITHIN: Duration = Duration::from_secs(10);

/// A lender is told after this many results, even if nothing else is to be said, so that it can forget them.
const CONFIRM_EVERY: u64 = 256;

/// Whom this master asks during the current shortage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Asking {
    asked: SortedSet<Address>,
    /// How many masters are to be asked. 0: this master is not short.
    breadth: usize,
    due: Option<Time>,
    /// How many masters are enough for the jobs that wait.
    enough: u64,
    /// Until then this master widens slowly.
    wary_until: Time,
    /// Until then all masters are called, because they may run jobs from before a restart.
    searches_until: Time,
    /// Until then its own workers may still be on their way back.
    own_back_by: Time,
    /// What is wanted may differ from what a lender was told.
    pub(super) may_tell: bool,
}

impl Asking {
    fn has_asked_enough(&self) -> bool {
        self.asked.len() as u64 >= self.enough
    }
}

impl Slots {
    /// This master was restarted with jobs that were running. It looks for them at all masters until `until`.
    pub fn search(&mut self, until: Time, now: Time) {
        self.borrowing.asking.searches_until = until;
        self.borrowing.asking.own_back_by = now + OWN_BACK_WITHIN;
        self.borrowing.asking.due = Some(now);
    }

    /// Whether this master was restarted so recently that its own workers may not be back yet.
    pub fn expects_own_workers(&self, now: Time) -> bool {
        now < self.borrowing.asking.own_back_by
    }

    /// In a lab, stays in touch with all masters for a while, because one may bring a lost attempt back.
    pub fn look_out(&mut self, now: Time) {
        if self.patience == Patience::Growing {
            self.borrowing.asking.searches_until = now + LONGEST;
            self.borrowing.asking.due.get_or_insert(now + ASK_AGAIN);
        }
    }

    /// The node has assigned jobs, or tried to. `has_jobs`: some still wait.
    #[inline]
    pub fn dispatched(&mut self, has_jobs: bool) {
        self.shortage.changed(has_jobs);
        self.lending.may_lend = true;
    }

    /// Whether the node must call [`Slots::waiting`] now.
    #[inline]
    pub fn wants_waiting(&self, now: Time) -> bool {
        self.shortage.is_urgent || self.shortage.due.is_some_and(|due| due <= now)
    }

    /// Takes all lanes whose jobs have no free slot here.
    pub fn waiting(&mut self, all: Vec<Waiting>, now: Time) {
        self.shortage.look(all, self.policy.grace, now);
        self.shortage.due = self.shortage.due.into_iter().chain(self.borrowing.times.review(now)).min();
        if self.expects_own_workers(now) && self.offered_pythons().next().is_some() {
            // Until then, commands with Python are kept from these workers.
            self.shortage.due = self.shortage.due.into_iter().chain([self.borrowing.asking.own_back_by]).min();
        }
        let jobs: u64 = self.shortage.short().map(|(_, count)| count).sum();
        let asking = &mut self.borrowing.asking;
        let had_asked_enough = asking.has_asked_enough();
        asking.enough = jobs.saturating_mul(ENOUGH_PER_JOB).max(ENOUGH_AT_LEAST);
        if jobs == 0 || self.policy.rule == Rule::Threshold {
            asking.asked.clear();
            asking.breadth = 0;
        } else if asking.breadth == 0 {
            asking.breadth = usize::try_from(jobs / SLOTS_PER_MASTER).unwrap_or(usize::MAX).max(FIRST_BREADTH);
            asking.due = Some(now);
        } else if had_asked_enough && !asking.has_asked_enough() {
            asking.due = Some(now);
        }
        asking.may_tell = true;
        self.is_unsettled = true;
    }

    /// Whether the node must call [`Slots::ask`] now.
    #[inline]
    pub fn wants_candidates(&self, now: Time) -> bool {
        self.borrowing.asking.due.is_some_and(|due| due <= now)
    }

    /// Takes the other masters of this cluster that are in service, and asks more of them.
    pub fn ask(&mut self, mut candidates: Vec<Candidate>, now: Time) {
        // Each master begins with those after its own id, so that not all ask the same ones first.
        let own = &self.links.own.server_id;
        candidates.sort_by_cached_key(|it| (it.is_busy, it.server_id < *own, it.server_id.clone()));
        let asking = &mut self.borrowing.asking;
        let searches = now < asking.searches_until;
        let mut are_all_asked = true;
        for Candidate { address, .. } in &candidates {
            if asking.asked.len() < asking.breadth {
                asking.asked.insert(address.clone());
            }
            let is_asked = asking.asked.contains(address);
            if is_asked || searches {
                self.links.call(Side::Borrower, address, now);
            }
            are_all_asked &= is_asked;
        }
        asking.due = match (asking.breadth, are_all_asked) {
            (0, _) => searches.then(|| now + ASK_AGAIN),
            (_, true) => Some(now + ASK_AGAIN),
            (_, false) if now < asking.wary_until && asking.has_asked_enough() => Some(now + WIDEN_SLOWLY_EVERY),
            (_, false) => Some(now + WIDEN_EVERY),
        };
        asking.breadth = asking.breadth.saturating_mul(2);
        asking.may_tell = true;
        self.is_unsettled = true;
    }

    /// Whether this master lends by slots all that it has, so that `request_help` would bring nothing.
    pub fn gets_all_from(&self, peer: &ServerId) -> bool {
        let session = self.borrowing.lenders.get(peer).and_then(|lender| lender.session.as_ref());
        self.policy.rule == Rule::Slots && session.is_some_and(|session| !session.has_whole_workers)
    }

    /// Gives a borrowed worker no more jobs for a while, if it runs any. Returns whether it does.
    pub(in crate::slots) fn spare_worker(&mut self, worker: &ServerId, now: Time) -> bool {
        let runs_any = self.borrowing.running.values().any(|it| it.worker == *worker);
        if runs_any {
            self.borrowing.released.insert(worker.clone(), now + RELEASED_FOR);
        }
        runs_any
    }

    /// The workers that lenders have offered on their current links.
    pub fn offered_workers(&self) -> impl Iterator<Item = &ServerId> {
        self.borrowing.lenders.values().flat_map(|lender| &lender.session).flat_map(|session| session.workers.iter())
    }

    /// What this master wants from a lender.
    fn wants_of(&self, partner: &Partner, link: LinkId) -> Vec<Want> {
        let asking = &self.borrowing.asking;
        let is_asked = match (&partner.grant, self.links.called(link)) {
            (None, Some(address)) => asking.asked.contains(address),
            (None, None) => asking.breadth > 0,
            (Some(_), _) => true,
        };
        if !is_asked {
            return Vec::new();
        }
        let session = self.borrowing.lenders[&partner.id].session.as_ref();
        let mut by_method: SortedMap<(&Method, &Needs), Want> = SortedMap::new();
        for (lane, count) in self.shortage.short().filter(|(lane, _)| self.may_go_to(&partner.id, lane)) {
            let unwanted = self.shortage.except(lane).iter().chain(self.borrowing.released.keys());
            let except =
                Vec::from_iter(unwanted.filter(|it| session.is_some_and(|own| own.workers.contains(*it))).cloned());
            let may_be_confined = partner.grant.is_some() && lane.method.service.as_str() == "shell";
            let has_home = may_be_confined && self.shortage.has_home(lane);
            let new = Want {
                method: lane.method.clone(),
                count: 0,
                except: except.clone(),
                has_home,
                needs: lane.needs.clone(),
                person: None,
                running: 0,
            };
            let want = by_method.entry((&lane.method, &lane.needs)).or_insert(new);
            want.count += count;
            want.has_home &= has_home;
            // A worker that may run one of the lanes is still wanted.
            want.except.retain(|worker| except.contains(worker));
        }
        let mut wants: Vec<Want> = by_method.into_values().collect();
        wants.order_by_key(|want| std::cmp::Reverse(want.count));
        let mut room = MAX_EXCEPTED;
        wants.retain(|want| room.checked_sub(want.except.len()).map(|rest| room = rest).is_some());
        let mut with_needs = 0;
        wants.retain(|want| {
            with_needs += usize::from(!want.needs.is_plain());
            want.needs.is_plain() || with_needs <= MAX_WITH_NEEDS
        });
        wants.truncate(MAX_WANTS);
        // With more wants, the names might not fit into the line.
        if self.is_of_own_lab(partner) && wants.len() <= MAX_WANTS / 4 {
            for want in &mut wants {
                want.person = self.shortage.neediest(want).cloned();
                want.running = self.borrowing.lenders[&partner.id].running as u32;
            }
        }
        wants
    }

    /// Keeps the links to lenders open, because an attempt that was stopped may be sending its checkpoint through one.
    pub fn keep_lenders(&mut self, now: Time) {
        self.borrowing.lenders.values_mut().filter_map(|it| it.session.as_mut()).for_each(|it| it.needed = now);
    }

    pub(in crate::slots) fn settle_borrowing(&mut self, is_stored: &dyn Fn(&Attempt) -> bool, now: Time) {
        let may_tell = std::mem::take(&mut self.borrowing.asking.may_tell);
        let mut speaking = Vec::new();
        let mut idle = Vec::new();
        for (id, lender) in &mut self.borrowing.lenders {
            let Some(session) = &mut lender.session else {
                if lender.partner.grant.is_none() {
                    self.links.call(Side::Borrower, &lender.partner.address, now);
                }
                continue;
            };
            let link = session.link;
            while session.unstored.front().is_some_and(is_stored) {
                session.unstored.pop_front();
                session.stored += 1;
            }
            let is_in_use = lender.running > 0 || !session.unstored.is_empty() || session.confirmed < session.stored;
            let is_neighbour = lender.partner.grant.is_some();
            self.links.watch(link, is_in_use || lender.partner.is_always_watched(), now);
            if is_in_use || is_neighbour || self.borrowing.asking.breadth > 0 {
                session.needed = now;
            }
            let must_speak = !session.unused.is_empty()
                || session.stored - session.confirmed >= CONFIRM_EVERY
                || self.links.is_due(link, now);
            if session.needed + IDLE_FOR <= now {
                idle.push(link);
            } else if must_speak || (may_tell && session.listed.is_none()) {
                speaking.push((id.clone(), link, must_speak));
            }
        }
        for link in idle {
            self.hang_up(link, "it is not needed any more", now);
        }
        for (id, link, must_speak) in speaking {
            self.tell(&id, link, must_speak, now);
        }
    }

    /// Tells a lender what is wanted, if it `must` or believes too little.
    fn tell(&mut self, id: &ServerId, link: LinkId, must: bool, now: Time) {
        let wants = self.wants_of(&self.borrowing.lenders[id].partner, link);
        let session = self.borrowing.session(id).expect("it has a link");
        let covers = |told: &Want, want: &Want| {
            let excepts_no_more = told.except.iter().all(|worker| want.except.contains(worker));
            told.method == want.method
                && told.needs == want.needs
                && told.has_home == want.has_home
                && (&told.person, told.running) == (&want.person, want.running)
                && want.count <= told.count.saturating_mul(2)
                && excepts_no_more
        };
        // The lender may keep room for a large job, so it must learn when none waits any more.
        let is_outdated = |told: &Want| told.needs.is_large() && wants.iter().all(|want| want.needs != told.needs);
        if !must
            && !session.told.iter().any(is_outdated)
            && wants.iter().all(|want| session.told.iter().any(|told| covers(told, want)))
        {
            return;
        }
        session.confirmed = session.stored;
        let gives_back = !session.unused.is_empty();
        loop {
            let most = if session.unused.iter().all(|it| it.needs.is_plain()) { MAX_UNUSED } else { MAX_WITH_NEEDS };
            let unused = session.unused.drain(..session.unused.len().min(most)).collect();
            self.links.send(link, SlotMessage::Want { wants: wants.clone(), unused, received: session.stored }, now);
            if session.unused.is_empty() {
                break;
            }
        }
        session.told = wants;
        if gives_back {
            self.borrowing.asking.wary_until = now + WARY_FOR;
        }
        let lender = &self.borrowing.lenders[id];
        let awaits = lender.session.as_ref().is_some_and(|session| !session.unstored.is_empty());
        self.links.watch(link, lender.running > 0 || awaits || lender.partner.is_always_watched(), now);
    }

    pub(in crate::slots) fn borrowing_deadline(&self) -> Option<Time> {
        let lenders = self.borrowing.lenders.values().flat_map(|lender| {
            let next = match &lender.session {
                Some(session) => Some(session.needed + IDLE_FOR),
                None => self.links.callable_at(&lender.partner.address).filter(|_| lender.partner.grant.is_none()),
            };
            [lender.give_up_at, next]
        });
        let released = self.borrowing.released.values().copied();
        lenders.flatten().chain(released).chain(self.borrowing.asking.due).min()
    }
}
