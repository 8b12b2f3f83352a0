//! The borrower's side: the neighbours that it asks, the workers that they promise, and the guests that work here.
//!
//! ```text
//!   saturated ── neighbours ──> round: Ask, 5 s, the next ... ──> promises ── 10 s ──> given up
//!                                                                    │
//!      Active <── came ──────────────────────────────────────────────┘
//!        │ Renew at a third of the lease
//!        ├ load below release, or no job needs it ──> Announced (COMMAND_RELEASE, 2025/2) ──> Leaving ──> gone ── Notify
//!        ├ recalled, not renewed ──> Leaving, with grace ──> Stop
//!        └ lease over ──> Stop
//! ```
//!
//! - A guest whose owner is TIMEOUT is not sent home because of the load. It works here until its lease ends.
//! - A worker is a guest at most once.
//! - Every change of a guest must end with [`Borrower::settle`].

mod ask;
#[cfg(test)]
mod force;
mod guests;
mod leave;
mod need;
mod stayers;
mod surplus;

use std::time::Duration;

use ask::{Promise, RequestForm, Round, Unnamed};
use guests::{Renewing, Stage, Visit};
use leave::PendingRelease;
use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_wire::slots::Side;
use mutirao_wire::time::Time;
use mutirao_wire::{LoanId, LoanView, ServerId, Terms};
use stayers::Stayer;

use super::agenda::{Agenda, keys_where};
use super::show::History;
use super::{Loans, MAX_LOANS, MAX_NEEDS, MAX_PROMISED, Saturation, Token};
use crate::whole::WholeLoan;

/// Maximum number of masters that are remembered as TIMEOUT.
const MAX_SILENT: usize = 1024;

/// Maximum number of masters that are remembered as speaking protocol 2025/2.
const MAX_OLDER: usize = 1024;

/// How long after a request a promised worker is taken for a guest. Some workers get their order only when they next
/// ask for work, long after this master has stopped waiting for them.
const PROMISE_COUNTS: Duration = Duration::from_secs(120);

/// The borrower's side.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Borrower {
    /// The load that was reported last.
    pub(super) load: Saturation,
    /// Workers of this master that were recalled from loans and are not home yet.
    recalled: u32,
    round: Option<Round>,
    promises: SortedMap<ServerId, Promise>,
    /// Who has promised each worker lately, and when it was asked. At most [`MAX_PROMISED`].
    lenders: SortedMap<ServerId, (ServerId, Time)>,
    /// Workers that were promised without their names.
    unnamed: Unnamed,
    /// The earliest time of the next round.
    again: Time,
    /// How many rounds in a row ended without a promise.
    fruitless: u32,
    /// Neighbours that were asked and promised nobody. Used only if there are more neighbours than one round can ask;
    /// cleared when all were asked.
    passed: SortedSet<ServerId>,
    /// The result of the last round, as one sentence.
    outcome: String,
    guests: SortedMap<ServerId, Visit>,
    agenda: Agenda,
    renewing: SortedMap<Token, Renewing>,
    releases: SortedMap<Token, PendingRelease>,
    /// The last number that was given to a guest without a loan id.
    next_guest: u64,
    /// Masters whose last offer was in the form of protocol 2025/2, and that expect a `COMMAND_RELEASE`.
    older: SortedSet<ServerId>,
    /// The forms in which strangers are asked for workers.
    request_forms: SortedMap<ServerId, RequestForm>,
    /// Masters that are TIMEOUT. No guest is sent home to them.
    silent: SortedSet<ServerId>,
    /// Foreign workers that nobody had promised, and that were sent home. At most [`MAX_LOANS`].
    stayers: SortedMap<ServerId, Stayer>,
    pub(super) over: History,
}

impl Borrower {
    pub(super) fn new(now: Time) -> Borrower {
        Borrower { again: now, outcome: "nobody has been asked yet".to_owned(), ..Borrower::default() }
    }

    /// How many workers the queue still needs, beyond this master's own, useful guests and promised workers.
    pub(super) fn missing(&self) -> u32 {
        self.load.extra(self.load.pending).saturating_sub(self.coming(Visit::is_useful))
    }

    /// How many workers were promised, plus the active guests that match.
    fn coming(&self, fits: impl Fn(&Visit) -> bool) -> u32 {
        let coming = self.helping().filter(|visit| fits(visit)).count() + self.awaits();
        u32::try_from(coming).unwrap_or(u32::MAX)
    }

    /// The guests that take jobs.
    fn helping(&self) -> impl Iterator<Item = &Visit> {
        let here = self.guests.iter().filter(|(worker, _)| !self.load.absent.contains(worker));
        here.map(|(_, visit)| visit).filter(|visit| visit.stage == Stage::Active)
    }

    /// When [`Loans::tick_borrower`] is due, or when [`Loans::wants_neighbours`] may become true.
    pub(super) fn deadline(&self) -> Option<Time> {
        let ask = self.round.as_ref().and_then(Round::until);
        let promise = self.promises.values().map(|promise| promise.until).min();
        let unnamed = (self.unnamed.count() > 0).then_some(self.unnamed.until);
        let pending = self.releases.values().map(|pending| pending.until).min();
        let waits = self.lacks() && self.round.is_none() && self.awaits() == 0;
        let round = waits.then_some(self.again);
        [ask, promise, unnamed, pending, round, self.agenda.first()].into_iter().flatten().min()
    }

    /// Borrowed workers that this master uses or expects. It does not lend while there are any.
    pub(super) fn borrows(&self) -> usize {
        let here = self.guests.values().filter(|visit| visit.stage == Stage::Active && visit.invited).count();
        here + self.awaits()
    }

    /// How many of these are promised but have not arrived.
    pub(super) fn awaits(&self) -> usize {
        self.promises.len() + self.unnamed.count() as usize
    }

    /// The number of guests.
    pub(super) fn count(&self) -> usize {
        self.guests.len()
    }

    /// Updates the next deadline of a guest.
    fn settle(&mut self, worker: &ServerId) {
        let due = self.guests.get(worker).and_then(Visit::due);
        self.agenda.set(worker, due);
    }

    /// All loans, in any order.
    pub(super) fn views(&self, now: Time) -> Vec<LoanView> {
        let guests = self.guests.iter().map(|(worker, visit)| visit.view(worker, now));
        let promised = self.promises.iter().filter_map(|(worker, promise)| promise.view(worker, now));
        guests.chain(promised).chain(self.over.views().cloned()).collect()
    }

    /// The guests that may be used. A native one that nobody has lent is an orphan; a foreign one does not say.
    pub(super) fn whole(&self) -> impl Iterator<Item = WholeLoan<'_>> {
        let is_lent = |visit: &Visit| visit.stage != Stage::Over && (visit.invited || !visit.native);
        let lent = self.guests.iter().filter(move |(_, visit)| is_lent(visit));
        lent.map(|(worker, visit)| WholeLoan {
            side: Side::Borrower,
            worker,
            partner: (&visit.owner.peer, &visit.name),
        })
    }

    /// Panics if the tables contradict each other.
    pub(super) fn check_invariants(&self) {
        self.agenda.check_invariants();
        self.over.check_invariants();
        assert!(self.guests.len() <= MAX_LOANS && self.promises.len() <= MAX_PROMISED);
        for (worker, visit) in &self.guests {
            assert_eq!(self.agenda.of(worker), visit.due(), "{worker}: {visit:?}");
            let waits = self.promises.get(worker).is_some_and(|one| one.loan_id() == visit.loan_id.as_ref());
            assert!(!waits || visit.stage != Stage::Active, "a worker that has arrived is still expected");
            assert!(
                visit.lease.is_none() || visit.due().is_some() || visit.stage == Stage::Over,
                "the guest would be used forever"
            );
            if let Stage::Announced { token } = visit.stage {
                assert!(self.releases[&token].workers.contains(worker), "the guest would never leave");
            }
        }
        assert!(self.releases.values().all(|pending| !pending.workers.is_empty()));
        assert!(self.silent.len() <= MAX_SILENT && self.older.len() <= MAX_OLDER);
        for (token, renewing) in &self.renewing {
            let waits = |(_, worker): &(LoanId, ServerId)| {
                self.guests.get(worker).is_some_and(|visit| visit.renewing == Some(*token))
            };
            assert!(renewing.loans.iter().any(waits), "no guest waits for this renewal: {renewing:?}");
        }
        let needs = &self.load.needs;
        assert!(needs.len() <= MAX_NEEDS && needs.is_sorted_by(|a, b| a.service.as_str() < b.service.as_str()));
        let is_for = |visit: &Visit| self.load.is_for(&visit.services);
        assert!(
            self.guests.values().all(|visit| visit.is_useful() == is_for(visit)),
            "a guest's `spare` does not match the queue"
        );
    }
}

impl Loans {
    /// Reports the load of the queue. The node calls this when the queue becomes saturated or stops being so, and when
    /// the pending jobs or this master's workers change. It must not call this for every single job, because it may
    /// look at all loans.
    pub fn load(&mut self, load: Saturation, now: Time) {
        if self.borrower.load.saturated && !load.saturated {
            self.borrower.fruitless = 0;
            self.borrower.passed.clear();
        }
        let others =
            !self.borrower.load.needs.iter().map(|need| &need.service).eq(load.needs.iter().map(|need| &need.service));
        self.borrower.load = load;
        if others {
            // The set of services with waiting jobs has changed.
            for worker in keys_where(&self.borrower.guests, |_| true) {
                self.weigh(&worker, now);
            }
        }
        self.recall_for_load(now);
        self.borrower.recalled = self.awaited();
        self.let_go_surplus(now);
    }

    pub(super) fn tick_borrower(&mut self, now: Time) {
        self.tick_round(now);
        self.tick_releases(now);
        let due = self.borrower.agenda.due(now);
        for worker in &due {
            self.guest_due(worker, now);
        }
        self.let_go_spare(due, now);
        self.let_go_surplus(now);
    }

    /// Moves the deadlines for answers from others after a pause of the process. Leases keep running.
    pub(super) fn excuse_borrower(&mut self, lost: Duration, now: Time) {
        if let Some(round) = &mut self.borrower.round {
            round.excuse(lost);
        }
        self.borrower.promises.values_mut().for_each(|promise| promise.until = promise.until + lost);
        self.borrower.releases.values_mut().for_each(|pending| pending.until = pending.until + lost);
        self.borrower.unnamed.until = self.borrower.unnamed.until + lost;
        self.excuse_spare(lost);
        let lapsed = |visit: &Visit| visit.lease.is_some_and(|lease| lease <= now) && visit.stage != Stage::Over;
        for worker in keys_where(&self.borrower.guests, lapsed) {
            self.guest_due(&worker, now);
        }
    }

    /// What the farm tells a native guest that registers or refreshes: its owner, epoch, loan and remaining lease,
    /// which is zero if the lease is over. `None`: the worker is not a guest.
    pub fn terms(&self, worker: &ServerId, now: Time) -> Option<Terms> {
        let visit = self.borrower.guests.get(worker)?;
        Some(Terms {
            owner: visit.owner.peer.clone(),
            owner_address: visit.home.clone(),
            epoch: visit.epoch.unwrap_or_default(),
            loan_id: visit.loan_id.clone(),
            lease: visit.lease.map(|lease| lease.since(now)),
        })
    }

    /// The master that has promised this foreign worker. `own_since`: since when this master takes it for its own. One
    /// that was here before the request only has the same id.
    pub fn lender_of(&self, worker: &ServerId, own_since: Option<Time>, now: Time) -> Option<&ServerId> {
        if let Some(visit) = self.borrower.guests.get(worker).filter(|visit| visit.invited && !visit.native) {
            return Some(&visit.owner.peer);
        }
        let (lender, asked) = self.borrower.lenders.get(worker).filter(|_| !self.has_lent(worker))?;
        (now < *asked + PROMISE_COUNTS && own_since.is_none_or(|since| since >= *asked)).then_some(lender)
    }

    /// Whether this worker is here as a guest.
    pub fn is_guest(&self, worker: &ServerId) -> bool {
        self.borrower.guests.contains_key(worker)
    }

    /// The guests, each with its owner.
    pub fn guests(&self) -> impl Iterator<Item = (&ServerId, &ServerId)> {
        self.borrower.guests.iter().map(|(worker, visit)| (worker, &visit.owner.peer))
    }
}
