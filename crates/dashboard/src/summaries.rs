//! Summarises a history entry in one short sentence, without ids, epochs or numbers.
//!
//! All masters' reports of the same event get the same summary, which is how duplicates are recognised.

use mutirao_wire::EventKind::{self, *};
use mutirao_wire::log_text::before;
use mutirao_wire::{HistoryEntry, LoanView};

use super::key_of;

/// Whether events of this kind are minor, such as the steps in negotiating a loan or recurring notices. They are hidden
/// by default.
pub(super) fn is_routine(kind: &str) -> bool {
    matches!(EventKind::parse(kind), Some(LoanAsked | LoanAccepted | LoanRefused | PeerLearnt | Hot | Cool))
}

/// Whether an entry is about a loan of slots.
pub(super) fn is_slot_loan(entry: &HistoryEntry) -> bool {
    entry.loan.as_ref().is_some_and(|loan| loan.as_str().starts_with(LoanView::SLOT_LOAN_PREFIX))
}

pub(super) fn summarise(entry: &HistoryEntry) -> String {
    let master = entry.master_name.as_str();
    let detail = entry.detail.as_str();
    let subject = entry.worker_name.as_deref().or(entry.facts.name.as_deref()).unwrap_or("A node");
    let summary = match EventKind::parse(&entry.state) {
        Some(PeerAlive) => Some(format!("{subject} is alive")),
        Some(PeerTimeout) => Some(format!("{subject} does not answer")),
        Some(PeerLeft) => Some(format!("{subject} has stopped")),
        Some(Stopping) => Some(format!("{master} has stopped")),
        Some(PeerReplaced) => Some(format!("Another master answers at the address of {subject}")),
        Some(PeerForgotten) => Some(format!("{subject} is no longer listed")),
        Some(Saturated) => Some(format!("{master} is saturated")),
        Some(Released) => Some(format!("{master} is no longer saturated")),
        Some(Hot) => Some(format!("The CPU of {master} is busy")),
        Some(Cool) => Some(format!("The CPU load of {master} is normal again")),
        Some(WorkerJoined) => Some(format!("{subject} has joined {master}")),
        Some(WorkerLeft) => Some(format!("{subject} has left {master}")),
        Some(WorkerLost) => Some(format!("{master} has lost {subject}")),
        Some(WorkerQuarantined) => Some(format!("{subject} fails too often, and gets no jobs for a while")),
        Some(WorkerAdopted) => Some(format!("{} now works for another master, which has taken it over", worker(entry))),
        Some(kind @ (WorkerLent | WorkerBorrowed | WorkerRecalled | WorkerReturned | LoanEnded)) => {
            summarise_loan(kind, entry)
        }
        Some(StoreFailed) => Some(format!("The disk of {master} is failing")),
        Some(StoreSlow) => Some(format!("The disk of {master} is slow")),
        Some(StoreWell) => Some(format!("The disk of {master} works again")),
        Some(Leader) if entry.facts.is_preliminary => Some(format!("{master} has found the leader")),
        Some(Leader) => Some(format!("{subject} leads the group")),
        Some(GroupJoined) if entry.facts.is_founder => Some(format!("{master} has founded the group")),
        Some(GroupJoined) if entry.facts.is_preliminary => Some(format!("{master} is admitted to the group")),
        Some(MemberAdmitted) => entry.facts.name.as_ref().map(|name| format!("{name} has joined the group")),
        Some(GroupLeft) => Some(format!("{master} has left the group")),
        Some(MemberRemoved) => Some("The group has removed a master".to_owned()),
        Some(QuorumLost) => Some("The group has lost its majority".to_owned()),
        Some(QuorumBack) => Some("The group has a majority again".to_owned()),
        Some(ServiceCrashed) => Some(before(detail, ": ").to_owned()),
        _ => None,
    };
    summary.unwrap_or_else(|| before(detail, "; ").replace('`', ""))
}

/// Summarises a loan event. Lender and borrower word it differently, so the summary names only the worker and the
/// borrower.
fn summarise_loan(kind: EventKind, entry: &HistoryEntry) -> Option<String> {
    let worker = worker(entry);
    let borrower = key_of(entry.facts.borrower.as_deref().unwrap_or(&entry.master_name));
    let only_slots = is_slot_loan(entry);
    Some(match kind {
        WorkerLent | WorkerBorrowed if only_slots => format!("{worker} helps {borrower}"),
        WorkerLent | WorkerBorrowed => format!("{worker} is lent to {borrower}"),
        WorkerReturned if only_slots => format!("{worker} no longer helps {borrower}"),
        WorkerReturned => format!("{worker} is back from {borrower}"),
        WorkerRecalled if only_slots => {
            format!("{worker} stops a job of {} to run a job of its own master", entry.facts.borrower.as_ref()?)
        }
        WorkerRecalled => format!("{worker} is asked to return from {borrower}"),
        _ => format!("The loan of {worker} has ended"),
    })
}

fn worker(entry: &HistoryEntry) -> String {
    entry.worker_name.clone().or_else(|| entry.about.as_deref().map(key_of)).unwrap_or_else(|| "A worker".to_owned())
}
