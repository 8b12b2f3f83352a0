//! The only module that reads our own sentences. `tidy` checks that.
//!
//! Releases up to 0.3.0 send and store no [`Cause`], so this file finds it in their words. It is asked only if there is
//! no code. Those releases look for the same words, so writers must keep them, and the patterns here never change.
//!
//! A sentence may quote a service's error, a command's output or a name. So each pattern begins at the start of its
//! sentence, and what is quoted is never searched. One case cannot be told apart: on a worker of such a release, a
//! service whose error is one of that worker's own sentences.

pub mod shown;
#[cfg(test)]
mod tests;

use crate::cause::{Cause, Facts};
use crate::needs::Stock;
use crate::setup::{PYTHONS_FOUND, describes_python};
use crate::slots::{Ended, Ending, Method};
use crate::{BEFORE_FAILING, ErrorAnswer, ErrorCode, JobStatus, JobView, Needs, WorkerStatus, WorkerView};

/// Whether the whole text has this form. `#` stands for a number, `@` for a word, and a final `*` for any rest.
fn fits(text: &str, pattern: &str) -> bool {
    let Some(at) = pattern.find(['#', '@', '*']) else { return text == pattern };
    let Some(text) = text.strip_prefix(&pattern[..at]) else { return false };
    let rest = match pattern.as_bytes()[at] {
        b'#' => text.trim_start_matches(|letter: char| letter.is_ascii_digit()),
        b'@' => text.trim_start_matches(|letter| letter != ' '),
        _ => return true,
    };
    rest.len() < text.len() && fits(rest, &pattern[at + 1..])
}

/// The cause of the first pattern that fits.
fn look_up(text: &str, table: &[(&str, Cause)]) -> Cause {
    table.iter().find(|(pattern, _)| fits(text, pattern)).map_or(Cause::Other, |(_, cause)| *cause)
}

/// What a worker says, with `RETRY` and without a result, about a job that it has not run.
const NOT_RUN: &[(&str, Cause)] = &[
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

/// What `shell` says. These causes mean nothing for a job of another service.
const OF_COMMAND: &[(&str, Cause)] = &[
    ("the setup has failed: *", Cause::SetupFailed),
    ("raised *", Cause::Raised),
    ("PARAMS `dir` is \"*", Cause::NoDirectory),
];

const DELAYED: &[(&str, Cause)] = &[
    ("waits for other jobs: *", Cause::AwaitsOthers),
    ("waits for a retry: *", Cause::AwaitsRetry),
    ("waits: master *", Cause::Standby),
];

/// How a queued job is explained, without the words ` of this master`.
const QUEUED: &[(&str, Cause)] = &[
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

const OF_INSTANCE: &[(&str, Cause)] = &[
    ("it cannot be started*", Cause::CannotStart),
    ("health check: *", Cause::Unhealthy),
    ("not healthy within *", Cause::Unhealthy),
    ("# health checks have failed*", Cause::Unhealthy),
    ("it went to the background*", Cause::Detached),
    ("killed at # MiB of memory*", Cause::OutOfMemory),
];

/// Why an attempt has failed on a worker. The words of a foreign worker mean nothing.
#[inline]
pub fn of_status(status: &WorkerStatus) -> Cause {
    let (Some(detail), Some(_), false) = (&status.detail, &status.attempt, status.ok) else { return Cause::Other };
    look_up(detail, if status.retry && status.result.is_none() { NOT_RUN } else { OF_COMMAND })
}

/// Whether SIGTERM has ended a run, for a program that drives a node through the published inputs.
pub fn is_terminated(detail: &str) -> bool {
    matches!(detail.split(';').next(), Some("ended by signal 15" | "exit status 143"))
}

/// Whether nobody listens at an address. The published input for a failed connection has only the system's reason.
pub fn is_connection_refused(reason: &str) -> bool {
    reason.contains("connection refused")
}

/// Why a request for files is refused. `stated`: its code, if it has one.
pub fn of_transfer(stated: Option<&str>, detail: &str) -> Cause {
    let table =
        [("the disk has no room*", Cause::DiskFull), ("the set has plain files already", Cause::HasPlainInputs)];
    stated.map_or_else(|| look_up(detail, &table), |code| Cause::parse(code).unwrap_or_default())
}

/// Why a lab refuses a member. `stated`: its code, if it has one.
pub fn of_admission(stated: Option<&str>, detail: &str) -> Cause {
    let table = [("the lab has revoked this membership; joining again needs a new invitation", Cause::Revoked)];
    stated.map_or_else(|| look_up(detail, &table), |code| Cause::parse(code).unwrap_or_default())
}

/// Why an attempt on a borrowed slot has not succeeded.
pub fn of_guest(ended: &Ended) -> Cause {
    let Some(detail) = &ended.detail else { return Cause::Other };
    match (ended.ending, look_up(detail, OF_COMMAND)) {
        (Ending::Returned, _) if detail.starts_with("it was stopped for a job of the owner") => Cause::Recalled,
        (Ending::Unfit, Cause::Other) => look_up(detail, NOT_RUN),
        (Ending::Nok, Cause::Other) if detail.ends_with("; it ran confined") => Cause::Confined,
        (_, cause) => cause,
    }
}

/// Why a job has ended.
pub fn of_end(status: JobStatus, reason: &str) -> Cause {
    match status {
        JobStatus::Nok => look_up(reason, OF_COMMAND),
        JobStatus::Buried if reason.starts_with("somebody buried it") => Cause::BuriedOnRequest,
        _ => Cause::Other,
    }
}

/// Why a job is delayed, or jobs of a batch are held.
pub fn of_delay(reason: &str) -> Cause {
    look_up(reason, DELAYED)
}

/// Why a job has its status.
pub fn of_job(job: &JobView) -> Facts {
    let Some(reason) = &job.reason else { return Facts::default() };
    Facts::from(match job.status {
        JobStatus::Queued => return of_queued(reason),
        JobStatus::Delayed => of_delay(reason),
        JobStatus::Running if reason.starts_with("on worker ") => Cause::Running,
        JobStatus::Nok if job.service.as_ref().is_some_and(|service| service.as_str() != "shell") => Cause::Other,
        status => of_end(status, reason),
    })
}

/// Why a job waits for a worker.
pub fn of_queued(reason: &str) -> Facts {
    // The errors of failing workers come last.
    let reason = reason.split_once(BEFORE_FAILING).map_or(reason, |(own, _)| own);
    let mut clauses = reason.split("; ");
    let first = clauses.next().unwrap_or_default();
    let mut facts = Facts::from(match look_up(&first.replacen(" of this master", "", 1), QUEUED) {
        Cause::NeedsUnmet => of_needs(first),
        cause => cause,
    });
    if first.starts_with("waits: no worker of this master") {
        facts.help.push(Cause::MayBorrow);
    }
    // The first clause of a job that waits for its turn may quote an error, whose end is not known.
    if facts.cause() != Cause::Busy {
        facts.help.extend(clauses.map(of_lender).filter(|cause| *cause != Cause::Other));
    }
    facts
}

/// A clause about other masters. It may begin with a name, so its end decides where that is possible.
fn of_lender(clause: &str) -> Cause {
    if clause.ends_with(" no free slot for it") {
        Cause::Busy
    } else if clause.ends_with(" (threshold rule)") || clause == "it is local, so no other master is asked" {
        Cause::StaysHere
    } else if clause.contains("has no worker for a job that needs ") {
        of_needs(clause)
    } else if [" is not connected: ", "lends no worker now: ", " (cooldown="].iter().any(|part| clause.contains(part)) {
        Cause::LenderAway
    } else {
        Cause::Other
    }
}

/// A clause that ends with the needs of a job, and perhaps with the Pythons of the workers.
fn of_needs(clause: &str) -> Cause {
    let Some((before, found)) = clause.rsplit_once(PYTHONS_FOUND) else { return Cause::NeedsUnmet };
    let needs = before.split_once("t needs").map_or(before, |(_, needs)| needs);
    let needed = || needs.split([' ', ',', '=']).filter(|name| describes_python(name));
    let has_all = |kind: &str| needed().all(|need| kind.split([' ', ')']).any(|name| name == need));
    if found.split(", ").any(has_all) { Cause::NeedsUnmet } else { Cause::NoPython }
}

/// The first clause of a lender's `REFUSAL` that is not about other jobs than these.
pub fn of_refusal<'a>(refusal: &'a str, method: &Method, needs: &Needs) -> Option<(Cause, &'a str)> {
    let concerns = |clause: &&str| {
        if let Some(rest) = clause.strip_prefix("does not allow `") {
            rest.starts_with(&format!("{method}`"))
        } else if let Some(rest) = clause.strip_prefix("has no worker for a job that needs ") {
            needs.is_large() && rest.split(PYTHONS_FOUND).next() == Some(&needs.to_string())
        } else if clause.starts_with("has no worker that is new enough") {
            !needs.is_plain() && !needs.is_large()
        } else {
            let is_of_commands = fits(clause, "runs no commands *") || fits(clause, "has no worker that can confine *");
            !is_of_commands || method.service.as_str() == "shell"
        }
    };
    refusal.split(", and ").find(concerns).map(|clause| (of_lender(clause), clause))
}

/// Why a request about a job is refused.
pub fn of_error(ErrorAnswer { code, detail, .. }: &ErrorAnswer) -> Cause {
    let is_copying =
        || fits(detail, "it is being copied *") || fits(detail, "it was taken over from master @ it is being *");
    match code {
        ErrorCode::Stopping if fits(detail, "this master is @ and has not accepted the job*") => Cause::NotAccepted,
        ErrorCode::StoreFailed if fits(detail, "job @ has this KEY and goes on*") => Cause::NeverCopied,
        ErrorCode::StoreSlow if is_copying() => Cause::BeingCopied,
        _ => Cause::Other,
    }
}

/// Why an instance of an app has failed.
pub fn of_instance(reason: &str) -> Cause {
    match (look_up(reason, OF_INSTANCE), reason.split_once("; ")) {
        (Cause::Other, Some((_, rest))) if rest.starts_with("its worker has no file ") => Cause::NoScript,
        (cause, _) => cause,
    }
}

/// The names that a worker has. Its memory is left at 0, because the sentence has rounded it.
pub(crate) fn stock_of(worker: &WorkerView) -> Option<Stock> {
    let mut stock = Stock::default();
    for amount in shown::reason_and_stock(worker).1.split(' ').skip(1) {
        stock.named.add(amount).ok()?;
    }
    Some(stock)
}
