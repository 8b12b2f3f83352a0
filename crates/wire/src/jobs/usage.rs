//! The CPU time and memory that a command has used.
//!
//! A worker adds them to the command's result, as its last member. So they are stored, copied and relayed with it, also
//! by older masters. The master of the job takes them out of the result, and shows them in the job's record.

use std::time::Duration;

use serde_json::Value;

use crate::{Attempt, Json, Progress};

/// The name of the member. It is sorted after all others, which are in capitals.
const MEMBER: &str = "mutirao.usage";

/// What the processes of a command have used together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Usage {
    /// The time on all cores, in the program and in the system.
    pub cpu: Duration,
    /// The most memory at one time, in bytes.
    pub peak_memory: u64,
}

impl Usage {
    /// Adds this to the result of a command, which is an object.
    pub fn add_to(self, result: &mut Value) {
        let cpu_ms = u64::try_from(self.cpu.as_millis()).unwrap_or(u64::MAX);
        result[MEMBER] = [cpu_ms, self.peak_memory].into();
    }

    /// The usage in a result, if it has one.
    pub fn of(result: &Json) -> Option<Usage> {
        split(result).map(|(_, usage)| usage)
    }

    /// The result as clients see it.
    #[inline]
    pub fn removed_from(result: &Json) -> Json {
        split(result).map_or_else(|| result.clone(), |(others, _)| Json::trusted(format!("{others}}}")))
    }
}

/// The report begins like the measurement of a guest, so earlier releases do not mistake it for output.
const BUSY_CORES: &str = r#"{"MEASURED":true,"CORES":"#;

/// The message in which a worker says that a command could keep `cores` busy, which is far more than its slots.
pub fn busy_cores_report(attempt: Attempt, cores: u32) -> Progress {
    Progress { attempt, result: Json::trusted(format!("{BUSY_CORES}{cores}}}")) }
}

/// The number of cores in a [`busy_cores_report`]. `None` for any other message.
pub fn busy_cores(progress: &Progress) -> Option<u32> {
    progress.result.as_str().strip_prefix(BUSY_CORES)?.strip_suffix('}')?.parse().ok()
}

/// The text of a result up to its usage, and that usage.
#[inline]
fn split(result: &Json) -> Option<(&str, Usage)> {
    let (before, numbers) = result.as_str().strip_suffix("]}")?.rsplit_once('[')?;
    let others = before.strip_suffix("\":")?.strip_suffix(MEMBER)?.strip_suffix(",\"")?;
    let (cpu_ms, peak_memory) = numbers.split_once(',')?;
    let cpu = Duration::from_millis(cpu_ms.parse().ok()?);
    Some((others, Usage { cpu, peak_memory: peak_memory.parse().ok()? }))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_usage_is_taken_out_of_a_result_again() {
        let usage = Usage { cpu: Duration::from_millis(1500), peak_memory: 5 << 30 };
        let plain = json!({"EXIT": 0, "STDOUT": "[1,2]}"});
        let mut result = plain.clone();
        usage.add_to(&mut result);
        result["FILES_LEFT_BEHIND"] = "a link".into();
        let result = Json::of(&result);
        assert_eq!(Usage::of(&result), Some(usage));
        assert_eq!(
            Usage::removed_from(&result).as_str(),
            r#"{"EXIT":0,"FILES_LEFT_BEHIND":"a link","STDOUT":"[1,2]}"}"#
        );
    }

    #[test]
    fn other_results_stay_as_they_are() {
        for text in
            [r#"{"a":1,"usage":[1,2]}"#, r#"{"a":{"b":1,"mutirao.usage":[1,2]}}"#, r#"{"a,\"mutirao.usage":[1,2]}"#]
        {
            let result = Json::new(text).unwrap();
            assert_eq!((Usage::of(&result), Usage::removed_from(&result)), (None, result.clone()));
        }
    }
}
