//! The words that people read and type for a job's status. JSON, CSV and piped output use the protocol's codes.

use crate::JobStatus;

/// The word for a status.
pub const fn word(status: JobStatus) -> &'static str {
    match status {
        JobStatus::Delayed | JobStatus::Queued => "waiting",
        JobStatus::Running => "running",
        JobStatus::Ok => "succeeded",
        JobStatus::Nok | JobStatus::Buried => "failed",
        JobStatus::Cancelled => "cancelled",
    }
}

/// What follows "the job" in a sentence, such as `is waiting` or `failed`.
pub fn phrase(status: JobStatus) -> String {
    match status {
        JobStatus::Cancelled => format!("was {}", word(status)),
        _ if status.is_ended() => word(status).to_owned(),
        _ => format!("is {}", word(status)),
    }
}

/// Translates a status code for a terminal. Any other text, such as the kind of an event, is unchanged.
pub fn label(code: &str, is_terminal: bool) -> &str {
    JobStatus::parse(code).filter(|_| is_terminal).map_or(code, |status| word(status))
}

/// The statuses that a word or code selects in a filter, or none if it is unknown. `failed` includes cancelled jobs,
/// because the summary of a run counts them as failed.
pub fn selected_by(name: &str) -> Vec<JobStatus> {
    let name = name.trim().to_ascii_lowercase();
    let is_selected = |status: &JobStatus| match (name.as_str(), *status) {
        ("done", JobStatus::Ok) | ("failed" | "canceled", JobStatus::Cancelled) => true,
        _ => name == word(*status) || name.eq_ignore_ascii_case(status.as_str()),
    };
    JobStatus::ALL.into_iter().filter(is_selected).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_selects_only_itself_and_a_word_selects_all_that_it_labels() {
        for status in JobStatus::ALL {
            assert_eq!(selected_by(status.as_str()), [status]);
            assert!(selected_by(label(status.as_str(), true)).contains(&status));
            assert_eq!(label(status.as_str(), false), status.as_str());
            assert_eq!(selected_by("Failed").contains(&status), status.is_ended() && status != JobStatus::Ok);
        }
        assert_eq!(selected_by("done"), [JobStatus::Ok]);
        assert!(selected_by("").is_empty());
    }
}
