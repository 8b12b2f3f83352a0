//! The worker cycle of the recordings `2025-2-pushed`, `2026-1-dialled` and `2026-1-queued` at its full length: each
//! pair of a worker and a master by itself, without the loans, with our node in the place of either.

use std::collections::BTreeMap;
use std::thread;

use mutirao::wire::{Body, decode, decode_datagram};
use serde_json::{Value, json};

use super::recording::{Record, Recording, is_order};
use super::stage::{Cast, Stage};
use crate::support::farm::{Master, worker_command};
use crate::support::process::Process;
use crate::support::student::python;

/// The lines between workers and masters in their order. An idle exchange is kept at most three times in a row.
const TALKS: &str = include_str!("../../../../fixtures/worker_talks.ndjson");

/// What each worker and each master told each other, as `worker` and `master`.
fn pairs() -> Vec<(String, Recording)> {
    let mut pairs: BTreeMap<String, String> = BTreeMap::new();
    for line in TALKS.lines() {
        let mut entry: Value = line.parse().expect("a fixture is JSON lines");
        let name = format!("{} {} {}", entry["file"], entry["worker"], entry["master"]);
        let [from, to] = if entry["dir"] == "c>s" { ["worker", "master"] } else { ["master", "worker"] };
        entry["from"] = json!(from);
        entry["to"] = json!(to);
        *pairs.entry(name).or_default() += &format!("{entry}\n");
    }
    let is_of_loan = |record: &Record, later: &[Record]| {
        let is_answered_by_order = record.kind == "ALIVE" && later.first().is_some_and(|next| is_order(&next.kind));
        is_order(&record.kind) || is_answered_by_order || record.raw.contains("request_id")
    };
    pairs.into_iter().map(|(name, text)| (name, Recording::read(&text).without(is_of_loan))).collect()
}

/// Plays all pairs at once. `play` returns how many tasks were done.
fn play_all(play: fn(Recording) -> usize) {
    let spawn = |(name, recording)| thread::Builder::new().name(name).spawn(move || play(recording)).expect("a thread");
    let plays: Vec<_> = pairs().into_iter().map(spawn).collect();
    let ends: Vec<_> = plays.into_iter().map(|play| play.join()).collect();
    let done: Vec<usize> = ends.into_iter().map(|end| end.expect("the play ends well")).collect();
    assert!(done.len() >= 10 && done.iter().sum::<usize>() >= 40, "{done:?}");
}

fn cast<'r>(recording: &'r Recording, place: &'r str, names: Vec<(&'r str, String)>) -> Cast<'r> {
    Cast { recording, place, names, asks_again: false, one_message: false, exact: place == "master" }
}

fn reports(recording: &Recording) -> Vec<&Record> {
    recording.records.iter().filter(|record| record.kind == "STATUS").collect()
}

#[test]
fn recorded_workers_understand_our_master() {
    play_all(|recording| {
        // Our master says no KEEPALIVE, and gives the next task only when the last one is reported.
        let recording = recording
            .without(|record, _| record.kind == "KEEPALIVE")
            .without(|record, later| record.kind == "QUERY" && later.first().is_none_or(|next| next.kind != "STATUS"));
        let master = Master::start(&["--attempts", "1"]);
        let mut stage = Stage::new(cast(&recording, "master", Vec::new()));
        stage.ours_is_at(master.node.port);
        let mut jobs = Vec::new();
        stage.play(&mut |user| jobs.push(master.submit("query", json!({ "USER": user }))));
        assert_eq!(jobs.len(), reports(&recording).len());
        for (job, report) in jobs.iter().zip(reports(&recording)) {
            let result = master.result(job);
            assert_eq!(result["STATUS"], if report.line["STATUS"] == "OK" { "OK" } else { "BURIED" }, "{result}");
        }
        jobs.len()
    });
}

#[test]
fn our_worker_understands_recorded_masters() {
    play_all(|recording| {
        // This worker is told its master, so it holds no election, and it is not lent.
        let mut recording = recording.without(|record, _| record.kind.starts_with("ELECTION_ACK")).with_ends("master");
        for alive in recording.records.iter_mut().filter(|record| record.kind == "ALIVE") {
            alive.line.as_object_mut().expect("an object").remove("SERVER_UUID");
            alive.raw = python(&alive.line) + "\n";
        }
        let name = recording.said("worker", "ALIVE").and_then(|alive| alive.line["WORKER_UUID"].as_str());
        let mut stage = Stage::new(cast(&recording, "worker", vec![(name.expect("it has a name"), String::new())]));
        let options = ["--interval", "0.2", "--timeout", "60"];
        let worker = Process::spawn(&mut worker_command(&stage.address("master"), "w", &options));
        stage.play(&mut |_| ());
        assert!(!worker.stderr.text().contains("FALLBACK"), "{}", worker.stderr.text());
        reports(&recording).len()
    });
}

/// Every different line of the worker cycle, and every datagram of discovery.
const CYCLE: &str = include_str!("../../../../fixtures/cycle.ndjson");

#[test]
fn every_recorded_line_of_the_worker_cycle_is_understood() {
    let mut lines = 0;
    let mut datagrams = 0;
    for line in CYCLE.lines() {
        let record: Value = serde_json::from_str(line).expect("a recording is JSON lines");
        let raw = record["raw"].as_str().expect("a string");
        if record["ev"] == "udp" {
            let from = "127.0.0.1:20305".parse().expect("an address");
            decode_datagram(raw.as_bytes(), from).unwrap_or_else(|error| panic!("{raw}: {error}"));
            datagrams += 1;
            continue;
        }
        let body = decode(raw.as_bytes()).unwrap_or_else(|error| panic!("{raw}: {error:?}")).body;
        let json: Value = serde_json::from_str(raw).expect("a line is JSON");
        let found = match &body {
            Body::WorkerAlive(alive) => {
                assert_eq!((alive.native.is_none(), alive.owner.as_deref()), (true, json["SERVER_UUID"].as_str()));
                json["WORKER"] == "ALIVE" && json["WORKER_UUID"] == alive.worker.as_str()
            }
            Body::Query { user } => json["TASK"] == "QUERY" && json["USER"] == user.value(),
            Body::NoTask => json["TASK"] == "NO_TASK",
            Body::KeepAlive => json["TASK"] == "KEEPALIVE",
            Body::WorkerStatus(status) => {
                let saldo = status.result.as_ref().map(|result| result.value()["SALDO"].clone());
                assert_eq!(saldo, json.get("SALDO").cloned(), "{raw}");
                json["STATUS"] == if status.ok { "OK" } else { "NOK" }
            }
            Body::StatusAck(ack) => {
                assert_eq!(ack.worker.as_ref().map(|id| id.as_str()), json["WORKER_UUID"].as_str());
                json["STATUS"] == "ACK"
            }
            Body::Pong { .. } => json["STATUS"] == "PONG",
            Body::ElectionAck { selected, .. } => json["SELECTED_MASTER"] == selected.as_str(),
            Body::ElectionAccepted { master } => json["MASTER_NAME"] == master.as_str(),
            _ => false,
        };
        assert!(found, "{raw}: {body:?}");
        lines += 1;
    }
    assert!(lines >= 30 && datagrams >= 3, "{lines} lines and {datagrams} datagrams");
}
