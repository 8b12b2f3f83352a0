//! Detects resources that a command used without declaring them: memory, after an OOM kill, and cores.

use std::thread::available_parallelism;

use mutirao_process::sandbox::SandboxSpec;
use mutirao_process::tree::TreeExit;
use mutirao_wire::cause::Cause;
use mutirao_wire::text::bytes_text;
use mutirao_wire::usage::busy_cores_report;

use super::signal_of;
use crate::{Context, Failure, SlurmAllocation, usable_memory};

/// The OOM killer picks the largest process. A process that is smaller than both this size and a sixteenth of the
/// usable memory is therefore assumed not to be its victim.
const SMALLEST_VICTIM: u64 = 32 << 20;

/// Why the result of a command cannot be trusted, if the OOM killer has or may have hit it.
pub(super) fn oom_reason(end: &TreeExit, sandbox: Option<&SandboxSpec>) -> Option<String> {
    let largest = end.oom_suspect?;
    if end.is_over_budget {
        let peak = bytes_text(largest);
        let place = if SlurmAllocation::current().is_some() { "Slurm allocation" } else { "container" };
        return Some(format!("out of memory: the command was killed at {peak}, because its {place} was full"));
    }
    let memory = usable_memory();
    // A shell exits with 128 plus the number of the signal that killed its child.
    let was_killed = end.status.is_some_and(|status| signal_of(status) == Some(9) || status.code() == Some(137));
    let what = if was_killed && !end.stopped {
        "the kernel killed the command"
    } else if sandbox.is_some_and(|sandbox| sandbox.is_guest) || largest >= SMALLEST_VICTIM.min(memory / 16) {
        // Sandboxed guests are killed first, whatever their size.
        "the kernel killed a process, which may have been part of this command"
    } else {
        return None;
    };
    let peak = bytes_text(end.usage.map_or(largest, |usage| usage.peak_memory));
    Some(format!("out of memory: {what} (it had reached {peak} of the worker's {})", bytes_text(memory)))
}

/// The failure for an [`oom_reason`]. It allows a retry, for which the master reserves more memory.
pub(super) fn oom_failure(reason: String, context: &Context) -> Failure {
    context.0.set_cause(Cause::OutOfMemory);
    Failure::broken(reason)
}

/// Tells the master if the command of a job has kept more than twice as many threads busy as it has slots.
pub(super) fn report_cores(end: &TreeExit, context: &Context) {
    if end.busy_threads > 2 * context.slots()
        && let Some(attempt) = context.attempt()
    {
        let cores = available_parallelism().map_or(1, |cores| cores.get() as u32);
        context.0.report.progress(busy_cores_report(attempt.clone(), end.busy_threads.min(cores)));
    }
}
