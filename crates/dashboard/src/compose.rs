//! Merges the masters' reports into one [`ClusterState`]. The peer registry alone decides which masters are alive.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_wire::facts::Facts;
use mutirao_wire::{LoadField, LoanState, NodeEntry, ServiceStats, Status, WorkerState, quote};

use super::collector::{MAX_LISTED, RoundResults};
use super::{
    ClusterCollector, ClusterState, ClusterTotals, CreditOverview, JobsOverview, LabPresence, MasterOverview,
    THROUGHPUT_STEP, WorkerOverview, attention, key_of, neighbours, work,
};

/// A report older than this is stale. Masters are polled every second.
const STALE_AFTER: Duration = Duration::from_secs(3);

/// The maximum number of workers listed in a state. Others are only counted.
const MAX_WORKERS: usize = 2000;

/// The maximum number of partners per master for which lent and borrowed slot time is listed. Without it, the state
/// would grow quadratically with the number of masters.
const MAX_CREDIT_ENTRIES: usize = 5;

/// The number of intervals in the throughput history of a state. The STATS answer covers one more interval, which is
/// incomplete.
const THROUGHPUT_STEPS: u64 = 58;

/// A master as the registry knows it.
pub struct KnownMaster {
    pub entry: NodeEntry,
    /// Whether the master appears to be down, although its timeout has not passed.
    pub is_suspect: bool,
}

impl ClusterCollector {
    /// Builds the cluster state at `now`, the time since 1970. The first of `masters` must be this node.
    pub fn state(&mut self, masters: &[KnownMaster], protected: bool, now: Duration) -> ClusterState {
        if let Some(own) = masters.first().and_then(|own| own.entry.server_id.as_ref()) {
            self.record_drain_events(own, now);
        }
        self.prune(|id| masters.iter().any(|known| known.entry.server_id.as_ref() == Some(id)), now);
        let step = now.as_secs() / THROUGHPUT_STEP;
        let mut state = ClusterState {
            now: now.as_secs(),
            viewer: masters.first().map(|own| key_of(&own.entry.key)).unwrap_or_default(),
            protected,
            lab: self.is_lab,
            throughput: (step.saturating_sub(THROUGHPUT_STEPS)..step).map(|step| (step * THROUGHPUT_STEP, 0)).collect(),
            ..ClusterState::default()
        };
        let mut reports = Vec::new();
        for known in masters {
            let key = key_of(&known.entry.key);
            let report = known.entry.server_id.as_ref().and_then(|id| self.report(id));
            reports.extend(report.map(|report| (key.clone(), report)));
            state.masters.entry(key).or_insert_with(|| master(known, report, now));
        }
        // Several masters may list the same worker. The first entry wins, so process the most reliable reports first.
        let (fresh, stale): (Vec<_>, _) = reports.iter().partition(|(key, _)| state.masters[key].stale.is_none());
        for reports in [fresh, stale] {
            for (key, report) in reports.iter() {
                add_workers(&mut state, key, report, false);
            }
            for (key, report) in reports.iter() {
                self.add_lent(&mut state, key, report);
            }
            for (key, report) in reports.iter() {
                add_workers(&mut state, key, report, true);
            }
        }
        for (key, report) in reports.iter() {
            add_borrowers(&mut state, key, report);
        }
        for (_, report) in reports.iter() {
            add_throughput(&mut state, report);
        }
        self.names = state.workers.iter().map(|(key, worker)| (key.clone(), worker.name.clone())).collect();
        self.events.name_masters(&state.masters);
        state.events = self.events.by_key();
        self.events.losses.add_to(&mut state, MAX_WORKERS);
        self.presence = self.add_findings(&mut state, masters);
        state.totals = ClusterTotals::of(&state);
        state
    }

    /// Adds the survey results and alerts to the state, and returns the presence of the lab's members.
    fn add_findings(&self, state: &mut ClusterState, masters: &[KnownMaster]) -> LabPresence {
        let findings = |KnownMaster { entry, .. }: &KnownMaster| {
            Some((key_of(&entry.key), self.findings(entry.server_id.as_ref()?)?))
        };
        let mut surveys: Vec<_> = masters.iter().filter_map(findings).collect();
        surveys.retain(|(key, _)| state.masters[key].is_alive());
        if let Some((_, own)) = surveys.first().filter(|(key, _)| *key == state.viewer) {
            work::add_group(state, own);
        }
        for (key, answer) in surveys.iter().filter_map(|(key, it)| Some((key, it.guests.as_ref()?))) {
            neighbours::add(state, key, answer);
        }
        work::add_jobs(state, self.is_lab, surveys.iter().map(|(_, findings)| *findings));
        let mut presence = self.presence.clone();
        presence.mark_absent(state);
        attention::add(state, &surveys, &presence);
        presence
    }

    /// Adds the lent workers that no borrower lists, because they are still moving or their borrower cannot be polled.
    fn add_lent(&self, state: &mut ClusterState, lender: &str, report: &RoundResults) {
        let lent =
            report.loans.iter().filter(|it| it.out && !matches!(it.status, LoanState::Proposed | LoanState::Ended));
        for loan in lent.filter(|loan| !loan.is_slot_loan()) {
            let id = loan.worker.to_string();
            let key = key_of(loan.worker.as_str());
            if !state.workers.contains_key(&key) && state.workers.len() < MAX_WORKERS {
                let name = self.names.get(&key).unwrap_or(&key).clone();
                let at = find_or_add_master(state, &loan.peer);
                state.workers.insert(
                    key,
                    WorkerOverview {
                        id,
                        name,
                        home: lender.to_owned(),
                        at,
                        status: "LENT".into(),
                        ..WorkerOverview::default()
                    },
                );
            }
        }
    }
}

fn master(
    KnownMaster { entry, is_suspect }: &KnownMaster,
    report: Option<&RoundResults>,
    now: Duration,
) -> MasterOverview {
    let last_seen = entry.last_seen.map(|ago| now.saturating_sub(ago));
    let is_late = report.is_some_and(|report| report.time + STALE_AFTER < now);
    let is_current = entry.status == Status::Alive && !is_suspect && !is_late;
    let answer = report.and_then(|it| it.load.as_ref());
    let stats = report.and_then(|it| it.stats.as_ref());
    let load = answer.map(|answer| answer.load).or(entry.load);
    let reported = |field| if answer.is_some() || entry.has_reported(field) { load } else { None };
    let listed = report.map_or(0, |report| report.workers.len() as u64);
    // LOAD and WORKERS are answered at different times, so use the worker count from LOAD only if the list is missing
    // or truncated. Do not use it for an unresponsive master, whose workers may already be listed elsewhere.
    let has_unlisted = is_current && report.is_none_or(|report| report.workers.len() >= MAX_LISTED);
    let services = stats.into_iter().flat_map(|stats| &stats.services);
    let sum = |count: fn(&ServiceStats) -> u64| Some(stats?.services.iter().map(count).fold(0, u64::saturating_add));
    let account = || report.into_iter().flat_map(|report| &report.credit);
    MasterOverview {
        id: entry.server_id.as_ref().map(ToString::to_string).unwrap_or_default(),
        name: entry.name.clone().unwrap_or_else(|| key_of(&entry.key)),
        address: entry.address.to_string(),
        status: entry.status.as_str().to_owned(),
        stopped_cleanly: entry.stopped_cleanly,
        unreported: entry.unreported.iter().map(|field| field.as_str().to_owned()).collect(),
        reason: match (entry.status, entry.role, report) {
            (Status::Alive, ..) if !is_current => "this master stopped responding".to_owned(),
            (Status::Alive, None, _) => "third-party master; no statistics are available".to_owned(),
            (Status::Alive, _, None) => "no statistics received from this master".to_owned(),
            (Status::Alive, ..) => String::new(),
            _ => entry.reason.clone(),
        },
        stale: report.map(|report| report.time).or(last_seen).filter(|_| !is_current).map(|time| time.as_secs()),
        native: entry.role.is_some(),
        leader: entry.leads && is_current,
        saturated: load.is_some_and(|load| load.saturated),
        hot: answer.is_some_and(|answer| answer.hot),
        cpu: reported(LoadField::Cpu).map(|load| load.cpu.get() / 10),
        waiting: sum(|service| service.waiting).or(reported(LoadField::Pending).map(|load| load.pending)),
        running: sum(|service| service.running).or(reported(LoadField::Running).map(|load| load.running)),
        startable: reported(LoadField::Pending).map(|load| load.pending),
        capacity: answer.map(|answer| answer.capacity),
        release: answer.map(|answer| answer.release),
        oldest: report.and_then(|report| Some(report.time.saturating_sub(stats?.oldest?).as_secs())),
        unlisted: load.filter(|_| has_unlisted).map_or(0, |load| load.workers.saturating_sub(listed)),
        services: services
            .map(|it| (it.name.clone(), JobsOverview { waiting: it.waiting, running: it.running, failed: it.failed }))
            .collect(),
        credit: report.map(largest_credit_entries).unwrap_or_default(),
        lent_slots: Some(account().map(|it| u64::from(it.lent_slots)).sum()).filter(|slots| *slots > 0),
        borrowed_slots: Some(account().map(|it| u64::from(it.borrowed_slots)).sum()).filter(|slots| *slots > 0),
        ..MasterOverview::default()
    }
}

/// The largest entries in a master's account of slot time lent to and borrowed from each partner. Partners that
/// currently borrow slots come first, because the dashboard needs them to draw the arrows between farms.
fn largest_credit_entries(report: &RoundResults) -> BTreeMap<String, CreditOverview> {
    let mut account: Vec<_> = report.credit.iter().collect();
    account.sort_by_key(|it| Reverse((it.lent_slots > 0, it.exchanged())));
    let largest = account.into_iter().take(MAX_CREDIT_ENTRIES).map(|it| {
        let name = quote(&it.name, 64);
        let credit = CreditOverview {
            name,
            lent: it.lent.as_secs(),
            borrowed: it.borrowed.as_secs(),
            lent_slots: it.lent_slots,
        };
        (key_of(it.peer.as_str()), credit)
    });
    largest.collect()
}

/// Records who borrows slots on the workers of `lender`. Only the lender's report is used, because the lender decides.
fn add_borrowers(state: &mut ClusterState, lender: &str, report: &RoundResults) {
    for loan in report.loans.iter().filter(|loan| loan.out && loan.is_slot_loan()) {
        if neighbours::is_neighbour(&loan.peer) {
            let name = loan.facts.borrower.clone().unwrap_or_else(|| loan.peer.clone());
            state
                .workers
                .entry(key_of(loan.worker.as_str()))
                .and_modify(|it| _ = it.neighbours.insert(quote(&name, 64), true));
            continue;
        }
        let borrower = find_or_add_master(state, &loan.peer);
        // This node's registry may not know the borrower, so take its name from the lender's credit records.
        if let Some(credit) = report.credit.iter().find(|it| it.peer.as_str() == loan.peer)
            && let Some(master) = state.masters.get_mut(&borrower).filter(|master| master.id.is_empty())
        {
            master.name = quote(&credit.name, 64);
        }
        if let Some(worker) = state.workers.get_mut(&key_of(loan.worker.as_str())).filter(|it| it.at == lender) {
            worker.borrowers.insert(borrower, true);
        }
    }
}

/// Adds the workers in the report of the master with the key `at`: only those in the AWAY state if `away` is true, or
/// else all the others.
fn add_workers(state: &mut ClusterState, at: &str, report: &RoundResults, away: bool) {
    for view in report.workers.iter().filter(|view| (view.status == WorkerState::Away) == away) {
        let key = key_of(view.worker.as_str());
        if state.workers.contains_key(&key) {
            continue;
        }
        if state.workers.len() >= MAX_WORKERS {
            state.masters.entry(at.to_owned()).and_modify(|master| master.unlisted = master.unlisted.saturating_add(1));
            continue;
        }
        let Facts { not_lent, host, .. } = (*view.facts).clone();
        let takes_jobs = matches!(view.status, WorkerState::Idle | WorkerState::Busy);
        let worker = WorkerOverview {
            id: view.worker.to_string(),
            name: view.name.clone(),
            home: view.owner.as_ref().map_or_else(|| at.to_owned(), |lender| find_or_add_master(state, lender)),
            at: at.to_owned(),
            status: if takes_jobs { "" } else { view.status.as_str() }.to_owned(),
            running: view.running,
            slots: view.slots,
            not_lent,
            host,
            gpus: report.gpus.get(&view.worker).cloned().unwrap_or_default(),
            ..WorkerOverview::default()
        };
        state.workers.insert(key, worker);
    }
}

/// Returns the key of the master with this id, name or address, adding a placeholder if it is unknown.
fn find_or_add_master(state: &mut ClusterState, name: &str) -> String {
    let known =
        state.masters.iter().find(|(_, master)| master.id == name || master.name == name || master.address == name);
    let key = known.map_or_else(|| key_of(&quote(name, 64)), |(key, _)| key.clone());
    let status = Status::Unknown.as_str();
    let reason = "no direct connection; this master is known only as the other side of a loan";
    let unknown = || MasterOverview {
        name: key.clone(),
        status: status.into(),
        reason: reason.into(),
        ..MasterOverview::default()
    };
    state.masters.entry(key.clone()).or_insert_with(unknown);
    key
}

fn add_throughput(state: &mut ClusterState, report: &RoundResults) {
    let seconds = (0..=report.time.as_secs()).rev();
    for (second, ended) in seconds.zip(report.stats.iter().flat_map(|stats| &stats.ended)) {
        state.throughput.entry(second - second % THROUGHPUT_STEP).and_modify(|sum| *sum = sum.saturating_add(*ended));
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{Body, ServerId, decode};

    use super::*;

    fn answer(task: &str, fields: &str) -> Body {
        let line = format!(r#"{{"TASK":"{task}","RESPONSE":"OK","SERVER_ID":"x",{fields}}}"#);
        decode(line.as_bytes()).expect(&line).body
    }

    /// Simulates a polling round at time `second`. If `totals` is empty, the master reports none.
    fn round(collector: &mut ClusterCollector, master: &str, [workers, loans, totals]: [&str; 3], second: u64) {
        let master = ServerId::new(master).unwrap();
        let mut next = collector.begin(&master);
        assert_eq!(collector.begin(&master), None, "one round at a time");
        while let Some(request) = next {
            let answer = match request.task() {
                "LOAD" => {
                    answer("LOAD", r#""SCORE":0,"HOT":false,"CAPACITY":9,"RELEASE":5,"HOLD_MS":0,"CPU_THRESHOLD":0"#)
                }
                "WORKERS" => answer("WORKERS", &format!(r#""WORKERS":[{workers}]"#)),
                "LOANS" if matches!(request, Body::Totals(_)) && !totals.is_empty() => {
                    answer("LOANS", &format!(r#""TOTALS":[{totals}]"#))
                }
                "LOANS" => answer("LOANS", &format!(r#""LOCAL":0,"LENT":0,"BORROWED":0,"LOANS":[{loans}]"#)),
                _ => decode(br#"{"RESPONSE":"ERROR","ERROR":"UNKNOWN_TASK"}"#).unwrap().body,
            };
            next = collector.on_answer(&master, Some(answer), Duration::from_secs(second));
        }
    }

    /// The state of the masters `a` and `b`, which are both ALIVE and both claim to lead.
    fn state(collector: &mut ClusterCollector, second: u64) -> ClusterState {
        let rest = r#""ADDRESS":"h:1","ROLE":"master","LEADS":true,"STATUS":"ALIVE","LEARNT":"configured""#;
        let nodes = ["a", "b"].map(|id| format!(r#"{{"KEY":"{id}","SERVER_ID":"{id}",{rest}}}"#)).join(",");
        let Body::NodesAnswer(page) = answer("NODES", &format!(r#""NODES":[{nodes}]"#)) else { panic!() };
        let known: Vec<_> = page.nodes.into_iter().map(|entry| KnownMaster { entry, is_suspect: false }).collect();
        collector.state(&known, false, Duration::from_secs(second))
    }

    #[test]
    fn a_worker_whose_slots_are_lent_stays_at_home_and_names_all_borrowers() {
        let worker = r#"{"WORKER_UUID":"w","NAME":"ana","STATUS":"BUSY","NATIVE":true,"SLOTS":4,"RUNNING":3,"DONE":0,"FAILED":0,"SERVICES":[],"LAST_SEEN_MS":0}"#;
        let loans = [(1, "w", "a"), (2, "w", "far"), (3, "gone", "a")].map(|(nth, worker, peer)| {
            let rest = r#""DIRECTION":"OUT","STATUS":"ACTIVE","AGREED":false,"DONE":0"#;
            format!(r#"{{"LOAN_ID":"slots-{nth}","WORKER_UUID":"{worker}","PEER":"{peer}",{rest}}}"#)
        });
        let totals = r#"{"PEER":"far","NAME":"lab","LENT_MS":61500,"BORROWED_MS":0,"LENT_SLOTS":2,"BORROWED_SLOTS":0}"#;
        let mut collector = ClusterCollector::default();
        round(&mut collector, "b", [worker, &loans.join(","), totals], 1);
        let ClusterState { workers, masters, .. } = state(&mut collector, 1);
        assert_eq!((workers.len(), workers["w"].at.as_str(), workers["w"].status.as_str()), (1, "b", ""));
        assert_eq!(workers["w"].borrowers.keys().collect::<Vec<_>>(), ["a", "far"]);
        assert_eq!(
            masters["b"].credit["far"],
            CreditOverview { name: "lab".into(), lent: 61, borrowed: 0, lent_slots: 2 }
        );
        assert_eq!((masters["b"].lent_slots, masters["far"].name.as_str()), (Some(2), "lab"));
    }

    #[test]
    fn a_lent_worker_is_listed_once_and_stale_reports_are_not_trusted() {
        let own = r#"{"WORKER_UUID":"w","NAME":"ana","STATUS":"IDLE","NATIVE":true,"SLOTS":1,"RUNNING":0,"DONE":0,"FAILED":0,"SERVICES":[],"LAST_SEEN_MS":0}"#;
        let guest = own.replace('{', r#"{"OWNER":"b","#);
        let loan = r#"{"LOAN_ID":"l","WORKER_UUID":"w","DIRECTION":"OUT","PEER":"a","STATUS":"MOVING","AGREED":true,"DONE":0}"#;
        let mut collector = ClusterCollector::default();
        for (second, master, workers, loans, expected) in [
            (1, "b", own, "", ["ana", "b", "b", ""]),
            (2, "b", "", loan, ["ana", "b", "a", "LENT"]),
            (3, "a", &guest, "", ["ana", "b", "a", ""]),
            (7, "b", own, "", ["ana", "b", "b", ""]),
        ] {
            round(&mut collector, master, [workers, loans, ""], second);
            let WorkerOverview { name, home, at, status, .. } = &state(&mut collector, second).workers["w"];
            assert_eq!([name, home, at, status], expected, "at {second} s");
        }
        let masters = state(&mut collector, 7).masters;
        assert_eq!(["a", "b"].map(|key| (masters[key].stale, masters[key].leader)), [(Some(3), false), (None, true)]);
    }
}
