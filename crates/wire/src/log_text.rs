//! Recognises and shortens the lines of a node's log, for programs that display them and have nothing but the text.
//!
//! Nothing here may decide what happens to a job, or who may see what.

/// The prefix of a log line that records a loan message between masters.
pub const LOAN_MESSAGE: &str = "loan message ";

/// Appends a master's worker counts to the sentence of a loan event.
pub fn with_counts(sentence: &str, local: u64, lent: u64, borrowed: u64) -> String {
    format!("{sentence}; {local} own workers here, {lent} lent, {borrowed} borrowed")
}

/// Undoes [`with_counts`], because the counts soon become stale.
pub fn without_counts(line: &str) -> &str {
    let Some((sentence, counts)) = line.rsplit_once("; ") else { return line };
    match Vec::from_iter(counts.split(' ').filter_map(|word| word.parse().ok()))[..] {
        [local, lent, borrowed] if with_counts(sentence, local, lent, borrowed) == line => sentence,
        _ => line,
    }
}

/// Extracts the worker from the log line of a successful job.
pub fn worker_of_success(line: &str) -> Option<&str> {
    let mut words = line.strip_prefix("JOB_ENDED: job ")?.splitn(3, ' ');
    Some(words.nth(2)?.strip_prefix("is OK by worker ")?.split_once(',')?.0)
}

/// The text before the first `end`, or all of `text` if there is none.
pub fn before<'t>(text: &'t str, end: &str) -> &'t str {
    text.split_once(end).map_or(text, |(head, _)| head)
}
