//! Formats a node's events for its terminal: one short line each, using the dashboard's summaries.
//!
//! Entries must arrive in chronological order. Arrivals and departures that a loan implies are omitted, as are requests
//! that are refused again for the same reason.

use std::collections::{BTreeMap, BTreeSet};

use mutirao_wire::EventKind::{self, *};
use mutirao_wire::facts::Facts;
use mutirao_wire::log_text::without_counts;
use mutirao_wire::text::counted;
use mutirao_wire::{Address, HistoryEntry};

use super::summaries::{is_slot_loan, summarise};

/// The maximum number of masters or workers that are remembered. If one is forgotten, a line is merely printed again.
const MAX_REMEMBERED: usize = 1024;

/// Formats events, and remembers what it has already printed in order to omit redundant lines.
#[derive(Debug, Default)]
pub struct EventFormatter {
    /// For each master, the last refusal of a loan request, and any later request that has not been printed yet.
    refusals: BTreeMap<String, (String, Option<String>)>,
    /// Whether a lender has promised workers since this master became saturated.
    expects_borrowed: bool,
    /// The workers on loan, whose arrivals and departures are not printed.
    on_loan: BTreeSet<String>,
    /// The lent or borrowed worker whose return was reported by the previous history entry, if any.
    returned: Option<String>,
}

impl EventFormatter {
    /// Whether the latest outcome printed for some loan request was a refusal.
    pub fn has_reported_refusal(&self) -> bool {
        !self.refusals.is_empty()
    }

    /// The lines to print for an event of the master that the user reaches at `address`.
    pub fn master_lines(&mut self, entry: &HistoryEntry, address: &Address) -> Vec<String> {
        if self.refusals.len() + self.on_loan.len() > MAX_REMEMBERED {
            *self = EventFormatter::default();
        }
        let facts = &entry.facts;
        let detail = without_counts(&entry.detail);
        let why = facts.why.as_deref().unwrap_or(detail);
        let about = entry.about.clone().unwrap_or_default();
        let has_returned = self.returned.take().as_ref() == Some(&about);
        let is_borrowed = self.expects_borrowed && facts.lender.is_some();
        let Some(kind) = EventKind::parse(&entry.state) else { return vec![summarise(entry)] };
        let line = match kind {
            _ if facts.is_preliminary => return Vec::new(),
            PeerLearnt => return Vec::new(),
            WorkerJoined | WorkerLeft if has_returned || is_borrowed || self.on_loan.contains(&about) => {
                return Vec::new();
            }
            LoanAsked | LoanRefused | LoanAccepted => {
                return self.negotiation(kind, about, &entry.master_name, why, facts);
            }
            WorkerLent | WorkerBorrowed if !is_slot_loan(entry) => {
                self.on_loan.insert(about);
                summarise(entry)
            }
            WorkerReturned | LoanEnded => {
                self.returned = self.on_loan.remove(&about).then_some(about);
                if kind == LoanEnded { format!("{}: {why}", summarise(entry)) } else { summarise(entry) }
            }
            Saturated | Released => {
                self.refusals.clear();
                self.expects_borrowed = false;
                format!("{}: {why}", summarise(entry))
            }
            Leader => format!("{} at term {}", summarise(entry), facts.term.unwrap_or_default()),
            QuorumLost => match facts.missing.as_slice() {
                [] => detail.to_owned(),
                names => format!("no majority without {}; see mutirao status {address}", names.join(", ")),
            },
            GroupLeft => format!("{}: {why}", summarise(entry)),
            // These events need the user's attention, so include the cause.
            StoreFailed | WorkerQuarantined => format!("{}: {detail}", summarise(entry)),
            _ => summarise(entry),
        };
        vec![line]
    }

    /// The line to print for a worker's event. The worker's log already says where it moves and why.
    pub fn worker_line(entry: &HistoryEntry) -> Option<String> {
        let own = &entry.master_name;
        match EventKind::parse(&entry.state)? {
            WorkerJoined => Some(match &entry.facts.master {
                Some(master) => format!("{own} works for {master}"),
                None => format!("{own} {}", entry.detail),
            }),
            WorkerLost => Some(format!("{own} has lost its master, which {}", entry.detail)),
            WorkerLeft | PeerAlive | PeerLearnt => None,
            _ => Some(summarise(entry)),
        }
    }

    fn negotiation(&mut self, kind: EventKind, peer: String, own: &str, why: &str, facts: &Facts) -> Vec<String> {
        let lender = facts.lender.as_deref().unwrap_or("another master");
        let count = counted(facts.workers.unwrap_or_default().into(), "worker");
        if kind == LoanAsked {
            let line = format!("{own} asks {lender} for {count}");
            let Some((_, pending)) = self.refusals.get_mut(&peer) else { return vec![line] };
            *pending = Some(line);
            return Vec::new();
        }
        let (last, request) = self.refusals.remove(&peer).unwrap_or_default();
        let requester = facts.borrower.as_deref();
        let outcome = if kind == LoanRefused {
            let reason = plain_refusal(why);
            let line = match requester {
                Some(requester) => format!("{own} refuses {requester}: {reason}"),
                None => reason,
            };
            self.refusals.insert(peer, (line.clone(), None));
            line
        } else {
            self.expects_borrowed |= requester.is_none();
            requester.map_or_else(
                || format!("{lender} has promised {count}"),
                |requester| format!("{requester} asks for help, and {own} agrees"),
            )
        };
        if outcome == last { Vec::new() } else { request.into_iter().chain([outcome]).collect() }
    }
}

/// Simplifies a loan refusal for display. Drops the protocol's reason code and all figures, except the number of
/// workers that the lender keeps for itself.
fn plain_refusal(detail: &str) -> String {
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

#[cfg(test)]
mod tests {
    use mutirao_wire::{HistoryKind, ServerId};

    use super::*;

    fn formatted_lines(master: &str, events: &[(&str, &str, &str, &Facts)]) -> Vec<String> {
        let entry = |&(state, about, detail, facts): &(&str, &str, &str, &Facts)| HistoryEntry {
            kind: HistoryKind::Loan,
            state: state.into(),
            age: Default::default(),
            seq: 1,
            master: ServerId::new(master).unwrap(),
            master_name: master.into(),
            about: Some(about.into()),
            loan: None,
            service: None,
            method: None,
            worker: None,
            worker_name: Some(about.into()),
            detail: detail.into(),
            facts: Box::new(facts.clone()),
        };
        let mut formatter = EventFormatter::default();
        events.iter().map(entry).flat_map(|entry| formatter.master_lines(&entry, &"h:1".parse().unwrap())).collect()
    }

    #[test]
    fn a_borrower_prints_each_new_answer_after_its_request() {
        let none = &Facts::default();
        let beta = &Facts { workers: Some(1), ..Facts::lent_by("beta") };
        let asks = ("LOAN_ASKED", "b", "beta is asked for 1 worker: 8 jobs waiting, capacity=5", beta);
        let refusal = "beta refuses: no_workers_available: no worker is idle (0 of 0 workers here idle, keep=1)";
        let refused = ("LOAN_REFUSED", "b", refusal, none);
        let accepted = ("LOAN_ACCEPTED", "b", "beta has promised 1 worker (1 requested)", beta);
        let joined = ("WORKER_JOINED", "w2", "w2 from 10.0.0.1: 1 slot; borrowed from b", beta);
        let borrowed = ("WORKER_BORROWED", "w2", "w2 of beta works here on loan 1", none);
        let request = "alpha asks beta for 1 worker";
        assert_eq!(
            formatted_lines("alpha", &[asks, refused, asks, refused, asks, accepted, joined, borrowed]),
            [request, "beta refuses: no worker is idle", request, "beta has promised 1 worker", "w2 is lent to alpha"]
        );
    }

    #[test]
    fn a_lender_prints_only_the_departures_that_no_loan_explains() {
        let none = &Facts::default();
        let alpha = &Facts::lent_to("alpha");
        let left = ("WORKER_LEFT", "w2", "w2: it left", none);
        let lent = ("WORKER_LENT", "w2", "w2 goes to alpha on loan 1", alpha);
        let back = ("WORKER_RETURNED", "w2", "w2: loan 1 to alpha: the worker returned", alpha);
        assert_eq!(
            formatted_lines("beta", &[lent, left, back, ("WORKER_JOINED", "w2", "w2 from 10.0.0.1", none), left]),
            ["w2 is lent to alpha", "w2 is back from alpha", "w2 has left beta"]
        );
    }
}
