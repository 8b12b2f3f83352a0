//! Loads the recorded runs. The fixtures contain two recordings of one student team's program, with the exact text of
//! each line. Notes in them describe each run and the routine exchanges that were omitted.

use std::io::read_to_string;

use flate2::read::GzDecoder;
use mutirao_wire::course::Master;
use mutirao_wire::time::Time;
use serde::Deserialize;
use serde_json::Value;

const LOAN: &[u8] = include_bytes!("../../../../../../tests/fixtures/2026-2-loan.ndjson.gz");
const CASES: &[u8] = include_bytes!("../../../../../../tests/fixtures/2026-2-cases.ndjson.gz");

/// One event of a recording.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct RunEvent {
    /// The timestamp in seconds. Each run starts at a multiple of 1000.
    t: f64,
    /// The event type: `data`, `close`, `refused`, `proc`, `killed` or `note`.
    pub(super) ev: String,
    pub(super) conn: u64,
    /// The participant that sent the line, closed the connection, started or was killed.
    #[serde(alias = "by", alias = "label")]
    pub(super) from: String,
    pub(super) to: String,
    pub(super) dst: String,
    #[serde(alias = "text")]
    pub(super) raw: String,
    /// The parsed form of `raw`, or null if it is not JSON.
    pub(super) json: Value,
}

impl RunEvent {
    pub(super) fn at(&self) -> Time {
        Time::from_micros((self.t % 1000.0 * 1e6) as u64)
    }
}

/// The `type` field of a JSON message, or an empty string if it has none.
pub(super) fn kind(envelope: &Value) -> &str {
    envelope["type"].as_str().unwrap_or_default()
}

pub(super) struct RecordedRun {
    pub(super) name: String,
    pub(super) records: Vec<RunEvent>,
}

pub(super) fn runs() -> Vec<RecordedRun> {
    let mut runs = vec![RecordedRun { name: "loan".to_owned(), records: Vec::new() }];
    for file in [LOAN, CASES] {
        // Skip the first note, which describes the file. Every other note starts a new run.
        for line in read_to_string(GzDecoder::new(file)).unwrap().lines().skip(1) {
            let mut record: RunEvent = serde_json::from_str(line).unwrap();
            record.json = serde_json::from_str(&record.raw).unwrap_or_default();
            match record.raw.split_once(':').filter(|_| record.ev == "note") {
                Some((name, _)) => runs.push(RecordedRun { name: name.to_owned(), records: Vec::new() }),
                None => runs.last_mut().unwrap().records.push(record),
            }
        }
    }
    for RecordedRun { records, .. } in &mut runs {
        // Drop the trailing disconnections, which come from stopping all the programs.
        records.truncate(records.iter().rposition(|it| it.ev != "close").unwrap() + 1);
    }
    runs
}

impl RecordedRun {
    pub(super) fn lines_of<'a>(&'a self, participant: &'a str) -> impl Iterator<Item = &'a RunEvent> {
        self.records.iter().filter(move |it| it.ev == "data" && it.from == participant)
    }

    /// The masters and workers that have at least one recorded line.
    pub(super) fn participants(&self) -> impl Iterator<Item = &str> {
        let started = self.records.iter().filter(|it| it.ev == "proc").map(|it| it.from.as_str());
        started
            .filter(|it| (it.starts_with("master") || it.starts_with("worker")) && self.lines_of(it).next().is_some())
    }

    /// Every master, with the address that it announces.
    pub(super) fn masters(&self) -> Vec<Master> {
        let paths = ["/loan/home_master", "/home_master", "/requester_master", "/neighbors/0/node"];
        let named = paths.iter().flat_map(|path| self.records.iter().filter_map(|it| it.json["payload"].pointer(path)));
        let mut masters: Vec<Master> = named.map(|it| Master::deserialize(it).unwrap()).collect();
        masters.sort_by_key(|it| it.party.node_id);
        masters.dedup_by_key(|it| it.party.node_id);
        masters
    }

    /// Whether a connection to `address` would have been refused at time `now` of the recorded run.
    pub(super) fn refuses(&self, address: &str, now: Time) -> bool {
        let listener = self.records.iter().find(|it| it.dst == address).map(|it| &it.to);
        let is_killed =
            |name: &String| self.records.iter().any(|it| it.ev == "killed" && it.from == *name && it.at() <= now);
        self.records.iter().any(|it| it.ev == "refused" && it.to == address) && listener.is_none_or(is_killed)
    }
}
