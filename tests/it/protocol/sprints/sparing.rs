//! Masters of other teams with habits that the course's documents do not tell of: our node needs no hint to get on with
//! them.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::{Value, json};

use super::masters::{Queue, is_alive, is_beat, is_status, official, start_worker};
use super::wait_log;
use crate::support::fake_peer::{FakePeer, Talk};
use crate::support::farm::Master;
use crate::support::ports::free_port;
use crate::support::student::Student;
use crate::support::{wait_until, watch};

fn alive_answer() -> Value {
    json!({"SERVER_UUID": "MASTER_1", "TASK": "HEARTBEAT", "RESPONSE": "ALIVE"})
}

/// Gives one task after ALIVE, and never says ACK.
fn owes_ack(talk: &mut Talk, line: Value) {
    if is_alive(&line) {
        talk.say(&json!({"TASK": "QUERY", "USER": "1"}));
    }
}

#[test]
fn the_option_work_sets_the_time_of_a_query() {
    let master = FakePeer::master("MASTER_1", owes_ack);
    let begun = Instant::now();
    let _worker = start_worker(&[&master], &["--work", "1s"]);
    master.wait_count("STATUS OK", 1, |line| line["STATUS"] == "OK");
    assert!(begun.elapsed() >= Duration::from_secs(1));
}

/// The tests of the worker's state machine check on virtual time how long it waits.
#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_worker_that_is_stopped_while_an_ack_is_owed_does_not_wait_for_a_long_grace() {
    let master = FakePeer::master("MASTER_1", owes_ack);
    let mut worker = start_worker(&[&master], &["--grace", "1h"]);
    master.wait_count("STATUS", 1, is_status);
    worker.signal(Signal::TERM);
    assert!(worker.wait().0.success(), "{}", worker.stderr.text());
}

#[test]
#[ignore = "slow: takes 10 s or more"]
fn a_master_that_only_pushes_keeps_its_worker_on_one_connection() {
    let tasks = Queue::of([json!("1")]);
    let pushed = tasks.clone();
    let master = FakePeer::start(free_port(), "MASTER_1", false, move |talk| {
        // Heartbeats have connections of their own, which it closes.
        let Some(first) = talk.hear_all().filter(is_alive) else { return };
        assert_eq!(first["WORKER"], "ALIVE");
        talk.say(&json!({"TASK": "QUERY", "USER": "0"}));
        loop {
            match talk.hear_within(Duration::from_millis(50)) {
                crate::support::student::Heard::Closed => return,
                _ => {
                    let next = pushed.next();
                    if next["TASK"] == "QUERY" && next["USER"] == "later" {
                        talk.say(&next);
                    }
                }
            }
        }
    });
    let worker = start_worker(&[&master], &["--timeout", "1"]);
    master.wait_count("STATUS", 1, is_status);
    // The ACK and the answer to the next ALIVE would each have had five seconds.
    master.wait_count("ALIVE", 2, is_alive);
    watch(Duration::from_secs(6), || assert!(!worker.stderr.text().contains("FALLBACK"), "{}", worker.stderr.text()));
    tasks.push(json!("later"));
    master.wait_count("STATUS", 2, is_status);
    let connections: Vec<usize> =
        master.noted().iter().filter(|noted| !is_beat(&noted.line)).map(|noted| noted.connection).collect();
    assert!(connections.iter().all(|one| *one == connections[0]), "{connections:?}: {}", worker.stderr.text());
    assert!(!worker.stderr.text().contains("FALLBACK"), "{}", worker.stderr.text());
}

#[test]
fn a_lent_worker_starts_without_an_answer_to_its_registration() {
    let guest = FakePeer::master("Master_A", |talk, line| {
        if is_alive(&line) {
            talk.say(&json!({"TASK": "QUERY", "USER": "1"}));
        } else if is_status(&line) {
            talk.say(&json!({"STATUS": "ACK"}));
        }
    });
    let target = guest.address();
    let home = FakePeer::master("Master_B", move |talk, line| {
        if is_alive(&line) {
            let payload = json!({"new_master_address": target});
            talk.say(&json!({"type": "command_redirect", "request_id": "r", "payload": payload}));
        }
    });
    let _worker = start_worker(&[&home], &[]);
    guest.wait_count("STATUS", 1, is_status);
    assert_eq!(guest.lines()[0]["type"], "register_temporary_worker");
}

/// Gives a task behind each answer to a heartbeat, and waits for its STATUS on the same connection.
fn gives_after_heartbeats(talk: &mut Talk, most: usize, given: &Queue) {
    while let Some(line) = talk.hear_all() {
        if is_beat(&line) {
            talk.say(&alive_answer());
            if let Some(user) = given.next().get("USER") {
                talk.say(&json!({"TASK": "QUERY", "USER": user, "TASK_ID": "T"}));
                let status = talk.hear_all();
                assert!(status.as_ref().is_none_or(is_status), "of {most}, after a task: {status:?}");
                talk.say(&json!({"STATUS": "ACK"}));
            }
        } else if is_alive(&line) {
            talk.say(&json!({"TASK": "NO_TASK"}));
        }
    }
}

#[test]
fn tasks_behind_heartbeats_are_done_by_a_worker_which_says_so_on_the_same_connection() {
    let tasks = Queue::of((0..3).map(|user| json!(format!("user-{user}"))));
    let given = tasks.clone();
    let master = FakePeer::start(free_port(), "MASTER_1", true, move |talk| gives_after_heartbeats(talk, 3, &given));
    let _worker = start_worker(&[&master], &[]);
    master.wait_count("STATUS OK", 3, |line| is_status(line) && line["STATUS"] == "OK");
    let beats = master.count(is_beat);
    master.wait_count("HEARTBEAT", beats + 3, is_beat);
    assert_eq!(master.count(is_status), 3, "{:#?}", master.lines());
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_neighbour_that_gives_tasks_behind_heartbeats_gets_the_result_from_a_master_and_stays_alive() {
    let neighbour = FakePeer::start(free_port(), "MASTER_1", true, |talk| {
        while let Some(line) = talk.hear_all() {
            if is_beat(&line) {
                talk.say(&alive_answer());
                talk.say(&json!({"TASK": "QUERY", "USER": "1"}));
            }
        }
    });
    let master = Master::start(&["--interval", "0.2", "--timeout", "1", "--peer", &neighbour.address()]);
    wait_log(&master.node.process, &["answers heartbeats with tasks"]);
    neighbour.wait_count("STATUS OK", 1, |line| line["STATUS"] == "OK");
    let beats = neighbour.count(is_beat);
    // Several intervals, and longer than the timeout.
    watch(Duration::from_secs(3), || {
        assert_eq!(master.node.status_of(&neighbour.address()).as_deref(), Some("ALIVE"));
    });
    assert_eq!(neighbour.count(is_beat), beats);
    let address = neighbour.address();
    drop(neighbour);
    master.node.wait_status(&address, "TIMEOUT");
}

#[test]
fn a_worker_says_where_it_listens_in_heartbeats_and_in_alive_and_can_be_called_there() {
    let guest = FakePeer::master("Master_A", |talk, line| {
        if is_alive(&line) {
            talk.say(&json!({"TASK": "NO_TASK"}));
        }
    });
    let none = Queue::default();
    let master = FakePeer::start(free_port(), "MASTER_1", true, move |talk| {
        if let Some(line) = talk.hear() {
            talk.say(&official(&none, &line));
        }
    });
    let worker = start_worker(&[&master], &[]);
    master.wait_count("HEARTBEAT", 3, is_beat);
    master.wait_count("ALIVE", 2, is_alive);
    let noted = master.noted();
    let alive = noted.iter().map(|noted| &noted.line).find(|line| is_alive(line)).expect("it was heard");
    let port = alive["port"].as_u64().and_then(|port| u16::try_from(port).ok()).expect("a port");
    assert_eq!(alive["WORKER_PORT"], port);
    let mut beats = noted.iter().map(|noted| &noted.line).filter(|line| is_beat(line));
    let first = beats.next().expect("it was heard");
    assert!(first["WORKER_UUID"].is_null(), "a master that answers none would take it for a worker: {first}");
    for beat in beats {
        assert_eq!(beat["WORKER_UUID"], alive["WORKER_UUID"], "{beat}");
        assert_eq!((&beat["WORKER_HOST"], &beat["WORKER_PORT"]), (&json!("127.0.0.1"), &json!(port)), "{beat}");
    }
    let order = json!({"TASK": "REDIRECT", "SERVER_REDIRECT": {"ip": "127.0.0.1", "port": guest.port}});
    let answer = Student::connect(port).ask(&order);
    assert_eq!(answer["STATUS"], "ACK", "{answer}");
    guest.wait_count("ALIVE", 1, is_alive);
    wait_until("the log to say where it went", || worker.stderr.text().contains("its master lends it"));
}
