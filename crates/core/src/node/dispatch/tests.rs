//! Tests of when jobs with resource requirements start. Each job is identified by its `KEY`, which is also its
//! `PARAMS`.

mod fair_share;
mod locality;
mod memory;

use mutirao_state_machine::{Config, Identity, Input, LinkId, Output, QueueConfig};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Body, Durability, JobRef, ServerId, decode};
use serde_json::{Value, json};

use crate::node::Node;

const CLIENT: LinkId = LinkId(2);
const WORKER: LinkId = LinkId(4);

/// A master with one worker.
struct DispatchBench {
    node: Node,
    running: Vec<(String, Attempt)>,
}

impl DispatchBench {
    /// Creates a master with one worker. `has` is the worker's reported resources, or null for an older worker.
    fn new(slots: u32, has: &Value) -> DispatchBench {
        let queue = QueueConfig {
            durability: Durability::Memory,
            retry_pause: std::time::Duration::ZERO,
            ..QueueConfig::default()
        };
        let identity = Identity { server_id: ServerId::new("master").unwrap(), name: "m".to_owned() };
        let mut node = Node::new(Config { queue, ..Config::default() }, identity, 1, Time::ZERO).unwrap();
        let at = std::net::SocketAddr::from(([127, 0, 0, 1], 9101));
        for link in [CLIENT, WORKER] {
            node.handle(Input::LinkOpened { link, local: at, remote: at }, Time::ZERO);
        }
        let mut bench = DispatchBench { node, running: Vec::new() };
        bench.receive(
            WORKER,
            &json!({"WORKER": "ALIVE", "WORKER_UUID": "w", "SLOTS": slots, "SERVICES": ["x"], "HAS": has}),
        );
        bench
    }

    fn with_gpu(slots: u32) -> DispatchBench {
        DispatchBench::new(slots, &json!({"MEMORY": 100, "NAMED": ["gpu=1"]}))
    }

    /// Delivers a line to the master, and returns the jobs that start as a result.
    fn receive(&mut self, link: LinkId, line: &Value) -> Vec<String> {
        let mut message = decode(line.to_string().as_bytes()).unwrap();
        // Attach the cause code, as the session layer does on a real link.
        if line["CAUSE"] == "OUT_OF_MEMORY" {
            message.body = message.body.with_cause(Cause::OutOfMemory);
        }
        self.node.handle(Input::Message { link, message }, Time::ZERO);
        let before = self.running.len();
        while let Some(output) = self.node.poll_output() {
            if let Output::Send { message, .. } = output
                && let Body::Job(order) = message.body
            {
                self.running.push((order.params.as_str().trim_matches('"').to_owned(), order.attempt.clone()));
            }
        }
        self.running[before..].iter().map(|(name, _)| name.clone()).collect()
    }

    fn submit(&mut self, name: &str, mut fields: Value) -> Vec<String> {
        for (key, value) in [("TASK", "SUBMIT"), ("SERVICE", "x"), ("KEY", name), ("PARAMS", name)] {
            fields[key] = value.into();
        }
        self.receive(CLIENT, &fields)
    }

    fn end(&mut self, name: &str) -> Vec<String> {
        let (_, attempt) = self.running.remove(self.running.iter().position(|(it, _)| it == name).unwrap());
        let id = attempt.job_id.as_str();
        self.receive(WORKER, &json!({"STATUS": "OK", "TASK": "JOB", "WORKER_UUID": "w", "JOB_ID": id, "ATTEMPT": 1}))
    }

    fn why(&mut self, name: &str) -> String {
        let number = self.node.queue.find(&JobRef::Key(name.to_owned())).unwrap();
        self.node.waits().why_queued(number).unwrap().1
    }
}

#[test]
fn a_large_job_gathers_slots_and_only_a_more_urgent_job_overtakes_it() {
    let mut bench = DispatchBench::with_gpu(3);
    assert_eq!(bench.submit("first", json!({})), ["first"]);
    assert!(bench.submit("large", json!({"SLOTS": 3})).is_empty());
    assert!(bench.submit("small", json!({})).is_empty());
    assert_eq!(bench.why("large"), "waits: it needs 3 slots, and room is kept for it on worker w");
    assert!(bench.why("small").contains("kept for a larger job"));
    assert_eq!(bench.submit("urgent", json!({"PRIORITY": 9})), ["urgent"]);
    assert!(bench.end("first").is_empty());
    assert_eq!(bench.end("urgent"), ["large"]);
    assert_eq!(bench.end("large"), ["small"]);
}

#[test]
fn cancelling_a_job_frees_its_resources_and_its_reservation() {
    let mut bench = DispatchBench::with_gpu(3);
    bench.submit("first", json!({"MEMORY": 60}));
    bench.submit("large", json!({"SLOTS": 3}));
    bench.submit("small", json!({}));
    bench.submit("second", json!({"MEMORY": 60}));
    assert_eq!(bench.receive(CLIENT, &json!({"TASK": "CANCEL", "KEY": "large"})), ["small"]);
    assert_eq!(bench.receive(CLIENT, &json!({"TASK": "CANCEL", "KEY": "first"})), ["second"]);
}

#[test]
fn jobs_that_wait_for_a_gpu_or_fit_nowhere_keep_no_slot_idle() {
    let mut bench = DispatchBench::with_gpu(2);
    assert_eq!(bench.submit("one", json!({"NEEDS": ["gpu"]})), ["one"]);
    assert!(bench.submit("two", json!({"NEEDS": ["gpu"]})).is_empty());
    assert!(bench.submit("huge", json!({"SLOTS": 3})).is_empty());
    assert_eq!(bench.submit("plain", json!({})), ["plain"]);
    assert!(bench.why("huge").starts_with("waits: no worker can run it"));
    assert_eq!(bench.end("one"), ["two"]);
}

#[test]
fn a_job_that_is_only_uploading_frees_its_resources_once() {
    let mut bench = DispatchBench::with_gpu(1);
    for name in ["one", "two", "three"] {
        bench.submit(name, json!({"NEEDS": ["gpu"]}));
    }
    let id = bench.running[0].1.job_id.to_string();
    let released = json!({"TASK": "RESULT", "EVENT": "PROGRESS", "JOB_ID": id, "ATTEMPT": 1, "RESULT": {"mutirao.released": true}});
    assert!(bench.receive(CLIENT, &released).is_empty());
    assert_eq!(bench.receive(WORKER, &released), ["two"]);
    assert!(bench.receive(WORKER, &released).is_empty() && bench.end("one").is_empty());
    assert_eq!(bench.end("two"), ["three"]);
}

#[test]
fn an_older_worker_gets_no_job_with_needs() {
    let mut bench = DispatchBench::new(4, &Value::Null);
    assert!(bench.submit("large", json!({"SLOTS": 2})).is_empty());
    assert!(bench.why("large").contains("too old"));
    assert_eq!(bench.submit("plain", json!({})), ["plain"]);
}

#[test]
fn queues_of_large_and_of_small_jobs_share_the_slots() {
    for [older, newer] in [[("large", 4), ("small", 1)], [("small", 1), ("large", 4)]] {
        let mut bench = DispatchBench::with_gpu(4);
        for (queue, slots) in [older, newer] {
            (0..100)
                .for_each(|nth| _ = bench.submit(&format!("{queue}{nth}"), json!({"QUEUE": queue, "SLOTS": slots})));
        }
        let mut started = Vec::new();
        while started.len() < 50 {
            started.extend(bench.end(&bench.running[0].0.clone()));
        }
        let large = started.iter().filter(|name| name.starts_with("large")).count();
        assert!((8..=13).contains(&large), "{started:?}");
    }
}
