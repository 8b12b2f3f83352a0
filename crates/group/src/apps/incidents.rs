//! Finds the crashes, moves and rollbacks of apps, and counts them.
//!
//! Moves and rollbacks are changes of the ledger. Every member follows them, but only the leader tells them, and only
//! those of its own time. Crashes come with the reports of workers, which say how many a leader has heard of before. So
//! nothing is told twice, and the counts of all masters add up.

use std::time::Duration;

use mutirao_sorted::{Order, SortedMap, SortedSet};
use mutirao_wire::apps::{AppSync, InstanceReport};
use mutirao_wire::incident::{Incident, IncidentKind};
use mutirao_wire::time::Time;
use mutirao_wire::{AppName, MAX_QUOTE, ServerId, quote};

use crate::ledger::{Instance, Ledger};

/// The time between two looks at the instances.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// This many crashes of an app are told at once, and then one in each pause. All are counted.
const CRASHES_AT_ONCE: u32 = 5;
const CRASH_PAUSE: Duration = Duration::from_secs(300);

/// The most names of workers.
const NAMES: usize = 4096;

/// What has happened to an app while this master was leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    pub restarts: u64,
    pub moves: u64,
    pub rollbacks: u64,
}

#[derive(Debug, Default)]
struct Watched {
    tally: Tally,
    revision: u64,
    /// The newest instance that each index has had, even if it has none now.
    places: SortedMap<u32, Instance>,
    /// Each crash that is told adds a pause to this time.
    paused_until: Option<Time>,
    /// The crashes since the last one that was told.
    untold: u64,
}

/// What a member knows about the past of the apps.
#[derive(Debug, Default)]
pub(crate) struct Incidents {
    apps: SortedMap<AppName, Watched>,
    /// The term in which this member tells incidents, and the index of the ledger when it began to.
    telling: Option<(u64, u64)>,
    /// The index of the ledger at the last look, and the earliest time of the next.
    looked: Option<(u64, Time)>,
    /// The restarts of each instance that are counted, by its fencing number.
    restarts: SortedMap<u64, u32>,
    /// The names of workers, by their ids.
    names: SortedMap<String, String>,
    /// What is still to be told.
    pub(crate) found: Vec<Incident>,
}

impl Incidents {
    pub(crate) fn tally(&self, name: &AppName) -> Tally {
        self.apps.get(name).map(|watched| watched.tally).unwrap_or_default()
    }

    /// Finds moves. `leads` is the term of this member, if it leads and has applied all entries of earlier terms.
    pub(crate) fn look(&mut self, ledger: &Ledger, leads: Option<u64>, now: Time) {
        let is_new_term = leads != self.telling.map(|(term, _)| term);
        if !is_new_term && self.looked.is_some_and(|(index, next)| index == ledger.index() || now < next) {
            return;
        }
        self.looked = Some((ledger.index(), now + LOOK_EVERY));
        self.look_at_records(ledger, leads);
        let mut instances: Vec<Instance> = ledger.instances().collect();
        instances.order_by_key(|instance| instance.grant);
        let fences: SortedSet<u64> = instances.iter().map(|instance| instance.fence).collect();
        self.restarts.retain(|fence, _| !is_new_term && fences.contains(fence));
        let newest: SortedMap<_, _> =
            instances.iter().map(|instance| ((&instance.app, instance.index), instance)).collect();
        for instance in newest.into_values() {
            let Some(watched) = self.apps.get_mut(&instance.app) else { continue };
            let Some(old) = watched.places.insert(instance.index, instance.clone()) else { continue };
            // An older instance is the newest again if its replacement has failed.
            if leads.is_none() || is_new_term || old.grant >= instance.grant || old.worker() == instance.worker() {
                continue;
            }
            watched.tally.moves += 1;
            let why = match fences.contains(&old.fence) {
                false => "its lease there has ended".to_owned(),
                true if old.revision != instance.revision => format!("revision {} takes over", instance.revision),
                true => "the instance there is replaced".to_owned(),
            };
            let text = format!("moves from {} to {}: {why}", self.name_of(&old), self.name_of(instance));
            self.tell_of(instance, IncidentKind::Moved, &text);
        }
        if is_new_term {
            self.telling = leads.map(|term| (term, ledger.index()));
        }
    }

    /// Finds rollbacks. It must see each change of a record, because the next one may erase the traces.
    pub(crate) fn look_at_records(&mut self, ledger: &Ledger, leads: Option<u64>) {
        let records = &ledger.apps().records;
        let tells = self.telling.is_some_and(|(term, _)| leads == Some(term));
        self.apps.retain(|name, _| records.contains_key(name));
        for (app, record) in records {
            let watched = self.apps.entry(app.clone()).or_default();
            watched.places.retain(|index, _| *index < record.copies);
            let before = std::mem::replace(&mut watched.revision, record.current.number);
            if before < watched.revision {
                watched.paused_until = None;
            } else if before > watched.revision && tells {
                watched.tally.rollbacks += 1;
                let note = record.note.as_deref().unwrap_or("an update was rolled back");
                let detail = format!("{app} goes back to revision {}; {note}", watched.revision);
                let kind = IncidentKind::RolledBack;
                self.found.push(Incident { kind, seq: 0, app: app.clone(), worker: None, name: None, detail });
            }
        }
    }

    /// Finds the crashes in a report, and removes what only this needs.
    pub(crate) fn heard(&mut self, said: &mut AppSync, ledger: &Ledger, now: Time) {
        if self.names.len() > NAMES {
            self.names.clear();
        }
        self.names.insert(said.worker.to_string(), said.name.clone());
        let mut instances: Option<Vec<Instance>> = None;
        for report in &mut said.instances {
            let told = report.told.take();
            let counted = self.restarts.get(&report.fence).copied();
            let Some((_, began)) = self.telling.filter(|_| counted != Some(report.restarts)) else { continue };
            let is_own = |instance: &Instance| instance.worker() == said.worker.as_str();
            let instances = instances.get_or_insert_with(|| ledger.instances().filter(is_own).collect());
            let Some(instance) = instances.iter().find(|instance| instance.fence == report.fence) else { continue };
            // An older worker does not say what earlier leaders have heard.
            let known = counted.max(told).unwrap_or(if instance.grant > began { 0 } else { report.restarts });
            self.restarts.insert(report.fence, report.restarts);
            if report.restarts > known {
                self.crashed(instance, report, u64::from(report.restarts - known), now);
            }
        }
    }

    fn crashed(&mut self, instance: &Instance, report: &InstanceReport, times: u64, now: Time) {
        let worker = self.name_of(instance);
        let Some(watched) = self.apps.get_mut(&instance.app) else { return };
        watched.tally.restarts += times;
        watched.untold += times;
        let paused_until = watched.paused_until.unwrap_or(now).max(now) + CRASH_PAUSE;
        if paused_until > now + CRASH_PAUSE * CRASHES_AT_ONCE {
            return;
        }
        watched.paused_until = Some(paused_until);
        let why = quote(report.reason.as_deref().unwrap_or("the reason is not known"), MAX_QUOTE);
        let mut text = format!("has failed on {worker}: {why}");
        if let count @ 2.. = std::mem::take(&mut watched.untold) {
            text += &format!("; the app has had {count} failures since its last such event");
        }
        if paused_until > now + CRASH_PAUSE * (CRASHES_AT_ONCE - 1) {
            text += &format!("; further failures are told every {} minutes", CRASH_PAUSE.as_secs() / 60);
        }
        self.tell_of(instance, IncidentKind::Crashed, &text);
    }

    fn name_of(&self, instance: &Instance) -> String {
        self.names.get(instance.worker()).cloned().unwrap_or_else(|| instance.worker().chars().take(8).collect())
    }

    /// `text` is the rest of a sentence about the instance.
    fn tell_of(&mut self, instance: &Instance, kind: IncidentKind, text: &str) {
        let app = instance.app.clone();
        let detail = format!("{app}.{} {text}", instance.index);
        let name = Some(self.name_of(instance));
        self.found.push(Incident { kind, seq: 0, app, worker: ServerId::new(instance.worker()), name, detail });
    }
}

#[cfg(test)]
mod tests;
