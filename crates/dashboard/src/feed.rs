//! Turns successive cluster states into server-sent events that all dashboard viewers share: `snapshot` has a whole
//! state, and `patch` a JSON merge patch (RFC 7386) to the state before it.

use serde_json::{Map, Value};

use super::ClusterState;

/// The last state that was sent to the viewers.
#[derive(Default)]
pub struct StateFeed {
    state: Value,
    /// `state` serialised as JSON, computed on first use.
    text: Option<String>,
}

impl StateFeed {
    /// Takes the next state, and returns the patch event that updates the viewers to it.
    pub fn advance(&mut self, state: &ClusterState) -> String {
        let mut next = serde_json::to_value(state).expect("the keys of a state are texts and numbers");
        prune(&mut next);
        let patch = difference(&self.state, &next);
        self.state = next;
        self.text = None;
        format!("event: patch\ndata: {patch}\n\n")
    }

    /// The current state as JSON.
    pub fn json(&mut self) -> &str {
        self.text.get_or_insert_with(|| self.state.to_string())
    }

    /// The first event for a new viewer.
    pub fn snapshot(&mut self) -> String {
        format!("event: snapshot\ndata: {}\n\n", self.json())
    }
}

/// Removes empty strings and nulls. In a merge patch, `null` means "delete".
fn prune(value: &mut Value) {
    if let Value::Object(fields) = value {
        fields.retain(|_, value| !value.is_null() && value.as_str() != Some(""));
        fields.values_mut().for_each(prune);
    }
}

fn difference(old: &Value, new: &Value) -> Value {
    let (Value::Object(old), Value::Object(new)) = (old, new) else { return new.clone() };
    let gone = old.keys().filter(|key| !new.contains_key(*key)).map(|key| (key.clone(), Value::Null));
    let changed = new.iter().filter_map(|(key, value)| {
        let before = old.get(key).unwrap_or(&Value::Null);
        (before != value).then(|| (key.clone(), difference(before, value)))
    });
    Value::Object(gone.chain(changed).collect::<Map<_, _>>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::WorkerOverview;

    #[test]
    fn a_patch_has_only_what_changed_and_deletes_with_null() {
        let worker =
            |status: &str| WorkerOverview { name: "a\nb".into(), status: status.into(), ..WorkerOverview::default() };
        let mut feed = StateFeed::default();
        let workers = [("1".into(), worker("AWAY")), ("2".into(), worker("")), ("3".into(), worker(""))].into();
        let mut state = ClusterState { workers, ..ClusterState::default() };
        feed.advance(&state);
        assert_eq!(feed.snapshot().lines().count(), 3, "no text can end the event");
        state.workers = [("1".into(), worker("")), ("2".into(), worker(""))].into();
        assert_eq!(feed.advance(&state), "event: patch\ndata: {\"workers\":{\"1\":{\"status\":null},\"3\":null}}\n\n");
        assert_eq!(serde_json::from_str::<ClusterState>(feed.json()).unwrap(), state);
    }
}
