//! What the result of a guest means for its borrower: a failure of the job, or only of this worker.

use mutirao_state_machine::Outcome;
use mutirao_state_machine::refusals::last_error;
use mutirao_wire::Json;
use mutirao_wire::cause::Cause;
use mutirao_wire::slots::{Ended, Ending};

use super::GuestKey;

/// The exit codes with which a shell says that it cannot run a program, or cannot find it.
const CANNOT_RUN: [u64; 2] = [126, 127];

pub(super) fn without_result((attempt, worker): GuestKey, ending: Ending, cause: Cause, detail: &str) -> Ended {
    let detail = Some(detail.to_owned());
    Ended {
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

/// `is_early`: the time limit of the job is not over.
pub(super) fn of_outcome(key: GuestKey, outcome: Outcome, cause: Cause, is_command: bool, is_early: bool) -> Ended {
    let (detail, result, retry) = match outcome {
        Outcome::Ok(result) => {
            return Ended {
                result: Some(result),
                cause: None,
                detail: None,
                ..without_result(key, Ending::Ok, cause, "")
            };
        }
        Outcome::Failed { detail, result, retry } => (detail, result, retry),
    };
    // A command that has run has a result. Without one, its directory, its program or a permission is missing here.
    let cannot_run = is_command && result.as_ref().map_or(is_early, has_shell_refused);
    if cause.is_refusal() {
        without_result(key, Ending::Returned, cause, &detail)
    } else if cannot_run || matches!(cause, Cause::FilesOutOfReach | Cause::DiskFull) {
        without_result(key, Ending::Unfit, cause, &last_error(&detail, result.as_ref()))
    } else {
        Ended { result, retry, ..without_result(key, Ending::Nok, cause, &detail) }
    }
}

fn has_shell_refused(result: &Json) -> bool {
    let exit = serde_json::from_str::<serde_json::Value>(result.as_str()).ok().and_then(|it| it.get("EXIT")?.as_u64());
    exit.is_some_and(|exit| CANNOT_RUN.contains(&exit))
}
