//! Options and commands for the course's 2026/2 protocol, and the team manifests that they use.
//!
//! Imported manifests are kept in `manifests` under the default state directory, one file for each group.

pub(crate) mod generate;
pub(crate) mod manifest;
pub(crate) mod team;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use mutirao_classroom::manifest::TeamManifest;
use mutirao_cli_support::CliResult;
use mutirao_client::connection::{Connection, ConnectionError};
use mutirao_os::wall_clock;
use mutirao_store::default_base;
use mutirao_wire::course::{Envelope, Party, Payload, TaskResult};
use mutirao_wire::text::printable;
use mutirao_wire::{ServerId, quote, text};
use serde_json::json;
use uuid::Uuid;

use crate::cli::exit;
use crate::cli::output::command_output;

fn import_dir() -> Result<PathBuf, String> {
    default_base().map(|base| base.join("manifests")).map_err(|error| error.to_string())
}

/// The paths of the imported manifests, sorted by name.
fn imported() -> Vec<PathBuf> {
    let entries = import_dir().into_iter().flat_map(fs::read_dir).flatten().flatten();
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    files.retain(|file| file.extension().is_some_and(|it| it == "json"));
    files.sort();
    files
}

/// Reads a manifest file like [`TeamManifest::read`], adding the file name to any error.
fn read_lenient(file: &Path) -> Result<(TeamManifest, Vec<String>), String> {
    let text = fs::read(file)
        .map_err(|error| format!("cannot read the file: {error}"))
        .and_then(|bytes| Ok(text::decode(bytes)?));
    let read = text.and_then(|text| TeamManifest::read(&text).map_err(|error| format!("invalid manifest: {error}")));
    read.map_err(|error| printable(&format!("{}: {error}", file.display())))
}

/// Reads a manifest, and fails if any of its entries is invalid.
fn read(file: &Path) -> Result<TeamManifest, String> {
    let (manifest, errors) = read_lenient(file)?;
    if errors.is_empty() { Ok(manifest) } else { Err(printable(&format!("{}: {}", file.display(), errors.join("; ")))) }
}

/// Builds a request. The sender poses as one of the master's workers, because strict masters ignore clients and unusual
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

/// Builds a harmless probe: a late result for a task that does not exist. It is the only valid request that changes
/// nothing and needs no registration.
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

/// Sends a request on a new connection. Returns the decoded response and its raw line.
fn exchange(connection: &mut Connection, request: &Envelope) -> Result<(Envelope, String), ConnectionError> {
    connection.disconnect();
    connection.send_bytes((request.line() + "\n").as_bytes())?;
    let deadline = Instant::now() + connection.timeout;
    loop {
        let line = connection.answer(Some(deadline))?;
        let answer = Envelope::decode(line.as_bytes());
        if !matches!(answer.payload, Payload::Heartbeat { .. }) {
            connection.disconnect();
            return Ok((answer, line));
        }
    }
}

/// Formats the content of an answer for display.
fn format_answer(answer: &Envelope, line: &str) -> String {
    match &answer.payload {
        Payload::Unreadable { detail, .. } => quote(&format!("not valid in 2026/2 ({detail}): {line}"), 400),
        payload => quote(&payload.json(), 400),
    }
}

/// Probes a master to learn its identity, which even a refusal includes. Returns the decoded response and its raw line.
fn identify(connection: &mut Connection, expected: &Party) -> Result<(Envelope, String), ConnectionError> {
    match exchange(connection, &probe(expected)) {
        // Fall back to a heartbeat, which may be all that a sprint 1 master understands.
        Err(error) if !error.is_unreachable() => {
            exchange(connection, &request(expected, Payload::Heartbeat { sequence: 1, assignment_epoch: 0 }))
        }
        answer => answer,
    }
}

/// Prints a line, escaping any untrusted text in it.
fn print_line(line: String) {
    command_output::print((printable(&line) + "\n").as_bytes(), exit::OK);
}

/// The result of a command whose error may quote a manifest.
pub(crate) fn finish(outcome: Result<(), impl ToString>) -> CliResult {
    outcome.map_err(|error| printable(&error.to_string()))?;
    Ok(exit::OK)
}
