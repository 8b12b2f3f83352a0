//! Decides when Slurm allocations are requested, listed and cancelled. It uses no clock, file or process.
//!
//! The driver supplies a [`DemandReport`] every few seconds, then executes [`SlurmPlanner::next_action`] until it
//! returns `None`. It must persist the [`AllocationTable`] before each action, and report each action's result before
//! asking for the next. Each value of `--sbatch` defines one *kind* of allocation. Kinds are numbered from 0.

mod kind;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_primitives::time::{Backoff, Time};
use serde::{Deserialize, Serialize};

pub use self::kind::KindDemand;
use self::kind::{KindState, MAX_UNUSED, RETRY_BACKOFF, blocks_permanently};

/// Limits how fast allocations are requested while Slurm starts them promptly. One allocation of each kind may be
/// pending, plus one more for each of that kind's workers that connected within this time.
const RAMP_UP_WINDOW: Duration = Duration::from_secs(30);

/// The interval between `squeue` calls, which grows while nothing changes.
const LIST_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(60));

/// How long an unneeded pending allocation is kept, so that a short gap between batches does not cost its position in
/// Slurm's queue.
const SURPLUS_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// No allocation is requested if the last demand report is older than this.
const MAX_REPORT_AGE: Duration = Duration::from_secs(10);

/// How long to wait for any of these: an unresponsive master to report again, the worker of a running allocation to
/// connect, or an allocation to appear in `squeue` after the reply to its `sbatch` was lost.
const TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// If a worker stays idle for this long while jobs are waiting, it is told to stop, to make way for a new allocation.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// The Slurm job id of an allocation.
pub type AllocationId = u64;

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AllocationPhase {
    #[default]
    Waiting,
    /// The allocation is running, but its worker has not connected to a master yet.
    Starting,
    Serving,
    /// The allocation's worker has disconnected.
    Ending,
}

/// A row of `squeue`.
#[derive(Clone, Debug, PartialEq)]
pub struct SqueueRow {
    pub id: AllocationId,
    pub phase: AllocationPhase,
    /// The allocation's time limit.
    pub time: Option<Duration>,
    /// Slurm's reason why the allocation is pending.
    pub reason: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TrackedAllocation {
    pub phase: AllocationPhase,
    #[serde(default)]
    pub kind: usize,
    /// Whether the allocation should be ended, for example because its options are outdated, there are too many
    /// allocations, or it cannot run the waiting jobs.
    pub is_unwanted: bool,
    /// Whether the allocation was cancelled, or told to stop after its jobs.
    is_dismissed: bool,
    has_worked: bool,
    /// When the latest of these events happened: the allocation was requested, it started, or its worker connected.
    #[serde(skip)]
    since: Time,
    /// Whether `squeue` still showed the allocation as pending at least five seconds after it was requested.
    #[serde(skip)]
    was_queued: bool,
    /// Since when the worker has been idle while jobs are waiting for this kind of allocation.
    #[serde(skip)]
    idle_since: Option<Time>,
}

impl TrackedAllocation {
    fn is_active(&self) -> bool {
        !self.is_unwanted && !self.is_dismissed && self.phase != AllocationPhase::Ending
    }
}

/// The planner state that must survive a restart.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct AllocationTable {
    pub allocations: BTreeMap<AllocationId, TrackedAllocation>,
    /// Whether Slurm may have an allocation whose id we never received.
    #[serde(rename = "may_have_more")]
    may_have_untracked: bool,
    /// The kind (index of the `--sbatch` value) of the allocation that was requested last. If `squeue` lists an
    /// allocation that is not in this table, it is assumed to be of this kind.
    #[serde(default)]
    last_kind: usize,
}

impl AllocationTable {
    /// Whether we are certain that we have no allocations in Slurm.
    pub fn is_empty(&self) -> bool {
        self.allocations.is_empty() && !self.may_have_untracked
    }
}

/// The combined report of all masters on waiting jobs and connected workers.
#[derive(Clone, Debug, Default)]
pub struct DemandReport {
    /// The demand for each kind of allocation.
    pub kinds: Vec<KindDemand>,
    /// The allocations whose workers are connected.
    pub workers: BTreeMap<AllocationId, WorkerActivity>,
}

#[derive(Clone, Copy, Debug)]
pub struct WorkerActivity {
    pub has_worked: bool,
    pub is_idle: bool,
}

pub enum SlurmInput {
    /// The machine's owner has set the allocation limit and options. This also clears earlier failures, because the
    /// owner may have fixed their cause.
    Configured {
        max_allocations: usize,
        /// The number of allocation kinds, at least 1.
        kinds: usize,
        has_new_options: bool,
    },
    DemandReport(DemandReport),
    Submitted(Result<AllocationId, String>),
    Listed(Result<Vec<SqueueRow>, String>),
    /// The result of `SlurmAction::Examine`. `Ok` says whether the allocation's worker ran any job. `Err` means that
    /// the allocation failed, and holds the last lines of its output.
    Examined(AllocationId, Result<bool, String>),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum SlurmAction {
    /// Request an allocation with the `--sbatch` value at this index.
    Submit(usize),
    List,
    /// Find out how the allocation ended, and remove its files.
    Examine(AllocationId),
    /// Cancel the allocation unless it has started in the meantime. The next `squeue` call shows whether that worked.
    CancelPending(AllocationId),
    Cancel(AllocationId),
    /// Tell the allocation's worker to stop after its running jobs.
    Retire(AllocationId),
}

#[derive(Default)]
pub struct SlurmPlanner {
    table: AllocationTable,
    max_allocations: usize,
    kinds: Vec<KindState>,
    last_report: Time,
    /// The allocations that Slurm no longer lists.
    ended: Vec<AllocationId>,
    /// Whether `squeue` must succeed before another allocation may be requested.
    must_list: bool,
    next_list_at: Time,
    quiet_listings: u32,
    /// After a failed `sbatch` call, Slurm may have accepted the request anyway. Its allocation may appear in Slurm's
    /// queue until this time.
    uncertain_until: Time,
    listing_error: Option<String>,
}

impl SlurmPlanner {
    /// Resumes from the stored state, at [`Time::ZERO`]. Pass [`SlurmInput::Configured`] first.
    pub fn new(table: AllocationTable) -> SlurmPlanner {
        let uncertain_until = if table.may_have_untracked { Time::ZERO + TIMEOUT } else { Time::ZERO };
        SlurmPlanner { table, uncertain_until, must_list: true, ..SlurmPlanner::default() }
    }

    pub fn table(&self) -> &AllocationTable {
        &self.table
    }

    /// The most recent error, unless a new allocation has run a job since.
    pub fn last_error(&self) -> Option<&str> {
        let kind_error = self.kinds.iter().find_map(|kind| kind.blocked_reason.as_deref().or(kind.failure.as_deref()));
        self.listing_error.as_deref().or(kind_error)
    }

    pub fn handle(&mut self, input: SlurmInput, now: Time) {
        match input {
            SlurmInput::Configured { max_allocations, kinds, has_new_options } => {
                self.max_allocations = max_allocations;
                self.kinds.resize_with(kinds, KindState::default);
                self.kinds.iter_mut().for_each(KindState::recover);
                self.table.last_kind = self.table.last_kind.min(kinds - 1);
                for allocation in self.table.allocations.values_mut() {
                    allocation.is_unwanted |= has_new_options;
                    allocation.kind = allocation.kind.min(kinds - 1);
                }
            }
            SlurmInput::DemandReport(report) => self.on_report(&report, now),
            SlurmInput::Submitted(Ok(id)) => {
                let kind = self.table.last_kind;
                if self.kinds[kind].is_refused {
                    self.kinds[kind].recover();
                }
                self.table
                    .allocations
                    .insert(id, TrackedAllocation { kind, since: now, ..TrackedAllocation::default() });
                self.table.may_have_untracked = now < self.uncertain_until;
                self.list_soon(now);
            }
            SlurmInput::Submitted(Err(error)) => {
                let kind = &mut self.kinds[self.table.last_kind];
                kind.fail(error, now);
                kind.is_refused = true;
                self.must_list = true;
                self.uncertain_until = now + TIMEOUT;
                self.next_list_at = now + RETRY_BACKOFF.first;
            }
            SlurmInput::Listed(listing) => {
                self.next_list_at = now + LIST_BACKOFF.delay(self.quiet_listings);
                self.quiet_listings = self.quiet_listings.saturating_add(1);
                self.must_list = listing.is_err();
                self.listing_error = listing.map(|rows| self.on_listing(&rows, now)).err();
            }
            SlurmInput::Examined(id, outcome) => self.on_examined(id, outcome, now),
        }
    }

    fn on_report(&mut self, report: &DemandReport, now: Time) {
        for (index, kind) in self.kinds.iter_mut().enumerate() {
            kind.set_demand(report.kinds.get(index).copied().unwrap_or_default(), now);
        }
        let mut has_lost_worker = false;
        for (id, allocation) in self.table.allocations.iter_mut() {
            let Some(WorkerActivity { has_worked, is_idle }) = report.workers.get(id).copied() else {
                if allocation.phase == AllocationPhase::Serving {
                    allocation.phase = AllocationPhase::Ending;
                    has_lost_worker = true;
                }
                continue;
            };
            if allocation.phase != AllocationPhase::Serving {
                allocation.phase = AllocationPhase::Serving;
                allocation.since = now;
                allocation.is_dismissed = false;
            }
            let kind = &mut self.kinds[allocation.kind];
            if has_worked && !allocation.has_worked {
                allocation.has_worked = true;
                kind.recover();
            }
            let is_idle_with_backlog = is_idle && (kind.demand.jobs > 0 || kind.demand.has_failing);
            allocation.idle_since = is_idle_with_backlog.then(|| allocation.idle_since.unwrap_or(now));
            if !allocation.is_unwanted && allocation.idle_since.is_some_and(|since| now.since(since) >= IDLE_TIMEOUT) {
                allocation.is_unwanted = true;
                if !allocation.has_worked && kind.demand.jobs > 0 && kind.demand_since <= allocation.since {
                    kind.count_unused(*id, now);
                }
            }
        }
        if has_lost_worker {
            self.list_soon(now);
        }
        self.last_report = now;
        self.rebalance(now);
    }

    /// Prevents one kind of allocation from starving the others.
    fn rebalance(&mut self, now: Time) {
        for allocation in
            self.table.allocations.values_mut().filter(|allocation| allocation.phase == AllocationPhase::Serving)
        {
            // Release a running allocation if its own kind has had no waiting jobs for a while, and an earlier
            // `--sbatch` value has some. Otherwise a backlog of CPU jobs would keep a GPU allocation alive.
            let kind = &self.kinds[allocation.kind];
            allocation.is_unwanted |= kind.demand.jobs == 0
                && now.since(kind.demand_since) >= TIMEOUT
                && self.kinds[..allocation.kind].iter().any(|earlier| earlier.demand.jobs > 0);
        }
        let active = self.table.allocations.iter().filter(|(_, allocation)| allocation.is_active());
        if active.count() < self.max_allocations {
            return;
        }
        let Some(fewest) = self.next_kind_to_request(now).map(|kind| self.active_count(kind)) else { return };
        let counts = Vec::from_iter((0..self.kinds.len()).map(|kind| self.active_count(kind)));
        let spare = self.table.allocations.values_mut().filter(|allocation| {
            allocation.is_active()
                && counts[allocation.kind] > fewest + 1
                && (allocation.phase == AllocationPhase::Waiting || fewest == 0)
        });
        if let Some(allocation) = spare.max_by_key(|allocation| allocation.phase == AllocationPhase::Waiting) {
            allocation.is_unwanted = true;
        }
    }

    fn on_listing(&mut self, rows: &[SqueueRow], now: Time) {
        let AllocationTable { allocations, may_have_untracked, last_kind } = &mut self.table;
        *may_have_untracked = now < self.uncertain_until;
        self.ended = allocations.keys().copied().filter(|id| rows.iter().all(|row| row.id != *id)).collect();
        self.kinds.iter_mut().for_each(|kind| kind.blocked_reason = None);
        for SqueueRow { id, phase, reason, .. } in rows {
            let allocation = allocations
                .entry(*id)
                .or_insert(TrackedAllocation { kind: *last_kind, ..TrackedAllocation::default() });
            // If Slurm does not list the allocation as ending, an earlier attempt to end it may have failed. Clear the
            // flag so that the attempt is repeated.
            allocation.is_dismissed &= *phase == AllocationPhase::Ending;
            if allocation.phase == AllocationPhase::Waiting {
                allocation.was_queued = now.since(allocation.since) >= LIST_BACKOFF.first;
                if *phase != AllocationPhase::Waiting {
                    allocation.since = now;
                } else if blocks_permanently(reason) && !allocation.is_unwanted {
                    self.kinds[allocation.kind].blocked_reason =
                        Some(format!("Slurm will not start allocation {id}: {reason}"));
                }
            }
            if allocation.phase == AllocationPhase::Waiting || *phase == AllocationPhase::Ending {
                allocation.phase = *phase;
            }
        }
    }

    fn on_examined(&mut self, id: AllocationId, outcome: Result<bool, String>, now: Time) {
        let Some(allocation) = self.table.allocations.remove(&id) else { return };
        let kind = &mut self.kinds[allocation.kind];
        match outcome {
            _ if allocation.is_dismissed || allocation.is_unwanted => {}
            Err(output) => kind.fail(format!("allocation {id} failed: {output}"), now),
            Ok(true) if !allocation.has_worked => kind.recover(),
            // The allocation ran no job although jobs were waiting. Count it as unused only if they were already
            // waiting when it started, because later jobs may have arrived too late for it.
            Ok(false) if !allocation.has_worked && kind.demand.jobs > 0 && kind.demand_since <= allocation.since => {
                kind.count_unused(id, now);
            }
            Ok(_) => {}
        }
    }

    fn list_soon(&mut self, now: Time) {
        self.quiet_listings = 0;
        if self.next_list_at <= now || self.next_list_at > now + LIST_BACKOFF.first {
            self.next_list_at = now + LIST_BACKOFF.first;
        }
    }

    /// Returns the next action that is due, if any.
    pub fn next_action(&mut self, now: Time) -> Option<SlurmAction> {
        if let Some(id) = self.ended.pop() {
            return Some(SlurmAction::Examine(id));
        }
        let wanted =
            if self.table.allocations.len() < self.max_allocations { self.next_kind_to_request(now) } else { None };
        if now >= self.next_list_at && (!self.table.is_empty() || wanted.is_some() && self.must_list) {
            return Some(SlurmAction::List);
        }
        if let Some(kind) = wanted
            && !self.must_list
        {
            self.table.may_have_untracked = true;
            self.table.last_kind = kind;
            return Some(SlurmAction::Submit(kind));
        }
        self.dismiss_one(now)
    }

    fn in_phase(&self, kind: usize, phase: AllocationPhase) -> impl Iterator<Item = &TrackedAllocation> {
        let all = self.table.allocations.values();
        all.filter(move |allocation| allocation.kind == kind && allocation.phase == phase && !allocation.is_dismissed)
    }

    fn active_count(&self, kind: usize) -> usize {
        self.table.allocations.values().filter(|allocation| allocation.kind == kind && allocation.is_active()).count()
    }

    /// The number of allocations whose worker has not connected yet.
    fn pending_count(&self, kind: usize) -> usize {
        self.in_phase(kind, AllocationPhase::Waiting).chain(self.in_phase(kind, AllocationPhase::Starting)).count()
    }

    /// Among the kinds of allocation (`--sbatch` values) that need another one, returns the kind with the fewest active
    /// allocations.
    fn next_kind_to_request(&self, now: Time) -> Option<usize> {
        (0..self.kinds.len())
            .filter(|kind| self.needs_allocation(*kind, now))
            .min_by_key(|kind| self.active_count(*kind))
    }

    fn needs_allocation(&self, index: usize, now: Time) -> bool {
        let kind = &self.kinds[index];
        let in_phase = |phase| self.in_phase(index, phase);
        let is_healthy = (kind.failures == 0 || kind.is_refused) && kind.unused == 0 && kind.blocked_reason.is_none();
        // If Slurm is making allocations wait, request all of them at once. Requesting a few at a time would mean
        // waiting in Slurm's queue again for each round.
        let max_pending = if is_healthy && in_phase(AllocationPhase::Waiting).any(|allocation| allocation.was_queued) {
            self.max_allocations
        } else {
            1 + in_phase(AllocationPhase::Serving)
                .filter(|allocation| now.since(allocation.since) < RAMP_UP_WINDOW)
                .count()
        };
        // If a connected worker has taken none of the jobs, another one would not take them either.
        let has_unused = in_phase(AllocationPhase::Serving).any(|allocation| !allocation.has_worked);
        let unexamined = in_phase(AllocationPhase::Ending).filter(|allocation| !allocation.has_worked).count();
        self.pending_count(index) < kind.demand.wanted.min(max_pending)
            && now.since(self.last_report) < MAX_REPORT_AGE
            && now >= kind.paused_until
            && !has_unused
            && kind.unused + unexamined < MAX_UNUSED
    }

    fn dismiss_one(&mut self, now: Time) -> Option<SlurmAction> {
        let report_age = now.since(self.last_report);
        for index in 0..self.kinds.len() {
            let pending = self.pending_count(index);
            let kind = &mut self.kinds[index];
            if (pending == 0 || pending <= kind.demand.wanted && kind.unused < MAX_UNUSED) && report_age < TIMEOUT {
                kind.needed_at = now;
            }
        }
        let has_surplus = |kind: usize| now.since(self.kinds[kind].needed_at) >= SURPLUS_GRACE_PERIOD;
        let allocations = &mut self.table.allocations;
        allocations
            .values_mut()
            .filter(|allocation| allocation.is_active())
            .skip(self.max_allocations)
            .for_each(|allocation| allocation.is_unwanted = true);
        let choices =
            allocations.iter_mut().filter(|(_, allocation)| !allocation.is_dismissed).filter_map(|(id, allocation)| {
                let action = match allocation.phase {
                    AllocationPhase::Waiting if allocation.is_unwanted || has_surplus(allocation.kind) => {
                        SlurmAction::CancelPending(*id)
                    }
                    AllocationPhase::Starting
                        if now.since(allocation.since) >= TIMEOUT && report_age < MAX_REPORT_AGE =>
                    {
                        SlurmAction::Cancel(*id)
                    }
                    AllocationPhase::Starting | AllocationPhase::Serving if allocation.is_unwanted => {
                        SlurmAction::Retire(*id)
                    }
                    _ => return None,
                };
                Some((*id, allocation, action))
            });
        // Dismiss the newest allocation, which has the worst position in Slurm's queue.
        let (_, allocation, action) = choices.max_by_key(|(id, ..)| *id)?;
        allocation.is_dismissed = true;
        match action {
            SlurmAction::Cancel(id) => self.kinds[allocation.kind]
                .fail(format!("allocation {id} started, but its worker never connected"), now),
            SlurmAction::CancelPending(_) => self.next_list_at = self.next_list_at.min(now + LIST_BACKOFF.first),
            _ => {}
        }
        Some(action)
    }
}
