//! Tests the example peer and voter programs from the lessons against real nodes.

use std::process::Command;

use serde_json::{Value, json};

use crate::support::group::MasterGroup;
use crate::support::ports::free_port;
use crate::support::process::{TestProcess, command};
use crate::support::timeouts::NO_TIMEOUTS;
use crate::support::{NodeProcess, wait_until};

/// Starts a program from examples/classroom on an OS-assigned port.
fn example(name: &str, argument: &str) -> NodeProcess {
    let mut process = example_on(0, name, argument);
    let port = process.logged_port("listening on");
    NodeProcess { process, port }
}

fn example_on(port: u16, name: &str, argument: &str) -> TestProcess {
    let file = format!("{}/examples/classroom/{name}", env!("CARGO_MANIFEST_DIR"));
    TestProcess::spawn(Command::new("python3").args([&file, &port.to_string(), argument]))
}

#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn the_peer_passes_the_checker_and_is_alive_until_it_ends() {
    let mut peer = example("peer.py", "7");
    let output = command(["class", "check", &peer.address(), "--timeout=20", "--format=json"]).output().unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let others = report["cases"].as_array().unwrap().iter().filter(|case| case["verdict"] != "passed");
    // Only R-HEARTBEAT does not pass, because peer.py answers heartbeats but sends none.
    assert!(others.map(|case| &case["id"]).eq(["R-HEARTBEAT"]) && output.status.success(), "{report:#}");

    let node = NodeProcess::start(&["--peer", &peer.address(), "--interval", "0.2", "--timeout", "1"]);
    node.wait_status(&peer.address(), "ALIVE");
    peer.process.kill();
    node.wait_status(&peer.address(), "TIMEOUT");
}

#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn a_saturated_master_reads_the_load_of_the_peer_and_redirects_to_it() {
    let peer = example("peer.py", "1");
    let address = peer.address();
    let node =
        NodeProcess::start(&[&["--peer", &address, "--capacity", "1", "--hold", "0"], &NO_TIMEOUTS[..]].concat());
    wait_until("the peer's load", || node.entry_of(&address).is_some_and(|entry| entry["PENDING"] == 1));
    for user in ["ana", "bia"] {
        node.ask(&json!({"TASK": "QUERY", "USER": user}).to_string());
    }
    wait_until("the redirect", || node.ask(r#"{"TASK":"REDIRECT"}"#)["TARGET"] == address);
}

#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn the_voter_is_admitted_elected_and_needed_for_a_majority() {
    let mut masters = MasterGroup::started(2, &["--expect", "2", "--election", "1"]);
    let mut voter = example("voter.py", &masters.node(0).port.to_string());
    masters.wait_voters(3);

    let elect = json!({"TASK": "ELECT"});
    let name = format!("voter-{}", voter.port);
    let mut lead = command(["member", "lead", &name, "--to", &masters.address(0)]);
    wait_until("both masters to follow the voter", || {
        let _ = lead.output().unwrap();
        (0..2).all(|nth| masters.ask(nth, &elect)["LEADER_NAME"] == name)
    });

    // The voter refuses a candidate whose log is behind its own, so both masters must have every entry.
    let leader = masters.wait_leader();
    masters.set(leader, "capacity", 50);
    let survivor = 1 - leader;
    let last = |nth| masters.ask(nth, &json!({"TASK": "AGREE"}))["LAST"].clone();
    wait_until("equal logs", || last(leader) == last(survivor));
    masters.kill(leader);
    assert_eq!(masters.wait_leader(), survivor);
    let answer = masters.ask(survivor, &elect);
    let vote = format!("votes for member {} in term", answer["RAFT_ID"]);
    wait_until("the voter's vote", || voter.process.stderr.text().contains(&vote));
    masters.set(survivor, "capacity", 60);

    voter.process.kill();
    wait_until("the majority to be lost", || masters.ask(survivor, &elect)["QUORUM"] == false);
}

#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn a_restarted_voter_says_why_it_is_not_admitted_and_joins_after_a_recovery() {
    let mut masters = MasterGroup::started(2, &["--expect", "2", "--election", "1"]);
    let port = free_port();
    let master = masters.node(0).port.to_string();
    let mut voter = example_on(port, "voter.py", &master);
    masters.wait_voters(3);
    voter.kill();
    masters.kill(1);

    let voter = example_on(port, "voter.py", &master);
    wait_until("the reason", || voter.stderr.text().contains("started again without its state"));
    let group = masters.ask(0, &json!({"TASK": "ELECT"}));
    masters.node(0).ok(&format!("member recover --confirm {}", group["GROUP_ID"].as_str().unwrap()));
    wait_until("the admission", || voter.stderr.text().contains("admitted as member"));
}
