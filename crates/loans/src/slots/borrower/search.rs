//! Decides from which masters and workers a borrower seeks slots. The module `wants` decides what it asks them for.
//!
//! A *shortage* lasts while jobs wait that have no free slot on this master's own workers. A *candidate* is another
//! master of the cluster that is in service. Neighbours, the masters of other clusters, are always asked, and are not
//! the subject of this module.
//!
//! In a shortage the master first asks a few candidates, so that a single job does not make a hundred masters offer a
//! slot each. It then *widens* the search: it doubles their number every [`WIDEN_INTERVAL`]. In a large, busy cluster
//! most waits are brief, and nearly every offer would arrive too late. So a master that has just declined an offer
//! widens slowly, once it has asked enough masters for its jobs.
//!
//! During *recovery* the master connects to all candidates, even without a shortage, because any of them may be running
//! a job that it has lost track of.

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_state_machine::grace_policy::{GracePolicy, MAX_GRACE};
use mutirao_wire::slots::LoanSide;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, ServerId};

use crate::slots::{LenderCandidate, LendingRule, SlotLoans, WaitingJobs};

const WIDEN_INTERVAL: Duration = Duration::from_millis(10);

/// The interval between doublings when the search widens slowly. It still reaches several hundred masters within a
/// second.
const SLOW_WIDEN_INTERVAL: Duration = Duration::from_millis(150);

/// How long the search widens slowly after an offer was declined.
const SLOW_WIDEN_PERIOD: Duration = Duration::from_secs(2);

/// The number of masters worth asking per waiting job. `MIN_ENOUGH_MASTERS` is the lower bound on the total.
const MASTERS_PER_JOB: u64 = 2;
const MIN_ENOUGH_MASTERS: u64 = 8;

/// Once all masters have been asked, the interval between checks for new or unreached ones.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// An initial estimate of a master's free slots, which determines how many masters are asked first.
const SLOTS_PER_MASTER: u64 = 4;
const INITIAL_FANOUT: usize = 2;

/// How long a borrowed worker gets no jobs after an operator has told this master to stop using it.
const RELEASE_COOLDOWN: Duration = Duration::from_secs(60);

/// How long a restarted master expects its own workers to take to reconnect.
const WORKER_RECONNECT_TIME: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct LenderSearch {
    /// `None` while there is no shortage.
    fanout: Option<Fanout>,
    /// When [`SlotLoans::ask_candidates`] must next be called.
    pub(super) due: Option<Time>,
    /// The search widens slowly until this time.
    slow_until: Time,
    recovery_until: Time,
}

/// How far the search has widened in the current shortage.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Fanout {
    asked: BTreeSet<Address>,
    /// The size to which `asked` grows in the next step.
    limit: usize,
    /// The number of masters worth asking for the jobs that are waiting now.
    enough: u64,
}

impl Fanout {
    fn has_asked_enough(&self) -> bool {
        self.asked.len() as u64 >= self.enough
    }
}

impl LenderSearch {
    pub(super) fn is_active(&self) -> bool {
        self.fanout.is_some()
    }

    pub(super) fn has_asked(&self, candidate: &Address) -> bool {
        self.fanout.as_ref().is_some_and(|fanout| fanout.asked.contains(candidate))
    }

    pub(super) fn on_offer_declined(&mut self, now: Time) {
        self.slow_until = now + SLOW_WIDEN_PERIOD;
    }

    /// Starts or continues the search for this many waiting jobs.
    fn on_shortage(&mut self, jobs: u64, now: Time) {
        let enough = jobs.saturating_mul(MASTERS_PER_JOB).max(MIN_ENOUGH_MASTERS);
        if let Some(fanout) = &mut self.fanout {
            let had_asked_enough = fanout.has_asked_enough();
            fanout.enough = enough;
            if had_asked_enough && !fanout.has_asked_enough() {
                self.due = Some(now);
            }
        } else {
            let limit = usize::try_from(jobs / SLOTS_PER_MASTER).unwrap_or(usize::MAX).max(INITIAL_FANOUT);
            self.fanout = Some(Fanout { asked: BTreeSet::new(), limit, enough });
            self.due = Some(now);
        }
    }

    /// Adds the first `candidates` to the asked ones, up to the limit, and schedules the next step.
    fn widen(&mut self, candidates: &[LenderCandidate], now: Time) {
        let Some(fanout) = &mut self.fanout else {
            self.due = (now < self.recovery_until).then(|| now + RETRY_INTERVAL);
            return;
        };
        for candidate in candidates {
            if fanout.asked.len() < fanout.limit {
                fanout.asked.insert(candidate.address.clone());
            }
        }
        fanout.limit = fanout.limit.saturating_mul(2);
        let are_all_asked = candidates.iter().all(|candidate| fanout.asked.contains(&candidate.address));
        let is_slow = now < self.slow_until && fanout.has_asked_enough();
        let interval = if is_slow { SLOW_WIDEN_INTERVAL } else { WIDEN_INTERVAL };
        self.due = Some(now + if are_all_asked { RETRY_INTERVAL } else { interval });
    }
}

impl SlotLoans {
    /// After a restart with running jobs, searches all masters for those jobs until `until`.
    pub fn start_recovery(&mut self, until: Time, now: Time) {
        self.borrowing.search.recovery_until = until;
        self.borrowing.workers_expected_by = now + WORKER_RECONNECT_TIME;
        self.borrowing.search.due = Some(now);
    }

    /// Whether this master was restarted so recently that its own workers may not be back yet.
    pub fn expects_own_workers(&self, now: Time) -> bool {
        now < self.borrowing.workers_expected_by
    }

    /// In a lab, keeps this master connected to all other masters for a while after it restarts or abandons attempts,
    /// because one of them may still report on an attempt that was considered lost.
    pub fn watch_for_lost_attempts(&mut self, now: Time) {
        if self.grace_policy == GracePolicy::Growing {
            self.borrowing.search.recovery_until = now + MAX_GRACE;
            self.borrowing.search.due.get_or_insert(now + RETRY_INTERVAL);
        }
    }

    /// Called after the node has tried to assign jobs. `has_jobs` is true if some are still waiting.
    #[inline]
    pub fn on_dispatched(&mut self, has_jobs: bool) {
        self.shortage.on_queue_changed(has_jobs);
        self.lending.may_lend = true;
    }

    /// Whether the node must call [`SlotLoans::set_waiting_jobs`] now.
    #[inline]
    pub fn needs_waiting_jobs(&self, now: Time) -> bool {
        self.shortage.is_urgent || self.shortage.due.is_some_and(|due| due <= now)
    }

    /// Records all ready queues whose jobs have no free local slot.
    pub fn set_waiting_jobs(&mut self, all: Vec<WaitingJobs>, now: Time) {
        self.shortage.update(all, self.policy.grace, now);
        self.shortage.due = self.shortage.due.into_iter().chain(self.borrowing.times.expire(now)).min();
        if self.expects_own_workers(now) && self.offered_pythons().next().is_some() {
            // Python commands are not sent to the offered workers until the local workers have had time to reconnect,
            // so check the waiting jobs again then.
            self.shortage.due = self.shortage.due.into_iter().chain([self.borrowing.workers_expected_by]).min();
        }
        let jobs: u64 = self.shortage.demand().map(|(_, count)| count).sum();
        if jobs == 0 || self.policy.rule == LendingRule::Threshold {
            self.borrowing.search.fanout = None;
        } else {
            self.borrowing.search.on_shortage(jobs, now);
        }
        self.borrowing.wants_changed = true;
        self.needs_flush = true;
    }

    /// Whether the node must call [`SlotLoans::ask_candidates`] now.
    #[inline]
    pub fn needs_candidates(&self, now: Time) -> bool {
        self.borrowing.search.due.is_some_and(|due| due <= now)
    }

    /// Widens the search by one step, and connects to the candidates that are asked.
    pub fn ask_candidates(&mut self, mut candidates: Vec<LenderCandidate>, now: Time) {
        // Start with the masters whose ids follow this one's, so that borrowers do not all ask the same lenders first.
        let own = &self.links.hello.server_id;
        candidates.sort_by_cached_key(|it| (it.is_busy, it.server_id < *own, it.server_id.clone()));
        let search = &mut self.borrowing.search;
        search.widen(&candidates, now);
        for LenderCandidate { address, .. } in &candidates {
            if search.has_asked(address) || now < search.recovery_until {
                self.links.connect(LoanSide::Borrower, address, now);
            }
        }
        self.borrowing.wants_changed = true;
        self.needs_flush = true;
    }

    /// Whether `peer` lends all its capacity as slots, so that `request_help` would gain nothing.
    pub fn offers_only_slots(&self, peer: &ServerId) -> bool {
        let session = self.borrowing.lenders.get(peer).and_then(|lender| lender.session.as_ref());
        self.policy.rule == LendingRule::Slots && session.is_some_and(|session| !session.has_whole_workers)
    }

    /// If a lender's worker is running this master's jobs, stops sending it new ones for a while and returns true.
    pub(in crate::slots) fn release_borrowed_worker(&mut self, worker: &ServerId, now: Time) -> bool {
        let runs_any = self.borrowing.running.values().any(|it| it.worker == *worker);
        if runs_any {
            self.borrowing.released.insert(worker.clone(), now + RELEASE_COOLDOWN);
        }
        runs_any
    }

    /// The workers that lenders have offered on their current links.
    pub fn offered_workers(&self) -> impl Iterator<Item = &ServerId> {
        self.borrowing.lenders.values().flat_map(|lender| &lender.session).flat_map(|session| session.workers.iter())
    }
}
