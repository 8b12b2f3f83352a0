//! Replays a recorded run with a node in place of one of the recorded programs, and lists where the node's messages
//! differ from that program's.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_state_machine::LinkId;
use mutirao_wire::time::Time;
use serde_json::Value;
use uuid::Uuid;

use super::host::{ReplayHost, SentLine};
use super::omitted::OmittedTraffic;
use super::recording::{RecordedRun, RunEvent, kind};

/// How much earlier or later than in the recording a line may come.
pub(super) const TIME_TOLERANCE: Duration = Duration::from_millis(1500);

/// After a master's loan request, the recorded program refuses further requests from that master for this long.
const COOLDOWN: Duration = Duration::from_secs(5);

/// The keys whose values are drawn at random.
const RANDOM_ID_KEYS: [&str; 4] = ["message_id", "request_id", "loan_id", "attempt_id"];

/// Frequent message types, most of whose messages were omitted from the recordings.
const ROUTINE: [&str; 3] = ["heartbeat", "task_request", "performance_report"];

pub(super) struct RunReplay<'a> {
    pub(super) host: ReplayHost<'a>,
    pub(super) participant: &'a str,
    pub(super) omitted: OmittedTraffic,
    /// Maps recorded ids to the corresponding ids in this replay.
    pub(super) ids: BTreeMap<String, String>,
    /// How many recorded `request_help` messages from this participant are still to come.
    pub(super) help_left: usize,
    pub(super) compared: usize,
    pub(super) differences: BTreeSet<String>,
    links: BTreeMap<u64, LinkId>,
    last_help: Time,
}

impl<'a> RunReplay<'a> {
    /// Replays the recorded events that `wanted` accepts.
    pub(super) fn play(
        run: &'a RecordedRun,
        participant: &'a str,
        wanted: impl Fn(&RunEvent) -> bool,
    ) -> RunReplay<'a> {
        println!("{} {participant}", run.name);
        let (omitted, ids, differences, links, last_help) = Default::default();
        let help_left = run.lines_of(participant).filter(|it| kind(&it.json) == "request_help").count();
        let host = ReplayHost::start(run, participant);
        let mut replay =
            RunReplay { host, participant, omitted, ids, help_left, compared: 0, differences, links, last_help };
        // A lender may choose any idle worker, and this node chooses the lowest id. Give the worker that was lent in
        // the recording the lowest id, so that the node lends it too.
        if let Some(offer) = run.lines_of(participant).find(|it| kind(&it.json) == "response_accepted") {
            let lent = offer.json["payload"]["loan"]["worker"]["node_id"].as_str().unwrap();
            replay.ids.insert(lent.to_owned(), format!("00000000{}", &lent[8..]));
        }
        let mut causes: Vec<_> =
            run.lines_of(participant).filter(|it| wanted(it)).map(|it| (replay.preparation_time(it), it)).collect();
        causes.sort_by_key(|(at, _)| *at);
        let mut causes = causes.into_iter().peekable();
        let end =
            run.records.iter().find(|it| it.ev == "killed" && it.from == participant).map_or(Time::FAR, RunEvent::at);
        for record in run.records.iter().filter(|it| wanted(it) && it.at() + Duration::from_millis(10) < end) {
            while let Some((at, line)) = causes.next_if(|(at, line)| {
                *at < record.at() || (*at == record.at() && line.json["request_id"] == record.json["request_id"])
            }) {
                replay.wait_until(at);
                replay.prepare(line);
            }
            replay.wait_until(record.at());
            replay.replay_event(record);
        }
        for SentLine { json, .. } in replay.host.sent.iter().filter(|it| !ROUTINE.contains(&kind(&it.json))) {
            replay.differences.insert(format!("{} is added: {json}", json["type"].as_str().unwrap_or("a native line")));
        }
        replay
    }

    fn wait_until(&mut self, time: Time) {
        self.answer_routine();
        while self.host.step(time) {
            self.answer_routine();
        }
    }

    fn replay_event(&mut self, record: &RunEvent) {
        let is_own = record.from == self.participant;
        let conn = record.conn;
        match (record.ev.as_str(), self.links.get(&conn).copied()) {
            ("proc", _) => self.register_omitted(&record.from),
            ("data", link) if is_own => self.expect(record, link),
            ("data", link) if record.to == self.participant => {
                let link = link.unwrap_or_else(|| self.host.accept());
                self.links.insert(conn, link);
                if !self.host.links.contains_key(&link) {
                    self.differences.insert(format!("{} finds the connection closed", kind(&record.json)));
                }
                let line = self.map_ids(record);
                self.host.receive(link, &line);
            }
            ("close", Some(link)) => {
                if is_own && self.host.links.contains_key(&link) {
                    self.differences.insert(format!("connection {conn} stays open"));
                }
                self.host.close(link);
            }
            ("refused", _) if is_own && self.host.run.refuses(&record.to, record.at()) => {
                assert!(self.host.refused.contains(&record.to), "{} was not called", record.to);
            }
            _ => {}
        }
    }

    /// Rewrites a recorded line to use the ids that the node has generated. Other participants' ids stay unchanged.
    fn map_ids(&mut self, RunEvent { json, raw, .. }: &RunEvent) -> String {
        let objects = [json, &json["payload"], &json["payload"]["loan"]];
        for id in objects.iter().flat_map(|it| RANDOM_ID_KEYS.map(|key| it[key].as_str())).flatten() {
            self.ids.entry(id.to_owned()).or_insert(id.to_owned());
        }
        raw.split('"').map(|text| self.ids.get(text).map_or(text, String::as_str)).collect::<Vec<_>>().join("\"")
    }

    /// Waits for the node to send the message that corresponds to `record`, and compares the two.
    fn expect(&mut self, record: &RunEvent, link: Option<LinkId>) {
        let theirs = &record.json;
        let name = kind(&record.json);
        if name == "task_result" {
            self.host.finish_task();
        }
        let limit = self.host.now + TIME_TOLERANCE;
        let ours = loop {
            let request_id = self.ids.get(theirs["request_id"].as_str().unwrap());
            let found = self.host.sent.iter().position(|it| {
                let is_new = it.link.is_outbound() && !self.links.values().any(|known| *known == it.link);
                let is_meant = kind(&it.json) == name || request_id.is_some_and(|id| it.json["request_id"] == **id);
                let is_past = name == "performance_report" && it.at + TIME_TOLERANCE < record.at();
                link.map_or(is_new, |link| link == it.link) && is_meant && !is_past
            });
            match found {
                Some(index) => break self.host.sent.remove(index),
                None if self.host.step(limit) => self.answer_routine(),
                None => {
                    self.differences.insert(format!("{name} is missing on connection {}", record.conn));
                    return;
                }
            }
        };
        self.links.insert(record.conn, ours.link);
        self.omitted.count(&ours.json);
        self.compared += 1;
        if name == "request_help" {
            self.help_left -= 1;
            self.last_help = ours.at;
        }
        if ours.at + TIME_TOLERANCE < record.at() && name != "task_request" {
            self.differences.insert(format!("{name} comes {} s earlier", record.at().since(ours.at).as_secs()));
        }
        if kind(&ours.json) == name {
            self.compare(name, &ours.json, &normalised(theirs));
        } else {
            self.differences.insert(format!("{name} is {} {}", kind(&ours.json), ours.json["payload"]));
        }
    }

    /// Records, as a difference, that the node sent a `request_help` that is not in the recording.
    pub(super) fn record_extra_help_request(&mut self, at: Time) {
        let pause = at.since(std::mem::replace(&mut self.last_help, at));
        let when = if pause > COOLDOWN { "after the cool-down".to_owned() } else { format!("within {pause:?}") };
        self.differences.insert(format!("request_help is added {when}"));
    }

    fn compare(&mut self, path: &str, ours: &Value, theirs: &Value) {
        let key = path.rsplit('.').next().unwrap();
        let is_same = match (ours, theirs) {
            (Value::Object(ours), Value::Object(theirs))
                if ours.len() == theirs.len() && ours.keys().all(|key| theirs.contains_key(key)) =>
            {
                return ours.iter().for_each(|(key, it)| self.compare(&format!("{path}.{key}"), it, &theirs[key]));
            }
            (Value::Array(ours), Value::Array(theirs)) if ours.len() == theirs.len() => {
                return ours.iter().zip(theirs).for_each(|(ours, theirs)| self.compare(path, ours, theirs));
            }
            (Value::String(ours), Value::String(theirs)) if self.ids.contains_key(theirs) => self.ids[theirs] == *ours,
            (Value::String(ours), Value::String(theirs)) if RANDOM_ID_KEYS.contains(&key) => {
                let is_new = !self.ids.values().any(|known| known == ours);
                self.ids.insert(theirs.clone(), ours.clone());
                let id = ours.trim_start_matches("attempt-").parse::<Uuid>();
                is_new && ours.len() == theirs.len() && id.is_ok_and(|id| id.get_version_num() == 4)
            }
            (Value::String(ours), Value::String(_)) if key == "error_message" => !ours.is_empty(),
            (Value::Number(ours), Value::Number(theirs)) if matches!(key, "timestamp_ms" | "last_seen_ms") => {
                ours.as_u64().zip(theirs.as_u64()).is_some_and(|(ours, theirs)| ours.abs_diff(theirs) < 120_000)
            }
            _ => ours == theirs,
        };
        if !is_same {
            self.differences.insert(format!("{path} is {ours}, not {theirs}"));
        }
    }
}

/// Normalises a recorded message for comparison: removes the recorded program's non-standard keys, and puts the actual
/// error code in `error_code`.
fn normalised(envelope: &Value) -> Value {
    let mut normalised = envelope.clone();
    normalised["source"].as_object_mut().unwrap().retain(|key, _| key == "group_label" || key.starts_with("node_"));
    let payload = &mut normalised["payload"];
    if kind(envelope) == "registration_ack" {
        payload.as_object_mut().unwrap().retain(|key, _| !["worker", "host", "port"].contains(&key.as_str()));
    } else if payload["error_message"].as_str().is_some_and(|it| !it.contains(' ')) {
        payload["error_code"] = payload["error_message"].clone();
    }
    normalised
}
