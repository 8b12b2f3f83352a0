//! Parses parts of this program's own human-readable messages, so that they can be displayed in another form.
//!
//! The functions that return [`Facts`] are a fallback for messages from earlier releases and stored history, which have
//! only the text. The public functions are for callers that have only a log line, or an event or error of the public
//! API.
//!
//! Nothing here may decide what happens to a job, or who may see what.

use super::matches_pattern;
use crate::facts::Facts;
use crate::guests::{AT_HOST, HAS_PREFIX, NOT_LENT};
use crate::{ErrorAnswer, Event, EventKind, HistoryEntry, LoanView, NodeEntry, WorkerView};

/// The prefix of the error message from a node that requires TLS. Other releases send and match this text, so it must
/// not change.
pub const TLS_ONLY: &str = "this node serves this only over TLS";
/// The prefix of the error message from a worker that cannot check tokens. Other releases send and match this text, so
/// it must not change.
pub const NO_SECRET: &str = "this worker has no secret";
/// The prefix of the `REASON` text of an app instance that has no worker. Other releases send and match this text, so
/// it must not change.
pub const UNPLACED: &str = "no worker takes it: ";
/// The status explanation shown for a master that gossip reports as alive.
pub const GOSSIP_ALIVE: &str = "alive according to gossip";
/// The prefix of the status explanation shown for a master that gossip reports as down.
pub const GOSSIP_SUSPECTED: &str = "suspected by ";
/// The prefix of a log line that records a loan message between masters.
pub const LOAN_MESSAGE: &str = "loan message ";

/// Splits a worker's `REASON` text into two parts: why the worker has its status, and the list of its resources. The
/// second part is empty for a worker of an older release.
pub(crate) fn reason_and_resources(worker: &WorkerView) -> (&str, &str) {
    let resources = worker.reason.rsplit_once(HAS_PREFIX).filter(|(_, resources)| resources.starts_with("memory="));
    resources.unwrap_or((&worker.reason, ""))
}

/// The failing workers mentioned in a job's explanation: each worker's label, and the whole note about it.
pub(crate) fn failing_workers(why: &str) -> impl Iterator<Item = Facts> {
    why.split(crate::BEFORE_FAILING).skip(1).filter(|note| note.starts_with("worker ")).filter_map(|note| {
        let end = [" failed ", " could not "].iter().filter_map(|verb| note.find(verb)).min()?;
        Some(Facts { of: note[..end].to_owned(), ..Facts::default() }.because(note))
    })
}

pub(crate) fn worker_facts(worker: &WorkerView) -> Facts {
    let remark = |mark: &str| Some(before(worker.reason.split_once(mark)?.1, "; ").to_owned());
    let (why, resources) = reason_and_resources(worker);
    let resources = Some(resources.to_owned());
    Facts { host: remark(AT_HOST), not_lent: remark(NOT_LENT), resources, ..Facts::default() }.because(why)
}

pub(crate) fn node_facts(master: &NodeEntry) -> Facts {
    Facts { is_drained: master.reason.starts_with(crate::DRAINED), ..Facts::default() }
}

pub(crate) fn loan_facts(loan: &LoanView) -> Facts {
    loan.reason.rsplit_once(" lent to ").map(|(_, name)| Facts::lent_to(name)).unwrap_or_default()
}

pub(crate) fn entry_facts(entry: &HistoryEntry) -> Facts {
    use EventKind::*;
    let detail = without_counts(&entry.detail);
    let mut facts = Facts::default();
    match EventKind::parse(&entry.state) {
        Some(LoanAsked | LoanAccepted | LoanRefused) => {
            let request =
                [" is asked for ", " has promised "].iter().find_map(|verb| before(detail, ": ").split_once(verb));
            if let Some((lender, count)) = request {
                facts = Facts { workers: before(count, " ").parse().ok(), ..Facts::lent_by(lender) };
            } else if let Some(name) = requester(detail) {
                facts = Facts::lent_to(name).because(after(&plain_refusal(detail), ": "));
            }
        }
        Some(WorkerLent | WorkerBorrowed | WorkerRecalled | WorkerReturned) => {
            facts.borrower = borrower(entry).or_else(|| between(detail, " of ", " goes back: ")).map(str::to_owned);
        }
        Some(LoanEnded) => facts.why = detail.rsplit(": ").next().map(str::to_owned),
        Some(Saturated | Released) => facts.why = Some(before(detail, " for ").to_owned()),
        Some(Leader) => {
            facts.name = Some(before(before(detail, " leads at term"), " at ").to_owned());
            facts.term = between(detail, " at term ", ";").and_then(|term| term.parse().ok());
            facts.is_preliminary = detail.ends_with(" yet");
        }
        Some(GroupJoined) => {
            facts.is_preliminary = matches_pattern(detail, "group @ `*");
            facts.is_founder = detail.starts_with(&format!("{} has founded ", entry.master_name));
        }
        Some(GroupLeft) => facts.why = Some(after(detail, "`: ").to_owned()),
        Some(MemberAdmitted) => facts.name = between(detail, "`", "`").map(str::to_owned),
        Some(QuorumLost) => facts.missing.extend(missing_voters(detail).into_iter().flatten().map(str::to_owned)),
        _ => {
            facts.name = Some(before(detail, ": ").to_owned());
            facts.lender = after_worker(entry).rsplit_once("; borrowed from ").map(|(_, name)| name.to_owned());
        }
    }
    facts
}

/// The needs listed in the wait reason of a job that no worker can satisfy.
pub fn unmet_needs(reason: &str) -> Option<&str> {
    Some(before(reason.split_once("what it needs: ")?.1, "; "))
}

/// The borrower named in a loan's history entry. `None` if the borrower itself recorded the entry.
fn borrower(entry: &HistoryEntry) -> Option<&str> {
    let detail = after_worker(entry);
    let forms = [
        (" goes to ", " on loan "),
        (" are lent to ", " on loan "),
        (" are back from ", ": loan "),
        (" is recalled from ", ": "),
    ];
    let named = forms.iter().find_map(|(start, end)| between(detail, start, end));
    named.or_else(|| between(detail.split_once(": loan ")?.1, " to ", ": "))
}

/// A history entry's detail text without the leading worker name. The name is removed because it could contain the
/// phrases that callers search for.
fn after_worker(entry: &HistoryEntry) -> &str {
    let detail = entry.detail.trim_start_matches("free slots of ").trim_start_matches("the slots of ");
    entry.worker_name.as_ref().and_then(|name| detail.strip_prefix(name)).unwrap_or(detail)
}

/// Whether an event about a peer comes from gossip, and not from the node's own heartbeats.
pub fn is_from_gossip(event: &Event) -> bool {
    event.detail == GOSSIP_ALIVE || event.detail.starts_with(GOSSIP_SUSPECTED)
}

/// Replaces a leading "this node" in an event's detail with the master's name. `None` if the detail starts differently.
pub fn with_own_name(detail: &str, name: &str) -> Option<String> {
    Some(format!("{name} {}", detail.strip_prefix("this node ")?))
}

/// Whether a stored peer event concerns a neighbour.
pub fn is_about_neighbour(detail: &str) -> bool {
    detail.starts_with("the neighbour is ")
}

/// Whether an event is only a count of similar events that were omitted.
pub fn is_omitted_count(detail: &str) -> bool {
    matches_pattern(detail, "and # more like it")
}

/// Strips the trailing worker counts from a loan event, because they soon become stale.
pub fn without_counts(detail: &str) -> &str {
    let parts = detail
        .rsplit_once("; ")
        .filter(|(_, counts)| matches_pattern(counts, "# own workers here, # lent, # borrowed"));
    parts.map_or(detail, |(sentence, _)| sentence)
}

/// Extracts the worker from the log line of a successful job.
pub fn worker_of_success(line: &str) -> Option<&str> {
    if matches_pattern(line, "JOB_ENDED: job @ @ is OK *") { between(line, " by worker ", ",") } else { None }
}

/// Whether a line of the log only records a message between masters.
pub fn is_protocol_line(line: &str) -> bool {
    line.starts_with(LOAN_MESSAGE)
}

/// The borrower named in a lender's event about a loan request.
fn requester(detail: &str) -> Option<&str> {
    let granted = || Some(detail.split_once(" lent to ")?.1);
    before(detail, ": ").split_once(" asked for ").map(|(name, _)| name).or_else(granted)
}

/// Simplifies a loan refusal for display. Drops the protocol's reason code and all figures, except the number of
/// workers that the lender keeps for itself.
pub fn plain_refusal(detail: &str) -> String {
    let mut text = detail.to_owned();
    for code in ["no_workers_available", "high_load", "refused"] {
        text = text.replacen(&format!(": {code}: "), ": ", 1).replacen(&format!(": {code}, "), ": ", 1);
    }
    let Some((reason, keep)) = text.rsplit_once(" here idle, ") else { return text };
    let reason = reason.rsplit_once(" (").map_or(reason, |(reason, _)| reason);
    match reason.strip_suffix("the idle workers are reserved for this master") {
        Some(who) => format!("{who}it keeps its last workers ({keep}"),
        None => reason.to_owned(),
    }
}

/// Extracts the names of the missing voters from a message about a lost quorum.
fn missing_voters(detail: &str) -> Option<Vec<&str>> {
    Some(between(detail, " voters are missing (", "), and ")?.split(", ").map(|it| before(it, " at ")).collect())
}

/// Whether an error says that the node serves only over TLS.
pub fn demands_tls(error: &ErrorAnswer) -> bool {
    error.detail.starts_with(TLS_ONLY)
}

/// Whether an error comes from a worker that cannot check any token.
pub fn lacks_secret(error: &ErrorAnswer) -> bool {
    error.detail.starts_with(NO_SECRET)
}

/// The text before the first `end`, or all of `text` if there is none.
pub fn before<'t>(text: &'t str, end: &str) -> &'t str {
    text.split_once(end).map_or(text, |(head, _)| head)
}

/// The text after the first `start`, or all of `text` if there is none.
fn after<'t>(text: &'t str, start: &str) -> &'t str {
    text.split_once(start).map_or(text, |(_, rest)| rest)
}

/// The text from the first `start` to the next `end`.
fn between<'t>(text: &'t str, start: &str, end: &str) -> Option<&'t str> {
    Some(text.split_once(start)?.1.split_once(end)?.0)
}
