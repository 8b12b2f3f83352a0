//! Updates that are undone, and the order in which results expire.

use std::fs;

use serde_json::json;

use crate::batch::{Desk, has};
use crate::support::farm::Master;
use crate::support::wait_until;

/// Returns the messages of a sweep whose outputs differ from run to run.
fn sweep(desk: &Desk, options: &str, values: &str) -> String {
    desk.touch("seed");
    let command = "'echo {}; od -N 900 /dev/urandom > {}.out'";
    let line = format!("each --batch b --update --input seed --output {{}}.out {options} {command} ::: {values}");
    desk.exits(0, &line, "").1
}

#[test]
fn displaced_results_survive_a_restart_and_come_back_until_they_are_discarded() {
    let mut desk = Desk::new(&[]);
    let _worker = desk.worker("2");
    sweep(&desk, "", "1 2 3");
    let first = desk.read("1.out");
    has(&sweep(&desk, "--env EDIT=1", "2"), "2 to remove");
    assert!(!desk.directory.path().join("1.out").exists());
    desk.master.crash();
    assert_eq!(desk.node("batch results b"), "2\n");
    has(&sweep(&desk, "", "3 2 1"), "b: 0 kept, 3 restored, 0 to run");
    assert_eq!(desk.read("1.out"), first);
    assert_eq!(desk.node("batch results b"), "3\n2\n1\n");
    sweep(&desk, "--again", "2");
    assert_eq!(desk.jobs("").len(), 1);
    sweep(&desk, "", "1");
    desk.node("batch rm b");
    assert!(desk.jobs("").is_empty());
}

#[test]
fn a_job_in_a_shared_directory_runs_again() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("1");
    for value in ["a\n", "b\n", "a\n"] {
        desk.exits(0, "each --batch b --update 'echo {} > shared'", value);
        assert_eq!(desk.read("shared"), value);
    }
}

#[test]
fn a_second_project_with_the_same_batch_is_warned_and_destroys_nothing() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("1");
    sweep(&desk, "", "1 2");
    let other = tempfile::tempdir().unwrap();
    let mut second = desk.command(&["each", "--batch", "b", "--update", "echo", ":::", "x"]);
    has(&String::from_utf8_lossy(&second.current_dir(&other).output().unwrap().stderr), "another project");
    assert!(desk.directory.path().join("1.out").exists());
    has(&sweep(&desk, "", "1 2"), "2 restored, 0 to run");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_copies_of_restored_jobs_return_to_their_batch() {
    let mut first = Desk::new(&["--lend", "nobody"]);
    let master = Master::start(&["--name", "beta", "--lend", "nobody", "--peer", &first.master.address()]);
    let second = Desk { master, directory: tempfile::tempdir().unwrap() };
    let _worker = first.worker("1");
    let probe = json!({"TASK": "SUBMIT", "SERVICE": "system.echo", "COPIES": 2});
    wait_until("a second master", || first.master.ask(&probe)["RESPONSE"] == "OK");
    sweep(&first, "--copies 2", "1 2 3");
    sweep(&first, "--copies 2", "2");
    has(&sweep(&first, "--copies 2", "3 1"), "2 restored, 0 to run, 1 to remove");
    wait_until("the marks", || !second.master.ask(&json!({"TASK": "BATCHES"})).to_string().contains("OPEN"));
    first.master.node.process.kill();
    assert_eq!(second.node("batch results b --wait"), "3\n1\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_doctor_warns_and_fetched_results_expire_before_an_older_one_also_after_a_restart() {
    let mut desk = Desk::new(&["--max-jobs", "5", "--keep-results", "5"]);
    let _worker = desk.worker("1");
    let doctor = |desk: &Desk| String::from_utf8(desk.command(&["doctor"]).output().unwrap().stdout).unwrap();
    desk.touch("seed");
    desk.node("each --batch old --input seed --output log 'seq 900 > log; seq {} > model' ::: 9000");
    assert!(!doctor(&desk).contains("results use"));
    sweep(&desk, "", "1 2 3");
    has(&doctor(&desk), "results use 80%");
    wait_until("the stored flags", || {
        let logs = fs::read_dir(desk.master.state("jobs")).unwrap().flatten().flat_map(|log| fs::read(log.path()));
        logs.map(|log| String::from_utf8_lossy(&log).matches("FETCHED").count()).sum::<usize>() >= 3
    });
    desk.master.crash();
    desk.node("each --batch new --detach echo ::: 1 2 3 4");
    wait_until("the fetched results to expire", || desk.jobs("--batch b").is_empty());
    assert_eq!(desk.jobs("--batch old").len(), 1);
}
