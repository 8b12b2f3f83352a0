//! Tests of what a node sends while its disk writes are stalled.

use serde_json::{Value, json};
use uuid::Uuid;

use super::host::ReplayHost;
use super::recording::{RecordedRun, kind, runs};

fn loan_run() -> RecordedRun {
    runs().into_iter().find(|run| run.name == "loan").unwrap()
}

/// The first recorded message of this kind that a participant sent.
fn recorded(run: &RecordedRun, participant: &str, wanted: &str) -> Value {
    run.lines_of(participant).find(|line| kind(&line.json) == wanted).unwrap().json.clone()
}

/// Builds a message line with the same source and destination as `message`, but a different type and payload.
fn similar_message(message: &Value, kind: &str, payload: Value, nth: u128) -> String {
    let mut message = message.clone();
    message["type"] = json!(kind);
    message["payload"] = payload;
    message["request_id"] = json!(Uuid::from_u128(nth));
    message["message_id"] = json!(Uuid::from_u128(nth));
    format!("{message}\n")
}

/// The last message of this kind that the node has sent.
fn last(host: &ReplayHost<'_>, wanted: &str) -> Option<Value> {
    host.sent.iter().rfind(|sent| sent.json["type"] == wanted).map(|sent| sent.json.clone())
}

#[test]
fn a_failed_attempt_is_acknowledged_once_it_is_persisted_as_uncounted() {
    let run = loan_run();
    let mut host = ReplayHost::start(&run, "masterB");
    let client = host.accept();
    host.receive(client, "{\"TASK\":\"SUBMIT\",\"SERVICE\":\"sum_range\",\"PARAMS\":{\"start\":1,\"end\":3}}\n");
    let worker = host.accept();
    let hello = recorded(&run, "workerB2", "register_worker");
    host.receive(worker, &format!("{hello}\n"));
    host.receive(worker, &similar_message(&hello, "task_request", json!({"assignment_epoch": 0, "loan_id": null}), 1));
    let mut result = last(&host, "task_assignment").unwrap()["payload"].take();
    result["status"] = json!("ok");
    result["result"] = json!({"sum": 7});
    result["error_code"] = Value::Null;
    host.is_stalled = true;
    host.receive(worker, &similar_message(&hello, "task_result", result, 2));
    assert_eq!(last(&host, "task_ack"), None);
    host.unstall_disk();
    assert_eq!(last(&host, "task_ack").unwrap()["payload"]["reason"], "attempt_failed");
}

#[test]
fn a_worker_uses_a_new_epoch_when_its_disk_has_stored_or_refused_it() {
    for outcome in [Ok(()), Err("no space".to_owned())] {
        let run = loan_run();
        let mut host = ReplayHost::start(&run, "workerB2");
        let limit = host.now + super::host::HOLD;
        while last(&host, "register_worker").is_none() && host.step(limit) {}
        let hello = host.sent.iter().find(|sent| sent.json["type"] == "register_worker").unwrap();
        let link = hello.link;
        let mut welcome = recorded(&run, "masterB", "registration_ack");
        welcome["request_id"] = hello.json["request_id"].clone();
        welcome["destination"] = hello.json["source"].clone();
        welcome["payload"]["assignment_epoch"] = json!(2);
        host.is_stalled = true;
        host.receive(link, &format!("{welcome}\n"));
        assert_eq!(last(&host, "task_request"), None);
        assert!(host.node.poll_course_state().is_some());
        host.node.on_course_state_stored(outcome, host.now);
        host.unstall_disk();
        assert_eq!(last(&host, "task_request").unwrap()["payload"]["assignment_epoch"], 2);
    }
}
