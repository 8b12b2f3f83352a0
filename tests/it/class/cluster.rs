//! `mutirao class check --start`, with the lesson's program, with bugs planted in it, and with our own node.

use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use rustix::process::Signal;
use serde_json::Value;

use crate::support::process::{PROGRAM, TestProcess, command, exits, fails};
use crate::support::wait::wait_within;

const LESSON: &str = include_str!("../../../examples/classroom/bully.py");
const BULLY: &str = "python3 bully.py {port} {peers}";

/// A bug: the property and a part of the sentence that must report it, and the edits that plant it in the lesson.
type PlantedBug = (&'static str, &'static str, &'static [(&'static str, &'static str)]);

const BUGS: [PlantedBug; 11] = [
    // A constant answer.
    ("LEADER", "both say that they lead", &[("known = leader", "known = PORT")]),
    // The leader's silence is never noticed.
    ("LEADER", "still follows", &[("rank, time.monotonic() + LEADER_TIMEOUT", "rank, float('inf')")]),
    // Requests have no timeout.
    ("LEADER", "no node leads", &[("REPLY_TIMEOUT = 1.0", "REPLY_TIMEOUT = None")]),
    // An accepted connection counts as an answer.
    (
        "LEADER",
        "no node leads",
        &[("dict(json.loads(link.makefile(\"rb\").readline()))", "{'HIGHER': int(port) > PORT}")],
    ),
    // The leader announces itself only once.
    (
        "LEADER",
        "",
        &[(
            "        if leader == PORT:\n",
            "                leader == PORT and ask_all('COORDINATOR')\n        if False:\n",
        )],
    ),
    // A leader never steps down.
    ("LEADER", "both say that they lead", &[("if rank > PORT and", "if leader != PORT and rank > PORT and")]),
    // Terms are counted locally.
    ("TERM", "which n", &[("\"STATE\": state,", "\"STATE\": state, 'TERM': 1,")]),
    // Every node passes clients on.
    ("REDIRECT", "circle: n1 -> n2 -> n1", &[("\"TARGET\": address", "\"TARGET\": PEERS[0]")]),
    // The registry never forgets a peer.
    ("REDIRECT", "still sends clients to n3", &[("\"TARGET\": address", "\"TARGET\": max(address, *PEERS)")]),
    // A refused connection ends the program.
    (
        "RUNNING",
        "has ended by itself",
        &[(
            "    return {}\n",
            "    if task == 'COORDINATOR' and time.monotonic() > deadline:\n        import os; os._exit(1)\n    return {}\n",
        )],
    ),
    // The port cannot be bound again.
    (
        "RUNNING",
        "before it listened again",
        &[
            (
                "socket.create_server((\"127.0.0.1\", PORT)) as server:",
                "socket.socket() as server:\n    server.bind(('127.0.0.1', PORT))\n    server.listen()",
            ),
            (
                "link.sendall(json.dumps(reply).encode() + b\"\\n\")",
                "link.sendall(json.dumps(reply).encode())\n            return",
            ),
        ],
    ),
];

/// A run has eleven steps, and none takes more than about 20 s.
const RUN_DEADLINE: Duration = Duration::from_secs(300);

/// A seed with three nodes.
const SMALL_CLUSTER: &str = "--seed=3";

fn check(directory: &Path, start: &str, options: &[&str]) -> Command {
    let mut check = command(["class", "check", "--start", start]);
    check.args(options).current_dir(directory).env_remove("NODE_LOG_LEVEL");
    check
}

fn lesson_with(edits: &[(&str, &str)]) -> tempfile::TempDir {
    let mut program = LESSON.to_owned();
    for (old, new) in edits {
        assert_eq!(program.matches(old).count(), 1, "{old}");
        program = program.replace(old, new);
    }
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("bully.py"), program).unwrap();
    directory
}

/// Runs a whole check that must succeed, and compares its verdicts.
fn assert_verdicts(start: &str, seed: u64, expected: [&str; 5]) -> Value {
    let directory = lesson_with(&[]);
    let output = check(directory.path(), start, &[&format!("--seed={seed}"), "--format=json"]).output().unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let verdicts = report["cases"].as_array().unwrap().iter().map(|case| &case["verdict"]);
    assert!(verdicts.eq(expected) && output.status.success(), "{report:#}");
    report
}

/// `MUTIRAO_SEEDS=50` runs more seeds, three at a time. The first three have 4, 3 and 5 nodes.
#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_lesson_and_our_node_pass() {
    let count = std::env::var("MUTIRAO_SEEDS").map_or(3, |count| count.parse().unwrap());
    let node = format!("'{PROGRAM}' --port {{port}} --peer={{peer}} --interval 2 --timeout 6");
    for seeds in Vec::from_iter((0..count).map(|number| 2 + number * number)).chunks(3) {
        thread::scope(|scope| {
            for seed in seeds {
                scope.spawn(|| {
                    let report =
                        assert_verdicts(BULLY, *seed, ["passed", "passed", "passed", "passed", "not_applicable"]);
                    assert_eq!(report["cases"][4]["story"][0]["key"], "split-brain");
                });
                // Our nodes also connect to the addresses that they learn from heartbeats.
                scope.spawn(|| assert_verdicts(&node, *seed, ["passed", "passed", "passed", "undecided", "passed"]));
            }
        });
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn planted_bugs_are_caught_and_explained() {
    let catch = |(property, sentence, edits): PlantedBug| {
        let directory = lesson_with(edits);
        let mut process = TestProcess::spawn(&mut check(directory.path(), BULLY, &[SMALL_CLUSTER]));
        // The rest of the schedule would only judge the other properties, so stop at the expected failure.
        let is_expected = |line: &String| line.starts_with("  >") && line.contains(sentence);
        wait_within(RUN_DEADLINE, "a failure", || {
            (process.ended().is_some() || process.stdout.lines().iter().any(is_expected)).then_some(())
        });
        if property != "RUNNING" && process.ended().is_none() {
            process.signal(Signal::INT);
        }
        let code = process.wait().0.code();
        let report = process.stdout.text();
        let section = report.split_once(&format!("{property:<13} FAILED")).map_or("", |(_, rest)| rest);
        let has_all_parts = [sentence, "hint", "--seed 3"].iter().all(|part| section.contains(part));
        assert!(has_all_parts && code == Some(1), "{edits:?}: {code:?}\n{report}");
        let page = fs::read_to_string(directory.path().join("check-3.html")).unwrap();
        // Each message between the nodes has this key. A leader's only announcement may come before the others listen.
        assert!(page.contains("<details open>") && page.contains("RANK"), "{edits:?}");
    };
    thread::scope(|scope| BUGS.map(|bug| scope.spawn(move || catch(bug))).len());
}

#[test]
fn a_program_that_does_not_start_is_reported_with_its_output_in_every_format() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("check-3.html"), "mine").unwrap();
    let start = "echo '<b> & {port}' --peer {peer}; exit 9";
    let report = |option: &str| exits(1, &mut check(directory.path(), start, &[SMALL_CLUSTER, option])).0;

    let text = report("--format=text");
    for part in ["RUNNING       FAILED", "(exit status: 9)", "<b> & ", "--peer={peer}", "in check-3-2.html"] {
        assert!(text.contains(part), "{part}: {text}");
    }
    let json: Value = serde_json::from_str(&report("--format=json")).unwrap();
    assert_eq!(json["cases"][0]["story"][1]["key"], "option-not-repeated");
    assert!(report("--format=junit").contains("&lt;b&gt; &amp; "));
    assert!(report("--format=markdown").contains("| LEADER | not reached |"));
    assert!(report("--lang=pt-BR").contains("terminou antes de escutar"));
    assert_eq!(fs::read_to_string(directory.path().join("check-3.html")).unwrap(), "mine");
}

#[test]
fn a_program_that_never_listens_is_ended_with_its_children() {
    let directory = tempfile::tempdir().unwrap();
    let start = "sleep 600 & echo $! >> pids; wait # {port} {peers}";
    let (report, _) = exits(1, &mut check(directory.path(), start, &["--within=1"]));
    assert!(report.contains("does not listen on port"), "{report}");
    for pid in fs::read_to_string(directory.path().join("pids")).unwrap_or_default().lines() {
        let pid = rustix::process::Pid::from_raw(pid.parse().unwrap()).unwrap();
        assert!(rustix::process::test_kill_process(pid).is_err(), "{pid:?} still runs");
    }
}

#[test]
fn a_command_that_cannot_form_a_cluster_is_refused() {
    fails(["class", "check", "--start", "python3 bully.py"], 2, "it lacks {port}");
    fails(["class", "check", "--start", BULLY, "127.0.0.1:1"], 2, "cannot be used with");
}
