//! Runs the same jobs in a project through `each`, `submit` or Python, and undoes what each client has changed.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, mem};

use serde_json::json;

use super::{ProjectHistory, ProjectSnapshot, snapshot};
use crate::support::process::{PROGRAM, TestProcess, succeeds};
use crate::support::wait_until;

/// Takes the keywords of the executor as JSON, and the command lines.
const CALLS: &str = "
import json, mutirao, subprocess, sys
with mutirao.Executor(project=True, **json.loads(sys.argv[1])) as pool:
    calls = [pool.submit(subprocess.check_call, line, shell=True) for line in sys.argv[2:]]
for call in calls:
    call.result()
";

/// The checkpoint of the jobs that have one.
pub(super) const CHECKPOINT: &str = "step";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Entrance {
    Each,
    Submit,
    /// It needs `python3` with cloudpickle.
    Python,
}

/// One job for each input, which replaces `{}` in the line.
#[derive(Clone, Debug, Default)]
pub(super) struct Jobs {
    pub batch: String,
    pub line: String,
    pub inputs: Vec<String>,
    pub is_serial: bool,
    pub is_update: bool,
    pub has_checkpoint: bool,
    /// Python can neither detach, nor name batches to wait for.
    pub is_detached: bool,
    pub after: Vec<String>,
}

/// A process that submits the jobs of some inputs into a batch of its own.
struct Client {
    batch: String,
    inputs: Vec<String>,
    command: Command,
}

pub(super) struct Session<'a> {
    pub history: ProjectHistory<'a>,
    entrance: Entrance,
    /// The batches that have changed files, oldest first, each with the files before that.
    changes: Vec<(String, ProjectSnapshot)>,
    /// The standard error of the clients that have failed.
    pub failures: Vec<String>,
}

impl<'a> Session<'a> {
    pub(super) fn new(history: ProjectHistory<'a>, entrance: Entrance) -> Session<'a> {
        Session { history, entrance, changes: Vec::new(), failures: Vec::new() }
    }

    pub(super) fn can_detach(&self) -> bool {
        self.entrance != Entrance::Python
    }

    pub(super) fn files(&self) -> ProjectSnapshot {
        snapshot(&self.history.project)
    }

    /// A path outside the project, through which a job and the test signal each other.
    pub(super) fn signal(&self, name: &str) -> PathBuf {
        self.history.state.path().join(name)
    }

    fn clients(&self, jobs: &Jobs) -> Vec<Client> {
        let line_of = |input: &String| jobs.line.replace("{}", input);
        let node = |subcommand: &str, batch: &str| {
            let mut node = self.history.node(&[subcommand, "--project", "--batch", batch]);
            node.args(jobs.is_update.then_some("--update")).args(jobs.is_detached.then_some("--detach"));
            node.args(jobs.has_checkpoint.then(|| format!("--checkpoint={CHECKPOINT}")));
            node.args(jobs.after.iter().map(|batch| format!("--after={batch}")));
            node
        };
        let command = match self.entrance {
            Entrance::Submit => {
                let client = |input: &String| {
                    let batch = format!("{}-{input}", jobs.batch);
                    let mut command = node("submit", &batch);
                    command.args(["--", "sh", "-c", &line_of(input)]);
                    Client { batch, inputs: vec![input.clone()], command }
                };
                return jobs.inputs.iter().map(client).collect();
            }
            Entrance::Each => {
                let mut each = node("each", &jobs.batch);
                each.args(jobs.is_serial.then_some("-j1")).args([&jobs.line, ":::"]).args(&jobs.inputs);
                each
            }
            Entrance::Python => {
                let keywords = json!({
                    "batch": jobs.batch,
                    "update": jobs.is_update,
                    "max_workers": jobs.is_serial.then_some(1),
                    "checkpoint": jobs.has_checkpoint.then_some(CHECKPOINT),
                });
                let mut python = self.python();
                python.args(["-Bc", CALLS, &keywords.to_string()]).args(jobs.inputs.iter().map(line_of));
                python
            }
        };
        vec![Client { batch: jobs.batch.clone(), inputs: jobs.inputs.clone(), command }]
    }

    fn python(&self) -> Command {
        let mut python = Command::new("python3");
        for (name, value) in self.history.node(&[]).get_envs() {
            match value {
                Some(value) => python.env(name, value),
                None => python.env_remove(name),
            };
        }
        let mut paths = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("python")];
        paths.extend(env::var_os("PYTHONPATH").iter().flat_map(env::split_paths));
        python.env("PYTHONPATH", env::join_paths(paths).unwrap()).env("MUTIRAO_PROGRAM", PROGRAM);
        python.env("XDG_CACHE_HOME", self.history.state.path().join("cache")).current_dir(&self.history.project);
        python
    }

    /// Runs the clients one after another. Returns their batches.
    pub(super) fn run(&mut self, jobs: &Jobs) -> Vec<String> {
        println!("{jobs:?}");
        let mut batches = Vec::new();
        for mut client in self.clients(jobs) {
            self.finish(&client.batch, || TestProcess::spawn(&mut client.command));
            batches.push(client.batch);
        }
        batches
    }

    /// Saves the files of a detached batch.
    pub(super) fn collect(&mut self, batch: &str) {
        let mut results = self.history.node(&["batch", "results", batch, "--wait"]);
        self.finish(batch, || TestProcess::spawn(&mut results));
    }

    /// Submits all jobs, and holds each at the word `HOLD` in its line until `meanwhile` has returned.
    pub(super) fn run_held(&mut self, jobs: &Jobs, meanwhile: impl FnOnce(&Session)) {
        println!("{jobs:?}");
        let gate = self.signal(&format!("{}-{{}}.open", jobs.batch)).display().to_string();
        let line = jobs.line.replace("HOLD", &format!("until test -e {gate}; do sleep 0.02; done"));
        let master = self.history.master;
        let mut started = Vec::new();
        let mut count = 0;
        for mut client in self.clients(&Jobs { line, ..jobs.clone() }) {
            let mut process = TestProcess::spawn(&mut client.command);
            count += client.inputs.len() as u64;
            if jobs.is_detached {
                assert!(process.wait().0.success(), "{}", process.stderr.text());
            } else {
                // A job that starts between the two questions must not count twice.
                wait_until("the jobs to be accepted", || {
                    assert!(process.ended().is_none(), "{}", process.stderr.text());
                    master.count("RUNNING") + master.count("QUEUED") == count
                });
            }
            started.push((client, process));
        }
        meanwhile(self);
        for (client, process) in started {
            let mut results = self.history.node(&["batch", "results", &client.batch, "--wait"]);
            self.finish(&client.batch, || {
                client.inputs.iter().for_each(|input| fs::write(gate.replace("{}", input), "").unwrap());
                if jobs.is_detached { TestProcess::spawn(&mut results) } else { process }
            });
        }
    }

    /// Waits for a client that changes no file before `start` is called.
    fn finish(&mut self, batch: &str, start: impl FnOnce() -> TestProcess) {
        let before = self.files();
        let mut process = start();
        let (status, _) = process.wait();
        println!("{batch}: {status}\n{}", process.stderr.text());
        if !status.success() {
            self.failures.push(process.stderr.text());
        }
        if self.files() != before {
            self.changes.push((batch.to_owned(), before));
        }
    }

    /// Leaves the changes so far out of the next undo.
    pub(super) fn keep_changes(&mut self) {
        self.changes.clear();
    }

    /// Undoes the changes batch by batch, and then redoes them.
    pub(super) fn undo_and_redo(&mut self) {
        let mut undone = Vec::new();
        for (batch, before) in mem::take(&mut self.changes).into_iter().rev() {
            let after = self.files();
            succeeds(&mut self.history.node(&["batch", "undo", &batch]));
            assert_eq!(self.files(), before, "after the undo of {batch}");
            undone.push((batch, after));
        }
        for (batch, after) in undone.into_iter().rev() {
            succeeds(&mut self.history.node(&["batch", "undo", &batch, "--redo"]));
            assert_eq!(self.files(), after, "after the redo of {batch}");
        }
    }
}
