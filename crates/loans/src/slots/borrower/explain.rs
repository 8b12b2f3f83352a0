//! Explains to users why waiting jobs get no borrowed slots, and what this master is borrowing.

use mutirao_wire::cause::Cause;
use mutirao_wire::text::counted;
use mutirao_wire::{Attempt, ServerId, quote};

use super::LenderState;
use crate::slots::refusals::{MAX_LENGTH, find_applicable};
use crate::slots::{ReadyQueueInfo, SlotLoans};

/// Maximum number of masters named in one message.
const MAX_NAMED: usize = 3;

impl SlotLoans {
    /// The reasons why the jobs of a ready queue get no borrowed slot. Empty if no lender is known.
    pub fn why_no_slot(&self, ready_queue: &ReadyQueueInfo) -> Vec<(Cause, String)> {
        let mut clauses = Vec::new();
        let mut asked = Vec::new();
        if self.is_kept_from_neighbours(ready_queue) {
            let clause = "no neighbour is asked, because a job leaves its lab only with --neighbours, and only if it \
                would take no private file along";
            clauses.push((Cause::Other, clause.to_owned()));
        }
        for lender in self.lenders_for(ready_queue) {
            let Some(session) = &lender.session else { continue };
            let name = &lender.partner.name;
            let refusal = find_applicable(&session.refusals, ready_queue);
            if !ready_queue.needs.is_plain() && !lender.partner.accepts_needs {
                clauses.push((
                    Cause::TooOld,
                    format!("{name} runs a release that is too old for the options of this job"),
                ));
            } else if !self.may_run_at(&lender.partner.id, ready_queue) {
                clauses.push((
                    Cause::Other,
                    format!("the neighbour {name} is not allowed to run jobs of `{}`", ready_queue.method),
                ));
            } else if let Some((cause, clause)) = refusal {
                clauses.push((cause, format!("{name} {}", quote(clause, MAX_LENGTH))));
            } else if self.borrowing.released.keys().any(|worker| session.workers.contains(worker)) {
                clauses.push((
                    Cause::Other,
                    format!("a worker of {name} is not used for now, because an administrator released it"),
                ));
            } else if session
                .sent_wants
                .iter()
                .any(|want| want.method == ready_queue.method && want.needs == ready_queue.needs)
            {
                asked.push(name.as_str());
            }
        }
        if !ready_queue.is_lab_only {
            for (at, why) in self.links.unreachable_neighbours() {
                clauses.push((Cause::LenderAway, format!("the neighbour {at} is not connected: {why}")));
            }
        }
        clauses.truncate(MAX_NAMED);
        if !asked.is_empty() {
            let verb = if asked.len() == 1 { "was asked, but has" } else { "were asked, but have" };
            clauses.push((Cause::Busy, format!("{} {verb} no free slot for it", join_names(&asked))));
        }
        clauses
    }

    /// Whether this master has a neighbour that the jobs of a ready queue could use, if they were allowed to leave the
    /// lab.
    pub fn is_kept_from_neighbours(&self, ready_queue: &ReadyQueueInfo) -> bool {
        self.borrowing.lenders.values().any(|lender| lender.is_missed_by(ready_queue))
    }

    /// Whether the jobs of a ready queue must stay in the lab, and have waited while a neighbour had a free slot.
    pub fn has_idle_neighbour(&self, ready_queue: &ReadyQueueInfo) -> bool {
        self.shortage.has_idle_neighbour(ready_queue)
    }

    /// Describes what this master borrows and requests, as text to follow the master's name.
    pub fn describe_borrowing(&self) -> String {
        let lenders = || self.borrowing.lenders.values();
        let using: Vec<&str> = lenders().filter(|it| it.running > 0).map(|it| it.partner.name.as_str()).collect();
        let is_asked = |lender: &&LenderState| {
            lender.session.as_ref().is_some_and(|session| !session.sent_wants.is_empty())
                && self.shortage.demand().any(|(ready_queue, _)| !lender.is_out_of_bounds(ready_queue))
        };
        let asked: Vec<&str> = lenders().filter(is_asked).map(|it| it.partner.name.as_str()).collect();
        let jobs: u64 = self.shortage.demand().map(|(_, count)| count).sum();
        let asks = match (jobs, asked.is_empty()) {
            (0, _) => "is not borrowing: no waiting job could run elsewhere".to_owned(),
            (_, true) if self.shortage.demand().all(|(ready_queue, _)| self.is_kept_from_neighbours(ready_queue)) => {
                "is not borrowing: the waiting jobs must stay in this lab (see --neighbours)".to_owned()
            }
            (_, true) => "is not borrowing: no lender is connected".to_owned(),
            (_, false) => format!("is asking {} for slots to run {} more", join_names(&asked), counted(jobs, "job")),
        };
        match self.borrowing.running.len() {
            0 => asks,
            slots => {
                format!("is running {} on slots of {}, and {asks}", counted(slots as u64, "job"), join_names(&using))
            }
        }
    }

    /// The worker of an attempt that runs on a borrowed slot.
    pub fn borrowed_worker(&self, attempt: &Attempt) -> Option<&ServerId> {
        Some(&self.borrowing.running.get(attempt)?.worker)
    }

    /// Whether an attempt runs on a slot of another master of this lab.
    pub fn runs_in_lab(&self, attempt: &Attempt) -> bool {
        let lender = self.borrowing.running.get(attempt).and_then(|it| self.borrowing.lenders.get(&it.lender));
        lender.is_some_and(|lender| self.is_same_lab(&lender.partner))
    }

    /// Whether a lender has been asked for slots for a ready queue, and has not refused.
    pub fn has_accepted_request(&self, lender: &ServerId, ready_queue: &ReadyQueueInfo) -> bool {
        self.borrowing.lenders.get(lender).and_then(|lender| lender.session.as_ref()).is_some_and(|session| {
            let refusal = find_applicable(&session.refusals, ready_queue);
            refusal.is_none()
                && session.sent_wants.iter().any(|it| it.method == ready_queue.method && it.needs == ready_queue.needs)
        })
    }

    /// The number of jobs running at a lender, and the lender's refusal message, if any.
    pub(in crate::slots) fn borrowed_from(&self, id: &ServerId) -> (u32, Option<&str>) {
        let Some(lender) = self.borrowing.lenders.get(id) else { return (0, None) };
        (lender.running as u32, lender.session.as_ref().and_then(|session| session.refusal.as_deref()))
    }

    /// Whether the service of a ready queue may be available on borrowed slots: one of its jobs is running on one, or a
    /// lender is a neighbour. A neighbour's services are unknown, because no heartbeat lists them.
    pub fn may_have_service(&self, ready_queue: &ReadyQueueInfo) -> bool {
        let runs_service = |lender: &LenderState| {
            let mut running = self.borrowing.running.values().filter(|it| it.lender == lender.partner.id);
            running.any(|it| it.ready_queue.method.service == ready_queue.method.service)
        };
        self.lenders_for(ready_queue).any(|lender| lender.partner.grant.is_some() || runs_service(lender))
    }

    /// Whether this master has a lender that it may ask about the jobs of a ready queue.
    pub fn may_ask_for(&self, ready_queue: &ReadyQueueInfo) -> bool {
        self.lenders_for(ready_queue).next().is_some()
    }

    /// Whether this master has any lenders, either neighbours or masters of its own cluster.
    pub fn has_lenders(&self) -> bool {
        !self.borrowing.lenders.is_empty()
    }

    /// Whether a master of another lab is among the lenders.
    pub fn has_neighbouring_lender(&self) -> bool {
        self.borrowing.lenders.values().any(|lender| lender.partner.grant.is_some())
    }

    /// Whether this master may be able to borrow slots from `peer`: it is connected to the peer as a borrower, or no
    /// connection to a lender in its own cluster is failing.
    pub fn may_borrow_from(&self, peer: &ServerId) -> bool {
        self.borrowing.link_of(peer).is_some() || !self.links.has_failed_lender_link()
    }
}

/// Formats a list of names as `alpha`, `alpha and beta`, or `alpha, beta, gamma and 2 more`.
fn join_names(names: &[&str]) -> String {
    match names {
        [] => "nobody".to_owned(),
        [only] => (*only).to_owned(),
        [first @ .., last] if names.len() <= MAX_NAMED => format!("{} and {last}", first.join(", ")),
        _ => format!("{} and {} more", names[..MAX_NAMED].join(", "), names.len() - MAX_NAMED),
    }
}
