//! Tests the CONTROL task, and retrying a failed job with KICK, on real masters and workers.

use serde_json::{Value, json};

use crate::support::farm::{TestMaster, worker};
use crate::support::process::TestProcess;
use crate::support::wait_until;

fn control(master: &TestMaster, action: &str, worker: &str) -> Value {
    master.ask(&json!({"TASK": "CONTROL", "ACTION": action, "WORKER_UUID": worker}))
}

/// Starts a lender with the worker `w`, and a borrower without workers that borrows as soon as two jobs are queued.
fn neighbours(cooldown: &str) -> (TestMaster, TestMaster, TestProcess) {
    let both = ["--interval", "0.2", "--cooldown", cooldown];
    let owner = TestMaster::start(&[&both[..], &["--name", "owner", "--keep", "0", "--grace", "0.1"]].concat());
    let process = worker(&owner, "w", &["--slots", "1"]);
    let borrower =
        TestMaster::start(&[&both[..], &["--peer", &owner.address(), "--capacity", "1", "--hold", "0"]].concat());
    borrower.node.wait_status(&owner.address(), "ALIVE");
    (owner, borrower, process)
}

#[test]
fn a_drained_worker_finishes_its_job_and_gets_nothing_until_it_is_resumed() {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &[]);
    let running = master.submit("sleep", json!({"ms": 300}));
    assert!(master.node.ok("member drain --local w").starts_with("w is drained"));
    let waiting = master.submit("sleep", json!({"ms": 1}));
    assert_eq!(master.result(&running)["STATUS"], "OK");
    assert!(master.node.ok(&format!("why {waiting}")).contains("is draining"));
    assert!(master.node.ok("why w").contains("DRAINING: an administrator drained the worker"));
    assert_eq!(master.ask(&json!({"TASK": "CALL", "SERVICE": "sleep", "PARAMS": {"ms": 1}}))["RESPONSE"], "ERROR");
    master.node.ok("member resume --local w");
    assert_eq!(master.result(&waiting)["STATUS"], "OK");

    assert_eq!(control(&master, "RESUME", "w")["ERROR"], "WRONG_STATE");
    assert_eq!(control(&master, "DRAIN", "nobody")["ERROR"], "NOT_FOUND");
    let id = master.worker("w").unwrap()["WORKER_UUID"].clone();
    let _namesake = worker(&master, "w", &[]);
    wait_until("the name to be ambiguous", || control(&master, "RESUME", "w")["ERROR"] == "BAD_FIELD");
    assert_eq!(control(&master, "DRAIN", &id.as_str().unwrap()[..8])["WORKER_UUID"], id);
}

#[test]
fn a_worker_of_the_classroom_stays_drained_after_the_master_has_forgotten_it() {
    let master = TestMaster::start(&["--interval", "0.05", "--timeout", "0.2"]);
    let alive = json!({"WORKER": "ALIVE", "WORKER_UUID": "W-1"});
    let mut link = master.node.client();
    link.ask(&alive.to_string());
    master.node.ok("member drain --local W-1");
    drop(link);
    let job = master.submit("query", json!({"USER": "ana"}));
    wait_until("the worker to be forgotten", || master.worker("W-1").is_none());
    let mut link = master.node.client();
    assert_eq!(link.ask(&alive.to_string())["TASK"], "NO_TASK");
    assert!(master.node.ok(&format!("why {job}")).contains("is draining"));
    master.node.ok("member resume --local W-1");
    assert_eq!(link.ask(&alive.to_string())["USER"], "ana");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn either_side_ends_a_loan_without_losing_a_job() {
    for (at_owner, action, ms, at_home) in [
        (false, "loan end --local w", 500, "IDLE"),
        (true, "loan end --local w", 50_000, "IDLE"),
        (true, "member drain --local w", 500, "DRAINING"),
    ] {
        let (owner, borrower, _worker) = neighbours("60");
        for _ in 0..60 {
            borrower.ask(&json!({"TASK": "SUBMIT", "SERVICE": "sleep", "PARAMS": {"ms": ms}, "ATTEMPTS": 1}));
        }
        borrower.wait_worker("w", "BUSY");
        wait_until("the worker to have left", || owner.worker("w").is_none());
        if at_owner { &owner } else { &borrower }.node.ok(action);
        owner.wait_worker("w", at_home);
        wait_until("each job to wait or be done", || borrower.count("QUEUED") + borrower.count("OK") == 60);
        assert_eq!(borrower.count("OK") == 0, ms == 50_000, "only a recall interrupts the job");
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn system_jobs_borrow_a_worker_but_not_a_drained_one() {
    let (owner, borrower, _worker) = neighbours("0");
    owner.node.ok("member drain --local w");
    let jobs = [1, 2, 3].map(|n| borrower.submit("system.echo", json!(n)));
    wait_until("a refusal", || owner.ask(&json!({"TASK": "WHY"})).to_string().contains("no worker is idle"));
    owner.node.ok("member resume --local w");
    assert_eq!(borrower.result(&jobs[2])["RESULT"], 3);
}

#[test]
fn a_failed_job_that_was_kicked_runs_again_after_a_crash() {
    let mut master = TestMaster::start(&[]);
    let mut first = worker(&master, "first", &[]);
    let job = master.submit("sleep", json!("soon"));
    let failed = master.result(&job);
    assert_eq!(failed["STATUS"], "NOK");
    first.kill();
    master.crash();
    assert_eq!(master.node.ok("job retry --local --all"), "0 queued again\n");
    assert!(master.node.ok(&format!("job retry {job}")).contains("QUEUED"));
    master.crash();
    let _second = worker(&master, "second", &[]);
    let again = master.result(&job);
    assert_eq!((&again["ATTEMPT"], &again["REASON"]), (&json!(2), &failed["REASON"]));
}
