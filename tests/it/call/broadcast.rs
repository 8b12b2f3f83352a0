//! Tests BROADCAST with real masters and workers.

use std::collections::BTreeSet;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::farm::{TestMaster, worker};
use crate::support::{FakePeer, wait_until};

/// Broadcasts a call, and returns the successful entries and the failed ones.
pub(crate) fn broadcast(master: &TestMaster, service: &str, mut fields: Value) -> (Vec<Value>, Vec<Value>) {
    fields["TASK"] = json!("BROADCAST");
    fields["SERVICE"] = json!(service);
    let answer = master.ask(&fields);
    let entries = answer["RESULTS"].as_array().unwrap_or_else(|| panic!("{answer}"));
    entries.iter().cloned().partition(|entry| entry.get("RESULT").is_some())
}

/// Starts a master that peers with `address`, and waits until that peer is ALIVE.
pub(crate) fn peer_of(address: &str) -> TestMaster {
    let master = TestMaster::start(&["--name", "beta", "--peer", address, "--timeout", "60"]);
    master.node.wait_status(address, "ALIVE");
    master
}

#[test]
fn every_node_is_called_once_or_has_an_error() {
    let mut far = TestMaster::start(&[]);
    let near = peer_of(&far.address());
    let workers = [worker(&near, "w1", &[]), worker(&far, "w2", &["--allow-exec"])];
    let all = [near.node.process.id(), far.node.process.id(), workers[0].id(), workers[1].id()].map(u64::from);
    for (fields, expected) in [
        (json!({}), &all[..]),
        (json!({"ROLE": "master"}), &all[..2]),
        (json!({"ROLE": "worker"}), &all[2..]),
        (json!({"LOCAL": true}), &[all[0], all[2]]),
    ] {
        let (results, errors) = broadcast(&near, "system.get_system_info", fields);
        assert_eq!((results.len(), errors), (expected.len(), vec![]));
        let called: BTreeSet<u64> = results.iter().map(|entry| entry["RESULT"]["PID"].as_u64().unwrap()).collect();
        assert_eq!(called, expected.iter().copied().collect());
    }
    let counts = |service, params: Value| {
        let (results, errors) = broadcast(&near, service, json!({"PARAMS": params}));
        (results.len(), errors.len())
    };
    assert_eq!(counts("system.echo", Value::Null), (4, 0));
    assert_eq!(counts("system.echo", json!("x".repeat(40_000))), (1, 3));
    assert_eq!(counts("shell", json!({"line": "true"})), (1, 0));
    assert_eq!(counts("sleep", json!("soon")), (0, 2), "only workers offer it");
    assert_eq!(counts("nothing", Value::Null), (0, 0));

    workers[1].signal(Signal::STOP);
    let frozen = far.worker("w2").unwrap()["WORKER_UUID"].clone();
    wait_until("only the frozen worker to time out", || {
        let (results, errors) = broadcast(&near, "system.health", json!({"TIMEOUT_MS": 1000}));
        results.len() == 3 && errors[0]["SERVER_ID"] == frozen && errors[0].to_string().contains("no answer within")
    });
    far.node.process.kill();
    assert_eq!(counts("system.health", Value::Null), (2, 1));
}

#[test]
fn refusing_and_lost_peers_have_an_error() {
    let unknown = json!({"TASK": "BROADCAST", "RESPONSE": "ERROR", "ERROR": "UNKNOWN_TASK", "DETAIL": "no broadcasts"});
    let answer = move |request: &Value| (request["METHOD"] == "info").then(|| unknown.clone());
    let refusing = FakePeer::native(&json!([]), answer);
    let master = peer_of(&refusing.address());
    let (results, errors) = broadcast(&master, "system.info", json!({}));
    assert!(results.len() == 1 && errors[0].to_string().contains("not called: no broadcasts"), "{errors:?}");

    let mut client = master.node.client();
    client.send_line(r#"{"TASK":"BROADCAST","SERVICE":"system.health"}"#);
    wait_until("the peer to be asked", || refusing.requests("BROADCAST").len() == 2);
    drop(refusing);
    assert!(client.line().contains("lost during the call"));
}
