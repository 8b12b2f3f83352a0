//! The leader's side: keeps the reports of workers, renews their leases, and makes a plan ten times a second.
//!
//! A plan moves the record of each app on, lets [`super::planner`] start and retire its instances, and updates its list
//! of ready instances. When a new revision fails, the record goes back to its fallback, so the same rules undo the
//! update.

use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_wire::apps::{AppOrders, AppRecord, AppSync, Endpoint, InstanceReport, InstanceState, Order};
use mutirao_wire::time::Time;
use mutirao_wire::{AppName, Command, MAX_QUOTE, literal, quote};

use super::UNLISTED;
use super::placement::Placement;
use super::planner::{Decision, Planner};
use super::reporter::{Reporter, holder};
use crate::ledger::{Apps, Instance, Ledger};

/// The time between two plans, and the longest time between two reports of a worker.
const PLAN_EVERY: Duration = Duration::from_millis(100);
const REPORT_EVERY: Duration = Duration::from_millis(500);

/// The time between two searches for instances that share a machine needlessly.
const SPREAD_EVERY: Duration = Duration::from_secs(1);

/// A worker that has missed this many reports or answers gets no new instances.
const MISSED_REPORTS: u32 = 4;

/// A silent worker without leases is forgotten after this time.
const FORGET: Duration = Duration::from_secs(60);

/// How long an instance must be ready before it replaces another.
const STEADY: Duration = Duration::from_secs(1);

/// Guards end their instances within a second after the death of their worker. The rest is a margin.
const ORPHANS_END: Duration = Duration::from_millis(1500);

/// Workers are back within 3 s of a master that they could not reach.
const WORKERS_RETURN: Duration = Duration::from_secs(4);

/// The most specs in one answer. It keeps the answer within a line.
const SPECS_AT_ONCE: usize = 4;

/// What a leader knows besides the ledger. Instances are known by their fencing numbers.
#[derive(Debug, Default)]
pub(crate) struct Scheduler {
    /// The workers, by the holder of their leases.
    pub(super) workers: SortedMap<String, Reporter>,
    /// When each retiring instance is told to stop. [`Time::FAR`] while it is on the ready list.
    pub(super) retiring: SortedMap<u64, Time>,
    /// The instances that keep running, and whose workers have been silent for a whole lease.
    pub(super) lapsed: SortedSet<u64>,
    /// The instances beside which another one starts on a less crowded machine.
    pub(super) moving: SortedSet<u64>,
    /// The worker that shall get the next instance of an index, when the present one has ended.
    pub(super) bound_for: SortedMap<(AppName, u32), String>,
    /// Nothing is placed until all workers have had time to report, or the first one would get everything.
    pub(super) places_from: Option<Time>,
    /// Lapsed instances are not replaced before this time. If all workers were silent, the fault was probably here.
    pub(super) replaces_from: Time,
    spreads_at: Time,
    /// When to plan next. `None` without apps.
    pub(crate) due: Option<Time>,
    /// The last entry about apps that this leader has proposed. Nothing is decided until it is applied.
    pub(crate) proposed: u64,
}

impl Scheduler {
    /// Handles the report of a worker. `renew` renews a lease, and says whether that was possible.
    pub(crate) fn report(
        &mut self,
        said: AppSync,
        ledger: &Ledger,
        mut renew: impl FnMut(&Instance) -> bool,
        now: Time,
    ) -> AppOrders {
        let apps = ledger.apps();
        let Some(shortest) = apps.records.values().map(|record| record.current.spec.lease).min() else {
            return AppOrders::default();
        };
        let holder = holder(said.session, &said);
        let instances: Vec<Instance> = ledger.instances().filter(|instance| instance.holder == holder).collect();
        let next = (instances.iter().map(|instance| instance.ttl).fold(shortest, Duration::min) / 8).min(REPORT_EVERY);
        // Reports may arrive although no answer does. Such a worker must not keep leases that it has never heard of.
        let silent_at = said.answered.map_or(now, |ago| now + (next * MISSED_REPORTS).saturating_sub(ago));
        let mut orders = Vec::new();
        let mut specs = 0;
        for instance in instances {
            let is_new = said.instances.iter().all(|report| report.fence != instance.fence);
            if (is_new && silent_at <= now) || !renew(&instance) {
                continue;
            }
            self.lapsed.remove(&instance.fence);
            let spec = apps.spec_of(&instance);
            let stop = self.retiring.get(&instance.fence).is_some_and(|at| *at <= now) || (is_new && spec.is_none());
            let spec = spec.filter(|_| is_new && !stop && specs < SPECS_AT_ONCE).cloned();
            specs += usize::from(spec.is_some());
            let Instance { app: name, index, revision, fence, ttl: lease, .. } = instance;
            orders.push(literal!(Order { name, index, revision, fence, lease, stop, spec, ticket: None }));
        }
        self.places_from.get_or_insert(now + next + PLAN_EVERY);
        self.note(holder, said, silent_at, now);
        literal!(AppOrders { next, orders, ..AppOrders::default() })
    }

    fn note(&mut self, holder: String, said: AppSync, silent_at: Time, now: Time) {
        if self.workers.values().all(|worker| worker.heard + REPORT_EVERY * MISSED_REPORTS <= now) {
            self.replaces_from = now + WORKERS_RETURN;
        }
        let before = self.workers.remove(&holder);
        let arrived = before.as_ref().filter(|it| now < it.silent_at).map_or(now, |it| it.arrived);
        let failed = before.map(|it| it.failed).unwrap_or_default();
        self.workers.insert(holder, Reporter { said, arrived, heard: now, silent_at, failed });
    }

    /// A lease has run out. Returns true if it must be extended, because it is that of an instance that keeps
    /// running. That one loses its lease only to a replacement.
    pub(crate) fn keeps(&mut self, lease: &str, ledger: &Ledger) -> bool {
        let is_kept = |instance: &Instance| ledger.apps().spec_of(instance).is_some_and(|spec| spec.keep_running);
        let kept = ledger.instance(lease).filter(is_kept);
        self.lapsed.extend(kept.iter().map(|instance| instance.fence));
        kept.is_some()
    }

    /// The entries to propose now. There are none unless the ledger `is_current`.
    pub(crate) fn plan(&mut self, ledger: &Ledger, is_current: bool, now: Time) -> Vec<Command> {
        let apps = ledger.apps();
        if apps.records.is_empty() {
            *self = Scheduler { proposed: self.proposed, ..Scheduler::default() };
            return Vec::new();
        }
        self.due = Some(now + PLAN_EVERY);
        if !is_current || ledger.index() < self.proposed {
            return Vec::new();
        }
        let instances: Vec<Instance> = ledger.instances().collect();
        self.forget(apps, &instances, now);
        let mut commands = self.plan_restarts(&instances, now);
        if !commands.is_empty() {
            return commands;
        }
        let spreads = self.spreads_at <= now;
        if spreads {
            self.spreads_at = now + SPREAD_EVERY;
        }
        let of = |name: &AppName| instances.iter().filter(|instance| instance.app == *name).collect::<Vec<_>>();
        let mut placement = Placement::new(&self.workers, apps, &instances, now);
        let mut decisions = Vec::new();
        let mut unchanged = Vec::new();
        for (name, record) in &apps.records {
            let mut planner = Planner::new(self, &mut placement, (name, record), of(name), now);
            if let Some(next) = self.next_record(record, &of(name), |index| planner.fits_nowhere(index)) {
                commands.push(Apps::set_record(name, next.as_ref()));
                continue;
            }
            planner.plan(spreads);
            decisions.append(&mut planner.decisions);
            unchanged.push(name);
        }
        commands.extend(decisions.into_iter().filter_map(|decision| self.carry_out(decision)));
        for name in unchanged {
            commands.extend(self.plan_ready(name, apps.ready(name), &of(name), now));
        }
        commands
    }

    /// Forgets what concerns leases, apps and workers that are gone.
    fn forget(&mut self, apps: &Apps, instances: &[Instance], now: Time) {
        let exists = |fence: &u64| instances.iter().any(|instance| instance.fence == *fence);
        self.retiring.retain(|fence, _| exists(fence));
        self.lapsed.retain(exists);
        self.moving.retain(exists);
        self.bound_for.retain(|(name, index), _| apps.records.get(name).is_some_and(|it| *index < it.copies));
        self.workers.retain(|holder, it| {
            now < it.heard + FORGET || instances.iter().any(|instance| instance.holder == *holder)
        });
        self.workers.values_mut().for_each(|it| it.failed.retain(|name, _| apps.records.contains_key(name)));
    }

    /// Releases the leases of earlier starts of workers, and keeps their indexes for the present start.
    fn plan_restarts(&mut self, instances: &[Instance], now: Time) -> Vec<Command> {
        let mut heirs = SortedMap::new();
        for (heir, worker) in self.workers.iter() {
            let ended = worker.said.follows.iter().filter(|session| **session != worker.said.session);
            heirs.extend(ended.map(|session| (holder(*session, &worker.said), (heir.clone(), worker.arrived))));
        }
        self.workers.retain(|holder, _| !heirs.contains_key(holder));
        let mut commands = Vec::new();
        for instance in instances {
            let Some((heir, arrived)) = heirs.get(&instance.holder) else { continue };
            // This takes it off the ready list at once.
            self.retiring.entry(instance.fence).or_insert(Time::ZERO);
            if *arrived + ORPHANS_END <= now {
                self.bound_for.insert((instance.app.clone(), instance.index), heir.clone());
                commands.push(instance.release());
            }
        }
        commands
    }

    /// Remembers a decision, or returns the entry for it.
    fn carry_out(&mut self, decision: Decision) -> Option<Command> {
        match decision {
            Decision::Propose(command) => return Some(command),
            Decision::Retire(fence) => _ = self.retiring.entry(fence).or_insert(Time::ZERO),
            Decision::Move(fence, true) => _ = self.moving.insert(fence),
            Decision::Move(fence, false) => _ = self.moving.remove(&fence),
            Decision::Bind(index, Some(holder)) => _ = self.bound_for.insert(index, holder),
            Decision::Bind(index, None) => _ = self.bound_for.remove(&index),
            Decision::Shun(instance) => {
                _ = self.workers.get_mut(&instance.holder)?.failed.insert(instance.app, instance.revision)
            }
        }
        None
    }

    /// What its worker has last said about an instance.
    pub(super) fn report_of(&self, instance: &Instance) -> Option<&InstanceReport> {
        self.workers.get(&instance.holder)?.said.instances.iter().find(|report| report.fence == instance.fence)
    }

    pub(super) fn is_steady(&self, instance: &Instance) -> bool {
        let is_steady = |report: &InstanceReport| report.state == InstanceState::Ready && report.age >= STEADY;
        self.report_of(instance).is_some_and(is_steady) && !self.lapsed.contains(&instance.fence)
    }

    /// The record after the end of an update, its failure, or the end of the last instance of a stopped app.
    fn next_record(
        &self,
        record: &AppRecord,
        instances: &[&Instance],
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
            let why = quote(report.reason.as_deref().unwrap_or("it has failed"), MAX_QUOTE);
            let note = format!("revision {} was rolled back: instance {}: {why}", instance.revision, instance.index);
            let current = fallback.clone();
            return Some(Some(literal!(AppRecord { current, fallback: None, note: Some(note), ..record.clone() })));
        }
        let is_replaced = |index| new().any(|instance| instance.index == index && self.is_steady(instance));
        // An index for which there is no worker does not hold up an update that has proved itself elsewhere.
        let is_done = (0..record.copies).all(|index| is_replaced(index) || (new().count() > 0 && fits_nowhere(index)));
        is_done.then(|| Some(literal!(AppRecord { fallback: None, ..record.clone() })))
    }

    /// Keeps the ready list of one app up to date, and times the stop of instances that have left it.
    fn plan_ready(
        &mut self,
        name: &AppName,
        listed: &[Endpoint],
        instances: &[&Instance],
        now: Time,
    ) -> Option<Command> {
        let mut ready = Vec::new();
        for instance in instances {
            let entry = listed.iter().find(|endpoint| endpoint.fence == instance.fence);
            if let Some(stop_at) = self.retiring.get_mut(&instance.fence) {
                if entry.is_some() || *stop_at == Time::FAR {
                    *stop_at = if entry.is_some() { Time::FAR } else { now + UNLISTED };
                }
                continue;
            }
            ready.extend(match self.report_of(instance) {
                None => entry.cloned(),
                Some(report) if report.state != InstanceState::Ready => None,
                Some(report) => {
                    report.address.clone().map(|address| literal!(Endpoint { fence: instance.fence, address }))
                }
            });
        }
        (ready != listed).then(|| Apps::set_ready(name, ready))
    }
}
