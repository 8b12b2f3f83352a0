//! Jobs that need slots, memory and GPUs, on local workers and on borrowed slots.

use std::fs;

use serde_json::{Value, json};

use crate::support::farm::{TestMaster, worker_command};
use crate::support::process::{TestProcess, command, exits};
use crate::support::slots::{MasterPair, wait_why};

/// Submits a job with the given extra fields. It logs its start, blocks until [`MasterPair::open`], and then prints its
/// GPUs and slots.
fn gated(pair: &MasterPair, master: &TestMaster, name: &str, mut job: Value) -> String {
    let dir = pair.dir.path().display();
    let wait = format!("while [ -d {dir} ] && [ ! -e {dir}/{name}.open ]; do sleep 0.05; done");
    job["TASK"] = "SUBMIT".into();
    job["SERVICE"] = "shell".into();
    job["PARAMS"] = json!({"line": format!("echo {name} > $(mktemp {dir}/starts.XXXXXX); {wait}; echo $CUDA_VISIBLE_DEVICES $JOB_SLOTS")});
    master.ask(&job)["JOB_ID"].as_str().unwrap().to_owned()
}

fn gpu_worker(master: &TestMaster) -> TestProcess {
    let options = ["--allow-exec", "--slots", "4", "--has", "gpu=2,memory=1G"];
    let process =
        TestProcess::spawn(worker_command(&master.address(), "g", &options).env("CUDA_VISIBLE_DEVICES", "5,7"));
    master.wait_worker("g", "IDLE");
    process
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn each_gpu_has_one_job_also_across_a_restart_of_the_master() {
    let mut pair = MasterPair::start(1, &[]);
    let _worker = gpu_worker(&pair.beta);
    let jobs = ["one", "two", "three"].map(|name| gated(&pair, &pair.beta, name, json!({"NEEDS": ["gpu"]})));
    pair.wait_starts("one", 1);
    pair.wait_starts("two", 1);
    pair.beta.crash();
    wait_why(&pair.beta, &jobs[2], "it needs gpu, and capacity is kept for it on worker g");
    for (name, job, printed) in [("two", 1, "7 1\n"), ("three", 2, "7 1\n"), ("one", 0, "5 1\n")] {
        pair.open(name);
        assert_eq!(pair.beta.result(&jobs[job])["RESULT"]["STDOUT"], printed, "job {name}");
        assert_eq!(pair.starts(name), 1);
    }
}

#[test]
fn a_job_borrows_from_the_worker_that_has_what_it_needs_and_one_that_fits_nowhere_says_so() {
    let pair = MasterPair::start(1, &[]);
    let _worker = gpu_worker(&pair.beta);
    let run = |master: &TestMaster, line: &str| exits(0, command(line.split(' ')).env("NODE_TO", master.address()));
    assert!(run(&pair.beta, "member ls --local").0.contains("memory=1G gpu=2"));
    let (_, note) = run(&pair.beta, "submit --memory 2G --needs gpu sleep");
    assert!(note.contains("note: no worker") && note.contains("required resources: 2G of memory, gpu"), "{note}");
    let file = pair.dir.path().join("jobs");
    fs::write(&file, "{\"SERVICE\":\"sleep\"}\n{\"SERVICE\":\"sleep\",\"MEMORY\":\"2G\",\"NEEDS\":[\"gpu\"]}\n")
        .unwrap();
    let (_, note) = run(&pair.beta, &format!("submit --slots 2 --file {}", file.display()));
    assert!(note.contains("line 2: no worker") && note.contains("2 slots, 2G of memory, gpu"), "{note}");
    let huge = gated(&pair, &pair.alpha, "huge", json!({"NEEDS": ["gpu=3"]}));
    wait_why(&pair.alpha, &huge, "beta has no worker for a job that needs gpu=3");
    let (printed, _) = run(&pair.alpha, "submit --wait --slots 3 --memory 512M --needs gpu=2 shell.run -- env");
    for variable in ["CUDA_VISIBLE_DEVICES=5,7", "NEEDS_GPU=5,7", "JOB_SLOTS=3", "JOB_MEMORY=536870912"] {
        assert!(printed.lines().any(|line| line == variable), "{variable} is not in {printed}");
    }
}

#[test]
fn a_large_guest_is_not_overtaken_by_small_ones_and_yields_to_the_owner() {
    let pair = MasterPair::start(2, &["--grace", "0.3"]);
    pair.gated(&pair.alpha, "first");
    pair.wait_starts("first", 1);
    let large = gated(&pair, &pair.alpha, "large", json!({"SLOTS": 2}));
    wait_why(&pair.alpha, &large, "beta was asked");
    let small = pair.gated(&pair.alpha, "small");
    wait_why(&pair.alpha, &small, "beta was asked");
    pair.open("first");
    pair.wait_starts("large", 1);
    assert_eq!(pair.starts("small"), 0);
    assert_eq!(pair.beta.ask(&json!({"TASK": "LOANS"}))["LOANS"][0]["REASON"], "2 slots of b1 lent to alpha");
    gated(&pair, &pair.beta, "own", json!({"SLOTS": 2}));
    pair.wait_starts("own", 1);
    ["own", "small", "large"].into_iter().for_each(|name| pair.open(name));
    assert_eq!(pair.alpha.result(&large)["STATUS"], "OK");
    assert_eq!(pair.alpha.result(&small)["STATUS"], "OK");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_next_job_waits_until_a_cancelled_one_has_really_ended() {
    let pair = MasterPair::start(2, &[]);
    let notes = pair.dir.path().join("starts");
    let line = "trap 'sleep 0.3; echo ended >> starts; exit' TERM; echo slow >> starts; while [ -e starts ]; do sleep 0.05; done";
    let slow = pair.beta.ask(&json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": {"line": line}, "SLOTS": 2}));
    pair.wait_starts("slow", 1);
    let next = pair.beta.submit("shell", json!({"line": "echo next >> starts; sleep 1"}));
    pair.beta.ask(&json!({"TASK": "CANCEL", "JOB_ID": slow["JOB_ID"]}));
    pair.beta.result(&next);
    // On a very busy machine the first job is killed before it has written its line.
    assert!(fs::read_to_string(notes).unwrap().ends_with("next\n"));
}
