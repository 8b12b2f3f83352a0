//! Interoperability with student workers and masters of every generation up to 2026/1. Our node is a real process, and
//! the test plays the other side according to course-protocol.md and the recordings.

mod discovery;
mod habits;
mod loans;
mod master_quirks;
mod masters;
mod neighbours;
mod replay;
mod reports;
pub(crate) mod supervisor;
mod traps;
mod workers;

use serde_json::{Value, json};

use crate::support::farm::TestMaster;
use crate::support::wait_until;

/// Submits a classroom `query` job with the given USER.
fn submit(master: &TestMaster, user: Value) -> String {
    master.submit("query", json!({ "USER": user }))
}

/// Waits until one line of the log contains all of `words`.
fn wait_log(process: &crate::support::process::TestProcess, words: &[&str]) {
    wait_until(&format!("{words:?} in one line of the log"), || {
        process.stderr.lines().iter().any(|line| words.iter().all(|word| line.contains(word)))
    });
}

/// Builds the ALIVE message of a local (not borrowed) worker.
fn alive(worker: &str) -> Value {
    json!({"WORKER": "ALIVE", "WORKER_UUID": worker})
}

/// Builds the STATUS message with which a worker reports a task's result.
fn status(word: &str, worker: &str) -> Value {
    json!({"STATUS": word, "TASK": "QUERY", "WORKER_UUID": worker})
}
