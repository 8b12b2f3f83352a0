//! The words with which a worker refuses a job, and by which its master recognises that the job has not started.

use mutirao_wire::{GIVEN_UP, Json, abridge};

/// Why a worker takes no new jobs.
pub const DRAINING: &str = "the worker is draining";
pub const MOVING: &str = "the worker is about to go to another master";
pub const NO_GUESTS: &str = "the owner of the worker does not lend it now";

/// How the other refusals end.
pub const SLOTS_BUSY: &str = " slots are busy";
pub const NO_ROOM: &str = "the worker has no room for what the job needs";
pub const UNACKNOWLEDGED: &str = " results are not acknowledged; expected ACK of some first";

/// How the failure of a job begins if the disk of its worker is full.
pub const DISK_IS_FULL: &str = "the worker has no room for the inputs";

/// Whether this is the `DETAIL` of a job that its worker has not started.
pub fn is_refusal(detail: &str) -> bool {
    [DRAINING, MOVING, NO_GUESTS, GIVEN_UP, NO_ROOM].contains(&detail)
        || detail.ends_with(SLOTS_BUSY)
        || detail.ends_with(UNACKNOWLEDGED)
}

/// Whether this is the `DETAIL` of a process that SIGTERM has ended, or of a shell that reports such an end.
pub fn is_terminated(detail: &str) -> bool {
    matches!(detail.split(';').next(), Some("ended by signal 15" | "exit status 143"))
}

/// A failure in one short line: its `DETAIL`, and the last line that a command has printed on standard error.
pub fn last_error(detail: &str, result: Option<&Json>) -> String {
    let printed = result.and_then(|result| result.member("STDERR")).map(|text| text.value());
    let line = printed.as_ref().and_then(|text| text.as_str()?.trim_end().lines().next_back());
    abridge(&line.map_or_else(|| detail.to_owned(), |line| format!("{detail}: {}", line.trim_start())), 300)
}
