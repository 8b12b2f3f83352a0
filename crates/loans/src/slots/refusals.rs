//! The clauses in which a lender refuses some kinds of jobs, and by which a borrower finds the one for a given job.

use mutirao_wire::Needs;
use mutirao_wire::setup::PYTHONS_FOUND;
use mutirao_wire::slots::Method;

use super::Lane;

/// The most characters of a `REFUSAL` that a borrower keeps.
pub(super) const MAX_LENGTH: usize = 2048;

/// What stands between two clauses.
pub(super) const AND: &str = ", and ";

pub(super) const NO_COMMANDS: &str = "runs no commands for a master that anybody can reach";
pub(super) const CANNOT_CONFINE: &str =
    "has no worker that can confine commands (that needs a recent release on Linux, or --lend-unconfined)";
const TOO_OLD: &str = "has no worker that is new enough for the options of a job";
const TOO_SMALL: &str = "has no worker for a job that needs ";
const NOT_ALLOWED: &str = "does not allow ";

pub(super) fn of_method(method: &Method) -> String {
    format!("{NOT_ALLOWED}`{method}` to this neighbour")
}

pub(super) fn of_needs(needs: &Needs) -> String {
    if needs.is_large() { format!("{TOO_SMALL}{needs}") } else { TOO_OLD.to_owned() }
}

/// The first clause of a refusal that is not about other jobs than those of this lane.
pub(super) fn concerning<'a>(refusal: &'a str, lane: &Lane) -> Option<&'a str> {
    refusal.split(AND).find(|clause| {
        if clause.starts_with(NOT_ALLOWED) {
            *clause == of_method(&lane.method)
        } else if clause.starts_with(TOO_SMALL) || *clause == TOO_OLD {
            !lane.needs.is_plain() && clause.split(PYTHONS_FOUND).next() == Some(&of_needs(&lane.needs))
        } else {
            ![NO_COMMANDS, CANNOT_CONFINE].contains(clause) || lane.method.service.as_str() == "shell"
        }
    })
}
