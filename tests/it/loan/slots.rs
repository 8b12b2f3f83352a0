//! Tests slot lending between real masters with default options, and its interaction with other job features.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::farm::TestMaster;
use crate::support::process::command;
use crate::support::slots::{MasterPair, wait_why, why, worker_in};
use crate::support::wait_until;

fn record(master: &TestMaster, job: &str) -> Value {
    let page = master.ask(&json!({"TASK": "RECORDS"}));
    page["JOBS"].as_array().unwrap().iter().find(|it| it["JOB_ID"] == job).unwrap().clone()
}

#[test]
fn a_single_job_runs_on_the_free_slot_of_a_peers_busy_worker() {
    let pair = MasterPair::start(2, &[]);
    pair.gated(&pair.beta, "own");
    pair.wait_starts("own", 1);
    let first = pair.gated(&pair.alpha, "first");
    let second = pair.gated(&pair.alpha, "second");
    pair.wait_starts("first", 1);
    wait_why(&pair.alpha, &second, "beta was asked, but has no free slot for it");
    assert!(why(&pair.alpha, &second).starts_with("waits: no worker"), "{}", why(&pair.alpha, &second));
    let borrowed = pair.alpha.ask(&json!({"TASK": "LOANS"}));
    let lent = pair.beta.ask(&json!({"TASK": "LOANS"}));
    assert_eq!((&borrowed["BORROWED"], &lent["LENT"]), (&json!(1), &json!(1)), "{borrowed} {lent}");
    assert_eq!(lent["LOANS"][0]["REASON"], "1 slot of b1 lent to alpha");
    for (name, job) in [("first", &first), ("second", &second)] {
        pair.open(name);
        assert_eq!(pair.alpha.result(job)["STATUS"], "OK");
        assert_eq!(record(&pair.alpha, job)["WORKER_NAME"], "b1");
        wait_why(&pair.alpha, job, "on worker b1");
    }
    assert_eq!(pair.beta.count("OK"), 0, "a job has one home");
}

#[test]
fn a_guest_job_is_stopped_for_the_owner_and_keeps_its_attempt() {
    let pair = MasterPair::start(1, &["--grace", "0.3"]);
    let guest = pair.gated(&pair.alpha, "guest");
    pair.wait_starts("guest", 1);
    pair.gated(&pair.beta, "own");
    pair.wait_starts("own", 1);
    wait_why(&pair.alpha, &guest, "(attempt not counted): it was stopped for a job of the owner");
    pair.open("guest");
    pair.open("own");
    assert_eq!(pair.alpha.result(&guest)["STATUS"], "OK");
    assert!(why(&pair.alpha, &guest).contains("stopped for a job of the owner"), "{}", why(&pair.alpha, &guest));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_owner_is_told_that_its_slots_are_lent() {
    let pair = MasterPair::start(1, &["--grace", "600"]);
    pair.gated(&pair.alpha, "guest");
    pair.wait_starts("guest", 1);
    let own = pair.gated(&pair.beta, "own");
    wait_why(&pair.beta, &own, "1 slot is lent, and a guest job is stopped once a job of this master has waited 600");
    pair.open("guest");
    pair.wait_starts("own", 1);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_job_whose_program_or_directory_is_missing_at_the_lender_does_not_fail() {
    let pair = MasterPair::start(1, &[]);
    let home = tempfile::tempdir().unwrap();
    fs::create_dir(home.path().join("data")).unwrap();
    fs::write(home.path().join("tool"), "#!/bin/sh\n").unwrap();
    fs::set_permissions(home.path().join("tool"), fs::Permissions::from_mode(0o755)).unwrap();
    let kinds = [json!({"line": "./tool"}), json!({"command": ["./tool"]}), json!({"line": "true", "dir": "data"})];
    let mut jobs = Vec::new();
    for (batch, params) in kinds.iter().enumerate().flat_map(|it| [it, it]) {
        let job = json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": params, "ATTEMPTS": 1, "BATCH": format!("b{batch}")});
        jobs.push(pair.alpha.ask(&job)["JOB_ID"].as_str().unwrap().to_owned());
    }
    jobs.iter().for_each(|job| wait_why(&pair.alpha, job, "worker b1 of beta could not start 1 job of batch"));
    let _own = worker_in(&home, &pair.alpha, "a1", "1");
    let attempts: Vec<Value> =
        jobs.iter().map(|job| pair.alpha.result(job)).map(|it| json!([it["STATUS"], it["ATTEMPT"]])).collect();
    let (programs, directory) = attempts.split_at(4);
    assert!(programs.chunks(2).all(|batch| batch == [json!(["OK", 2]), json!(["OK", 1])]), "{attempts:?}");
    // A job whose directory is missing is retried after 2 s, possibly before the local worker has started.
    assert!(directory.iter().all(|job| job[0] == "OK") && directory[0][1] != 1, "{attempts:?}");
    let missing = pair.alpha.submit("shell", json!({"line": "./no-such-tool"}));
    assert_eq!(pair.alpha.result(&missing)["RESULT"]["EXIT"], 127, "at home it fails");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_local_job_waits_for_a_worker_of_its_own_master_across_a_restart() {
    let mut pair = MasterPair::start(1, &[]);
    let submitted =
        command(["submit", "--local", "--json", "sleep"]).env("NODE_TO", pair.alpha.address()).output().unwrap();
    let local: Value = serde_json::from_slice(&submitted.stdout).unwrap();
    let local = local["JOB_ID"].as_str().unwrap();
    pair.alpha.crash();
    let other = pair.alpha.submit("sleep", json!({"ms": 1}));
    assert_eq!(pair.alpha.result(&other)["STATUS"], "OK");
    wait_why(&pair.alpha, local, "it is local, so no other master is asked");
    let _own = worker_in(&pair.dir, &pair.alpha, "a1", "1");
    pair.alpha.result(local);
    assert_eq!(record(&pair.alpha, local)["WORKER_NAME"], "a1");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn files_and_long_output_travel_to_a_borrowed_slot_and_back() {
    let pair = MasterPair::start(1, &[]);
    let workdir = tempfile::tempdir().unwrap();
    fs::write(workdir.path().join("in.txt"), "seed\n").unwrap();
    let run = |words: &[&str]| {
        let output = command(words).env("NODE_TO", pair.alpha.address()).current_dir(workdir.path()).output().unwrap();
        assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    };
    run(&[
        "submit",
        "--wait",
        "--input",
        "in.txt",
        "--output",
        "copy.txt",
        "shell.run",
        "--",
        "cp",
        "in.txt",
        "copy.txt",
    ]);
    assert_eq!(fs::read_to_string(workdir.path().join("copy.txt")).unwrap(), "seed\n");
    // This is more output than a worker may send without an acknowledgement.
    let printed = run(&["submit", "--wait", "shell.run", "--", "seq", "200000"]);
    let expected: String = (1..=200_000).map(|number| format!("{number}\n")).collect();
    assert!(printed == expected.as_bytes(), "{} of {} bytes", printed.len(), expected.len());
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn cancelling_a_job_frees_its_borrowed_slot() {
    let pair = MasterPair::start(1, &[]);
    let first = pair.gated(&pair.alpha, "first");
    pair.wait_starts("first", 1);
    pair.gated(&pair.alpha, "second");
    assert_eq!(pair.alpha.ask(&json!({"TASK": "CANCEL", "JOB_ID": first}))["STATUS"], "CANCELLED");
    pair.wait_starts("second", 1);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_master_with_a_threshold_borrows_as_before_and_says_so() {
    let pair = MasterPair::start(1, &["--capacity", "100"]);
    let job = pair.alpha.submit("sleep", json!({"ms": 1}));
    wait_why(&pair.alpha, &job, "beta offers it, but its workers are borrowed only when more than 100 jobs wait");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_threshold_that_the_group_sets_switches_the_rule_until_it_is_unset() {
    let pair = MasterPair::start(1, &["--interval", "0.2"]);
    let set = |value: Value| {
        let setting = json!({"TASK": "SETTINGS", "NAME": "capacity", "VALUE": value});
        wait_until("the group to agree", || pair.alpha.ask(&setting)["RESPONSE"] == "OK");
    };
    set(json!(50));
    wait_until("the setting to be in force", || pair.alpha.ask(&json!({"TASK": "LOAD"}))["CAPACITY"] == 50);
    let job = pair.alpha.submit("sleep", json!({"ms": 1}));
    wait_why(&pair.alpha, &job, "more than 50 jobs wait");
    set(Value::Null);
    assert_eq!(pair.alpha.result(&job)["STATUS"], "OK");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn an_owner_whose_worker_is_lent_whole_says_to_whom() {
    let pair = MasterPair::start(1, &["--capacity", "1", "--hold", "0", "--keep", "0"]);
    (0..3).for_each(|nth| drop(pair.gated(&pair.alpha, &format!("guest{nth}"))));
    pair.wait_starts("guest0", 1);
    let own = pair.beta.submit("sleep", json!({"ms": 1}));
    wait_why(&pair.beta, &own, "the only worker that offers `sleep` is lent to alpha");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn guest_jobs_continue_through_an_orderly_restart_of_either_master() {
    let mut pair = MasterPair::start(2, &["--timeout", "600"]);
    let names = ["ends-meanwhile", "ends-later"];
    let jobs = names.map(|name| pair.gated(&pair.alpha, name));
    names.iter().for_each(|name| pair.wait_starts(name, 1));
    pair.alpha.node.process.signal(Signal::TERM);
    pair.alpha.node.process.wait();
    pair.alpha.crash();
    wait_until("alpha to find its jobs", || pair.alpha.ask(&json!({"TASK": "LOANS"}))["BORROWED"] == 1);
    pair.beta.node.process.signal(Signal::TERM);
    pair.beta.node.process.wait();
    pair.open("ends-meanwhile");
    pair.beta.crash();
    for (name, job) in names.iter().zip(&jobs) {
        pair.open(name);
        assert_eq!((&pair.alpha.result(job)["STATUS"], pair.starts(name)), (&json!("OK"), 1), "{name}");
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_job_that_was_recalled_twice_waits_for_its_own_farm_or_else_pauses() {
    for (has_home, reason) in
        [(true, "the job stays on workers of this master"), (false, "the job was recalled 2 times")]
    {
        let pair = MasterPair::start(1, &["--grace", "0.1"]);
        let _own = has_home.then(|| {
            let own = worker_in(&pair.dir, &pair.alpha, "a1", "1");
            pair.alpha.ask(&json!({"TASK": "SUBMIT", "SERVICE": "sleep", "PARAMS": {"ms": 600_000}, "LOCAL": true}));
            pair.alpha.wait_worker("a1", "BUSY");
            own
        });
        let guest = pair.gated(&pair.alpha, "guest");
        for nth in 1..=2 {
            pair.wait_starts("guest", nth);
            pair.beta.result(&pair.beta.submit("sleep", json!({"ms": 1})));
        }
        wait_why(&pair.alpha, &guest, reason);
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_job_with_which_three_lenders_have_vanished_is_buried_if_it_cannot_run_at_home() {
    let mut pair = MasterPair::start(1, &[]);
    let guest = pair.gated(&pair.alpha, "guest");
    for nth in 1..=3 {
        pair.wait_starts("guest", nth);
        pair.beta.crash();
    }
    wait_why(&pair.alpha, &guest, "3 lenders were lost while running the job");
    assert_eq!(pair.alpha.result(&guest)["STATUS"], "BURIED");
}
