//! Compares the messages of a replay with the recorded ones, and maps recorded ids to the live program's ids.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{clipped, display_line, is_secret, kind, parse};

/// The ids that a program must echo unchanged. For other ids, it may use its own values.
const ECHOED: [&str; 4] = ["request_id", "task_id", "attempt_id", "loan_id"];

/// A way in which a live message differs from the recording.
pub(super) enum ReplayFinding {
    /// A difference that would change the receiver's behaviour.
    Difference(String),
    /// A different value or an extra key, which may be harmless.
    Note(String),
}

/// Maps recorded ids to the ids used by the live program.
#[derive(Default)]
pub(super) struct IdMapping(BTreeMap<String, Value>);

/// The [`IdMapping`] key for a field, or `None` if the field is not an id. For a short id such as 1, the key includes
/// the field's name, because unrelated fields may have the same value.
fn mapping_key(key: &str, value: &Value) -> Option<String> {
    let is_id = matches!(key.rsplit('_').next(), Some("id" | "uuid" | "label" | "sequence"));
    let scope = if value.as_str().is_some_and(|id| id.len() >= 32) { "" } else { key };
    (is_id && (value.is_string() || value.is_number())).then(|| format!("{scope}={value}"))
}

impl IdMapping {
    /// Replaces the recorded ids in a line with live ones. Returns `None` if nothing changes.
    pub(super) fn translate(&mut self, raw: &str) -> Option<String> {
        let recorded = parse(raw)?;
        let mut live = recorded.clone();
        self.replace("", &mut live);
        (live != recorded).then(|| format!("{live}{}", &raw[raw.trim_end().len()..]))
    }

    fn replace(&mut self, key: &str, value: &mut Value) {
        match (mapping_key(key, value), value) {
            (Some(id), value) => *value = self.0.entry(id).or_insert_with(|| value.clone()).clone(),
            (_, Value::Object(all)) => all.iter_mut().for_each(|(key, value)| self.replace(&key.to_lowercase(), value)),
            (_, Value::Array(all)) => all.iter_mut().for_each(|value| self.replace(key, value)),
            _ => {}
        }
    }

    pub(super) fn compare(&mut self, recorded: &str, live: &str) -> Vec<ReplayFinding> {
        let mut found = Vec::new();
        match (parse(recorded), parse(live)) {
            (Some(old), Some(new)) if kind(recorded) == kind(live) => self.walk("", &old, &new, &mut found),
            _ if recorded == live => {}
            _ => found.push(ReplayFinding::Difference(format!("expected {}", display_line(recorded)))),
        }
        if recorded.ends_with('\n') && !live.ends_with('\n') {
            found.push(ReplayFinding::Difference("the newline is missing".to_owned()));
        }
        found
    }

    fn walk(&mut self, path: &str, old: &Value, new: &Value, found: &mut Vec<ReplayFinding>) {
        let key = path.rsplit('.').next().unwrap_or_default().to_lowercase();
        let versus = |old: &Value| match format!("{path} is {new}, expected {old}") {
            text if is_secret(&text) => format!("{path} has another value"),
            text => clipped(&text, 300),
        };
        match (old, new, mapping_key(&key, old)) {
            (Value::Object(old), Value::Object(new), _) => {
                for (key, old) in old {
                    match new.get(key) {
                        Some(new) => self.walk(&format!("{path}.{key}"), old, new, found),
                        None => found.push(ReplayFinding::Difference(format!("{path}.{key} is missing"))),
                    }
                }
                let added = new.keys().filter(|key| !old.contains_key(*key));
                found.extend(added.map(|key| ReplayFinding::Note(format!("{path}.{key} is new"))));
            }
            (Value::Array(old), Value::Array(new), _) if old.len() == new.len() => {
                old.iter().zip(new).for_each(|(old, new)| self.walk(path, old, new, found));
            }
            _ if std::mem::discriminant(old) != std::mem::discriminant(new) => {
                found.push(ReplayFinding::Difference(versus(old)))
            }
            (_, _, Some(id)) => match self.0.get(&id) {
                Some(known) if known != new && ECHOED.contains(&&*key) => {
                    found.push(ReplayFinding::Difference(versus(known)))
                }
                _ => drop(self.0.insert(id, new.clone())),
            },
            _ if old == new || key.starts_with("timestamp") => {}
            (Value::Bool(_), ..) => found.push(ReplayFinding::Difference(versus(old))),
            _ => found.push(ReplayFinding::Note(versus(old))),
        }
    }
}
