//! Tests our master with third-party workers that have quirks not covered by the course's documents.

use std::time::Duration;

use serde_json::{Value, json};

use super::loans::lender;
use super::{alive, status, submit};
use crate::support::fake_peer::{FakePeer, PeerConn};
use crate::support::farm::TestMaster;
use crate::support::ports::free_port;
use crate::support::process::{command, succeeds};
use crate::support::student::{StudentConn, StudentRead, one_shot};
use crate::support::timeouts::EXPIRING;
use crate::support::wait::sleep;
use crate::support::{wait_for, wait_until, watch};

/// Asks the master for one worker, as another master would. It must accept.
fn request_one_worker(master: &TestMaster) {
    let request = json!({"type": "request_help", "request_id": "r1", "payload": {
        "master_id": "A", "master_address": "127.0.0.1:9999", "current_load": 9, "capacity": 1, "workers_needed": 1,
    }});
    let answer = one_shot(master.node.port, &request);
    assert_eq!(answer["type"], "response_accepted", "{answer}");
}

fn loans(master: &TestMaster) -> Value {
    master.ask(&json!({"TASK": "LOANS"}))
}

#[test]
fn the_list_of_members_names_a_borrower_of_the_classroom_by_its_id() {
    let borrower = FakePeer::master("Master_A", |_, _| ());
    let master = TestMaster::start(&["--keep", "0", "--peer", &borrower.address()]);
    master.node.wait_status(&borrower.address(), "ALIVE");
    one_shot(master.node.port, &alive("W"));
    let payload = json!({"master_id": "Master_A", "master_address": borrower.address(), "current_load": 9});
    one_shot(master.node.port, &json!({"type": "request_help", "request_id": "r1", "payload": payload}));
    wait_until("the order", || one_shot(master.node.port, &alive("W"))["type"] == "command_redirect");
    let members = succeeds(&mut command(["member", "ls", &master.node.address()]));
    assert!(members.contains("worker, lent to Master_A"), "{members}");
}

#[test]
fn a_worker_that_answers_every_unknown_line_with_nok_is_sent_tasks_alone_and_none_is_charged_for_it() {
    let master = TestMaster::start(&["--retry-pause", "0.1", "--keep", "0"]);
    let mut student = StudentConn::connect(master.node.port);
    let objection = json!({"WORKER": "W", "TASK": "QUERY", "STATUS": "NOK", "ERROR": "User not found"});
    assert_eq!(student.ask(&alive("W"))["TASK"], "NO_TASK");
    student.send_json(&objection);
    assert_eq!(
        student.receive_within(Duration::from_millis(500)),
        StudentRead::TimedOut,
        "an ACK would be answered with NOK, too"
    );
    let jobs: Vec<String> = (0..3).map(|nth| submit(&master, Value::from(format!("user-{nth}")))).collect();
    for _ in &jobs {
        let line = student.receive();
        assert_eq!(line["TASK"], "QUERY", "{line}");
        student.send_json(&status("OK", "W"));
    }
    for job in &jobs {
        let result = master.result(job);
        assert_eq!((&result["STATUS"], &result["ATTEMPT"]), (&json!("OK"), &json!(1)), "{result}");
    }
    assert_eq!(student.receive_within(Duration::from_millis(500)), StudentRead::TimedOut);
    // The worker may still understand a redirect.
    let request = json!({"TASK": "WORKER_REQUEST", "REQUESTOR_INFO": {"ip": "127.0.0.1", "port": 9999}});
    assert_eq!(one_shot(master.node.port, &request)["RESPONSE"], "AVAILABLE");
    assert_eq!(student.receive()["TASK"], "REDIRECT");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn an_unread_pushed_command_is_repeated_when_the_worker_asks_again() {
    let master = lender(&[], &[]);
    // This worker asks once per connection, and sleeps before closing it.
    let mut sleeper = StudentConn::connect(master.node.port);
    assert_eq!(sleeper.ask(&alive("W"))["TASK"], "NO_TASK");
    request_one_worker(&master);
    wait_until("the order to be pushed", || master.worker("W").is_none());
    sleeper.wait_unread();
    sleeper.close();
    let order = one_shot(master.node.port, &alive("W"));
    assert_eq!(order["payload"]["new_master_address"], "127.0.0.1:9999", "{order}");
    wait_until("the loan to go on", || loans(&master)["LOANS"][0]["STATUS"] == "ACTIVE");
    // The worker has read this redirect, so when it asks again, it counts as having returned.
    assert_eq!(one_shot(master.node.port, &alive("W"))["TASK"], "NO_TASK");
    assert_eq!(loans(&master)["LOCAL"], 1);
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn the_job_of_a_worker_that_closes_its_connection_and_does_not_report_goes_to_another() {
    let registers = json!({"type": "register_temporary_worker", "request_id": "r1", "payload": {
        "worker_id": "W", "original_master_address": "127.0.0.1:9998", "worker_host": "127.0.0.1", "worker_port": 9997,
    }});
    for first in [alive("W"), registers] {
        let master = TestMaster::start(&EXPIRING);
        let job = submit(&master, json!("user-1"));
        assert_eq!(one_shot(master.node.port, &first)["TASK"], "QUERY");
        // Many programs report on another connection, so the worker gets some time to do that.
        let mut other = StudentConn::connect(master.node.port);
        watch(Duration::from_secs(3), || {
            assert_eq!(other.ask(&alive("V"))["TASK"], "NO_TASK");
            sleep(Duration::from_millis(500));
        });
        let query = wait_for("the job", || Some(other.ask(&alive("V"))).filter(|line| line["TASK"] == "QUERY"));
        assert_eq!(query["USER"], "user-1");
        // A late result from the first worker is still accepted.
        assert_eq!(one_shot(master.node.port, &status("OK", "W"))["STATUS"], "ACK");
        assert_eq!(master.result(&job)["STATUS"], "OK");
    }
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn a_worker_gets_its_redirect_at_the_address_in_its_heartbeat_and_need_not_acknowledge_it() {
    for output in [
        json!({"TASK": "HEARTBEAT", "WORKER_UUID": "W", "WORKER_HOST": "127.0.0.1"}),
        json!({"task": "heartbeat", "worker_uuid": "W", "worker_host": "127.0.0.1"}),
        json!({"WORKER": "ALIVE", "WORKER_UUID": "W"}),
    ] {
        // The worker reads its redirect, closes the connection, and leaves.
        let listener = FakePeer::start(free_port(), "W", false, |conn: &mut PeerConn| drop(conn.receive()));
        let master = lender(&[], &[]);
        let mut output = output;
        let key = if output["task"].is_null() { "WORKER_PORT" } else { "worker_port" };
        output[key] = json!(listener.port);
        one_shot(master.node.port, &output);
        one_shot(master.node.port, &alive("W"));
        request_one_worker(&master);
        listener.wait_count("command_redirect", 1, |line| line["type"] == "command_redirect");
        wait_until("it to have left", || loans(&master)["LOANS"][0]["STATUS"] == "ACTIVE");
        if output["WORKER"].is_null() {
            continue;
        }
        // Wait longer than the time that a worker has to arrive at its borrower.
        watch(Duration::from_secs(11), || assert_eq!(loans(&master)["LENT"], 1));
        assert_eq!(listener.lines().len(), 1, "{:?}", listener.lines());
    }
}

#[test]
fn a_heartbeat_makes_nobody_a_worker() {
    let master = lender(&[], &[]);
    one_shot(master.node.port, &json!({"TASK": "HEARTBEAT", "WORKER_UUID": "W", "WORKER_PORT": 9997}));
    assert!(master.worker("W").is_none());
    let request = json!({"TASK": "WORKER_REQUEST", "REQUESTOR_INFO": {"ip": "127.0.0.1", "port": 9999}});
    assert_eq!(one_shot(master.node.port, &request)["RESPONSE"], "UNAVAILABLE");
}
