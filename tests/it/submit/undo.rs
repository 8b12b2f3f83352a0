//! Tests undoing batch updates, and the order in which results expire.

use std::fs;

use serde_json::json;

use crate::batch::{CliFixture, assert_contains};
use crate::support::farm::TestMaster;
use crate::support::wait_until;

/// Runs a sweep whose outputs are random, and returns its stderr.
fn sweep(fixture: &CliFixture, options: &str, values: &str) -> String {
    fixture.touch("seed");
    let command = "'echo {}; od -N 900 /dev/urandom > {}.out'";
    let line = format!("each --batch b --update --input seed --output {{}}.out {options} {command} ::: {values}");
    fixture.exits(0, &line, "").1
}

#[test]
fn displaced_results_survive_a_restart_and_come_back_until_they_are_discarded() {
    let mut fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("2");
    sweep(&fixture, "", "1 2 3");
    let first = fixture.read("1.out");
    assert_contains(&sweep(&fixture, "--env EDIT=1", "2"), "2 to remove");
    fs::remove_file(fixture.directory.path().join("1.out")).unwrap();
    fixture.master.crash();
    assert_eq!(fixture.node("batch results b"), "2\n");
    assert_contains(&sweep(&fixture, "", "3 2 1"), "b: 0 kept, 3 restored, 0 to run");
    assert_eq!(fixture.read("1.out"), first);
    assert_eq!(fixture.node("batch results b"), "3\n2\n1\n");
    sweep(&fixture, "--again", "2");
    assert_eq!(fixture.jobs("").len(), 1);
    sweep(&fixture, "", "1");
    fixture.node("batch rm b");
    assert!(fixture.jobs("").is_empty());
}

#[test]
fn a_job_in_a_shared_directory_runs_again() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    for value in ["a\n", "b\n", "a\n"] {
        fixture.exits(0, "each --batch b --update 'echo {} > shared'", value);
        assert_eq!(fixture.read("shared"), value);
    }
}

#[test]
fn a_second_project_with_the_same_batch_is_warned_and_destroys_nothing() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    sweep(&fixture, "", "1 2");
    let other = tempfile::tempdir().unwrap();
    let mut second = fixture.command(&["each", "--batch", "b", "--update", "echo", ":::", "x"]);
    assert_contains(&String::from_utf8_lossy(&second.current_dir(&other).output().unwrap().stderr), "another project");
    assert!(fixture.directory.path().join("1.out").exists());
    assert_contains(&sweep(&fixture, "", "1 2"), "2 restored, 0 to run");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_copies_of_restored_jobs_return_to_their_batch() {
    let mut first = CliFixture::new(&["--lend", "nobody"]);
    let master = TestMaster::start(&["--name", "beta", "--lend", "nobody", "--peer", &first.master.address()]);
    let second = CliFixture { master, directory: tempfile::tempdir().unwrap() };
    let _worker = first.worker("1");
    let probe = json!({"TASK": "SUBMIT", "SERVICE": "system.echo", "COPIES": 2});
    wait_until("a second master", || first.master.ask(&probe)["RESPONSE"] == "OK");
    sweep(&first, "--copies 2", "1 2 3");
    sweep(&first, "--copies 2", "2");
    assert_contains(&sweep(&first, "--copies 2", "3 1"), "2 restored, 0 to run, 1 to remove");
    wait_until("the marks", || !second.master.ask(&json!({"TASK": "BATCHES"})).to_string().contains("OPEN"));
    first.master.node.process.kill();
    assert_eq!(second.node("batch results b --wait"), "3\n1\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_doctor_warns_and_fetched_results_expire_before_an_older_one_also_after_a_restart() {
    let mut fixture = CliFixture::new(&["--max-jobs", "5", "--keep-results", "5"]);
    let _worker = fixture.worker("1");
    let doctor =
        |fixture: &CliFixture| String::from_utf8(fixture.command(&["doctor"]).output().unwrap().stdout).unwrap();
    fixture.touch("seed");
    fixture.node("each --batch old --input seed --output log 'seq 900 > log; seq {} > model' ::: 9000");
    assert!(!doctor(&fixture).contains("results use"));
    sweep(&fixture, "", "1 2 3");
    assert_contains(&doctor(&fixture), "results use 80%");
    wait_until("the stored flags", || {
        let logs = fs::read_dir(fixture.master.state("jobs")).unwrap().flatten().flat_map(|log| fs::read(log.path()));
        logs.map(|log| String::from_utf8_lossy(&log).matches("FETCHED").count()).sum::<usize>() >= 3
    });
    fixture.master.crash();
    fixture.node("each --batch new --detach echo ::: 1 2 3 4");
    wait_until("the fetched results to expire", || fixture.jobs("--batch b").is_empty());
    assert_eq!(fixture.jobs("--batch old").len(), 1);
}
