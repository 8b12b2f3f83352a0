//! Tests that heartbeat peers and gossip members appear in a single registry, and that gossip replaces heartbeats in
//! large clusters.

use std::time::Instant;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::farm::worker_command;
use crate::support::process::{TestProcess, run};
use crate::support::web::{get, post};
use crate::support::{NodeProcess, wait_for, wait_until};

fn master(name: &str, group: &str, peer: Option<&NodeProcess>) -> NodeProcess {
    let peer = peer.map(|peer| format!("--peer {}", peer.address())).unwrap_or_default();
    let options = "--interval 0.4 --timeout 4 --cpu-threshold 0 --capacity 2 --release 1 --hold 0 --keep 0";
    let options = format!("--name {name} --group {group} {peer} {options}");
    NodeProcess::start(&Vec::from_iter(options.split_whitespace()))
}

fn ask(node: &NodeProcess, request: Value) -> Value {
    node.ask(&request.to_string())
}

/// The exit code and the output of a command.
fn tool(node: &NodeProcess, words: &str) -> (i32, String) {
    let output = run(words.split(' ').chain(["--to", &node.address()]));
    (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
}

/// Waits until the last event about a peer is `last`, and checks that no event was logged twice in a row.
fn wait_event(node: &NodeProcess, about: &str, last: &str) {
    let events = wait_for(last, || {
        let kind = |line: String| {
            ["ALIVE", "TIMEOUT", "LEFT"].into_iter().find(|it| line.contains(&format!("] {it} {about} ")))
        };
        Some(Vec::from_iter(node.process.stderr.lines().into_iter().filter_map(kind)))
            .filter(|it| it.last() == Some(&last))
    });
    assert!(events.windows(2).all(|pair| pair[0] != pair[1]), "{events:?}");
    node.wait_status(about, last);
}

fn wait_connected(nodes: &[NodeProcess]) {
    for node in nodes {
        wait_until("a broadcast to reach all", || {
            let answer = ask(node, json!({"TASK": "BROADCAST", "SERVICE": "system.health", "ROLE": "master"}));
            answer["RESULTS"].as_array().unwrap().iter().filter(|it| it.get("RESULT").is_some()).count() == nodes.len()
        });
    }
}

fn wait_leader(nodes: &[NodeProcess]) -> usize {
    wait_for("all to show one leader and five voters", || {
        let leads =
            |node| ask(node, json!({"TASK": "ELECT"}))["STATE"].as_str().unwrap().eq_ignore_ascii_case("leader");
        let leader = nodes.iter().position(leads)?;
        let address = nodes[leader].address();
        let agrees = |node: &NodeProcess| {
            let is_shown = node.nodes().iter().any(|it| it["ADDRESS"] == address && it["LEADS"] == true);
            (is_shown || node.address() == address) && ask(node, json!({"TASK": "ELECT"}))["VOTERS"][4].is_object()
        };
        nodes.iter().all(agrees).then_some(leader)
    })
}

#[test]
fn masters_that_are_known_only_by_gossip_are_shown_everywhere() {
    let seed = master("seed", "a", None);
    let near = master("near", "b", Some(&seed));
    let mut far = master("far", "c", Some(&seed));
    let address = far.address();
    let line = far.address() + "\n";
    let watch = TestProcess::spawn(&mut near.command("member ls --local --follow --service sleep"));
    let mut worker = TestProcess::spawn(&mut worker_command(&address, "w", &[]));
    wait_until("the service", || watch.stdout.text().contains(&format!("ALIVE   {address} far")));
    wait_event(&near, &address, "ALIVE");
    for (node, words) in
        [(&near, "member resolve sleep"), (&far, "member resolve sleep"), (&near, "member resolve far")]
    {
        assert_eq!(tool(node, words), (0, line.clone()), "{words}");
    }
    assert_eq!(tool(&near, "member resolve nothing"), (1, String::new()));
    let table = tool(&near, "status").1;
    assert!(["seed", "near", "far"].iter().all(|name| table.contains(name)), "{table}");
    assert_eq!(ask(&near, json!({"TASK": "NODES", "SERVICE": "nothing"}))["NODES"], json!([]));
    assert_eq!(ask(&near, json!({"TASK": "NODES", "SERVICE": []}))["ERROR"], "BAD_FIELD");
    assert!(get(near.port, "/nodes").text().contains(&address));
    wait_until("the console", || near.process.stdout.text().contains(&far.server_id()));
    wait_until("the dashboard", || {
        let state = get(near.port, "/cluster/state").json();
        state["masters"].as_object().unwrap().values().any(|it| it["name"] == "far" && it["stale"].is_null())
    });
    wait_until("a web server of another master", || {
        post(far.port, "/register", &json!({"address": format!("http://{}", seed.address()), "service": "web"}));
        tool(&near, "member resolve web").1.trim() == seed.address()
    });

    let why = || ask(&near, json!({"TASK": "WHY", "PEER": "far"})).to_string();
    far.process.signal(Signal::STOP);
    wait_until("a suspicion", || why().contains(" suspects that far is down"));
    far.process.signal(Signal::CONT);
    wait_until("its refutation", || why().contains("far responded after "));
    far.process.kill();
    // Otherwise the worker would eventually move to another master, and offer its service there.
    worker.kill();
    wait_event(&near, &address, "TIMEOUT");
    assert!(["seed", "near"].iter().any(|by| why().contains(&format!("TIMEOUT: suspected by {by} at"))), "{}", why());
    wait_until("the watch", || watch.stdout.text().ends_with(&format!("TIMEOUT {address} far")));
    assert_eq!((tool(&near, "member resolve web").0, tool(&near, "member resolve sleep").0), (1, 1));
}

#[test]
#[ignore = "runs a large group: .ci/run ignored"]
fn a_large_group_lends_and_elects_without_heartbeats_between_all_pairs() {
    let mut nodes = vec![master("m0", "g", None)];
    for nth in 1..11 {
        nodes.push(master(&format!("m{nth}"), "g", nodes.first()));
    }
    wait_connected(&nodes);
    let heartbeats =
        || nodes.iter().map(|it| ask(it, json!({"TASK": "HELLO"}))["HEARTBEATS"].as_f64().unwrap()).sum::<f64>();
    wait_until("heartbeats to fall from 275 a second to one for each node and interval", || {
        let started = Instant::now();
        let before = heartbeats();
        wait_until("some intervals to pass", || started.elapsed().as_secs() >= 1);
        (heartbeats() - before) / started.elapsed().as_secs_f64() < 50.0
    });

    let owner = &nodes[9];
    let borrower = &nodes[10];
    let _worker = TestProcess::spawn(&mut worker_command(&owner.address(), "w", &[]));
    let sleep = |task| ask(borrower, json!({"TASK": task, "SERVICE": "sleep", "PARAMS": {"ms": 1}}));
    wait_until("a call to be passed on", || sleep("CALL")["RESPONSE"] == "OK");
    let jobs = ["SUBMIT"; 5].map(sleep);
    wait_until("a borrowed worker", || {
        ask(borrower, json!({"TASK": "RESULT", "JOB_ID": jobs[0]["JOB_ID"]}))["STATUS"] == "OK"
    });
    wait_until("the history", || tool(&nodes[8], "history --kind job").1.contains("m10"));

    let killed = nodes.remove(wait_leader(&nodes)).address();
    nodes.iter().for_each(|node| wait_event(node, &killed, "TIMEOUT"));
    wait_leader(&nodes);
    let lease = json!({"TASK": "LEASE", "ACTION": "ACQUIRE", "NAME": "backup", "HOLDER": "a", "TTL_MS": 1000});
    wait_until("a lease", || ask(&nodes[9], lease.clone())["RESPONSE"] == "OK");

    // After the second iteration, the cluster counts as small again.
    for _ in 0..2 {
        let stopped = nodes.pop().unwrap();
        stopped.process.signal(Signal::TERM);
        nodes.iter().for_each(|node| wait_event(node, &stopped.address(), "LEFT"));
    }
    wait_until("regular heartbeats", || {
        let is_fresh = |it: &&Value| it["REASON"].as_str().unwrap().starts_with("answered 0.");
        nodes[0].nodes().iter().filter(is_fresh).count() == 7
    });
}
