//! Checks that lender, borrower, worker and ledger agree about each loan some time after the faults.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_wire::time::Time;
use mutirao_wire::{LoanState, LoanView};
use mutirao_worker::OwnershipView;
use serde_json::Value;

use crate::context::InvariantResult;
use crate::host::host_at;
use crate::machine::master_of;
use crate::network::HostId;

/// One master's view of its loans.
#[derive(Clone, Debug)]
pub(super) struct MasterLoanRecords {
    pub(super) host: HostId,
    pub(super) loans: Vec<LoanView>,
    /// The master's copy of the ledger, if it has one.
    pub(super) ledger: Option<Value>,
}

/// The current inconsistencies between loan records, with the time each was first seen.
#[derive(Clone, Debug, Default)]
pub(super) struct LoanInconsistencies {
    since: BTreeMap<String, Time>,
}

impl LoanInconsistencies {
    /// Updates the set of inconsistencies to `current`. Fails if any has lasted longer than `max_age`.
    pub(super) fn check(&mut self, now: Time, current: BTreeSet<String>, max_age: Duration) -> InvariantResult {
        self.since.retain(|what, _| current.contains(what));
        for what in current {
            let since = *self.since.entry(what.clone()).or_insert(now);
            if now.since(since) > max_age {
                return Err(format!("records still disagree {:?} after the last fault: {what}", now.since(since)));
            }
        }
        Ok(())
    }

    /// The description of one of the contradictions, if there are any.
    pub(super) fn first(&self) -> Option<String> {
        self.since.keys().next().cloned()
    }
}

/// Finds all inconsistencies between the loan records of native masters and workers.
pub(super) fn find_inconsistencies(
    masters: &[MasterLoanRecords],
    workers: &BTreeMap<HostId, OwnershipView>,
) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    let of = |host: HostId| masters.iter().find(|one| one.host == host);
    let has = |one: &MasterLoanRecords, out: bool, view: &LoanView| {
        // For a loan of slots, the lender and the borrower each use a different loan id, so match the records by worker
        // instead.
        let is_of_slots = |view: &LoanView| view.loan_id.as_str().starts_with("slots-");
        let is_same = |other: &LoanView| match is_of_slots(view) {
            true => is_of_slots(other) && other.worker == view.worker,
            false => other.loan_id == view.loan_id,
        };
        one.loans.iter().any(|other| other.out == out && is_same(other))
    };
    for one in masters {
        let host = one.host;
        let ledger = one.ledger.as_ref();
        let open = ledger.and_then(|ledger| ledger["LOANS"].as_array());
        for view in &one.loans {
            let worker = &view.worker;
            let id = &view.loan_id;
            let other = master_of(&view.peer).and_then(of);
            let is_active = view.status == LoanState::Active;
            if other.is_some_and(|other| is_active && !has(other, !view.out, view)) {
                let verb = if view.out { "lends" } else { "borrows" };
                all.insert(format!(
                    "master {host} {verb} {worker} on loan {id}, but {} does not know the loan",
                    view.peer
                ));
            }
            let written = open.is_none_or(|open| open.iter().any(|loan| loan["LOAN_ID"] == id.as_str()));
            if view.out && view.agreed && is_active && !written {
                all.insert(format!("loan {id} of master {host} is agreed on, but missing in the ledger"));
            }
        }
        for loan in open.into_iter().flatten() {
            let id = loan["LOAN_ID"].as_str().unwrap_or_default();
            let mine = loan["OWNER"].as_str().and_then(master_of) == Some(host);
            if mine && !one.loans.iter().any(|view| view.out && view.loan_id.as_str() == id) {
                all.insert(format!("loan {id} is open in the ledger, but its owner {host} does not know it"));
            }
        }
    }
    for (worker, assignment) in workers {
        let at = assignment.at.as_ref().map(host_at);
        if let Some(id) = &assignment.loan_id
            && let Some(master) = at.and_then(of)
            && !master.loans.iter().any(|view| !view.out && view.loan_id == *id)
        {
            all.insert(format!(
                "worker {worker} is at master {} on loan {id}, but that master does not know the loan",
                master.host
            ));
        }
    }
    all
}

/// The new owner of a worker, according to a ledger. `None` if it was not adopted.
pub(super) fn adopter_of(ledger: &Value, worker: HostId) -> Option<String> {
    let all = ledger["ADOPTED"].as_array()?;
    let it = all.iter().find(|it| it["WORKER_UUID"] == format!("worker-{worker}"))?;
    it["OWNER"].as_str().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{LoanId, ServerId};
    use serde_json::json;

    use super::*;

    fn view(out: bool, peer: &str) -> LoanView {
        LoanView {
            loan_id: LoanId::new("L").unwrap(),
            worker: ServerId::new("worker-9").unwrap(),
            out,
            peer: peer.to_owned(),
            status: LoanState::Active,
            epoch: None,
            lease: None,
            agreed: out,
            age: Duration::ZERO,
            done: 0,
            reason: String::new(),
            facts: Box::default(),
        }
    }

    fn records(host: HostId, loans: Vec<LoanView>, ledger: Option<Value>) -> MasterLoanRecords {
        MasterLoanRecords { host, loans, ledger }
    }

    #[test]
    fn a_loan_known_to_only_one_side_is_inconsistent() {
        let open = || Some(json!({ "LOANS": [{ "LOAN_ID": "L", "OWNER": "master-0" }] }));
        let lends = view(true, "master-1");
        let borrows = view(false, "master-0");
        let count = |masters: &[MasterLoanRecords]| find_inconsistencies(masters, &BTreeMap::new()).len();
        let whole = [records(0, vec![lends.clone()], open()), records(1, vec![borrows.clone()], open())];
        assert_eq!(count(&whole), 0);
        assert_eq!(count(&[records(0, vec![lends.clone()], open()), records(1, vec![], None)]), 1);
        assert_eq!(count(&[records(0, vec![], None), records(1, vec![borrows], None)]), 1);
        assert_eq!(count(&[records(0, vec![], open())]), 1);
        assert_eq!(count(&[records(0, vec![lends], Some(json!({ "LOANS": [] })))]), 1);
        assert_eq!(count(&[records(0, vec![view(true, "10.0.0.7:9101")], None)]), 0, "a foreign_master says nothing");
    }

    #[test]
    fn an_inconsistency_may_last_for_a_while() {
        let mut disputes = LoanInconsistencies::default();
        let at = |ms| Time::ZERO + Duration::from_millis(ms);
        let one = || BTreeSet::from(["x".to_owned()]);
        disputes.check(at(0), one(), Duration::from_secs(1)).unwrap();
        disputes.check(at(1000), one(), Duration::from_secs(1)).unwrap();
        assert!(disputes.check(at(1001), one(), Duration::from_secs(1)).is_err());
        disputes.check(at(1002), BTreeSet::new(), Duration::from_secs(1)).unwrap();
        assert_eq!(disputes.first(), None);
        disputes.check(at(1003), one(), Duration::from_secs(1)).unwrap();
        assert_eq!(disputes.first().as_deref(), Some("x"));
    }
}
