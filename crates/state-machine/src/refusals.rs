//! The texts with which a worker refuses a job, and the summary of a failure. They are for people; code decides by the
//! `Cause` that accompanies them.

use mutirao_wire::slots::denial_in;
use mutirao_wire::{Json, abridge};

/// `DRAINING`, `MOVING` and `NO_GUESTS` are the complete messages of a worker that is not accepting new jobs.
pub const DRAINING: &str = "the worker is draining";
pub const MOVING: &str = "the worker is about to go to another master";
pub const NO_GUESTS: &str = "the owner of the worker does not lend it now";

/// `SLOTS_BUSY`, `NO_ROOM` and `UNACKNOWLEDGED` are the endings of the messages of a worker that has no capacity
/// for a job. A count may precede them, as in "all 4 slots are busy".
pub const SLOTS_BUSY: &str = " slots are busy";
pub const NO_ROOM: &str = "the worker has no room for what the job needs";
pub const UNACKNOWLEDGED: &str = " results are not acknowledged; expected ACK of some first";

/// The prefix of a job's failure message when its worker's disk is full.
pub const DISK_IS_FULL: &str = "the worker has no room for the inputs";

/// The number of trailing lines of standard error that are searched for an error message.
const SEARCHED_LINES: usize = 20;

/// Summarises a failure in one short line: its `DETAIL`, followed by an excerpt from the end of standard error, and
/// by what the sandbox has denied.
///
/// R, Node.js, Java and make keep printing after the actual error. The excerpt therefore starts at the last line that
/// mentions an error and is not indented like a stack frame, or else at the last line.
pub fn last_error(detail: &str, result: Option<&Json>) -> String {
    let printed = result.and_then(|result| result.member("STDERR")).map(|text| text.value()).unwrap_or_default();
    let denial = result.and_then(denial_in);
    let is_shown = |line: &&str| !line.trim().is_empty() && denial.as_ref().is_none_or(|denial| !line.contains(denial));
    let lines = printed.as_str().unwrap_or_default().lines().rev().filter(is_shown);
    let reversed = Vec::from_iter(lines.take(SEARCHED_LINES));
    let mentions_error = |line: &&str| {
        let line = line.to_lowercase();
        // `erro` is Portuguese, and is also a prefix of the English "error".
        !line.starts_with([' ', '\t'])
            && !line.starts_with("make")
            && ["erro", "erreur", "fehler", "exception"].iter().any(|word| line.contains(*word))
    };
    let count = reversed.iter().position(mentions_error).map_or(1, |at| at + 1);
    let end = Vec::from_iter(reversed.iter().take(count).rev().take(3).map(|line| line.trim())).join(" | ");
    let error = abridge(&if end.is_empty() { detail.to_owned() } else { format!("{detail}: {end}") }, 300);
    match denial {
        Some(denial) if !detail.contains(&denial) => format!("{error}; {}", abridge(&denial, 300)),
        _ => error,
    }
}

/// Whether an excerpt from [`last_error`] names a GPU or one of its libraries, as in `CUDA error: out of memory`.
pub fn mentions_gpu(error: &str) -> bool {
    const PREFIXES: [&str; 7] = ["cuda", "cudnn", "cublas", "nccl", "rocm", "hiperror", "resource_exhausted"];
    let line = error.to_lowercase();
    let mut words = line.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
    words.any(|word| ["gpu", "gpus", "hip"].contains(&word) || PREFIXES.iter().any(|prefix| word.starts_with(*prefix)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closing_line_does_not_hide_the_cause() {
        let shown = |printed: &str| last_error("1", Some(&Json::of(&serde_json::json!({"STDERR": printed}))));
        assert_eq!(shown("loading\nError in f() :\n  no zebra\nHalted\n"), "1: Error in f() : | no zebra | Halted");
        assert_eq!(shown("Traceback\n  import zebra\nImportError: zebra\n"), "1: ImportError: zebra");
        assert_eq!(shown("working\nbye\n\n"), "1: bye");
    }

    #[test]
    fn a_denial_is_named_once_beside_the_error() {
        let result = Json::of(&serde_json::json!({"STDERR": "bye\nwarning: denied x\n", "SANDBOX_DENIAL": "denied x"}));
        assert_eq!(last_error("1", Some(&result)), "1: bye; denied x");
        assert_eq!(last_error("denied x", Some(&result)), "denied x: bye");
    }
}
