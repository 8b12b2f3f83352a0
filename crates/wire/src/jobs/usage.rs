//! The CPU time and memory that a command has used, and how they are encoded in its JSON result.
//!
//! A worker adds the usage to the command's result as its last member, so that it is stored, replicated and relayed
//! with the result. The job's master removes it from the result and shows it in the job's record.

use std::time::Duration;

use serde_json::Value;

use crate::{Attempt, AttemptProgress, Json};

/// The key of the usage in a result. It sorts after all other keys, which are in upper case.
const USAGE_KEY: &str = "mutirao.usage";

/// The total resource usage of a command's processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResourceUsage {
    /// User plus system CPU time, on all cores.
    pub cpu: Duration,
    /// The peak memory, in bytes.
    pub peak_memory: u64,
}

impl ResourceUsage {
    /// Adds the usage to a command's result object.
    pub fn add_to(self, result: &mut Value) {
        let cpu_ms = u64::try_from(self.cpu.as_millis()).unwrap_or(u64::MAX);
        result[USAGE_KEY] = [cpu_ms, self.peak_memory].into();
    }

    /// The usage in a result, if it has one.
    pub fn from_result(result: &Json) -> Option<ResourceUsage> {
        split(result).map(|(_, usage)| usage)
    }

    /// Returns `result` without its usage member, as clients see it.
    #[inline]
    pub fn strip_from(result: &Json) -> Json {
        split(result).map_or_else(|| result.clone(), |(others, _)| Json::trusted(format!("{others}}}")))
    }
}

/// The prefix of a `PROGRESS` result that says how many cores a command could keep busy. Like the usage reports of
/// guests, it begins with `MEASURED`, so it is not mistaken for job output.
const BUSY_CORES_PREFIX: &str = r#"{"MEASURED":true,"CORES":"#;

/// Builds the message with which a worker reports that a command could keep `cores` cores busy, far more than its
/// slots.
pub fn busy_cores_report(attempt: Attempt, cores: u32) -> AttemptProgress {
    AttemptProgress { attempt, result: Json::trusted(format!("{BUSY_CORES_PREFIX}{cores}}}")) }
}

/// The number of cores in a [`busy_cores_report`]. `None` for any other message.
pub fn busy_cores(progress: &AttemptProgress) -> Option<u32> {
    progress.result.as_str().strip_prefix(BUSY_CORES_PREFIX)?.strip_suffix('}')?.parse().ok()
}

/// Splits a result into the text before its usage member, and the parsed usage.
#[inline]
fn split(result: &Json) -> Option<(&str, ResourceUsage)> {
    let (before, numbers) = result.as_str().strip_suffix("]}")?.rsplit_once('[')?;
    let others = before.strip_suffix("\":")?.strip_suffix(USAGE_KEY)?.strip_suffix(",\"")?;
    let (cpu_ms, peak_memory) = numbers.split_once(',')?;
    let cpu = Duration::from_millis(cpu_ms.parse().ok()?);
    Some((others, ResourceUsage { cpu, peak_memory: peak_memory.parse().ok()? }))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_usage_is_taken_out_of_a_result_again() {
        let usage = ResourceUsage { cpu: Duration::from_millis(1500), peak_memory: 5 << 30 };
        let plain = json!({"EXIT": 0, "STDOUT": "[1,2]}"});
        let mut result = plain.clone();
        usage.add_to(&mut result);
        result["FILES_LEFT_BEHIND"] = "a link".into();
        let result = Json::of(&result);
        assert_eq!(ResourceUsage::from_result(&result), Some(usage));
        assert_eq!(
            ResourceUsage::strip_from(&result).as_str(),
            r#"{"EXIT":0,"FILES_LEFT_BEHIND":"a link","STDOUT":"[1,2]}"}"#
        );
    }

    #[test]
    fn other_results_stay_as_they_are() {
        for text in
            [r#"{"a":1,"usage":[1,2]}"#, r#"{"a":{"b":1,"mutirao.usage":[1,2]}}"#, r#"{"a,\"mutirao.usage":[1,2]}"#]
        {
            let result = Json::new(text).unwrap();
            assert_eq!(
                (ResourceUsage::from_result(&result), ResourceUsage::strip_from(&result)),
                (None, result.clone())
            );
        }
    }
}
