//! Options and commands for generation 2026/2 of the course, and the manifests that they share.
//!
//! Imported manifests are kept in `manifests` under the default state directory, one file for each group.

pub(crate) mod generate;
pub(crate) mod manifest;
pub(crate) mod team;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use mutirao_client::connection::{Connection, ConnectionError};
use mutirao_os::wall_clock;
use mutirao_sorted::Order;
use mutirao_store::default_base;
use mutirao_wire::course::{Envelope, Manifest, Party, Payload, TaskResult};
use mutirao_wire::text::printable;
use mutirao_wire::{ServerId, quote, text};
use serde_json::json;
use uuid::Uuid;

use crate::cli::exit;
use crate::cli::output::command_output;

fn import_dir() -> Result<PathBuf, String> {
    default_base().map(|base| base.join("manifests")).map_err(|error| error.to_string())
}

/// The imported files, ordered by name.
fn imported() -> Vec<PathBuf> {
    let entries = import_dir().into_iter().flat_map(fs::read_dir).flatten().flatten();
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    files.retain(|file| file.extension().is_some_and(|it| it == "json"));
    files.order();
    files
}

/// Like [`Manifest::read`]. The error names the file.
fn read_partly(file: &Path) -> Result<(Manifest, Vec<String>), String> {
    let text = fs::read(file).map_err(|error| format!("cannot read the file: {error}")).and_then(text::decode);
    let read = text.and_then(|text| Manifest::read(&text).map_err(|error| format!("this is no manifest: {error}")));
    read.map_err(|error| printable(&format!("{}: {error}", file.display())))
}

/// Reads a manifest whose entries must all be usable.
fn read(file: &Path) -> Result<Manifest, String> {
    let (manifest, faults) = read_partly(file)?;
    if faults.is_empty() { Ok(manifest) } else { Err(printable(&format!("{}: {}", file.display(), faults.join("; ")))) }
}

/// A request of a command. It calls itself a worker of the master, because strict masters ignore clients and odd
/// labels.
fn request(master: &Party, payload: Payload) -> Envelope {
    let id = ServerId::new("load generator").expect("a valid id");
    let source = master.worker(&id, "worker_99", 0);
    let destination = master.clone();
    let message_id = Uuid::new_v4();
    let request_id = Uuid::new_v4();
    let timestamp_ms = wall_clock().as_millis() as u64;
    Envelope { message_id, request_id, timestamp_ms, source, destination, payload, digest: Uuid::nil() }
}

/// The one valid request that changes nothing and needs no registration: the late result of a task that nobody knows.
fn probe(master: &Party) -> Envelope {
    let result = TaskResult {
        task_id: "who-are-you".to_owned(),
        task_label: "task-0000".to_owned(),
        attempt_id: format!("attempt-{}", Uuid::new_v4()),
        assignment_epoch: 0,
        loan_id: None,
        status: "ok".to_owned(),
        result: Some(json!({"sum": 0})),
        error_code: None,
    };
    request(master, Payload::Result(result))
}

/// Sends a request on a connection of its own. Returns the answer and its line.
fn exchange(talk: &mut Connection, request: &Envelope) -> Result<(Envelope, String), ConnectionError> {
    talk.hang_up();
    talk.send_bytes((request.line() + "\n").as_bytes())?;
    let deadline = Instant::now() + talk.patience;
    loop {
        let line = talk.answer(Some(deadline))?;
        let answer = Envelope::decode(line.as_bytes());
        if !matches!(answer.payload, Payload::Heartbeat { .. }) {
            talk.hang_up();
            return Ok((answer, line));
        }
    }
}

/// The content of an answer, for people.
fn shown(answer: &Envelope, line: &str) -> String {
    match &answer.payload {
        Payload::Unreadable { detail, .. } => quote(&format!("not valid in 2026/2 ({detail}): {line}"), 400),
        payload => quote(&payload.json(), 400),
    }
}

/// Asks a master who it is. Returns its answer and the line. A refusal names the master, too.
fn identify(talk: &mut Connection, expected: &Party) -> Result<(Envelope, String), ConnectionError> {
    match exchange(talk, &probe(expected)) {
        // A master of sprint 1 may know nothing but heartbeats.
        Err(error) if !error.is_unreachable() => {
            exchange(talk, &request(expected, Payload::Heartbeat { sequence: 1, assignment_epoch: 0 }))
        }
        answer => answer,
    }
}

/// Prints a line that may quote a stranger.
fn say(line: String) {
    command_output::print((printable(&line) + "\n").as_bytes(), exit::OK);
}

/// Prints the error of a command, if any, and returns its exit code.
pub(crate) fn finish(outcome: Result<(), impl ToString>) -> u8 {
    outcome.map_or_else(|error| exit::error(exit::FAILURE, printable(&error.to_string())), |()| exit::OK)
}
