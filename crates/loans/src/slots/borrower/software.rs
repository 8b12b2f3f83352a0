//! What the lenders have told about the software of their workers.

use mutirao_wire::cause::Cause;
use mutirao_wire::software::TOO_OLD;
use mutirao_wire::{ServerId, conda};

use super::Lender;
use crate::slots::refusals::concerning;
use crate::slots::{Lane, Slots};

/// The `python3` of a worker that was offered.
#[derive(Clone, Copy, Debug)]
pub struct OfferedPython<'a> {
    pub worker: &'a ServerId,
    /// Such as `3.11`.
    pub version: &'a str,
    /// The name of its master.
    pub lender: &'a str,
    pub is_of_own_lab: bool,
}

impl Slots {
    /// The Pythons of the workers that lenders have offered on their current links.
    pub fn offered_pythons(&self) -> impl Iterator<Item = OfferedPython<'_>> {
        self.borrowing.lenders.values().flat_map(move |Lender { partner, session, .. }| {
            let is_of_own_lab = self.is_of_own_lab(partner);
            let pythons = session.iter().flat_map(|session| session.pythons.iter());
            pythons.map(move |(worker, version)| OfferedPython {
                worker,
                version,
                lender: &partner.name,
                is_of_own_lab,
            })
        })
    }

    /// A sentence about each lender that lacks the software for the jobs of a lane.
    pub fn misfits(&self, lane: &Lane) -> Vec<String> {
        let why = |Lender { partner, session, .. }: &Lender| {
            let session = session.as_ref()?;
            if !partner.takes_needs {
                return Some(format!("has {TOO_OLD}"));
            }
            if !session.refusals.is_empty() {
                let refusal = session.refusals.iter().find(|refusal| refusal.needs == lane.needs)?;
                return Some(format!("has {}", refusal.has.as_ref()?));
            }
            // Only earlier releases send a sentence without its clauses.
            match concerning(&[], session.refusal.as_ref()?, lane)? {
                (cause, _) if cause.is_misfit() && lane.needs.has_name(conda::NEED) => Some(format!("has {TOO_OLD}")),
                (Cause::NoPython, clause) => Some(clause.to_owned()),
                _ => None,
            }
        };
        let sentence = |lender: &Lender| Some(format!("{} cannot help: it {}", lender.partner.name, why(lender)?));
        self.borrowing.lenders.values().filter_map(sentence).collect()
    }
}
