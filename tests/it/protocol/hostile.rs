//! Tests a node against clients that are slow or numerous, never read, or speak another protocol.

use std::io::{ErrorKind, Write};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit, setrlimit};
use serde_json::{Value, json};

use crate::support::group::MasterGroup;
use crate::support::ports::free_port;
use crate::support::process::{PROGRAM, TestProcess};
use crate::support::timeouts::{NO_TIMEOUTS, STEADY};
use crate::support::wait::sleep;
use crate::support::web::send;
use crate::support::{DEADLINE, LineClient, LineRead, NodeProcess, wait_until, with};

const HEARTBEAT: &str = r#"{"TASK":"HEARTBEAT"}"#;

/// Raises the soft open-file limit to the hard limit, for this process and the nodes that it starts. Returns how many
/// connections that allows.
fn raise_open_files() -> usize {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).expect("the soft limit may be raised to the hard one");
    let spare = 200;
    limit.maximum.map_or(usize::MAX, |most| usize::try_from(most).unwrap_or(usize::MAX)).saturating_sub(spare)
}

#[test]
fn five_thousand_idle_connections_and_a_slow_drip_keep_nobody_from_an_answer() {
    let count = raise_open_files().min(5000);
    let node = NodeProcess::start(&[]);
    let mut drip = node.client();
    let mut idle = Vec::with_capacity(count);
    let text = format!("{HEARTBEAT}\n");
    let mut dripped = text.bytes();
    for index in 0..count {
        idle.push(node.client());
        if index % 200 == 0 {
            if let Some(byte) = dripped.next() {
                drip.send(&[byte]).unwrap();
            }
            node.assert_healthy();
        }
    }
    // Check that the connections are served and not merely in the backlog: the first, the last and some in between.
    for index in (0..count).step_by((count / 20).max(1)).chain([count - 1]) {
        assert_eq!(idle[index].ask(HEARTBEAT)["RESPONSE"], "ALIVE");
    }
    drip.send(&dripped.collect::<Vec<u8>>()).unwrap();
    assert_eq!(drip.json()["RESPONSE"], "ALIVE");
    drop(idle);
    node.assert_healthy();
}

#[test]
#[ignore = "waits until the node gives up on a client: .ci/run ignored"]
fn a_client_that_never_reads_is_disconnected_and_nobody_else_notices() {
    const LONG_DEADLINE: Duration = Duration::from_secs(90);
    let node = NodeProcess::start(&[]);
    let mut deaf = node.client().stream;
    deaf.set_write_timeout(Some(Duration::from_millis(500))).unwrap();
    let requests = "{\"TASK\":\"LOAD\"}\n".repeat(4096);
    let started = Instant::now();
    loop {
        match deaf.write(requests.as_bytes()) {
            Ok(_) => {}
            // The node has stopped reading from this client, and will eventually disconnect it.
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            Err(error) => {
                let closed = matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::BrokenPipe);
                assert!(closed, "expected to be disconnected, got {error}");
                break;
            }
        }
        node.assert_healthy();
        assert!(started.elapsed() < LONG_DEADLINE, "a deaf client is still connected");
    }
    node.assert_healthy();
}

#[test]
#[cfg(target_os = "linux")]
fn a_node_out_of_file_descriptors_serves_existing_clients_and_does_not_spin() {
    let port = free_port();
    let limited = r#"ulimit -n 128; exec "$0" "$@""#;
    let mut command = Command::new("sh");
    command.args(["-c", limited, PROGRAM, "--port", &port.to_string(), "--ephemeral"]);
    let node = NodeProcess::listening(TestProcess::spawn(&mut command), port).expect("the port was free");
    let mut early = node.client();
    assert_eq!(early.ask(HEARTBEAT)["RESPONSE"], "ALIVE");

    let mut many: Vec<LineClient> = (0..300).map(|_| node.client()).collect();
    let mut served = 0;
    let mut turned_away = 0;
    for client in &mut many {
        // Ignore errors: a rejected connection may already be closed.
        let _ = client.send(format!("{HEARTBEAT}\n").as_bytes());
        match client.line_within(DEADLINE) {
            LineRead::Text(line) if line.contains(r#""ALIVE""#) => served += 1,
            LineRead::Text(line) if line.contains(r#""BUSY""#) => turned_away += 1,
            LineRead::Closed => turned_away += 1,
            other => panic!("expected ALIVE, BUSY or the end of the connection, got {other:?}"),
        }
    }
    assert!(served > 20, "only {served} of 300 were served");
    assert!(turned_away > 100, "only {turned_away} of 300 were turned away, with 128 file descriptors");
    assert_eq!(early.ask(HEARTBEAT)["RESPONSE"], "ALIVE");

    let before = node.cpu_seconds();
    assert_eq!(early.line_within(Duration::from_secs(1)), LineRead::TimedOut);
    let used = node.cpu_seconds() - before;
    assert!(used < 0.5, "{used} s of CPU in a second of nothing to do");

    drop(many);
    wait_until("a new connection to be served", || {
        let Ok(mut client) = LineClient::connect(port) else { return false };
        let _ = client.send(format!("{HEARTBEAT}\n").as_bytes());
        matches!(client.line_within(DEADLINE), LineRead::Text(line) if line.contains(r#""ALIVE""#))
    });
}

#[test]
fn http_is_recognised_when_its_method_comes_in_pieces() {
    let node = NodeProcess::start(&[]);
    for cut in 1..4 {
        let mut stream = send(node.port, &b"GET / HTTP/1.0\r\n\r\n"[..cut]);
        sleep(Duration::from_millis(20));
        stream.send(&b"GET / HTTP/1.0\r\n\r\n"[cut..]);
        let answer = stream.rest();
        assert!(answer.starts_with("HTTP/1.1 200 "), "cut at {cut}: {answer:?}");
    }
    node.assert_healthy();
}

/// The number of heartbeats that the node reports having answered.
fn heartbeats(node: &NodeProcess) -> u64 {
    let hello = node.ask(r#"{"TASK":"HELLO"}"#);
    hello["HEARTBEATS"].as_u64().unwrap_or_else(|| panic!("no HEARTBEATS in {hello}"))
}

#[test]
fn lines_in_the_body_of_a_post_are_never_tasks() {
    let node = NodeProcess::start(&[]);
    let before = heartbeats(&node);
    let body = format!("{HEARTBEAT}\n").repeat(20);
    let head =
        format!("POST / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len());
    for pieces in [
        vec![format!("{head}{body}")],
        vec![head.clone(), body.clone()],
        vec!["P".to_owned(), head[1..].to_owned(), body.clone()],
    ] {
        let mut stream = send(node.port, "");
        for piece in &pieces {
            // It is also acceptable for the node to have closed the connection already.
            if stream.try_send(piece).is_err() {
                break;
            }
            sleep(Duration::from_millis(20));
        }
        let answer = stream.rest();
        assert!(!answer.contains("ALIVE"), "a task in a body was answered: {answer}");
    }
    assert_eq!(heartbeats(&node), before, "a task in a body was dispatched");
}

#[test]
fn tls_is_told_to_speak_plain_text_and_closed() {
    let node = NodeProcess::start(&[]);
    let answer = send(node.port, [0x16, 0x03, 0x01, 0x00, 0x05, b'h', b'e', b'l', b'l', b'o']).rest();
    assert!(answer.lines().count() == 1 && answer.contains("connect without TLS"), "{answer}");
    node.assert_healthy();
}

#[test]
fn objects_are_answered_however_programs_send_them() {
    let node = NodeProcess::start(&[]);
    for text in [
        format!("{HEARTBEAT}{HEARTBEAT}"),
        format!("{HEARTBEAT}\0{HEARTBEAT}\0"),
        format!("\u{feff}{HEARTBEAT}\r\n{HEARTBEAT}"),
        format!("\0\u{14}{HEARTBEAT}\0\u{14}{HEARTBEAT}"),
        "{\r\n  \"TASK\": \"HEARTBEAT\"\r\n}\r\n".repeat(2),
    ] {
        let mut client = node.client();
        client.send(text.as_bytes()).unwrap();
        for _ in 0..2 {
            assert_eq!(client.json()["RESPONSE"], "ALIVE", "{text:?}");
        }
    }
}

#[test]
fn a_line_that_is_no_json_is_refused_once_with_the_cause() {
    let node = NodeProcess::start(&[]);
    for (text, cause) in [
        ("{'TASK': 'HEARTBEAT'}", "single quotes"),
        ("[\n  {\n    \"TASK\": \"HEARTBEAT\"\n  }\n]\n", "array"),
        ("{\n  \u{201c}TASK\u{201d}: \u{201c}HEARTBEAT\u{201d}\n}\n", "typographic quotes"),
        ("{\"TASK\": \"HEARTBEAT\"\n", "closing bracket is missing"),
    ] {
        let mut client = node.client();
        client.send(text.as_bytes()).unwrap();
        let answer = client.json();
        assert!(answer["DETAIL"].as_str().unwrap().contains(cause), "{text}: {answer}");
        assert_eq!(client.ask(HEARTBEAT)["RESPONSE"], "ALIVE", "{text}: one error");
    }
}

#[test]
fn a_word_that_only_begins_like_http_is_a_line() {
    let node = NodeProcess::start(&[]);
    for text in ["GETTING", "POSTER", "get /", "G"] {
        let answer = node.ask(text);
        assert_eq!(answer["ERROR"], "BAD_JSON", "`{text}`: {answer}");
    }
}

#[test]
fn a_line_longer_than_the_limit_is_an_error_and_the_end_of_the_connection() {
    let node = NodeProcess::start(&[]);
    for newline in ["\n", ""] {
        let mut client = node.client();
        let line = format!(r#"{{"TASK":"HEARTBEAT","X":"{}"}}"#, "x".repeat(mutirao_wire::MAX_LINE_BYTES));
        // The node may close before the last byte is written.
        let _ = client.send(format!("{line}{newline}").as_bytes());
        let lines = client.until_closed();
        assert_eq!(lines.len(), 1, "{lines:?}");
        let answer: serde_json::Value = serde_json::from_str(&lines[0]).unwrap();
        assert_eq!(answer["ERROR"], "LINE_TOO_LONG", "{answer}");
    }
}

#[test]
fn a_line_of_exactly_the_limit_is_read() {
    let node = NodeProcess::start(&[]);
    let frame = r#"{"TASK":"HEARTBEAT","X":""}"#;
    let line = frame.replace(r#""""#, &format!(r#""{}""#, "x".repeat(mutirao_wire::MAX_LINE_BYTES - frame.len())));
    assert_eq!(line.len(), mutirao_wire::MAX_LINE_BYTES);
    assert_eq!(node.ask(&line)["RESPONSE"], "ALIVE");
}

#[test]
fn a_half_closed_connection_gets_all_its_answers_and_then_the_end() {
    let node = NodeProcess::start(&[]);
    let mut client = node.client();
    client.send(format!("{HEARTBEAT}\n{{\"TASK\":\"LOAD\"}}\n{{\"TASK\":\"HELLO\"}}").as_bytes()).unwrap();
    client.finish();
    let answers: Vec<serde_json::Value> =
        client.until_closed().iter().map(|line| serde_json::from_str(line).unwrap()).collect();
    let tasks: Vec<&str> = answers.iter().filter_map(|answer| answer["TASK"].as_str()).collect();
    assert_eq!(tasks, ["HEARTBEAT", "LOAD", "HELLO"]);
}

#[test]
fn a_half_closed_stream_continues() {
    let port = free_port();
    let address = format!("127.0.0.1:{port}");
    let node = NodeProcess::start(&[&NO_TIMEOUTS[..], &["--peer", &address]].concat());
    let mut stream = node.client();
    stream.send(b"{\"TASK\":\"EVENTS\"}\n").unwrap();
    stream.finish();
    assert_eq!(stream.json()["RESPONSE"], "OK");
    let _peer = NodeProcess::start_on(port, &["--ephemeral"]);
    let event = stream.json();
    assert_eq!(event["TASK"], "EVENTS", "{event}");
    assert!(event["EVENT"].is_string(), "{event}");
}

/// Election and log messages that a non-member might send. Each is in the members' format, and valid except for the
/// part that it varies.
fn forged_raft_messages(group: &str, to: u64, from: u64) -> Vec<Value> {
    let most = (1_u64 << 53) - 1;
    let head = |task: &str, kind: &str, term: u64, rest: Value| {
        with(&json!({"TASK": task, "KIND": kind, "GROUP_ID": group, "FROM": from, "TO": to, "TERM": term}), rest)
    };
    let vote = |kind: &str, term: u64, index: u64| {
        let log = json!({"LAST_LOG_INDEX": index, "LAST_LOG_TERM": term, "COMMIT_INDEX": index, "COMMIT_TERM": term, "TRANSFER": true});
        head("ELECT", kind, term, log)
    };
    let append = |term: u64, prev: u64, entries: Value| {
        let log = json!({"PREV_LOG_INDEX": prev, "PREV_LOG_TERM": 1, "LEADER_COMMIT": most, "ENTRIES": entries});
        head("AGREE", "APPEND", term, log)
    };
    let set = |index: u64| json!({"INDEX": index, "TERM": 9, "DO": "SET", "NAME": "capacity", "VALUE": 1});
    let snapshot = |offset: u64, done: bool| {
        let piece = json!({"LAST_INCLUDED_INDEX": most, "LAST_INCLUDED_TERM": 9, "VOTERS": [from], "LEARNERS": [], "OFFSET": offset, "DATA": "{}", "DONE": done});
        head("AGREE", "SNAPSHOT", 9, piece)
    };
    let mut lines = Vec::new();
    for term in [0, 1, 99, most] {
        lines.extend([vote("VOTE", term, most), vote("PRE_VOTE", term, 0), head("ELECT", "NOW", term, json!({}))]);
        lines.push(head("AGREE", "HEARTBEAT", term, json!({"LEADER_COMMIT": most, "CONTEXT": "1"})));
        lines.extend([append(term, 1, json!([])), append(term, most, json!([set(most)]))]);
        // Entries with a gap, in reverse order, and duplicated.
        lines.extend([append(term, 1, json!([set(2), set(9)])), append(term, 3, json!([set(5), set(4), set(4)]))]);
    }
    lines.extend([snapshot(0, true), snapshot(0, false), snapshot(most, true)]);
    // Vary the addressing: an unknown sender, the receiver as sender, an unknown receiver, and another group.
    for (field, value) in
        [("FROM", json!(77)), ("FROM", json!(to)), ("TO", json!(77)), ("GROUP_ID", json!("ffffffff-0000"))]
    {
        let mut line = vote("VOTE", 99, most);
        line[field] = value;
        lines.push(line);
    }
    lines
}

#[test]
fn non_members_can_change_neither_the_leader_nor_the_ledger() {
    let masters = MasterGroup::started(3, &STEADY);
    let leader = masters.wait_leader();
    assert_eq!(masters.set(leader, "capacity", 44)["RESPONSE"], "OK");
    let stands = |nth: usize| {
        let elect = masters.ask(nth, &json!({"TASK": "ELECT"}));
        ["GROUP_ID", "STATE", "TERM", "LEADER", "QUORUM"].map(|field| elect[field].clone())
    };
    for nth in [leader, (leader + 1) % 3] {
        let elect = masters.ask(nth, &json!({"TASK": "ELECT"}));
        let before = stands(nth);
        let to = elect["RAFT_ID"].as_u64().unwrap();
        let group = elect["GROUP_ID"].as_str().unwrap();
        let other =
            if nth == leader { elect["VOTERS"][0]["RAFT_ID"].as_u64() } else { elect["LEADER_RAFT_ID"].as_u64() };
        let from = other.filter(|other| *other != to).unwrap_or(to % 3 + 1);
        let mut stranger = masters.node(nth).client();
        let lines = forged_raft_messages(group, to, from);
        for line in &lines {
            let answer = stranger.ask(&line.to_string());
            assert_eq!(answer["RESPONSE"], "ERROR", "{line} was answered {answer}");
            // A malformed message is refused as such, and all others because the sender has not proved the key.
            let code = answer["ERROR"].as_str().unwrap();
            assert!(matches!(code, "NOT_A_MEMBER" | "BAD_FIELD"), "{line} was answered {answer}");
        }
        // Try a proof with an unknown key. Later messages must be refused too.
        let challenge = json!({"TASK": "HELLO", "SERVER_ID": "stranger", "GROUP_ID": group, "RAFT_ID": from, "RUN": "1".repeat(32), "CHALLENGE": "0".repeat(32)});
        assert_eq!(stranger.ask(&challenge.to_string())["RESPONSE"], "OK");
        let wrong = stranger.ask(&json!({"TASK": "HELLO", "PROOF": "0".repeat(64)}).to_string());
        assert_eq!(wrong["ERROR"], "NOT_A_MEMBER", "{wrong}");
        for line in &lines {
            assert_eq!(stranger.ask(&line.to_string())["RESPONSE"], "ERROR");
        }
        // Unsolicited answers get no reply and have no effect.
        for line in [
            json!({"TASK": "ELECT", "RESPONSE": "OK", "KIND": "VOTE", "GROUP_ID": group, "FROM": from, "TO": to, "TERM": 99, "VOTE_GRANTED": true, "COMMIT_INDEX": 0, "COMMIT_TERM": 0}),
            json!({"TASK": "AGREE", "RESPONSE": "OK", "KIND": "APPEND", "GROUP_ID": group, "FROM": from, "TO": to, "TERM": 99, "SUCCESS": true, "MATCH_INDEX": 1_000_000, "COMMIT_INDEX": 1_000_000}),
        ] {
            stranger.send_line(&line.to_string());
        }
        assert_eq!(stranger.ask(HEARTBEAT)["RESPONSE"], "ALIVE");
        assert_eq!(stands(nth), before, "what a stranger said was believed");
    }
    (0..3).for_each(|nth| assert_eq!(masters.get(nth, "capacity"), 44));
}
