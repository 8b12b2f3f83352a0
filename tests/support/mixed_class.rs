//! A classroom scenario: three native masters among minimal student programs that implement only the four basic tasks.
//! It runs on one machine or on three.

use std::process::Command;

use serde_json::{Value, json};

use super::ports::free_port;
use super::process::{TestProcess, command};
use super::wait::{wait_for, wait_ok, wait_until};

/// The behaviours that `tests/fixtures/four_task_peer.py` supports.
const PEERS: [&str; 6] = ["idle", "busy", "slow", "silent", "wrong", "strict"];

/// The three hosts on which the scenario runs. They may all be the same machine.
pub(crate) trait ThreeMachines {
    fn ip(&self, machine: usize) -> String;
    fn spawn(&self, machine: usize, command: &mut Command) -> TestProcess;
    /// Sends a request to a port on `machine`. Returns `None` if nothing is listening there.
    fn ask(&self, machine: usize, port: u16, request: &Value) -> Option<Value>;
}

/// Starts the programs in an order determined by `seed`, and checks the registry, the election and redirects. `options`
/// are passed to the masters.
pub(crate) fn run(network: &impl ThreeMachines, options: &str, seed: usize) {
    // Programs 0 to 2 are the masters.
    let ports: Vec<u16> = (0..3 + PEERS.len()).map(|_| free_port()).collect();
    let address = |program: usize| format!("{}:{}", network.ip(program % 3), ports[program]);
    let address_of = |kind: &str| address(3 + PEERS.iter().position(|it| *it == kind).unwrap());
    let ask = |master: usize, request: Value| network.ask(master, ports[master], &request).unwrap_or_default();
    // Each step size is coprime with the number of programs (nine), so it yields a permutation.
    let step = [1, 8, 2, 7, 4, 5][seed % 6];
    let order: Vec<usize> = (0..ports.len()).map(|nth| (nth * step + seed * 8) % ports.len()).collect();
    println!("seed {seed}: the order is {order:?}");

    let mut running: Vec<(usize, TestProcess)> = Vec::new();
    for program in order {
        let port = ports[program].to_string();
        let mut start = if program < 3 {
            let line = format!("--ephemeral --port {port} --interval 0.5 --timeout 4 --capacity 1 --hold 0 {options}");
            let mut master = command(line.split_whitespace());
            for other in (0..ports.len()).filter(|other| *other != program) {
                master.args(["--peer", &address(other)]);
            }
            master
        } else {
            let mut peer = Command::new("python3");
            peer.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/four_task_peer.py"));
            peer.args([PEERS[program - 3], &network.ip(program % 3), &port]);
            peer
        };
        running.push((program, network.spawn(program % 3, &mut start)));
        if program < 3 {
            wait_until("a master", || ask(program, json!({"TASK": "HEARTBEAT"}))["RESPONSE"] == "ALIVE");
        }
    }

    wait_ok("one leader of three voters, and the other peers as non-voters", || {
        let answers = [0, 1, 2].map(|master| ask(master, json!({"TASK": "ELECT"})));
        let count = |answer: &Value, key: &str| answer[key].as_array().map_or(0, Vec::len);
        let is_settled = |it: &Value| {
            it["LEADER"].is_string()
                && it["LEADER"] == answers[0]["LEADER"]
                && (count(it, "VOTERS"), count(it, "NON_VOTERS")) == (3, PEERS.len() - 1)
                && it["REASON"].as_str().is_some_and(|reason| reason.contains("takes no part in this election"))
        };
        if answers.iter().all(is_settled) { Ok(()) } else { Err(format!("{answers:#?}")) }
    });

    wait_ok("the loads in the registry", || {
        let nodes = ask(0, json!({"TASK": "NODES"}))["NODES"].as_array().cloned().unwrap_or_default();
        let entry = |kind| nodes.iter().find(|it| it["ADDRESS"] == address_of(kind)).cloned().unwrap_or_default();
        let is_right = entry("idle")["CPU"] == 90.0
            && entry("busy")["PENDING"] == 500
            && entry("silent")["STATUS"] == "UNKNOWN"
            && entry("wrong")["REASON"].as_str().is_some_and(|reason| reason.contains("SATURATED"))
            && ["slow", "strict", "wrong"].map(entry).iter().all(|it| it["STATUS"] == "ALIVE" && it["CPU"].is_null());
        if is_right { Ok(()) } else { Err(format!("{nodes:#?}")) }
    });
    let process_of = |kind: &str| running.iter().position(|(it, _)| *it >= 3 && PEERS[it - 3] == kind).unwrap();
    let idle = process_of("idle");
    let silent = process_of("silent");
    wait_until("the plain heartbeat", || running[silent].1.stdout.text().contains("{\"TASK\":\"HEARTBEAT\"}"));

    for master in [0, 0, 1, 1, 2, 2] {
        assert_eq!(ask(master, json!({"TASK": "SUBMIT", "SERVICE": "nobody"}))["RESPONSE"], "OK");
    }
    let redirect = |master| ask(master, json!({"TASK": "REDIRECT"}));
    for master in 0..3 {
        wait_until("a redirect to the idle peer", || redirect(master)["TARGET"] == address_of("idle"));
    }
    // A drained master redirects every job that it can.
    let id = ask(0, json!({"TASK": "HEARTBEAT"}))["SERVER_ID"].clone();
    assert_eq!(ask(0, json!({"TASK": "CONTROL", "ACTION": "DRAIN", "WORKER_UUID": id}))["RESPONSE"], "OK");
    let job = ask(0, json!({"TASK": "SUBMIT", "SERVICE": "nobody", "FOLLOW": true}));
    assert!([address(1), address(2)].iter().any(|master| job["TARGET"] == *master), "{job}");

    running[idle].1.kill();
    let answer = wait_for("no redirect", || Some(redirect(1)).filter(|answer| answer["HOPS"] == 0));
    assert_eq!(answer["REASON"], "no neighbour is less busy");
}
