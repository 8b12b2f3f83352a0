//! Tests the problems that `mutirao doctor` diagnoses.

use std::net::UdpSocket;
use std::time::UNIX_EPOCH;

use serde_json::{Value, json};

use crate::support::fake_peer::ClosePolicy;
use crate::support::ports::free_port;
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::tap::Tap;
use crate::support::wait::wait_ok;
use crate::support::{FakePeer, NodeProcess, wait_for, wait_until};

/// Reruns `mutirao doctor` until it reports a finding that contains `text`. `kind` is the expected check and level,
/// separated by a space.
pub(crate) fn finds(site: &SecuredDir, arguments: &str, kind: &str, text: &str) {
    let (check, level) = kind.split_once(' ').unwrap();
    wait_until(&format!("{kind}: {text}"), || {
        let output = site.command(&format!("doctor --json {arguments}")).output().unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        println!("{report}");
        let findings = report["FINDINGS"].as_array().unwrap();
        assert_eq!(output.status.code(), Some(findings.iter().any(|it| it["LEVEL"] == "PROBLEM").into()));
        assert!(findings.iter().all(|it| (it["LEVEL"] == "OK") == it["SOLUTION"].is_null()));
        findings.iter().any(|it| it["CHECK"] == check && it["LEVEL"] == level && it.to_string().contains(text))
    });
}

fn answering(line: &Value) -> FakePeer {
    FakePeer::repeating(free_port(), &line.to_string(), ClosePolicy::Never)
}

#[test]
fn a_healthy_cluster_has_no_findings_until_a_peer_dies_or_is_replaced() {
    let site = SecuredDir::new();
    let mut peer = site.node("--secret-file secret");
    let node = site.node(&format!("--secret-file secret --peer {}", peer.address()));
    let arguments = format!("{} --secret-file secret", node.address());
    let clean = format!("peer {}: OK\nproblems: 0, warnings: 0\n", peer.address());
    wait_ok("a clean report", || {
        // On a busy machine, the checks may exceed the default time limit, which is reported as a problem.
        let output = site.command(&format!("doctor {arguments} --timeout 60")).output().unwrap();
        let report = String::from_utf8(output.stdout).unwrap();
        if report.ends_with(&clean) { Ok(()) } else { Err(report) }
    });
    finds(&site, &format!("{arguments} --peers 0"), "peers OK", "0 of 1");
    finds(&site, &node.address(), "peers PROBLEM", "--secret-file");
    peer.process.kill();
    finds(&site, &arguments, "tcp PROBLEM", "nothing is listening");
    let _plain = NodeProcess::start_on(peer.port, &["--ephemeral"]);
    finds(&site, &arguments, "secret PROBLEM", "has no secret");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn wrong_addresses_are_named() {
    let site = SecuredDir::new();
    let other = site.node("");
    let stranger = answering(&json!({}));
    for (told, text) in [(other.address(), "another node"), (stranger.address(), "does not answer like a node")] {
        let node = site.node(&format!("--secret-file secret --advertise {told}"));
        finds(&site, &format!("{} --secret-file secret", node.address()), "address PROBLEM", text);
    }
    assert!(stranger.recorded().iter().all(|it| it.line == json!({"TASK": "DOCTOR"})), "it gets no token");
    finds(&site, &site.node("--advertise localhost").address(), "udp WARNING", "an IP address");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn lost_packets_are_named() {
    let site = SecuredDir::new();
    let tap = Tap::start(&site, "");
    for (max_bytes, kind, text) in
        [(1399, "udp OK", "full-size"), (1200, "udp PROBLEM", "MTU"), (0, "udp PROBLEM", "no answer")]
    {
        tap.state().max_bytes = max_bytes;
        finds(&site, &format!("{} --timeout 2", tap.node.address()), kind, text);
    }
    let peer = site.node(&format!("--peer {}", tap.address));
    finds(&site, &format!("{} --peers 0", peer.address()), "udp WARNING", "only over TCP");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_node_without_udp_says_why() {
    let site = SecuredDir::new();
    let held = wait_for("a free port", || UdpSocket::bind(("127.0.0.1", free_port())).ok());
    let taken = NodeProcess::start_on(held.local_addr().unwrap().port(), &["--ephemeral"]);
    let tls = "--tls-ca certs/ca.pem --tls-cert certs/localhost.pem --tls-key certs/localhost.key";
    let off = site.node("--no-udp");
    let encrypted = site.node(tls);
    finds(&site, &taken.address(), "udp PROBLEM", "free that UDP port");
    finds(&site, &off.address(), "udp OK", "--no-udp");
    finds(&site, &format!("{} {tls}", encrypted.address()), "udp WARNING", "--secret-file");
    finds(&site, &encrypted.address(), "tcp PROBLEM", "--tls-ca");
    drop(held);
    for node in [&taken, &off, &encrypted] {
        wait_for_stderr(&node.process, "gossip: TCP only, because");
        wait_until("its UDP port is free", || UdpSocket::bind(node.address()).is_ok());
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn different_secrets_are_named() {
    let site = SecuredDir::new();
    site.ok("admin secret other");
    let peer = site.node("--secret-file other");
    let node = site.node(&format!("--secret-file secret --peer {}", peer.address()));
    finds(&site, &format!("{} --secret-file secret", node.address()), "secret PROBLEM", "the same --secret-file");
    finds(&site, &format!("{} --secret-file other", node.address()), "peers PROBLEM", "not signed with the secret");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_wrong_clock_an_unknown_task_and_a_peer_that_only_the_doctor_reaches_are_named() {
    let site = SecuredDir::new();
    let port = free_port();
    let address = format!("127.0.0.1:{port}");
    let clock = (UNIX_EPOCH.elapsed().unwrap().as_secs() + 3600) * 1000;
    let answer = json!({"TASK": "DOCTOR", "RESPONSE": "OK", "SERVER_ID": "a", "ADDRESS": address, "CLOCK_MS": clock, "UDP": "OFF"});
    let _ahead = FakePeer::repeating(port, &answer.to_string(), ClosePolicy::Never);
    let node = site.node(&format!("--peer {address}"));
    finds(&site, &address, "clock PROBLEM", "ahead of this machine");
    finds(&site, &node.address(), "clock PROBLEM", &format!("ahead of {}", node.address()));
    finds(&site, &node.address(), "tcp PROBLEM", "reachable from here, but");
    let old = answering(&json!({"TASK": "DOCTOR", "RESPONSE": "ERROR", "ERROR": "UNKNOWN_TASK"}));
    finds(&site, &old.address(), "tcp WARNING", "upgrade");
}

/// Starts a fake node whose registry lists `peer` under a wrong id. With `more`, its listing has endless pages.
fn listing(peer: String, more: bool) -> FakePeer {
    let port = free_port();
    FakePeer::answering(port, ClosePolicy::Never, move |request| {
        let key = uuid::Uuid::new_v4();
        let entry = json!({"KEY": key, "SERVER_ID": "b", "ADDRESS": peer, "ROLE": "master", "STATUS": "ALIVE", "LEARNT": "heartbeat"});
        let answer = json!({"TASK": request["TASK"], "RESPONSE": "OK", "SERVER_ID": "a", "ADDRESS": format!("127.0.0.1:{port}"),
            "CLOCK_MS": 0, "UDP": "OFF", "MORE": more, "NODES": [entry]});
        Some(answer.to_string())
    })
}

#[test]
fn a_wrong_registry_is_named_and_an_endless_one_does_not_hold_up_the_report() {
    let site = SecuredDir::new();
    let peer = site.node("");
    finds(&site, &listing(peer.address(), false).address(), "tcp PROBLEM", "another node answers");
    let endless = listing(peer.address(), true);
    finds(&site, &format!("{} --timeout 0.5", endless.address()), "time PROBLEM", "--timeout");
}
