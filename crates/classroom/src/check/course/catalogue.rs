//! The message schemas of protocol `sd_2026_2_v1`, their strict validation, and the node identities that the checker
//! uses.

use std::time::UNIX_EPOCH;

use mutirao_wire::Address;
use serde_json::{Value, json};
use uuid::{Builder, Uuid, Variant};

use crate::check::{CaseFinding, CaseOutcome, differs, failed, require};

pub(crate) const GROUP: &str = "grupo_98";
pub(super) const VERSION: &str = "sd_2026_2_v1";
pub(super) const IDENTITY: &str = "group_label node_id node_label node_role";

/// The message schemas, one per line: a name followed by its keys. In `key=rule`, the rule is another schema or one
/// built into [`check`]; a bare key is an integer. `+ROW` includes another schema, and `!` forbids extra keys. A rule
/// prefixed with `?` allows null, and with `*` means a list.
const SCHEMAS: &str = "\
ENVELOPE type=text message_id=id request_id=id timestamp_ms source=NODE destination=NODE payload=ANY
ANY
NODE group_label=text node_id=id node_label=text node_role=master|worker|client|collector
EXACT ! +NODE
MASTER +NODE host=text port
NAMES loan_id=id loan_label=text worker=EXACT
LOAN ! +NAMES home_master=MASTER target_master=MASTER assignment_epoch
PLACE assignment_epoch loan_id=?id
ATTEMPT task_id=text task_label=text attempt_id=text +PLACE
RANGE start end
SUM sum
LIMITS saturation_threshold release_threshold stable_samples monitor_interval_ms
LISTED +NAMES home_master=MASTER target_master=MASTER loan_state=offered|committed|waiting_worker|active|returning
NEIGHBOUR node=MASTER status=unknown|available|unavailable last_seen_ms=?whole
register_worker home_master=MASTER +PLACE
registration_ack accepted=flag assignment_epoch reason=?text
heartbeat sequence assignment_epoch
heartbeat_ack sequence status=alive
protocol_error error_message=text error_code=invalid_message|invalid_state|stale_epoch|reservation_expired|\
    identity_conflict|request_conflict|unsupported_version|unsupported_type|unknown_loan
task_submit task_id=text task_kind=sum_range parameters=RANGE
task_submit_ack task_id=text task_label=?text accepted=flag reason=text
task_request +PLACE
task_assignment +ATTEMPT task_kind=sum_range parameters=RANGE
no_task retry_after_ms
task_result +ATTEMPT status=ok|nok result=?SUM error_code=?text
task_ack task_id=text attempt_id=text accepted=flag reason=text
request_help requester_master=MASTER workers_needed=1 tasks_pending
response_accepted ! loan=LOAN reservation_timeout_ms
response_rejected ! reason=no_workers_available|min_home_workers|high_load|refused
confirm_loan ! loan_id=id assignment_epoch
loan_committed ! loan=LOAN loan_state=committed
command_redirect ! loan=LOAN
register_temporary_worker ! loan=LOAN
command_release ! loan_id=id assignment_epoch reason=load_normalized|shutdown
notify_worker_returned ! +NAMES assignment_epoch loan_state=closed
return_ack ! loan_id=id loan_state=closed
get_loan_status loan_id=id
cancel_loan loan_id=id
loan_status loan_id=id loan=?LOAN loan_state=offered|committed|closed|cancelled|expired|unknown
metrics_request
metrics_response
performance_report uptime_seconds tasks_pending tasks_running tasks_completed tasks_failed workers_owned \
    workers_active_here workers_busy workers_idle workers_reserved workers_lent workers_received workers_unavailable \
    thresholds=LIMITS loans=*LISTED neighbors=*NEIGHBOUR";

fn schema_fields(name: &str) -> Option<Vec<(&'static str, &'static str)>> {
    let words = SCHEMAS.lines().map(|line| line.split(' ')).find(|words| words.clone().next() == Some(name))?;
    let key = |word: &'static str| vec![word.split_once('=').unwrap_or((word, "whole"))];
    Some(words.skip(1).flat_map(|word| word.strip_prefix('+').and_then(schema_fields).unwrap_or(key(word))).collect())
}

fn check(value: &Value, rule: &str, path: &str) -> CaseOutcome {
    let wrong = |key| failed(key).with(format!("{path} = {value}"));
    let is_random = |id: Uuid| id.get_version_num() == 4 && id.get_variant() == Variant::RFC4122;
    match (rule, value, schema_fields(rule)) {
        (_, Value::Null, _) if rule.starts_with('?') => Ok(()),
        _ if rule.starts_with('?') => check(value, &rule[1..], path),
        (_, Value::Array(all), _) if rule.starts_with('*') => all.iter().try_for_each(|it| check(it, &rule[1..], path)),
        (_, Value::Object(object), Some(keys)) => {
            for (key, rule) in keys.iter().filter(|it| it.0 != "!") {
                let path = format!("{path}.{key}");
                check(object.get(*key).ok_or(failed("ct-missing-key").with(&path))?, rule, &path)?;
            }
            let is_exact = keys.iter().any(|it| it.0 == "!");
            let extra = object.keys().find(|key| is_exact && keys.iter().all(|it| it.0 != *key));
            extra.map_or(Ok(()), |key| Err(failed("ct-extra-key").with(format!("{path}.{key}"))))
        }
        ("id", ..) => require(text(value).len() == 36 && text(value).parse().is_ok_and(is_random), wrong("ct-uuid")),
        // One team's specification allows a null epoch in heartbeats.
        ("whole", Value::Null, _) if path == "heartbeat.assignment_epoch" => {
            Err(differs("ct-null-epoch").with(format!("{path} = null")))
        }
        ("whole", Value::Null, _) if path.ends_with("epoch") => Err(wrong("ct-null-epoch")),
        ("whole", ..) => require(value.is_u64(), wrong("ct-not-whole")),
        ("text", Value::String(_), _) | ("flag", Value::Bool(_), _) => Ok(()),
        ("1", ..) => require(*value == 1, wrong("ct-value")),
        (words, ..) => require(words.split('|').any(|word| value == word), wrong("ct-value")),
    }
}

/// Validates one message on its own, and returns all findings.
pub(super) fn validate(message: &Value) -> Vec<CaseFinding> {
    let kind = text(&message["type"]);
    let source = &message["source"];
    let payload = &message["payload"];
    if message["version"] != VERSION {
        return vec![failed("ct-envelope").with(&message["version"])];
    }
    let group = text(&source["group_label"]);
    let label = text(&source["node_label"]);
    let role = text(&source["node_role"]);
    let form = label.replace(|c: char| c.is_ascii_digit(), "0").replace("_master_00_worker", "_worker");
    let fits = form == format!("grupo_00_{role}_00") && label.get(..8) == Some(group);
    let fits = fits && (role != "worker" || label.contains("_master_"));
    let mut all = vec![
        check(message, "ENVELOPE", kind),
        schema_fields(kind).ok_or(differs("ct-own-type").with(kind)).and_then(|_| check(payload, kind, kind)),
        // The sender's label need not follow the naming rules in these two messages, because they come from a team's
        // own tools and never reach another team.
        require(fits || ["task_submit", "metrics_request"].contains(&kind), failed("ct-label").with(label)),
        require(kind != "notify_worker_returned" || role == "master", failed("ct-worker-notifies")),
    ];
    if kind == "performance_report" {
        let count = |name| number(&payload[format!("workers_{name}")]);
        let here = count("active_here");
        let limit = |name: &str| number(&payload["thresholds"][name]);
        all.extend([
            check(source, "EXACT", "source"),
            require(message["destination"] == collector(), failed("ct-collector").with(collector())),
            require(here == count("busy") + count("idle") && count("received") <= here, failed("ct-counts")),
            require(limit("release_threshold") < limit("saturation_threshold"), failed("ct-thresholds")),
        ]);
    }
    all.into_iter().filter_map(Result::err).collect()
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Reads an integer, capped so that adding to it cannot overflow. Returns 0 for any other value.
pub(super) fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0).min(1 << 53)
}

/// Copies the space-separated `keys` of `from` into the object `more`, and returns it.
pub(super) fn copy_keys(from: &Value, keys: &str, mut more: Value) -> Value {
    keys.split(' ').for_each(|key| more[key] = from[key].clone());
    more
}

pub(super) fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// Builds an envelope. Its ids do not depend on the seed: a program answers a known request id from its cache, so a
/// second check with the same ids would test nothing.
pub(super) fn envelope(kind: &str, from: &Value, to: &Value, payload: Value) -> Value {
    json!({"version": VERSION, "type": kind, "message_id": Uuid::new_v4(), "request_id": Uuid::new_v4(),
        "timestamp_ms": now_ms(), "source": copy_keys(from, IDENTITY, json!({})), "destination": copy_keys(to, IDENTITY, json!({})),
        "payload": payload})
}

pub(super) fn reply(to: &Value, kind: &str, payload: Value) -> Value {
    copy_keys(to, "request_id", envelope(kind, &to["destination"], &to["source"], payload))
}

/// Builds a node identity. The id is derived from the label, so that a program sees the same node in every check.
pub(super) fn node(group: &str, label: String, role: &str) -> Value {
    let id = Builder::from_random_bytes(Uuid::new_v5(&Uuid::nil(), label.as_bytes()).into_bytes()).into_uuid();
    json!({"group_label": group, "node_id": id, "node_label": label, "node_role": role})
}

pub(super) fn with_address(node: &Value, at: &Address) -> Value {
    copy_keys(node, IDENTITY, json!({"host": at.host.to_string(), "port": at.port}))
}

/// The identity of the checker's fake master with this zero-based index.
pub(super) fn checker_master(index: usize) -> Value {
    node(GROUP, format!("{GROUP}_master_{:02}", index + 1), "master")
}

/// The identity of a fake worker of `master`, by zero-based index.
pub(super) fn worker_of(master: &Value, index: usize) -> Value {
    node(text(&master["group_label"]), format!("{}_worker_{}", text(&master["node_label"]), 91 + index), "worker")
}

fn collector() -> Value {
    json!({"group_label": "grupo_00", "node_id": "c011ec70-0000-4000-8000-000000000001",
        "node_label": "grupo_00_collector_01", "node_role": "collector"})
}

/// Builds the node manifest of the checker or the practice partner, with one master per address.
pub fn manifest(masters: &[Address], reports: Option<Address>) -> Value {
    let mut nodes: Vec<_> =
        masters.iter().enumerate().map(|(index, at)| with_address(&checker_master(index), at)).collect();
    nodes.extend(nodes.first().map(|home| copy_keys(&worker_of(home, 0), IDENTITY, json!({"home_master": home}))));
    let mut collector = with_address(&collector(), &reports.unwrap_or(Address::of(([127, 0, 0, 1], 9100).into())));
    nodes.iter_mut().chain([&mut collector]).for_each(|node| node["version"] = json!(VERSION));
    json!({"version": VERSION, "group_label": GROUP, "nodes": nodes, "telemetry_destination": collector})
}

#[cfg(test)]
mod tests {
    use std::{fs, io};

    use super::*;

    #[test]
    fn every_line_of_the_recorded_programs_is_valid_and_needs_its_keys() {
        let mut count = 0;
        for name in ["cases", "loan"] {
            let path = format!("{}/../../tests/fixtures/2026-2-{name}.ndjson.gz", env!("CARGO_MANIFEST_DIR"));
            let lines = io::read_to_string(flate2::read::GzDecoder::new(fs::File::open(path).unwrap())).unwrap();
            let records = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
            for record in records.filter(|it| it["ev"] == "data" && it["from"] != "stranger") {
                let mut message: Value = serde_json::from_str(text(&record["raw"])).unwrap();
                assert_eq!(validate(&message), [], "{message}");
                message["payload"] = json!({});
                assert_eq!(validate(&message).is_empty(), text(&message["type"]).starts_with("metrics"));
                count += 1;
            }
        }
        assert!(count > 400, "{count}");
    }
}
