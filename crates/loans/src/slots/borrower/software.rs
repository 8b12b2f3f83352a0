//! Tracks the software that lenders report for their workers, and explains which lenders lack what a job needs.

use mutirao_wire::ServerId;

use super::LenderState;
use crate::slots::{ReadyQueueInfo, SlotLoans};

/// The `python3` version of a worker that a lender has offered.
#[derive(Clone, Copy, Debug)]
pub struct OfferedPython<'a> {
    pub worker: &'a ServerId,
    /// The version, such as `3.11`.
    pub version: &'a str,
    /// The name of the worker's master.
    pub lender: &'a str,
    pub is_same_lab: bool,
    pub is_neighbour: bool,
}

impl SlotLoans {
    /// The Python versions of the workers that lenders have offered on their current links.
    pub fn offered_pythons(&self) -> impl Iterator<Item = OfferedPython<'_>> {
        self.borrowing.lenders.values().flat_map(move |LenderState { partner, session, .. }| {
            let is_same_lab = self.is_same_lab(partner);
            let is_neighbour = partner.grant.is_some();
            let pythons = session.iter().flat_map(|session| session.pythons.iter());
            pythons.map(move |(worker, version)| OfferedPython {
                worker,
                version,
                lender: &partner.name,
                is_same_lab,
                is_neighbour,
            })
        })
    }

    /// Returns an explanation for each lender that lacks the software for the jobs of a ready queue.
    pub fn software_mismatches(&self, ready_queue: &ReadyQueueInfo) -> Vec<String> {
        let why = |LenderState { session, .. }: &LenderState| {
            let session = session.as_ref()?;
            let refusal = session.refusals.iter().find(|refusal| refusal.needs == ready_queue.needs)?;
            Some(format!("has {}", refusal.has.as_ref()?))
        };
        let explain =
            |lender: &LenderState| Some(format!("{} cannot run these jobs: it {}", lender.partner.name, why(lender)?));
        self.lenders_for(ready_queue).filter_map(explain).collect()
    }
}
