//! Compares our node's messages with the recorded ones that they replace.

use serde_json::Value;

/// Keys that only the recorded program sends, and that no document mentions.
const UNDOCUMENTED_KEYS: [&str; 2] = ["CPF", "SALDO"];

/// Keys whose values must match exactly, once the names and addresses of the recording are replaced.
const EXACT_KEYS: [&str; 16] = [
    "TASK",
    "RESPONSE",
    "type",
    "TYPE",
    "WORKER",
    "WORKER_UUID",
    "worker_id",
    "id",
    "ip",
    "port",
    "WORKER_PORT",
    "new_master_address",
    "original_master_address",
    "master_address",
    "reason",
    "workers_offered",
];

/// Panics unless `ours` has all keys of `recorded`, with the same types, and with the same values where they matter.
/// `answers` means that it is an answer, which must echo the `request_id`.
pub(crate) fn assert_covers(recorded: &Value, ours: &Value, answers: bool, context: &str) {
    match (recorded, ours) {
        (Value::Object(recorded), Value::Object(members)) => {
            for (key, value) in recorded.iter().filter(|(key, _)| !UNDOCUMENTED_KEYS.contains(&key.as_str())) {
                let Some(own) = members.get(key) else { panic!("{context}: `{key}` is missing in {ours}") };
                let same = EXACT_KEYS.contains(&key.as_str()) || (key == "request_id" && answers);
                let same = same || (key == "STATUS" && value == "ACK");
                if same {
                    assert_eq!(own, value, "{context}: `{key}` in {ours}");
                }
                assert_covers(value, own, answers, context);
            }
        }
        (Value::Array(recorded), Value::Array(items)) => {
            assert_eq!(recorded.len(), items.len(), "{context}: {ours}");
            let sorted = |items: &[Value]| {
                let mut all = items.to_vec();
                all.sort_by_key(|item| item.to_string());
                all
            };
            for (recorded, own) in sorted(recorded).iter().zip(sorted(items)) {
                if recorded.is_string() {
                    assert_eq!(recorded, &own, "{context}: {ours}");
                }
                assert_covers(recorded, &own, answers, context);
            }
        }
        (recorded, ours) => {
            let same = std::mem::discriminant(recorded) == std::mem::discriminant(ours);
            assert!(same, "{context}: expected something like {recorded}, got {ours}");
        }
    }
}
