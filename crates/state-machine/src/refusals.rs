//! The words with which a worker refuses a job. Masters of earlier releases look for them, so they must not change.

use mutirao_wire::{Json, abridge};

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

/// A failure in one short line: its `DETAIL`, and the last line that a command has printed on standard error.
pub fn last_error(detail: &str, result: Option<&Json>) -> String {
    let printed = result.and_then(|result| result.member("STDERR")).map(|text| text.value());
    let line = printed.as_ref().and_then(|text| text.as_str()?.trim_end().lines().next_back());
    abridge(&line.map_or_else(|| detail.to_owned(), |line| format!("{detail}: {}", line.trim_start())), 300)
}
