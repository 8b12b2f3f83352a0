//! Tests interoperability with minimal peers that implement only HEARTBEAT, LOAD, REDIRECT and ELECT.

use std::process::Command;

use serde_json::{Value, json};

use crate::doctor::finds;
use crate::support::fake_peer::ClosePolicy;
use crate::support::mixed_class::{self, ThreeMachines};
use crate::support::ports::free_port;
use crate::support::process::TestProcess;
use crate::support::site::SecuredDir;
use crate::support::{FakePeer, LineClient, NodeProcess, wait_until};

struct OneMachine;

impl ThreeMachines for OneMachine {
    fn ip(&self, _: usize) -> String {
        "127.0.0.1".to_owned()
    }

    fn spawn(&self, _: usize, command: &mut Command) -> TestProcess {
        TestProcess::spawn(command)
    }

    fn ask(&self, _: usize, port: u16, request: &Value) -> Option<Value> {
        LineClient::try_ask(port, request)
    }
}

#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn masters_elect_and_redirect_among_idle_busy_slow_silent_and_wrong_peers() {
    mixed_class::run(&OneMachine, "", 0);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_order_in_which_masters_and_peers_start_does_not_matter() {
    (1..6).for_each(|seed| mixed_class::run(&OneMachine, "", seed));
}

#[test]
fn a_master_of_the_course_gets_only_heartbeats_and_the_doctor_says_that_it_does_not_vote() {
    let alive = r#"{"SERVER_UUID":"Master_B","TASK":"HEARTBEAT","RESPONSE":"ALIVE"}"#;
    let peer = FakePeer::repeating(free_port(), alive, ClosePolicy::Never);
    let node = NodeProcess::start(&["--peer", &peer.address(), "--interval", "0.1"]);
    finds(&SecuredDir::new(), &node.address(), "voters OK", &format!("Master_B at {} does not vote", peer.address()));
    wait_until("five heartbeats", || peer.recorded().len() >= 5);
    assert!(peer.recorded().iter().all(|it| it.line["TASK"] != "LOAD" && it.line["TASK"] != "HELLO"));
}

#[test]
fn a_peer_whose_forwarder_disconnected_once_gets_the_full_heartbeat_again() {
    let peer = FakePeer::start(free_port(), "peer", false, |conn| {
        while conn.receive_any().is_some() && conn.connection > 0 {
            conn.send_json(&json!({"TASK": "HEARTBEAT", "RESPONSE": "ALIVE", "SERVER_ID": "late"}));
        }
    });
    let _node = NodeProcess::start(&["--peer", &peer.address(), "--interval", "0.1"]);
    wait_until("a full heartbeat", || {
        peer.recorded().iter().any(|it| it.connection > 0 && it.line["ROLE"] == "master")
    });
}
