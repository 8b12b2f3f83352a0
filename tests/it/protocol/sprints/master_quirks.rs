//! Other teams' masters with quirks that the course's documents do not mention. Our node works with them without extra
//! options.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::{Value, json};

use super::masters::{FakeTaskQueue, is_alive, is_heartbeat, is_status, official, start_worker};
use super::wait_log;
use crate::support::fake_peer::{FakePeer, PeerConn};
use crate::support::farm::TestMaster;
use crate::support::ports::free_port;
use crate::support::student::StudentConn;
use crate::support::{wait_until, watch};

fn alive_answer() -> Value {
    json!({"SERVER_UUID": "MASTER_1", "TASK": "HEARTBEAT", "RESPONSE": "ALIVE"})
}

/// Answers each ALIVE with a task, and never acknowledges results.
fn never_acks(conn: &mut PeerConn, line: Value) {
    if is_alive(&line) {
        conn.send_json(&json!({"TASK": "QUERY", "USER": "1"}));
    }
}

#[test]
fn the_option_work_sets_the_time_of_a_query() {
    let master = FakePeer::master("MASTER_1", never_acks);
    let started = Instant::now();
    let _worker = start_worker(&[&master], &["--work", "1s"]);
    master.wait_count("STATUS OK", 1, |line| line["STATUS"] == "OK");
    assert!(started.elapsed() >= Duration::from_secs(1));
}

/// The exact waiting time is checked on virtual time, in the tests of the worker's state machine.
#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_worker_that_is_stopped_while_an_ack_is_owed_does_not_wait_for_a_long_grace() {
    let master = FakePeer::master("MASTER_1", never_acks);
    let mut worker = start_worker(&[&master], &["--grace", "1h"]);
    master.wait_count("STATUS", 1, is_status);
    worker.signal(Signal::TERM);
    assert!(worker.wait().0.success(), "{}", worker.stderr.text());
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn a_master_that_only_pushes_keeps_its_worker_on_one_connection() {
    let tasks = FakeTaskQueue::of([json!("1")]);
    let pushed = tasks.clone();
    let master = FakePeer::start(free_port(), "MASTER_1", false, move |conn| {
        // Heartbeats use separate connections, which this master closes.
        let Some(first) = conn.receive_any().filter(is_alive) else { return };
        assert_eq!(first["WORKER"], "ALIVE");
        conn.send_json(&json!({"TASK": "QUERY", "USER": "0"}));
        loop {
            match conn.receive_within(Duration::from_millis(50)) {
                crate::support::student::StudentRead::Closed => return,
                _ => {
                    let next = pushed.next();
                    if next["TASK"] == "QUERY" && next["USER"] == "later" {
                        conn.send_json(&next);
                    }
                }
            }
        }
    });
    let worker = start_worker(&[&master], &["--timeout", "1"]);
    master.wait_count("STATUS", 1, is_status);
    // By then, the five-second timeouts for the ACK and for the answer to the next ALIVE would both have expired.
    master.wait_count("ALIVE", 2, is_alive);
    watch(Duration::from_secs(6), || assert!(!worker.stderr.text().contains("FALLBACK"), "{}", worker.stderr.text()));
    tasks.push(json!("later"));
    master.wait_count("STATUS", 2, is_status);
    let connections: Vec<usize> = master
        .recorded()
        .iter()
        .filter(|recorded| !is_heartbeat(&recorded.line))
        .map(|recorded| recorded.connection)
        .collect();
    assert!(connections.iter().all(|one| *one == connections[0]), "{connections:?}: {}", worker.stderr.text());
    assert!(!worker.stderr.text().contains("FALLBACK"), "{}", worker.stderr.text());
}

#[test]
fn a_lent_worker_starts_without_an_answer_to_its_registration() {
    let guest = FakePeer::master("Master_A", |conn, line| {
        if is_alive(&line) {
            conn.send_json(&json!({"TASK": "QUERY", "USER": "1"}));
        } else if is_status(&line) {
            conn.send_json(&json!({"STATUS": "ACK"}));
        }
    });
    let target = guest.address();
    let home = FakePeer::master("Master_B", move |conn, line| {
        if is_alive(&line) {
            let payload = json!({"new_master_address": target});
            conn.send_json(&json!({"type": "command_redirect", "request_id": "r", "payload": payload}));
        }
    });
    let _worker = start_worker(&[&home], &[]);
    guest.wait_count("STATUS", 1, is_status);
    assert_eq!(guest.lines()[0]["type"], "register_temporary_worker");
}

/// Sends a task right after each heartbeat answer, and waits for its STATUS on the same connection.
fn gives_after_heartbeats(conn: &mut PeerConn, most: usize, given: &FakeTaskQueue) {
    while let Some(line) = conn.receive_any() {
        if is_heartbeat(&line) {
            conn.send_json(&alive_answer());
            if let Some(user) = given.next().get("USER") {
                conn.send_json(&json!({"TASK": "QUERY", "USER": user, "TASK_ID": "T"}));
                let status = conn.receive_any();
                assert!(status.as_ref().is_none_or(is_status), "of {most}, after a task: {status:?}");
                conn.send_json(&json!({"STATUS": "ACK"}));
            }
        } else if is_alive(&line) {
            conn.send_json(&json!({"TASK": "NO_TASK"}));
        }
    }
}

#[test]
fn tasks_behind_heartbeats_are_done_by_a_worker_which_says_so_on_the_same_connection() {
    let tasks = FakeTaskQueue::of((0..3).map(|user| json!(format!("user-{user}"))));
    let given = tasks.clone();
    let master = FakePeer::start(free_port(), "MASTER_1", true, move |conn| gives_after_heartbeats(conn, 3, &given));
    let _worker = start_worker(&[&master], &[]);
    master.wait_count("STATUS OK", 3, |line| is_status(line) && line["STATUS"] == "OK");
    let beats = master.count(is_heartbeat);
    master.wait_count("HEARTBEAT", beats + 3, is_heartbeat);
    assert_eq!(master.count(is_status), 3, "{:#?}", master.lines());
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_neighbour_that_gives_tasks_behind_heartbeats_gets_the_result_from_a_master_and_stays_alive() {
    let neighbour = FakePeer::start(free_port(), "MASTER_1", true, |conn| {
        while let Some(line) = conn.receive_any() {
            if is_heartbeat(&line) {
                conn.send_json(&alive_answer());
                conn.send_json(&json!({"TASK": "QUERY", "USER": "1"}));
            }
        }
    });
    let master = TestMaster::start(&["--interval", "0.2", "--timeout", "1", "--peer", &neighbour.address()]);
    wait_log(&master.node.process, &["answers heartbeats with tasks"]);
    neighbour.wait_count("STATUS OK", 1, |line| line["STATUS"] == "OK");
    let beats = neighbour.count(is_heartbeat);
    // Watch for several intervals, and for longer than the timeout.
    watch(Duration::from_secs(3), || {
        assert_eq!(master.node.status_of(&neighbour.address()).as_deref(), Some("ALIVE"));
    });
    assert_eq!(neighbour.count(is_heartbeat), beats);
    let address = neighbour.address();
    drop(neighbour);
    master.node.wait_status(&address, "TIMEOUT");
}

#[test]
fn a_worker_says_where_it_listens_in_heartbeats_and_in_alive_and_can_be_called_there() {
    let guest = FakePeer::master("Master_A", |conn, line| {
        if is_alive(&line) {
            conn.send_json(&json!({"TASK": "NO_TASK"}));
        }
    });
    let none = FakeTaskQueue::default();
    let master = FakePeer::start(free_port(), "MASTER_1", true, move |conn| {
        if let Some(line) = conn.receive() {
            conn.send_json(&official(&none, &line));
        }
    });
    let worker = start_worker(&[&master], &[]);
    master.wait_count("HEARTBEAT", 3, is_heartbeat);
    master.wait_count("ALIVE", 2, is_alive);
    let recorded = master.recorded();
    let alive = recorded.iter().map(|recorded| &recorded.line).find(|line| is_alive(line)).expect("it was heard");
    let port = alive["port"].as_u64().and_then(|port| u16::try_from(port).ok()).expect("a port");
    assert_eq!(alive["WORKER_PORT"], port);
    let mut beats = recorded.iter().map(|recorded| &recorded.line).filter(|line| is_heartbeat(line));
    let first = beats.next().expect("it was heard");
    assert!(first["WORKER_UUID"].is_null(), "a master that answers none would take it for a worker: {first}");
    for beat in beats {
        assert_eq!(beat["WORKER_UUID"], alive["WORKER_UUID"], "{beat}");
        assert_eq!((&beat["WORKER_HOST"], &beat["WORKER_PORT"]), (&json!("127.0.0.1"), &json!(port)), "{beat}");
    }
    let order = json!({"TASK": "REDIRECT", "SERVER_REDIRECT": {"ip": "127.0.0.1", "port": guest.port}});
    let answer = StudentConn::connect(port).ask(&order);
    assert_eq!(answer["STATUS"], "ACK", "{answer}");
    guest.wait_count("ALIVE", 1, is_alive);
    wait_until("the log to say where it went", || worker.stderr.text().contains("lent by its master"));
}
