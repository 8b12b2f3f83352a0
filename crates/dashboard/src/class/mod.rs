//! Builds the dashboard's [`ClusterState`] for a whole classroom, from the reports that students' masters send to the
//! course's supervisor (the server that collects them).
//!
//! Times come from the supervisor's clock, in seconds since 1970, and must not go backwards; the senders' clocks are
//! ignored. A farm is identified by its id and its machine, so that teams with the same name are kept separate.

pub mod counters;
mod report;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;

use mutirao_wire::InvalidInput;
use mutirao_wire::text::counted;
use report::{FarmReport, ReportedLoan};
use serde_json::Value;

use super::summaries::is_routine;
use super::{
    ClusterState, ClusterTotals, DashboardEvent, JobsOverview, MasterOverview, THROUGHPUT_STEP, WorkerOverview,
};

/// Seconds without a report after which a farm is marked stale, times out, and is dropped, respectively. Farms should
/// report every 10 s.
const STALE_AFTER: u64 = 15;
const TIMEOUT_AFTER: u64 = 35;
const FORGET_AFTER: u64 = 600;

const MAX_FARMS: usize = 256;
/// Limits the farms per address, so that a program that uses a new id for each report cannot crowd out the others.
const MAX_FARMS_PER_ADDRESS: usize = 64;
const MAX_EVENTS: usize = 1000;
/// The maximum number of distinct report errors per address that become events within a minute.
const MAX_MISTAKES: usize = 5;

#[derive(Default)]
pub struct ClassMonitor {
    farms: Vec<ReportingFarm>,
    farms_seen: u64,
    throughput: BTreeMap<u64, u64>,
    events: BTreeMap<u64, DashboardEvent>,
    events_seen: u64,
    events_logged: u64,
}

struct ReportingFarm {
    key: String,
    /// The reported name, qualified with the machine if another farm already uses it.
    name: String,
    ip: IpAddr,
    last_seen: u64,
    timed_out: bool,
    report: FarmReport,
}

impl ClassMonitor {
    /// Handles a received report. `json` is the report, or the error from parsing it. If the report is rejected, the
    /// error is also recorded as an event.
    pub fn receive(&mut self, ip: IpAddr, json: Result<Value, InvalidInput>, now: u64) -> Result<(), InvalidInput> {
        json.and_then(|json| Ok(self.update(ip, FarmReport::read(&json)?, now)?)).inspect_err(|cause| {
            let sender = format!("report from {ip} refused: ");
            let text = format!("{sender}{cause}");
            let is_recent = |event: &&DashboardEvent| now < event.time + 60 && event.text.starts_with(&sender);
            let recent: Vec<_> = self.events.values().filter(is_recent).collect();
            if recent.len() < MAX_MISTAKES && recent.iter().all(|event| event.text != text) {
                self.record("", "REPORT_REFUSED", text, now);
            }
        })
    }

    fn update(&mut self, ip: IpAddr, report: FarmReport, now: u64) -> Result<(), String> {
        let is_same =
            |it: &ReportingFarm| it.ip == ip && it.report.id == report.id && it.report.hostname == report.hostname;
        let index = self.farms.iter().position(is_same).map_or_else(|| self.admit(ip, &report, now), Ok)?;
        let mut farm = self.farms.remove(index);
        for (kind, text) in self.changes(&farm, &report, now) {
            self.record(&farm.key, kind, format!("{} {text}", farm.name), now);
        }
        // If a counter has decreased, assume that it restarted from zero.
        let growth = |old: Option<u64>, new: Option<u64>| Some(new?.checked_sub(old?).unwrap_or(new?));
        let ended = growth(farm.report.completed, report.completed).unwrap_or(0)
            + growth(farm.report.failed, report.failed).unwrap_or(0);
        // Reports are further apart than the intervals of the throughput chart, so spread the finished jobs evenly over
        // the time since the last report.
        let seconds = (now - farm.last_seen).clamp(1, FORGET_AFTER);
        for ago in 0..seconds {
            let step = (now - ago) / THROUGHPUT_STEP * THROUGHPUT_STEP;
            *self.throughput.entry(step).or_default() += ended * (ago + 1) / seconds - ended * ago / seconds;
        }
        farm.last_seen = now;
        farm.timed_out = false;
        farm.report = report;
        self.farms.insert(index, farm);
        Ok(())
    }

    /// Adds a farm, with no statistics yet, and returns its index. If the table or this address's quota is full, evicts
    /// a stale farm, or fails if there is none.
    fn admit(&mut self, ip: IpAddr, report: &FarmReport, now: u64) -> Result<usize, String> {
        let crowded = self.farms.iter().filter(|farm| farm.ip == ip).count() >= MAX_FARMS_PER_ADDRESS;
        if crowded || self.farms.len() >= MAX_FARMS {
            let stale = self.farms.iter().position(|farm| farm.is_stale(now) && (!crowded || farm.ip == ip));
            self.farms.remove(
                stale.ok_or(
                    "too many masters are reporting; check that your master sends the same id in every report",
                )?,
            );
        }
        self.farms_seen += 1;
        let key = self.farms_seen.to_string();
        let mut name = report.name.clone();
        self.record(&key, "PEER_LEARNT", format!("{name} reports from {ip}"), now);
        if let Some(other) = self.farms.iter().find(|farm| farm.name == name).map(|farm| farm.ip) {
            self.record(&key, "TWINS", format!("{name} is also the name of a master at {other}"), now);
            let marks =
                [(other != ip).then(|| ip.to_string()), Some(report.hostname.clone()).filter(|it| !it.is_empty())];
            name = format!("{name} ({})", marks.iter().flatten().next().unwrap_or(&key));
        }
        self.farms.push(ReportingFarm {
            key,
            name,
            ip,
            last_seen: now,
            timed_out: false,
            report: FarmReport::default(),
        });
        Ok(self.farms.len() - 1)
    }

    /// Compares a farm's new report with its previous one, and returns the kind and text of an event for each change.
    /// The caller prefixes each text with the farm's name.
    fn changes(&self, farm: &ReportingFarm, new: &FarmReport, now: u64) -> Vec<(&'static str, String)> {
        let old = &farm.report;
        let mut changes = Vec::new();
        let mut note = |happened: bool, kind, text: String| changes.extend(happened.then_some((kind, text)));
        note(farm.timed_out, "PEER_ALIVE", "reports again".into());
        note(
            new.saturated && !old.saturated,
            "SATURATED",
            format!("is saturated: {} jobs wait", new.waiting.unwrap_or(0)),
        );
        let is_wrong = !new.inconsistencies.is_empty() && new.inconsistencies != old.inconsistencies;
        note(is_wrong, "REPORT_INCONSISTENT", format!("reports counters that do not add up: {}", new.inconsistencies));
        note(old.saturated && !new.saturated, "RELEASED", "is no longer saturated".into());
        note(new.hot && !old.hot, "HOT", format!("has high CPU load ({} %)", new.cpu.unwrap_or(0)));
        note(old.hot && !new.hot, "COOL", "has normal CPU load again".into());
        if let Some((before, after)) = old.owned.zip(new.owned) {
            let kind = if after > before { "WORKER_JOINED" } else { "WORKER_LEFT" };
            note(before != after, kind, format!("now has {}", counted(after, "worker")));
        }
        let mut moved = BTreeMap::new();
        for (loan, step) in old.loans.iter().map(|it| (it, -1)).chain(new.loans.iter().map(|it| (it, 1))) {
            moved.entry((loan.out, &loan.peer)).or_insert((loan, 0i64)).1 += step;
        }
        for (loan, change) in moved.into_values() {
            let peer = self.peer(farm, loan, now).map_or(&loan.peer_name, |peer| &peer.name);
            let (kind, verb, direction) = match (loan.out, change > 0) {
                (true, true) => ("WORKER_LENT", "lent", "to"),
                (true, false) => ("WORKER_RETURNED", "got", "back from"),
                (false, true) => ("WORKER_BORROWED", "borrowed", "from"),
                (false, false) => ("LOAN_ENDED", "returned", "to"),
            };
            note(change != 0, kind, format!("{verb} {} {direction} {peer}", counted(change.unsigned_abs(), "worker")));
        }
        changes
    }

    /// Finds the farm at the other end of a loan. If several have that id, prefers one that also reports the loan.
    fn peer(&self, farm: &ReportingFarm, loan: &ReportedLoan, now: u64) -> Option<&ReportingFarm> {
        let confirms = |other: &ReportedLoan| other.out != loan.out && farm.report.matches_name(&other.peer);
        let named = self.farms.iter().filter(|peer| peer.key != farm.key && peer.report.matches_name(&loan.peer));
        named.min_by_key(|peer| (peer.is_stale(now), !peer.report.loans.iter().any(confirms)))
    }

    fn record(&mut self, farm: &str, kind: &str, text: String, time: u64) {
        let event = DashboardEvent {
            time,
            master: farm.into(),
            about: farm.into(),
            kind: kind.into(),
            text,
            routine: is_routine(kind),
            ..DashboardEvent::default()
        };
        self.events.insert(self.events_seen, event);
        self.events_seen += 1;
        if self.events.len() > MAX_EVENTS {
            self.events.pop_first();
        }
    }

    /// The events since the last call, for the log.
    pub fn new_events(&mut self) -> impl Iterator<Item = &DashboardEvent> {
        self.events.range(std::mem::replace(&mut self.events_logged, self.events_seen)..).map(|(_, event)| event)
    }

    /// Times out silent farms, drops old data, and returns the state. Call it every second.
    pub fn tick(&mut self, now: u64) -> ClusterState {
        for mut farm in std::mem::take(&mut self.farms) {
            if now - farm.last_seen >= TIMEOUT_AFTER && !std::mem::replace(&mut farm.timed_out, true) {
                self.record(&farm.key, "PEER_TIMEOUT", format!("{} has stopped reporting", farm.name), now);
            }
            if now - farm.last_seen >= FORGET_AFTER {
                self.record(&farm.key, "PEER_FORGOTTEN", format!("{} is no longer shown", farm.name), now);
            } else {
                self.farms.push(farm);
            }
        }
        self.events.retain(|_, event| now < event.time + 3600);
        self.throughput.retain(|step, _| now < step + 300);
        let masters = self.farms.iter().map(|farm| (farm.key.clone(), farm.master(now))).collect();
        let events = self.events.clone();
        let throughput = self.throughput.clone();
        let mut state = ClusterState { now, masters, events, throughput, ..ClusterState::default() };
        for farm in &self.farms {
            self.add_loans(farm, &mut state);
        }
        for farm in &self.farms {
            farm.count_unlisted(&mut state);
        }
        state.totals = ClusterTotals::of(&state);
        state
    }

    /// Adds a farm's lent and borrowed workers to the state. Lender and borrower compute the same key, so each worker
    /// appears once.
    fn add_loans(&self, farm: &ReportingFarm, state: &mut ClusterState) {
        let mut counts = BTreeMap::new();
        for loan in &farm.report.loans {
            let other = self.peer(farm, loan, state.now);
            // Use the worker's id in its key only if the other farm also reports ids. Otherwise the two farms would
            // compute different keys for the same worker.
            let has_ids = other.is_none_or(|other| other.report.loans.iter().all(|it| !it.worker.is_empty()));
            let peer = match other {
                // This farm is stale and its peer is not, so rely on the peer's report of the loan.
                Some(peer) if farm.is_stale(state.now) && !peer.is_stale(state.now) => continue,
                Some(peer) => peer.key.clone(),
                None if state.masters.len() >= 2 * MAX_FARMS => continue,
                None => format!("?{}", loan.peer),
            };
            state.masters.entry(peer.clone()).or_insert_with(|| {
                let reason =
                    "another master reports a loan with this master, but no reports arrive under this name".into();
                MasterOverview {
                    name: loan.peer_name.clone(),
                    status: "UNKNOWN".into(),
                    reason,
                    ..MasterOverview::default()
                }
            });
            let (home, at) = if loan.out { (farm.key.clone(), peer) } else { (peer, farm.key.clone()) };
            let kind = format!("{home}/{at}/{}", if has_ids { &loan.worker } else { "" });
            let number = counts.entry(kind.clone()).and_modify(|count| *count += 1).or_insert(1);
            let worker = WorkerOverview { home, at, status: "LENT".into(), ..WorkerOverview::default() };
            let worker = state.workers.entry(format!("{kind}/{number}")).or_insert(worker);
            // Often only one side reports the worker's id and name.
            if worker.name.is_empty() && worker.id.is_empty() {
                worker.id.clone_from(&loan.worker);
                worker.name.clone_from(&loan.worker_name);
            }
            if !loan.out {
                worker.status.clear();
            }
        }
    }
}

impl ReportingFarm {
    /// Sets `unlisted` to the number of this farm's workers that have no entry in `state.workers`. A worker that the
    /// lender still reports as local is not counted if its borrower already lists it.
    fn count_unlisted(&self, state: &mut ClusterState) {
        let listed_lent = state.workers.values().filter(|it| it.home == self.key).count() as u64;
        let listed_guests = state.workers.values().filter(|it| it.at == self.key).count() as u64;
        let home = self.report.home.unwrap_or(0).saturating_sub(listed_lent.saturating_sub(self.report.lent));
        let guests = self.report.received.saturating_sub(listed_guests);
        state.masters.entry(self.key.clone()).and_modify(|master| master.unlisted = home + guests);
    }

    fn is_stale(&self, now: u64) -> bool {
        now - self.last_seen >= STALE_AFTER
    }

    fn master(&self, now: u64) -> MasterOverview {
        let FarmReport { cpu, hot, saturated, waiting, running, failed, capacity, release, .. } = self.report;
        let jobs =
            JobsOverview { waiting: waiting.unwrap_or(0), running: running.unwrap_or(0), failed: failed.unwrap_or(0) };
        MasterOverview {
            id: self.report.id.clone(),
            name: self.name.clone(),
            address: self.ip.to_string(),
            status: if self.timed_out { "TIMEOUT" } else { "ALIVE" }.into(),
            reason: if self.is_stale(now) { "expected a report every 10 s".into() } else { self.report.problems() },
            stale: self.is_stale(now).then_some(self.last_seen),
            oldest: self.report.oldest.map(|age| self.last_seen.saturating_sub(age)),
            // Reports have no per-service counts, so show all jobs under one service, `all`.
            services: [("all".into(), jobs)].into(),
            ..MasterOverview { cpu, hot, saturated, waiting, running, capacity, release, ..MasterOverview::default() }
        }
    }
}
