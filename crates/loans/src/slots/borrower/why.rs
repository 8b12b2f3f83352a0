//! Explains what the lenders mean for jobs that wait.

use mutirao_wire::cause::Cause;
use mutirao_wire::text::counted;
use mutirao_wire::{Attempt, ServerId, ServiceName, quote};

use super::Lender;
use crate::slots::refusals::{MAX_LENGTH, concerning};
use crate::slots::{Lane, Slots};

/// Maximum number of masters that one sentence names.
const MAX_NAMED: usize = 3;

impl Slots {
    /// Why the jobs of a lane get no slot of others, as clauses. Empty if no lender is known.
    pub fn why_no_slot(&self, lane: &Lane) -> Vec<(Cause, String)> {
        let mut clauses = Vec::new();
        let mut asked = Vec::new();
        for (id, lender) in &self.borrowing.lenders {
            let Some(session) = &lender.session else { continue };
            let name = &lender.partner.name;
            let refusal = session.refusal.as_ref().and_then(|sentence| concerning(&session.refusals, sentence, lane));
            if !lane.needs.is_plain() && !lender.partner.takes_needs {
                clauses.push((Cause::TooOld, format!("{name} is too old for the options of this job")));
            } else if !self.may_go_to(id, lane) {
                clauses.push((Cause::Other, format!("the neighbour {name} may not get jobs of `{}`", lane.method)));
            } else if let Some((cause, clause)) = refusal {
                clauses.push((cause, format!("{name} {}", quote(clause, MAX_LENGTH))));
            } else if self.borrowing.released.keys().any(|worker| session.workers.contains(worker)) {
                clauses.push((Cause::Other, format!("an operator has released a worker of {name}")));
            } else if session.told.iter().any(|want| want.method == lane.method && want.needs == lane.needs) {
                asked.push(name.as_str());
            }
        }
        for (at, why) in self.links.unreached() {
            clauses.push((Cause::LenderAway, format!("the neighbour {at} is not connected: {why}")));
        }
        clauses.truncate(MAX_NAMED);
        if !asked.is_empty() {
            let verb = if asked.len() == 1 { "is asked, and has" } else { "are asked, and have" };
            clauses.push((Cause::Busy, format!("{} {verb} no free slot for it", listed(&asked))));
        }
        clauses
    }

    /// What this master borrows and asks for, as a sentence without its subject.
    pub fn why_asks(&self) -> String {
        let lenders = || self.borrowing.lenders.values();
        let using: Vec<&str> = lenders().filter(|it| it.running > 0).map(|it| it.partner.name.as_str()).collect();
        let is_told = |lender: &&Lender| lender.session.as_ref().is_some_and(|session| !session.told.is_empty());
        let asked: Vec<&str> = lenders().filter(is_told).map(|it| it.partner.name.as_str()).collect();
        let jobs: u64 = self.shortage.short().map(|(_, count)| count).sum();
        let asks = match (jobs, asked.is_empty()) {
            (0, _) => "asks nobody: no job waits that could run elsewhere".to_owned(),
            (_, true) => "asks nobody: no other master that lends slots is reached".to_owned(),
            (_, false) => format!("asks {} for slots, to run {} more", listed(&asked), counted(jobs, "job")),
        };
        match self.borrowing.running.len() {
            0 => asks,
            slots => format!("runs {} on slots of {}, and {asks}", counted(slots as u64, "job"), listed(&using)),
        }
    }

    /// The worker of an attempt that runs on a borrowed slot.
    pub fn borrowed_worker(&self, attempt: &Attempt) -> Option<&ServerId> {
        Some(&self.borrowing.running.get(attempt)?.worker)
    }

    /// How many jobs run at a lender, and what it refuses.
    pub(in crate::slots) fn borrowed_from(&self, id: &ServerId) -> (u32, Option<&str>) {
        let Some(lender) = self.borrowing.lenders.get(id) else { return (0, None) };
        (lender.running as u32, lender.session.as_ref().and_then(|session| session.refusal.as_deref()))
    }

    /// Whether a lender runs this service, or may: no heartbeat tells what a neighbour offers.
    pub fn may_find(&self, service: &ServiceName) -> bool {
        let has_neighbour = self.borrowing.lenders.values().any(|lender| lender.partner.grant.is_some());
        has_neighbour || self.borrowing.running.values().any(|it| it.lane.method.service == *service)
    }

    /// Whether this master has neighbours or other masters from which it borrows.
    pub fn has_lenders(&self) -> bool {
        !self.borrowing.lenders.is_empty()
    }

    /// Whether this master borrows slots from that one, or has no reason yet to doubt that it can.
    pub fn may_borrow_from(&self, peer: &ServerId) -> bool {
        self.borrowing.link_of(peer).is_some() || !self.links.has_missed_a_lender()
    }
}

/// `alpha`, `alpha and beta`, `alpha, beta, gamma and 2 more`.
fn listed(names: &[&str]) -> String {
    match names {
        [] => "nobody".to_owned(),
        [only] => (*only).to_owned(),
        [first @ .., last] if names.len() <= MAX_NAMED => format!("{} and {last}", first.join(", ")),
        _ => format!("{} and {} more", names[..MAX_NAMED].join(", "), names.len() - MAX_NAMED),
    }
}
