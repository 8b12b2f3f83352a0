use mutirao_wire::gpus::UNMEASURED;
use mutirao_wire::{Body, decode};

use super::*;

/// A hook on a virtual clock, which observes once a second.
struct Trial {
    policy: HookPolicy,
    second: u64,
    succeeds: bool,
    /// The deliveries, as `SECOND KIND NAME...`.
    log: Vec<String>,
}

impl Trial {
    fn new(stored: Vec<StoredSubject>) -> Trial {
        Trial { policy: HookPolicy::new(stored, Time::ZERO), second: 0, succeeds: true, log: Vec::new() }
    }

    fn run_until(&mut self, end: u64, state: impl Fn(u64) -> Observation) {
        while self.second < end {
            let now = Time::ZERO + Duration::from_secs(self.second);
            self.policy.observe(state(self.second), now);
            if let Some((kind, subjects)) = self.policy.next_delivery(now) {
                assert!(self.policy.next_delivery(now).is_none(), "one command runs at a time");
                let names = Vec::from_iter(subjects.iter().filter_map(|subject| subject["NAME"].as_str()));
                self.log.push(format!("{} {kind} {}", self.second, names.join(" ")));
                self.policy.finish_delivery(self.succeeds, now);
            }
            self.second += 1;
        }
    }
}

/// The workers for which the flag is true are present. The first letter of an id is the worker's name.
fn workers(all: &[(&str, bool)]) -> Observation {
    let worker = |id: &str| Machine { topic: Topic::Worker, id: id.to_owned(), name: Some(id[..1].to_owned()) };
    let present = all.iter().filter(|(_, is_present)| *is_present).map(|(id, _)| worker(id)).collect();
    Observation { present, ..Observation::default() }
}

fn batches(all: impl IntoIterator<Item = (String, Value)>) -> Observation {
    let view = |(name, mut fields): (String, Value)| {
        fields["NAME"] = json!(name);
        fields["AGE_MS"] = json!(0);
        fields["WORK_MS"] = json!(fields["WORK_MS"].as_u64().unwrap_or(0));
        let line = json!({"TASK": "BATCHES", "RESPONSE": "OK", "BATCHES": [fields], "MORE": false}).to_string();
        let Body::BatchesAnswer(mut page) = decode(line.as_bytes()).unwrap().body else { panic!("{line}") };
        page.batches.remove(0)
    };
    Observation { batches: all.into_iter().map(view).collect(), ..Observation::default() }
}

#[test]
fn the_workers_of_one_machine_go_and_return_in_one_event() {
    let mut trial = Trial::new(Vec::new());
    trial.run_until(900, |at| workers(&[("a", !(100..500).contains(&at)), ("b", !(102..501).contains(&at))]));
    assert_eq!(trial.log, ["110 WORKER_LOST a b", "510 WORKER_JOINED a b"]);
}

#[test]
fn upgrades_new_ids_and_excused_workers_are_no_events_but_a_shutdown_is() {
    let mut trial = Trial::new(Vec::new());
    trial.run_until(900, |at| Observation {
        left: if at == 100 { vec!["a".into(), "b1".into(), "d".into()] } else { Vec::new() },
        excused: if at == 50 { vec!["c".into()] } else { Vec::new() },
        ..workers(&[
            ("a", !(100..125).contains(&at)),
            ("b1", at < 100),
            ("b2", at > 105),
            ("c", at < 50),
            ("d", at < 100),
        ])
    });
    assert_eq!(trial.log, ["130 WORKER_LEFT d"]);
}

#[test]
fn a_restarted_master_reports_only_what_has_changed() {
    let mut before = Trial::new(Vec::new());
    before.run_until(200, |at| Observation {
        disks: vec![("m".into(), "m".into(), Some(5))],
        batches: batches([("old".into(), json!({"OK": 1})), ("new".into(), json!({"RUNNING": 1}))]).batches,
        ..workers(&[("a", true), ("b", true), ("c", at < 100), ("d", at < 100)])
    });
    assert_eq!(before.log, ["10 DISK_LOW m", "110 WORKER_LOST c d"]);
    let mut after = Trial::new(before.policy.to_store());
    after.run_until(200, |at| Observation {
        disks: vec![("m".into(), "m".into(), (at < 100).then_some(5))],
        batches: batches(["old", "new"].map(|name| (name.into(), json!({"OK": 1})))).batches,
        ..workers(&[("a", at > 20), ("c", at >= 50)])
    });
    assert_eq!(after.log, ["1 BATCH_ENDED new", "30 WORKER_LOST b", "60 WORKER_JOINED c", "110 DISK_WELL m"]);
}

#[test]
fn a_flapping_worker_causes_few_events_and_its_last_state_is_delivered() {
    const END: u64 = 4 * 3600;
    for (period, ends_present) in [(3, false), (20, true), (20, false), (170, true), (170, false)] {
        let mut trial = Trial::new(Vec::new());
        trial.run_until(END + 3700, |at| workers(&[("a", if at < END { at / period % 2 == 0 } else { ends_present })]));
        assert!(trial.log.len() <= 22, "{:?}", trial.log);
        let kinds = ["WORKER_LOST", "WORKER_JOINED"];
        assert!(trial.log.iter().zip(kinds.iter().cycle()).all(|(line, kind)| line.contains(kind)), "{:?}", trial.log);
        assert!(trial.log.last().unwrap().contains(kinds[usize::from(ends_present)]), "{:?}", trial.log);
    }
}

#[test]
fn a_thousand_tiny_batches_are_each_reported_once_in_a_few_events() {
    let all = batches((0..1000).map(|number| (format!("b{number}"), json!({"OK": 1})))).batches;
    let mut trial = Trial::new(Vec::new());
    trial.run_until(200, |at| Observation {
        batches: all.iter().take(10 * at as usize).cloned().collect(),
        ..Observation::default()
    });
    let names = Vec::from_iter(trial.log.iter().flat_map(|line| line.split(' ').skip(2)));
    assert_eq!((trial.log.len(), names.len(), BTreeSet::from_iter(names.clone()).len()), (6, 1000, 1000));
}

#[test]
fn a_batch_ends_when_it_is_closed_and_after_each_retry_but_not_when_it_expires() {
    let mut trial = Trial::new(Vec::new());
    trial.run_until(700, |at| {
        let fields = match at / 100 {
            0 => json!({"NOK": 2, "OPEN": [{"RUN": "r"}]}),
            1 => json!({"NOK": 2}),
            2 => json!({"NOK": 1, "QUEUED": 1}),
            3 => json!({"NOK": 2}),
            4 => json!({"NOK": 2, "WORK_MS": 5}),
            5 => json!({"NOK": 1, "EXPIRED": 1}),
            _ => json!({"NOK": 1}),
        };
        batches([("b".into(), fields)])
    });
    assert_eq!(trial.log, ["101 BATCH_ENDED b", "301 BATCH_ENDED b", "401 BATCH_ENDED b"]);
}

#[test]
fn a_failing_command_is_retried_a_few_times_and_holds_up_no_other_kind() {
    let mut trial = Trial { succeeds: false, ..Trial::new(Vec::new()) };
    trial.run_until(9000, |at| workers(&[("a", at < 90)]));
    assert_eq!(trial.log, [100, 160, 280, 520, 1000, 1960].map(|at| format!("{at} WORKER_LOST a")));

    let mut trial = Trial { succeeds: false, ..Trial::new(Vec::new()) };
    trial.run_until(101, |at| workers(&[("a", at < 90)]));
    trial.succeeds = true;
    trial.run_until(900, |_| batches([("b".into(), json!({"OK": 1}))]));
    assert_eq!(trial.log, ["100 WORKER_LOST a", "102 BATCH_ENDED b", "160 WORKER_LOST a"]);
}

#[test]
fn a_failed_gpu_is_reported_once_and_is_not_well_until_it_is_measured_again() {
    let mut trial = Trial::new(Vec::new());
    trial.run_until(400, |at| {
        let card = |fault: Option<&str>| vec![Gpu { fault: fault.map(str::to_owned), ..Gpu::default() }];
        let gpus = match at {
            0..20 | 200..220 => card(Some(UNMEASURED)),
            50..100 => card(Some("it is lost")),
            100..200 => Vec::new(),
            _ => card(None),
        };
        Observation { gpus: vec![("w".into(), "w".into(), gpus)], ..Observation::default() }
    });
    assert_eq!(trial.log, ["60 GPU_FAILED w", "230 GPU_WELL w"]);
}
