//! Shares workers fairly among borrowers when demand exceeds supply.
//!
//! A borrower *waits* from the first request that failed for lack of a free worker. It stops waiting when it gets one,
//! or when it has not asked for [`WAIT_EXPIRY`]. There are two rules:
//!
//! - **Free workers are assigned one at a time** to the borrower that has the fewest of this master's workers, with
//!   ties going to the one that has waited longest. The requesting borrower gets its share immediately, and the others'
//!   shares are reserved for them.
//! - **Workers rotate after a time slice** ([`time_slice`]). A native borrower must then return workers if another one
//!   is waiting that has none, or at least two fewer. A difference of one worker is not worth a move.
//!
//! Third-party masters do not understand recalls, so their workers only become free when they come home.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_wire::time::Time;
use mutirao_wire::{MAX_WORKERS_NEEDED, ServerId, ServiceName};

use super::{LendStage, RenewalMode, WorkerLender};
use crate::whole::WorkerLoans;
use crate::whole::context::format_workers;

/// A borrower stops counting as waiting after this long without a request. This is longer than the interval between the
/// requests of a borrower that still needs workers: one round of asking all its peers, plus its maximum backoff.
const WAIT_EXPIRY: Duration = Duration::from_secs(60);

/// The minimum time slice. Each move costs a worker some idle time.
const MIN_TIME_SLICE: Duration = Duration::from_secs(10);

/// Maximum number of waiting borrowers. Beyond that, the one with the oldest last request is evicted.
const MAX_WAITING: usize = 32;

/// A borrower that is waiting for a free worker.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct WaitingBorrower {
    since: Time,
    last_request: Time,
    needed: u32,
    /// The services that the borrower needs. A worker must offer at least one, unless the list is empty.
    services: Vec<ServiceName>,
}

/// A waiting borrower that competes with the one whose request is being decided.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CompetingBorrower {
    /// The number of this master's workers that the borrower has.
    pub(super) held: usize,
    /// The number of additional workers that the borrower wants.
    pub(super) needed: usize,
    /// Whether this borrower has waited longer than the requesting one.
    pub(super) waited_longer: bool,
    /// The services that the borrower needs, as in [`WaitingBorrower::services`].
    pub(super) services: Vec<ServiceName>,
}

/// How long a loan runs before it can be recalled in favour of another borrower: two leases, but at least
/// `MIN_TIME_SLICE`.
pub(super) fn time_slice(lease: Duration) -> Duration {
    (lease * 2).max(MIN_TIME_SLICE)
}

/// How many of the `free` workers go to a borrower that holds `held` workers and wants `needed` more, after the waiting
/// `competitors` get their shares.
pub(super) fn fair_share(held: usize, needed: usize, competitors: &[CompetingBorrower], free: usize) -> usize {
    // Each entry is (workers held, tie-break rank, workers still wanted). The requesting borrower comes last.
    let turn_of = |competitor: &CompetingBorrower| if competitor.waited_longer { 0 } else { 2 };
    let mut table: Vec<(usize, usize, usize)> =
        competitors.iter().map(|one| (one.held, turn_of(one), one.needed)).collect();
    table.push((held, 1, needed));
    for _ in 0..free {
        let next = table.iter_mut().filter(|(.., wants)| *wants > 0).min_by_key(|(held, turn, _)| (*held, *turn));
        let Some((held, _, wants)) = next else { break };
        *held += 1;
        *wants -= 1;
    }
    needed - table.last().map_or(0, |(.., wants)| *wants)
}

impl WorkerLender {
    /// The waiting borrowers that compete with `peer`.
    pub(super) fn competitors(&mut self, peer: &ServerId, now: Time) -> Vec<CompetingBorrower> {
        self.waiting_borrowers.retain(|_, one| now.since(one.last_request) < WAIT_EXPIRY);
        let since = self.waiting_borrowers.get(peer).map_or(now, |one| one.since);
        let others = self.waiting_borrowers.iter().filter(|(other, _)| *other != peer);
        let competitor = |(other, one): (&ServerId, &WaitingBorrower)| CompetingBorrower {
            held: self.lent_to(other),
            needed: one.needed as usize,
            waited_longer: one.since < since,
            services: one.services.clone(),
        };
        others.map(competitor).collect()
    }

    /// How many of this master's workers a borrower has or was promised.
    pub(super) fn lent_to(&self, peer: &ServerId) -> usize {
        self.by_borrower.get(peer).map_or(0, |workers| workers.len())
    }

    /// The number of waiting borrowers.
    pub(crate) fn waiting(&self, now: Time) -> usize {
        self.waiting_borrowers.values().filter(|one| now.since(one.last_request) < WAIT_EXPIRY).count()
    }

    /// Delays the expiry of waiting borrowers after the process was suspended.
    pub(super) fn shift_wait_deadlines(&mut self, lost: Duration) {
        self.waiting_borrowers.values_mut().for_each(|one| one.last_request = one.last_request + lost);
    }

    /// Panics if the table of waiting borrowers is inconsistent.
    pub(super) fn check_waiting(&self) {
        assert!(self.waiting_borrowers.len() <= MAX_WAITING);
        assert!(self.waiting_borrowers.values().all(|one| one.since <= one.last_request && one.needed > 0));
    }
}

impl WorkerLoans {
    /// Records that a borrower was refused because no worker was free. If there are other borrowers, it joins the
    /// waiting list, and workers whose time slice has expired are recalled for it.
    pub(super) fn record_waiting(
        &mut self,
        peer: &ServerId,
        name: &str,
        needed: u32,
        services: Vec<ServiceName>,
        now: Time,
    ) {
        let other = |one: &ServerId| one != peer;
        if !self.lender.by_borrower.keys().any(other) && !self.lender.waiting_borrowers.keys().any(other) {
            self.lender.waiting_borrowers.remove(peer);
            return;
        }
        let waiting = &mut self.lender.waiting_borrowers;
        if waiting.len() >= MAX_WAITING && !waiting.contains_key(peer) {
            let first = waiting.iter().min_by_key(|(_, one)| one.last_request).map(|(who, _)| who.clone());
            first.and_then(|first| waiting.remove(&first));
        }
        let since = waiting.get(peer).map_or(now, |one| one.since);
        let needed = needed.clamp(1, MAX_WORKERS_NEEDED);
        waiting.insert(peer.clone(), WaitingBorrower { since, last_request: now, needed, services: services.clone() });
        for worker in self.workers_to_rotate(peer, needed, &services, now) {
            let Some(loan) = self.lender.lent.get(&worker) else { continue };
            let theirs = self.lender.lent_to(&loan.borrower.peer);
            let mine = self.lender.lent_to(peer);
            let why = format!(
                "to share workers fairly, since {name} is waiting and has borrowed {mine} from this master, \
                    while {} has {}",
                loan.name,
                format_workers(theirs)
            );
            self.recall_worker(&worker, &why, now);
        }
    }

    /// The workers to recall for a waiting borrower, those that have been away longest first.
    fn workers_to_rotate(&self, peer: &ServerId, needed: u32, services: &[ServiceName], now: Time) -> Vec<ServerId> {
        let runs = |all: &[ServiceName]| services.is_empty() || services.iter().any(|name| all.contains(name));
        let turn = time_slice(self.ctx.config.lease);
        let mut due: Vec<(Time, &ServerId, &ServerId)> = Vec::new();
        // The number of this master's workers that each borrower has, excluding those that are recalled or returning.
        let mut keeps: BTreeMap<&ServerId, usize> = BTreeMap::new();
        for (worker, loan) in &self.lender.lent {
            if matches!(loan.stage, LendStage::Recalled { .. } | LendStage::Returning { .. }) {
                continue;
            }
            *keeps.entry(&loan.borrower.peer).or_default() += 1;
            let is_turn_over =
                loan.renewal == RenewalMode::Lease && loan.stage == LendStage::Active && loan.since + turn <= now;
            if is_turn_over && loan.borrower.peer != *peer && runs(&loan.services) {
                due.push((loan.since, worker, &loan.borrower.peer));
            }
        }
        // Workers that were already recalled will also go to the waiting borrower.
        let mut mine = self.lender.lent_to(peer) + self.recalled_count() as usize;
        let mut to_recall = Vec::new();
        while to_recall.len() < needed as usize {
            let more = |keeps: usize, mine: usize| keeps >= mine + 2 || (mine == 0 && keeps > 0);
            let of = |keeps: &BTreeMap<&ServerId, usize>, borrower| keeps.get(borrower).copied().unwrap_or(0);
            let best = (0..due.len())
                .filter(|nth| more(of(&keeps, due[*nth].2), mine))
                .max_by_key(|nth| (of(&keeps, due[*nth].2), std::cmp::Reverse((due[*nth].0, due[*nth].1))));
            let Some(best) = best else { break };
            let (_, worker, borrower) = due.swap_remove(best);
            if let Some(keeps) = keeps.get_mut(borrower) {
                *keeps -= 1;
            }
            mine += 1;
            to_recall.push(worker.clone());
        }
        to_recall
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn competitor(held: usize, needed: usize, waited_longer: bool) -> CompetingBorrower {
        CompetingBorrower { held, needed, waited_longer, services: Vec::new() }
    }

    #[test]
    fn free_workers_go_to_the_borrower_with_the_fewest() {
        assert_eq!(fair_share(0, 3, &[], 5), 3);
        assert_eq!(fair_share(0, 8, &[], 5), 5);
        assert_eq!(fair_share(2, 8, &[competitor(0, 8, false)], 2), 0, "the other has none");
        assert_eq!(fair_share(2, 8, &[competitor(0, 1, false)], 2), 1, "the other only wants one");
        assert_eq!(fair_share(1, 8, &[competitor(1, 8, true)], 1), 0, "of equals the one that waits longer");
        assert_eq!(fair_share(1, 8, &[competitor(1, 8, false)], 1), 1);
        assert_eq!(fair_share(0, 8, &[competitor(0, 8, true), competitor(0, 8, false)], 6), 2);
        assert_eq!(fair_share(0, 0, &[competitor(0, 8, true)], 6), 0);
    }

    #[test]
    fn a_time_slice_is_two_leases_with_a_minimum() {
        assert_eq!(time_slice(Duration::from_secs(30)), Duration::from_secs(60));
        assert_eq!(time_slice(Duration::from_secs(1)), MIN_TIME_SLICE);
    }

    proptest! {
        /// For any input: no more workers are assigned than are free or wanted, none stays free while the requester
        /// still wants one, and no competitor that wants more ends up two workers behind the requester.
        #[test]
        fn shares_are_fair(
            held in 0..6usize, needed in 1..8usize, free in 0..20usize,
            others in proptest::collection::vec((0..6usize, 1..8usize, any::<bool>()), 0..4),
        ) {
            let competitors: Vec<CompetingBorrower> = others.iter().map(|(held, needed, waited_longer)| competitor(*held, *needed, *waited_longer)).collect();
            let mine = fair_share(held, needed, &competitors, free);
            prop_assert!(mine <= needed && mine <= free);
            let wanted: usize = others.iter().map(|(_, needed, _)| needed).sum();
            prop_assert!(mine + wanted >= free.min(needed), "no free worker is left over");
            if mine > 0 {
                // `before` is how many workers must go to competitors with fewer workers before the requester may get
                // its last one.
                let level = held + mine - 1;
                let before: usize = others.iter().map(|(held, needed, _)| level.saturating_sub(*held).min(*needed)).sum();
                prop_assert!(before + mine <= free, "a borrower with fewer workers got none");
            }
        }
    }
}
