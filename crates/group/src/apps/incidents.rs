//! Detects and counts app incidents: crashes, moves and rollbacks.
//!
//! Moves and rollbacks are changes to the ledger. Every member tracks them, but only the leader reports them, and only
//! those from its own term. Crashes arrive in workers' reports, which also state how many of the crashes a leader has
//! already received. No incident is therefore reported twice, and the counts of all masters can be summed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_wire::apps::{AppSync, InstanceReport};
use mutirao_wire::time::Time;
use mutirao_wire::{AppName, Event, EventKind, MAX_QUOTE, ServerId, quote};

use crate::ledger::{InstanceLease, Ledger};

/// The minimum time between two scans of the instances.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How many crashes of an app are reported in quick succession. After that, one crash is reported per interval, but all
/// are counted.
const CRASH_BURST: u32 = 5;
const CRASH_REPORT_INTERVAL: Duration = Duration::from_secs(300);

/// Maximum number of worker names that are cached.
const MAX_NAMES: usize = 4096;

/// The numbers of an app's incidents while this master was leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IncidentCounts {
    pub restarts: u64,
    pub moves: u64,
    pub rollbacks: u64,
}

#[derive(Debug, Default)]
struct TrackedApp {
    counts: IncidentCounts,
    revision: u64,
    /// The newest instance that each instance index has had, even if that instance has since ended.
    latest_instances: BTreeMap<u32, InstanceLease>,
    /// The rate limiter's state: each reported crash advances this time by one interval.
    paused_until: Option<Time>,
    /// The number of crashes since the last reported one.
    unreported: u64,
}

/// A group member's record of the apps' history, from which it detects incidents.
#[derive(Debug, Default)]
pub(crate) struct IncidentTracker {
    apps: BTreeMap<AppName, TrackedApp>,
    /// The Raft term in which this member, as leader, reports incidents, and the ledger index at which it began to do
    /// so.
    reporting: Option<(u64, u64)>,
    /// The ledger index at the last scan, and the earliest time of the next.
    last_poll: Option<(u64, Time)>,
    /// The restarts counted so far for each instance, by fencing token.
    restarts: BTreeMap<u64, u32>,
    /// The names of workers, by their ids.
    names: BTreeMap<String, String>,
    /// The incidents that have not been published yet.
    pub(crate) pending: Vec<Event>,
}

/// An event about an app. The node gives it a number when it publishes it.
fn app_event(kind: EventKind, app: AppName, detail: String) -> Event {
    Event {
        kind,
        seq: 0,
        server_id: None,
        address: None,
        detail,
        job_id: None,
        loan_id: None,
        service: Some(app),
        worker_name: None,
        facts: Box::default(),
    }
}

impl IncidentTracker {
    pub(crate) fn counts(&self, name: &AppName) -> IncidentCounts {
        self.apps.get(name).map(|tracked| tracked.counts).unwrap_or_default()
    }

    /// Detects instances that have moved to another worker. `leader_term` is this member's Raft term, if it is the
    /// leader and has applied all entries of earlier terms.
    pub(crate) fn poll(&mut self, ledger: &Ledger, leader_term: Option<u64>, now: Time) {
        let is_new_term = leader_term != self.reporting.map(|(term, _)| term);
        if !is_new_term && self.last_poll.is_some_and(|(index, next)| index == ledger.index() || now < next) {
            return;
        }
        self.last_poll = Some((ledger.index(), now + POLL_INTERVAL));
        self.check_records(ledger, leader_term);
        let mut instances: Vec<InstanceLease> = ledger.instances().collect();
        instances.sort_by_key(|instance| instance.grant);
        let fences: BTreeSet<u64> = instances.iter().map(|instance| instance.fence).collect();
        self.restarts.retain(|fence, _| !is_new_term && fences.contains(fence));
        let newest: BTreeMap<_, _> =
            instances.iter().map(|instance| ((&instance.app, instance.index), instance)).collect();
        for instance in newest.into_values() {
            let Some(tracked) = self.apps.get_mut(&instance.app) else { continue };
            let Some(old) = tracked.latest_instances.insert(instance.index, instance.clone()) else { continue };
            // If a replacement has failed, the older instance becomes the newest again. That is not a move.
            if leader_term.is_none() || is_new_term || old.grant >= instance.grant || old.worker() == instance.worker()
            {
                continue;
            }
            tracked.counts.moves += 1;
            let why = match fences.contains(&old.fence) {
                false => "the old worker no longer holds the instance".to_owned(),
                true if old.revision != instance.revision => format!("revision {} takes over", instance.revision),
                true => "the old instance is being replaced".to_owned(),
            };
            let text = format!("moves from {} to {}: {why}", self.name_of(&old), self.name_of(instance));
            self.add_incident(instance, EventKind::ServiceMoved, &text);
        }
        if is_new_term {
            self.reporting = leader_term.map(|term| (term, ledger.index()));
        }
    }

    /// Detects rollbacks. Call it after every change to a record, because a later update could raise the revision again
    /// and hide the rollback.
    pub(crate) fn check_records(&mut self, ledger: &Ledger, leader_term: Option<u64>) {
        let records = &ledger.apps().records;
        let is_reporting = self.reporting.is_some_and(|(term, _)| leader_term == Some(term));
        self.apps.retain(|name, _| records.contains_key(name));
        for (app, record) in records {
            let tracked = self.apps.entry(app.clone()).or_default();
            tracked.latest_instances.retain(|index, _| *index < record.copies);
            let before = std::mem::replace(&mut tracked.revision, record.current.number);
            if before < tracked.revision {
                tracked.paused_until = None;
            } else if before > tracked.revision && is_reporting {
                tracked.counts.rollbacks += 1;
                let note = record.note.as_deref().unwrap_or("an update was rolled back");
                let detail = format!("{app} goes back to revision {}; {note}", tracked.revision);
                self.pending.push(app_event(EventKind::ServiceRolledBack, app.clone(), detail));
            }
        }
    }

    /// Detects the crashes in a worker's report. Each instance's `told` field counts the crashes that a leader has
    /// already received, so only further ones are new. The field is cleared here, because no other code needs it.
    pub(crate) fn on_report(&mut self, sync: &mut AppSync, ledger: &Ledger, now: Time) {
        if self.names.len() > MAX_NAMES {
            self.names.clear();
        }
        self.names.insert(sync.worker.to_string(), sync.name.clone());
        let mut instances: Option<Vec<InstanceLease>> = None;
        for report in &mut sync.instances {
            let reported = report.told.take();
            let counted = self.restarts.get(&report.fence).copied();
            let Some((_, began)) = self.reporting.filter(|_| counted != Some(report.restarts)) else { continue };
            let is_own = |instance: &InstanceLease| instance.worker() == sync.worker.as_str();
            let instances = instances.get_or_insert_with(|| ledger.instances().filter(is_own).collect());
            let Some(instance) = instances.iter().find(|instance| instance.fence == report.fence) else { continue };
            // If the report does not say how many of its crashes earlier leaders have been told about,
            // assume all of them, or none if the instance was started under this leader.
            let known = counted.max(reported).unwrap_or(if instance.grant > began { 0 } else { report.restarts });
            self.restarts.insert(report.fence, report.restarts);
            if report.restarts > known {
                self.record_crashes(instance, report, u64::from(report.restarts - known), now);
            }
        }
    }

    fn record_crashes(&mut self, instance: &InstanceLease, report: &InstanceReport, times: u64, now: Time) {
        let worker = self.name_of(instance);
        let Some(tracked) = self.apps.get_mut(&instance.app) else { return };
        tracked.counts.restarts += times;
        tracked.unreported += times;
        let paused_until = tracked.paused_until.unwrap_or(now).max(now) + CRASH_REPORT_INTERVAL;
        if paused_until > now + CRASH_REPORT_INTERVAL * CRASH_BURST {
            return;
        }
        tracked.paused_until = Some(paused_until);
        let why = quote(report.reason.as_deref().unwrap_or("the reason is not known"), MAX_QUOTE);
        let mut text = format!("failed on {worker}: {why}");
        if let count @ 2.. = std::mem::take(&mut tracked.unreported) {
            text += &format!("; the app has had {count} failures since the last one was reported");
        }
        if paused_until > now + CRASH_REPORT_INTERVAL * (CRASH_BURST - 1) {
            text += &format!("; further failures are reported every {} minutes", CRASH_REPORT_INTERVAL.as_secs() / 60);
        }
        self.add_incident(instance, EventKind::ServiceCrashed, &text);
    }

    fn name_of(&self, instance: &InstanceLease) -> String {
        self.names.get(instance.worker()).cloned().unwrap_or_else(|| instance.worker().chars().take(8).collect())
    }

    /// Queues an incident. `text` follows the instance's name in the message.
    fn add_incident(&mut self, instance: &InstanceLease, kind: EventKind, text: &str) {
        let app = instance.app.clone();
        let detail = format!("{app}.{} {text}", instance.index);
        let name = Some(self.name_of(instance));
        let server_id = ServerId::new(instance.worker());
        self.pending.push(Event { server_id, worker_name: name, ..app_event(kind, app, detail) });
    }
}

#[cfg(test)]
mod tests;
