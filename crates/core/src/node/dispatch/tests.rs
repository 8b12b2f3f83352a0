//! Tests that the node passes events to the scheduler. Each job is identified by its `KEY`, which is also its `PARAMS`.

use crate::Input;
use mutirao_state_machine::{Config, Identity, LinkId, Output, QueueConfig};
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
    /// Creates a master with one worker. `has` is the worker's reported resources, or null if it reports none.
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
        let message = decode(line.to_string().as_bytes()).unwrap();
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
fn a_worker_with_a_full_disk_is_avoided_until_it_is_resumed() {
    let mut bench = DispatchBench::with_gpu(1);
    bench.submit("one", json!({"BATCH": "b"}));
    let id = bench.running[0].1.job_id.to_string();
    let detail = format!("{}: x", mutirao_state_machine::refusals::DISK_IS_FULL);
    let full =
        json!({"STATUS": "NOK", "TASK": "JOB", "DETAIL": detail, "CAUSE": "DISK_FULL", "JOB_ID": id, "ATTEMPT": 1});
    assert!(bench.receive(WORKER, &full).is_empty());
    assert!(bench.why("one").contains(&detail));
    assert_eq!(bench.receive(CLIENT, &json!({"TASK": "CONTROL", "ACTION": "RESUME", "WORKER_UUID": "w"})), ["one"]);
}

#[test]
fn the_node_wakes_up_when_a_slot_stops_waiting_for_a_lookup() {
    let mut bench = DispatchBench::with_gpu(1);
    bench.receive(
        CLIENT,
        &json!({"WORKER": "ALIVE", "WORKER_UUID": "v", "SLOTS": 1, "SERVICES": ["x"], "HAS": {"MEMORY": 100}}),
    );
    let cached = [crate::node::InputContent { id: 1, bytes: 1 << 20 }];
    bench.node.scheduler.locality.record_cached(&ServerId::new("w").unwrap(), &cached);
    assert!(bench.submit("one", json!({"FILES": "set"})).is_empty());
    assert_eq!(bench.node.deadline(), Some(Time::from_micros(500_000)));
    bench.node.handle(Input::Tick, Time::from_micros(500_000));
    assert_eq!(bench.node.queue.running(), 1);
}

/// Runs a job on `w` that reports a large output, and submits one that reads it. `v` has been idle for longer, so it
/// would get that job by default. Returns its worker, if the lookup of its inputs takes this many milliseconds.
fn worker_of_the_next_stage(lookup_millis: u64) -> String {
    let mut bench = DispatchBench::with_gpu(1);
    assert_eq!(bench.submit("write", json!({})), ["write"]);
    bench.receive(
        CLIENT,
        &json!({"WORKER": "ALIVE", "WORKER_UUID": "v", "SLOTS": 1, "SERVICES": ["x"], "HAS": {"MEMORY": 100}}),
    );
    let output = vec![crate::node::InputContent { id: 1, bytes: 1 << 20 }];
    bench.node.on_cached(&bench.running[0].1, &output);
    bench.end("write");

    assert!(bench.submit("read", json!({"FILES": "set"})).is_empty());
    let number = bench.node.queue.find(&JobRef::Key("read".to_owned())).unwrap();
    assert_eq!(bench.node.scheduler.locality.take_request(), Some(vec![bench.node.queue.id(number)]));
    let now = Time::from_micros(1000 * lookup_millis);
    bench.node.handle(Input::Tick, now);
    bench.node.on_inputs_found(vec![output], now);
    bench.node.queue.running_attempt(number).unwrap().1.as_str().to_owned()
}

#[test]
fn the_next_stage_runs_on_the_worker_that_has_written_its_input_unless_the_lookup_is_late() {
    assert_eq!([0, 499, 500].map(worker_of_the_next_stage), ["w", "w", "v"]);
}
