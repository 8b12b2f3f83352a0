//! Puts the reports of the masters together to one [`State`]. The registry alone decides who is alive.

use std::cmp::Reverse;
use std::time::Duration;

use mutirao_sorted::{Order, SortedMap};
use mutirao_wire::guests::{AT_HOST, NOT_LENT};
use mutirao_wire::sentences::shown;
use mutirao_wire::{LoanState, NodeEntry, ServiceStats, Status, WorkerState, quote};

use super::collector::{MAX_LISTED, Report};
use super::{
    Attendance, Collector, Favours, Jobs, Master, State, THROUGHPUT_STEP, Totals, Worker, attention, key_of,
    neighbours, work,
};

/// A report that is older is stale. Masters are asked every second.
const FRESH: Duration = Duration::from_secs(3);

/// Workers in a state. Others are only counted.
const MAX_WORKERS: usize = 2000;

/// Entries of each account of favours in a state, so that it does not grow with the square of the masters.
const MAX_FAVOURS: usize = 5;

/// Steps of throughput in a state. STATS covers one more, which is incomplete.
const THROUGHPUT_STEPS: u64 = 58;

/// A master as the registry knows it.
pub struct Known {
    pub entry: NodeEntry,
    /// Whether there are signs that it is gone, although its timeout has not passed.
    pub is_suspect: bool,
}

impl Collector {
    /// The state at `now`, the time since 1970. The first of `masters` is this node.
    pub fn state(&mut self, masters: &[Known], protected: bool, now: Duration) -> State {
        if let Some(own) = masters.first().and_then(|own| own.entry.server_id.as_ref()) {
            self.follow_drains(own, now);
        }
        self.forget(|id| masters.iter().any(|known| known.entry.server_id.as_ref() == Some(id)), now);
        let step = now.as_secs() / THROUGHPUT_STEP;
        let mut state = State {
            now: now.as_secs(),
            viewer: masters.first().map(|own| key_of(&own.entry.key)).unwrap_or_default(),
            protected,
            throughput: (step.saturating_sub(THROUGHPUT_STEPS)..step).map(|step| (step * THROUGHPUT_STEP, 0)).collect(),
            ..State::default()
        };
        let mut reports = Vec::new();
        for known in masters {
            let key = key_of(&known.entry.key);
            let report = known.entry.server_id.as_ref().and_then(|id| self.report(id));
            reports.extend(report.map(|report| (key.clone(), report)));
            state.masters.entry(key).or_insert_with(|| master(known, report, now));
        }
        // Several masters may list one worker. The first mention counts, so the most reliable ones come first.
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
        self.attendance = self.add_findings(&mut state, masters);
        state.totals = Totals::of(&state);
        state
    }

    /// Returns who of the lab is there.
    fn add_findings(&self, state: &mut State, masters: &[Known]) -> Attendance {
        let findings =
            |Known { entry, .. }: &Known| Some((key_of(&entry.key), self.findings(entry.server_id.as_ref()?)?));
        let mut surveys: Vec<_> = masters.iter().filter_map(findings).collect();
        surveys.retain(|(key, _)| state.masters[key].is_alive());
        if let Some((_, own)) = surveys.first().filter(|(key, _)| *key == state.viewer) {
            work::add_group(state, own);
        }
        for (key, answer) in surveys.iter().filter_map(|(key, it)| Some((key, it.guests.as_ref()?))) {
            neighbours::add(state, key, answer);
        }
        work::add_jobs(state, self.is_lab, surveys.iter().map(|(_, findings)| *findings));
        let mut attendance = self.attendance.clone();
        attendance.compare(state);
        attention::add(state, &surveys, &attendance);
        attendance
    }

    /// Adds the lent workers that no borrower lists: they are on their way, or with a master that cannot be asked.
    fn add_lent(&self, state: &mut State, owner: &str, report: &Report) {
        let lent =
            report.loans.iter().filter(|it| it.out && !matches!(it.status, LoanState::Proposed | LoanState::Ended));
        for loan in lent.filter(|loan| !loan.is_of_slots()) {
            let id = loan.worker.to_string();
            let key = key_of(loan.worker.as_str());
            if !state.workers.contains_key(&key) && state.workers.len() < MAX_WORKERS {
                let name = self.names.get(&key).unwrap_or(&key).clone();
                let at = master_named(state, &loan.peer);
                state.workers.insert(
                    key,
                    Worker { id, name, home: owner.to_owned(), at, status: "LENT".into(), ..Worker::default() },
                );
            }
        }
    }
}

fn master(Known { entry, is_suspect }: &Known, report: Option<&Report>, now: Duration) -> Master {
    let heard = entry.last_seen.map(|ago| now.saturating_sub(ago));
    let is_late = report.is_some_and(|report| report.time + FRESH < now);
    let is_current = entry.status == Status::Alive && !is_suspect && !is_late;
    let answer = report.and_then(|it| it.load.as_ref());
    let stats = report.and_then(|it| it.stats.as_ref());
    let load = answer.map(|answer| answer.load).or(entry.load);
    let listed = report.map_or(0, |report| report.workers.len() as u64);
    // LOAD and WORKERS are answered at different moments, so a complete list is believed instead of the count.
    // The workers of a silent master may be listed elsewhere by now.
    let has_unlisted = is_current && report.is_none_or(|report| report.workers.len() >= MAX_LISTED);
    let services = stats.into_iter().flat_map(|stats| &stats.services);
    let sum = |count: fn(&ServiceStats) -> u64| Some(stats?.services.iter().map(count).fold(0, u64::saturating_add));
    let account = || report.into_iter().flat_map(|report| &report.favours);
    Master {
        id: entry.server_id.as_ref().map(ToString::to_string).unwrap_or_default(),
        name: entry.name.clone().unwrap_or_else(|| key_of(&entry.key)),
        address: entry.address.to_string(),
        status: entry.status.as_str().to_owned(),
        reason: match (entry.status, entry.role, report) {
            (Status::Alive, ..) if !is_current => "it has stopped answering".to_owned(),
            (Status::Alive, None, _) => "it runs another program, which tells no figures".to_owned(),
            (Status::Alive, _, None) => "it has not told its figures".to_owned(),
            (Status::Alive, ..) => String::new(),
            _ => entry.reason.clone(),
        },
        stale: report.map(|report| report.time).or(heard).filter(|_| !is_current).map(|time| time.as_secs()),
        native: entry.role.is_some(),
        leader: entry.leads && is_current,
        saturated: load.is_some_and(|load| load.saturated),
        hot: answer.is_some_and(|answer| answer.hot),
        cpu: load.map(|load| load.cpu.get() / 10),
        waiting: sum(|service| service.waiting).or(load.map(|load| load.pending)),
        running: sum(|service| service.running).or(load.map(|load| load.running)),
        startable: load.map(|load| load.pending),
        capacity: answer.map(|answer| answer.capacity),
        release: answer.map(|answer| answer.release),
        oldest: report.and_then(|report| Some(report.time.saturating_sub(stats?.oldest?).as_secs())),
        unlisted: load.filter(|_| has_unlisted).map_or(0, |load| load.workers.saturating_sub(listed)),
        services: services
            .map(|it| (it.name.clone(), Jobs { waiting: it.waiting, running: it.running, failed: it.failed }))
            .collect(),
        favours: report.map(largest_favours).unwrap_or_default(),
        lent_slots: Some(account().map(|it| u64::from(it.lent_slots)).sum()).filter(|slots| *slots > 0),
        borrowed_slots: Some(account().map(|it| u64::from(it.borrowed_slots)).sum()).filter(|slots| *slots > 0),
        ..Master::default()
    }
}

/// The partners that have slots of this master now come first, because the arrows between the farms need them.
fn largest_favours(report: &Report) -> SortedMap<String, Favours> {
    let mut account: Vec<_> = report.favours.iter().collect();
    account.order_by_key(|it| Reverse((it.lent_slots > 0, it.exchanged())));
    let largest = account.into_iter().take(MAX_FAVOURS).map(|it| {
        let name = quote(&it.name, 64);
        let favours =
            Favours { name, lent: it.lent.as_secs(), borrowed: it.borrowed.as_secs(), lent_slots: it.lent_slots };
        (key_of(it.peer.as_str()), favours)
    });
    largest.collect()
}

/// Notes who borrows slots of the workers of `owner`. Only the owner is believed, because it decides.
fn add_borrowers(state: &mut State, owner: &str, report: &Report) {
    for loan in report.loans.iter().filter(|loan| loan.out && loan.is_of_slots()) {
        if neighbours::is_neighbour(&loan.peer) {
            let name = shown::user_of_slots(loan).unwrap_or(&loan.peer);
            state
                .workers
                .entry(key_of(loan.worker.as_str()))
                .and_modify(|it| _ = it.neighbours.insert(quote(name, 64), true));
            continue;
        }
        let borrower = master_named(state, &loan.peer);
        // The registry of this node may lack the master, but the account has its name.
        if let Some(favours) = report.favours.iter().find(|it| it.peer.as_str() == loan.peer)
            && let Some(master) = state.masters.get_mut(&borrower).filter(|master| master.id.is_empty())
        {
            master.name = quote(&favours.name, 64);
        }
        if let Some(worker) = state.workers.get_mut(&key_of(loan.worker.as_str())).filter(|it| it.at == owner) {
            worker.borrowers.insert(borrower, true);
        }
    }
}

/// Adds either the connected workers of a master, or those that are `away`.
fn add_workers(state: &mut State, at: &str, report: &Report, away: bool) {
    for view in report.workers.iter().filter(|view| (view.status == WorkerState::Away) == away) {
        let key = key_of(view.worker.as_str());
        if state.workers.contains_key(&key) {
            continue;
        }
        if state.workers.len() >= MAX_WORKERS {
            state.masters.entry(at.to_owned()).and_modify(|master| master.unlisted = master.unlisted.saturating_add(1));
            continue;
        }
        let takes_jobs = matches!(view.status, WorkerState::Idle | WorkerState::Busy);
        let worker = Worker {
            id: view.worker.to_string(),
            name: view.name.clone(),
            home: view.owner.as_ref().map_or_else(|| at.to_owned(), |owner| master_named(state, owner)),
            at: at.to_owned(),
            status: if takes_jobs { "" } else { view.status.as_str() }.to_owned(),
            running: view.running,
            slots: view.slots,
            not_lent: shown::remark(view, NOT_LENT).map(str::to_owned),
            host: shown::remark(view, AT_HOST).map(str::to_owned),
            ..Worker::default()
        };
        state.workers.insert(key, worker);
    }
}

/// The key of the master with this id, name or address. One that the registry does not know is added.
fn master_named(state: &mut State, name: &str) -> String {
    let known =
        state.masters.iter().find(|(_, master)| master.id == name || master.name == name || master.address == name);
    let key = known.map_or_else(|| key_of(&quote(name, 64)), |(key, _)| key.clone());
    let status = Status::Unknown.as_str();
    let reason = "it is known only from a loan";
    let unknown = || Master { name: key.clone(), status: status.into(), reason: reason.into(), ..Master::default() };
    state.masters.entry(key.clone()).or_insert_with(unknown);
    key
}

fn add_throughput(state: &mut State, report: &Report) {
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

    /// Lets a master answer a round at this second. Without totals it answers as version 0.1 does.
    fn round(collector: &mut Collector, master: &str, [workers, loans, totals]: [&str; 3], second: u64) {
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
            next = collector.answered(&master, Some(answer), Duration::from_secs(second));
        }
    }

    /// The state of the masters `a` and `b`, which are both ALIVE and both claim to lead.
    fn state(collector: &mut Collector, second: u64) -> State {
        let rest = r#""ADDRESS":"h:1","ROLE":"master","LEADS":true,"STATUS":"ALIVE","LEARNT":"configured""#;
        let nodes = ["a", "b"].map(|id| format!(r#"{{"KEY":"{id}","SERVER_ID":"{id}",{rest}}}"#)).join(",");
        let Body::NodesAnswer(page) = answer("NODES", &format!(r#""NODES":[{nodes}]"#)) else { panic!() };
        let known: Vec<_> = page.nodes.into_iter().map(|entry| Known { entry, is_suspect: false }).collect();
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
        let mut collector = Collector::default();
        round(&mut collector, "b", [worker, &loans.join(","), totals], 1);
        let State { workers, masters, .. } = state(&mut collector, 1);
        assert_eq!((workers.len(), workers["w"].at.as_str(), workers["w"].status.as_str()), (1, "b", ""));
        assert_eq!(workers["w"].borrowers.keys().collect::<Vec<_>>(), ["a", "far"]);
        assert_eq!(masters["b"].favours["far"], Favours { name: "lab".into(), lent: 61, borrowed: 0, lent_slots: 2 });
        assert_eq!((masters["b"].lent_slots, masters["far"].name.as_str()), (Some(2), "lab"));
    }

    #[test]
    fn a_lent_worker_is_always_in_one_place_and_a_silent_master_is_not_believed() {
        let own = r#"{"WORKER_UUID":"w","NAME":"ana","STATUS":"IDLE","NATIVE":true,"SLOTS":1,"RUNNING":0,"DONE":0,"FAILED":0,"SERVICES":[],"LAST_SEEN_MS":0}"#;
        let guest = own.replace('{', r#"{"OWNER":"b","#);
        let loan = r#"{"LOAN_ID":"l","WORKER_UUID":"w","DIRECTION":"OUT","PEER":"a","STATUS":"MOVING","AGREED":true,"DONE":0}"#;
        let mut collector = Collector::default();
        for (second, master, workers, loans, expected) in [
            (1, "b", own, "", ["ana", "b", "b", ""]),
            (2, "b", "", loan, ["ana", "b", "a", "LENT"]),
            (3, "a", &guest, "", ["ana", "b", "a", ""]),
            (7, "b", own, "", ["ana", "b", "b", ""]),
        ] {
            round(&mut collector, master, [workers, loans, ""], second);
            let Worker { name, home, at, status, .. } = &state(&mut collector, second).workers["w"];
            assert_eq!([name, home, at, status], expected, "at {second} s");
        }
        let masters = state(&mut collector, 7).masters;
        assert_eq!(["a", "b"].map(|key| (masters[key].stale, masters[key].leader)), [(Some(3), false), (None, true)]);
    }
}
