//! What the result of a guest means for its borrower: a failure of the job, or only of this worker.

use mutirao_state_machine::Outcome;
use mutirao_state_machine::refusals::{DISK_IS_FULL, is_refusal, last_error};
use mutirao_wire::Json;
use mutirao_wire::slots::{Ended, Ending, FILES_OUT_OF_REACH};

use super::GuestKey;

/// The exit codes with which a shell says that it cannot run a program, or cannot find it.
const CANNOT_RUN: [u64; 2] = [126, 127];

pub(super) fn without_result((attempt, worker): GuestKey, ending: Ending, detail: &str) -> Ended {
    Ended { worker, attempt, ending, detail: Some(detail.to_owned()), retry: false, methods: Vec::new(), result: None }
}

/// `is_early`: the time limit of the job is not over.
pub(super) fn of_outcome(key: GuestKey, outcome: Outcome, is_command: bool, is_early: bool) -> Ended {
    let (detail, result, retry) = match outcome {
        Outcome::Ok(result) => {
            return Ended { result: Some(result), detail: None, ..without_result(key, Ending::Ok, "") };
        }
        Outcome::Failed { detail, result, retry } => (detail, result, retry),
    };
    // A command that has run has a result. Without one, its directory, its program or a permission is missing here.
    let cannot_run = is_command && result.as_ref().map_or(is_early, has_shell_refused);
    if is_refusal(&detail) {
        without_result(key, Ending::Returned, &detail)
    } else if cannot_run || detail.starts_with(FILES_OUT_OF_REACH) || detail.starts_with(DISK_IS_FULL) {
        without_result(key, Ending::Unfit, &last_error(&detail, result.as_ref()))
    } else {
        Ended { result, retry, ..without_result(key, Ending::Nok, &detail) }
    }
}

fn has_shell_refused(result: &Json) -> bool {
    let exit = serde_json::from_str::<serde_json::Value>(result.as_str()).ok().and_then(|it| it.get("EXIT")?.as_u64());
    exit.is_some_and(|exit| CANNOT_RUN.contains(&exit))
}
