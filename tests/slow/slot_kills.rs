//! Kills or suspends the borrower, lender or worker of a job on a borrowed slot. The job must succeed, may only rerun
//! if its result is lost, and the lender must get its slot back.

use rustix::process::Signal;
use serde_json::json;

use crate::support::slots::{MasterPair, wait_why, worker_in};

const QUICK: [&str; 4] = ["--interval", "0.3", "--timeout", "3"];

/// Starts two masters and a job on the borrowed slot, and waits until the borrower has persisted that attempt.
fn running(options: &[&str], attempts: u32) -> (MasterPair, String) {
    let pair = MasterPair::start(1, options);
    let job = pair.gated_with(&pair.alpha, "job", attempts);
    pair.wait_starts("job", 1);
    pair.alpha.wait_until_worker_of_attempt_is_stored();
    (pair, job)
}

/// Lets the job finish, and checks its number of starts and that the lender has its slot back.
fn finish_and_check(pair: &MasterPair, job: &str, starts: usize) {
    pair.open("job");
    let result = pair.alpha.result(job);
    assert_eq!((&result["STATUS"], pair.starts("job")), (&json!("OK"), starts), "{result}");
    let own = pair.beta.ask(&json!({"TASK": "SUBMIT", "SERVICE": "sleep", "PARAMS": {"ms": 1}, "LOCAL": true}));
    assert_eq!(pair.beta.result(own["JOB_ID"].as_str().unwrap())["STATUS"], "OK");
    assert_eq!(pair.beta.ask(&json!({"TASK": "LOANS"}))["LENT"], 0);
}

#[test]
fn the_borrower_is_restarted_and_the_job_continues() {
    let (mut pair, job) = running(&["--timeout", "30"], 1);
    pair.alpha.crash();
    wait_why(&pair.alpha, &job, "attempt 1 runs");
    finish_and_check(&pair, &job, 1);
}

#[test]
fn the_job_ends_while_the_borrower_is_down_and_its_result_arrives() {
    let (mut pair, job) = running(&["--timeout", "30"], 1);
    pair.alpha.node.process.kill();
    pair.open("job");
    pair.beta.wait_worker("b1", "IDLE");
    pair.alpha.crash();
    finish_and_check(&pair, &job, 1);
}

#[test]
fn the_borrower_stays_away_and_the_owner_stops_its_job() {
    let (mut pair, job) = running(&QUICK, 1);
    pair.alpha.node.process.kill();
    pair.beta.wait_worker("b1", "IDLE");
    pair.alpha.crash();
    pair.wait_starts("job", 2);
    finish_and_check(&pair, &job, 2);
}

#[test]
fn the_owner_is_restarted_and_the_job_runs_again_without_losing_an_attempt() {
    let (mut pair, job) = running(&["--timeout", "30"], 1);
    pair.beta.crash();
    pair.wait_starts("job", 2);
    finish_and_check(&pair, &job, 2);
}

#[test]
fn the_owner_stays_away_and_the_job_runs_at_home() {
    let (mut pair, job) = running(&QUICK, 1);
    pair.beta.node.process.kill();
    pair.worker.kill();
    let _own = worker_in(&pair.dir, &pair.alpha, "a1", "1");
    pair.wait_starts("job", 2);
    pair.beta.crash();
    pair.restart_worker();
    finish_and_check(&pair, &job, 2);
}

#[test]
fn the_worker_dies_and_the_job_uses_its_second_attempt() {
    let (mut pair, job) = running(&QUICK, 2);
    pair.worker.kill();
    wait_why(&pair.alpha, &job, "lost worker b1 of beta");
    pair.restart_worker();
    pair.wait_starts("job", 2);
    finish_and_check(&pair, &job, 2);
}

#[test]
fn a_suspended_borrower_loses_the_slot_and_borrows_it_again() {
    let (pair, job) = running(&QUICK, 1);
    pair.alpha.node.process.signal(Signal::STOP);
    pair.beta.wait_worker("b1", "IDLE");
    pair.alpha.node.process.signal(Signal::CONT);
    pair.wait_starts("job", 2);
    finish_and_check(&pair, &job, 2);
}
