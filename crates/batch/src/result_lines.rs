//! The lines of JSON in which `mutirao submit --file --wait` reports each job of its file.

use mutirao_client::engine::results::CollectedJob;
use mutirao_wire::{JobId, Json};
use serde::{Deserialize, Serialize};

use crate::job_file::JobPosition;

/// Identifies an accepted job within its file.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct FileJobInfo {
    /// Position in the file.
    pub place: JobPosition,
    /// `KEY` of the job, if the file has one.
    pub key: Option<String>,
}

/// The output lines for jobs of a file.
pub fn rows(jobs: &[CollectedJob<'_, FileJobInfo>]) -> Vec<u8> {
    jobs.iter()
        .flat_map(|job| {
            row(job.info.place, Some(job.id), job.info.key.as_deref(), job.status.as_str(), job.result, job.reason)
        })
        .collect()
}

/// The output line for a job: a JSON object with the unchanged `RESULT`.
pub fn row(
    position: JobPosition,
    job_id: Option<&JobId>,
    key: Option<&str>,
    status: &str,
    result: Option<&Json>,
    reason: Option<&str>,
) -> Vec<u8> {
    let text = |text: &str| serde_json::Value::from(text).to_string();
    let mut row = format!("{{\"LINE\":{}", position.line);
    if position.nth > 1 {
        row += &format!(",\"NTH\":{}", position.nth);
    }
    let fields = [("KEY", key), ("JOB_ID", job_id.map(JobId::as_str)), ("STATUS", Some(status)), ("REASON", reason)];
    for (name, value) in fields {
        if let Some(value) = value {
            row += &format!(",\"{name}\":{}", text(value));
        }
    }
    if let Some(result) = result {
        row += &format!(",\"RESULT\":{}", result.as_str());
    }
    (row + "}\n").into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(line: usize, nth: usize) -> JobPosition {
        JobPosition { line, nth }
    }

    #[test]
    fn a_row_has_the_result_byte_for_byte() {
        let id = JobId::new("a-1-2").unwrap();
        let result = Json::new(r#"{"z":1.50, "a":[ ]}"#).unwrap();
        let shown = |row: Vec<u8>| String::from_utf8(row).unwrap();
        assert_eq!(
            shown(row(position(12, 1), Some(&id), Some("k\"1"), "OK", Some(&result), None)),
            "{\"LINE\":12,\"KEY\":\"k\\\"1\",\"JOB_ID\":\"a-1-2\",\"STATUS\":\"OK\",\"RESULT\":{\"z\":1.50, \"a\":[ ]}}\n"
        );
        assert_eq!(
            shown(row(position(3, 2), None, None, "REFUSED", None, Some("no"))),
            "{\"LINE\":3,\"NTH\":2,\"STATUS\":\"REFUSED\",\"REASON\":\"no\"}\n"
        );
    }
}
