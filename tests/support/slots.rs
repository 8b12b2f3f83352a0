//! Two masters, and a worker at the second one whose slots the first one borrows.

use std::fs;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::farm::{Master, worker_command};
use super::process::Process;
use super::timeouts::with_long_timeout;
use super::wait::wait_until;

pub(crate) struct Pair {
    /// Has the jobs, and at first no worker.
    pub(crate) alpha: Master,
    /// Owns the worker `b1`.
    pub(crate) beta: Master,
    pub(crate) worker: Process,
    slots: String,
    /// The directory of `b1`.
    pub(crate) place: TempDir,
}

/// A worker that runs commands in this directory, once its master has it.
pub(crate) fn worker_in(place: &TempDir, master: &Master, name: &str, slots: &str) -> Process {
    let options = with_long_timeout(&["--allow-exec", "--slots", slots]);
    let mut command = worker_command(&master.address(), name, &options);
    let process = Process::spawn(command.current_dir(place.path()));
    let has_all = |worker: Value| worker["SERVICES"].to_string().contains("\"system\"");
    wait_until(&format!("worker {name} to join"), || master.worker(name).is_some_and(has_all));
    process
}

impl Pair {
    /// Both masters get these options.
    pub(crate) fn start(slots: u32, options: &[&str]) -> Pair {
        let beta = Master::start(&[&["--name", "beta"], options].concat());
        let alpha = Master::start(&[&["--peer", &beta.address()], options].concat());
        let place = tempfile::tempdir().expect("a temporary directory can be made");
        let slots = slots.to_string();
        let worker = worker_in(&place, &beta, "b1", &slots);
        Pair { alpha, beta, worker, slots, place }
    }

    /// Starts `b1` again after it was killed.
    pub(crate) fn restart_worker(&mut self) {
        self.worker = worker_in(&self.place, &self.beta, "b1", &self.slots);
    }

    /// Submits a job with one attempt. It notes each of its starts, and runs until [`Pair::open`].
    pub(crate) fn gated(&self, master: &Master, name: &str) -> String {
        self.gated_with(master, name, 1)
    }

    pub(crate) fn gated_with(&self, master: &Master, name: &str, attempts: u32) -> String {
        let place = self.place.path().display();
        // It also ends with the directory, so that a killed worker leaves nothing behind.
        let line = format!(
            "echo {name} >> {place}/starts; while [ -d {place} ] && [ ! -e {place}/{name}.open ]; do sleep 0.05; done"
        );
        let job = json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": {"line": line}, "ATTEMPTS": attempts});
        master.ask(&job)["JOB_ID"].as_str().expect("an accepted job has an id").to_owned()
    }

    pub(crate) fn open(&self, name: &str) {
        fs::write(self.place.path().join(format!("{name}.open")), "").expect("the directory is writable");
    }

    /// How often the job with this name was started.
    pub(crate) fn starts(&self, name: &str) -> usize {
        let starts = fs::read_to_string(self.place.path().join("starts")).unwrap_or_default();
        starts.lines().filter(|line| *line == name).count()
    }

    pub(crate) fn wait_starts(&self, name: &str, count: usize) {
        wait_until(&format!("start {count} of job {name}"), || self.starts(name) >= count);
    }
}

/// What a master says about a job.
pub(crate) fn why(master: &Master, job: &str) -> String {
    master.ask(&json!({"TASK": "WHY", "JOB_ID": job}))["WHY"].as_str().expect("the job is known").to_owned()
}

pub(crate) fn wait_why(master: &Master, job: &str, part: &str) {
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
