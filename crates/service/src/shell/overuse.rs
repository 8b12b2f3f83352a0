//! Judges what a command has used without declaring it: memory, if the OOM killer has struck, and cores.

use std::thread::available_parallelism;

use mutirao_process::confine::Cell;
use mutirao_process::tree::End;
use mutirao_wire::cause::Cause;
use mutirao_wire::text::bytes_text;
use mutirao_wire::usage::busy_cores_report;

use super::signal_of;
use crate::{Context, Failure, usable_memory};

/// The OOM killer picks the largest process. One below this many bytes, and below a sixteenth of the memory, is not it.
const SMALLEST_VICTIM: u64 = 32 << 20;

/// Why the result of a command cannot be trusted, if the OOM killer has or may have hit it.
pub(super) fn oom_reason(end: &End, cell: Option<&Cell>) -> Option<String> {
    let largest = end.oom_suspect?;
    if end.is_over_budget {
        let peak = bytes_text(largest);
        return Some(format!("out of memory: the command was killed at {peak}, because its allocation was full"));
    }
    let memory = usable_memory();
    // A shell reports the signal that has ended its child by adding 128.
    let was_killed = end.status.is_some_and(|status| signal_of(status) == Some(9) || status.code() == Some(137));
    let what = if was_killed && !end.stopped {
        "the kernel killed the command"
    } else if cell.is_some_and(|cell| cell.is_guest) || largest >= SMALLEST_VICTIM.min(memory / 16) {
        // Confined guests are killed first, whatever their size.
        "the kernel killed a process, which may have been part of this command"
    } else {
        return None;
    };
    let peak = bytes_text(end.usage.map_or(largest, |usage| usage.peak_memory));
    Some(format!("out of memory: {what} (it had reached {peak} of the worker's {})", bytes_text(memory)))
}

/// The failure for an [`oom_reason`]. It allows another attempt, to which the master gives more room.
pub(super) fn oom_failure(reason: String, context: &Context) -> Failure {
    context.0.fails(Cause::OutOfMemory);
    Failure::broken(reason)
}

/// Tells the master if the command of a job has kept more than twice as many threads busy as it has slots.
pub(super) fn report_cores(end: &End, context: &Context) {
    if end.busy_threads > 2 * context.slots()
        && let Some(attempt) = context.attempt()
    {
        let cores = available_parallelism().map_or(1, |cores| cores.get() as u32);
        context.0.report.progress(busy_cores_report(attempt.clone(), end.busy_threads.min(cores)));
    }
}
