//! The leader side of apps: stores the workers' reports, renews their leases, and plans instance placement ten times a
//! second.
//!
//! The *fallback* is the revision that ran before the update. *Orders* are the answer to a report, and list the
//! worker's leases. An *incarnation* is one start of a worker process.
//!
//! A plan advances each app's record, lets [`super::planner`] start and retire its instances, and updates its list of
//! ready instances. When a new revision fails, the record reverts to its fallback, so the same rules undo the update.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_wire::apps::{AppOrders, AppRecord, AppSync, Endpoint, InstanceReport, InstanceState, Order};
use mutirao_wire::time::Time;
use mutirao_wire::{AppName, Command, MAX_QUOTE, quote};

use super::UNLIST_DELAY;
use super::placement::InstancePlacement;
use super::planner::{AppPlanner, PlanDecision};
use super::worker_state::{ReportingWorker, holder};
use crate::ledger::{InstanceLease, Ledger, LedgerApps};

/// The planning interval, and the maximum interval between a worker's reports.
const PLAN_INTERVAL: Duration = Duration::from_millis(100);
const MAX_REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// The interval between checks for instances that could move to a less crowded machine.
const REBALANCE_INTERVAL: Duration = Duration::from_secs(1);

/// A worker that has missed this many reports or answers gets no new instances.
const MAX_MISSED_REPORTS: u32 = 4;

/// How long an unresponsive worker without leases is remembered.
const WORKER_EXPIRY: Duration = Duration::from_secs(60);

/// How long an instance must be ready before it replaces another.
const MIN_READY_TIME: Duration = Duration::from_secs(1);

/// How long instances may outlive their worker. Their watchdogs stop them within a second, and the rest is a margin.
const ORPHAN_EXIT_TIME: Duration = Duration::from_millis(1500);

/// How long workers get to reconnect. They are back within 3 s of a master becoming reachable.
const WORKER_RECONNECT_TIME: Duration = Duration::from_secs(4);

/// Maximum number of specs in one answer, which keeps it within the line limit.
const MAX_SPECS_PER_ANSWER: usize = 4;

/// The leader's scheduling state outside the ledger. Instances are identified by fencing token.
#[derive(Debug, Default)]
pub(crate) struct AppScheduler {
    /// The reporting workers, keyed by lease holder name.
    pub(super) workers: BTreeMap<String, ReportingWorker>,
    /// When each retiring instance is told to stop. [`Time::FAR`] while it is on the ready list.
    pub(super) retiring: BTreeMap<u64, Time>,
    /// The `KEEP_RUNNING` instances whose workers have been silent for a whole lease.
    pub(super) lapsed: BTreeSet<u64>,
    /// The instances whose replacement is starting on a less crowded machine.
    pub(super) moving: BTreeSet<u64>,
    /// For each app and instance index, the worker that is reserved to run the next instance once the current one has
    /// ended.
    pub(super) reserved_for: BTreeMap<(AppName, u32), String>,
    /// When placement may start. All workers need time to report first, or the first one would get every instance.
    pub(super) place_after: Option<Time>,
    /// The instances in `lapsed` are not replaced before this time. If all workers were unreachable, the fault was
    /// probably on the leader's side, so they get time to reconnect.
    pub(super) replace_after: Time,
    next_rebalance: Time,
    /// When to plan next. `None` without apps.
    pub(crate) due: Option<Time>,
    /// The log index of this leader's latest proposal about apps. Planning is paused until it is applied.
    pub(crate) proposed: u64,
}

impl AppScheduler {
    /// Handles a worker's report and returns its orders. `renew` tries to renew a lease, and returns whether it
    /// succeeded.
    pub(crate) fn on_report(
        &mut self,
        sync: AppSync,
        ledger: &Ledger,
        mut renew: impl FnMut(&InstanceLease) -> bool,
        now: Time,
    ) -> AppOrders {
        let apps = ledger.apps();
        let Some(shortest) = apps.records.values().map(|record| record.current.spec.lease).min() else {
            return AppOrders::default();
        };
        let holder = holder(sync.session, &sync);
        let instances: Vec<InstanceLease> = ledger.instances().filter(|instance| instance.holder == holder).collect();
        let next =
            (instances.iter().map(|instance| instance.ttl).fold(shortest, Duration::min) / 8).min(MAX_REPORT_INTERVAL);
        // Reports may arrive from a worker whose answers are being lost, and it must not keep leases that it was never
        // told about. So measure missed reports from the last answer that the worker received, not from this report.
        let silent_at = sync.answered.map_or(now, |ago| now + (next * MAX_MISSED_REPORTS).saturating_sub(ago));
        let mut orders = Vec::new();
        let mut specs = 0;
        for instance in instances {
            let is_new = sync.instances.iter().all(|report| report.fence != instance.fence);
            if (is_new && silent_at <= now) || !renew(&instance) {
                continue;
            }
            self.lapsed.remove(&instance.fence);
            let spec = apps.spec_of(&instance);
            let stop = self.retiring.get(&instance.fence).is_some_and(|at| *at <= now) || (is_new && spec.is_none());
            let spec = spec.filter(|_| is_new && !stop && specs < MAX_SPECS_PER_ANSWER).cloned();
            specs += usize::from(spec.is_some());
            let InstanceLease { app: name, index, revision, fence, ttl: lease, .. } = instance;
            orders.push(Order { name, index, revision, fence, lease, stop, spec, ticket: None });
        }
        self.place_after.get_or_insert(now + next + PLAN_INTERVAL);
        self.record_report(holder, sync, silent_at, now);
        AppOrders { next, orders, ..AppOrders::default() }
    }

    fn record_report(&mut self, holder: String, sync: AppSync, silent_at: Time, now: Time) {
        if self.workers.values().all(|worker| worker.last_seen + MAX_REPORT_INTERVAL * MAX_MISSED_REPORTS <= now) {
            self.replace_after = now + WORKER_RECONNECT_TIME;
        }
        let before = self.workers.remove(&holder);
        let first_seen = before.as_ref().filter(|it| now < it.silent_at).map_or(now, |it| it.first_seen);
        let failed_revisions = before.map(|it| it.failed_revisions).unwrap_or_default();
        self.workers.insert(holder, ReportingWorker { sync, first_seen, last_seen: now, silent_at, failed_revisions });
    }

    /// Handles an expired lease. Returns whether the lease must be extended, which is the case if its instance has
    /// `KEEP_RUNNING`: that instance keeps its lease until it is replaced.
    pub(crate) fn should_extend_lease(&mut self, lease: &str, ledger: &Ledger) -> bool {
        let is_kept = |instance: &InstanceLease| ledger.apps().spec_of(instance).is_some_and(|spec| spec.keep_running);
        let kept = ledger.instance(lease).filter(is_kept);
        self.lapsed.extend(kept.iter().map(|instance| instance.fence));
        kept.is_some()
    }

    /// Returns the ledger commands to propose now. Returns none unless the ledger `is_current`.
    pub(crate) fn plan(&mut self, ledger: &Ledger, is_current: bool, now: Time) -> Vec<Command> {
        let apps = ledger.apps();
        if apps.records.is_empty() {
            *self = AppScheduler { proposed: self.proposed, ..AppScheduler::default() };
            return Vec::new();
        }
        self.due = Some(now + PLAN_INTERVAL);
        if !is_current || ledger.index() < self.proposed {
            return Vec::new();
        }
        let instances: Vec<InstanceLease> = ledger.instances().collect();
        self.prune(apps, &instances, now);
        let mut commands = self.plan_restarts(&instances, now);
        if !commands.is_empty() {
            return commands;
        }
        let rebalances = self.next_rebalance <= now;
        if rebalances {
            self.next_rebalance = now + REBALANCE_INTERVAL;
        }
        let instances_of =
            |name: &AppName| instances.iter().filter(|instance| instance.app == *name).collect::<Vec<_>>();
        let mut placement = InstancePlacement::new(&self.workers, apps, &instances, now);
        let mut decisions = Vec::new();
        let mut unchanged = Vec::new();
        for (name, record) in &apps.records {
            let mut planner = AppPlanner::new(self, &mut placement, (name, record), instances_of(name), now);
            if let Some(next) = self.next_record(record, &instances_of(name), |index| planner.fits_nowhere(index)) {
                commands.push(LedgerApps::set_record(name, next.as_ref()));
                continue;
            }
            planner.plan(rebalances);
            decisions.append(&mut planner.decisions);
            unchanged.push(name);
        }
        commands.extend(decisions.into_iter().filter_map(|decision| self.apply_decision(decision)));
        for name in unchanged {
            commands.extend(self.plan_ready(name, apps.ready(name), &instances_of(name), now));
        }
        commands
    }

    /// Drops the state of leases, apps and workers that no longer exist.
    fn prune(&mut self, apps: &LedgerApps, instances: &[InstanceLease], now: Time) {
        let exists = |fence: &u64| instances.iter().any(|instance| instance.fence == *fence);
        self.retiring.retain(|fence, _| exists(fence));
        self.lapsed.retain(exists);
        self.moving.retain(exists);
        self.reserved_for.retain(|(name, index), _| apps.records.get(name).is_some_and(|it| *index < it.copies));
        self.workers.retain(|holder, it| {
            now < it.last_seen + WORKER_EXPIRY || instances.iter().any(|instance| instance.holder == *holder)
        });
        self.workers.values_mut().for_each(|it| it.failed_revisions.retain(|name, _| apps.records.contains_key(name)));
    }

    /// Handles restarted workers: releases the leases that the previous process held, and reserves those instance
    /// indexes for the new process.
    fn plan_restarts(&mut self, instances: &[InstanceLease], now: Time) -> Vec<Command> {
        let mut successors = BTreeMap::new();
        for (successor, worker) in self.workers.iter() {
            let ended = worker.sync.follows.iter().filter(|session| **session != worker.sync.session);
            successors
                .extend(ended.map(|session| (holder(*session, &worker.sync), (successor.clone(), worker.first_seen))));
        }
        self.workers.retain(|holder, _| !successors.contains_key(holder));
        let mut commands = Vec::new();
        for instance in instances {
            let Some((successor, arrived)) = successors.get(&instance.holder) else { continue };
            // Retiring the instance takes it off the ready list immediately.
            self.retiring.entry(instance.fence).or_insert(Time::ZERO);
            if *arrived + ORPHAN_EXIT_TIME <= now {
                self.reserved_for.insert((instance.app.clone(), instance.index), successor.clone());
                commands.push(instance.release());
            }
        }
        commands
    }

    /// Applies a decision to the scheduler's state, or returns the ledger command that it proposes.
    fn apply_decision(&mut self, decision: PlanDecision) -> Option<Command> {
        match decision {
            PlanDecision::Propose(command) => return Some(command),
            PlanDecision::Retire(fence) => _ = self.retiring.entry(fence).or_insert(Time::ZERO),
            PlanDecision::Move(fence, true) => _ = self.moving.insert(fence),
            PlanDecision::Move(fence, false) => _ = self.moving.remove(&fence),
            PlanDecision::Reserve(index, Some(holder)) => _ = self.reserved_for.insert(index, holder),
            PlanDecision::Reserve(index, None) => _ = self.reserved_for.remove(&index),
            PlanDecision::AvoidWorker(instance) => {
                _ = self.workers.get_mut(&instance.holder)?.failed_revisions.insert(instance.app, instance.revision)
            }
        }
        None
    }

    /// The latest report about an instance from its worker.
    pub(super) fn report_of(&self, instance: &InstanceLease) -> Option<&InstanceReport> {
        self.workers.get(&instance.holder)?.sync.instances.iter().find(|report| report.fence == instance.fence)
    }

    pub(super) fn is_steady(&self, instance: &InstanceLease) -> bool {
        let is_steady = |report: &InstanceReport| report.state == InstanceState::Ready && report.age >= MIN_READY_TIME;
        self.report_of(instance).is_some_and(is_steady) && !self.lapsed.contains(&instance.fence)
    }

    /// The app's next record, if an update has just completed or failed. `Some(None)` removes a stopped app whose last
    /// instance has ended.
    fn next_record(
        &self,
        record: &AppRecord,
        instances: &[&InstanceLease],
        fits_nowhere: impl Fn(u32) -> bool,
    ) -> Option<Option<AppRecord>> {
        if record.stopped {
            return instances.is_empty().then_some(None);
        }
        let fallback = record.fallback.as_ref()?;
        let new = || instances.iter().filter(|instance| instance.revision == record.current.number);
        let failed =
            new().find_map(|instance| Some((instance, self.report_of(instance).filter(|report| report.restarts > 0)?)));
        if let Some((instance, report)) = failed {
            let why = quote(report.reason.as_deref().unwrap_or("failed for an unknown reason"), MAX_QUOTE);
            let note = format!("revision {} was rolled back: instance {}: {why}", instance.revision, instance.index);
            let current = fallback.clone();
            return Some(Some(AppRecord { current, fallback: None, note: Some(note), ..record.clone() }));
        }
        let is_replaced = |index| new().any(|instance| instance.index == index && self.is_steady(instance));
        // An instance that no worker can take does not block an update that has succeeded for the other instances.
        let is_done = (0..record.copies).all(|index| is_replaced(index) || (new().count() > 0 && fits_nowhere(index)));
        is_done.then(|| Some(AppRecord { fallback: None, ..record.clone() }))
    }

    /// Updates an app's ready list, and schedules the stop of instances that were removed from it.
    fn plan_ready(
        &mut self,
        name: &AppName,
        listed: &[Endpoint],
        instances: &[&InstanceLease],
        now: Time,
    ) -> Option<Command> {
        let mut ready = Vec::new();
        for instance in instances {
            let entry = listed.iter().find(|endpoint| endpoint.fence == instance.fence);
            if let Some(stop_at) = self.retiring.get_mut(&instance.fence) {
                if entry.is_some() || *stop_at == Time::FAR {
                    *stop_at = if entry.is_some() { Time::FAR } else { now + UNLIST_DELAY };
                }
                continue;
            }
            ready.extend(match self.report_of(instance) {
                None => entry.cloned(),
                Some(report) if report.state != InstanceState::Ready => None,
                Some(report) => report.address.clone().map(|address| Endpoint { fence: instance.fence, address }),
            });
        }
        (ready != listed).then(|| LedgerApps::set_ready(name, ready))
    }
}
