//! A machine's lending policy: `mutirao loan pause` and `--lend-hours`. Alpha has the jobs, and beta owns the worker
//! `desk`.

use std::fs;

use serde_json::json;

use crate::support::farm::TestMaster;
use crate::support::process::TestProcess;
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::slots::wait_why;
use crate::support::wait_until;

struct PolicyFixture {
    site: SecuredDir,
    alpha: TestMaster,
    beta: TestMaster,
}

impl PolicyFixture {
    fn new(options: &[&str]) -> PolicyFixture {
        let beta = TestMaster::start(&[&["--name", "beta"], options].concat());
        let alpha = TestMaster::start(&[&["--peer", &beta.address()], options].concat());
        PolicyFixture { site: SecuredDir::new(), alpha, beta }
    }

    fn worker(&self, options: &str) -> TestProcess {
        let line = format!("worker --master {} --name desk --slots 1 --allow-exec {options}", self.beta.address());
        TestProcess::spawn(self.site.command(&line).env("TZ", "UTC"))
    }

    /// Submits a single-attempt job that writes a checkpoint when it is stopped, and only succeeds when it restarts
    /// from that checkpoint.
    fn submit(&self) -> String {
        let began = self.site.path("began").display().to_string();
        let line = format!(
            "cat saved && exit; trap 'echo kept > saved; exit 1' TERM; touch {began}; while [ -e {began} ]; do sleep 0.1; done"
        );
        fs::write(self.site.path("job.sh"), line).unwrap();
        let script = self.site.path("job.sh").display().to_string();
        let submit = format!("submit --to {} --attempts 1 --checkpoint saved -- sh {script}", self.alpha.address());
        self.site.ok(&submit).split_whitespace().next().unwrap().to_owned()
    }

    fn pause_once_begun(&self) {
        wait_until("the guest to begin", || self.site.path("began").exists());
        assert!(self.site.ok("loan pause").contains("desk is free of guests"));
    }

    fn resume_and_finish(&self, job: &str) {
        assert!(self.site.ok("loan resume").contains("desk may be lent again"));
        let result = self.alpha.result(job);
        assert_eq!(result["RESULT"]["STDOUT"], "kept\n", "{result}");
    }

    fn wait_explained(&self, why: &str) {
        let is_reported = || self.beta.worker("desk").is_some_and(|desk| desk["REASON"].to_string().contains(why));
        wait_until("the master to know the terms", is_reported);
        for command in ["why desk", "loan ls", "member ls"] {
            let text = self.site.ok(&format!("{command} --to {}", self.beta.address()));
            assert!(text.contains(&format!("not lent: {why}")), "{text}");
        }
    }
}

#[test]
fn a_pause_sends_a_guest_home_with_its_checkpoint_and_outlasts_a_restart() {
    let desk = PolicyFixture::new(&[]);
    let mut worker = desk.worker("");
    let job = desk.submit();
    desk.pause_once_begun();
    wait_why(&desk.alpha, &job, "beta lends no worker now: the owner has paused");
    worker.signal(rustix::process::Signal::TERM);
    worker.wait();
    let again = desk.worker("");
    wait_for_stderr(&again, "WORKER_JOINED");
    desk.wait_explained("the owner has paused");
    assert_eq!(desk.beta.result(&desk.beta.submit("sleep", json!({"ms": 1})))["STATUS"], "OK");
    desk.resume_and_finish(&job);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_pause_brings_home_a_worker_that_is_lent_whole() {
    let desk =
        PolicyFixture::new(&["--capacity", "2", "--release", "1", "--hold", "0.1", "--keep", "0", "--cooldown", "0"]);
    let _worker = desk.worker("");
    let job = desk.submit();
    // These jobs saturate alpha.
    for _ in 0..3 {
        desk.alpha.submit("shell", json!({"line": "true"}));
    }
    desk.pause_once_begun();
    desk.wait_explained("the owner has paused");
    assert_eq!(desk.alpha.count("QUEUED"), 4);
    desk.resume_and_finish(&job);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_pause_needs_no_master() {
    let mut desk = PolicyFixture::new(&[]);
    let _worker = desk.worker("");
    desk.submit();
    wait_until("the guest to begin", || desk.site.path("began").exists());
    desk.beta.node.process.kill();
    desk.pause_once_begun();
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn no_guest_starts_outside_the_hours() {
    let desk = PolicyFixture::new(&[]);
    let hour = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 3600;
    let _worker = desk.worker(&format!("--lend-hours {}-{}", (hour + 2) % 24, (hour + 23) % 24));
    wait_why(&desk.alpha, &desk.submit(), "the owner lends only from");
    desk.wait_explained("the owner lends only from");
    assert!(!desk.site.path("began").exists());
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn after_loan_end_a_worker_is_not_lent_until_it_is_resumed() {
    let desk = PolicyFixture::new(&["--grace", "0.1"]);
    let _worker = desk.worker("");
    let job = desk.submit();
    wait_until("the guest to begin", || desk.site.path("began").exists());
    desk.beta.node.ok("loan end desk");
    wait_until("the job to be back", || desk.alpha.count("QUEUED") == 1);
    desk.wait_explained("an administrator paused lending");
    desk.beta.node.ok("member resume desk");
    assert_eq!(desk.alpha.result(&job)["STATUS"], "OK");
}
