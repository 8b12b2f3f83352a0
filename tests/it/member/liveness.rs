//! Failure detection between real nodes that are killed, suspended and restarted.

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::fake_peer::ClosePolicy;
use crate::support::farm::{TestMaster, worker};
use crate::support::pattern::is_uuid;
use crate::support::ports::free_port;
use crate::support::site::wait_for_stderr;
use crate::support::timeouts::NO_TIMEOUTS;
use crate::support::{FakePeer, LineClient, NodeProcess, wait_for, wait_until};

/// Short timings for tests of the peer timeout.
const FAST: [&str; 4] = ["--interval", "0.2", "--timeout", "2"];
const TIMEOUT_MS: u64 = 2000;

/// Starts an ephemeral node with the given timing options and peers.
fn node(times: [&str; 4], peers: &[&str]) -> NodeProcess {
    let peers = peers.iter().flat_map(|peer| ["--peer", peer]);
    NodeProcess::start(&times.into_iter().chain(peers).collect::<Vec<_>>())
}

/// Starts two nodes that are each other's `--peer`.
fn pair(times: [&str; 4]) -> (NodeProcess, NodeProcess) {
    let port = free_port();
    let first = node(times, &[&format!("127.0.0.1:{port}")]);
    let peer = first.address();
    let second = NodeProcess::start_on(port, &[&times[..], &["--peer", &peer, "--ephemeral"]].concat());
    (first, second)
}

#[test]
fn two_nodes_see_each_other_alive_by_their_ids() {
    let (first, second) = pair(NO_TIMEOUTS);
    first.wait_status(&second.address(), "ALIVE");
    second.wait_status(&first.address(), "ALIVE");
    assert_eq!(first.entry_of(&second.address()).unwrap()["SERVER_ID"], *second.server_id());
    assert_eq!(second.entry_of(&first.address()).unwrap()["SERVER_ID"], *first.server_id());
    assert_eq!((first.nodes().len(), second.nodes().len()), (1, 1), "nobody else is here");
}

#[test]
fn a_killed_peer_is_timeout_but_not_before_its_last_answer_plus_the_timeout() {
    let (first, mut second) = pair(FAST);
    let address = second.address();
    // Gossip can show the peer as ALIVE before it has answered this node.
    wait_until("its first answer", || {
        first.entry_of(&address).is_some_and(|entry| entry["STATUS"] == "ALIVE" && entry["LEARNT"] == "configured")
    });
    second.process.kill();
    let silent = wait_for("the killed peer to be TIMEOUT", || {
        let entry = first.entry_of(&address).expect("a configured peer stays in the registry");
        (entry["STATUS"] != "ALIVE").then_some(entry)
    });
    assert_eq!(silent["STATUS"], "TIMEOUT", "{silent}");
    let age = silent["LAST_SEEN_MS"].as_u64().expect("a peer that answered was seen");
    assert!(age >= TIMEOUT_MS, "TIMEOUT only {age} ms after the last answer");
}

#[test]
fn a_peer_that_comes_back_keeps_its_id_and_leaves_no_stale_entry() {
    let state = tempfile::tempdir().unwrap();
    let port = free_port();
    let first = node(FAST, &[&format!("127.0.0.1:{port}")]);
    let peer = first.address();
    let args = [&FAST[..], &["--peer", &peer, "--data-dir", state.path().to_str().unwrap()]].concat();
    let mut second = NodeProcess::start_on(port, &args);
    let address = second.address();
    let id = second.server_id();
    first.wait_status(&address, "ALIVE");
    second.process.kill();
    first.wait_status(&address, "TIMEOUT");
    let second = NodeProcess::start_on(port, &args);
    first.wait_status(&address, "ALIVE");
    assert_eq!(second.server_id(), id, "the identity is durable");
    let nodes = first.nodes();
    assert_eq!(nodes.len(), 1, "one node, one entry: {nodes:?}");
    assert_eq!(nodes[0]["SERVER_ID"], *id);
}

#[test]
fn sigterm_says_goodbye_and_ends_with_zero() {
    let (first, mut second) = pair(NO_TIMEOUTS);
    let address = second.address();
    first.wait_status(&address, "ALIVE");
    second.wait_status(&first.address(), "ALIVE");
    second.process.signal(Signal::TERM);
    assert_eq!(second.process.wait().0.code(), Some(0));
    first.wait_status(&address, "LEFT");
    assert_eq!(first.entry_of(&address).unwrap()["STOPPED_CLEANLY"], true);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_stopped_peer_goes_from_left_to_timeout_in_nodes_and_elect_and_alarms_nobody() {
    let port = free_port();
    let address = format!("127.0.0.1:{port}");
    let first = NodeProcess::start(&[&FAST[..], &["--peer", &address, "--log-level", "info"]].concat());
    let second = NodeProcess::start_on(port, &[&FAST[..], &["--peer", &first.address(), "--ephemeral"]].concat());
    let elect = || first.ask(r#"{"TASK":"ELECT"}"#);
    let as_voter = || {
        let voters = elect()["VOTERS"].as_array().unwrap().clone();
        voters.into_iter().find(|it| it["ADDRESS"] == *address).map(|it| it["STATUS"].clone()).unwrap_or_default()
    };
    wait_until("the second to vote", || as_voter() == "ALIVE");
    wait_until("the leases, as for `why`", || first.ask(r#"{"TASK":"LEASE"}"#)["RESPONSE"] == "OK");
    second.process.signal(Signal::INT);
    wait_until("the goodbye", || first.entry_of(&address).unwrap()["STOPPED_CLEANLY"] == true);
    wait_until("the timeout", || {
        // ELECT is asked first, so a peer that is still LEFT afterwards cannot have been TIMEOUT there.
        let voter = as_voter();
        let status = first.status_of(&address).unwrap();
        assert!(voter == "LEFT" || status == "TIMEOUT", "{voter} in ELECT, but {status} in NODES");
        status == "TIMEOUT"
    });
    assert_eq!(as_voter(), "TIMEOUT");
    assert_eq!(first.entry_of(&address).unwrap()["STOPPED_CLEANLY"], true);
    wait_until("the majority to be missed", || elect()["REASON"].to_string().contains("voters are missing"));
    assert!(!first.ok("doctor").contains(&address));
    let log = first.process.stderr.text();
    assert!(!log.contains("TIMEOUT") && !log.contains("QUORUM"), "{log}");
}

#[test]
fn peers_with_one_id_and_few_values_are_listed_as_they_are() {
    let student = || {
        let alive = |_: &Value| Some(json!({"TASK": "HEARTBEAT", "RESPONSE": "ALIVE", "SERVER_ID": "example"}));
        FakePeer::replying(free_port(), "example", alive, |connection| {
            while connection.receive().is_some() {
                connection.send_json(&json!({"TASK": "LOAD", "RESPONSE": "OK", "PENDING": 7}));
            }
        })
    };
    let peers = [student(), student()];
    let node = node(FAST, &[&peers[0].address(), &peers[1].address()]);
    wait_until("both loads", || node.nodes().iter().filter(|it| it["PENDING"] == 7).count() == 2);
    let rows = node.nodes();
    assert_eq!((&rows[0]["KEY"], &rows[1]["KEY"]), (&rows[0]["ADDRESS"], &json!("example")));
    assert_eq!(rows[0]["CPU"], 50.0);
    assert_eq!(rows[0]["UNREPORTED"], json!(["CPU", "MEMORY", "RUNNING", "WORKERS", "SATURATED"]));
    for command in ["status", "member ls"] {
        let text = node.ok(command);
        let is_row = |line: &&str| line.starts_with("example ") && line.contains(" ? ") && line.contains(" 7 ");
        assert_eq!(text.lines().filter(is_row).count(), 2, "{text}");
    }
}

#[test]
fn a_pending_answer_is_flushed_at_shutdown() {
    let mut node = node(NO_TIMEOUTS, &[]);
    let mut client = node.client();
    client.ask(r#"{"TASK":"EVENTS"}"#);
    node.process.signal(Signal::INT);
    let lines = client.until_closed();
    assert!(lines.iter().any(|line| line.contains(r#""STOPPING""#)), "the stream ends without STOPPING: {lines:?}");
    assert_eq!(node.process.wait().0.code(), Some(0));
}

#[test]
fn a_second_signal_ends_the_node_at_once() {
    // Neither the job nor the grace period ends within the test, so only the second signal can end the node.
    let mut master = TestMaster::start(&["--grace", "1h"]);
    let _worker = worker(&master, "w", &[]);
    master.submit("sleep", json!({"ms": 500_000}));
    wait_until("the job to run", || master.count("RUNNING") == 1);
    let node = &mut master.node.process;
    node.signal(Signal::INT);
    // Wait before the second signal, because signals that arrive together are coalesced.
    wait_for_stderr(node, "stopping: waiting for 1 running job");
    node.signal(Signal::INT);
    assert_eq!(node.wait().0.code(), Some(130), "the code of an end without goodbye");
}

#[test]
fn a_stopped_process_is_timeout_and_both_sides_recover_when_it_resumes() {
    let (first, second) = pair(FAST);
    let one = first.address();
    let two = second.address();
    first.wait_status(&two, "ALIVE");
    second.wait_status(&one, "ALIVE");
    second.process.signal(Signal::STOP);
    first.wait_status(&two, "TIMEOUT");
    second.process.signal(Signal::CONT);
    first.wait_status(&two, "ALIVE");
    second.wait_status(&one, "ALIVE");
    assert_eq!(first.nodes().len(), 1, "{:?}", first.nodes());
    assert_eq!(second.nodes().len(), 1, "{:?}", second.nodes());
}

#[test]
fn a_port_can_be_used_again_at_once_after_kill_9() {
    let mut node = NodeProcess::start(&[]);
    let mut client = node.client();
    client.ask(r#"{"TASK":"HEARTBEAT"}"#);
    node.process.kill();
    // A connection of the killed node still lingers on this port, which must not prevent a new node from binding it.
    let again = NodeProcess::start_on(node.port, &["--ephemeral"]);
    again.assert_healthy();
    assert_eq!(client.until_closed(), Vec::<String>::new());
}

/// Reads an EVENTS stream until an event of `kind` for `address` arrives. Asserts that sequence numbers have no gaps.
fn await_event(stream: &mut LineClient, last: &mut u64, kind: &str, address: &str) -> Value {
    loop {
        let event = stream.json();
        let number = event["SEQ"].as_u64().unwrap_or_else(|| panic!("no SEQ in {event}"));
        assert_eq!(number, *last + 1, "a gap in the stream at {event}");
        *last = number;
        if event["EVENT"] == kind && event["ADDRESS"] == address {
            return event;
        }
    }
}

#[test]
fn the_event_stream_reports_a_peers_lifecycle() {
    let port = free_port();
    let address = format!("127.0.0.1:{port}");
    let first = node(FAST, &[&address]);
    let mut stream = first.client();
    let begin = stream.ask(r#"{"TASK":"EVENTS"}"#);
    assert_eq!(begin["RESPONSE"], "OK", "{begin}");
    let mut last = begin["SEQ"].as_u64().expect("the number of the last event before the stream");

    let mut second = NodeProcess::start_on(port, &[&FAST[..], &["--ephemeral"]].concat());
    let alive = await_event(&mut stream, &mut last, "PEER_ALIVE", &address);
    assert!(alive["SERVER_ID"].as_str().is_some_and(is_uuid), "{alive}");
    assert!(alive["DETAIL"].as_str().is_some_and(|detail| !detail.is_empty()), "{alive}");
    second.process.kill();
    await_event(&mut stream, &mut last, "PEER_TIMEOUT", &address);
    let second = NodeProcess::start_on(port, &[&FAST[..], &["--ephemeral", "--peer", &first.address()]].concat());
    await_event(&mut stream, &mut last, "PEER_ALIVE", &address);
    second.process.signal(Signal::TERM);
    await_event(&mut stream, &mut last, "PEER_LEFT", &address);
}

#[test]
fn a_node_learns_a_native_peer_from_its_heartbeat() {
    let first = node(NO_TIMEOUTS, &[]);
    let second = node(NO_TIMEOUTS, &[&first.address()]);
    first.wait_status(&second.address(), "ALIVE");
    let entry = first.entry_of(&second.address()).unwrap();
    assert_eq!(entry["LEARNT"], "heartbeat", "{entry}");
    assert_eq!(entry["SERVER_ID"], *second.server_id());
}

#[test]
fn a_peer_of_2026_1_that_answers_with_server_uuid_is_alive() {
    let answer = r#"{"SERVER_UUID": "Master_B", "TASK": "HEARTBEAT", "RESPONSE": "ALIVE"}"#;
    let peer = FakePeer::repeating(free_port(), answer, ClosePolicy::Never);
    let node = node(NO_TIMEOUTS, &[&peer.address()]);
    node.wait_status(&peer.address(), "ALIVE");
    assert_eq!(node.entry_of(&peer.address()).unwrap()["SERVER_ID"], "Master_B");
    let first = &peer.recorded()[0].line;
    assert_eq!(first["TASK"], "HEARTBEAT", "{first}");
    assert!(first["SERVER_UUID"].is_string(), "a 2026/1 peer is shown SERVER_UUID: {first}");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_peer_that_closes_after_each_answer_has_not_failed() {
    let answer = r#"{"TASK": "HEARTBEAT", "RESPONSE": "ALIVE", "SERVER_ID": "seed-1"}"#;
    let peer = FakePeer::repeating(free_port(), answer, ClosePolicy::AfterAnswer);
    let node = node(FAST, &[&peer.address()]);
    let mut stream = node.client();
    stream.ask(r#"{"TASK":"EVENTS"}"#);
    // Twenty heartbeats take longer than the timeout, so the peer only stays ALIVE if its answers count.
    wait_until("twenty heartbeats to be answered", || peer.recorded().len() >= 20);
    assert_eq!(node.status_of(&peer.address()).as_deref(), Some("ALIVE"));
    node.process.signal(Signal::TERM);
    let events = stream.until_closed().join("\n");
    assert!(!events.contains("PEER_TIMEOUT"), "{events}");
}

#[test]
fn a_peer_may_be_named_and_a_node_that_names_itself_leaves_itself_out() {
    let second = node(NO_TIMEOUTS, &[]);
    let port = free_port();
    let own = format!("127.0.0.1:{port}");
    let named = format!("localhost:{}", second.port);
    let args = [&NO_TIMEOUTS[..], &["--ephemeral", "--peer", &own, "--peer", &named]].concat();
    let first = NodeProcess::start_on(port, &args);
    wait_until("the named peer to be the only one, and ALIVE", || {
        let nodes = first.nodes();
        nodes.len() == 1 && nodes[0]["STATUS"] == "ALIVE" && nodes[0]["SERVER_ID"] == *second.server_id()
    });
}

#[test]
fn the_registry_is_printed_every_interval_in_the_starter_programs_format() {
    let (first, second) = pair(NO_TIMEOUTS);
    let id = second.server_id();
    let own = &first.server_id()[..8];
    let prefix = format!("[{own}] registry: ");
    let alive = wait_for("a printed registry that shows the peer ALIVE", || {
        let lines = first.process.stdout.lines();
        let mut registries = lines.iter().rev().filter_map(|line| line.strip_prefix(&prefix));
        let found = registries.find(|registry| registry.contains("ALIVE"))?;
        Some(serde_json::from_str::<Value>(found).unwrap_or_else(|error| panic!("`{found}` is not JSON: {error}")))
    });
    let entry = &alive[&id];
    assert_eq!(entry["server_id"], *id, "{alive}");
    assert_eq!(entry["host"], "127.0.0.1");
    assert_eq!(entry["port"], second.port);
    assert_eq!(entry["status"], "ALIVE");
    assert!(entry["last_seen"].is_number(), "{entry}");
}

#[test]
fn output_json_prints_nothing_but_json_lines() {
    let peer = node(NO_TIMEOUTS, &[]);
    let node = NodeProcess::start(&[&NO_TIMEOUTS[..], &["--peer", &peer.address(), "--output", "json"]].concat());
    wait_until("five printed lines", || node.process.stdout.lines().len() >= 5);
    for line in node.process.stdout.lines() {
        let value: Result<Value, _> = serde_json::from_str(&line);
        assert!(value.is_ok_and(|value| value.is_object()), "not a JSON object: `{line}`");
    }
}

#[test]
fn nodes_can_be_asked_for_one_peer_by_id_address_and_name() {
    let (first, second) = pair(NO_TIMEOUTS);
    first.wait_status(&second.address(), "ALIVE");
    let id = second.server_id();
    let queries = [("SERVER_ID", id.clone()), ("ADDRESS", second.address()), ("NAME", id[..8].to_owned())];
    for (field, value) in queries {
        let answer = first.ask(&format!(r#"{{"TASK":"NODES","{field}":"{value}"}}"#));
        assert_eq!(answer["NODES"].as_array().map(Vec::len), Some(1), "by {field}: {answer}");
        assert_eq!(answer["NODES"][0]["SERVER_ID"], *id, "by {field}: {answer}");
        assert_eq!(answer["MORE"], false, "by {field}: {answer}");
    }
    let nobody = first.ask(r#"{"TASK":"NODES","SERVER_ID":"nobody"}"#);
    assert_eq!(nobody["ERROR"], "NOT_FOUND", "{nobody}");
}

#[test]
fn a_large_registry_is_listed_in_pages_without_gap_or_repetition() {
    // Nothing listens on these addresses, but configured peers are listed in the registry anyway.
    let peers: Vec<String> = (0..150).map(|index| format!("127.0.0.2:{}", 2000 + index)).collect();
    let node = node(NO_TIMEOUTS, &peers.iter().map(String::as_str).collect::<Vec<_>>());
    let mut client = node.client();
    let mut keys: Vec<String> = Vec::new();
    let mut pages = 0;
    loop {
        let after = keys.last().map(|key| format!(r#","AFTER":"{key}""#)).unwrap_or_default();
        let page = client.ask(&format!(r#"{{"TASK":"NODES"{after}}}"#));
        let entries = page["NODES"].as_array().unwrap_or_else(|| panic!("no NODES in {page}"));
        assert!(entries.len() <= mutirao_wire::NODES_PAGE);
        keys.extend(entries.iter().map(|entry| entry["KEY"].as_str().expect("KEY is a string").to_owned()));
        pages += 1;
        if page["MORE"] != true {
            break;
        }
        assert!(pages < 10, "pages without end");
    }
    assert_eq!(pages, 3);
    assert_eq!(keys.len(), 150);
    assert!(keys.windows(2).all(|two| two[0] < two[1]), "keys are in order, none twice");
}
