//! The recorded runs. The fixtures hold every record of two recordings of one classroom team's program, with the exact
//! text of each line. Their notes say what happens in each run, and which routine exchanges were left out.

use std::io::read_to_string;

use flate2::read::GzDecoder;
use mutirao_wire::course::Master;
use mutirao_wire::time::Time;
use serde::Deserialize;
use serde_json::Value;

const LOAN: &[u8] = include_bytes!("../../../../../../tests/fixtures/2026-2-loan.ndjson.gz");
const CASES: &[u8] = include_bytes!("../../../../../../tests/fixtures/2026-2-cases.ndjson.gz");

/// One thing that happened.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    /// Seconds. Each run begins at a multiple of 1000.
    t: f64,
    /// `data`, `close`, `refused`, `proc`, `killed` or `note`.
    pub(super) ev: String,
    pub(super) conn: u64,
    /// Who sent the line, closed the connection, started or was killed.
    #[serde(alias = "by", alias = "label")]
    pub(super) from: String,
    pub(super) to: String,
    pub(super) dst: String,
    #[serde(alias = "text")]
    pub(super) raw: String,
    /// Null unless `raw` is JSON.
    pub(super) json: Value,
}

impl Record {
    pub(super) fn at(&self) -> Time {
        Time::from_micros((self.t % 1000.0 * 1e6) as u64)
    }
}

/// The `type` of an envelope.
pub(super) fn kind(envelope: &Value) -> &str {
    envelope["type"].as_str().unwrap_or_default()
}

pub(super) struct Run {
    pub(super) name: String,
    pub(super) records: Vec<Record>,
}

pub(super) fn runs() -> Vec<Run> {
    let mut runs = vec![Run { name: "loan".to_owned(), records: Vec::new() }];
    for file in [LOAN, CASES] {
        // The first note is about the file, and each other one begins a run.
        for line in read_to_string(GzDecoder::new(file)).unwrap().lines().skip(1) {
            let mut record: Record = serde_json::from_str(line).unwrap();
            record.json = serde_json::from_str(&record.raw).unwrap_or_default();
            match record.raw.split_once(':').filter(|_| record.ev == "note") {
                Some((name, _)) => runs.push(Run { name: name.to_owned(), records: Vec::new() }),
                None => runs.last_mut().unwrap().records.push(record),
            }
        }
    }
    for Run { records, .. } in &mut runs {
        // At the end all programs are stopped.
        records.truncate(records.iter().rposition(|it| it.ev != "close").unwrap() + 1);
    }
    runs
}

impl Run {
    pub(super) fn lines_of<'a>(&'a self, place: &'a str) -> impl Iterator<Item = &'a Record> {
        self.records.iter().filter(move |it| it.ev == "data" && it.from == place)
    }

    /// The masters and workers of which any line was kept.
    pub(super) fn places(&self) -> impl Iterator<Item = &str> {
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

    /// Whether connections to this address are refused at this time.
    pub(super) fn refuses(&self, address: &str, now: Time) -> bool {
        let listener = self.records.iter().find(|it| it.dst == address).map(|it| &it.to);
        let is_killed =
            |name: &String| self.records.iter().any(|it| it.ev == "killed" && it.from == *name && it.at() <= now);
        self.records.iter().any(|it| it.ev == "refused" && it.to == address) && listener.is_none_or(is_killed)
    }
}
