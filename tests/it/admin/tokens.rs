//! Secured clusters: who is admitted, and the lifecycle of a token.

use std::time::UNIX_EPOCH;

use base64::prelude::*;
use mutirao::TokenRole::{Admin, Client, Worker};
use serde_json::{Value, json};

use crate::support::fake_peer::ClosePolicy;
use crate::support::farm::worker_command;
use crate::support::keys::{TestSecret, bearer, sign};
use crate::support::ports::free_port;
use crate::support::process::TestProcess;
use crate::support::timeouts::EXPIRING;
use crate::support::web::{python, request, request_text, send};
use crate::support::{FakePeer, NodeProcess, wait_for, wait_until};

fn status(node: &NodeProcess, token: &str) -> u16 {
    request(node.port, "GET /ping", &[&bearer(token)], "").status
}

#[test]
fn only_nodes_with_the_secret_join_and_the_others_are_told_why() {
    let keys = TestSecret::new();
    let other = TestSecret::new();
    let first = keys.master(&[]);
    let peer = ["--peer", &first.address()];
    let second = keys.master(&peer);
    let wrong = other.master(&peer);
    let plain = NodeProcess::start(&peer);
    wait_until("both are members", || keys.ask(&second, "GET /tasks/members", "")["MEMBERS"][1].is_object());
    wait_until("it is told why", || other.ask(&wrong, "GET /tasks/nodes", "").to_string().contains("--secret-file"));
    plain.wait_status(&first.address(), "ALIVE");
    let known = keys.ask(&first, "GET /tasks/nodes", "");
    assert_eq!(known["NODES"].as_array().unwrap().len(), 1, "{known}");
    assert_eq!(first.ask(r#"{"TASK":"HELLO"}"#)["SECRET"], true);
}

#[test]
#[cfg(unix)]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn a_worker_with_a_token_is_lent_runs_commands_and_is_thrown_out_when_it_is_revoked() {
    let keys = TestSecret::new();
    let owner = keys.master(&[&EXPIRING[..], &["--keep", "0"]].concat());
    let busy =
        keys.master(&[&EXPIRING[..], &["--peer", &owner.address(), "--capacity", "2", "--hold", "0.1"]].concat());
    let token = keys.token(Worker, &[]);
    let options = ["--token-file", &keys.file("token", &token), "--allow-exec"];
    let worker = TestProcess::spawn(&mut worker_command(&owner.address(), "w", &options));
    wait_until("it has joined", || keys.ask(&owner, "GET /tasks/load", "")["WORKERS"] == 1);
    (0..9).for_each(|_| drop(keys.ask(&busy, "POST /jobs", r#"{"service":"shell","params":{"line":"true"}}"#)));
    wait_until("the borrowed worker has run a command", || keys.ask(&busy, "GET /jobs", "")["OK"] != 0);
    let listed =
        |role| request(busy.port, "GET /jobs", &[&bearer(&keys.token(role, &[]))], "").text().contains("RESULT");
    assert_eq!([Admin, Client].map(listed), [true, false], "only who may run commands sees their results");
    keys.ask(&owner, "POST /auth/revoke", &json!({"token": token}).to_string());
    wait_until("it says why it cannot work", || worker.stderr.text().contains("revoked"));
    wait_until("no master has it", || {
        [&owner, &busy].iter().all(|it| keys.ask(it, "GET /tasks/load", "")["WORKERS"] == 0)
    });
}

#[test]
fn a_fake_master_gets_no_token_and_a_classroom_peer_no_challenge() {
    let keys = TestSecret::new();
    let proof = json!({"TASK": "AUTH", "RESPONSE": "OK", "NONCE": "0".repeat(32), "PROOF": "0".repeat(64)});
    let false_master = FakePeer::repeating(free_port(), &proof.to_string(), ClosePolicy::Never);
    let token = keys.token(Worker, &[]);
    let options = ["--token-file", &keys.file("token", &token)];
    let worker = TestProcess::spawn(&mut worker_command(&false_master.address(), "w", &options));
    wait_until("the worker has given up once", || worker.stderr.text().contains("did not prove"));
    let signature = token.rsplit('.').next().unwrap();
    let mut received = false_master.recorded().into_iter().map(|noted| noted.line.to_string());
    assert!(received.all(|line| line.contains("CHALLENGE") && !line.contains(signature)));

    let alive = r#"{"TASK":"HEARTBEAT","RESPONSE":"ALIVE","SERVER_ID":"student"}"#;
    let student = FakePeer::repeating(free_port(), alive, ClosePolicy::Never);
    let node = keys.master(&["--allow-open", "127.0.0.1", "--peer", &student.address()]);
    node.wait_status(&student.address(), "ALIVE");
    wait_until("LOAD", || !student.lines().is_empty());
    assert!(student.lines().iter().all(|line| *line == json!({"TASK": "LOAD"})));
}

#[test]
fn the_documented_proof_works_once_and_cannot_be_reflected_or_relayed() {
    let keys = TestSecret::new();
    let node = keys.master(&[]);
    let nonce = "a".repeat(32);
    let challenge = |to: &str| json!({"TASK": "AUTH", "ACTION": "CHALLENGE", "NONCE": nonce, "TO": [to]}).to_string();
    let prove = |proof: &Value| json!({"TASK": "AUTH", "ACTION": "PROVE", "PROOF": proof}).to_string();
    let mut honest = node.client();
    let answer = honest.ask(&challenge(&node.address()));
    let text = format!("caller {} {nonce} {}", answer["NONCE"].as_str().unwrap(), node.address());
    let proof = data_encoding::HEXLOWER.encode(sign(&keys.signed("node"), &text).as_ref());
    assert_eq!(honest.ask(&prove(&json!(proof)))["PERMISSIONS"][5], "node");

    let mut thief = node.client();
    assert_eq!(thief.ask(&challenge("127.0.0.1:1"))["ERROR"], "UNAUTHORIZED");
    for recorded in [Some(json!(proof)), None] {
        let own = thief.ask(&challenge(&node.address()))["PROOF"].clone();
        assert_eq!(thief.ask(&prove(&recorded.unwrap_or(own)))["ERROR"], "UNAUTHORIZED");
    }
    assert_eq!(thief.ask(r#"{"TASK":"LOAD"}"#)["ERROR"], "UNAUTHORIZED");
}

#[test]
fn a_client_cannot_take_the_name_of_another_to_read_their_commands() {
    let keys = TestSecret::new();
    let node = keys.master(&[]);
    let parent = keys.token(Client, &["*", "shell.*"]);
    for (body, status) in [
        (r#"{"node_id":"ana"}"#, 403),
        (r#"{"node_id":"ana","methods":["shell.run"]}"#, 403),
        (r#"{"node_id":"ana","methods":["*"]}"#, 200),
        ("{}", 200),
    ] {
        assert_eq!(request(node.port, "POST /auth/token", &[&bearer(&parent)], body).status, status, "{body}");
    }
}

#[test]
fn a_revocation_ends_derived_tokens_survives_a_crash_and_reaches_late_nodes() {
    let keys = TestSecret::new();
    let port = free_port();
    let options = ["--secret-file", &keys.path, "--data-dir", keys.dir.path().to_str().unwrap()];
    let mut node = NodeProcess::start_on(port, &options);
    let parent = keys.token(Client, &[]);
    let exchange = |body| request(port, "POST /auth/token", &[&bearer(&parent)], body);
    assert_eq!((exchange(r#"{"role":"admin"}"#).status, exchange(r#"{"method":"a.*"}"#).status), (403, 400));
    let child = exchange(r#"{"node_id":"c"}"#).json()["access_token"].as_str().unwrap().to_owned();
    let mut line = node.client();
    line.ask(&json!({"TASK": "HELLO", "TOKEN": child}).to_string());
    assert_eq!(line.ask(r#"{"TASK":"AUTH"}"#)["SUBJECT"], "c");
    // A proxy sends the requests of different users on one connection.
    let with = request_text("GET /ping", &[&bearer(&child)], "");
    let without = request_text("GET /ping", &[], "");
    let mut kept = send(port, format!("{with}{without}{with}"));
    assert_eq!([(); 3].map(|()| kept.response().status), [200, 401, 200]);

    keys.ask(&node, "POST /auth/revoke", &json!({"token": parent}).to_string());
    assert!(line.until_closed()[0].contains("revoked"));
    kept.send(with.as_bytes());
    assert_eq!(kept.response().status, 401);
    node.process.kill();
    let node = NodeProcess::start_on(port, &[&options[..], &["--allow-open", "127.0.0.1"]].concat());
    assert_eq!(status(&node, &child), 401);
    let late = keys.master(&["--peer", &node.address(), "--allow-open", "127.0.0.1"]);
    wait_until("the late node knows", || status(&late, &child) == 401);
}

#[test]
fn streams_end_when_their_token_expires() {
    let keys = TestSecret::new();
    let node = keys.master(&[]);
    let (token, mut events, mut line) = wait_for("both streams are open", || {
        let token = keys.expiring_at(UNIX_EPOCH.elapsed().unwrap().as_secs() + 2);
        let mut events = send(node.port, request_text("GET /events", &[&bearer(&token)], ""));
        let mut line = node.client();
        line.ask(&json!({"TASK": "HELLO", "TOKEN": token}).to_string());
        let open = line.ask(r#"{"TASK":"EVENTS"}"#)["RESPONSE"] == "OK" && events.head().status == 200;
        open.then_some((token, events, line))
    });
    wait_until("it has expired", || status(&node, &token) == 401);
    let _peer = keys.master(&["--peer", &node.address()]);
    let mut seen = line.until_closed().concat();
    seen += &events.rest();
    assert!(seen.contains("expired") && !seen.contains("PEER_"), "{seen}");
}

#[test]
fn a_browser_is_asked_for_the_token_as_a_password() {
    let keys = TestSecret::new();
    let node = keys.master(&[]);
    assert!(request(node.port, "GET /", &["Accept: text/html"], "").values("www-authenticate").contains("Basic"));
    let basic = format!("Authorization: Basic {}", BASE64_STANDARD.encode(format!(":{}", keys.token(Admin, &[]))));
    assert_eq!(request(node.port, "GET /", &[&basic], "").status, 200);
    assert_eq!(request(node.port, "POST /jobs?service=a", &[&basic, "Origin: http://evil.test"], "").status, 403);
}

#[test]
#[ignore = "needs PyJWT: .ci/run other-programs"]
fn pyjwt_reads_our_tokens_and_we_read_its_own() {
    let keys = TestSecret::new();
    let script = "import jwt, sys, time
key = open(sys.argv[1]).read().strip()
role = jwt.decode(sys.argv[2], key, algorithms=['HS256'])['role']
print(jwt.encode({'role': role, 'exp': time.time() + 600}, key))";
    assert_eq!(status(&keys.master(&[]), &python(script, &[&keys.path, &keys.token(Client, &[])])), 200);
}
