//! Shares the workers fairly if borrowers want more than are free.
//!
//! A borrower *waits* from the first request that failed for lack of a free worker. It stops waiting when it gets one,
//! or when it has not asked for [`WAITS`]. There are two rules:
//!
//! - **Free workers are dealt one at a time** to the borrower that has the fewest workers of this master, or among
//!   equals to the one that has waited longest. The borrower that asks gets its share at once. The shares of the others
//!   are kept for them.
//! - **Workers move on after a turn** ([`turn`]). A native borrower then has to give workers back if another one waits
//!   that has none, or at least two fewer. A difference of one worker is not worth a move.
//!
//! Strangers do not understand recalls, so their workers only become free when they come home.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::time::Time;
use mutirao_wire::{MAX_WORKERS_NEEDED, ServerId, ServiceName};

use super::{Owner, Renewal, Stage};
use crate::whole::Loans;
use crate::whole::context::workers;

/// A borrower that has not asked for this long does not wait any more. This is longer than a round of requests and the
/// longest pause after it.
const WAITS: Duration = Duration::from_secs(60);

/// The shortest turn. Each move costs a worker some idle time.
const SHORTEST_TURN: Duration = Duration::from_secs(10);

/// Maximum number of waiting borrowers. If there are more, the one whose last request is oldest is forgotten.
const MAX_WAITING: usize = 32;

/// A borrower that waits.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct WaitingBorrower {
    since: Time,
    asked: Time,
    needed: u32,
    /// The services of which its workers must offer at least one. Empty: any worker will do.
    services: Vec<ServiceName>,
}

/// Another waiting borrower, as seen by the one that asks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rival {
    /// How many of this master's workers it has.
    pub(super) has: usize,
    /// How many more it wants.
    pub(super) needed: usize,
    /// It has waited longer than the borrower that asks.
    pub(super) longer: bool,
    /// As in [`WaitingBorrower::services`].
    pub(super) services: Vec<ServiceName>,
}

/// How long a loan lasts before it may be ended for another borrower: two leases.
pub(super) fn turn(lease: Duration) -> Duration {
    (lease * 2).max(SHORTEST_TURN)
}

/// How many of the `free` workers go to a borrower that has `has` workers and wants `needed` more, after the waiting
/// `rivals` got their shares.
pub(super) fn hand(has: usize, needed: usize, rivals: &[Rival], free: usize) -> usize {
    // Each entry holds the number of workers, the order among equals, and how many more are wanted. The borrower that
    // asks is the last entry.
    let turn_of = |rival: &Rival| if rival.longer { 0 } else { 2 };
    let mut table: Vec<(usize, usize, usize)> = rivals.iter().map(|one| (one.has, turn_of(one), one.needed)).collect();
    table.push((has, 1, needed));
    for _ in 0..free {
        let next = table.iter_mut().filter(|(.., wants)| *wants > 0).min_by_key(|(has, turn, _)| (*has, *turn));
        let Some((has, _, wants)) = next else { break };
        *has += 1;
        *wants -= 1;
    }
    needed - table.last().map_or(0, |(.., wants)| *wants)
}

impl Owner {
    /// The other waiting borrowers, as seen by this one.
    pub(super) fn rivals(&mut self, peer: &ServerId, now: Time) -> Vec<Rival> {
        self.waiting_borrowers.retain(|_, one| now.since(one.asked) < WAITS);
        let since = self.waiting_borrowers.get(peer).map_or(now, |one| one.since);
        let others = self.waiting_borrowers.iter().filter(|(other, _)| *other != peer);
        let rival = |(other, one): (&ServerId, &WaitingBorrower)| Rival {
            has: self.lent_to(other),
            needed: one.needed as usize,
            longer: one.since < since,
            services: one.services.clone(),
        };
        others.map(rival).collect()
    }

    /// How many of this master's workers a borrower has or was promised.
    pub(super) fn lent_to(&self, peer: &ServerId) -> usize {
        self.by_borrower.get(peer).map_or(0, |workers| workers.len())
    }

    /// The number of waiting borrowers.
    pub(crate) fn waiting(&self, now: Time) -> usize {
        self.waiting_borrowers.values().filter(|one| now.since(one.asked) < WAITS).count()
    }

    /// Moves the deadlines after a pause of the process.
    pub(super) fn excuse_waiting(&mut self, lost: Duration) {
        self.waiting_borrowers.values_mut().for_each(|one| one.asked = one.asked + lost);
    }

    /// Panics if the table contradicts itself.
    pub(super) fn check_waiting(&self) {
        assert!(self.waiting_borrowers.len() <= MAX_WAITING);
        assert!(self.waiting_borrowers.values().all(|one| one.since <= one.asked && one.needed > 0));
    }
}

impl Loans {
    /// A borrower got nothing for lack of a free worker. If there are other borrowers, it starts to wait, and those
    /// whose turn is over have to give workers back.
    pub(super) fn note_waiting(
        &mut self,
        peer: &ServerId,
        name: &str,
        needed: u32,
        services: Vec<ServiceName>,
        now: Time,
    ) {
        let other = |one: &ServerId| one != peer;
        if !self.owner.by_borrower.keys().any(other) && !self.owner.waiting_borrowers.keys().any(other) {
            self.owner.waiting_borrowers.remove(peer);
            return;
        }
        if self.owner.waiting_borrowers.len() >= MAX_WAITING && !self.owner.waiting_borrowers.contains_key(peer) {
            let first =
                self.owner.waiting_borrowers.iter().min_by_key(|(_, one)| one.asked).map(|(who, _)| who.clone());
            first.and_then(|first| self.owner.waiting_borrowers.remove(&first));
        }
        let since = self.owner.waiting_borrowers.get(peer).map_or(now, |one| one.since);
        let needed = needed.clamp(1, MAX_WORKERS_NEEDED);
        self.owner
            .waiting_borrowers
            .insert(peer.clone(), WaitingBorrower { since, asked: now, needed, services: services.clone() });
        for worker in self.had_their_turn(peer, needed, &services, now) {
            let Some(loan) = self.owner.lent.get(&worker) else { continue };
            let theirs = self.owner.lent_to(&loan.borrower.peer);
            let mine = self.owner.lent_to(peer);
            let why = format!(
                "{name} waits for workers and has {mine} from this master, while {} has {}",
                loan.name,
                workers(theirs)
            );
            self.want_back(&worker, &why, now);
        }
    }

    /// The workers to recall for a waiting borrower, those that have been away longest first.
    fn had_their_turn(&self, peer: &ServerId, needed: u32, services: &[ServiceName], now: Time) -> Vec<ServerId> {
        let runs = |all: &[ServiceName]| services.is_empty() || services.iter().any(|name| all.contains(name));
        let turn = turn(self.ctx.config.lease);
        let mut due: Vec<(Time, &ServerId, &ServerId)> = Vec::new();
        // How many workers each borrower keeps, without those that are on their way home.
        let mut keeps: SortedMap<&ServerId, usize> = SortedMap::new();
        for (worker, loan) in &self.owner.lent {
            if matches!(loan.stage, Stage::Recalled { .. } | Stage::Returning { .. }) {
                continue;
            }
            *keeps.entry(&loan.borrower.peer).or_default() += 1;
            let over = loan.renewal == Renewal::Lease && loan.stage == Stage::Active && loan.since + turn <= now;
            if over && loan.borrower.peer != *peer && runs(&loan.services) {
                due.push((loan.since, worker, &loan.borrower.peer));
            }
        }
        // Workers that come home anyway go to the waiting borrower, too.
        let mut mine = self.owner.lent_to(peer) + self.awaited() as usize;
        let mut back = Vec::new();
        while back.len() < needed as usize {
            let more = |keeps: usize, mine: usize| keeps >= mine + 2 || (mine == 0 && keeps > 0);
            let of = |keeps: &SortedMap<&ServerId, usize>, borrower| keeps.get(borrower).copied().unwrap_or(0);
            let best = (0..due.len())
                .filter(|nth| more(of(&keeps, due[*nth].2), mine))
                .max_by_key(|nth| (of(&keeps, due[*nth].2), std::cmp::Reverse((due[*nth].0, due[*nth].1))));
            let Some(best) = best else { break };
            let (_, worker, borrower) = due.swap_remove(best);
            if let Some(keeps) = keeps.get_mut(borrower) {
                *keeps -= 1;
            }
            mine += 1;
            back.push(worker.clone());
        }
        back
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn rival(has: usize, needed: usize, longer: bool) -> Rival {
        Rival { has, needed, longer, services: Vec::new() }
    }

    #[test]
    fn what_is_free_is_dealt_to_who_has_the_fewest() {
        assert_eq!(hand(0, 3, &[], 5), 3);
        assert_eq!(hand(0, 8, &[], 5), 5);
        assert_eq!(hand(2, 8, &[rival(0, 8, false)], 2), 0, "the other has none");
        assert_eq!(hand(2, 8, &[rival(0, 1, false)], 2), 1, "the other only wants one");
        assert_eq!(hand(1, 8, &[rival(1, 8, true)], 1), 0, "of equals the one that waits longer");
        assert_eq!(hand(1, 8, &[rival(1, 8, false)], 1), 1);
        assert_eq!(hand(0, 8, &[rival(0, 8, true), rival(0, 8, false)], 6), 2);
        assert_eq!(hand(0, 0, &[rival(0, 8, true)], 6), 0);
    }

    #[test]
    fn a_turn_is_two_leases_and_never_short() {
        assert_eq!(turn(Duration::from_secs(30)), Duration::from_secs(60));
        assert_eq!(turn(Duration::from_secs(1)), SHORTEST_TURN);
    }

    proptest! {
        /// For any input: no more workers are dealt than are free or wanted, no worker stays free while the borrower
        /// that asks still wants one, and no rival that wants more ends with two workers fewer than that borrower.
        #[test]
        fn a_hand_is_fair(
            has in 0..6usize, needed in 1..8usize, free in 0..20usize,
            others in proptest::collection::vec((0..6usize, 1..8usize, any::<bool>()), 0..4),
        ) {
            let rivals: Vec<Rival> = others.iter().map(|(has, needed, longer)| rival(*has, *needed, *longer)).collect();
            let mine = hand(has, needed, &rivals, free);
            prop_assert!(mine <= needed && mine <= free);
            let wanted: usize = others.iter().map(|(_, needed, _)| needed).sum();
            prop_assert!(mine + wanted >= free.min(needed), "no free worker is left over");
            if mine > 0 {
                // How many workers the others could have got before this borrower got its last one.
                let level = has + mine - 1;
                let before: usize = others.iter().map(|(has, needed, _)| level.saturating_sub(*has).min(*needed)).sum();
                prop_assert!(before + mine <= free, "a borrower with fewer workers got none");
            }
        }
    }
}
