//! Tests the dialects described in docs/protocol/variants.md. Their long timeouts are tested with a virtual clock.

use std::sync::Mutex;

use mutirao_core::{Core, Input, Startup};
use mutirao_state_machine::{Config, Identity, LinkId, Output, WorkerConfig};
use mutirao_wire::time::Time;
use mutirao_wire::{Role, ServerId, decode, encode};
use serde_json::{Value, json};

use crate::support::fake_peer::FakePeer;
use crate::support::farm::{TestMaster, worker_command};
use crate::support::ports::free_port;
use crate::support::process::TestProcess;
use crate::support::server::ManualServer;
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::student::{StudentConn, one_shot};
use crate::support::{NodeProcess, pattern, wait_until};

fn envelope(kind: &str, payload: Value) -> Value {
    json!({"version": "1.3", "type": kind, "request_id": "r", "group": "grupo-01", "source": "theirs",
        "destination": "master", "timestamp": "2026-10-01T13:06:01.723+00:00", "payload": payload})
}

fn register(worker: &str) -> Value {
    envelope("register_worker", json!({"worker_id": worker, "label": format!("label-{worker}")}))
}

fn beat(worker: &str) -> Value {
    envelope("heartbeat", json!({"worker_id": worker, "seq": 1}))
}

/// The answer of a version 1.0 master to this line.
fn answer(line: &Value) -> Value {
    match line["type"].as_str() {
        Some("register_worker") => envelope("registration_ack", json!({"status": "registered"})),
        Some("heartbeat") => envelope("heartbeat_ack", json!({"status": "ok", "seq": line["payload"]["seq"]})),
        _ => envelope("error", json!({"code": "invalid_envelope", "detail": "keys are missing"})),
    }
}

fn poll() -> Value {
    json!({"WORKER_ID": "T", "TASK": "HEARTBEAT"})
}

fn ack(task: Option<&str>) -> Value {
    json!({"TASK": "HEARTBEAT_ACK", "RESPONSE": "ALIVE", "HAS_TASK": task.is_some(), "DATA": task})
}

fn official(kind: &str, payload: Value) -> Value {
    json!({"type": kind, "request_id": "r", "payload": payload})
}

fn ask_for_help(master: &TestMaster, address: &str) -> Value {
    let need =
        json!({"master_id": "O", "current_load": 150, "capacity": 100, "workers_needed": 1, "master_address": address});
    master.ask(&official("request_help", need))["type"].take()
}

fn worker_of(master: &FakePeer) -> TestProcess {
    TestProcess::spawn(&mut worker_command(&master.address(), "ours", &["--interval", "0.2"]))
}

#[test]
fn a_master_gives_every_status_and_error_of_version_1() {
    let master = TestMaster::start(&[]);
    let mut first = master.node.client();
    let changed = |key: &str, value: Value| {
        let mut line = beat("a");
        line[key] = value;
        line
    };
    for (line, key, expected) in [
        (changed("version", json!("2.0")), "code", "unsupported_version"),
        (beat("a"), "code", "not_registered"),
        (register("a"), "status", "registered"),
        (register("a"), "status", "already_registered"),
        (register("b"), "reason", "connection_already_bound"),
        (beat("b"), "code", "identity_mismatch"),
        (changed("timestamp", Value::Null), "code", "invalid_envelope"),
        (json!([1]), "code", "invalid_envelope"),
        (changed("type", json!("coffee")), "code", "unknown_type"),
        (changed("payload", json!({"worker_id": "a"})), "code", "invalid_payload"),
        (beat("a"), "status", "ok"),
    ] {
        first.send_line(&envelope("error", json!({})).to_string());
        assert_eq!(first.ask(&line.to_string())["payload"][key], expected, "{line}");
    }
    assert_eq!(first.ask("{'a': 1}")["payload"]["code"], "invalid_json");
    assert_eq!(master.ask(&register("a"))["payload"]["reason"], "duplicate_identity");
    assert!(master.worker("label-a").is_some());
    assert_eq!(first.ask(&"x".repeat(66_000))["payload"]["code"], "frame_too_large");
    drop(first);
    wait_until("the worker to leave", || master.worker("label-a").is_none());
    let again = master.ask(&register("a"))["payload"].take();
    assert_eq!((&again["status"], &again["reconnections"]), (&json!("reconnected"), &json!(1)));
}

#[test]
fn a_master_of_version_1_is_a_living_peer_and_gets_our_worker_on_each_connection() {
    let master = FakePeer::start(free_port(), "s", false, |conn| {
        while let Some(line) = conn.receive_any().filter(|line| line["type"] != "heartbeat") {
            conn.send_json(&answer(&line));
        }
    });
    let _worker = worker_of(&master);
    master.wait_count("first heartbeats", 2, |line| line["payload"]["seq"] == 1);
    let expected = json!({"version": "1.0", "type": "register_worker", "request_id": "<uuid>", "group": "grupo-01",
        "source": "ours", "destination": "master", "timestamp": "<string>", "payload": {"worker_id": "<uuid>", "label": "ours"}});
    assert!(master.count(|line| pattern::matches(&expected, line).is_ok()) >= 2, "{:?}", master.lines());
    let peer = NodeProcess::start(&["--peer", &master.address()]);
    peer.wait_status(&master.address(), "ALIVE");
    assert!(peer.nodes().iter().any(|node| node["NAME"] == "theirs"));
}

/// Runs a node with one link on a virtual clock. Returns the times, in milliseconds, at which it sends messages and
/// closes the link.
fn timeline(config: Config, lines: &[(u64, Value)]) -> (Vec<u64>, u64) {
    let identity = Identity { server_id: ServerId::new("own").unwrap(), name: "own".to_owned() };
    let startup = Startup::new(config, identity, 1, 1).unwrap();
    let mut node = Core::start(startup, std::time::Duration::ZERO, Time::ZERO).unwrap();
    node.handle(Input::Tick, Time::ZERO);
    let opened = |output| if let Output::Open { link, .. } = output { Some(link) } else { None };
    let link = std::iter::from_fn(|| node.poll_output()).find_map(opened).unwrap_or(LinkId(2));
    let local = "127.0.0.1:1".parse().unwrap();
    let mut sent = Vec::new();
    node.handle(Input::LinkOpened { link, local, remote: local }, Time::ZERO);
    for ms in (0..60_000).step_by(100) {
        let now = Time::from_micros(ms * 1000);
        node.handle(Input::Tick, now);
        for (_, line) in lines.iter().filter(|(at, _)| *at == ms) {
            node.handle(Input::Message { link, message: decode(line.to_string().as_bytes()).unwrap() }, now);
        }
        node.handle(Input::Settle, now);
        while let Some(output) = node.poll_output() {
            match output {
                Output::Send { link: to, .. } if to == link => sent.push(ms),
                Output::Close { link: closed } if closed == link => return (sent, ms),
                _ => {}
            }
        }
    }
    panic!("the link stays open after {sent:?}")
}

#[test]
fn the_times_of_version_1_are_kept() {
    assert_eq!(timeline(Config::default(), &[(0, register("a")), (14_000, beat("a"))]), (vec![0, 14_000], 29_000));
    let worker =
        Some(WorkerConfig { masters: vec!["127.0.0.1:1".parse().unwrap()], slots: 1, grace: Default::default() });
    let config = Config { role: Role::Worker, worker, ..Config::default() };
    let late = envelope("heartbeat_ack", json!({"status": "ok", "seq": 2}));
    let lines = [(0, answer(&poll())), (0, answer(&register("a"))), (2_900, answer(&beat("a"))), (8_100, late)];
    assert_eq!(timeline(config.clone(), &lines[..1]), (vec![0, 0], 3_000));
    assert_eq!(timeline(config, &lines), (vec![0, 0, 0, 5_000, 10_000, 15_000], 18_000));
}

#[test]
fn lines_of_the_variants_survive_encoding_and_need_permission() {
    let site = SecuredDir::new();
    let node = site.node("--secret-file secret");
    let login = json!({"TASK": "HELLO", "TOKEN": site.token("token", "--role worker")});
    for line in
        [register("a"), poll(), ack(None), ack(Some("x")), json!({"WORKER_ID": 7, "TASK": "RESULT", "RESULT": null})]
    {
        let message = decode(format!("{line:#}").as_bytes()).unwrap();
        let mut bytes = Vec::new();
        encode(&message, &mut bytes);
        assert_eq!((bytes.pop(), bytes.contains(&b'\n'), decode(&bytes)), (Some(b'\n'), false, Ok(message)));
        // Heartbeats are always answered.
        assert_eq!(one_shot(node.port, &line)["RESPONSE"], if line == poll() { "ALIVE" } else { "ERROR" });
    }
    let mut worker = StudentConn::connect(node.port);
    worker.ask(&login);
    assert_eq!(worker.ask(&register("a"))["payload"]["status"], "registered");
    assert_eq!(worker.ask(&poll())["HAS_TASK"], false);
}

#[test]
fn a_worker_that_asks_by_heartbeats_gets_each_job_once_and_is_not_lent() {
    let master = TestMaster::start(&["--keep", "0"]);
    let [mut worker, mut registered] = [master.node.port; 2].map(StudentConn::connect);
    registered.ask(&register("a"));
    let id = master.ask(&json!({"TASK": "HELLO"}))["SERVER_ID"].take();
    let ack = |task| {
        let mut line = ack(task);
        line["SERVER_ID"] = id.clone();
        line
    };
    assert_eq!(worker.ask(&poll()), ack(None));
    assert_eq!(ask_for_help(&master, &format!("127.0.0.1:{}", free_port())), "response_rejected");
    for user in ["ana", "bia"] {
        let job = master.submit("query", json!({"USER": user}));
        assert_eq!([worker.ask(&poll()), worker.ask(&poll())], [ack(Some(user)), ack(None)]);
        worker.send_json(&json!({"WORKER_ID": "T", "TASK": "RESULT", "RESULT": user}));
        assert_eq!(master.result(&job)["RESULT"], user);
    }
    assert_eq!(master.ask(&json!({"SERVER_UUID": "M", "WORKER_ID": "T", "TASK": "HEARTBEAT"}))["TASK"], "HEARTBEAT");
}

#[test]
fn tasks_in_the_answers_to_heartbeats_are_run_by_a_worker_and_avoided_by_a_peer() {
    for closes in [false, true] {
        let tasks = Mutex::new(vec!["ana", "bia", ""]);
        let master = FakePeer::start(free_port(), "t", false, move |conn| {
            while let Some(line) = conn.receive_any() {
                if line["TASK"] == "HEARTBEAT" {
                    conn.send_json(&ack(tasks.lock().unwrap().pop()));
                }
                if closes && line["TASK"].is_string() {
                    return;
                }
            }
        });
        let _worker = worker_of(&master);
        master
            .wait_count("the last result", 1, |line| line["RESULT"]["USER"] == "ana" && line["WORKER_ID"].is_string());
        assert_eq!(master.count(|line| line["TASK"] == "RESULT"), 3);
        assert_eq!(master.count(|line| line["RESULT"]["ERROR"].is_string()), 1);
        let peer = NodeProcess::start(&["--peer", &master.address()]);
        wait_for_stderr(&peer.process, "it gets no more heartbeats");
        peer.wait_status(&master.address(), "ALIVE");
    }
}

#[test]
fn a_worker_with_one_connection_for_each_cycle_gets_its_orders_in_answer_to_alive() {
    let other = FakePeer::master("O", |_, _| {});
    let master = TestMaster::start(&["--keep", "0"]);
    // This closure returns only after the master has noticed the disconnect.
    let cycle = |line: Value| {
        let mut client = master.node.client();
        let answer = client.ask(&line.to_string());
        client.finish();
        client.until_closed();
        answer
    };
    let own = json!({"WORKER": "ALIVE", "WORKER_UUID": "own"});
    assert_eq!(cycle(own.clone())["TASK"], "NO_TASK");
    assert_eq!(ask_for_help(&master, &other.address()), "response_accepted");
    assert_eq!(cycle(own)["payload"]["new_master_address"], other.address());
    cycle(official(
        "register_temporary_worker",
        json!({"worker_id": "guest", "original_master_address": other.address()}),
    ));
    let guest = json!({"WORKER": "ALIVE", "WORKER_UUID": "guest", "SERVER_UUID": other.address()});
    assert_eq!(master.ask(&json!({"TASK": "CONTROL", "ACTION": "RELEASE", "WORKER_UUID": "guest"}))["RESPONSE"], "OK");
    let release = cycle(guest);
    assert_eq!(release["type"], "command_release");
    assert_eq!(release["payload"]["original_master_address"], other.address());
}

#[test]
fn our_worker_follows_orders_that_answer_alive_and_end_the_connection() {
    let home = free_port();
    let away = free_port();
    let master = |port, kind, key: &str, other| {
        let order = Mutex::new(Some(official(kind, json!({key: format!("127.0.0.1:{other}")}))));
        FakePeer::start(port, "O", true, move |conn| {
            if conn.receive().is_some_and(|line| line["WORKER"] == "ALIVE") {
                conn.send_json(&order.lock().unwrap().take().unwrap_or(json!({"TASK": "NO_TASK"})));
            }
        })
    };
    let owner = master(home, "command_redirect", "new_master_address", away);
    let borrower = master(away, "command_release", "original_master_address", home);
    let _worker = worker_of(&owner);
    owner.wait_count("the worker's return", 2, |line| line["WORKER"] == "ALIVE");
    assert_eq!(borrower.count(|line| line["type"] == "register_temporary_worker"), 1);
    assert_eq!(borrower.count(|line| line["WORKER"] == "ALIVE"), 1);
}

#[test]
fn a_report_is_posted_under_the_chosen_name_and_a_refusal_is_logged() {
    let site = SecuredDir::new();
    let (supervisor, port) = crate::protocol::sprints::supervisor::supervisor(&site, "");
    let master = site.node(&format!("--supervisor http://127.0.0.1:{port} --supervisor-name farm_7"));
    wait_for_stderr(&supervisor, "farm_7 reports from 127.0.0.1");
    wait_until("the answer", || master.ask(r#"{"TASK":"HELLO"}"#)["SUPERVISOR_REACHED"] == true);

    let server = ManualServer::start();
    let master = site.node(&format!("--supervisor {}/api/report", server.url));
    let mut wire = server.accept();
    assert_eq!(wire.message().line, "POST /api/report HTTP/1.1");
    wire.send("HTTP/1.0 404 Not Found\r\n\r\n");
    drop(wire);
    wait_for_stderr(&master.process, "POST /api/report with the status 404");
    site.fails("--supervisor-name farm_7", 2, "needs --supervisor");
}
