//! Plays a run to a node at the recorded times, and lists where the node differs from the program whose place it has.

use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::LinkId;
use mutirao_wire::time::Time;
use serde_json::Value;
use uuid::Uuid;

use super::host::{Host, Sent};
use super::omitted::Omitted;
use super::recording::{Record, Run, kind};

/// How much earlier or later than in the recording a line may come.
pub(super) const SLACK: Duration = Duration::from_millis(1500);

/// A recorded owner refuses a master for this long after its last request.
const COOLDOWN: Duration = Duration::from_secs(5);

/// The keys whose values are drawn at random.
const IDS: [&str; 4] = ["message_id", "request_id", "loan_id", "attempt_id"];

/// The recordings have only a few of these.
const ROUTINE: [&str; 3] = ["heartbeat", "task_request", "performance_report"];

pub(super) struct Replay<'a> {
    pub(super) host: Host<'a>,
    pub(super) place: &'a str,
    pub(super) omitted: Omitted,
    /// Recorded ids, and those that stand for them here.
    pub(super) ids: SortedMap<String, String>,
    /// How many recorded `request_help` of this place are still to come.
    pub(super) help_left: usize,
    pub(super) compared: usize,
    pub(super) differences: SortedSet<String>,
    links: SortedMap<u64, LinkId>,
    last_help: Time,
}

impl<'a> Replay<'a> {
    /// Plays the records that are `wanted`.
    pub(super) fn play(run: &'a Run, place: &'a str, wanted: impl Fn(&Record) -> bool) -> Replay<'a> {
        println!("{} {place}", run.name);
        let (omitted, ids, differences, links, last_help) = Default::default();
        let help_left = run.lines_of(place).filter(|it| kind(&it.json) == "request_help").count();
        let host = Host::start(run, place);
        let mut replay = Replay { host, place, omitted, ids, help_left, compared: 0, differences, links, last_help };
        // An owner may lend any idle worker. This node takes the one with the lowest id.
        if let Some(offer) = run.lines_of(place).find(|it| kind(&it.json) == "response_accepted") {
            let lent = offer.json["payload"]["loan"]["worker"]["node_id"].as_str().unwrap();
            replay.ids.insert(lent.to_owned(), format!("00000000{}", &lent[8..]));
        }
        let mut causes: Vec<_> =
            run.lines_of(place).filter(|it| wanted(it)).map(|it| (replay.cause_of(it), it)).collect();
        causes.sort_by_key(|(at, _)| *at);
        let mut causes = causes.into_iter().peekable();
        let end = run.records.iter().find(|it| it.ev == "killed" && it.from == place).map_or(Time::FAR, Record::at);
        for record in run.records.iter().filter(|it| wanted(it) && it.at() + Duration::from_millis(10) < end) {
            while let Some((at, line)) = causes.next_if(|(at, line)| {
                *at < record.at() || (*at == record.at() && line.json["request_id"] == record.json["request_id"])
            }) {
                replay.wait_until(at);
                replay.prepare(line);
            }
            replay.wait_until(record.at());
            replay.act(record);
        }
        for Sent { json, .. } in replay.host.sent.iter().filter(|it| !ROUTINE.contains(&kind(&it.json))) {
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

    fn act(&mut self, record: &Record) {
        let is_own = record.from == self.place;
        let conn = record.conn;
        match (record.ev.as_str(), self.links.get(&conn).copied()) {
            ("proc", _) => self.register_omitted(&record.from),
            ("data", link) if is_own => self.expect(record, link),
            ("data", link) if record.to == self.place => {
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

    /// The line with the ids that the node has drawn. The ids of others stand for themselves.
    fn map_ids(&mut self, Record { json, raw, .. }: &Record) -> String {
        let objects = [json, &json["payload"], &json["payload"]["loan"]];
        for id in objects.iter().flat_map(|it| IDS.map(|key| it[key].as_str())).flatten() {
            self.ids.entry(id.to_owned()).or_insert(id.to_owned());
        }
        raw.split('"').map(|text| self.ids.get(text).map_or(text, String::as_str)).collect::<Vec<_>>().join("\"")
    }

    /// Waits for the node's version of a line, and compares the two.
    fn expect(&mut self, record: &Record, link: Option<LinkId>) {
        let theirs = &record.json;
        let name = kind(&record.json);
        if name == "task_result" {
            self.host.finish_task();
        }
        let limit = self.host.now + SLACK;
        let ours = loop {
            let request_id = self.ids.get(theirs["request_id"].as_str().unwrap());
            let found = self.host.sent.iter().position(|it| {
                let is_new = it.link.is_outbound() && !self.links.values().any(|known| *known == it.link);
                let is_meant = kind(&it.json) == name || request_id.is_some_and(|id| it.json["request_id"] == **id);
                let is_past = name == "performance_report" && it.at + SLACK < record.at();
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
        if ours.at + SLACK < record.at() && name != "task_request" {
            self.differences.insert(format!("{name} comes {} s earlier", record.at().since(ours.at).as_secs()));
        }
        if kind(&ours.json) == name {
            self.compare(name, &ours.json, &official(theirs));
        } else {
            self.differences.insert(format!("{name} is {} {}", kind(&ours.json), ours.json["payload"]));
        }
    }

    /// Notes a `request_help` beyond the recorded ones.
    pub(super) fn asks_again(&mut self, at: Time) {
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
            (Value::String(ours), Value::String(theirs)) if IDS.contains(&key) => {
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

/// The envelope without the keys that the recorded program adds to the course's, and with the real code in
/// `error_code`.
fn official(envelope: &Value) -> Value {
    let mut official = envelope.clone();
    official["source"].as_object_mut().unwrap().retain(|key, _| key == "group_label" || key.starts_with("node_"));
    let payload = &mut official["payload"];
    if kind(envelope) == "registration_ack" {
        payload.as_object_mut().unwrap().retain(|key, _| !["worker", "host", "port"].contains(&key.as_str()));
    } else if payload["error_message"].as_str().is_some_and(|it| !it.contains(' ')) {
        payload["error_code"] = payload["error_message"].clone();
    }
    official
}
