//! Reads and writes the messages of the generations before 2026/2 in all their known dialects.

use std::net::SocketAddr;

use mutirao_wire::Address;
use serde_json::{Value, json};

use super::{Outcome, Run, differs, failed, require};
use crate::socket::Link;

/// The name of the checker as a master.
pub(super) const NAME: &str = "CHECKER";

/// Each row has a kind, and a form that means it. The first part of a form identifies it, in any letter case. The
/// message is official if it has all parts exactly. `-` marks forms that never are.
const FORMS: &[(&str, &str)] = &[
    ("help", "type=request_help payload/master_id payload/current_load payload/capacity payload/workers_needed"),
    ("accepted", "type=response_accepted payload/workers_offered payload/worker_details"),
    ("rejected", "type=response_rejected payload/reason"),
    ("redirect", "type=command_redirect payload/new_master_address"),
    ("register", "type=register_temporary_worker payload/worker_id payload/original_master_address"),
    ("release", "type=command_release payload/original_master_address"),
    ("returned", "type=notify_worker_returned payload/worker_id"),
    ("search", "TYPE=DISCOVERY WORKER_UUID"),
    ("found", "TYPE=DISCOVERY_REPLY MASTER_NAME MASTER_IP MASTER_PORT STATUS"),
    ("elected", "TYPE=ELECTION_ACK"),
    ("search", "TASK=FIND_MASTER -"),
    ("found", "TASK=MASTER_FOUND -"),
    ("register", "TASK=REGISTER_TEMPORARY_WORKER -"),
    ("heartbeat", "TASK=HEARTBEAT"),
    ("heartbeat", "TASK=HEARTBEAT_ACK -"),
    ("heartbeat", "RESPONSE=ALIVE TASK"),
    ("help", "TASK=WORKER_REQUEST REQUESTOR_INFO"),
    ("accepted", "RESPONSE=AVAILABLE WORKERS_UUID"),
    ("rejected", "RESPONSE=UNAVAILABLE"),
    ("rejected", "STATUS=NACK -"),
    ("accepted", "TASK=WORKER_RESPONSE -"),
    ("redirect", "TASK=REDIRECT SERVER_REDIRECT"),
    ("release", "TASK=RETURN SERVER_RETURN"),
    ("returned", "TASK=COMMAND_RELEASE WORKERS_UUID"),
    ("idle", "TASK=NO_TASK"),
    ("result", "STATUS=OK TASK=QUERY WORKER_UUID"),
    ("result", "STATUS=NOK TASK=QUERY WORKER_UUID"),
    ("result", "TASK=RESULT -"),
    ("alive", "WORKER=ALIVE WORKER_UUID"),
    ("alive", "TASK=REQUEST -"),
    ("ack", "STATUS=ACK"),
    ("ack", "RESPONSE=RELEASE_ACK"),
    ("ack", "type=ack -"),
    ("task", "TASK=QUERY USER"),
    ("keepalive", "TASK=KEEPALIVE"),
];

/// The value of the first of these keys, which blanks separate, in any letter case and also inside the payload.
pub(super) fn field<'a>(message: &'a Value, keys: &str) -> &'a Value {
    let get = |from: &'a Value, key: &str| {
        from.as_object()?
            .iter()
            .find(|(name, value)| name.eq_ignore_ascii_case(key) && !value.is_null())
            .map(|pair| pair.1)
    };
    keys.split(' ')
        .find_map(|key| get(message, key).or_else(|| get(get(message, "payload")?, key)))
        .unwrap_or(&Value::Null)
}

/// [`field`] as text in lower case. Empty if it is missing.
pub(super) fn text(message: &Value, keys: &str) -> String {
    match field(message, keys) {
        Value::Null => String::new(),
        value => value.to_string().trim_matches('"').to_lowercase(),
    }
}

fn form(message: &Value) -> (&'static str, &'static str) {
    let mark = |form: &'static str| form.split(' ').next()?.split_once('=');
    let fits = |form| mark(form).is_some_and(|(key, word)| text(message, key).eq_ignore_ascii_case(word));
    let known = FORMS.iter().copied().find(|row| fits(row.1)).unwrap_or_default();
    let has = |key| !field(message, key).is_null();
    // Workers invent words such as ERROR or DONE.
    let is_result = matches!(known.0, "task" | "") && has("status") && has("worker_uuid") && !has("user");
    if is_result { ("result", "STATUS=OK TASK=QUERY WORKER_UUID") } else { known }
}

/// What a message means. Empty if no dialect has it.
pub(super) fn kind(message: &Value) -> &'static str {
    form(message).0
}

/// Notes how a message differs from its official form.
pub(super) fn compare(run: &Run, message: &Value) {
    let form = form(message).1;
    for part in form.split_whitespace() {
        let (path, word) = part.split_once('=').unwrap_or((part, ""));
        if part == "-" {
            run.note(differs("other-message").with(form.trim_end_matches(" -")));
        } else if !message.pointer(&format!("/{path}")).is_some_and(|value| word.is_empty() || value == word) {
            run.note(differs("other-keys").with(part));
        }
    }
    if form.starts_with("type") && field(message, "request_id").is_null() {
        run.note(differs("no-request-id"));
    }
}

/// The address under the first of these names: `NAME_address`, `NAME_host` and `NAME_port`, or an object `NAME`.
pub(super) fn address(message: &Value, names: &str) -> Option<Address> {
    names.split(' ').find_map(|name| {
        let get = |keys: &str| text(message, &keys.replace('*', name));
        let inner = field(message, name);
        let pairs = [(get("*_host *_ip"), get("*_port")), (text(inner, "ip host"), text(inner, "port"))];
        let joined = pairs.iter().flat_map(|(host, port)| [format!("{host}:{port}"), format!("[{host}]:{port}")]);
        joined.chain([get("*_address *")]).find_map(|text| text.parse().ok())
    })
}

/// Fails if another machine cannot use the address that the program gives as its own.
pub(super) fn usable(run: &Run, own: &Address) -> Outcome {
    let useless = own.is_wildcard() || own.is_loopback() && !run.ip.get().is_loopback();
    require(!useless, failed("own-address").with(own))
}

/// Which keys the checker's messages have.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Keys {
    /// Only those of the plan's examples, and `master_address`, which protocol.md asks of a request for help.
    #[default]
    OfPlan,
    /// The plan's keys and those that some teams add, for a program that has failed without them.
    OfTeams,
}

impl Keys {
    /// The object `of_plan`, with the keys of `of_teams` if these are wanted.
    pub(super) fn join(self, mut of_plan: Value, of_teams: Value) -> Value {
        if let (Keys::OfTeams, Some(fields), Value::Object(more)) = (self, of_plan.as_object_mut(), of_teams) {
            fields.extend(more);
        }
        of_plan
    }

    /// [`Keys::join`] for the payload of an envelope, whose keys some teams read only in upper case.
    pub(super) fn payload(self, of_plan: Value, of_teams: Value) -> Value {
        let payload = self.join(of_plan, of_teams);
        self.join(payload.clone(), Style::Upper.write(payload))
    }
}

/// How a program wants its messages.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Style {
    #[default]
    Official,
    Lower,
    /// The envelope of loans in upper case.
    Upper,
    /// The loans of 2025/2.
    Older,
    OlderLower,
}

impl Style {
    pub(super) fn is_older(self) -> bool {
        matches!(self, Style::Older | Style::OlderLower)
    }

    pub(super) fn is_lower(self) -> bool {
        matches!(self, Style::Lower | Style::OlderLower)
    }

    /// The same letter case, with the loans of 2025/2.
    pub(super) fn older(self) -> Style {
        if self.is_lower() { Style::OlderLower } else { Style::Older }
    }

    /// The same letter case, with the loans of 2026/1.
    pub(super) fn newer(self) -> Style {
        if self.is_lower() { Style::Lower } else { Style::Official }
    }

    /// The same loans, in lower case.
    pub(super) fn lower(self) -> Style {
        if self.is_older() { Style::OlderLower } else { Style::Lower }
    }

    pub(super) fn write(self, message: Value) -> Value {
        match (self, message) {
            (_, message) if self.is_lower() => message.to_string().to_lowercase().parse().unwrap_or(message),
            (Style::Upper, Value::Object(mut fields)) => {
                fields.entry("type").and_modify(|word| *word = word.as_str().map(str::to_uppercase).into());
                fields.into_iter().map(|(key, value)| (key.to_uppercase(), self.write(value))).collect()
            }
            (_, message) => message,
        }
    }

    /// The style in which to answer `message`.
    pub(super) fn of(message: &Value) -> Style {
        let has = |key| message.get(key).is_some();
        match has("task") && !has("TASK") || has("worker") && !has("WORKER") {
            true => Style::Lower,
            _ if has("PAYLOAD") && !has("payload") => Style::Upper,
            _ => Style::Official,
        }
    }

    /// A message about loans: the envelope, or else `older`.
    pub(super) fn loan(self, name: &str, id: impl Into<Value>, payload: Value, older: Value) -> Value {
        let envelope = json!({"type": name, "request_id": id.into(), "payload": payload});
        self.write(if self.is_older() { older } else { envelope })
    }

    pub(super) fn help(self, keys: Keys, id: String, from: SocketAddr, workers: usize, load: u32) -> Value {
        let payload = keys.payload(
            json!({"master_id": NAME, "current_load": load, "capacity": 100, "workers_needed": workers,
                "master_address": from}),
            json!({"master_host": from.ip(), "master_port": from.port(), "master_uuid": NAME,
                "master_name": NAME, "saturation_threshold": 100, "release_threshold": 60}),
        );
        let asker = keys.join(json!({"ip": from.ip(), "port": from.port()}), json!({"needed": workers}));
        let older = keys.join(
            json!({"TASK": "WORKER_REQUEST", "REQUESTOR_INFO": asker}),
            json!({"SERVER_UUID": NAME, "WORKERS_NEEDED": workers}),
        );
        self.loan("request_help", id, payload, older)
    }

    pub(super) fn redirect(self, keys: Keys, id: String, to: SocketAddr) -> Value {
        let payload = keys.payload(
            json!({"new_master_address": to}),
            json!({"new_master_host": to.ip(), "new_master_port": to.port(), "new_master_id": "BORROWER",
                "new_master_uuid": "BORROWER", "new_master_name": "BORROWER"}),
        );
        let older = keys.join(
            json!({"TASK": "REDIRECT", "SERVER_REDIRECT": {"ip": to.ip(), "port": to.port()}}),
            json!({"TARGET_MASTER": {"IP": to.ip(), "PORT": to.port()}}),
        );
        self.loan("command_redirect", id, payload, older)
    }

    pub(super) fn release(self, keys: Keys, id: String, to: SocketAddr) -> Value {
        let payload = keys.payload(
            json!({"original_master_address": to}),
            json!({"return_to_master_host": to.ip(), "return_to_master_port": to.port()}),
        );
        let older = json!({"TASK": "RETURN", "SERVER_RETURN": {"ip": to.ip(), "port": to.port()}});
        self.loan("command_release", id, payload, older)
    }
}

/// A request for help exactly as in the plan's example, for a master that accepts no further key.
pub(super) fn without_address(mut request: Value) -> Value {
    if let Some(Value::Object(payload)) = request.get_mut("payload") {
        payload.remove("master_address");
    }
    request
}

/// Where a redirect sends a worker.
pub(super) fn destination(redirect: &Value) -> Option<Address> {
    address(redirect, "new_master server_redirect target_master")
}

pub(super) fn ack(message: &Value) -> Value {
    let mut ack = json!({"STATUS": "ACK", "WORKER_UUID": field(message, "worker_uuid worker_id")});
    if let id @ Value::String(_) = field(message, "request_id") {
        ack["request_id"] = id.clone();
    }
    ack
}

/// Answers what every master answers at once, whichever case runs.
pub(super) fn routine(link: &Link, message: &Value) {
    let workers = field(message, "workers_uuid");
    let name = field(message, "selected_master");
    link.send(&Style::of(message).write(match kind(message) {
        "heartbeat" if message.as_object().is_some_and(|fields| fields.len() == 1) => {
            json!({"SERVER_ID": NAME, "SERVER_UUID": NAME, "TASK": "HEARTBEAT", "RESPONSE": "ALIVE"})
        }
        "heartbeat" => json!({"SERVER_UUID": NAME, "TASK": "HEARTBEAT", "RESPONSE": "ALIVE"}),
        "elected" => json!({"TYPE": "ELECTION_ACK", "STATUS": "ACCEPTED", "MASTER_NAME": name}),
        "returned" if workers.is_array() => {
            json!({"SERVER_UUID": NAME, "RESPONSE": "RELEASE_ACK", "WORKERS_UUID": workers})
        }
        "returned" if !field(message, "request_id").is_null() => {
            json!({"STATUS": "ACK", "request_id": field(message, "request_id")})
        }
        _ => return,
    }));
}
