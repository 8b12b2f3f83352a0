//! What a node says while its disk has not answered.

use serde_json::{Value, json};
use uuid::Uuid;

use super::host::Host;
use super::recording::{Run, kind, runs};

fn loan_run() -> Run {
    runs().into_iter().find(|run| run.name == "loan").unwrap()
}

/// The first recorded message of this kind that a place has sent.
fn recorded(run: &Run, place: &str, wanted: &str) -> Value {
    run.lines_of(place).find(|line| kind(&line.json) == wanted).unwrap().json.clone()
}

/// Another message between the same parties, as a line.
fn like(message: &Value, kind: &str, payload: Value, nth: u128) -> String {
    let mut message = message.clone();
    message["type"] = json!(kind);
    message["payload"] = payload;
    message["request_id"] = json!(Uuid::from_u128(nth));
    message["message_id"] = json!(Uuid::from_u128(nth));
    format!("{message}\n")
}

/// The last message of this kind that the node has sent.
fn last(host: &Host<'_>, wanted: &str) -> Option<Value> {
    host.sent.iter().rfind(|sent| sent.json["type"] == wanted).map(|sent| sent.json.clone())
}

#[test]
fn a_spoilt_attempt_is_acknowledged_when_it_is_stored_that_it_does_not_count() {
    let run = loan_run();
    let mut host = Host::start(&run, "masterB");
    let client = host.accept();
    host.receive(client, "{\"TASK\":\"SUBMIT\",\"SERVICE\":\"sum_range\",\"PARAMS\":{\"start\":1,\"end\":3}}\n");
    let worker = host.accept();
    let hello = recorded(&run, "workerB2", "register_worker");
    host.receive(worker, &format!("{hello}\n"));
    host.receive(worker, &like(&hello, "task_request", json!({"assignment_epoch": 0, "loan_id": null}), 1));
    let mut result = last(&host, "task_assignment").unwrap()["payload"].take();
    result["status"] = json!("ok");
    result["result"] = json!({"sum": 7});
    result["error_code"] = Value::Null;
    host.is_stalled = true;
    host.receive(worker, &like(&hello, "task_result", result, 2));
    assert_eq!(last(&host, "task_ack"), None);
    host.catch_up();
    assert_eq!(last(&host, "task_ack").unwrap()["payload"]["reason"], "attempt_failed");
}

#[test]
fn a_worker_uses_a_new_epoch_when_its_disk_has_stored_or_refused_it() {
    for outcome in [Ok(()), Err("no space".to_owned())] {
        let run = loan_run();
        let mut host = Host::start(&run, "workerB2");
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
        assert!(host.node.poll_book().is_some());
        host.node.book_stored(outcome, host.now);
        host.catch_up();
        assert_eq!(last(&host, "task_request").unwrap()["payload"]["assignment_epoch"], 2);
    }
}
