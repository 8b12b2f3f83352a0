//! `mutirao member drain`, `mutirao member resume` and SIGTERM, among real masters and workers.

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::farm::{TestMaster, worker, worker_command};
use crate::support::group::MasterGroup;
use crate::support::process::{NodeProcess, TestProcess, command, succeeds};
use crate::support::site::wait_for_stderr;
use crate::support::timeouts::QUICK;
use crate::support::{wait_for, wait_until};

/// Jobs that block until the test releases them.
struct GatedJobs(TempDir);

impl GatedJobs {
    fn new() -> GatedJobs {
        GatedJobs(tempfile::tempdir().unwrap())
    }

    /// Submits a job that waits until it is released, for at most a minute, and then runs the command `last`.
    fn submit_then(&self, master: &NodeProcess, last: &str) -> String {
        let dir = self.0.path().display();
        let script = format!("cd {dir}; for _ in $(seq 3000); do test -e open && break; sleep 0.02; done; {last}");
        let mut submit = command(["submit", "--to", &master.address(), "--json", "--retry-on-exit", "shell.run"]);
        let answer: Value = serde_json::from_str(&succeeds(submit.args(["--", "sh", "-c", &script]))).unwrap();
        answer["JOB_ID"].as_str().unwrap().to_owned()
    }

    fn submit(&self, master: &NodeProcess) -> String {
        self.submit_then(master, "true")
    }

    fn open(&self) {
        std::fs::write(self.0.path().join("open"), "").unwrap();
    }
}

const EXEC: [&str; 3] = ["--allow-exec", "--slots", "1"];

fn start(master: &NodeProcess, line: &str) -> TestProcess {
    TestProcess::spawn(&mut master.command(line))
}

/// Waits until `drain --wait` has succeeded, and returns what it printed.
fn finished(mut drain: TestProcess) -> String {
    assert!(drain.wait().0.success());
    wait_for("its last line", || Some(drain.stdout.text()).filter(|text| text.contains("can be switched off")))
}

fn submit(master: &NodeProcess, more: &str) -> Value {
    master.ask(&format!(r#"{{"TASK":"SUBMIT","SERVICE":"sleep","PARAMS":{{"ms":1}}{more}}}"#))
}

/// A job's status and its number of attempts.
fn job(master: &NodeProcess, id: &str) -> (String, u64) {
    let answer = master.ask(&json!({"TASK": "RESULT", "JOB_ID": id}).to_string());
    (answer["STATUS"].as_str().unwrap().to_owned(), answer["ATTEMPT"].as_u64().unwrap_or_default())
}

fn wait_job(master: &NodeProcess, id: &str, status: &str) {
    wait_until(&format!("{id} to be {status}"), || job(master, id).0 == status);
}

/// The only worker of a master, if it is connected.
fn worker_at(master: &NodeProcess) -> Option<Value> {
    master.list("WORKERS").pop().filter(|it| it["STATUS"] != "AWAY")
}

fn join(master: &NodeProcess) -> TestProcess {
    let process = TestProcess::spawn(&mut worker_command(&master.address(), "w", &EXEC));
    wait_for("the worker", || worker_at(master));
    process
}

fn is_ready(master: &NodeProcess) -> bool {
    crate::support::web::get(master.port, "/readyz").status == 200
}

#[test]
fn a_drain_waits_for_the_job_of_a_worker_and_outlasts_a_crash_of_the_master() {
    let mut master = TestMaster::start(&[]);
    let gate = GatedJobs::new();
    let _worker = worker(&master, "w", &EXEC);
    let running = gate.submit(&master.node);
    wait_job(&master.node, &running, "RUNNING");
    assert_eq!(start(&master.node, "member drain --local w --wait=0").wait().0.code(), Some(6));
    let mut drain = start(&master.node, "member drain --local w --wait");
    wait_for_stderr(&drain, "w waits for 1 running job");
    let waiting = master.submit("sleep", json!({"ms": 1}));
    master.crash();
    master.wait_worker("w", "DRAINING");
    assert!(drain.ended().is_none());
    gate.open();
    assert_eq!(finished(drain), "w can be switched off");
    assert_eq!(job(&master.node, &running), ("OK".to_owned(), 1));
    // If the job's start was written ahead, it is held back for a moment after the crash.
    wait_job(&master.node, &waiting, "QUEUED");
    master.node.ok("member resume --local w");
    master.crash();
    wait_job(&master.node, &waiting, "OK");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_lone_master_works_off_its_queue_and_stays_drained_after_a_restart() {
    let mut master = TestMaster::start(&["--retry-pause", "0.3"]);
    let gate = GatedJobs::new();
    let _worker = worker(&master, "w", &EXEC);
    let first = gate.submit(&master.node);
    let flaky = gate.submit_then(&master.node, "test -e tried || { touch tried; false; }");
    let delayed = submit(&master.node, r#","KEY":"later","DELAY_MS":3600000"#);
    let drain = start(&master.node, "member drain --local alpha --wait");
    wait_for_stderr(&drain, "alpha waits for 1 running job, 1 queued job");
    let refusal = submit(&master.node, r#","FOLLOW":true"#);
    assert_eq!((&refusal["ERROR"], &refusal["RETRY"]), (&json!("STOPPING"), &json!(true)), "{refusal}");
    assert_eq!(submit(&master.node, r#","KEY":"later","DELAY_MS":3600000"#)["JOB_ID"], delayed["JOB_ID"]);
    assert!(master.node.ok("why alpha").contains("it is drained, accepts no jobs, and waits for 1 running job"));
    gate.open();
    assert!(finished(drain).contains("keeps 1 job on its disk"));
    assert_eq!([job(&master.node, &first), job(&master.node, &flaky)], [("OK".to_owned(), 1), ("OK".to_owned(), 2)]);
    master.crash();
    assert!(!is_ready(&master.node));
    assert_eq!(submit(&master.node, "")["ERROR"], "STOPPING");
    master.node.ok(&format!("member resume --local {}", master.address()));
    assert!(is_ready(&master.node));
    assert_eq!(submit(&master.node, r#","WAIT_MS":20000"#)["STATUS"], "OK");
}

#[test]
fn jobs_that_are_only_in_memory_keep_a_master_from_being_safe() {
    let master = NodeProcess::start(&["--name", "m"]);
    let id = submit(&master, "")["JOB_ID"].clone();
    let drain = start(&master, "member drain --local m --wait");
    wait_for_stderr(&drain, "1 job that cannot run now and would be lost");
    master.ok(&format!("job cancel {}", id.as_str().unwrap()));
    finished(drain);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_drained_leader_hands_everything_over_and_gets_its_worker_back() {
    let mut masters = MasterGroup::started(3, &[&QUICK[..], &["--forget-owner", "1.1"]].concat());
    let gate = GatedJobs::new();
    let old = masters.wait_leader();
    let others = [(old + 1) % 3, (old + 2) % 3];
    let _worker = join(masters.node(old));
    let running = gate.submit(masters.node(old));
    let drain = start(masters.node(others[0]), &format!("member drain --local m{old} --wait"));
    wait_for_stderr(&drain, "waits for 1 running job");
    wait_until("another leader", || masters.leader().is_some_and(|leader| leader != old));
    let redirect = submit(masters.node(old), r#","FOLLOW":true"#);
    assert!(others.iter().any(|other| redirect["TARGET"] == masters.address(*other)), "{redirect}");
    assert!(submit(masters.node(old), "")["DETAIL"].as_str().unwrap().contains("submit it to m"));
    wait_until("NODES to show it", || masters.node(others[1]).ok("status").contains("drained by an operator"));
    gate.open();
    finished(drain);
    assert_eq!(job(masters.node(old), &running), ("OK".to_owned(), 1));
    let host = wait_for("a host", || others.into_iter().find(|other| worker_at(masters.node(*other)).is_some()));

    // Keep the drained master down for longer than `--forget-owner`. Meanwhile it is not safe to switch off a second
    // one.
    masters.kill(old);
    masters.node(host).wait_status(&masters.address(old), "TIMEOUT");
    let third = others.into_iter().find(|other| *other != host).unwrap();
    let second = start(masters.node(third), &format!("member drain --local m{third} --wait"));
    wait_for_stderr(&second, &format!("m{old} to come back, or the group would lose its majority"));
    assert_eq!(submit(masters.node(host), r#","DELAY_MS":600,"WAIT_MS":20000"#)["STATUS"], "OK");
    masters.start(old);
    finished(second);
    assert_eq!(submit(masters.node(old), "")["ERROR"], "STOPPING");
    wait_until("the only master in service to lead", || masters.leader() == Some(host));
    assert!(worker_at(masters.node(host)).is_some());

    masters.node(host).ok(&format!("member resume --local m{old}"));
    wait_until("the worker to be home", || worker_at(masters.node(old)).is_some_and(|it| it["OWNER"].is_null()));
    wait_until("jobs to run again", || submit(masters.node(old), r#","WAIT_MS":20000"#)["STATUS"] == "OK");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_lent_worker_finishes_its_job_at_the_borrower_whoever_is_drained() {
    for drained in ["w", "m0", "m1"] {
        let options = ["--keep", "0", "--capacity", "1", "--hold", "0", "--grace", "0", "--interval", "0.2"];
        let mut masters = MasterGroup::new(2, &options);
        let gate = GatedJobs::new();
        (0..2).for_each(|nth| masters.start(nth));
        let owner = masters.node(0);
        let borrower = masters.node(1);
        owner.wait_status(&borrower.address(), "ALIVE");
        masters.wait_leader();
        let _worker = join(owner);
        let jobs = [(); 3].map(|()| gate.submit(borrower));
        wait_job(borrower, &jobs[0], "RUNNING");
        let drain = start(owner, &format!("member drain --local {drained} --wait"));
        wait_for_stderr(&drain, if drained == "m1" { "1 borrowed worker to be returned" } else { "lent" });
        gate.open();
        finished(drain);
        assert_eq!(job(borrower, &jobs[0]), ("OK".to_owned(), 1), "{drained}");
        if drained == "m1" {
            assert_eq!(job(borrower, &jobs[2]).0, "OK");
            wait_for("the worker to be home", || worker_at(owner));
        }
    }
}

#[test]
fn a_worker_finishes_its_job_on_term_and_then_ends() {
    let master = TestMaster::start(&[]);
    let gate = GatedJobs::new();
    let mut process = worker(&master, "w", &EXEC);
    let running = gate.submit(&master.node);
    wait_job(&master.node, &running, "RUNNING");
    process.signal(Signal::TERM);
    wait_for_stderr(&process, "waiting up to 30.0 s for 1 running job");
    gate.open();
    assert!(process.wait().0.success());
    assert_eq!(job(&master.node, &running), ("OK".to_owned(), 1));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_master_with_a_grace_period_finishes_its_jobs_on_term_and_hands_over() {
    let mut masters = MasterGroup::started(3, &["--interval", "0.2", "--grace", "1h"]);
    let gate = GatedJobs::new();
    let old = masters.wait_leader();
    let _worker = join(masters.node(old));
    let jobs = [(); 2].map(|()| gate.submit(masters.node(old)));
    masters.node(old).process.signal(Signal::TERM);
    wait_for_stderr(&masters.node(old).process, "stopping: waiting for 1 running job, 1 queued job");
    assert!(!is_ready(masters.node(old)));
    assert_eq!(submit(masters.node(old), "")["ERROR"], "STOPPING");
    wait_until("another leader", || masters.leader().is_some_and(|leader| leader != old));
    gate.open();
    wait_for_stderr(&masters.node(old).process, "is handed over");
    wait_until("a host", || [1, 2].iter().any(|other| worker_at(masters.node((old + other) % 3)).is_some()));
    masters.kill(old);
    masters.start(old);
    wait_for("the worker to be home", || worker_at(masters.node(old)));
    assert_eq!(jobs.map(|id| job(masters.node(old), &id).0), ["OK", "OK"]);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_master_ends_without_a_grace_period_after_it_or_at_the_second_signal() {
    for (options, twice) in [(&[][..], false), (&["--grace", "0.4"], false), (&["--grace", "1h"], true)] {
        let mut master = TestMaster::start(options);
        let gate = GatedJobs::new();
        let _worker = worker(&master, "w", &EXEC);
        let running = gate.submit(&master.node);
        wait_job(&master.node, &running, "RUNNING");
        master.node.process.signal(Signal::TERM);
        if twice {
            wait_for_stderr(&master.node.process, "stopping: waiting for 1 running job");
            master.node.process.signal(Signal::TERM);
        }
        assert_eq!(master.node.process.wait().0.code(), Some(if twice { 130 } else { 0 }), "{options:?}");
        master.crash();
        gate.open();
        wait_job(&master.node, &running, "OK");
    }
}
