//! The clauses in which a lender refuses some kinds of jobs, and by which a borrower finds the one for a given job.
//!
//! Borrowers of earlier releases look for these words, so they must not change.

use mutirao_wire::Needs;
use mutirao_wire::cause::Cause;
use mutirao_wire::slots::{Method, Refusal};

use super::Lane;

/// The most characters of a `REFUSAL` that a borrower keeps.
pub(super) const MAX_LENGTH: usize = 2048;

/// The most entries of `REFUSALS`. So many fit into a line.
pub(super) const MAX_LISTED: usize = 32;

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

/// A refusal of all jobs.
pub(super) fn of_all(cause: Cause, detail: impl Into<String>) -> Refusal {
    Refusal { cause, detail: detail.into(), ..Refusal::default() }
}

/// All clauses as one sentence without its subject. `None` if there are none.
pub(super) fn sentence(refusals: &[Refusal]) -> Option<String> {
    let mut seen = mutirao_sorted::SortedSet::new();
    let clauses = refusals.iter().map(|refusal| refusal.detail.clone()).filter(|clause| seen.insert(clause.clone()));
    clauses.reduce(|earlier, clause| format!("{earlier}, and {clause}"))
}

/// The first refusal that is not about other jobs than those of this lane. Earlier releases send only `sentence`.
pub(super) fn concerning<'a>(refusals: &'a [Refusal], sentence: &'a str, lane: &Lane) -> Option<(Cause, &'a str)> {
    if refusals.is_empty() {
        return mutirao_wire::sentences::of_refusal(sentence, &lane.method, &lane.needs);
    }
    let concerns = |refusal: &&Refusal| {
        refusal.method.as_ref().is_none_or(|method| *method == lane.method && refusal.needs == lane.needs)
    };
    refusals.iter().find(concerns).map(|refusal| (refusal.cause, refusal.detail.as_str()))
}
