//! Takes pieces out of sentences, only to show them in another form.
//!
//! The published entries of lists and the published errors of the client have no field for these pieces, so the
//! sentences of all releases are read. Nothing here may decide what happens to a job, or who may see what.

use super::fits;
use crate::guests::HAS;
use crate::{ErrorAnswer, ErrorCode, Event, EventKind, HistoryEntry, LoanView, NodeEntry, WorkerView};

/// Why a worker has its status, and what it has. An older worker does not tell the latter.
pub fn reason_and_stock(worker: &WorkerView) -> (&str, &str) {
    let stock = worker.reason.rsplit_once(HAS).filter(|(_, stock)| stock.starts_with("memory="));
    stock.unwrap_or((&worker.reason, ""))
}

/// The failing workers in the explanation of a job: what each is called, and the whole sentence about it.
pub fn failing_workers(why: &str) -> impl Iterator<Item = (&str, &str)> {
    why.split(crate::BEFORE_FAILING).skip(1).filter(|note| note.starts_with("worker ")).filter_map(|note| {
        let end = [" failed ", " could not "].iter().filter_map(|verb| note.find(verb)).min()?;
        Some((&note[..end], note))
    })
}

/// What follows [`NOT_LENT`](crate::guests::NOT_LENT) or [`AT_HOST`](crate::guests::AT_HOST) in the reason of a worker.
pub fn remark<'a>(worker: &'a WorkerView, mark: &str) -> Option<&'a str> {
    Some(before(worker.reason.split_once(mark)?.1, "; "))
}

/// Whether an operator has drained this master.
pub fn is_drained(master: &NodeEntry) -> bool {
    master.reason.starts_with(crate::DRAINED)
}

/// The needs in the reason of a job for which no worker has them.
pub fn unmet_needs(reason: &str) -> Option<&str> {
    Some(before(reason.split_once("what it needs: ")?.1, "; "))
}

/// The name of the master that has the slots of this loan.
pub fn user_of_slots(loan: &LoanView) -> Option<&str> {
    Some(loan.reason.rsplit_once(" lent to ")?.1)
}

/// The owner of a borrowed worker that has joined, left or was lost.
pub fn owner(entry: &HistoryEntry) -> Option<&str> {
    Some(after_worker(entry).rsplit_once("; borrowed from ")?.1)
}

/// The borrower in a step of a loan. `None` if the borrower itself tells of it.
pub fn borrower(entry: &HistoryEntry) -> Option<&str> {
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

/// The detail of an entry without the name of its worker, which may have any words.
fn after_worker(entry: &HistoryEntry) -> &str {
    let detail = entry.detail.trim_start_matches("free slots of ").trim_start_matches("the slots of ");
    entry.worker_name.as_ref().and_then(|name| detail.strip_prefix(name)).unwrap_or(detail)
}

/// Whether a new member says this before it has the ledger. It and the others then say the same with names.
pub fn is_preliminary(entry: &HistoryEntry) -> bool {
    match EventKind::parse(&entry.state) {
        Some(EventKind::GroupJoined) => fits(&entry.detail, "group @ `*"),
        Some(EventKind::Leader) => entry.detail.ends_with("; the ledger has not arrived yet"),
        _ => false,
    }
}

/// Whether the master of an entry has founded its group.
pub fn is_founding(entry: &HistoryEntry) -> bool {
    entry.detail.strip_prefix(&entry.master_name).is_some_and(|rest| rest.starts_with(" has founded "))
}

/// Whether an event about a peer comes from gossip, and not from the node's own heartbeats.
pub fn is_from_gossip(event: &Event) -> bool {
    event.detail == "alive according to gossip" || event.detail.starts_with("suspected by ")
}

/// The detail of an event with the name of its master in place of "this node", if it begins so.
pub fn with_own_name(detail: &str, name: &str) -> Option<String> {
    Some(format!("{name} {}", detail.strip_prefix("this node ")?))
}

/// Whether a stored event about a peer is about a neighbour.
pub fn is_of_neighbour(detail: &str) -> bool {
    detail.starts_with("the neighbour is ")
}

/// Whether an event only counts others that were left out.
pub fn is_count(detail: &str) -> bool {
    fits(detail, "and # more like it")
}

/// An event about a loan without the numbers of workers at its end, which are soon out of date.
pub fn without_counts(detail: &str) -> &str {
    let parts = detail.rsplit_once("; ").filter(|(_, counts)| fits(counts, "# own workers here, # lent, # borrowed"));
    parts.map_or(detail, |(sentence, _)| sentence)
}

/// The worker in a line of the log about a job that has ended OK.
pub fn worker_of_success(line: &str) -> Option<&str> {
    if fits(line, "JOB_ENDED: job @ @ is OK *") { between(line, " by worker ", ",") } else { None }
}

/// Whether a line of the log only records a message between masters.
pub fn is_protocol_line(line: &str) -> bool {
    line.starts_with("loan message ")
}

/// Whom a borrower asks, and for how many workers.
pub fn request(detail: &str) -> Option<(&str, &str)> {
    before(detail, ": ").split_once(" is asked for ")
}

/// The borrower, if it is the lender who tells of its request.
pub fn asker(detail: &str) -> Option<&str> {
    let granted = || Some(detail.split_once(" lent to ")?.1);
    before(detail, ": ").split_once(" asked for ").map(|(name, _)| name).or_else(granted)
}

/// A refusal of a loan without the protocol's code, and without its figures except `keep`.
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

/// Why a loan has ended, without its worker and its id.
pub fn why_ended(detail: &str) -> &str {
    detail.rsplit_once(": ").map_or(detail, |(_, why)| why)
}

/// The names of the voters whose absence has cost a group its majority.
pub fn missing_voters(detail: &str) -> Option<Vec<&str>> {
    Some(between(detail, " voters are missing (", "), and ")?.split(", ").map(|it| before(it, " at ")).collect())
}

/// Whether an error says that the node serves only over TLS.
pub fn demands_tls(error: &ErrorAnswer) -> bool {
    error.detail.starts_with("this node serves this only over TLS")
}

/// Whether an error comes from a worker that cannot check any token.
pub fn lacks_secret(error: &ErrorAnswer) -> bool {
    error.detail.starts_with("this worker has no secret")
}

/// Whether an error says that the job is cancelled.
pub fn is_cancelled(error: &ErrorAnswer) -> bool {
    error.code == ErrorCode::WrongState && error.detail.starts_with("the job is CANCELLED")
}

/// The text up to the first `end`, or all of it.
pub fn before<'t>(text: &'t str, end: &str) -> &'t str {
    text.split_once(end).map_or(text, |(head, _)| head)
}

/// The text after the first `start`, or all of it.
pub fn after<'t>(text: &'t str, start: &str) -> &'t str {
    text.split_once(start).map_or(text, |(_, rest)| rest)
}

/// The text from the first `start` to the next `end`.
pub fn between<'t>(text: &'t str, start: &str, end: &str) -> Option<&'t str> {
    Some(text.split_once(start)?.1.split_once(end)?.0)
}
