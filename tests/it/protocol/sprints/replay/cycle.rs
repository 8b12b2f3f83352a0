//! Replays the full worker cycle of the recordings `2025-2-pushed`, `2026-1-dialled` and `2026-1-queued`. Each pair of
//! a worker and a master runs separately, without the loans, and our node replaces either side.

use std::collections::BTreeMap;
use std::thread;

use mutirao_wire::{Body, decode, decode_datagram};
use serde_json::{Value, json};

use super::player::{RecordingPlayer, ReplaySetup};
use super::recording::{Recording, RecordingEntry, is_move_command};
use crate::support::farm::{TestMaster, worker_command};
use crate::support::process::TestProcess;
use crate::support::student::python_json;

/// The recorded messages between workers and masters, in order. Consecutive idle exchanges are trimmed to three.
const EXCHANGES: &str = include_str!("../../../../fixtures/worker_talks.ndjson");

/// One recording for each pair of a worker and a master, with the parties renamed to `worker` and `master`.
fn pairs() -> Vec<(String, Recording)> {
    let mut pairs: BTreeMap<String, String> = BTreeMap::new();
    for line in EXCHANGES.lines() {
        let mut entry: Value = line.parse().expect("a fixture is JSON lines");
        let name = format!("{} {} {}", entry["file"], entry["worker"], entry["master"]);
        let [from, to] = if entry["dir"] == "c>s" { ["worker", "master"] } else { ["master", "worker"] };
        entry["from"] = json!(from);
        entry["to"] = json!(to);
        *pairs.entry(name).or_default() += &format!("{entry}\n");
    }
    let is_of_loan = |record: &RecordingEntry, later: &[RecordingEntry]| {
        let is_answered_by_order =
            record.kind == "ALIVE" && later.first().is_some_and(|next| is_move_command(&next.kind));
        is_move_command(&record.kind) || is_answered_by_order || record.raw.contains("request_id")
    };
    pairs.into_iter().map(|(name, text)| (name, Recording::read(&text).without(is_of_loan))).collect()
}

/// Replays all worker-master pairs concurrently. `play` returns the number of completed tasks.
fn play_all(play: fn(Recording) -> usize) {
    let spawn = |(name, recording)| thread::Builder::new().name(name).spawn(move || play(recording)).expect("a thread");
    let plays: Vec<_> = pairs().into_iter().map(spawn).collect();
    let ends: Vec<_> = plays.into_iter().map(|play| play.join()).collect();
    let done: Vec<usize> = ends.into_iter().map(|end| end.expect("the play ends well")).collect();
    assert!(done.len() >= 10 && done.iter().sum::<usize>() >= 40, "{done:?}");
}

fn setup<'r>(recording: &'r Recording, our_role: &'r str, names: Vec<(&'r str, String)>) -> ReplaySetup<'r> {
    ReplaySetup { recording, our_role, names, asks_again: false, one_message: false, exact: our_role == "master" }
}

fn reports(recording: &Recording) -> Vec<&RecordingEntry> {
    recording.records.iter().filter(|record| record.kind == "STATUS").collect()
}

#[test]
fn recorded_workers_understand_our_master() {
    play_all(|recording| {
        // Our master sends no KEEPALIVE, and assigns the next task only after the previous one is reported.
        let recording = recording
            .without(|record, _| record.kind == "KEEPALIVE")
            .without(|record, later| record.kind == "QUERY" && later.first().is_none_or(|next| next.kind != "STATUS"));
        let master = TestMaster::start(&["--attempts", "1"]);
        let mut player = RecordingPlayer::new(setup(&recording, "master", Vec::new()));
        player.set_our_port(master.node.port);
        let mut jobs = Vec::new();
        player.play(&mut |user| jobs.push(master.submit("query", json!({ "USER": user }))));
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
        // This worker has a configured master, so it holds no election, and it is not lent.
        let mut recording = recording.without(|record, _| record.kind.starts_with("ELECTION_ACK")).with_ends("master");
        for alive in recording.records.iter_mut().filter(|record| record.kind == "ALIVE") {
            alive.line.as_object_mut().expect("an object").remove("SERVER_UUID");
            alive.raw = python_json(&alive.line) + "\n";
        }
        let name = recording.first_sent("worker", "ALIVE").and_then(|alive| alive.line["WORKER_UUID"].as_str());
        let mut player =
            RecordingPlayer::new(setup(&recording, "worker", vec![(name.expect("it has a name"), String::new())]));
        let options = ["--interval", "0.2", "--timeout", "60"];
        let worker = TestProcess::spawn(&mut worker_command(&player.address("master"), "w", &options));
        player.play(&mut |_| ());
        assert!(!worker.stderr.text().contains("FALLBACK"), "{}", worker.stderr.text());
        reports(&recording).len()
    });
}

/// Every distinct recorded message of the worker cycle, and every discovery datagram.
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
