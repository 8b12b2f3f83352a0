//! Runs a test farm as real processes: a master that persists its jobs, and workers.

use std::path::{Path, PathBuf};
use std::process::Command;

use mutirao_state_machine::{StoredJob, StoredState};
use mutirao_store::jobs::JobStore;
use mutirao_wire::{Durability, ServerId};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::files::{copy_of_live_state, entries};
use super::ports::free_port;
use super::process::{NodeProcess, TestProcess, command};
use super::timeouts::with_long_timeout;
use super::wait::{DEADLINE, GUEST_DEADLINE, wait_for, wait_until, wait_within};

/// A master process with a temporary data directory.
pub(crate) struct TestMaster {
    /// The master's process.
    pub(crate) node: NodeProcess,
    pub(crate) options: Vec<String>,
    pub(crate) directory: TempDir,
}

impl TestMaster {
    /// Starts a master with these options in addition to the usual ones.
    pub(crate) fn start(options: &[&str]) -> TestMaster {
        let directory = tempfile::tempdir().expect("a temporary directory can be made");
        let options: Vec<String> = options.iter().map(|option| (*option).to_owned()).collect();
        let node = TestMaster::run(free_port(), directory.path(), &options);
        TestMaster { node, options, directory }
    }

    pub(crate) fn run(port: u16, directory: &Path, options: &[String]) -> NodeProcess {
        let directory = directory.to_str().expect("temporary directories have plain names");
        let mut all = vec!["--data-dir", directory, "--cpu-threshold", "0"];
        if !options.iter().any(|option| option == "--name") {
            all.extend(["--name", "alpha"]);
        }
        all.extend(options.iter().map(String::as_str));
        NodeProcess::start_on(port, &with_long_timeout(&all))
    }

    /// The master's data directory.
    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The path of a file or directory in the master's state.
    pub(crate) fn state(&self, name: &str) -> PathBuf {
        // A master listens before it creates its state.
        wait_for("the state of a master", || entries(self.directory()).into_iter().find(|path| path.is_dir()))
            .join(name)
    }

    /// Kills the master with `kill -9`, and restarts it with the same state.
    pub(crate) fn crash(&mut self) {
        self.node.process.kill();
        self.node = TestMaster::run(self.node.port, self.directory.path(), &self.options);
    }

    /// The address on which the master listens.
    pub(crate) fn address(&self) -> String {
        self.node.address()
    }

    /// Sends a request to the master, and returns the answer.
    pub(crate) fn ask(&self, request: &Value) -> Value {
        self.node.ask(&request.to_string())
    }

    /// Submits a job and returns its id.
    pub(crate) fn submit(&self, service: &str, params: Value) -> String {
        let answer = self.ask(&json!({"TASK": "SUBMIT", "SERVICE": service, "PARAMS": params}));
        assert_eq!(answer["RESPONSE"], "OK", "{answer}");
        answer["JOB_ID"].as_str().expect("an accepted job has an id").to_owned()
    }

    /// Waits for a job to finish, and returns the answer to RESULT.
    pub(crate) fn result(&self, job: &str) -> Value {
        let wait = u64::try_from(DEADLINE.as_millis()).expect("some seconds");
        let answer = self.ask(&json!({"TASK": "RESULT", "JOB_ID": job, "WAIT_MS": wait}));
        assert_eq!(answer["RESPONSE"], "OK", "{answer}");
        answer
    }

    /// Like `result`, with a longer deadline for a job that runs as a sandboxed guest or depends on one.
    pub(crate) fn guest_result(&self, job: &str) -> Value {
        wait_within(GUEST_DEADLINE, "the end of a guest", || {
            let answer = self.ask(&json!({"TASK": "RESULT", "JOB_ID": job, "WAIT_MS": 1000}));
            (answer["STATUS"] != "QUEUED" && answer["STATUS"] != "RUNNING").then_some(answer)
        })
    }

    /// How many jobs have this status.
    pub(crate) fn count(&self, status: &str) -> u64 {
        let answer = self.ask(&json!({"TASK": "JOBS"}));
        answer[status].as_u64().unwrap_or_else(|| panic!("no {status} in {answer}"))
    }

    /// Waits until the master has persisted which worker runs an attempt, by inspecting copies of its state directory.
    pub(crate) fn wait_until_worker_of_attempt_is_stored(&self) {
        let id = ServerId::new(self.node.server_id()).expect("a valid id");
        let state = self.state("");
        let has_worker =
            |job: &StoredJob| matches!(&job.state, StoredState::Begun { worker, .. } if !worker.is_empty());
        wait_until("the disk to know who runs the job", || {
            let copy = copy_of_live_state(&state);
            let opened = JobStore::open(copy.path(), Durability::Os, &id);
            opened.is_ok_and(|(_, recovered)| recovered.jobs.iter().any(has_worker))
        });
    }

    /// The worker of this name, if the master has it.
    pub(crate) fn worker(&self, name: &str) -> Option<Value> {
        self.node.worker(name)
    }

    /// Waits until a worker of this name has this status.
    pub(crate) fn wait_worker(&self, name: &str, status: &str) {
        wait_until(&format!("worker {name} to be {status}"), || {
            self.worker(name).is_some_and(|worker| worker["STATUS"] == status)
        });
    }
}

/// Builds the command that starts a worker for `master`.
pub(crate) fn worker_command(master: &str, name: &str, options: &[&str]) -> Command {
    let mut all = vec!["worker", "--master", master, "--name", name, "--port", "0", "--ephemeral"];
    all.extend(options);
    command(all)
}

/// Starts a worker, and waits until the master has registered it and knows its services.
pub(crate) fn worker(master: &TestMaster, name: &str, options: &[&str]) -> TestProcess {
    let process = TestProcess::spawn(&mut worker_command(&master.address(), name, &with_long_timeout(options)));
    // The first ALIVE has to be short, so the large `system` service may only be announced in the second.
    let is_ready = |worker: Value| worker["STATUS"] == "IDLE" && worker["SERVICES"].to_string().contains("\"system\"");
    wait_until(&format!("worker {name} to join"), || master.worker(name).is_some_and(is_ready));
    process
}
