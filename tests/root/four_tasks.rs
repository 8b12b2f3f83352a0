//! Tests native masters together with minimal peers that implement only the four basic tasks, on three machines.

use std::process::Command;

use serde_json::{Value, json};

use crate::support::account::Account;
use crate::support::mixed_class::{self, ThreeMachines};
use crate::support::netns::{NetnsMachine, PORT, machines};
use crate::support::process::TestProcess;
use crate::support::{LineClient, wait_for, wait_until};

impl ThreeMachines for Vec<NetnsMachine> {
    fn ip(&self, machine: usize) -> String {
        self[machine].ip.clone()
    }

    fn spawn(&self, machine: usize, command: &mut Command) -> TestProcess {
        self[machine].within(|| TestProcess::spawn(command))
    }

    fn ask(&self, machine: usize, port: u16, request: &Value) -> Option<Value> {
        self[machine].within(|| LineClient::try_ask(port, request))
    }
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn masters_on_three_machines_elect_and_redirect_among_four_task_peers() {
    let (_switch, machines) = machines(3);
    for seed in [2, 3] {
        mixed_class::run(&machines, "--host 0.0.0.0 --insecure", seed);
    }
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn with_the_first_options_each_node_lists_only_the_other_and_says_why_both_lead() {
    let (_switch, machines) = machines(2);
    let accounts = [Account::new(), Account::new()];
    // In a classroom, every machine is given the same peer list.
    let line = format!("exec node --peer {} --peer {}", machines[0].address(), machines[1].address());
    let _nodes = [0, 1].map(|side| machines.spawn(side, &mut accounts[side].shell(&line)));
    for side in [0, 1] {
        let ask = |task: &str| machines.ask(side, PORT, &json!({"TASK": task})).unwrap_or_default();
        let other = machines[1 - side].address();
        let is_explained = |it: &Value| it["STATE"] == "LEADER" && it["NON_VOTERS"][0]["CAUSE"] == "HEARTBEATS_ONLY";
        let answer = wait_for("the reason", || Some(ask("ELECT")).filter(is_explained));
        assert!(answer["REASON"].as_str().is_some_and(|it| it.contains(&other) && it.contains("--host")), "{answer}");
        wait_until("only the other node", || ask("NODES")["NODES"].as_array().is_some_and(|nodes| nodes.len() == 1));
        let report = machines[side].within(|| accounts[side].ok("node doctor || true"));
        assert!(report.lines().any(|it| it.contains("WARNING  voters") && it.contains(&other)), "{report}");
    }
}
