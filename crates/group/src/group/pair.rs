//! A group of two that has never agreed on anything. Two masters that only watch each other form one, and it must not
//! stand in the way when one of them is later started alone.
//!
//! Both of two voters store every entry before it is committed. So if the log of one of them holds nothing but members,
//! the other has committed nothing else either, and the group can be given up without loss. That happens in two cases:
//!
//! - This master was started without peers, has not heard the other one since, and gets a request. It founds a new
//!   group.
//! - The other master says that it is no longer in this group. This one searches for a group again.
//!
//! A member that has no vote yet cannot know what the other has committed alone, and so gives up nothing.

use mutirao_wire::time::Time;
use mutirao_wire::{LedgerItem, RaftId, ServerId};

use super::pending::PendingRequest;
use super::state_machine::Group;

impl Group {
    /// Tells how many peers the operator has configured. Without this call, no master goes on alone by itself.
    pub fn configured_peers(&mut self, count: usize) {
        self.peers = Some(count);
    }

    /// Whether the group has only ever had two members, and neither its ledger nor its log holds anything else.
    pub(super) fn is_unused_pair(&self) -> bool {
        let Some(active) = &self.active else { return false };
        let unapplied = active.engine.view().last.saturating_sub(active.ledger.index()) as usize;
        active.ledger.next_raft_id() == RaftId(3)
            && active.ledger.has_only_members()
            && active.engine.entries_tail(unapplied).iter().all(|entry| entry.what == LedgerItem::Empty)
    }

    /// The other voter of an unused pair, if it is missing and this member is sure to know all that was committed.
    fn missing_partner(&self, missing: &[RaftId]) -> Option<&ServerId> {
        // A restored member may have forgotten entries.
        let active = self.active.as_ref().filter(|_| self.catch_up.is_none())?;
        let [partner] = *missing else { return None };
        let is_sure = active.engine.view().members.voters.len() == 2 && self.is_unused_pair();
        Some(&active.ledger.member(partner).filter(|_| is_sure)?.server_id)
    }

    /// Whether a request makes this master found a group of its own, now that these voters are missing.
    pub(super) fn may_go_alone(&self, missing: &[RaftId]) -> bool {
        let is_alone = self.peers == Some(0) && self.settings.expect.is_none();
        is_alone
            && self.active.as_ref().is_some_and(|active| active.heard.is_empty())
            && self.missing_partner(missing).is_some_and(|partner| !self.view.is_alive(partner))
    }

    /// Founds a group of its own, and passes it this request and those that wait.
    pub(super) fn go_alone(&mut self, pending: PendingRequest, now: Time) {
        let held = self.requests.take_held();
        self.given_up = self.active.as_ref().map(|active| active.membership.group_id.clone());
        self.give_up("it was started without --peer, and the group of two had never agreed on anything", now);
        self.found(Vec::new(), now);
        for pending in held.into_iter().chain([pending]) {
            self.dispatch(pending, now);
        }
    }

    /// Gives up an unused pair that the other master has left.
    pub(super) fn follow_partner(&mut self, now: Time) {
        let Some(missing) = self.missing(now) else { return };
        let Some(sight) = self.missing_partner(&missing).and_then(|partner| self.view.master(partner)) else { return };
        let own = self.active.as_ref().map(|active| &active.membership.group_id);
        // A master that has not said anything about its group yet sees nobody, not even itself.
        if sight.alive && sight.presence.sees > 0 && sight.presence.group_id.as_ref() != own {
            let why = format!("{} has left it, and it had never agreed on anything", sight.name);
            self.give_up(&why, now);
        }
    }
}
