//! Reserves part of the lease table and of the pending requests for the group's own use, so that clients cannot exhaust
//! them.
//!
//! The leader checks these quotas before it proposes an entry, so that the rules by which stored entries are applied
//! never change.

use mutirao_wire::{Body, LeaseAction, MAX_LEASES};

use super::ConsensusGroup;
use super::pending::{MAX_WAITING, PendingRequest};
use crate::ledger::is_reserved;

/// Maximum number of leases that clients may hold. The rest are for app instances.
pub(super) const MAX_CLIENT_LEASES: usize = MAX_LEASES - 2000;

/// How many requests may already be pending before this one is refused. More important kinds have higher limits.
pub(super) fn max_pending(request: &PendingRequest) -> usize {
    match (&request.body, request.lease()) {
        (_, Some((_, LeaseAction::Acquire { .. }))) | (Body::LeaseQuestion { .. } | Body::Apps(_), _) => MAX_WAITING,
        (Body::Settings(query), _) if query.value.is_none() => MAX_WAITING,
        // Renewals get a higher limit than acquisitions, so that clients waiting for leases cannot keep holders from
        // renewing theirs.
        (Body::Lease(_) | Body::AppLogs(_), _) => 2 * MAX_WAITING,
        _ => 3 * MAX_WAITING,
    }
}

impl ConsensusGroup {
    /// Whether this member's ledger has an entry for the lease: it is held, or it is free but records a schedule's last
    /// run.
    pub fn has_lease(&self, name: &str) -> bool {
        self.ledger().lease(name).is_some()
    }

    /// Whether a user must be refused the new lease `name`, so that one user cannot take them all. That is the case
    /// once the user has at least as many leases as are still free.
    pub fn exceeds_user_share(&self, name: &str, is_own: impl Fn(&str) -> bool) -> bool {
        let all = self.ledger().lease_count();
        let own = || self.ledger().leases().filter(|lease| is_own(&lease.name)).count();
        2 * all >= MAX_CLIENT_LEASES && !self.has_lease(name) && own() >= MAX_CLIENT_LEASES.saturating_sub(all).max(1)
    }

    /// Whether granting this lease could use capacity reserved for apps. Uncommitted grants count too.
    pub(super) fn exceeds_lease_quota(&self, name: &str) -> bool {
        let ledger = self.ledger();
        let held = || ledger.held_lease_names().filter(|name| !is_reserved(name)).count();
        ledger.lease_count() + self.requests.len() >= MAX_CLIENT_LEASES
            && ledger.lease(name).is_none_or(|lease| lease.holder.is_none())
            && held() + self.requests.proposed_grants() >= MAX_CLIENT_LEASES
    }
}
