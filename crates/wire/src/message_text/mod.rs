//! Infers the cause of a failure or a wait from the text of this program's own messages. No other module may parse
//! those texts; `tidy` checks that.
//!
//! Releases up to 0.3.0 neither send nor store a [`Cause`], so this file infers it from the text, and only if there is
//! no code. Those releases match on the same wording, so the code that writes these messages must keep that wording,
//! and the patterns here never change.
//!
//! A message may quote a service's error, a command's output or a name. Each pattern is therefore anchored at the start
//! of the message, and quoted text is never searched. One case remains ambiguous: on a worker of such a release, a
//! service whose error equals one of the worker's own messages.

pub mod for_display;
#[cfg(test)]
mod tests;

use crate::cause::{Cause, CauseCodes};
use crate::needs::WorkerResources;
use crate::setup::{PYTHONS_FOUND, describes_python};
use crate::slots::{GuestEnded, GuestOutcome, QualifiedMethod};
use crate::{BEFORE_FAILING, ErrorAnswer, ErrorCode, JobStatus, JobView, Needs, WorkerStatus, WorkerView};

/// Whether a GPU's fault only says that it has not been measured yet.
pub fn is_unmeasured(fault: &str) -> bool {
    fault == crate::gpus::UNMEASURED
}

/// Whether the whole text matches the pattern. `#` matches a number, `@` a word, and a final `*` any remainder.
fn matches_pattern(text: &str, pattern: &str) -> bool {
    let Some(at) = pattern.find(['#', '@', '*']) else { return text == pattern };
    let Some(text) = text.strip_prefix(&pattern[..at]) else { return false };
    let rest = match pattern.as_bytes()[at] {
        b'#' => text.trim_start_matches(|ch: char| ch.is_ascii_digit()),
        b'@' => text.trim_start_matches(|ch| ch != ' '),
        _ => return true,
    };
    rest.len() < text.len() && matches_pattern(rest, &pattern[at + 1..])
}

/// The cause of the first matching pattern.
fn look_up(text: &str, table: &[(&str, Cause)]) -> Cause {
    table.iter().find(|(pattern, _)| matches_pattern(text, pattern)).map_or(Cause::Other, |(_, cause)| *cause)
}

/// The messages that a worker sends, with `RETRY` and without a result, for a job that it has not run.
const NOT_RUN_PATTERNS: &[(&str, Cause)] = &[
    ("the worker is draining", Cause::HandedBack),
    ("the worker is about to go to another master", Cause::HandedBack),
    ("the worker has no room for what the job needs", Cause::HandedBack),
    ("this attempt was given up when another master took the worker", Cause::HandedBack),
    ("all # slots are busy", Cause::HandedBack),
    ("# results are not acknowledged; expected ACK of some first", Cause::HandedBack),
    ("the owner of the worker does not lend it now", Cause::NoGuests),
    ("the worker has no room for the inputs: *", Cause::DiskFull),
    ("the worker cannot exchange files with the master of the job: *", Cause::FilesOutOfReach),
];

/// The failure messages of the `shell` service. These causes do not apply to other services.
const COMMAND_PATTERNS: &[(&str, Cause)] = &[
    ("the setup has failed: *", Cause::SetupFailed),
    ("raised *", Cause::Raised),
    ("PARAMS `dir` is \"*", Cause::NoDirectory),
];

const DELAYED_PATTERNS: &[(&str, Cause)] = &[
    ("waits for other jobs: *", Cause::AwaitsOthers),
    ("waits for a retry: *", Cause::AwaitsRetry),
    ("waits: master *", Cause::Standby),
];

/// The wait reasons of a queued job, with the words ` of this master` removed.
const QUEUED_PATTERNS: &[(&str, Cause)] = &[
    ("waits until its start is stored*", Cause::Starting),
    ("waits: a worker is about to get it*", Cause::Starting),
    ("waits: the login node *", Cause::AwaitsAllocation),
    ("waits: no worker offers *", Cause::NotOffered),
    ("waits: no worker can run it, because those *", Cause::TooOld),
    ("waits: no worker can run it, because none *", Cause::NeedsUnmet),
    ("waits: no worker can run it for now*", Cause::FailsHere),
    ("waits: its queue @ is at its limit of 0 *", Cause::Other),
    ("waits: its queue *", Cause::Busy),
    ("waits: it needs *", Cause::Busy),
    ("waits: the free *", Cause::Busy),
    ("waits: another worker is to try it*", Cause::Busy),
    ("waits: the workers on which *", Cause::Busy),
    ("waits: the only worker that offers @ is busy*", Cause::Busy),
    ("waits: # workers offer @ none *", Cause::Other),
    ("waits: # workers offer *", Cause::Busy),
];

const INSTANCE_PATTERNS: &[(&str, Cause)] = &[
    ("it cannot be started*", Cause::CannotStart),
    ("health check: *", Cause::Unhealthy),
    ("not healthy within *", Cause::Unhealthy),
    ("# health checks have failed*", Cause::Unhealthy),
    ("it went to the background*", Cause::Detached),
    ("killed at # MiB of memory*", Cause::OutOfMemory),
];

/// Infers why an attempt failed on a worker. A third-party worker's text is never interpreted.
#[inline]
pub fn status_cause(status: &WorkerStatus) -> Cause {
    let (Some(detail), Some(_), false) = (&status.detail, &status.attempt, status.ok) else { return Cause::Other };
    look_up(detail, if status.retry && status.result.is_none() { NOT_RUN_PATTERNS } else { COMMAND_PATTERNS })
}

/// Whether `detail` says that SIGTERM ended the run. The text must be parsed when a program that embeds a node reports
/// the outcome through the public API, which has no field for a cause code.
pub fn is_terminated(detail: &str) -> bool {
    matches!(detail.split(';').next(), Some("ended by signal 15" | "exit status 143"))
}

/// Whether a connection failed because nothing listens at the address. The text must be searched, because the public
/// API reports a failed connection with only the operating system's error message.
pub fn is_connection_refused(reason: &str) -> bool {
    reason.contains("connection refused")
}

/// Why a file request was refused. `stated` is the refusal's cause code, if it has one.
pub fn transfer_cause(stated: Option<&str>, detail: &str) -> Cause {
    let table =
        [("the disk has no room*", Cause::DiskFull), ("the set has plain files already", Cause::HasPlainInputs)];
    stated.map_or_else(|| look_up(detail, &table), |code| Cause::parse(code).unwrap_or_default())
}

/// Why a lab refused a member. `stated` is the refusal's cause code, if it has one.
pub fn admission_cause(stated: Option<&str>, detail: &str) -> Cause {
    let table = [("the lab has revoked this membership; joining again needs a new invitation", Cause::Revoked)];
    stated.map_or_else(|| look_up(detail, &table), |code| Cause::parse(code).unwrap_or_default())
}

/// Infers why an attempt on a borrowed slot did not succeed.
pub fn guest_cause(ended: &GuestEnded) -> Cause {
    let Some(detail) = &ended.detail else { return Cause::Other };
    match (ended.ending, look_up(detail, COMMAND_PATTERNS)) {
        (GuestOutcome::Returned, _) if detail.starts_with("it was stopped for a job of the owner") => Cause::Recalled,
        (GuestOutcome::Unfit, Cause::Other) => look_up(detail, NOT_RUN_PATTERNS),
        (GuestOutcome::Nok, Cause::Other) if detail.ends_with("; it ran confined") => Cause::Sandboxed,
        (_, cause) => cause,
    }
}

/// Infers why a job ended, from its reason text.
pub fn end_cause(status: JobStatus, reason: &str) -> Cause {
    match status {
        JobStatus::Nok => look_up(reason, COMMAND_PATTERNS),
        JobStatus::Buried if reason.starts_with("somebody buried it") => Cause::BuriedOnRequest,
        _ => Cause::Other,
    }
}

/// Infers why a job is delayed, or why a batch's jobs are held.
pub fn delay_cause(reason: &str) -> Cause {
    look_up(reason, DELAYED_PATTERNS)
}

/// Infers the cause codes that explain a job's status, from the job's `REASON` text.
pub fn job_causes(job: &JobView) -> CauseCodes {
    let Some(reason) = &job.reason else { return CauseCodes::default() };
    CauseCodes::from(match job.status {
        JobStatus::Queued => return queued_causes(reason),
        JobStatus::Delayed => delay_cause(reason),
        JobStatus::Running if reason.starts_with("on worker ") => Cause::Running,
        JobStatus::Nok if job.service.as_ref().is_some_and(|service| service.as_str() != "shell") => Cause::Other,
        status => end_cause(status, reason),
    })
}

/// Infers why a job is waiting for a worker.
pub fn queued_causes(reason: &str) -> CauseCodes {
    // Strip the quoted errors of failing workers, which come last.
    let reason = reason.split_once(BEFORE_FAILING).map_or(reason, |(own, _)| own);
    let mut clauses = reason.split("; ");
    let first = clauses.next().unwrap_or_default();
    let mut codes = CauseCodes::from(match look_up(&first.replacen(" of this master", "", 1), QUEUED_PATTERNS) {
        Cause::NeedsUnmet => needs_cause(first),
        cause => cause,
    });
    if first.starts_with("waits: no worker of this master") {
        codes.help.push(Cause::MayBorrow);
    }
    // If the cause is `Busy`, the first clause may quote an error that itself contains `; `. The later clauses then
    // cannot be split off reliably, so skip them.
    if codes.cause() != Cause::Busy {
        codes.help.extend(clauses.map(lender_cause).filter(|cause| *cause != Cause::Other));
    }
    codes
}

/// Infers the cause from a clause of a wait reason that says why other masters lend no slot. The clause may start with
/// an arbitrary master name, so match on its end where possible.
fn lender_cause(clause: &str) -> Cause {
    if clause.ends_with(" no free slot for it") {
        Cause::Busy
    } else if clause.ends_with(" (threshold rule)") || clause == "it is local, so no other master is asked" {
        Cause::StaysHere
    } else if clause.contains("has no worker for a job that needs ") {
        needs_cause(clause)
    } else if [" is not connected: ", "lends no worker now: ", " (cooldown="].iter().any(|part| clause.contains(part)) {
        Cause::LenderAway
    } else {
        Cause::Other
    }
}

/// Infers the cause from a clause that lists a job's unmet needs, optionally followed by the workers' Python versions:
/// `NoPython` if none of those versions is suitable, or else `NeedsUnmet`.
fn needs_cause(clause: &str) -> Cause {
    let Some((before, found)) = clause.rsplit_once(PYTHONS_FOUND) else { return Cause::NeedsUnmet };
    let needs = before.split_once("t needs").map_or(before, |(_, needs)| needs);
    let needed = || needs.split([' ', ',', '=']).filter(|name| describes_python(name));
    let has_all = |kind: &str| needed().all(|need| kind.split([' ', ')']).any(|name| name == need));
    if found.split(", ").any(has_all) { Cause::NeedsUnmet } else { Cause::NoPython }
}

/// The first clause of a lender's `REFUSAL` that applies to jobs with this method and these needs, with its cause.
pub fn refusal_cause<'a>(refusal: &'a str, method: &QualifiedMethod, needs: &Needs) -> Option<(Cause, &'a str)> {
    let concerns = |clause: &&str| {
        if let Some(rest) = clause.strip_prefix("does not allow `") {
            rest.starts_with(&format!("{method}`"))
        } else if let Some(rest) = clause.strip_prefix("has no worker for a job that needs ") {
            needs.is_large() && rest.split(PYTHONS_FOUND).next() == Some(&needs.to_string())
        } else if clause.starts_with("has no worker that is new enough") {
            !needs.is_plain() && !needs.is_large()
        } else {
            let is_about_commands = matches_pattern(clause, "runs no commands *")
                || matches_pattern(clause, "has no worker that can confine *");
            !is_about_commands || method.service.as_str() == "shell"
        }
    };
    refusal.split(", and ").find(concerns).map(|clause| (lender_cause(clause), clause))
}

/// Infers why a request about a job was refused.
pub fn error_cause(ErrorAnswer { code, detail, .. }: &ErrorAnswer) -> Cause {
    let is_copying = || {
        matches_pattern(detail, "it is being copied *")
            || matches_pattern(detail, "it was taken over from master @ it is being *")
    };
    match code {
        ErrorCode::Stopping if matches_pattern(detail, "this master is @ and has not accepted the job*") => {
            Cause::NotAccepted
        }
        ErrorCode::StoreFailed if matches_pattern(detail, "job @ has this KEY and goes on*") => Cause::NeverCopied,
        ErrorCode::StoreSlow if is_copying() => Cause::BeingCopied,
        _ => Cause::Other,
    }
}

/// Infers why an app instance failed.
pub fn instance_cause(reason: &str) -> Cause {
    match (look_up(reason, INSTANCE_PATTERNS), reason.split_once("; ")) {
        (Cause::Other, Some((_, rest))) if rest.starts_with("its worker has no file ") => Cause::NoScript,
        (cause, _) => cause,
    }
}

/// Parses a worker's named resources from its `REASON` text. Memory is left at 0, because the text gives only a rounded
/// amount.
pub(crate) fn resources_of(worker: &WorkerView) -> Option<WorkerResources> {
    let mut resources = WorkerResources::default();
    for amount in for_display::reason_and_resources(worker).1.split(' ').skip(1) {
        resources.named.add(amount).ok()?;
    }
    Some(resources)
}
