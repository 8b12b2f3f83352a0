//! Tests that our master borrows from other teams' masters whose dialect differs from the course's documents.

use serde_json::{Value, json};

use super::loans::{BUSY, lender, wait_for_move};
use super::{alive, submit, wait_log};
use crate::support::fake_peer::{FakePeer, PeerConn};
use crate::support::farm::TestMaster;
use crate::support::ports::free_port;
use crate::support::student::one_shot;
use crate::support::timeouts::EXPIRING;
use crate::support::{wait_for, wait_until};

/// Starts our master with only this neighbour's address, and saturates it.
fn saturated(neighbour: &FakePeer, options: &[&str]) -> TestMaster {
    let master = TestMaster::start(&[&BUSY[..], &["--peer", &neighbour.address()], options].concat());
    (0..4).for_each(|nth| drop(submit(&master, Value::from(format!("user-{nth}")))));
    master
}

fn is_request(line: &Value) -> bool {
    line["type"] == "request_help"
}

/// Acts as a neighbour that understands `request_help` and always refuses.
fn refuses(conn: &mut PeerConn) {
    while let Some(line) = conn.receive() {
        if is_request(&line) {
            let request_id = &line["request_id"];
            conn.send_json(
                &json!({"type": "response_rejected", "request_id": request_id, "payload": {"reason": "high_load"}}),
            );
        }
    }
}

/// Computes a neighbour's reply to a line.
type NeighbourReplyFn = fn(&Value) -> Option<Value>;

/// Whether a neighbour understands a line.
type UnderstandsFn = fn(&Value) -> bool;

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_neighbour_is_asked_for_workers_whatever_it_replies_to_a_heartbeat() {
    let replies: [(NeighbourReplyFn, &str); 5] = [
        (|_| Some(json!({"SERVER_UUID": "B", "TASK": "HEARTBEAT", "RESPONSE": "INVALID_REQUEST"})), "B"),
        (|_| Some(json!({"TASK": "HEARTBEAT", "RESPONSE": "ERROR", "ERROR": "UNKNOWN_MASTER"})), ""),
        (|_| Some(json!({"STATUS": "NOK"})), ""),
        // This reply echoes the sender's SERVER_UUID, which is one reading of the course's example.
        (|line| Some(json!({"SERVER_UUID": line["SERVER_UUID"], "TASK": "HEARTBEAT", "RESPONSE": "ALIVE"})), ""),
        (|_| None, ""),
    ];
    for (nth, (reply, name)) in replies.into_iter().enumerate() {
        let neighbour = FakePeer::replying(free_port(), "B", reply, refuses);
        // Use a short timeout, because a neighbour that ignores heartbeats is only asked for workers after they time
        // out.
        let master = saturated(&neighbour, &EXPIRING);
        neighbour.wait_count("request_help", 1, is_request);
        if nth == 4 {
            continue;
        }
        let nodes = master.ask(&json!({"TASK": "NODES"}));
        let node = &nodes["NODES"][0];
        let expected = if name.is_empty() { neighbour.address() } else { name.to_owned() };
        assert_eq!((&node["KEY"], &node["STATUS"]), (&json!(expected), &json!("ALIVE")), "{nodes}");
    }
}

#[test]
fn a_request_for_help_has_the_requesters_name_as_its_master_id() {
    let neighbour = FakePeer::start(free_port(), "B", true, refuses);
    let master = saturated(&neighbour, &[]);
    neighbour.wait_count("request_help", 1, is_request);
    let request = neighbour.lines().into_iter().find(is_request).expect("it was waited for");
    let id = master.ask(&json!({"TASK": "HELLO"}))["SERVER_ID"].clone();
    let payload = &request["payload"];
    assert_eq!((&payload["master_id"], &payload["master_uuid"]), (&json!("alpha"), &id), "{request}");
    assert_eq!(payload["master_address"], master.address(), "{request}");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_neighbour_that_knows_another_form_is_asked_in_that_one_and_it_is_remembered() {
    let older = |line: &Value| line["TASK"] == "WORKER_REQUEST";
    let upper = |line: &Value| line["TYPE"] == "REQUEST_HELP";
    let no = json!({"SERVER_UUID": "B", "RESPONSE": "UNAVAILABLE"});
    let upper_no = json!({"TYPE": "RESPONSE_REJECTED", "PAYLOAD": {"REASON": "HIGH_LOAD"}});
    let error = json!({"TASK": "", "RESPONSE": "ERROR", "DETAIL": "unknown message"});
    // Each case has the request form that the neighbour understands, its answer to that, and its answer to anything
    // else. `None` closes the connection.
    let cases: [(UnderstandsFn, Value, Option<Value>); 3] =
        [(older, no.clone(), None), (older, no, Some(error)), (upper, upper_no, None)];
    for (knows, answer, otherwise) in cases {
        let neighbour = FakePeer::start(free_port(), "B", true, move |conn: &mut PeerConn| {
            while let Some(line) = conn.receive() {
                match (knows(&line), &otherwise) {
                    (true, _) => conn.send_json(&answer),
                    (false, Some(otherwise)) => conn.send_json(otherwise),
                    (false, None) => return,
                }
            }
        });
        let master = saturated(&neighbour, &[]);
        neighbour.wait_count("the request that it knows", 2, knows);
        assert!(neighbour.count(is_request) == 1, "{:?}", neighbour.lines());
        wait_log(&master.node.process, &["trying another form"]);
        let log = master.node.process.stderr.text();
        let lines = log.lines().filter(|line| line.contains("trying another form")).count();
        assert!((1..=3).contains(&lines), "{log}");
    }
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn a_neighbour_that_says_nothing_to_what_it_does_not_know_is_asked_in_the_next_form_later() {
    let neighbour = FakePeer::master("B", |conn, line| {
        if line["TASK"] == "WORKER_REQUEST" {
            conn.send_json(&json!({"SERVER_UUID": "B", "RESPONSE": "UNAVAILABLE"}));
        }
    });
    let _master = saturated(&neighbour, &[]);
    neighbour.wait_count("WORKER_REQUEST", 2, |line| line["TASK"] == "WORKER_REQUEST");
    assert_eq!(neighbour.count(is_request), 1, "{:?}", neighbour.lines());
}

#[test]
fn a_worker_is_redirected_in_the_dialect_of_the_master_that_asked_for_it() {
    let master = lender(&["W"], &[]);
    let request = json!({"TYPE": "REQUEST_HELP", "REQUEST_ID": "r1", "PAYLOAD": {
        "MASTER_ID": "A", "MASTER_ADDRESS": "127.0.0.1:9999", "CURRENT_LOAD": 9, "CAPACITY": 1, "WORKERS_NEEDED": 1,
    }});
    assert_eq!(one_shot(master.node.port, &request)["TYPE"], "RESPONSE_ACCEPTED");
    let order = wait_for_move(&master, &alive("W"));
    assert_eq!(order["TYPE"], "COMMAND_REDIRECT", "{order}");
    assert_eq!(order["PAYLOAD"]["NEW_MASTER_ADDRESS"], "127.0.0.1:9999", "{order}");

    // The redirect uses the worker's letter case, not the requester's.
    let lower = json!({"task": "worker_request", "requestor_info": {"ip": "127.0.0.1", "port": 9999}});
    let to = json!({"ip": "127.0.0.1", "port": 9999});
    for (asks, order) in [
        (alive("W"), json!({"TASK": "REDIRECT", "SERVER_REDIRECT": to})),
        (json!({"worker": "alive", "worker_uuid": "W"}), json!({"task": "redirect", "server_redirect": to})),
    ] {
        let master = lender(&["W"], &[]);
        assert_eq!(one_shot(master.node.port, &lower)["response"], "available");
        let redirect_message = wait_for("an order to go", || {
            let answer = one_shot(master.node.port, &asks);
            (answer["TASK"] != "NO_TASK" && answer["task"] != "no_task").then_some(answer)
        });
        assert_eq!(redirect_message, order);
        wait_until("the loan to go on", || master.ask(&json!({"TASK": "LOANS"}))["LOANS"][0]["STATUS"] == "ACTIVE");
    }
}
