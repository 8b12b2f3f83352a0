//! Classifies a guest's result for its borrower: did the job fail, or was only this worker unable to run it?

use mutirao_state_machine::Outcome;
use mutirao_state_machine::refusals::last_error;
use mutirao_wire::Json;
use mutirao_wire::cause::Cause;
use mutirao_wire::slots::{GuestEnded, GuestOutcome};

use super::GuestKey;

/// The shell's exit codes for "not executable" and "command not found".
const EXEC_FAILURE_CODES: [u64; 2] = [126, 127];

pub(super) fn without_result(
    (attempt, worker): GuestKey,
    ending: GuestOutcome,
    cause: Cause,
    detail: &str,
) -> GuestEnded {
    let detail = Some(detail.to_owned());
    GuestEnded {
        worker,
        attempt,
        ending,
        cause: Some(cause),
        detail,
        retry: false,
        methods: Vec::new(),
        is_isolated: false,
        result: None,
    }
}

/// Converts a worker's outcome into an ENDED message. `is_early` is true if the job's time limit has not expired.
pub(super) fn from_outcome(key: GuestKey, outcome: Outcome, is_command: bool, is_early: bool) -> GuestEnded {
    let (detail, result, retry, cause) = match outcome {
        Outcome::Ok(result) => {
            return GuestEnded {
                result: Some(result),
                cause: None,
                detail: None,
                ..without_result(key, GuestOutcome::Ok, Cause::Other, "")
            };
        }
        Outcome::Failed { detail, result, retry, cause } => (detail, result, retry, cause),
    };
    // A command that ran has a result. If there is none, this worker lacks the command's directory, its program or a
    // permission.
    let cannot_run = is_command && result.as_ref().map_or(is_early, is_exec_failure);
    if cause.is_refusal() {
        without_result(key, GuestOutcome::Returned, cause, &detail)
    } else if cannot_run || matches!(cause, Cause::FilesOutOfReach | Cause::DiskFull) {
        without_result(key, GuestOutcome::Unfit, cause, &last_error(&detail, result.as_ref()))
    } else {
        GuestEnded { result, retry, ..without_result(key, GuestOutcome::Nok, cause, &detail) }
    }
}

fn is_exec_failure(result: &Json) -> bool {
    let exit = serde_json::from_str::<serde_json::Value>(result.as_str()).ok().and_then(|it| it.get("EXIT")?.as_u64());
    exit.is_some_and(|exit| EXEC_FAILURE_CODES.contains(&exit))
}
