//! Decides which slots a master with waiting jobs requests, and from which masters.
//!
//! WANT is the message that requests slots, and RUN the one that starts a job on an offered slot.
//!
//! The master first asks a few others, and doubles their number every [`WIDEN_INTERVAL`] while the shortage lasts, so
//! that a single job does not make a hundred masters offer a slot each. Neighbours are always asked.
//!
//! In a large, busy cluster most waits are brief, and nearly every offer would arrive too late. So a master that has
//! just declined an offer widens its search slowly, once it has asked enough masters for its jobs.
//!
//! Lender and borrower both subtract each RUN from the requested count. The borrower sends a new WANT only if it needs
//! much more than the lender knows of, or returns a slot. A count that is too high costs one unused offer.

use std::time::Duration;

use mutirao_sorted::{SliceOrder, SortedMap, SortedSet};
use mutirao_state_machine::LinkId;
use mutirao_state_machine::grace_policy::{GracePolicy, MAX_GRACE};
use mutirao_wire::slots::{
    LoanSide, MAX_EXCEPTED, MAX_SLOT_REQUESTS, MAX_UNUSED, MAX_WITH_NEEDS, QualifiedMethod, SlotMessage, SlotRequest,
};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Attempt, Needs, ServerId};

use crate::slots::links::{IDLE_TIMEOUT, SlotPartner};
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

/// Results are acknowledged at the latest after this many, so that the lender can discard them.
const CONFIRM_EVERY: u64 = 256;

/// The masters that are asked for slots during the current shortage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct LenderSearch {
    asked: SortedSet<Address>,
    /// The number of masters to ask, or 0 if there is no shortage.
    fanout: usize,
    due: Option<Time>,
    /// The number of masters worth asking for the jobs currently waiting.
    enough_masters: u64,
    /// The search widens slowly until this time.
    slow_until: Time,
    /// Until this time, this master connects to all others, because they may be running its jobs from before a restart.
    recovery_until: Time,
    /// Until this time, this master's own workers may still be reconnecting.
    workers_expected_by: Time,
    /// Whether the slot requests may have changed since they were last sent.
    pub(super) wants_changed: bool,
}

impl LenderSearch {
    fn has_asked_enough(&self) -> bool {
        self.asked.len() as u64 >= self.enough_masters
    }
}

impl SlotLoans {
    /// After a restart with running jobs, searches all masters for those jobs until `until`.
    pub fn start_recovery(&mut self, until: Time, now: Time) {
        self.borrowing.search.recovery_until = until;
        self.borrowing.search.workers_expected_by = now + WORKER_RECONNECT_TIME;
        self.borrowing.search.due = Some(now);
    }

    /// Whether this master was restarted so recently that its own workers may not be back yet.
    pub fn expects_own_workers(&self, now: Time) -> bool {
        now < self.borrowing.search.workers_expected_by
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
            self.shortage.due = self.shortage.due.into_iter().chain([self.borrowing.search.workers_expected_by]).min();
        }
        let jobs: u64 = self.shortage.demand().map(|(_, count)| count).sum();
        let search = &mut self.borrowing.search;
        let had_asked_enough = search.has_asked_enough();
        search.enough_masters = jobs.saturating_mul(MASTERS_PER_JOB).max(MIN_ENOUGH_MASTERS);
        if jobs == 0 || self.policy.rule == LendingRule::Threshold {
            search.asked.clear();
            search.fanout = 0;
        } else if search.fanout == 0 {
            search.fanout = usize::try_from(jobs / SLOTS_PER_MASTER).unwrap_or(usize::MAX).max(INITIAL_FANOUT);
            search.due = Some(now);
        } else if had_asked_enough && !search.has_asked_enough() {
            search.due = Some(now);
        }
        search.wants_changed = true;
        self.needs_flush = true;
    }

    /// Whether the node must call [`SlotLoans::ask_candidates`] now.
    #[inline]
    pub fn needs_candidates(&self, now: Time) -> bool {
        self.borrowing.search.due.is_some_and(|due| due <= now)
    }

    /// Widens the search among `candidates`, the cluster's other masters that are in service.
    pub fn ask_candidates(&mut self, mut candidates: Vec<LenderCandidate>, now: Time) {
        // Start with the masters whose ids follow this one's, so that borrowers do not all ask the same lenders first.
        let own = &self.links.hello.server_id;
        candidates.sort_by_cached_key(|it| (it.is_busy, it.server_id < *own, it.server_id.clone()));
        let search = &mut self.borrowing.search;
        let is_recovering = now < search.recovery_until;
        let mut are_all_asked = true;
        for LenderCandidate { address, .. } in &candidates {
            if search.asked.len() < search.fanout {
                search.asked.insert(address.clone());
            }
            let is_asked = search.asked.contains(address);
            if is_asked || is_recovering {
                self.links.connect(LoanSide::Borrower, address, now);
            }
            are_all_asked &= is_asked;
        }
        search.due = match (search.fanout, are_all_asked) {
            (0, _) => is_recovering.then(|| now + RETRY_INTERVAL),
            (_, true) => Some(now + RETRY_INTERVAL),
            (_, false) if now < search.slow_until && search.has_asked_enough() => Some(now + SLOW_WIDEN_INTERVAL),
            (_, false) => Some(now + WIDEN_INTERVAL),
        };
        search.fanout = search.fanout.saturating_mul(2);
        search.wants_changed = true;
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

    /// The slot requests to send to a lender.
    fn requests_for(&self, partner: &SlotPartner, link: LinkId) -> Vec<SlotRequest> {
        let search = &self.borrowing.search;
        let is_asked = match (&partner.grant, self.links.outbound_address(link)) {
            (None, Some(address)) => search.asked.contains(address),
            (None, None) => search.fanout > 0,
            (Some(_), _) => true,
        };
        if !is_asked {
            return Vec::new();
        }
        let session = self.borrowing.lenders[&partner.id].session.as_ref();
        let mut by_method: SortedMap<(&QualifiedMethod, &Needs), SlotRequest> = SortedMap::new();
        for (ready_queue, count) in
            self.shortage.demand().filter(|(ready_queue, _)| self.may_run_at(&partner.id, ready_queue))
        {
            let unwanted = self.shortage.excluded_workers(ready_queue).iter().chain(self.borrowing.released.keys());
            let except =
                Vec::from_iter(unwanted.filter(|it| session.is_some_and(|own| own.workers.contains(*it))).cloned());
            let may_be_sandboxed = partner.grant.is_some() && ready_queue.method.service.as_str() == "shell";
            let may_preempt = self.is_same_lab(partner) && !ready_queue.needs.is_plain();
            let can_run_locally = (may_be_sandboxed || may_preempt) && self.shortage.can_run_locally(ready_queue);
            let new = SlotRequest {
                method: ready_queue.method.clone(),
                count: 0,
                except: except.clone(),
                can_run_locally,
                needs: ready_queue.needs.clone(),
                next_user: None,
                running: 0,
            };
            let want = by_method.entry((&ready_queue.method, &ready_queue.needs)).or_insert(new);
            want.count += count;
            want.can_run_locally &= can_run_locally;
            // Ready queues with the same method and needs share one request. It excludes a worker only if all of them
            // do.
            want.except.retain(|worker| except.contains(worker));
        }
        let mut wants: Vec<SlotRequest> = by_method.into_values().collect();
        wants.order_by_key(|want| std::cmp::Reverse(want.count));
        let mut budget = MAX_EXCEPTED;
        wants.retain(|want| budget.checked_sub(want.except.len()).map(|rest| budget = rest).is_some());
        let mut with_needs = 0;
        wants.retain(|want| {
            with_needs += usize::from(!want.needs.is_plain());
            want.needs.is_plain() || with_needs <= MAX_WITH_NEEDS
        });
        wants.truncate(MAX_SLOT_REQUESTS);
        // Add each request's next user for fair sharing, but only if there are few requests. Otherwise the user names
        // might push the message over the line length limit.
        if self.is_same_lab(partner) && wants.len() <= MAX_SLOT_REQUESTS / 4 {
            for want in &mut wants {
                want.next_user = self.shortage.next_user(want).cloned();
                want.running = self.borrowing.lenders[&partner.id].running as u32;
            }
        }
        wants
    }

    /// Keeps the links to lenders open, because a stopped attempt may still be uploading its checkpoint through one.
    pub fn keep_lender_links_open(&mut self, now: Time) {
        self.borrowing.lenders.values_mut().filter_map(|it| it.session.as_mut()).for_each(|it| it.last_needed = now);
    }

    pub(in crate::slots) fn flush_borrowing(&mut self, is_stored: &dyn Fn(&Attempt) -> bool, now: Time) {
        let wants_changed = std::mem::take(&mut self.borrowing.search.wants_changed);
        let mut to_update = Vec::new();
        let mut idle = Vec::new();
        for (id, lender) in &mut self.borrowing.lenders {
            let Some(session) = &mut lender.session else {
                if lender.partner.grant.is_none() {
                    self.links.connect(LoanSide::Borrower, &lender.partner.address, now);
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
            self.links.set_watched(link, is_in_use || lender.partner.is_always_watched(), now);
            if is_in_use || is_neighbour || self.borrowing.search.fanout > 0 {
                session.last_needed = now;
            }
            let must_send = !session.unused.is_empty()
                || session.stored - session.confirmed >= CONFIRM_EVERY
                || self.links.is_keepalive_due(link, now);
            if session.last_needed + IDLE_TIMEOUT <= now {
                idle.push(link);
            } else if must_send || (wants_changed && session.listed.is_none()) {
                to_update.push((id.clone(), link, must_send));
            }
        }
        for link in idle {
            self.disconnect(link, "the connection is no longer needed", now);
        }
        for (id, link, must_send) in to_update {
            self.send_wants(&id, link, must_send, now);
        }
    }

    /// Sends WANT to a lender if `force` is set or the last one no longer covers the demand.
    fn send_wants(&mut self, id: &ServerId, link: LinkId, force: bool, now: Time) {
        let wants = self.requests_for(&self.borrowing.lenders[id].partner, link);
        let session = self.borrowing.session(id).expect("it has a link");
        let covers = |sent: &SlotRequest, want: &SlotRequest| {
            let excepts_no_more = sent.except.iter().all(|worker| want.except.contains(worker));
            sent.method == want.method
                && sent.needs == want.needs
                && sent.can_run_locally == want.can_run_locally
                && (&sent.next_user, sent.running) == (&want.next_user, want.running)
                && want.count <= sent.count.saturating_mul(2)
                && excepts_no_more
        };
        // The lender may be reserving capacity for a large job, or about to preempt a job for a user, so it must learn
        // when none is waiting any more.
        let is_outdated = |sent: &SlotRequest| {
            let mut alike = wants.iter().filter(|want| want.needs == sent.needs);
            match sent.next_user {
                Some(_) => alike.all(|want| want.method != sent.method),
                None => sent.needs.is_large() && alike.next().is_none(),
            }
        };
        if !force
            && !session.sent_wants.iter().any(is_outdated)
            && wants.iter().all(|want| session.sent_wants.iter().any(|sent| covers(sent, want)))
        {
            return;
        }
        session.confirmed = session.stored;
        let returns_slots = !session.unused.is_empty();
        loop {
            let limit = if session.unused.iter().all(|it| it.needs.is_plain()) { MAX_UNUSED } else { MAX_WITH_NEEDS };
            let unused = session.unused.drain(..session.unused.len().min(limit)).collect();
            self.links.send(link, SlotMessage::Want { wants: wants.clone(), unused, received: session.stored }, now);
            if session.unused.is_empty() {
                break;
            }
        }
        session.sent_wants = wants;
        if returns_slots {
            self.borrowing.search.slow_until = now + SLOW_WIDEN_PERIOD;
        }
        let lender = &self.borrowing.lenders[id];
        let awaits = lender.session.as_ref().is_some_and(|session| !session.unstored.is_empty());
        self.links.set_watched(link, lender.running > 0 || awaits || lender.partner.is_always_watched(), now);
    }

    pub(in crate::slots) fn borrowing_deadline(&self) -> Option<Time> {
        let lenders = self.borrowing.lenders.values().flat_map(|lender| {
            let next = match &lender.session {
                Some(session) => Some(session.last_needed + IDLE_TIMEOUT),
                None => self.links.next_connect_at(&lender.partner.address).filter(|_| lender.partner.grant.is_none()),
            };
            [lender.give_up_at, next]
        });
        let released = self.borrowing.released.values().copied();
        lenders.flatten().chain(released).chain(self.borrowing.search.due).min()
    }
}
