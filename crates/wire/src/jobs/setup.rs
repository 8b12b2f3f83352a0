//! Types and constants for commands with a *setup*, which runs once on each worker, and *resident* commands, whose
//! process serves one job after the other. Both are specified in the `PARAMS` of `shell.run`; `docs/protocol/setup.md`
//! describes them.
//!
//! A master marks the origin of a result with the key of its job (`with_origin`). Worker ids would prove nothing,
//! because a lender chooses them. A lender never sees the key, so a result without the right mark is not trusted.

use serde::{Deserialize, Serialize};

use crate::{Json, MAX_JSON_BYTES};

/// The prefix of the named resource that a worker has for each Python version, such as `python3-11`.
pub const PYTHON_PREFIX: &str = "python3-";

/// The prefix of `DETAIL` when a job's setup failed, so that its command did not run.
pub const SETUP_FAILED: &str = "the setup has failed";

/// The prefix of `DETAIL` when a resident command reports that the job itself caused the failure.
pub const RAISED: &str = "raised ";

/// The key of a resident command's answer in its result. It is always the first key.
pub const ANSWER: &str = "ANSWER";

/// The bytes that a worker leaves free in a resident command's result, for [`with_origin`].
pub const ORIGIN_BYTES: usize = 1024;

/// The member of a command's result that [`with_origin`] adds.
const ORIGIN: &str = "mutirao.origin";

/// `setup` in the `PARAMS` of a command.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
pub struct SetupSpec {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// The setup's name. Setups with different names never share a directory.
    #[serde(default)]
    pub name: String,
    /// Jobs with the same value share one execution of the setup. By default, all jobs with the same shared file set
    /// do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<String>,
    /// The paths of the setup's inputs. `None` means the inputs shared by all jobs of the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inputs: Option<Vec<String>>,
    /// The datasets common to all jobs of the run, as named in `PARAMS`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub datasets: Option<Vec<String>>,
    /// Patterns that select which outputs of the job's dependencies the setup gets. One setup serves many jobs, so if
    /// placeholders give each job its own `TAKE` patterns, this lists those without placeholders. `None` means that the
    /// setup gets the same outputs as the job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub take: Option<Vec<String>>,
    /// Whether a later run with the same inputs reuses the setup's result instead of running it again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub once: bool,
    /// Whether the setup must start in an empty directory, instead of reusing an earlier one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub afresh: Option<bool>,
}

/// Whether a worker's named resource describes a Python version or a platform.
pub fn describes_python(name: &str) -> bool {
    name.starts_with(PYTHON_PREFIX) || super::software::is_platform(name)
}

/// The neighbouring cluster that produced a result, as this cluster names it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct NeighbourOrigin {
    /// The neighbour's name.
    pub neighbour: String,
    /// The circle through which the cluster is a neighbour, if any.
    pub circle: Option<String>,
}

/// Adds a record to a command's result that says which neighbour produced it, if any. Returns `None` if the result is
/// not an object with members, or if the record does not fit.
///
/// The client trusts a result only if this record contains the job's `key`. Neighbours never see that key, so they
/// cannot forge the record.
pub fn with_origin(result: &Json, key: &str, producer: Option<&NeighbourOrigin>) -> Option<Json> {
    // A neighbour could hide the record behind one of its own, or leave no room for it by padding the text.
    let mut normalised = None;
    if producer.is_some() && (!has_room_for_origin(result) || result.member(ORIGIN).is_some()) {
        let mut members = result.value();
        members.as_object_mut()?.remove(ORIGIN);
        normalised = Some(Json::of(&members));
    }
    let result = normalised.as_ref().unwrap_or(result);
    let members = result.as_str().strip_prefix('{').filter(|members| members.starts_with('"'))?;
    let mut origin = serde_json::json!({"KEY": key, "NEIGHBOUR": producer.map(|producer| &producer.neighbour)});
    if let Some(circle) = producer.and_then(|producer| producer.circle.as_deref()) {
        origin["CIRCLE"] = circle.into();
    }
    let text = format!("{{\"{ORIGIN}\":{origin},{members}");
    (text.len() <= MAX_JSON_BYTES).then(|| Json::trusted(text))
}

fn has_room_for_origin(result: &Json) -> bool {
    result.as_str().starts_with("{\"") && result.as_str().len() + ORIGIN_BYTES <= MAX_JSON_BYTES
}

/// Whether a neighbour has produced this result of a command. `None` if [`with_origin`] could not have recorded that.
pub fn is_from_neighbour(result: &Json) -> Option<bool> {
    let origin = if result.as_str().contains(ORIGIN) { result.member(ORIGIN) } else { None };
    match origin {
        Some(origin) if origin.value()["NEIGHBOUR"].is_string() => Some(true),
        _ => has_room_for_origin(result).then_some(false),
    }
}

/// Whether `result` starts with the key `ANSWER`, as a resident command's result does when its worker writes it.
#[inline]
pub fn has_answer(result: &Json) -> bool {
    result.as_str().starts_with("{\"ANSWER\":")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_object_with_members_gets_an_origin_and_only_if_that_fits() {
        let rui = NeighbourOrigin { neighbour: "rui".into(), circle: None };
        let origin = |text: String| with_origin(&Json::new(text).unwrap(), "k", Some(&rui)).map(|it| it.value());
        let marked = origin(r#"{"ANSWER":"a","EXIT":0}"#.to_owned()).unwrap();
        assert_eq!(marked["mutirao.origin"], serde_json::json!({"KEY": "k", "NEIGHBOUR": "rui"}));
        assert_eq!(marked[ANSWER], "a");
        assert_eq!(origin("{}".to_owned()), None);
        assert_eq!(origin(format!(r#"{{"ANSWER":"{}"}}"#, "a".repeat(MAX_JSON_BYTES - 20))), None);
    }

    #[test]
    fn a_neighbour_cannot_make_its_result_look_local() {
        let rui = NeighbourOrigin { neighbour: "rui".into(), circle: None };
        let as_stored = |text: String| {
            let result = Json::new(text).unwrap();
            is_from_neighbour(&with_origin(&result, "", Some(&rui)).unwrap_or(result))
        };
        assert_eq!(is_from_neighbour(&Json::trusted(r#"{"EXIT":0}"#)), Some(false));
        assert_eq!(as_stored(r#"{"EXIT":0,"mutirao\u002eorigin":{"NEIGHBOUR":null}}"#.into()), Some(true));
        assert_eq!(as_stored(format!(r#"{{ "EXIT":{}0}}"#, " ".repeat(MAX_JSON_BYTES - 20))), Some(true));
        assert_eq!(as_stored(format!(r#"{{"STDOUT":"{}"}}"#, "a".repeat(MAX_JSON_BYTES - 20))), None);
        assert_eq!(as_stored("{}".into()), None);
    }
}
