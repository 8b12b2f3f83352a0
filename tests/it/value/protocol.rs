//! Shared values on the line protocol, with real masters.

use std::fs;
use std::path::PathBuf;

use base64::prelude::{BASE64_STANDARD as BASE64, Engine};
use serde_json::{Value, json};

use crate::support::client::LineClient;
use crate::support::farm::TestMaster;
use crate::support::ports::free_port;
use crate::support::process::{NodeProcess, run};
use crate::support::wait_until;
use crate::support::web::get;

fn publish(master: &TestMaster, key: &str, mut request: Value) -> Value {
    request["TASK"] = json!("PUBLISH");
    request["KEY"] = json!(key);
    master.ask(&request)
}

/// Uploads a value in pieces, and returns the answer to the last one.
fn upload(master: &TestMaster, key: &str, value: &[u8]) -> Value {
    let mut client = master.node.client();
    let mut answer = Value::Null;
    for (offset, piece) in (0..).step_by(40_000).zip(value.chunks(40_000)) {
        let more = offset + piece.len() < value.len();
        let piece = BASE64.encode(piece);
        answer = client.ask(&format!(
            r#"{{"TASK":"PUBLISH","KEY":"{key}","VALUE_BASE64":"{piece}","OFFSET":{offset},"MORE":{more}}}"#
        ));
    }
    answer
}

fn read_from(client: &mut LineClient, key: &str, mut offset: Value) -> Option<Vec<u8>> {
    let mut value = Vec::new();
    while !offset.is_null() {
        let answer = client.ask(&json!({"TASK": "READ", "KEY": key, "OFFSET": offset}).to_string());
        match answer["VALUE"].as_str() {
            Some(text) => value.extend(text.bytes()),
            None => value.extend(BASE64.decode(answer["VALUE_BASE64"].as_str()?).unwrap()),
        }
        offset = answer["NEXT"].clone();
    }
    Some(value)
}

fn read(master: &TestMaster, key: &str) -> Option<Vec<u8>> {
    read_from(&mut master.node.client(), key, json!(0))
}

fn wait_ready(node: &NodeProcess) {
    wait_until("it is ready", || get(node.port, "/readyz").status == 200);
}

fn directory(master: &TestMaster) -> PathBuf {
    wait_ready(&master.node);
    master.state("values")
}

#[test]
fn values_reach_a_new_node_before_it_is_ready_and_survive_a_kill_of_all() {
    let mut a = TestMaster::start(&[]);
    let large = Vec::from_iter((0..1 << 20).map(|at| (at % 251) as u8));
    assert_eq!(upload(&a, "large", &large)["SIZE"], 1 << 20);
    publish(&a, "app/old", json!({"VALUE": "olá"}));
    let mut b = TestMaster::start(&["--name", "beta", "--peer", &a.address()]);
    wait_ready(&b.node);
    assert!(read(&b, "large").as_ref() == Some(&large));

    let mut watcher = b.node.client();
    assert_eq!(watcher.ask(r#"{"TASK":"WATCH","PREFIX":"app/"}"#)["RESPONSE"], "OK");
    assert_eq!([&watcher.json()["VALUE"], &watcher.json()["EVENT"]], ["olá", "CURRENT"]);
    let version = &publish(&a, "app/brief", json!({"VALUE": "", "TTL_MS": 200}))["VERSION"];
    wait_until("the expiry", || {
        let change = watcher.json();
        change["EVENT"] == "REMOVED" && change["VERSION"] == *version
    });

    a.node.process.kill();
    assert_eq!(publish(&b, "app/old", json!({"DELETE": true}))["RESPONSE"], "OK");
    b.crash();
    wait_ready(&b.node);
    assert!(read(&b, "large") == Some(large), "it has stored the replica");
    b.node.process.kill();
    a.crash();
    assert_eq!(read(&a, "app/old"), Some("olá".into()));
    b.crash();
    wait_until("the deletion", || read(&a, "app/old").is_none());
    assert_eq!(b.ask(&json!({"TASK": "KEYS", "PREFIX": "app/"}))["KEYS"], json!([]));
}

#[test]
fn pieces_are_atomic_and_bad_requests_change_nothing() {
    let master = TestMaster::start(&[]);
    upload(&master, "k", &[b'a'; 50_000]);
    let mut reader = master.node.client();
    let next = reader.ask(r#"{"TASK":"READ","KEY":"k"}"#)["NEXT"].clone();
    publish(&master, "k", json!({"VALUE": "new"}));
    assert_eq!(read_from(&mut reader, "k", next), Some(vec![b'a'; 50_000 - 45 * 1024]));

    assert_eq!(publish(&master, "k", json!({"VALUE": "half", "MORE": true}))["SIZE"], 4);
    for (request, cause) in [
        (json!({"VALUE": "rest", "OFFSET": 4}), "0 bytes were received"),
        (json!({"VALEU": "x"}), "`VALUE` is missing"),
        (json!({"VALUE": "x", "DELETE": true}), "one of them"),
        (json!({"VALUE_BASE64": "!"}), "Base64"),
        (json!({"VALUE": "x", "TTL_MS": 0}), "TTL_MS"),
    ] {
        let answer = publish(&master, "k", request);
        assert!(answer["DETAIL"].to_string().contains(cause), "{answer}");
    }
    assert!(upload(&master, "k", &vec![0; (1 << 20) + 1])["DETAIL"].to_string().contains("1 MiB"));
    assert_eq!(read(&master, "k"), Some("new".into()));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_pipeline_reads_its_own_writes_and_a_late_reader_gets_every_key() {
    let master = TestMaster::start(&[]);
    let mut watcher = master.node.client();
    let mut client = master.node.client();
    let value = "v".repeat(9000);
    watcher.ask(r#"{"TASK":"WATCH"}"#);
    assert_eq!(watcher.json()["EVENT"], "CURRENT");
    (100..700).for_each(|key| client.send_line(&format!(r#"{{"TASK":"PUBLISH","KEY":"{key}","VALUE":"{value}"}}"#)));
    client.send_line("{\"TASK\":\"KEYS\"}\n{\"TASK\":\"KEYS\",\"AFTER\":\"698\"}");
    (100..700).for_each(|_| assert_eq!(client.json()["SIZE"], 9000));
    let first = client.json();
    let last = client.json();
    assert_eq!(json!([first["MORE"], last["KEYS"][0]["KEY"], last["MORE"]]), json!([true, "699", false]));
    (100..700).for_each(|key| assert_eq!(watcher.json()["KEY"], key.to_string()));
    publish(&master, "100", json!({"DELETE": true}));
    assert!(!directory(&master).join("values-00000001.log").exists(), "the log was compacted");
}

#[test]
fn a_failing_disk_is_an_error_and_damage_stops_the_start_until_fresh() {
    let mut master = TestMaster::start(&["--peer", &format!("127.0.0.1:{}", free_port())]);
    let values = directory(&master);
    fs::File::create_new(&values).expect("a master without values has no directory for them");
    assert_eq!(publish(&master, "k", json!({"VALUE": "v"}))["ERROR"], "STORE_FAILED");
    assert_eq!(read(&master, "k"), None);
    fs::remove_file(&values).unwrap();
    for value in ["first", "second"] {
        assert_eq!(publish(&master, "k", json!({"VALUE": value}))["RESPONSE"], "OK");
    }
    master.node.process.kill();
    let log = values.join("values-00000001.log");
    let dir = master.directory().to_str().unwrap();
    fs::write(&log, fs::read_to_string(&log).unwrap().replace("first", "worst")).unwrap();
    let output = run(["--port", &master.node.port.to_string(), "--data-dir", dir]);
    assert!(String::from_utf8_lossy(&output.stderr).contains("error: state damaged"), "{output:?}");
    let fresh = NodeProcess::start_on(master.node.port, &["--data-dir", dir, "--fresh"]);
    assert_eq!(fresh.ask(r#"{"TASK":"KEYS"}"#)["KEYS"], json!([]));
}
