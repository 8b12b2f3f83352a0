//! The words with which a worker refuses a job, and by which its master recognises that the job has not started.

use mutirao_wire::GIVEN_UP;

/// Why a worker takes no new jobs.
pub const DRAINING: &str = "the worker is draining";
pub const MOVING: &str = "the worker is about to go to another master";

/// How the other refusals end.
pub const SLOTS_BUSY: &str = " slots are busy";
pub const NO_ROOM: &str = "the worker has no room for what the job needs";
pub const UNACKNOWLEDGED: &str = " results are not acknowledged; expected ACK of some first";

/// How the refusal of a worker begins whose disk is full.
pub const DISK_IS_FULL: &str = "the worker has no room for the inputs";

/// Whether this is the `DETAIL` of a job that its worker has not started.
pub fn is_refusal(detail: &str) -> bool {
    [DRAINING, MOVING, GIVEN_UP, NO_ROOM].contains(&detail)
        || detail.starts_with(DISK_IS_FULL)
        || detail.ends_with(SLOTS_BUSY)
        || detail.ends_with(UNACKNOWLEDGED)
}

/// Whether this is the `DETAIL` of a process that SIGTERM has ended, or of a shell that reports such an end.
pub fn is_terminated(detail: &str) -> bool {
    matches!(detail.split(';').next(), Some("ended by signal 15" | "exit status 143"))
}
