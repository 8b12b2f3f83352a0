//! Identifies the jobs that must not be given to masters of earlier releases.
//!
//! A master ignores unknown fields, so it would run such a job without the requested options. Each master therefore
//! announces its capabilities as flags in its answer to `HELLO`.

use std::time::Duration;

use crate::declaration::schema::{FieldSchema, Schema, field};
use crate::option_table::JOB_OPTIONS;
use crate::{Body, JobOptions, MAX_WAIT, NEWER_JOBS};

/// Something that a job can require of its master, and that version 0.1 lacks.
///
/// A master that has a capability also has all the earlier ones, so the greatest one stands for a whole set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Capability {
    Dependencies,
    InputTrees,
    LongTimeLimits,
    Resources,
    Checkpoints,
    BatchRecords,
    Preemption,
    BatchControl,
}

/// The flags in the answer to `HELLO`, each with its description for `/openapi.json`.
pub(crate) const HELLO_FLAGS: &[FieldSchema] = &[
    Capability::Resources.announced("The node obeys the options of a job that version 0.1 ignores."),
    Capability::Checkpoints.announced("The node obeys `CHECKPOINT` and `STOP_WITHIN_MS`."),
    Capability::BatchRecords.announced("The node knows BATCH, `IDENTITY` and `AFTER_ANY`."),
    Capability::Preemption.announced("The node knows REQUEUE, `PREEMPTIBLE` and `GPU_MEMORY`."),
    Capability::BatchControl.announced("The node knows the action `SET` of BATCH."),
];

impl Capability {
    /// The capability's flag in the answer to `HELLO`, and what an error message says that an older master lacks.
    pub const fn flag_and_options(self) -> (&'static str, &'static str) {
        match self {
            Capability::Dependencies => (NEWER_JOBS, "--after"),
            Capability::InputTrees => (NEWER_JOBS, "a directory or an executable file as input"),
            Capability::LongTimeLimits => (NEWER_JOBS, "a time limit above 24 h"),
            Capability::Resources => (NEWER_JOBS, "a request for slots, memory or other resources"),
            Capability::Checkpoints => ("CHECKPOINTS", "--checkpoint or --stop-within"),
            Capability::BatchRecords => ("BATCH_RECORDS", "--update or --after-any"),
            Capability::Preemption => ("PREEMPTION", "--gpu-memory or --preemptible"),
            Capability::BatchControl => ("BATCH_CONTROL", "a stored limit on running jobs (-j)"),
        }
    }

    const fn announced(self, description: &'static str) -> FieldSchema {
        field(self.flag_and_options().0, Schema::OPTIONAL_FLAG, description)
    }

    /// The flags that a master of this release announces.
    pub fn flags() -> impl Iterator<Item = &'static str> {
        HELLO_FLAGS.iter().map(|flag| flag.key)
    }

    /// Whether a master has this capability. `dialects` is [`HelloAnswer::dialects`](crate::HelloAnswer::dialects).
    pub fn is_in(self, dialects: &[String]) -> bool {
        dialects.iter().any(|word| word == self.flag_and_options().0)
    }

    /// The greatest capability that a job with this time limit and these options requires, if any.
    pub fn required_by(timeout: Option<Duration>, options: Option<&JobOptions>) -> Option<Capability> {
        let for_limit = (timeout > Some(MAX_WAIT)).then_some(Capability::LongTimeLimits);
        let Some(options) = options else { return for_limit };
        let rules = JOB_OPTIONS.iter().filter_map(|option| option.capability);
        let for_options = rules.filter(|(_, applies)| applies(options)).map(|(capability, _)| capability).max();
        for_options.max(for_limit).max(options.tree.then_some(Capability::InputTrees))
    }
}

impl Body {
    /// The greatest capability that a `SUBMIT` requires. `None` for other messages.
    #[doc(hidden)]
    pub fn required_capability(&self) -> Option<Capability> {
        match self {
            Body::Submit(submit) => Capability::required_by(submit.timeout, None),
            Body::SubmitWith(with) => Capability::required_by(with.submit.timeout, Some(&with.options)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn required(fields: &str) -> Option<Capability> {
        let line = format!(r#"{{"TASK":"SUBMIT","SERVICE":"a",{fields}}}"#);
        crate::decode(line.as_bytes()).unwrap().body.required_capability()
    }

    #[test]
    fn a_job_requires_the_greatest_capability_of_its_options() {
        assert_eq!(required(r#""TIMEOUT_MS":86400000,"SLOTS":1,"BATCH":"b","LOCAL":true,"PREEMPTIBLE":false"#), None);
        let mut all = Vec::new();
        for (field, capability) in [
            (r#""AFTER":"a""#, Capability::Dependencies),
            (r#""TREE":true"#, Capability::InputTrees),
            (r#""TIMEOUT_MS":86400001"#, Capability::LongTimeLimits),
            (r#""SLOTS":2"#, Capability::Resources),
            (r#""MEMORY":2"#, Capability::Resources),
            (r#""NEEDS":["gpu"]"#, Capability::Resources),
            (r#""CHECKPOINT":"a""#, Capability::Checkpoints),
            (r#""STOP_WITHIN_MS":100"#, Capability::Checkpoints),
            (r#""AFTER_ANY":"b""#, Capability::BatchRecords),
            (r#""GPU_MEMORY":2"#, Capability::Preemption),
            (r#""PREEMPTIBLE":true"#, Capability::Preemption),
        ] {
            all.push(field);
            assert_eq!((required(field), required(&all.join(","))), (Some(capability), Some(capability)), "{field}");
        }
    }

    #[test]
    fn this_release_announces_every_capability_that_an_option_requires() {
        let announced = Vec::from_iter(Capability::flags().map(str::to_owned));
        for (capability, _) in JOB_OPTIONS.iter().filter_map(|option| option.capability) {
            assert!(capability.is_in(&announced), "{capability:?} needs a row in HELLO_FLAGS");
        }
    }
}
