//! Commands with a *setup*, which runs once on each worker, and *resident* commands, whose process serves one job after
//! the other. Both are members of the `PARAMS` of `shell.run`; `docs/protocol/setup.md` describes them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Json, MAX_JSON_BYTES, Needs};

/// The name that a job with a setup needs. It keeps the job from workers that would ignore the setup.
pub const NEED: &str = "mutirao-setup";

/// The same for a setup with [`Setup::once`].
pub const NEED_ONCE: &str = "mutirao-setup-once";

/// The same for a resident command with [`crate::command::Resident::has_outputs`].
pub const NEED_OUTPUTS: &str = "mutirao-resident-outputs";

/// How much time a job may spend on its setup before its own time limit, `of_job`, begins to run.
pub fn time_limit(of_job: Duration) -> Duration {
    of_job.max(Duration::from_secs(3600))
}

/// A worker has a name with this beginning for each version of Python, such as `python3-11`.
pub const PYTHON: &str = "python3-";

/// Begins the list of the Pythons of workers, in the reason why a job waits. The list ends with `)`.
pub const PYTHONS_FOUND: &str = " (the workers have: ";

/// The start of `DETAIL` when the setup of a job has failed. The command of the job has not run.
pub const SETUP_FAILED: &str = "the setup has failed";

/// How the `DETAIL` begins if a resident command says that the job itself has caused its failure.
pub const RAISED: &str = "raised ";

/// The member of a result that holds the answer of a resident command. It is the first one.
pub const ANSWER: &str = "ANSWER";

/// The bytes that a worker leaves free in such a result, for [`with_origin`].
pub const ORIGIN_BYTES: usize = 1024;

/// `setup` in the `PARAMS` of a command.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
pub struct Setup {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// Setups with different names never share a directory.
    #[serde(default)]
    pub name: String,
    /// Jobs with the same value share one execution of the setup. By default, that is all jobs with the same shared set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<String>,
    /// The inputs that it gets, by their paths. `None`: those that the jobs of its run share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inputs: Option<Vec<String>>,
    /// The datasets that all jobs of its run have, as `PARAMS` names them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub datasets: Option<Vec<String>>,
    /// If `TAKE` differs among the jobs of the run: the patterns that all have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub take: Option<Vec<String>>,
    /// Whether a later run with the same inputs uses what it has made, without running it again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub once: bool,
    /// Whether this run begins with an empty directory in any case.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub afresh: Option<bool>,
}

/// Whether a name of a worker says which Python it has, or for which platform.
pub fn describes_python(name: &str) -> bool {
    name.starts_with(PYTHON) || super::software::is_platform(name)
}

/// Whether a job needs some Python.
pub fn needs_python(needs: &Needs) -> bool {
    needs.named().iter().any(|(name, _)| name.as_str().starts_with(PYTHON))
}

/// The neighbour that has made a result, in the names that this cluster has given.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Origin {
    /// Its name.
    pub neighbour: String,
    /// The circle through which it is a neighbour.
    pub circle: Option<String>,
}

/// Says in the result of a resident command which neighbour has made it, if any. `None` for other results.
///
/// The client trusts a result only if this has the `key` of its job. No neighbour ever sees that key, so none can forge
/// the member, not even through a master that is too old to write it.
pub fn with_origin(result: &Json, key: &str, maker: Option<&Origin>) -> Option<Json> {
    let members = result.as_str().strip_prefix('{').filter(|_| has_answer(result))?;
    let mut origin = serde_json::json!({"KEY": key, "NEIGHBOUR": maker.map(|maker| &maker.neighbour)});
    if let Some(circle) = maker.and_then(|maker| maker.circle.as_deref()) {
        origin["CIRCLE"] = circle.into();
    }
    let text = format!("{{\"mutirao.origin\":{origin},{members}");
    (text.len() <= MAX_JSON_BYTES).then(|| Json::trusted(text))
}

/// Whether this is the result of a resident command, as its worker has written it.
#[inline]
pub fn has_answer(result: &Json) -> bool {
    result.as_str().starts_with("{\"ANSWER\":")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_answer_gets_an_origin_and_only_if_that_fits() {
        let rui = Origin { neighbour: "rui".into(), circle: None };
        let origin = |text: String| with_origin(&Json::new(text).unwrap(), "k", Some(&rui)).map(|it| it.value());
        let marked = origin(r#"{"ANSWER":"a","EXIT":0}"#.to_owned()).unwrap();
        assert_eq!(marked["mutirao.origin"], serde_json::json!({"KEY": "k", "NEIGHBOUR": "rui"}));
        assert_eq!(marked[ANSWER], "a");
        assert_eq!(origin(r#"{"EXIT":0}"#.to_owned()), None);
        assert_eq!(origin(format!(r#"{{"ANSWER":"{}"}}"#, "a".repeat(MAX_JSON_BYTES - 20))), None);
    }
}
