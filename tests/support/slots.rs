//! A fixture for slot lending: two masters, the first of which borrows slots from the second one's worker.

use std::fs;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::farm::{TestMaster, worker_command};
use super::process::TestProcess;
use super::timeouts::with_long_timeout;
use super::wait::wait_until;

pub(crate) struct MasterPair {
    /// The borrower, which has the jobs and initially no worker.
    pub(crate) alpha: TestMaster,
    /// The lender, which owns the worker `b1`.
    pub(crate) beta: TestMaster,
    pub(crate) worker: TestProcess,
    slots: String,
    /// The working directory of the worker `b1`.
    pub(crate) dir: TempDir,
}

/// Starts a worker that runs commands in this directory, and waits until it has joined its master.
pub(crate) fn worker_in(dir: &TempDir, master: &TestMaster, name: &str, slots: &str) -> TestProcess {
    let options = with_long_timeout(&["--allow-exec", "--slots", slots]);
    let mut command = worker_command(&master.address(), name, &options);
    let process = TestProcess::spawn(command.current_dir(dir.path()));
    let has_all = |worker: Value| worker["SERVICES"].to_string().contains("\"system\"");
    wait_until(&format!("worker {name} to join"), || master.worker(name).is_some_and(has_all));
    process
}

impl MasterPair {
    /// Starts both masters with these options, and a worker with `slots` slots.
    pub(crate) fn start(slots: u32, options: &[&str]) -> MasterPair {
        let beta = TestMaster::start(&[&["--name", "beta"], options].concat());
        let alpha = TestMaster::start(&[&["--peer", &beta.address()], options].concat());
        let dir = tempfile::tempdir().expect("a temporary directory can be made");
        let slots = slots.to_string();
        let worker = worker_in(&dir, &beta, "b1", &slots);
        MasterPair { alpha, beta, worker, slots, dir }
    }

    /// Starts `b1` again after it was killed.
    pub(crate) fn restart_worker(&mut self) {
        self.worker = worker_in(&self.dir, &self.beta, "b1", &self.slots);
    }

    /// Submits a single-attempt job that logs each of its starts, and blocks until [`MasterPair::open`] is called.
    pub(crate) fn gated(&self, master: &TestMaster, name: &str) -> String {
        self.gated_with(master, name, 1)
    }

    pub(crate) fn gated_with(&self, master: &TestMaster, name: &str, attempts: u32) -> String {
        let dir = self.dir.path().display();
        // The job also exits when the directory is deleted, so that a killed worker leaves nothing behind.
        let line = format!(
            "echo {name} > $(mktemp {dir}/starts.XXXXXX); \
             while [ -d {dir} ] && [ ! -e {dir}/{name}.open ]; do sleep 0.05; done"
        );
        let job = json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": {"line": line}, "ATTEMPTS": attempts});
        master.ask(&job)["JOB_ID"].as_str().expect("an accepted job has an id").to_owned()
    }

    pub(crate) fn open(&self, name: &str) {
        fs::write(self.dir.path().join(format!("{name}.open")), "").expect("the directory is writable");
    }

    /// How often the job with this name was started.
    pub(crate) fn starts(&self, name: &str) -> usize {
        let starts = super::files::joined(self.dir.path(), "starts");
        starts.lines().filter(|line| *line == name).count()
    }

    pub(crate) fn wait_starts(&self, name: &str, count: usize) {
        wait_until(&format!("start {count} of job {name}"), || self.starts(name) >= count);
    }
}

/// A master's explanation of a job's state, from WHY.
pub(crate) fn why(master: &TestMaster, job: &str) -> String {
    master.ask(&json!({"TASK": "WHY", "JOB_ID": job}))["WHY"].as_str().expect("the job is known").to_owned()
}

pub(crate) fn wait_why(master: &TestMaster, job: &str, part: &str) {
    let mut last = String::new();
    wait_until(&format!("`{part}` in the explanation"), || {
        let now = why(master, job);
        if now != last {
            println!("why: {now}");
        }
        last = now;
        last.contains(part)
    });
}
