//! Runs the checker's 2026/2 cases against our node, a strict program, and that program with injected mistakes.
//!
//! The cases spend most of their time waiting, so each test runs several checks concurrently, each against a separate
//! process.

use std::process::Command;
use std::sync::Mutex;
use std::{fs, thread};

use serde_json::Value;
use tempfile::TempDir;

use crate::support::ports::free_port;
use crate::support::process::{TestProcess, command};
use crate::support::{LineClient, wait_until};

/// The case selections to check: all master cases together (sharing loans), the lending and borrowing variants
/// separately, and all worker cases.
const GROUPS: [&str; 10] = [
    "",
    "CT_07 CT_08-LEND CT_09",
    "CT_08-BORROW CT_12-LEND",
    "CT_11",
    "CT_12-BORROW",
    "CT_10",
    "CT_13 CT_14-LEND",
    "CT_14-BORROW",
    "R CT_01 CT_03 --as worker",
    "CT_02 CT_04 CT_05 CT_08 CT_13 --as worker",
];

/// Checks `node` or a Python fixture. Returns `ID VERDICT KEY` for each finding, and their explanations.
fn check(program: &str, arguments: &str, peers: &str) -> (Vec<String>, String) {
    // Dozens of interpreters that start together would starve each other, and other tests.
    static STARTING: Mutex<()> = Mutex::new(());
    let turn = (program != "node").then(|| STARTING.lock());
    let dir = TempDir::new().unwrap();
    let [port, first, second, collector] = [(); 4].map(|()| free_port());
    let node = |line: String| {
        let mut node = command(line.split_whitespace());
        node.current_dir(&dir).env("XDG_STATE_HOME", dir.path());
        node
    };
    let output = |line| node(line).output().unwrap().stdout;
    let addresses = format!("--neighbour {first} --neighbour {second} --collector {collector}");
    output(format!(
        "class manifest create --group-label 7 --host 127.0.0.1 --port {port} --collector 127.0.0.1:{collector}"
    ));
    fs::write(dir.path().join("checker.json"), output(format!("class check --print-manifest {addresses}"))).unwrap();
    let is_worker = arguments.ends_with("worker");
    let _program = match program {
        "plain worker" => TestProcess::spawn(&mut node(format!("worker --ephemeral --master 127.0.0.1:{port}"))),
        "node" if is_worker => {
            TestProcess::spawn(&mut node("worker --group-label 7 --label worker_01 --ephemeral".into()))
        }
        "node" => TestProcess::spawn(&mut node(format!(
            "--group-label 7 --ephemeral --cpu-threshold 0 --cooldown 0.1 --manifest {peers}"
        ))),
        file => {
            let path = format!("{}/tests/fixtures/{file}.py", env!("CARGO_MANIFEST_DIR"));
            let label = if is_worker { "grupo_07_master_01_worker_01" } else { "grupo_07_master_01" };
            let words = ["-B", &path, label, "grupo_07.json", peers, "--pace=0.1", "--work-ms=0"];
            TestProcess::spawn(Command::new("python3").args(words).current_dir(&dir))
        }
    };
    wait_until("the master", || is_worker || LineClient::connect(port).is_ok());
    drop(turn);
    let report = output(format!(
        "class check {port} {arguments} {addresses} --generation 2026-2 --timeout 20 --within 60 --format json"
    ));
    let report: Value = serde_json::from_slice(&report).unwrap();
    let mut findings = Vec::new();
    let mut shown = String::new();
    assert!(report["cases"][0].is_object(), "{report}");
    for case in report["cases"].as_array().unwrap() {
        for finding in case["findings"].as_array().unwrap() {
            findings.push(format!("{} {} {}", case["id"], case["verdict"], finding["key"]).replace('"', ""));
            shown += &format!("{program} {}: {finding}\n", case["id"]);
        }
    }
    (findings, shown)
}

fn run_concurrently<T: Sync>(all: &[T], each: impl Fn(&T) + Sync) {
    thread::scope(|scope| all.iter().for_each(|one| drop(scope.spawn(|| each(one)))));
}

fn passes(program: &str, differences: &[&str]) {
    run_concurrently(&GROUPS, |group| {
        let (findings, shown) = check(program, group, "checker.json");
        assert!(findings.iter().all(|it| differences.contains(&it.as_str())), "{shown}");
    });
}

#[test]
#[ignore = "runs every case of the checker: .ci/run ignored"]
fn our_master_and_worker_pass() {
    passes("node", &[]);
}

#[test]
fn our_worker_needs_no_manifest() {
    assert_eq!(check("plain worker", "CT_08 --as worker", "").1, "");
}

#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn a_strict_master_and_worker_pass() {
    // The program gets `ct-hasty` because it runs at ten times its normal speed.
    passes("team", &["CT_07 differs ct-hasty", "R-SPELLING differs ct-spelling"]);
}

#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn loans_are_not_reached_if_the_master_does_not_know_the_checker() {
    let (findings, shown) = check("team", "CT_05 CT_08", "grupo_07.json");
    assert_eq!(findings, ["CT_08-LEND not_reached ct-stranger", "CT_08-BORROW not_reached ct-stranger"]);
    assert!(shown.contains("--print-manifest"), "{shown}");
}

#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn each_injected_mistake_is_named() {
    let mistakes = [
        ("askers_load", "CT_08-LEND", "failed ct-askers-load"),
        ("own_target", "CT_08-LEND", "failed ct-target"),
        ("same_epoch", "CT_08-LEND", "failed ct-epoch"),
        ("epoch_twice", "CT_13", "failed ct-epoch"),
        ("extra_key", "CT_08-LEND", "failed ct-extra-key"),
        ("worker_notifies", "CT_08 --as worker", "failed ct-worker-notifies"),
        ("own_group_only", "CT_08-BORROW", "failed ct-guest-refused"),
        ("invented_collector", "CT_14-REPORT", "failed ct-collector"),
        ("fractional_count", "CT_14-REPORT", "failed ct-not-whole"),
        ("owns_guests", "CT_14-BORROW", "failed ct-counts"),
        ("lent_for_received", "CT_14-LEND", "failed ct-counts"),
        ("own_envelope", "R-ENVELOPE", "failed ct-envelope"),
        ("version_1", "R-ENVELOPE", "differs ct-version-1"),
        ("prefixed_ids", "R-ENVELOPE", "failed ct-uuid"),
        ("odd_label", "R-ENVELOPE --as worker", "failed ct-label"),
        ("null_epoch", "R-HEARTBEAT --as worker", "differs ct-null-epoch"),
        ("address_as_text", "CT_08-LEND", "not_reached ct-spelling"),
        ("twins", "CT_02 --as worker", "failed ct-twins"),
        ("short_sum", "CT_04 --as worker", "failed ct-sum"),
        ("no_reservation", "CT_09", "failed ct-offered-twice"),
    ];
    run_concurrently(&mistakes, |(name, case, expected)| {
        let (findings, shown) = check(&format!("mistakes/2026-2/{name}"), case, "checker.json");
        assert!(findings.first().is_some_and(|it| it.ends_with(expected)), "{name}: {shown}");
    });
}

#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn a_mistake_in_a_shared_loan_fails_only_its_own_case() {
    let mistakes = [
        ("epoch_twice", "CT_11-LEND CT_13", "CT_13 failed ct-epoch"),
        ("owns_guests", "CT_11-BORROW CT_14-BORROW", "CT_14-BORROW failed ct-counts"),
        ("lent_for_received", "CT_08-LEND CT_14-RECOVER CT_14-LEND", "CT_14-LEND failed ct-counts"),
    ];
    run_concurrently(&mistakes, |(name, cases, expected)| {
        let (findings, shown) = check(&format!("mistakes/2026-2/{name}"), cases, "checker.json");
        assert_eq!(findings, [*expected], "{shown}");
    });
}
