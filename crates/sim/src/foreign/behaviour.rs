//! The behaviour of simulated programs of other authors: which dialect of the loan protocol they speak, and how
//! reliably they answer.

use serde_json::{Value, json};

use crate::dice::Dice;
use crate::host::{PORT, address};
use crate::network::Host;

/// The dialect of a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Family {
    /// The protocol of 2025/2.
    Older,
    /// The protocol of 2026/1 with the official keys.
    Envelope,
    /// The protocol of 2026/1 with all keys in upper case.
    Upper,
    /// The protocol of 2026/1 with keys of its own.
    Own,
}

/// How a master answers requests for workers. With `Never` it does not acknowledge results of jobs either.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Answers {
    Promptly,
    /// Some seconds later, which may be too late.
    Late,
    Never,
}

/// How a foreign master behaves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Behaviour {
    pub(super) family: Family,
    pub(super) answers: Answers,
    /// Answers heartbeats with SERVER_ID instead of SERVER_UUID, has a new id after each start, and closes the
    /// connection after a line that it does not know, as the first program of the course does.
    pub(super) seed_form: bool,
    /// Lends workers.
    pub(super) lends: bool,
    /// Offers workers that never arrive.
    pub(super) ghosts: bool,
    /// Requests workers.
    pub(super) borrows: bool,
    /// Never returns borrowed workers.
    pub(crate) keeps: bool,
    /// Sends `notify_worker_returned`.
    pub(super) notifies: bool,
    /// Adds a `request_id` to its requests.
    pub(super) marks: bool,
    /// Sends heartbeats.
    pub(super) beats: bool,
    /// Closes a connection after each answer.
    pub(super) one_shot: bool,
    /// Lines that it sends twice, in percent.
    pub(super) doubles: u64,
    /// Lines after which it closes the connection instead of answering, in percent.
    pub(super) drops: u64,
}

impl Behaviour {
    /// Draws a random behaviour.
    pub(crate) fn draw(dice: &mut Dice) -> Behaviour {
        Behaviour {
            family: dice.one_of(&[Family::Older, Family::Older, Family::Envelope, Family::Upper, Family::Own]),
            answers: dice.one_of(&[Answers::Promptly, Answers::Promptly, Answers::Late, Answers::Never]),
            seed_form: false,
            lends: dice.chance(60),
            ghosts: dice.chance(20),
            borrows: dice.chance(70),
            keeps: dice.chance(25),
            notifies: dice.chance(60),
            marks: dice.chance(70),
            beats: dice.chance(60),
            one_shot: dice.chance(40),
            doubles: dice.one_of(&[0, 0, 30]),
            drops: dice.one_of(&[0, 0, 15]),
        }
    }

    /// A program that only answers heartbeats.
    pub(crate) fn answering(dice: &mut Dice) -> Behaviour {
        let seed_form = dice.chance(50);
        let drops = 0;
        let lends = false;
        let borrows = false;
        let keeps = false;
        let beats = false;
        Behaviour { seed_form, lends, borrows, keeps, beats, drops, doubles: 0, ..Behaviour::draw(dice) }
    }

    /// Its request for workers for the master at `host`.
    pub(super) fn request(&self, id: &str, host: Host, needed: u64, mark: u64) -> Value {
        let ip = address(host).ip().to_string();
        let at = address(host).to_string();
        let payload = match self.family {
            Family::Older => {
                let info = json!({ "ip": ip, "port": PORT, "needed": needed });
                return json!({ "TASK": "WORKER_REQUEST", "REQUESTOR_INFO": info });
            }
            Family::Own => json!({
                "master_uuid": id, "master_name": id, "master_host": ip, "master_port": PORT,
                "current_load": 150, "saturation_threshold": 100, "workers_needed": needed,
            }),
            Family::Envelope | Family::Upper => json!({
                "master_id": id, "current_load": 150, "capacity": 100, "workers_needed": needed, "master_address": at,
            }),
        };
        self.envelope("request_help", mark, payload)
    }

    /// The answer that offers these workers, or none.
    pub(super) fn offer(&self, id: &str, workers: &[String], mark: Option<&Value>) -> Value {
        let key = if self.family == Family::Own { "worker_uuid" } else { "id" };
        let details = workers.iter().map(|worker| json!({ key: worker, "address": "10.0.0.1:0" }));
        match (self.family, workers.len()) {
            (Family::Older, 0) => json!({ "SERVER_UUID": id, "RESPONSE": "UNAVAILABLE" }),
            (Family::Older, _) => json!({ "SERVER_UUID": id, "RESPONSE": "AVAILABLE", "WORKERS_UUID": workers }),
            (_, 0) => self.answer("response_rejected", mark, json!({ "reason": "no_workers_available" })),
            (_, count) => {
                let payload = json!({ "workers_offered": count, "worker_details": details.collect::<Vec<_>>() });
                self.answer("response_accepted", mark, payload)
            }
        }
    }

    /// The order to a worker to move to another master, or to return `home`.
    pub(super) fn order(&self, to: Host, home: bool, mark: u64) -> Value {
        let ip = address(to).ip().to_string();
        let at = address(to).to_string();
        let payload = match (self.family, home) {
            (Family::Older, false) => {
                return json!({ "TASK": "REDIRECT", "SERVER_REDIRECT": { "ip": ip, "port": PORT } });
            }
            (Family::Older, true) => return json!({ "TASK": "RETURN", "SERVER_RETURN": { "ip": ip, "port": PORT } }),
            (Family::Own, false) => json!({ "new_master_host": ip, "new_master_port": PORT, "new_master_uuid": at }),
            (Family::Own, true) => json!({ "return_to_master_host": ip, "return_to_master_port": PORT }),
            (_, false) => json!({ "new_master_address": at }),
            (_, true) => json!({ "original_master_address": at }),
        };
        self.envelope(if home { "command_release" } else { "command_redirect" }, mark, payload)
    }

    /// Tells an owner that its worker was sent home.
    pub(super) fn notify(&self, worker: &str, mark: u64) -> Value {
        let key = if self.family == Family::Own { "worker_uuid" } else { "worker_id" };
        self.envelope("notify_worker_returned", mark, json!({ key: worker }))
    }

    fn envelope(&self, kind: &str, mark: u64, payload: Value) -> Value {
        let mark = self.marks.then(|| json!(format!("mark-{mark}")));
        self.answer(kind, mark.as_ref(), payload)
    }

    fn answer(&self, kind: &str, mark: Option<&Value>, payload: Value) -> Value {
        let mut line = json!({ "type": kind, "payload": payload });
        if let Some(mark) = mark {
            line["request_id"] = mark.clone();
        }
        if self.family == Family::Upper {
            line = upper(line);
            line["TYPE"] = json!(kind.to_ascii_uppercase());
        }
        line
    }
}

/// Converts all keys to upper case.
fn upper(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            fields.into_iter().map(|(key, value)| (key.to_ascii_uppercase(), upper(value))).collect()
        }
        Value::Array(items) => items.into_iter().map(upper).collect(),
        other => other,
    }
}

/// The meaning of a received line, in any dialect and letter case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Heard {
    /// A heartbeat.
    Heartbeat,
    /// A worker asks for work. `owner`: the owner that it names.
    Alive { worker: String, owner: Option<String> },
    /// A worker reports its result.
    Status { worker: String },
    /// `register_temporary_worker`.
    Register { worker: String, home: Option<Host> },
    /// A request for workers.
    Request { mark: Option<Value>, from: Option<Host>, needed: u64 },
    /// The offer of these workers.
    Accepted { workers: Vec<String> },
    /// An order to move, or to return home.
    Move { to: Option<Host>, home: bool },
    /// `COMMAND_RELEASE`.
    Release { workers: Vec<String> },
    /// `notify_worker_returned`.
    Returned { worker: String, mark: Option<Value> },
    /// A task.
    Query { user: String },
    /// There is no task.
    NoTask,
    /// A result was received.
    Ack,
    /// Anything else.
    Other,
}

/// The first of these fields that is present.
fn field<'v>(value: &'v Value, names: &[&str]) -> Option<&'v Value> {
    let fields = value.as_object()?;
    let named = |name: &&str| fields.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value);
    names.iter().find_map(named)
}

fn text(value: &Value, names: &[&str]) -> Option<String> {
    field(value, names).and_then(Value::as_str).map(str::to_owned)
}

/// The machine at an address `ip:port` or `ip`.
pub(super) fn host_of(text: &str) -> Option<Host> {
    let ip = text.split(':').next()?;
    ip.strip_prefix("10.0.0.")?.parse().ok()
}

fn names(value: &Value, keys: &[&str]) -> Vec<String> {
    let all = field(value, keys).and_then(Value::as_array).cloned().unwrap_or_default();
    let name = |one: &Value| one.as_str().map(str::to_owned).or_else(|| text(one, &["id", "worker_uuid", "worker_id"]));
    all.iter().filter_map(name).collect()
}

impl Heard {
    /// Interprets a line.
    pub(super) fn of(line: &Value) -> Heard {
        if let Some(kind) = text(line, &["type"]) {
            let nothing = Value::Null;
            let said = field(line, &["payload"]).unwrap_or(&nothing);
            let mark = field(line, &["request_id"]).cloned();
            let at = |keys: &[&str]| text(said, keys).and_then(|at| host_of(&at));
            let worker = || text(said, &["worker_id", "worker_uuid"]).unwrap_or_default();
            return match kind.to_ascii_lowercase().as_str() {
                "request_help" => {
                    let needed = field(said, &["workers_needed"]).and_then(Value::as_u64).unwrap_or(1);
                    Heard::Request { mark, from: at(&["master_address", "master_host"]), needed }
                }
                "response_accepted" => Heard::Accepted { workers: names(said, &["worker_details"]) },
                "command_redirect" => Heard::Move { to: at(&["new_master_address", "new_master_host"]), home: false },
                "command_release" => {
                    Heard::Move { to: at(&["original_master_address", "return_to_master_host"]), home: true }
                }
                "register_temporary_worker" => {
                    Heard::Register { worker: worker(), home: at(&["original_master_address"]) }
                }
                "notify_worker_returned" => Heard::Returned { worker: worker(), mark },
                _ => Heard::Other,
            };
        }
        let worker = || text(line, &["WORKER_UUID"]).unwrap_or_default();
        let word = |name: &str| text(line, &[name]).unwrap_or_default().to_ascii_uppercase();
        match (word("TASK").as_str(), word("RESPONSE").as_str(), word("STATUS").as_str()) {
            ("HEARTBEAT", "", _) => Heard::Heartbeat,
            ("WORKER_REQUEST", ..) => {
                let info = field(line, &["REQUESTOR_INFO"]).unwrap_or(line);
                let needed = field(info, &["needed"]).and_then(Value::as_u64).unwrap_or(1);
                Heard::Request { mark: None, from: text(info, &["ip"]).and_then(|ip| host_of(&ip)), needed }
            }
            ("COMMAND_RELEASE", ..) => Heard::Release { workers: names(line, &["WORKERS_UUID"]) },
            (_, "AVAILABLE", _) => Heard::Accepted { workers: names(line, &["WORKERS_UUID"]) },
            ("REDIRECT", ..) => Heard::Move { to: place(line, "SERVER_REDIRECT"), home: false },
            ("RETURN", ..) => Heard::Move { to: place(line, "SERVER_RETURN"), home: true },
            ("QUERY", _, "") => Heard::Query { user: text(line, &["USER"]).unwrap_or_default() },
            ("NO_TASK", ..) => Heard::NoTask,
            (.., "ACK") => Heard::Ack,
            (.., "OK" | "NOK") => Heard::Status { worker: worker() },
            _ if word("WORKER") == "ALIVE" => Heard::Alive { worker: worker(), owner: text(line, &["SERVER_UUID"]) },
            _ => Heard::Other,
        }
    }
}

fn place(line: &Value, key: &str) -> Option<Host> {
    field(line, &[key]).and_then(|to| text(to, &["ip"])).and_then(|ip| host_of(&ip))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_family_understands_every_other() {
        let mut dice = Dice::new(3);
        for family in [Family::Older, Family::Envelope, Family::Upper, Family::Own] {
            let behaviour = Behaviour { family, marks: true, ..Behaviour::draw(&mut dice) };
            let heard = |line: Value| Heard::of(&line);
            let mark = (family != Family::Older).then(|| json!("mark-7"));
            let request = Heard::Request { mark: mark.clone(), from: Some(4), needed: 2 };
            assert_eq!(heard(behaviour.request("S", 4, 2, 7)), request);
            let workers = vec!["W1".to_owned(), "W2".to_owned()];
            let accepted = behaviour.offer("S", &workers, mark.as_ref());
            assert_eq!(heard(accepted), Heard::Accepted { workers });
            assert_eq!(heard(behaviour.offer("S", &[], mark.as_ref())), Heard::Other);
            assert_eq!(heard(behaviour.order(5, false, 7)), Heard::Move { to: Some(5), home: false });
            assert_eq!(heard(behaviour.order(5, true, 7)), Heard::Move { to: Some(5), home: true });
            let returned = Heard::Returned { worker: "W1".to_owned(), mark: Some(json!("mark-7")) };
            assert_eq!(heard(behaviour.notify("W1", 7)), returned);
        }
    }

    #[test]
    fn nodes_of_ours_are_understood() {
        for (line, said) in [
            (r#"{"SERVER_UUID":"m","TASK":"HEARTBEAT"}"#, Heard::Heartbeat),
            (
                r#"{"WORKER":"ALIVE","WORKER_UUID":"W","SERVER_UUID":"m"}"#,
                Heard::Alive { worker: "W".into(), owner: Some("m".into()) },
            ),
            (r#"{"worker":"alive","worker_uuid":"W"}"#, Heard::Alive { worker: "W".into(), owner: None }),
            (r#"{"STATUS":"OK","TASK":"QUERY","WORKER_UUID":"W"}"#, Heard::Status { worker: "W".into() }),
            (r#"{"TASK":"QUERY","USER":"u"}"#, Heard::Query { user: "u".into() }),
            (r#"{"TASK":"HEARTBEAT","RESPONSE":"ALIVE","SERVER_UUID":"m"}"#, Heard::Other),
        ] {
            assert_eq!(Heard::of(&serde_json::from_str(line).unwrap()), said, "{line}");
        }
    }
}
