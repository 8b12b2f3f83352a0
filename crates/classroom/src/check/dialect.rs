//! Lets the conformance checker read and write the messages of the protocol generations before 2026/2 in all their
//! known dialects.
//!
//! A message or key is *official* if it is written as in the course's specification. An *envelope* is a message with
//! `type`, `request_id` and `payload`.

use std::net::SocketAddr;

use mutirao_wire::Address;
use serde_json::{Value, json};

use super::{CaseOutcome, CheckRun, differs, failed, require};
use crate::socket::JsonLink;

/// The id that the checker uses when it acts as a master.
pub(super) const NAME: &str = "CHECKER";

/// The known message formats, as pairs of message kind and pattern. A pattern is a space-separated list of `key` or
/// `key=value` parts. The first part identifies the message, ignoring case. The message is official (as in the course's
/// specification) only if it matches all parts exactly. `-` marks formats that are never official.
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

/// The value of the first of these space-separated keys that is present, in any letter case, at the top level or in the
/// payload.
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

/// Like [`field`], but returns lower-case text, or an empty string if the field is missing.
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
    // Accept any STATUS, because some workers use non-standard values such as ERROR or DONE.
    let is_result = matches!(known.0, "task" | "") && has("status") && has("worker_uuid") && !has("user");
    if is_result { ("result", "STATUS=OK TASK=QUERY WORKER_UUID") } else { known }
}

/// The kind of a message. Empty if no dialect has it.
pub(super) fn kind(message: &Value) -> &'static str {
    form(message).0
}

/// Records a finding for each way in which a message deviates from its official format.
pub(super) fn note_deviations(run: &CheckRun, message: &Value) {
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

/// Extracts an address, trying each of `names` as `NAME_address`, as `NAME_host` with `NAME_port`, and as an object
/// `NAME`.
pub(super) fn address(message: &Value, names: &str) -> Option<Address> {
    names.split(' ').find_map(|name| {
        let get = |keys: &str| text(message, &keys.replace('*', name));
        let inner = field(message, name);
        let pairs = [(get("*_host *_ip"), get("*_port")), (text(inner, "ip host"), text(inner, "port"))];
        let joined = pairs.iter().flat_map(|(host, port)| [format!("{host}:{port}"), format!("[{host}]:{port}")]);
        joined.chain([get("*_address *")]).find_map(|text| text.parse().ok())
    })
}

/// Fails if the address that the program announces cannot be used from another machine.
pub(super) fn require_usable_address(run: &CheckRun, own: &Address) -> CaseOutcome {
    let useless = own.is_wildcard() || own.is_loopback() && !run.ip.get().is_loopback();
    require(!useless, failed("own-address").with(own))
}

/// The set of JSON keys that the checker includes in its messages.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum KeySet {
    /// Only the keys in the specification's examples, plus `master_address`, which protocol.md requires in a request
    /// for help.
    #[default]
    Official,
    /// The official keys and those that some teams add, for a program that has failed without them.
    Extended,
}

impl KeySet {
    /// Returns the object `official`, with the keys of `extra` added if the extended key set is in use.
    pub(super) fn join(self, mut official: Value, extra: Value) -> Value {
        if let (KeySet::Extended, Some(fields), Value::Object(more)) = (self, official.as_object_mut(), extra) {
            fields.extend(more);
        }
        official
    }

    /// Like [`KeySet::join`], for an envelope's payload. The extended set also has upper-case keys, which some teams
    /// require.
    pub(super) fn payload(self, official: Value, extra: Value) -> Value {
        let payload = self.join(official, extra);
        self.join(payload.clone(), MessageStyle::Upper.write(payload))
    }
}

/// The letter case and loan message format that a program expects.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum MessageStyle {
    #[default]
    Official,
    Lower,
    /// Loan envelopes are in upper case.
    Upper,
    /// Loan messages have the 2025/2 format.
    Older,
    OlderLower,
}

impl MessageStyle {
    pub(super) fn is_older(self) -> bool {
        matches!(self, MessageStyle::Older | MessageStyle::OlderLower)
    }

    pub(super) fn is_lower(self) -> bool {
        matches!(self, MessageStyle::Lower | MessageStyle::OlderLower)
    }

    /// The variant of this style that uses the loan messages of 2025/2.
    pub(super) fn older(self) -> MessageStyle {
        if self.is_lower() { MessageStyle::OlderLower } else { MessageStyle::Older }
    }

    /// The variant of this style that uses the loan messages of 2026/1.
    pub(super) fn newer(self) -> MessageStyle {
        if self.is_lower() { MessageStyle::Lower } else { MessageStyle::Official }
    }

    /// This style in lower case.
    pub(super) fn lower(self) -> MessageStyle {
        if self.is_older() { MessageStyle::OlderLower } else { MessageStyle::Lower }
    }

    pub(super) fn write(self, message: Value) -> Value {
        match (self, message) {
            (_, message) if self.is_lower() => message.to_string().to_lowercase().parse().unwrap_or(message),
            (MessageStyle::Upper, Value::Object(mut fields)) => {
                fields.entry("type").and_modify(|word| *word = word.as_str().map(str::to_uppercase).into());
                fields.into_iter().map(|(key, value)| (key.to_uppercase(), self.write(value))).collect()
            }
            (_, message) => message,
        }
    }

    /// The style in which to answer `message`.
    pub(super) fn of(message: &Value) -> MessageStyle {
        let has = |key| message.get(key).is_some();
        match has("task") && !has("TASK") || has("worker") && !has("WORKER") {
            true => MessageStyle::Lower,
            _ if has("PAYLOAD") && !has("payload") => MessageStyle::Upper,
            _ => MessageStyle::Official,
        }
    }

    /// Builds a loan message in this style: `older` in the 2025/2 styles, and otherwise an envelope with `name`, `id`
    /// and `payload`.
    pub(super) fn loan(self, name: &str, id: impl Into<Value>, payload: Value, older: Value) -> Value {
        let envelope = json!({"type": name, "request_id": id.into(), "payload": payload});
        self.write(if self.is_older() { older } else { envelope })
    }

    pub(super) fn help_request(self, keys: KeySet, id: String, from: SocketAddr, workers: usize, load: u32) -> Value {
        let payload = keys.payload(
            json!({"master_id": NAME, "current_load": load, "capacity": 100, "workers_needed": workers,
                "master_address": from}),
            json!({"master_host": from.ip(), "master_port": from.port(), "master_uuid": NAME,
                "master_name": NAME, "saturation_threshold": 100, "release_threshold": 60}),
        );
        let requester = keys.join(json!({"ip": from.ip(), "port": from.port()}), json!({"needed": workers}));
        let older = keys.join(
            json!({"TASK": "WORKER_REQUEST", "REQUESTOR_INFO": requester}),
            json!({"SERVER_UUID": NAME, "WORKERS_NEEDED": workers}),
        );
        self.loan("request_help", id, payload, older)
    }

    pub(super) fn redirect(self, keys: KeySet, id: String, to: SocketAddr) -> Value {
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

    pub(super) fn release(self, keys: KeySet, id: String, to: SocketAddr) -> Value {
        let payload = keys.payload(
            json!({"original_master_address": to}),
            json!({"return_to_master_host": to.ip(), "return_to_master_port": to.port()}),
        );
        let older = json!({"TASK": "RETURN", "SERVER_RETURN": {"ip": to.ip(), "port": to.port()}});
        self.loan("command_release", id, payload, older)
    }
}

/// Removes the address from a request for help, as in the specification's example, for a master that accepts no extra
/// keys.
pub(super) fn without_address(mut request: Value) -> Value {
    if let Some(Value::Object(payload)) = request.get_mut("payload") {
        payload.remove("master_address");
    }
    request
}

/// The target address of a redirect command.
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

/// Answers routine messages such as heartbeats immediately, whichever case is running.
pub(super) fn answer_routine(link: &JsonLink, message: &Value) {
    let workers = field(message, "workers_uuid");
    let name = field(message, "selected_master");
    link.send(&MessageStyle::of(message).write(match kind(message) {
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
