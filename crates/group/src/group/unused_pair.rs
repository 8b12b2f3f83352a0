//! Dissolves an *unused pair*: a two-member group that has never committed any data. Two masters that merely monitor
//! each other form such a group, and it must not block either of them when it is later started alone.
//!
//! With two voters, both store every entry before it is committed. If one voter's log holds only membership entries,
//! the other therefore cannot have committed anything else, and the group can be abandoned without loss. That happens
//! in two cases:
//!
//! - This master was started without peers, has had no contact with the other since, and receives a request. It founds
//!   a new group.
//! - The other master says that it is no longer in this group. This one searches for a group again.
//!
//! A learner cannot know what the sole voter has committed by itself, so it never abandons the group.

use mutirao_wire::time::Time;
use mutirao_wire::{LedgerItem, RaftId, ServerId};

use super::pending::PendingRequest;
use super::state_machine::ConsensusGroup;

impl ConsensusGroup {
    /// Sets how many peers the operator has configured. Unless this is called, a master never abandons an unused
    /// two-member group to continue alone.
    pub fn set_peer_count(&mut self, count: usize) {
        self.peer_count = Some(count);
    }

    /// Whether the group has only ever had two members, and neither its ledger nor its log holds anything but their
    /// membership.
    pub(super) fn is_unused_pair(&self) -> bool {
        let Some(active) = &self.active else { return false };
        let unapplied = active.engine.view().last.saturating_sub(active.ledger.index()) as usize;
        active.ledger.next_raft_id() == RaftId(3)
            && active.ledger.has_only_members()
            && active.engine.entries_tail(unapplied).iter().all(|entry| entry.what == LedgerItem::Empty)
    }

    /// The other voter of an unused two-member group, if it is missing and this member is certain to have every
    /// committed entry.
    fn missing_partner(&self, missing: &[RaftId]) -> Option<&ServerId> {
        // A restored member may have forgotten entries.
        let active = self.active.as_ref().filter(|_| self.catch_up.is_none())?;
        let [partner] = *missing else { return None };
        let is_sure = active.engine.view().members.voters.len() == 2 && self.is_unused_pair();
        Some(&active.ledger.member(partner).filter(|_| is_sure)?.server_id)
    }

    /// Whether a request should make this master found its own group, given the `missing` voters.
    pub(super) fn may_refound(&self, missing: &[RaftId]) -> bool {
        let is_alone = self.peer_count == Some(0) && self.settings.expect.is_none();
        is_alone
            && self.active.as_ref().is_some_and(|active| active.last_seen.is_empty())
            && self.missing_partner(missing).is_some_and(|partner| !self.view.is_alive(partner))
    }

    /// Founds a new group with only this master, and passes it this request and the waiting ones.
    pub(super) fn refound(&mut self, pending: PendingRequest, now: Time) {
        let held = self.requests.take_held();
        self.left_group = self.active.as_ref().map(|active| active.membership.group_id.clone());
        self.leave_group(
            "this node was started without --peer, and its group of two masters had no settings or locks to keep",
            now,
        );
        self.found_group(Vec::new(), now);
        for pending in held.into_iter().chain([pending]) {
            self.dispatch(pending, now);
        }
    }

    /// Leaves a two-member group that has never stored any data, if the other master has left it.
    pub(super) fn leave_if_partner_left(&mut self, now: Time) {
        let Some(missing) = self.missing_voters(now) else { return };
        let Some(master) = self.missing_partner(&missing).and_then(|partner| self.view.master(partner)) else { return };
        let own = self.active.as_ref().map(|active| &active.membership.group_id);
        // `sees` is 0 only if the master has not sent any group information yet, because a master always counts itself.
        if master.alive && master.presence.sees > 0 && master.presence.group_id.as_ref() != own {
            let why = format!("{} left the group, which had no settings or locks to keep", master.name);
            self.leave_group(&why, now);
        }
    }
}
