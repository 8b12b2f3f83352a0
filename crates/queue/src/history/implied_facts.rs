//! Reads the facts of events that releases up to 0.7.0 stored, which kept only the sentence.
//!
//! The words here are those of the stored sentences, so they do not follow a change in today's wording.

use mutirao_wire::facts::Facts;
use mutirao_wire::log_text::{before, without_counts};
use mutirao_wire::{EventKind, HistoryEntry};

/// The facts that the detail of an event mentions.
pub(super) fn of_entry(entry: &HistoryEntry) -> Facts {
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
                facts = Facts::lent_to(name).because(after(detail, ": "));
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
            facts.is_preliminary = detail.strip_prefix("group ").is_some_and(|rest| after(rest, " ").starts_with('`'));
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
    Facts { of: entry.seq.to_string(), ..facts }
}

/// Whether an event is only a count of similar events that were left out.
pub(super) fn is_omitted_count(text: &str) -> bool {
    text.starts_with("and ") && text.ends_with(" more like it")
}

/// Why an inbound neighbour disconnected; empty if it connected. `None` if the event is not about a neighbour.
pub(super) fn why_neighbour_left(text: &str) -> Option<&str> {
    Some(text.strip_prefix("the neighbour is ")?.strip_prefix("not connected: ").unwrap_or_default())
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

/// The borrower named in a lender's event about a loan request.
fn requester(detail: &str) -> Option<&str> {
    let granted = || Some(detail.split_once(" lent to ")?.1);
    before(detail, ": ").split_once(" asked for ").map(|(name, _)| name).or_else(granted)
}

/// Extracts the names of the missing voters from a message about a lost quorum.
fn missing_voters(detail: &str) -> Option<Vec<&str>> {
    Some(between(detail, " voters are missing (", "), and ")?.split(", ").map(|it| before(it, " at ")).collect())
}

/// The text after the first `start`, or all of `text` if there is none.
fn after<'t>(text: &'t str, start: &str) -> &'t str {
    text.split_once(start).map_or(text, |(_, rest)| rest)
}

/// The text from the first `start` to the next `end`.
fn between<'t>(text: &'t str, start: &str, end: &str) -> Option<&'t str> {
    Some(text.split_once(start)?.1.split_once(end)?.0)
}
