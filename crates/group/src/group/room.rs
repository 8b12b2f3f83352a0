//! Keeps room for the group's own needs among the leases and the pending requests, which it shares with clients.
//!
//! The leader decides this before it proposes an entry. The rules of the ledger stay those of older members.

use mutirao_wire::{Body, LeaseAction, MAX_LEASES};

use super::Group;
use super::pending::{MAX_WAITING, PendingRequest};
use crate::ledger::is_reserved;

/// The leases that clients may hold. The others are for the instances of apps.
pub(super) const MAX_CLIENT_LEASES: usize = MAX_LEASES - 2000;

/// How many requests may be pending when this one comes.
pub(super) fn most_waiting(request: &PendingRequest) -> usize {
    match (&request.body, request.lease()) {
        (_, Some((_, LeaseAction::Acquire { .. }))) | (Body::LeaseQuestion { .. } | Body::Fleet(_), _) => MAX_WAITING,
        (Body::Settings(query), _) if query.value.is_none() => MAX_WAITING,
        // Those who wait for leases must not keep the holders from renewing theirs.
        (Body::Lease(_) | Body::FleetLogs(_), _) => 2 * MAX_WAITING,
        _ => 3 * MAX_WAITING,
    }
}

impl Group {
    /// Whether this member's ledger has the lease, held or with a claimed tick.
    pub fn has_lease(&self, name: &str) -> bool {
        self.ledger().lease(name).is_some()
    }

    /// Whether a user would add a lease to as many of its own as are still free.
    pub fn is_share_used(&self, name: &str, is_own: impl Fn(&str) -> bool) -> bool {
        let all = self.ledger().lease_count();
        let own = || self.ledger().leases().filter(|lease| is_own(&lease.name)).count();
        2 * all >= MAX_CLIENT_LEASES && !self.has_lease(name) && own() >= MAX_CLIENT_LEASES.saturating_sub(all).max(1)
    }

    /// Whether a grant of this lease could take the room of apps. Grants that are not agreed yet count, too.
    pub(super) fn lacks_room_for(&self, name: &str) -> bool {
        let ledger = self.ledger();
        let held = || ledger.held_lease_names().filter(|name| !is_reserved(name)).count();
        ledger.lease_count() + self.requests.len() >= MAX_CLIENT_LEASES
            && ledger.lease(name).is_none_or(|lease| lease.holder.is_none())
            && held() + self.requests.proposed_grants() >= MAX_CLIENT_LEASES
    }
}
