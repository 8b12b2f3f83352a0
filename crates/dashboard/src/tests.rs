//! Tests the alerts and events that a collector derives from the answers of mock masters.

use std::time::Duration;

use mutirao_wire::{Body, ServerId, decode};
use serde_json::{Value, json};

use super::{ABSENT, ClusterCollector, ClusterState, KnownMaster, LOST, LabMember, LabPresence, LabRole};

const NOW: u64 = 1_000_000;

/// Mock masters `a`, `b` and `c`. The state is collected at `a`.
#[derive(Default)]
struct MockCluster {
    collector: ClusterCollector,
    /// The fields of the answers, by master and task. Any other task is unknown.
    answers: Value,
    dead: Vec<&'static str>,
    /// Whether the dead masters have said goodbye.
    stopped_cleanly: bool,
    asked: Vec<String>,
    seconds: u64,
}

fn body(task: &str, mut fields: Value) -> Body {
    fields["TASK"] = task.into();
    fields["RESPONSE"] = "OK".into();
    fields["SERVER_ID"] = "x".into();
    decode(fields.to_string().as_bytes()).unwrap_or_else(|error| panic!("{fields}: {error:?}")).body
}

impl MockCluster {
    fn of(answers: Value) -> MockCluster {
        MockCluster { answers, ..MockCluster::default() }
    }

    fn answer(&mut self, master: &str, request: &Body) -> Body {
        let task = request.task();
        self.asked.push(format!("{master} {task}"));
        let own = &self.answers[master];
        let fields = match request {
            Body::Load => {
                json!({"SCORE": 0, "HOT": true, "CAPACITY": 9, "RELEASE": 5, "HOLD_MS": 0, "CPU_THRESHOLD": 0})
            }
            Body::Workers { .. } => json!({"WORKERS": own["WORKERS"].as_array().unwrap_or(&Vec::new())}),
            Body::Failing(_) if own["FAILING"].is_object() => own["FAILING"].clone(),
            Body::Disk(_) => own["DISK"].clone(),
            Body::Expiry(_) => own["EXPIRY"].clone(),
            Body::Keys(query) => {
                let all = own["VALUES"].as_array().into_iter().flatten();
                json!({"KEYS": all.filter(|it| it["KEY"].as_str().unwrap().starts_with(&query.prefix)).collect::<Vec<_>>()})
            }
            Body::Read(read) => {
                own["VALUES"].as_array().unwrap().iter().find(|it| it["KEY"] == read.key).unwrap().clone()
            }
            _ => own[task].clone(),
        };
        match fields {
            Value::Null => decode(br#"{"RESPONSE":"ERROR","ERROR":"UNKNOWN_TASK"}"#).unwrap().body,
            fields => body(task, fields),
        }
    }

    /// Runs one polling round and one survey against the mock masters, and returns the state.
    fn poll(&mut self) -> ClusterState {
        let now = Duration::from_secs(NOW + self.seconds);
        self.seconds += 2;
        let mut nodes = Vec::new();
        for name in ["a", "b", "c"] {
            let status = if self.dead.contains(&name) { "TIMEOUT" } else { "ALIVE" };
            nodes.push(json!({"KEY": name, "SERVER_ID": name, "NAME": name, "ADDRESS": format!("{name}:1"),
                "ROLE": "master", "STATUS": status, "LEARNT": "configured"}));
            let id = ServerId::new(name).unwrap();
            let mut next = self.collector.begin(&id);
            while let Some(request) = next {
                let answer = (status == "ALIVE").then(|| self.answer(name, &request));
                next = self.collector.on_answer(&id, answer, now);
            }
            next = self.collector.begin_survey(&id, name == "a", now);
            while let Some(request) = next {
                let answer = (status == "ALIVE").then(|| self.answer(name, &request));
                next = self.collector.on_survey_answer(&id, answer);
            }
        }
        let Body::NodesAnswer(page) = body("NODES", json!({"NODES": nodes})) else { panic!("no page of nodes") };
        let known: Vec<_> = page
            .nodes
            .into_iter()
            .map(|entry| KnownMaster {
                entry: mutirao_wire::NodeEntry { stopped_cleanly: self.stopped_cleanly, ..entry },
                is_suspect: false,
            })
            .collect();
        self.collector.state(&known, false, now)
    }

    fn alerts(&mut self) -> Vec<String> {
        let attention = self.poll().attention;
        attention.values().map(|it| format!("{} | {} {}", it.text, it.command, it.to).trim().to_owned()).collect()
    }

    /// The event texts that are shown by default, oldest first.
    fn visible_events(&mut self) -> Vec<String> {
        let mut events: Vec<_> = self.poll().events.into_values().filter(|it| !it.echo && !it.routine).collect();
        events.sort_by_key(|event| event.time);
        events.into_iter().map(|it| if it.sentence.is_empty() { it.text } else { it.sentence }).collect()
    }
}

fn group(quorum: bool) -> Value {
    let voter =
        |(at, name)| json!({"RAFT_ID": at + 1, "SERVER_ID": name, "NAME": name, "ADDRESS": "h:1", "STATUS": "ALIVE"});
    let voters: Vec<_> = ["a", "b", "c"].into_iter().enumerate().map(voter).collect();
    json!({"GROUP": "g", "STATE": "FOLLOWER", "TERM": 1, "QUORUM": quorum, "SPARE": 0, "VOTERS": voters, "LEARNERS": [],
        "LEADER": "b", "LEADER_RAFT_ID": 2, "LEADER_NAME": "b", "LEADER_ADDRESS": "h:1", "LEADER_STATUS": "ALIVE"})
}

fn worker(id: &str, name: &str) -> Value {
    json!({"WORKER_UUID": id, "NAME": name, "STATUS": "IDLE", "NATIVE": true, "SLOTS": 1, "RUNNING": 0, "DONE": 0,
        "FAILED": 0, "SERVICES": [], "LAST_SEEN_MS": 0})
}

/// Builds a shared value whose version says that master `b` wrote it at time `second`.
fn value(key: &str, second: u64, record: Value) -> Value {
    let version = format!("{:016x}-b", (second * 1000) << 16);
    json!({"KEY": key, "VERSION": version, "SIZE": record.to_string().len(), "VALUE": record.to_string()})
}

/// A history of entries, each with its age in seconds, its kind, the id of the worker `ana`, and its detail.
fn history(master: &str, entries: &[(u64, &str, &str, &str)]) -> Value {
    let entries = entries.iter().map(|(age, kind, id, detail)| {
        let mut entry = json!({"KIND": "event", "STATE": kind, "AGE_MS": age * 1000, "SEQ": 5000 - age, "MASTER": master,
            "MASTER_NAME": master, "DETAIL": detail});
        if !id.is_empty() {
            entry["ABOUT"] = json!(id);
            entry["WORKER_NAME"] = json!("ana");
            let loan = detail.split_once("loan ").and_then(|(_, rest)| rest.split([' ', ',', ':']).next());
            entry["LOAN_ID"] = json!(loan);
        }
        entry
    });
    json!({"UNREACHED": [], "ENTRIES": entries.collect::<Vec<_>>()})
}

#[test]
fn each_alert_is_one_sentence_with_a_command_and_the_most_urgent_is_first() {
    let instance = json!({"INDEX": 0, "REVISION": 1, "ON": "ana", "FENCE": 1, "STATE": "BACKOFF", "FAILURES": 3, "REASON": "exit code 1"});
    let batch = |failed| json!({"BATCHES": [{"NAME": "photos", "NOK": failed, "OK": 5, "AGE_MS": 9, "WORK_MS": 0}]});
    let cluster = &mut MockCluster::of(json!({
        "a": {
            "ELECT": group(true),
            "WORKERS": [worker("w", "ana")],
            "FLEET": {"SERVICES": [{"NAME": "mailer", "COPIES": 1, "REVISION": 1, "SETTLED": false, "INSTANCES": [instance]}]},
            "VALUES": [
                value("mutirao.schedule:backup", 1, json!({"SCHEDULE": "every 10 s", "NEXT_RUN": NOW + 5})),
                value("mutirao.run:backup", 1, json!({"RESULT": "exit code 3", "DURATION_MS": 1})),
                value("mutirao.schedule:stopped", 1, json!({"SCHEDULE": "every 10 s", "NEXT_RUN": 5})),
                value("mutirao.run:stopped", 1, json!({"RESULT": "exit code 3", "DURATION_MS": 1})),
            ],
            "BATCHES": batch(1),
            "QUEUES": {"QUEUES": [{"NAME": "night", "LIMIT": 0, "QUEUED": 3}, {"NAME": "empty", "LIMIT": 0}]},
        },
        "b": {
            "BATCHES": batch(2),
            "DISK": {"WRITES": false, "FREE_BYTES": 0},
            "EXPIRY": {"CREDENTIALS": [
                {"KIND": "TOKEN", "HOLDER": "worker ana", "BEGINS": 0, "EXPIRES": NOW + 7300},
                {"KIND": "CERTIFICATE", "HOLDER": "master b", "BEGINS": 0, "EXPIRES": NOW * 9},
            ]},
        },
    }));
    cluster.dead = vec!["c"];
    let expected = [
        "The disk of b is full | doctor b:1",
        "Master c does not answer | member rm c",
        "App mailer keeps crashing: exit code 1 | app logs mailer",
        "The last run of schedule backup failed: exit code 3 | schedule ls",
        "The token of worker ana expires in 2 h | admin token --help b:1",
        "Batch photos has 3 failed jobs | why photos",
        "Queue night is paused with 3 waiting jobs | queue set night --limit none",
    ];
    assert_eq!(cluster.alerts(), expected);
    cluster.answers["a"]["VALUES"][1] = value("mutirao.run:backup", 2, json!({"RESULT": null, "DURATION_MS": null}));
    assert_eq!(cluster.alerts(), expected, "a run that has not ended proves nothing");
    assert_eq!(cluster.poll().workers["w"].instances, 1);
}

#[test]
fn a_full_disk_and_a_failing_worker_raise_alerts() {
    let cluster = &mut MockCluster::of(json!({
        "a": {
            "DISK": {"WRITES": true, "FREE_BYTES": 1 << 30, "FILES_WAIT": true},
            "STATS": {"ENDED": [], "SERVICES": []},
            "FAILING": {"WORKERS": [{"WORKER_UUID": "w", "NAME": "desk", "REASON": "worker desk failed 3 jobs: no ink"}]},
        },
    }));
    let expected = [
        "The disk of a has no space for files, so jobs are waiting | doctor",
        "Worker desk failed 3 jobs: no ink | member resume desk",
    ];
    assert_eq!(cluster.alerts(), expected);
}

#[test]
fn a_master_that_stopped_cleanly_is_shown_as_timeout_without_an_alert() {
    let cluster = &mut MockCluster { dead: vec!["b"], ..MockCluster::default() };
    assert_eq!(cluster.alerts(), ["Master b does not answer | member rm b"]);
    cluster.stopped_cleanly = true;
    assert_eq!(cluster.alerts(), [""; 0]);
    assert_eq!(cluster.poll().masters["b"].status, "TIMEOUT");
}

#[test]
fn an_election_raises_no_alert_and_apps_are_not_queried_without_a_majority() {
    let cluster = &mut MockCluster::of(json!({"a": {"ELECT": group(false)}}));
    assert_eq!(cluster.alerts(), [""; 0], "all masters are hot");
    cluster.dead = vec!["b", "c"];
    assert_eq!(
        cluster.alerts(),
        ["No majority without b and c: apps, locks and settings cannot change | member recover"]
    );
    assert!(!cluster.asked.contains(&"a FLEET".to_owned()));
}

#[test]
fn an_older_master_is_asked_only_once_for_what_it_does_not_know() {
    let cluster = &mut MockCluster::of(json!({}));
    cluster.poll();
    assert_eq!(cluster.poll().totals.alive, 3);
    assert_eq!(cluster.asked.iter().filter(|asked| *asked == "b BATCHES").count(), 1);
}

#[test]
fn a_lost_worker_stays_until_it_is_back_or_replaced() {
    let loss = (60, "WORKER_LOST", "w", "ana: no message for 10.0 s");
    let cluster =
        &mut MockCluster::of(json!({"b": {"HISTORY": history("b", &[(90, "WORKER_JOINED", "w", "ana"), loss])}}));
    let state = cluster.poll();
    assert_eq!((state.workers["w"].status.as_str(), state.workers["w"].home.as_str()), (LOST, "b"));
    assert_eq!(state.totals.workers, 0);
    assert_eq!(cluster.alerts(), ["Worker ana is lost | history --status WORKER_LOST"]);
    for (age, id) in [(30, "w"), (65, "restarted")] {
        let joined = history("a", &[(age, "WORKER_JOINED", id, "ana")]);
        let cluster = &mut MockCluster::of(json!({"a": {"HISTORY": joined}, "b": {"HISTORY": history("b", &[loss])}}));
        assert!(cluster.poll().workers.is_empty(), "{id}");
    }
}

#[test]
fn an_event_from_several_masters_is_shown_once_and_without_ids() {
    let owner = [
        (90, "LEADER", "", "a leads at term 2; 3 of 3 vote, 1 spare"),
        (80, "WORKER_LENT", "w", "ana goes to b on loan 6afa-7, epoch 0.7, lease 5.0 s, agreed"),
        (78, "WORKER_RETURNED", "w", "ana: loan 6afa-7 to b: the worker returned, after 2.0 s"),
        (76, "WORKER_LENT", "w", "ana goes to b on loan 6afa-8, epoch 0.8, lease 5.0 s, agreed"),
        (40, "WORKER_LENT", "w", "free slots of ana are lent to b on loan slots-1"),
        (30, "WORKER_RETURNED", "w", "the slots of ana are back from b: loan slots-1, after 2.0 s; jobs done: 1"),
        (10, "PEER_TIMEOUT", "", "c: no answer for 10.0 s"),
    ];
    let borrower = [
        (90, "LEADER", "", "a at h:1 leads at term 2; 3 of 3 vote, 1 spare"),
        (92, "GROUP_JOINED", "", "group 1f `g` has admitted this node as member 2"),
        (91, "LEADER", "", "member 1 leads at term 2; the ledger has not arrived yet"),
        (81, "LOAN_REFUSED", "", "c refuses"),
        (79, "WORKER_BORROWED", "w", "ana of a works here on loan 6afa-7, epoch 0.7, lease 5.0 s; 1 borrowed in total"),
        (
            78,
            "WORKER_RETURNED",
            "w",
            "ana of a, loan 6afa-7: the worker returned to its own master, after 1.0 s and 0 jobs here",
        ),
        (75, "WORKER_BORROWED", "w", "ana of a works here on loan 6afa-8, epoch 0.8, lease 5.0 s; 1 borrowed in total"),
        (40, "WORKER_BORROWED", "w", "free slots of ana are borrowed from a on loan slots-9"),
        (31, "WORKER_RETURNED", "w", "the slots of ana are given back to a: loan slots-9, after 2.0 s; jobs done: 1"),
        (9, "PEER_TIMEOUT", "", "c: no answer for 10.1 s"),
    ];
    let mut answers = json!({"a": {"HISTORY": history("a", &owner)}, "b": {"HISTORY": history("b", &borrower)}});
    let fact = |age: u64, key: &str, value: Value| json!({"OF": (5000 - age).to_string(), key: value});
    let mut facts = vec![fact(90, "NAME", json!("a")), fact(10, "NAME", json!("c"))];
    facts.extend([80, 78, 76, 40, 30].map(|age| fact(age, "BORROWER", json!("b"))));
    answers["a"]["HISTORY"]["FACTS"] = json!(facts);
    let mut facts = vec![fact(90, "NAME", json!("a")), fact(9, "NAME", json!("c"))];
    facts.extend([92, 91].map(|age| fact(age, "PRELIMINARY", json!(true))));
    answers["b"]["HISTORY"]["FACTS"] = json!(facts);
    let expected = [
        "a leads the group",
        "ana is lent to b",
        "ana is back from b",
        "ana is lent to b",
        "ana helps b",
        "ana no longer helps b",
        "c does not answer",
    ];
    assert_eq!(MockCluster::of(answers).visible_events(), expected);
}

#[test]
fn draining_and_resuming_leave_events() {
    let mark = value("mutirao.drain:w", NOW - 30, json!({"ID": "w", "NAME": "ana"}));
    let cluster = &mut MockCluster::of(json!({"a": {"VALUES": [mark]}}));
    assert_eq!(cluster.poll().events.values().map(|event| event.time).collect::<Vec<_>>(), [NOW - 30]);
    assert_eq!(cluster.visible_events(), ["ana is drained"]);
    cluster.answers["a"]["VALUES"] = json!([]);
    assert_eq!(cluster.visible_events(), ["ana is drained", "ana is no longer drained"]);
}

#[test]
fn a_member_of_a_lab_is_absent_if_no_living_master_has_its_worker() {
    let worker = json!({"WORKER_UUID": "far", "NAME": "renamed", "STATUS": "IDLE", "NATIVE": true, "SLOTS": 1,
        "RUNNING": 0, "DONE": 0, "FAILED": 0, "SERVICES": [], "LAST_SEEN_MS": 0});
    let mut cluster = MockCluster::of(json!({"b": {"WORKERS": [worker]}}));
    let member = |name: &str, version: &str, ago: u64| LabMember {
        name: name.into(),
        worker: name.into(),
        version: version.into(),
        seen: Some(NOW - ago),
        ..LabMember::default()
    };
    let members = vec![
        member("crashed", "1", 2),
        member("far", "1", 900),
        member("off", "1", 900),
        member("old", "", 2),
        LabMember { role: LabRole::Client, ..member("ana", "1", 900) },
        LabMember { has_ended: true, ..member("revoked", "0", 900) },
    ];
    cluster.collector.presence = LabPresence { now: 0, version: "1".into(), members };
    assert_eq!(
        cluster.alerts(),
        [
            "In this lab, crashed and off are absent | doctor",
            "In this lab, old has version 0.3.0 or older, and this master has 1 | doctor"
        ]
    );
    let ClusterState { workers, totals, .. } = cluster.poll();
    assert_eq!((workers["off"].status.as_str(), workers["off"].seen, totals.workers), (ABSENT, Some(NOW - 900), 1));
    cluster.dead.push("b");
    assert!(cluster.alerts().contains(&"In this lab, crashed, far and off are absent | doctor".to_owned()));
}
