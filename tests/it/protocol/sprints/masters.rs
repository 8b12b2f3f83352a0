//! Tests our worker against various styles of third-party master.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::discovery::{DiscoveryResponder, reply, start_worker as start_discovering};
use super::wait_log;
use crate::support::fake_peer::{FakePeer, PeerConn};
use crate::support::farm::worker_command;
use crate::support::ports::free_port;
use crate::support::process::TestProcess;
use crate::support::student::StudentRead;
use crate::support::wait::sleep;
use crate::support::{DEADLINE, wait_until, watch};

/// The task queue of a fake master.
#[derive(Clone, Default)]
pub(super) struct FakeTaskQueue(Arc<Mutex<VecDeque<Value>>>);

impl FakeTaskQueue {
    pub(super) fn of(users: impl IntoIterator<Item = Value>) -> FakeTaskQueue {
        FakeTaskQueue(Arc::new(Mutex::new(users.into_iter().collect())))
    }

    pub(super) fn push(&self, user: Value) {
        self.0.lock().expect("no holder of this lock panics").push_back(user);
    }

    fn pop(&self) -> Option<Value> {
        self.0.lock().expect("no holder of this lock panics").pop_front()
    }

    /// The next task as QUERY, or NO_TASK if the queue is empty.
    pub(super) fn next(&self) -> Value {
        self.pop().map_or_else(|| json!({"TASK": "NO_TASK"}), |user| json!({"TASK": "QUERY", "USER": user}))
    }
}

/// A queue with tasks for ten users.
fn ten_tasks() -> FakeTaskQueue {
    FakeTaskQueue::of((0..10).map(|user| Value::from(format!("user-{user}"))))
}

pub(super) fn is_alive(line: &Value) -> bool {
    line["WORKER"] == "ALIVE" && line["WORKER_UUID"].is_string()
}

pub(super) fn is_status(line: &Value) -> bool {
    (line["STATUS"] == "OK" || line["STATUS"] == "NOK") && line["TASK"] == "QUERY" && line["WORKER_UUID"].is_string()
}

fn is_ok(line: &Value) -> bool {
    is_status(line) && line["STATUS"] == "OK"
}

fn is_request(line: &Value) -> bool {
    line["TASK"] == "REQUEST" && line["WORKER_UUID"].is_string()
}

pub(super) fn is_heartbeat(line: &Value) -> bool {
    line["TASK"] == "HEARTBEAT"
}

fn keys(line: &Value) -> Vec<&str> {
    line.as_object().expect("an object").keys().map(String::as_str).collect()
}

fn ack() -> Value {
    json!({"STATUS": "ACK"})
}

/// Answers a line as the course's document specifies for a master: with QUERY, NO_TASK or ACK.
pub(super) fn official(queue: &FakeTaskQueue, line: &Value) -> Value {
    if is_alive(line) {
        queue.next()
    } else if is_status(line) {
        json!({"STATUS": "ACK", "WORKER_UUID": line["WORKER_UUID"]})
    } else if line["TYPE"] == "ELECTION_ACK" {
        json!({"TYPE": "ELECTION_ACK", "STATUS": "ACCEPTED", "MASTER_NAME": line["SELECTED_MASTER"]})
    } else {
        panic!("a master of the classroom does not know {line}")
    }
}

/// Serves a persistent connection.
fn serve_persistent(queue: &FakeTaskQueue, conn: &mut PeerConn) {
    while let Some(line) = conn.receive() {
        conn.send_json(&official(queue, &line));
    }
}

pub(super) fn start_worker(masters: &[&FakePeer], options: &[&str]) -> TestProcess {
    let addresses: Vec<String> = masters.iter().map(|master| master.address()).collect();
    let mut all = options.to_vec();
    for address in &addresses[1..] {
        all.extend(["--master", address]);
    }
    TestProcess::spawn(&mut worker_command(&addresses[0], "w", &[&["--interval", "0.2"], &all[..]].concat()))
}

/// Asserts that the worker has reported exactly `tasks` results, all of them OK.
fn assert_done_once(master: &FakePeer, tasks: usize) {
    watch(Duration::from_millis(400), || assert_eq!(master.count(is_status), tasks, "{:#?}", master.lines()));
    assert_eq!(master.count(is_ok), tasks, "{:#?}", master.lines());
}

#[test]
fn an_official_master_that_is_asked_on_a_kept_connection() {
    let queue = ten_tasks();
    let serves = queue.clone();
    let master = FakePeer::start(free_port(), "MASTER_1", true, move |conn| serve_persistent(&serves, conn));
    let worker = start_worker(&[&master], &[]);
    master.wait_count("STATUS OK", 10, is_ok);
    assert_done_once(&master, 10);
    // The worker keeps asking, and uses only the official keys once it has recognised the master's dialect.
    let before = master.count(is_alive);
    master.wait_count("ALIVE", before + 3, is_alive);
    let lines = master.lines();
    // Some masters reach their workers only by connecting to them.
    let official = ["WORKER", "WORKER_HOST", "WORKER_PORT", "WORKER_UUID", "port"];
    assert_eq!(keys(lines.last().expect("some")), official);
    let reports: Vec<&Value> = lines.iter().filter(|line| is_status(line)).collect();
    for report in &reports {
        assert_eq!(keys(report), ["SALDO", "STATUS", "TASK", "WORKER_UUID"], "and the balance, as some workers say it");
    }
    assert_eq!(
        lines.iter().filter(|line| is_alive(line)).count() + reports.len(),
        lines.len(),
        "and says nothing else"
    );
    // The worker must not reconnect as long as the master keeps the connection open.
    let mut connections: Vec<usize> = master
        .recorded()
        .iter()
        .filter(|recorded| !is_heartbeat(&recorded.line))
        .map(|recorded| recorded.connection)
        .collect();
    connections.dedup();
    assert_eq!(connections.len(), 1);
    queue.push(json!("late"));
    master.wait_count("STATUS OK", 11, is_ok);
    wait_log(&worker, &["works for", &master.address()]);
}

#[test]
fn a_master_that_closes_after_each_answer() {
    let queue = ten_tasks();
    let serves = queue.clone();
    let master = FakePeer::start(free_port(), "MASTER_1", true, move |conn| {
        if let Some(line) = conn.receive() {
            conn.send_json(&official(&serves, &line));
        }
    });
    let worker = start_worker(&[&master], &[]);
    master.wait_count("STATUS OK", 10, is_ok);
    assert_done_once(&master, 10);
    let before = master.count(is_alive);
    master.wait_count("ALIVE", before + 3, is_alive);
    // The master is not flooded: an idle worker asks once per interval.
    let started = Instant::now();
    master.wait_count("ALIVE", master.count(is_alive) + 8, is_alive);
    assert!(started.elapsed() >= Duration::from_secs(1), "eight ALIVE in {:?}", started.elapsed());
    queue.push(json!("late"));
    master.wait_count("STATUS OK", 11, is_ok);
    let log = worker.stderr.text();
    assert!(!log.contains("FALLBACK") && !log.contains("WARN"), "a close after an answer is no failure: {log}");
}

#[test]
fn a_master_that_pushes_and_says_neither_ack_nor_no_task() {
    let queue = ten_tasks();
    let serves = queue.clone();
    let master = FakePeer::start(free_port(), "SERVER_1", true, move |conn| {
        let Some(first) = conn.receive() else { return };
        assert!(is_alive(&first), "{first}");
        loop {
            match serves.pop() {
                Some(user) => conn.send_json(&json!({"TASK": "QUERY", "USER": user})),
                // When idle, the master sends an occasional KEEPALIVE, as in the recording.
                None => conn.send_json(&json!({"TASK": "KEEPALIVE"})),
            }
            match conn.receive_within(DEADLINE) {
                StudentRead::Line(line) if is_ok(&line) || line["STATUS"] == "PONG" => {}
                StudentRead::Line(line) if is_alive(&line) => {}
                StudentRead::Closed => return,
                other => panic!("{other:?}"),
            }
            sleep(Duration::from_millis(50));
        }
    });
    let worker = start_worker(&[&master], &[]);
    master.wait_count("STATUS OK", 10, is_ok);
    assert_done_once(&master, 10);
    master.wait_count("PONG", 3, |line| line["STATUS"] == "PONG" && line["WORKER_UUID"].is_string());
    queue.push(json!("late"));
    master.wait_count("STATUS OK", 11, is_ok);
    assert!(!worker.stderr.text().contains("FALLBACK"), "{}", worker.stderr.text());
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_master_that_pushes_after_a_long_silence() {
    let master = FakePeer::start(free_port(), "SERVER_1", true, move |conn| {
        let Some(first) = conn.receive() else { return };
        assert!(is_alive(&first), "{first}");
        // Stay silent for longer than the worker's answer timeout.
        let received = conn.receive_within(Duration::from_secs(7));
        assert_eq!(received, StudentRead::TimedOut, "it waits for what is pushed");
        conn.send_json(&json!({"TASK": "QUERY", "USER": "1"}));
        while conn.receive().is_some() {}
    });
    let worker = start_worker(&[&master], &[]);
    master.wait_count("STATUS OK", 1, is_ok);
    assert_eq!(master.count(is_alive), 1);
    assert!(!worker.stderr.text().contains("FALLBACK"), "{}", worker.stderr.text());
}

#[test]
fn a_master_that_acknowledges_alive_and_wants_a_request() {
    let queue = ten_tasks();
    let serves = queue.clone();
    let master = FakePeer::master("MASTER_1", move |conn, line| {
        let answer = match &line {
            line if is_alive(line) || is_status(line) => ack(),
            line if is_request(line) => serves.next(),
            other => panic!("{other}"),
        };
        conn.send_json(&answer);
    });
    let _worker = start_worker(&[&master], &[]);
    master.wait_count("STATUS OK", 10, is_ok);
    assert_done_once(&master, 10);
    let lines = master.lines();
    for pair in lines.windows(2).filter(|pair| is_alive(&pair[0])) {
        assert!(is_request(&pair[1]), "after the ACK of ALIVE it asks: {pair:?}");
        assert_eq!(keys(&pair[1]), ["TASK", "WORKER_UUID"]);
    }
    queue.push(json!("late"));
    master.wait_count("STATUS OK", 11, is_ok);
}

#[test]
fn a_master_that_wants_a_request_and_takes_one_message_per_connection() {
    let queue = FakeTaskQueue::of([json!("1"), json!("2")]);
    let serves = queue.clone();
    let master = FakePeer::start(free_port(), "MASTER_1", true, move |conn| {
        let Some(line) = conn.receive() else { return };
        let answer = if is_request(&line) { serves.next() } else { ack() };
        conn.send_json(&answer);
    });
    let _worker = start_worker(&[&master], &[]);
    master.wait_count("STATUS OK", 2, is_ok);
    assert_done_once(&master, 2);
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn a_master_that_never_acknowledges_a_status() {
    for closes in [false, true] {
        let queue = FakeTaskQueue::of([json!("1"), json!("2")]);
        let serves = queue.clone();
        let master = FakePeer::start(free_port(), "MASTER_1", true, move |conn| {
            while let Some(line) = conn.receive() {
                if is_alive(&line) {
                    let answer = serves.next();
                    conn.send_json(&answer);
                } else if closes {
                    return;
                }
            }
        });
        let worker = start_worker(&[&master], &[]);
        master.wait_count("STATUS OK", 2, is_ok);
        let before = master.count(is_alive);
        master.wait_count("ALIVE", before + 2, is_alive);
        assert_done_once(&master, 2);
        assert!(!worker.stderr.text().contains("FALLBACK"), "{}", worker.stderr.text());
    }
}

#[test]
fn a_master_in_lower_case_that_reads_nothing_else() {
    let queue = ten_tasks();
    let serves = queue.clone();
    let master = FakePeer::master("master_1", move |conn, line| {
        assert!(line["worker_uuid"].is_string(), "{line}");
        let answer = match (line["worker"].as_str(), line["status"].as_str()) {
            (Some("alive"), _) => {
                serves.pop().map_or(json!({"task": "no_task"}), |user| json!({"task": "query", "user": user}))
            }
            (None, Some("ok")) if line["task"] == "query" => json!({"status": "ack"}),
            _ => panic!("{line}"),
        };
        conn.send_json(&answer);
    });
    let _worker = start_worker(&[&master], &[]);
    let is_done = |line: &Value| line["status"] == "ok";
    master.wait_count("status ok", 10, is_done);
    watch(Duration::from_millis(400), || assert_eq!(master.count(is_done), 10));
    let all = ["port", "worker", "worker_host", "worker_port", "worker_uuid"];
    assert_eq!(keys(master.lines().last().expect("some")), all);
}

#[test]
fn a_master_that_reads_known_keys_only_and_answers_what_it_does_not_know_with_nothing() {
    // The master checks keys like a chain of `if message.get(...) ==`: first the task, then the status, and the worker
    // last.
    let queue = ten_tasks();
    let serves = queue.clone();
    let master = FakePeer::master("MASTER_1", move |conn, line| {
        let worker = line.get("WORKER");
        let status = line.get("STATUS");
        if worker == Some(&json!("ALIVE")) {
            let answer = serves.next();
            conn.send_json(&answer);
        } else if status == Some(&json!("OK")) || status == Some(&json!("NOK")) {
            conn.send_json(&ack());
        }
    });
    let _worker = start_worker(&[&master], &[]);
    master.wait_count("STATUS OK", 10, is_ok);
    assert_done_once(&master, 10);
}

#[test]
fn a_master_that_never_sends_a_newline() {
    let queue = FakeTaskQueue::of([json!("1"), json!("2")]);
    let serves = queue.clone();
    let master = FakePeer::master("MASTER_1", move |conn, line| {
        let answer = official(&serves, &line).to_string();
        conn.send(&answer);
    });
    let _worker = start_worker(&[&master], &[]);
    master.wait_count("STATUS OK", 2, is_ok);
    assert_done_once(&master, 2);
}

#[test]
fn users_in_a_list_are_looked_up_and_nonsense_is_nok() {
    let queue = FakeTaskQueue::of([json!(["1", "2"]), json!({"no": "user"}), json!(7)]);
    let serves = queue.clone();
    let master = FakePeer::start(free_port(), "MASTER_1", true, move |conn| serve_persistent(&serves, conn));
    let _worker = start_worker(&[&master], &[]);
    master.wait_count("STATUS", 3, is_status);
    let words: Vec<Value> = master.lines().into_iter().filter(is_status).map(|line| line["STATUS"].clone()).collect();
    assert_eq!(words, ["OK", "NOK", "OK"]);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_master_that_answers_no_heartbeats_is_served_all_the_same() {
    let queue = ten_tasks();
    let serves = queue.clone();
    let master = FakePeer::start(free_port(), "MASTER_1", false, move |conn| serve_persistent(&serves, conn));
    let worker = start_worker(&[&master], &["--timeout", "1"]);
    master.wait_count("HEARTBEAT", 1, is_heartbeat);
    master.wait_count("STATUS OK", 10, is_ok);
    // Wait much longer than the timeout. Unanswered heartbeats alone do not show that such a master is down.
    watch(Duration::from_secs(3), || assert!(!worker.stderr.text().contains("FALLBACK"), "{}", worker.stderr.text()));
    assert!(
        master.count(|line| line["type"] == "get_loan_status") <= 1,
        "its generation is known once it has answered"
    );
    queue.push(json!("late"));
    master.wait_count("STATUS OK", 11, is_ok);
    assert!(!worker.stderr.text().contains("FALLBACK"), "{}", worker.stderr.text());
}

#[test]
fn heartbeats_of_sprint_1_come_every_interval_with_a_sender() {
    let queue = FakeTaskQueue::default();
    let master = FakePeer::start(free_port(), "MASTER_1", true, move |conn| serve_persistent(&queue, conn));
    let _worker = start_worker(&[&master], &[]);
    master.wait_count("HEARTBEAT", 10, is_heartbeat);
    let beats: Vec<Value> = master.recorded().into_iter().map(|recorded| recorded.line).filter(is_heartbeat).collect();
    let last = beats.last().expect("ten");
    let all = ["SERVER_UUID", "TASK", "WORKER_HOST", "WORKER_PORT", "WORKER_UUID"];
    assert_eq!(keys(last), all, "in the form of the answer: {last}");
    let me = master.lines()[0]["WORKER_UUID"].clone();
    assert_eq!(last["SERVER_UUID"], me);
}

#[test]
fn the_second_master_is_served_when_the_first_one_dies() {
    let ones = FakeTaskQueue::of([json!("1")]);
    let twos = FakeTaskQueue::of([json!("2")]);
    let first = ones.clone();
    let second = twos.clone();
    let one = FakePeer::start(free_port(), "MASTER_1", true, move |conn| serve_persistent(&first, conn));
    let two = FakePeer::start(free_port(), "MASTER_2", true, move |conn| serve_persistent(&second, conn));
    let worker = start_worker(&[&one, &two], &["--timeout", "1"]);
    one.wait_count("STATUS OK", 1, is_ok);
    assert!(two.recorded().is_empty(), "one master at a time");
    let address = one.address();
    drop(one);
    two.wait_count("STATUS OK", 1, is_ok);
    wait_log(&worker, &["FALLBACK", &address]);
    wait_until("the log to say whom it works for", || {
        worker.stderr.lines().iter().any(|line| line.contains("works for") && line.contains(&two.address()))
    });
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_master_that_is_silent_is_given_up_for_one_that_answers() {
    let queue = FakeTaskQueue::of([json!("2")]);
    let serves = queue.clone();
    let mute = FakePeer::start(free_port(), "MASTER_1", false, |conn| while conn.receive().is_some() {});
    let two = FakePeer::start(free_port(), "MASTER_2", true, move |conn| serve_persistent(&serves, conn));
    let worker = start_worker(&[&mute, &two], &[]);
    two.wait_count("STATUS OK", 1, is_ok);
    wait_log(&worker, &["FALLBACK", &mute.address(), "5 s"]);
}

/// Returns two consecutive free ports.
fn port_and_next() -> (u16, u16) {
    loop {
        let port = free_port();
        if free_port() == port + 1 {
            return (port, port + 1);
        }
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_master_that_serves_workers_on_the_port_after_its_own_is_served_there_and_found_by_discovery_too() {
    for discovered in [false, true] {
        let queue = ten_tasks();
        let (port, next) = port_and_next();
        let serves = queue.clone();
        // The first port is for masters. Workers have their own port, on which heartbeats are not answered.
        let front = FakePeer::start(port, "MASTER_1", true, |conn| {
            while let Some(line) = conn.receive() {
                assert_eq!(line["TASK"], "HEARTBEAT", "here is nothing for workers");
            }
        });
        let room = FakePeer::start(next, "MASTER_1", false, move |conn| {
            while let Some(line) = conn.receive() {
                if line["TYPE"] != "ELECTION_ACK" {
                    conn.send_json(&official(&serves, &line));
                }
            }
        });
        let udp = free_port();
        let _beacon = discovered.then(|| DiscoveryResponder::start(udp, Some(reply("MASTER_1", next))));
        let worker = if discovered { start_discovering(udp) } else { start_worker(&[&room], &[]) };
        room.wait_count("STATUS OK", 10, is_ok);
        assert!(front.recorded().is_empty(), "{:?}", front.recorded());
        assert!(!worker.stderr.text().contains("FALLBACK"), "{}", worker.stderr.text());
    }
}
