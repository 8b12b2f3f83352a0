//! The messages in which a lender explains why it offers no slot, and the borrower's lookup of the one that applies to
//! a job.

use mutirao_wire::Needs;
use mutirao_wire::cause::Cause;
use mutirao_wire::slots::{QualifiedMethod, SlotRefusal};

use super::ReadyQueueInfo;

/// Maximum number of characters of a `REFUSAL` that a borrower keeps.
pub(super) const MAX_LENGTH: usize = 2048;

/// Maximum number of entries in `REFUSALS`, chosen so that the message fits into one protocol line.
pub(super) const MAX_LISTED: usize = 32;

pub(super) const NO_COMMANDS: &str = "runs no commands for an unprotected master that anybody can reach";
pub(super) const CANNOT_SANDBOX: &str =
    "has no worker that can confine commands (that needs Linux with Landlock, or --lend-unconfined)";
const UNSUPPORTED: &str = "has no worker that supports the options of a job";
const TOO_SMALL: &str = "has no worker for a job that needs ";
const NOT_ALLOWED: &str = "does not allow ";

pub(super) fn method_not_allowed(method: &QualifiedMethod) -> String {
    format!("{NOT_ALLOWED}`{method}` to this neighbour")
}

pub(super) fn needs_unmet(needs: &Needs) -> String {
    if needs.is_large() { format!("{TOO_SMALL}{needs}") } else { UNSUPPORTED.to_owned() }
}

/// Creates a refusal that applies to all jobs.
pub(super) fn for_all_jobs(cause: Cause, detail: impl Into<String>) -> SlotRefusal {
    SlotRefusal { cause, detail: detail.into(), ..SlotRefusal::default() }
}

/// Joins all refusals into one text, to follow the lender's name. `None` if there are none.
pub(super) fn to_text(refusals: &[SlotRefusal]) -> Option<String> {
    let mut seen = std::collections::BTreeSet::new();
    let clauses = refusals.iter().map(|refusal| refusal.detail.clone()).filter(|clause| seen.insert(clause.clone()));
    clauses.reduce(|earlier, clause| format!("{earlier}, and {clause}"))
}

/// The first refusal that applies to the jobs of this ready queue.
pub(super) fn find_applicable<'a>(
    refusals: &'a [SlotRefusal],
    ready_queue: &ReadyQueueInfo,
) -> Option<(Cause, &'a str)> {
    let concerns = |refusal: &&SlotRefusal| {
        refusal.method.as_ref().is_none_or(|method| *method == ready_queue.method && refusal.needs == ready_queue.needs)
    };
    refusals.iter().find(concerns).map(|refusal| (refusal.cause, refusal.detail.as_str()))
}
