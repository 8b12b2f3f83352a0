//! A test for each pitfall in course-protocol.md, "How 2026/1 implementations differ". These pitfalls are tested
//! elsewhere:
//!
//! | pitfall | test |
//! | --- | --- |
//! | the lender's own port number, where several peers are at the requester's host | `core::loans::address`, `a_request_without_an_address_uses_the_known_one` |
//! | redirects that are queued, pushed or sent to the worker's port; registrations and return notices with or without an ACK | `replay` |
//! | one message per connection; pushed tasks; masters and workers in lower case; no newline; TASK REQUEST; keep-alive | `workers`, `masters` |
//! | FIND_MASTER; master names whose alphabetical and numerical orders differ | `discovery` |
//! | an unknown type; a neighbour that never answers | `loans`, `s3_ct09`, `s3_ct07` |
//! | two lines back to back | every test here: `StudentConn` panics if a `recv` returns more than one line |

use std::net::{Ipv4Addr, TcpListener};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};

use super::loans::{BUSY, lender, register, wait_for_move};
use super::{alive, status, submit, wait_log};
use crate::support::fake_peer::{FakePeer, PeerConn};
use crate::support::farm::TestMaster;
use crate::support::ports::free_port;
use crate::support::student::{StudentConn, StudentRead, one_shot, python_json};
use crate::support::wait_until;

/// Builds a `request_help` message with the given payload.
fn help_request(payload: Value) -> Value {
    json!({"type": "request_help", "request_id": "r", "payload": payload})
}

/// A third-party master that answers heartbeats and nothing else.
fn silent(name: &str) -> FakePeer {
    FakePeer::master(name, |_, _| {})
}

#[test]
fn the_requesters_address_is_recognised_in_every_format() {
    let output: [Value; 6] = [
        json!({"master_id": "A", "workers_needed": 1, "master_address": "127.0.0.1:9999"}),
        json!({"master_id": "A", "workers_needed": 1, "master_host": "127.0.0.1", "master_port": 9999}),
        json!({"master_id": "A", "workers_needed": 1, "host": "127.0.0.1", "port": 9999}),
        json!({"master_id": "A", "workers_needed": 1, "target_host": "127.0.0.1", "target_port": "9999"}),
        json!({"master_id": "A", "workers_needed": 1, "reply_address": "127.0.0.1:9999"}),
        // Only a port is given, so the host is taken from the connection.
        json!({"master_id": "A", "workers_needed": 1, "master_port": 9999}),
    ];
    for payload in output {
        let master = lender(&["B1"], &[]);
        let answer = one_shot(master.node.port, &help_request(payload.clone()));
        assert_eq!(answer["type"], "response_accepted", "{payload}: {answer}");
        let order = wait_for_move(&master, &alive("B1"));
        assert_eq!(order["payload"]["new_master_address"], "127.0.0.1:9999", "{payload}");
        assert!(
            order["request_id"].as_str().is_some_and(|request_id| !request_id.is_empty()),
            "official, and some insist: {order}"
        );
    }
}

#[test]
fn a_requester_that_says_no_address_is_looked_up_by_its_master_id() {
    let peer = silent("Master_A");
    let peer_option = format!("{},dialect=2026-1", peer.address());
    let master = lender(&["B1"], &["--peer", &peer_option]);
    master.node.wait_status(&peer.address(), "ALIVE");
    let answer = one_shot(master.node.port, &help_request(json!({"master_id": "Master_A", "workers_needed": 1})));
    assert_eq!(answer["type"], "response_accepted", "{answer}");
    assert_eq!(wait_for_move(&master, &alive("B1"))["payload"]["new_master_address"], peer.address());
}

#[test]
fn a_request_without_an_id_in_upper_case_with_other_keys_or_without_its_newline_is_answered_in_its_form() {
    let one = |line: &str| {
        let master = lender(&["B1"], &[]);
        let mut student = StudentConn::connect(master.node.port);
        student.send(line);
        student.receive()
    };
    let plain = json!({"type": "request_help", "payload": {
        "master_id": "A", "workers_needed": 1, "master_address": "127.0.0.1:9999", "mood": {"x": [1]},
    }, "colour": "red"});
    let answer = one(&format!("{}\n", python_json(&plain)));
    assert_eq!((&answer["type"], answer.get("request_id")), (&json!("response_accepted"), None), "{answer}");

    let upper = r#"{"TYPE": "REQUEST_HELP", "REQUEST_ID": "77", "PAYLOAD": {"MASTER_ID": "A", "CURRENT_LOAD": 9, "CAPACITY": 3, "WORKERS_NEEDED": 1, "MASTER_ADDRESS": "127.0.0.1:9999"}}"#;
    let answer = one(&format!("{upper}\n"));
    assert_eq!((&answer["TYPE"], &answer["REQUEST_ID"]), (&json!("RESPONSE_ACCEPTED"), &json!("77")), "{answer}");
    assert_eq!(answer["PAYLOAD"]["WORKERS_OFFERED"], 1, "{answer}");

    let family = json!({"type": "request_help", "request_id": "78", "payload": {
        "master_uuid": "A", "master_name": "ana", "master_host": "127.0.0.1", "master_port": 9999,
        "saturation_threshold": 10, "release_threshold": 6, "current_load": 12, "workers_needed": 1,
    }});
    // Send the request without a trailing newline, as some programs do.
    let answer = one(&python_json(&family));
    assert_eq!((&answer["type"], &answer["request_id"]), (&json!("response_accepted"), &json!("78")), "{answer}");
    let detail = &answer["payload"]["worker_details"][0];
    assert_eq!((&detail["id"], &detail["worker_uuid"]), (&json!("B1"), &json!("B1")), "{answer}");
}

#[test]
fn a_redirect_has_the_keys_of_every_dialect() {
    let master = lender(&["B1"], &[]);
    one_shot(master.node.port, &help_request(json!({"master_id": "A", "master_address": "127.0.0.1:9999"})));
    let order = wait_for_move(&master, &alive("B1"));
    let payload = &order["payload"];
    assert_eq!((&payload["new_master_host"], &payload["new_master_port"]), (&json!("127.0.0.1"), &json!(9999)));
    assert_eq!((&payload["new_master_id"], &payload["new_master_uuid"]), (&json!("A"), &json!("A")), "{order}");
}

#[test]
fn register_and_alive_at_once_get_one_answer_and_register_alone_gets_a_task_or_none() {
    let owner = silent("Master_B");
    let master = TestMaster::start(&BUSY);
    let both = json!({"type": "register_temporary_worker", "request_id": "r1", "payload": {
        "worker_id": "B1", "original_master_address": owner.address(),
    }});
    let borrowed = json!({"WORKER": "ALIVE", "WORKER_UUID": "B1", "SERVER_UUID": owner.address()});
    let mut student = StudentConn::connect(master.node.port);
    student.send(&format!("{}\n{}\n", python_json(&both), python_json(&borrowed)));
    assert_eq!(student.receive()["TASK"], "NO_TASK");
    assert_eq!(
        student.receive_within(Duration::from_millis(600)),
        StudentRead::TimedOut,
        "ALIVE was answered, and nothing else"
    );
    student.close();

    // This worker treats whatever arrives next as the answer to its registration.
    submit(&master, json!("user-1"));
    let flat = json!({"type": "register_temporary_worker", "request_id": "r2", "WORKER_UUID": "B2",
        "ORIGINAL_MASTER_HOST": "127.0.0.1", "ORIGINAL_MASTER_PORT": owner.port});
    let mut student = StudentConn::connect(master.node.port);
    let answer = student.ask(&flat);
    assert_eq!((&answer["TASK"], &answer["USER"]), (&json!("QUERY"), &json!("user-1")), "{answer}");
    assert_eq!(student.ask(&status("OK", "B2"))["STATUS"], "ACK");

    // This worker waits for an ACK, and would go home without one.
    let answer = one_shot(master.node.port, &register(&owner));
    assert_eq!(
        (&answer["STATUS"], &answer["WORKER_UUID"], &answer["request_id"]),
        (&json!("ACK"), &json!("B1"), &json!("r1"))
    );
}

#[test]
fn a_register_that_waits_for_nothing_does_not_take_the_worker_away_from_its_next_connection() {
    let owner = silent("Master_B");
    let master = TestMaster::start(&BUSY);
    let line = json!({"type": "register_temporary_worker", "request_id": "r1", "payload": {
        "worker_id": "B1", "original_master_address": owner.address(),
    }});
    let mut first = StudentConn::connect(master.node.port);
    first.send_json(&line);
    let borrowed = json!({"WORKER": "ALIVE", "WORKER_UUID": "B1", "SERVER_UUID": owner.address()});
    let mut second = StudentConn::connect(master.node.port);
    assert_eq!(second.ask(&borrowed)["TASK"], "NO_TASK");
    // Wait longer than the master waits for a message to follow a registration.
    assert_eq!(
        first.receive_within(Duration::from_millis(800)),
        StudentRead::TimedOut,
        "its answer would be lost, or taken for another"
    );
}

#[test]
fn a_redirect_goes_to_the_workers_port_or_else_answers_its_next_alive() {
    let listens = |worker: &str, host: &str, port: u16| json!({"WORKER": "ALIVE", "WORKER_UUID": worker, "WORKER_HOST": host, "WORKER_PORT": port});
    let received: Arc<Mutex<Vec<Value>>> = Arc::default();
    let port = free_port();
    let recorded = Arc::clone(&received);
    let called = FakePeer::start(port, "B1", false, move |conn: &mut PeerConn| {
        while let Some(line) = conn.receive() {
            conn.send_json(&json!({"STATUS": "ACK", "WORKER_UUID": "B1", "request_id": line["request_id"]}));
            recorded.lock().expect("no holder of this lock panics").push(line);
        }
    });
    let master = TestMaster::start(&["--keep", "0", "--interval", "0.2"]);
    let mut student = StudentConn::connect(master.node.port);
    assert_eq!(student.ask(&listens("B1", "127.0.0.1", called.port))["TASK"], "NO_TASK");
    let answer =
        one_shot(master.node.port, &help_request(json!({"master_id": "A", "master_address": "127.0.0.1:9999"})));
    assert_eq!(answer["type"], "response_accepted", "{answer}");
    wait_until("the worker to be called", || !received.lock().expect("no holder of this lock panics").is_empty());
    let order = received.lock().expect("no holder of this lock panics")[0].clone();
    assert_eq!(order["payload"]["new_master_address"], "127.0.0.1:9999", "{order}");
    wait_until("the worker to have gone", || super::workers::shown(&master, "B1").is_none());

    // First nothing listens at the announced port. Then the worker announces another host, to which the master must
    // never connect.
    let other = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port is free");
    let nobody = other.local_addr().expect("it is bound").port();
    drop(other);
    for (host, port) in [("127.0.0.1", nobody), ("203.0.113.7", 9)] {
        let master = TestMaster::start(&["--keep", "0", "--interval", "0.2"]);
        let alive = listens("B2", host, port);
        assert_eq!(one_shot(master.node.port, &alive)["TASK"], "NO_TASK");
        one_shot(master.node.port, &help_request(json!({"master_id": "A", "master_address": "127.0.0.1:9999"})));
        assert_eq!(wait_for_move(&master, &alive)["type"], "command_redirect", "{host}");
        if host == "127.0.0.1" {
            wait_log(&master.node.process, &["could not tell worker B2 to move"]);
        } else {
            assert!(!master.node.process.stderr.text().contains("could not tell worker"), "it is not to be believed");
        }
    }
}

/// Saturates our master, whose lender offers `offered` workers and replies to return notices with `answer`. One worker
/// arrives. Returns both masters once that worker has been sent home.
fn loan_with(offered: usize, answer: Option<Value>) -> (TestMaster, FakePeer) {
    let owner = FakePeer::master("Master_B", move |conn, line| {
        let request_id = line["request_id"].clone();
        if line["type"] == "request_help" {
            conn.send_json(&json!({"type": "response_accepted", "request_id": request_id, "payload": {
                "workers_offered": offered, "worker_details": [{"id": "B1", "address": "127.0.0.1:7001"}],
            }}));
        } else if let Some(answer) = answer.clone().filter(|_| line["type"] == "notify_worker_returned") {
            let answer = python_json(&answer).replace("\"MARK\"", &python_json(&request_id));
            conn.send(&format!("{answer}\n"));
        }
    });
    let peer_option = format!("{},dialect=2026-1", owner.address());
    let master = TestMaster::start(&[&BUSY[..], &["--peer", &peer_option]].concat());
    master.node.wait_status(&owner.address(), "ALIVE");
    let jobs: Vec<String> = (0..3).map(|nth| submit(&master, Value::from(format!("user-{nth}")))).collect();
    owner.wait_count("request_help", 1, |line| line["type"] == "request_help");
    assert_eq!(one_shot(master.node.port, &register(&owner))["STATUS"], "ACK");
    let borrowed = json!({"WORKER": "ALIVE", "WORKER_UUID": "B1", "SERVER_UUID": owner.address()});
    wait_until("the worker to be sent home", || {
        let answer = one_shot(master.node.port, &borrowed);
        if answer["TASK"] == "QUERY" {
            assert_eq!(one_shot(master.node.port, &status("OK", "B1"))["STATUS"], "ACK");
        }
        answer["type"] == "command_release"
    });
    assert!(jobs.iter().all(|job| master.result(job)["STATUS"] == "OK"));
    (master, owner)
}

#[test]
fn a_notice_is_answered_by_nothing_by_ack_or_by_an_envelope_and_workers_that_never_come_are_not_waited_for() {
    for (offered, answer) in [
        (1, None),
        (1, Some(json!({"STATUS": "ACK", "request_id": "MARK"}))),
        (5, Some(json!({"type": "ack", "request_id": "MARK", "payload": {}}))),
    ] {
        let (master, owner) = loan_with(offered, answer);
        owner.wait_count("notify_worker_returned", 1, |line| {
            line["type"] == "notify_worker_returned" && line["request_id"].is_string()
        });
        wait_until("the loan to be over", || master.ask(&json!({"TASK": "LOANS"}))["BORROWED"] == 0);
        master.node.assert_healthy();
        let log = master.node.process.stderr.text();
        assert!(!log.contains("panicked"), "{log}");
    }
}

#[test]
fn a_notice_to_our_master_is_acknowledged_only_if_it_has_a_request_id() {
    let master = lender(&[], &[]);
    let mut student = StudentConn::connect(master.node.port);
    let marked = json!({"type": "notify_worker_returned", "request_id": "n1", "payload": {"worker_id": "B1"}});
    assert_eq!(student.ask(&marked), json!({"STATUS": "ACK", "request_id": "n1"}));
    student.send_json(&json!({"type": "notify_worker_returned", "payload": {"worker_id": "B1"}}));
    assert_eq!(student.receive_within(Duration::from_millis(300)), StudentRead::TimedOut);
    wait_log(&master.node.process, &["notify_worker_returned", "n1"]);
}
