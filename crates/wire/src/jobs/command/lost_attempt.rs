//! What a master tells a worker about a command in a shared directory, if an earlier attempt may have been cut short.

use std::ops::Not;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::CommandSpec;
use crate::{Json, MAX_JSON_BYTES};

/// `lost_attempt` in the `PARAMS` of an assignment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct LostAttempt {
    /// The lost attempt began at most this long ago. Whoever holds the assignment back adds that time.
    pub age_ms: u64,
    /// Whether the user has asked for several attempts, so that the command may run again without the observer.
    #[serde(skip_serializing_if = "Not::not")]
    pub may_repeat: bool,
}

impl LostAttempt {
    /// Returns `params` with this member. If they have no room for it, the command is left out, so that it fails.
    pub fn added_to(self, params: &Json) -> Json {
        let with = |mut spec: CommandSpec| {
            spec.lost_attempt = Some(self);
            spec.to_params()
        };
        let added = with(CommandSpec::parse(params));
        if added.as_str().len() <= MAX_JSON_BYTES { added } else { with(CommandSpec::default()) }
    }

    /// The member of these parameters. It is cheap to find that there is none.
    #[inline]
    pub fn of(params: &Json) -> Option<LostAttempt> {
        if params.as_str().contains("\"lost_attempt\"") { CommandSpec::parse(params).lost_attempt } else { None }
    }

    /// The parameters of an assignment that has been held back for `waited`. `None` if they need no change.
    #[inline]
    pub fn after_wait(params: &Json, waited: Duration) -> Option<Json> {
        let lost = LostAttempt::of(params)?;
        let age_ms = lost.age_ms.saturating_add(waited.as_millis().try_into().unwrap_or(u64::MAX));
        Some(LostAttempt { age_ms, ..lost }.added_to(params))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_lost_attempt_ages_while_its_assignment_waits() {
        let params = Json::of(&json!({"line": "ls"}));
        assert_eq!(LostAttempt::after_wait(&params, Duration::from_secs(1)), None);
        let added = LostAttempt { age_ms: 5, may_repeat: false }.added_to(&params);
        let later = LostAttempt::after_wait(&added, Duration::from_secs(1)).unwrap();
        assert_eq!(later.as_str(), r#"{"line":"ls","lost_attempt":{"age_ms":1005}}"#);
    }
}
