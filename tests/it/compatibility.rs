//! Checks that this release opens the state written by an earlier one without losing anything.
//!
//! `tests/fixtures/state-0.1.tar.gz` is the state directory of a release 0.1 master, populated by [`fill`]. To generate
//! the fixture for a release, run this with its binary:
//!
//! ```sh
//! MUTIRAO_RELEASE=/path/to/node-0.1 cargo test --test it compatibility -- --ignored
//! ```

#[allow(dead_code, clippy::field_reassign_with_default, reason = "the programs are a record, and are only compiled")]
#[path = "../compatibility/7f5d29eb/library.rs"]
mod documented_library;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use mutirao_store::{Owner, StateDir};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::files::entries;
use crate::support::ports::free_port;
use crate::support::process::{TestProcess, succeeds};
use crate::support::{FakePeer, NodeProcess, fake_peer::ClosePolicy, wait_until, with};

/// Where the third-party peer listened when the fixture was made. The test does not connect to it.
const THIRD_PARTY_PEER: &str = "127.0.0.1:27949";

/// The waiting jobs: key, parameters and priority. The values are ones that a conversion could easily alter.
fn waiting() -> [(&'static str, Value, u8); 4] {
    [
        ("wait-text", json!("São Paulo \u{1f33e}"), 4),
        ("wait-object", json!({"b": 1.5, "a": [1, null, true]}), 9),
        ("wait-null", json!(null), 4),
        ("wait-number", json!(12_345_678_901_234_567_890_u64), 5),
    ]
}

fn ask(node: &NodeProcess, request: &Value) -> Value {
    let answer = node.ask(&request.to_string());
    assert_eq!(answer["RESPONSE"], "OK", "{request}: {answer}");
    answer
}

fn run_jobs(node: &NodeProcess, endings: &[(&str, Value)]) {
    let mut worker = node.client();
    worker.ask(&json!({"WORKER": "ALIVE", "WORKER_UUID": "w", "SLOTS": 1, "SERVICES": ["now"]}).to_string());
    for (key, ending) in endings {
        ask(node, &json!({"TASK": "SUBMIT", "SERVICE": "now", "KEY": key, "PARAMS": key}));
        let job = worker.json();
        let report =
            with(&json!({"TASK": "JOB", "WORKER_UUID": "w", "JOB_ID": job["JOB_ID"], "ATTEMPT": 1}), ending.clone());
        worker.ask(&report.to_string());
    }
}

/// Populates a master with every kind of persistent state, and returns the values to check after the upgrade.
fn fill(node: &NodeProcess) -> Value {
    for (name, value) in [("capacity", json!(200)), ("hold", json!(1500)), ("lend", json!("group"))] {
        ask(node, &json!({"TASK": "SETTINGS", "NAME": name, "VALUE": value}));
    }
    let lease = |action: &str, name: &str, more: Value| {
        let request = with(&json!({"TASK": "LEASE", "ACTION": action, "NAME": name, "HOLDER": "ana"}), more);
        ask(node, &request)["FENCE"].clone()
    };
    let held = lease("ACQUIRE", "backup", json!({"TTL_MS": 3_600_000}));
    let fence = lease("ACQUIRE", "report", json!({}));
    lease("TICK", "report", json!({"FENCE": fence, "TICK": 12}));
    lease("RELEASE", "report", json!({"FENCE": fence}));
    let failure = json!({"STATUS": "NOK", "DETAIL": "it cannot be done", "RETRY": false});
    run_jobs(node, &[("done", json!({"STATUS": "OK", "RESULT": {"n": 2, "text": "Olá"}})), ("failed", failure)]);
    for (key, params, priority) in waiting() {
        ask(node, &json!({"TASK": "SUBMIT", "SERVICE": "later", "KEY": key, "PARAMS": params, "PRIORITY": priority}));
    }
    ask(node, &json!({"TASK": "SUBMIT", "SERVICE": "later", "KEY": "delayed", "DELAY_MS": 30 * 86_400_000_u64}));
    for (key, task) in [("buried", "BURY"), ("cancelled", "CANCEL")] {
        ask(node, &json!({"TASK": "SUBMIT", "SERVICE": "never", "KEY": key}));
        ask(node, &json!({"TASK": task, "KEY": key}));
    }
    let keys = ["done", "failed", "delayed", "buried", "cancelled"].into_iter().chain(waiting().map(|job| job.0));
    let ids: serde_json::Map<String, Value> = keys
        .map(|key| (key.to_owned(), node.ask(&json!({"TASK": "RESULT", "KEY": key}).to_string())["JOB_ID"].clone()))
        .collect();
    let group = node.ask(r#"{"TASK":"MEMBERS"}"#)["GROUP_ID"].clone();
    json!({"server_id": node.server_id(), "group_id": group, "jobs": ids, "held": held, "fence": fence})
}

fn wait_until_leading(node: &NodeProcess) {
    wait_until("the master to lead its own group", || {
        node.ask(r#"{"TASK":"SETTINGS","NAME":"capacity","VALUE":100}"#)["RESPONSE"] == "OK"
    });
}

fn tar(args: &[&str], directory: &Path) {
    succeeds(Command::new("tar").args(args).current_dir(directory));
}

fn fixture(release: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/fixtures/state-{release}.tar.gz"))
}

/// The only directory under `base`.
fn only_entry(base: &Path) -> PathBuf {
    let all = entries(base);
    assert_eq!(all.len(), 1, "{all:?}");
    all[0].clone()
}

#[test]
fn a_master_opens_what_release_0_1_has_written() {
    let base = tempfile::tempdir().unwrap();
    tar(&["xzf", fixture("0.1").to_str().unwrap()], base.path());
    let expected: Value = serde_json::from_slice(&fs::read(base.path().join("expected.json")).unwrap()).unwrap();
    let data = base.path().join("data");
    let port = free_port();
    // The state is stored under a machine and an address that no longer exist, as when a container is replaced.
    fs::create_dir(&data).unwrap();
    fs::rename(base.path().join("state"), data.join(format!("3fa9c1d2-172.17.0.2-{port}"))).unwrap();

    let bind = format!("127.0.0.1:{port}").parse().unwrap();
    let dialects = StateDir::find(&data, Owner::Master(bind)).unwrap().dialects();
    let known: Vec<String> =
        dialects.known().map(|(address, dialect)| format!("{address} {}", dialect.as_str())).collect();
    assert_eq!(known, [format!("{THIRD_PARTY_PEER} 2026-1")]);

    let node = NodeProcess::start_on(port, &["--data-dir", data.to_str().unwrap(), "--keep-for", "8760h"]);
    assert_eq!(node.server_id(), expected["server_id"]);
    wait_until("the master to lead its group again", || {
        let settings = node.ask(r#"{"TASK":"SETTINGS"}"#);
        let value = |name: &str| {
            settings["SETTINGS"]
                .as_array()
                .and_then(|all| all.iter().find(|one| one["NAME"] == name))
                .map(|one| one["VALUE"].clone())
        };
        value("capacity") == Some(json!(200))
            && value("hold") == Some(json!(1500))
            && value("lend") == Some(json!("group"))
    });
    assert_eq!(node.ask(r#"{"TASK":"MEMBERS"}"#)["GROUP_ID"], expected["group_id"]);

    let leases = ask(&node, &json!({"TASK": "LEASE"}));
    let lease = |name: &str| leases["LEASES"].as_array().unwrap().iter().find(|lease| lease["NAME"] == name).unwrap();
    assert_eq!((&lease("backup")["HOLDER"], &lease("backup")["FENCE"]), (&json!("ana"), &expected["held"]), "{leases}");
    assert_eq!((&lease("report")["HOLDER"], &lease("report")["TICK"]), (&Value::Null, &json!(12)), "{leases}");
    let next = ask(&node, &json!({"TASK": "LEASE", "ACTION": "ACQUIRE", "NAME": "new", "HOLDER": "rui"}));
    assert!(next["FENCE"].as_u64() > expected["fence"].as_u64(), "a fence never decreases: {next}");

    let result = |key: &str| node.ask(&json!({"TASK": "RESULT", "JOB_ID": expected["jobs"][key]}).to_string());
    // Finished jobs are kept for at most one year, and buried ones for ten.
    let done = result("done");
    if done["ERROR"] != "UNKNOWN_JOB" {
        assert_eq!((&done["STATUS"], &done["RESULT"]), (&json!("OK"), &json!({"n": 2, "text": "Olá"})), "{done}");
        assert!(result("failed")["REASON"].to_string().contains("it cannot be done"), "{}", result("failed"));
        assert_eq!(result("cancelled")["STATUS"], "CANCELLED");
    }
    assert_eq!(result("buried")["STATUS"], "BURIED");

    let mut worker = node.client();
    worker.ask(&json!({"WORKER": "ALIVE", "WORKER_UUID": "w", "SLOTS": 9, "SERVICES": ["later"]}).to_string());
    let mut jobs: Vec<Value> = waiting().iter().map(|_| worker.json()).collect();
    jobs.sort_by_key(|job| job["JOB_ID"].to_string());
    let mut awaited = waiting().map(|(key, params, _)| (expected["jobs"][key].clone(), params));
    awaited.sort_by_key(|job| job.0.to_string());
    assert_eq!(jobs.iter().map(|job| (job["JOB_ID"].clone(), job["PARAMS"].clone())).collect::<Vec<_>>(), awaited);
}

#[test]
#[ignore = "manual: writes a fixture anew with the binary of a release, at MUTIRAO_RELEASE"]
fn a_release_writes_its_fixture() {
    let program = std::env::var("MUTIRAO_RELEASE").expect("MUTIRAO_RELEASE is the path of the binary");
    let version = Command::new(&program).arg("--version").output().expect("it runs").stdout;
    let version = String::from_utf8(version).unwrap();
    let version = version.trim().trim_start_matches("node ").trim_end_matches(".0").to_owned();
    let base = tempfile::tempdir().unwrap();
    let data = base.path().join("data");
    let foreign: u16 = THIRD_PARTY_PEER.rsplit_once(':').unwrap().1.parse().unwrap();
    // A third-party 2026/1 master sends none of the native heartbeat fields.
    let alive = r#"{"SERVER_UUID":"OLD_1","TASK":"HEARTBEAT","RESPONSE":"ALIVE"}"#;
    let _peer = FakePeer::repeating(foreign, alive, ClosePolicy::Never);
    let port = free_port();
    let mut command = Command::new(program);
    command.args(["--port", &port.to_string(), "--interval", "0.5", "--timeout", "2", "--data-dir"]).arg(&data);
    command.args(["--peer", THIRD_PARTY_PEER]);
    let mut node = NodeProcess::listening(TestProcess::spawn(&mut command), port).expect("the port was free");
    wait_until_leading(&node);
    let expected = fill(&node);
    let state = only_entry(&data);
    wait_until("the dialect to be stored", || {
        fs::read_to_string(state.join("dialects.json")).is_ok_and(|text| text.contains(THIRD_PARTY_PEER))
    });
    node.process.signal(Signal::TERM);
    node.process.wait();
    fs::rename(state, base.path().join("state")).unwrap();
    fs::write(base.path().join("expected.json"), expected.to_string()).unwrap();
    tar(&["czf", fixture(&version).to_str().unwrap(), "state", "expected.json"], base.path());
}
