//! Tests `mutirao class record`, `mutirao class replay`, and the starter programs in examples/classroom.

use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use tempfile::{NamedTempFile, TempPath};

use crate::support::ports::free_port;
use crate::support::process::{TestProcess, command, exits};
use crate::support::{DEADLINE, NodeProcess, wait_until};

/// Starts a program, and reads its listening port from its log.
fn listening(command: &mut Command) -> NodeProcess {
    let mut process = TestProcess::spawn(command);
    let port = process.logged_port("listening on");
    NodeProcess { process, port }
}

/// Runs a command that must exit with `code`, and returns both of its output streams.
fn printed(code: i32, args: &[&str]) -> String {
    let (output, errors) = exits(code, &mut command(args));
    output + &errors
}

/// A recording of requests and answers, with one connection for each client.
fn recording(exchanges: &[(u8, Value, Value)]) -> TempPath {
    let mut file = NamedTempFile::new().unwrap();
    for (conn, request, answer) in exchanges {
        let client = &*format!("W{conn}");
        for (dir, from, to, line) in [("c>s", client, "M", request), ("s>c", "M", client, answer)] {
            let raw = format!("{line}\n");
            writeln!(file, "{}", json!({"t":1,"ev":"data","conn":conn,"dir":dir,"from":from,"to":to,"raw":raw}))
                .unwrap();
        }
    }
    file.into_temp_path()
}

#[test]
fn every_byte_is_passed_on_and_recorded_also_after_a_half_close() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let directory = tempfile::tempdir().unwrap();
    let to = server.local_addr().unwrap().to_string();
    let file = directory.path().join("talk");
    let mut relay = listening(command(["class", "record", "--to", &to, "--output"]).arg(&file));
    let sent = [b"{\"TOKEN\":\"hush\"}\r\n\xff\x1b[2J\n\n", "é".repeat(600_000).as_bytes()].concat();
    std::thread::spawn(move || {
        let mut link = server.accept().unwrap().0;
        let mut bytes = Vec::new();
        link.read_to_end(&mut bytes).and_then(|_| link.write_all(&bytes)).unwrap();
    });
    let mut client = TcpStream::connect(relay.address()).unwrap();
    let mut echo = Vec::new();
    client.set_read_timeout(Some(DEADLINE)).unwrap();
    client.write_all(&sent).and(client.shutdown(Shutdown::Write)).and(client.read_to_end(&mut echo)).unwrap();
    assert!(echo == sent);
    wait_until("the end", || relay.process.stderr.text().contains("closed by server"));
    for dir in ["c>s", "s>c"] {
        let text = fs::read_to_string(&file).unwrap();
        let records = text.lines().map(|line| line.parse::<Value>().unwrap()).filter(|record| record["dir"] == dir);
        let bytes = records.flat_map(|record| match record["base64"].as_str() {
            Some(exact) => BASE64_STANDARD.decode(exact).unwrap(),
            None => record["raw"].as_str().unwrap().into(),
        });
        assert!(bytes.eq(sent.iter().copied()), "{dir}");
    }
    let live = relay.process.stderr.text();
    assert!(!live.contains("hush") && !live.contains('\x1b') && live.contains("(no newline)"));
    relay.process.signal(rustix::process::Signal::INT);
    assert!(relay.process.wait().0.success());
    wait_until("the diagram", || relay.process.stdout.text().contains("- (no type) -"));
}

#[test]
fn diagrams_fold_interleaved_repeats_and_escape_text() {
    let idle = |conn| (conn, json!({"WORKER":"ALIVE"}), json!({"TASK":"NO_TASK"}));
    let file = recording(&[idle(1), idle(2), idle(1), idle(2), idle(1), (1, json!({"type":"<b>;\n"}), json!(7))]);
    let draw = |option| printed(0, &["class", "record", "--read", file.to_str().unwrap(), option]);
    let mermaid = draw("--diagram=mermaid");
    let arrows: Vec<&str> = mermaid.lines().skip(4).map(str::trim).collect();
    assert_eq!(arrows[..4], ["p0->>p1: ALIVE ×3", "p1->>p0: NO_TASK ×3", "p2->>p1: ALIVE ×2", "p1->>p2: NO_TASK ×2"]);
    assert_eq!(arrows[4..], ["p0->>p1: #60;b#62;#59;#92;n", "p1->>p0: (no JSON object)"]);
    assert!(draw("--diagram=svg").contains(">&#60;b&#62;&#59;&#92;n</text>"));
    assert_eq!(draw("--all").matches("- ALIVE -").count(), 5);
}

#[test]
fn a_replayed_server_uses_live_ids_and_expects_its_own_echoed() {
    let line = |kind, id| json!({"type":kind,"request_id":id});
    let file = recording(&[(1, line("a", "old"), line("b", "old")), (1, line("c", "old"), line("d", "own"))]);
    for (second, code, verdict) in [("new", 0, "differences: 0"), ("x", 1, r#".request_id is "x", expected "new""#)] {
        let mut server = listening(command(["class", "replay", "--port=0", "--timeout=20"]).arg(&file));
        let mut client = server.client();
        assert_eq!(client.ask(&line("a", "new").to_string()), line("b", "new"));
        client.send_line(r#"{"type":"heartbeat"}"#);
        assert_eq!(client.ask(&line("c", second).to_string()), line("d", "own"));
        assert_eq!(server.process.wait().0.code(), Some(code));
        wait_until(verdict, || server.process.stdout.text().contains(verdict));
    }
}

#[test]
fn a_replayed_client_reports_differences() {
    let node = NodeProcess::start(&[]);
    let ask = |conn, answer| (conn, json!({"TASK":"HEARTBEAT"}), answer);
    let file = recording(&[
        ask(1, json!({"TASK":"HEARTBEAT","RESPONSE":"ALIVE"})),
        ask(2, json!({"TASK":"HEARTBEAT","RESPONSE":"ALIVE","server_id":"A"})),
        ask(3, json!({"TASK":"HEARTBEAT","RESPONSE":"DEAD"})),
    ]);
    let file = file.to_str().unwrap();
    for (option, code, expected) in [
        ("--pace", 0, "note: .SERVER_ID is new"),
        ("--strict", 1, "DIFFERS: .SERVER_ID is new"),
        ("--client=W2", 1, "DIFFERS: .server_id is missing"),
        ("--conn=3", 1, "DIFFERS: expected {"),
        ("--server=X", 2, "W3 -> M"),
    ] {
        let text = printed(code, &["class", "replay", file, "--to", &node.address(), "--timeout=20", option]);
        assert!(text.contains(expected), "{text}");
    }
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let to = silent.local_addr().unwrap().to_string();
    assert!(printed(1, &["class", "replay", file, "--to", &to, "--timeout=0.3"]).contains("stopped at step"));
}

#[test]
fn mistakes_are_named_and_no_file_is_overwritten() {
    let file = recording(&[]);
    let port = free_port().to_string();
    let file = file.to_str().unwrap();
    let to = format!("127.0.0.1:{port}");
    assert!(printed(1, &["class", "record", "--read", file]).contains("no message"));
    fs::write(file, "\nhello\n").unwrap();
    assert!(printed(2, &["class", "record", "--to", &to, "--output", file]).contains("cannot create"));
    assert!(printed(2, &["class", "record", "--read", file]).contains(":2: not a record"));
    assert!(printed(2, &["class", "record", "--to", &to, "--port", &port]).contains("connect to itself"));
}

fn starter(name: &str, args: &[&str]) -> Command {
    let mut command = Command::new(if name.ends_with(".py") { "python3" } else { "node" });
    command.arg(format!("{}/examples/classroom/{name}", env!("CARGO_MANIFEST_DIR"))).args(args);
    command
}

#[test]
#[ignore = "needs python3 and Node.js: .ci/run ignored"]
fn the_starters_work_with_each_other_and_with_a_node() {
    let python = listening(&mut starter("master.py", &["0", "0"]));
    let node = NodeProcess::start(&[]);
    let submit = |to: &NodeProcess, client, user| {
        let output = starter(client, &[&to.address(), user]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let done = |user| python.process.stderr.text().contains(&format!("reports OK for '{user}'"));
    let workers = [&python, &node].map(|master| {
        submit(master, "client.py", "ana");
        submit(master, "client.js", "bia");
        TestProcess::spawn(&mut starter("worker.py", &[&master.address()]))
    });
    wait_until("the results at master.py", || done("ana") && done("bia"));
    wait_until("the results at the node", || {
        printed(0, &["job", "ls", "--local", "--summary", "--to", &node.address()])
            .lines()
            .any(|line| line.split_whitespace().eq(["OK", "2"]))
    });
    drop(workers);

    submit(&python, "client.py", "caio");
    wait_until("a worker to die with the task", || {
        python.ask(r#"{"WORKER":"ALIVE","WORKER_UUID":"W"}"#)["USER"] == "caio"
    });
    let _ours = TestProcess::spawn(&mut command(["worker", "--ephemeral", "--master", &python.address()]));
    wait_until("the result of our worker", || done("caio"));
}

#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn the_starters_pass_sprints_1_and_2() {
    let master = listening(&mut starter("master.py", &["0"]));
    let checker = format!("127.0.0.1:{}", free_port());
    let _worker = TestProcess::spawn(&mut starter("worker.py", &[&checker]));
    // A worker reaches S2-CT02 only through a redirect, which belongs to sprint 3.
    let cases = ["S1", "S2-CT01", "S2-CT03", "S2-CT04", "S2-CT05", "S2-CT02"];
    for (address, role, cases) in [(checker, "worker", &cases[..5]), (master.address(), "master", &cases[..])] {
        let report = printed(
            0,
            &[&["class", "check", &address, "--as", role, "--generation=2026-1", "--timeout=20"], cases].concat(),
        );
        let passed = report.lines().filter(|line| line.split_whitespace().nth(1) == Some("passed"));
        assert_eq!(passed.count(), cases.len(), "{report}");
    }
}
