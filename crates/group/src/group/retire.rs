//! Prepares a member for shutdown: it transfers the leadership, and lets others stand for election first.

use mutirao_wire::time::Time;
use mutirao_wire::{RaftId, ServerId};

use super::state_machine::ConsensusGroup;

impl ConsensusGroup {
    /// Transfers the leadership to a voter that satisfies `may_lead`. Call it repeatedly, because a transfer can fail,
    /// and this member is re-elected if no other can win.
    pub fn retire(&mut self, may_lead: impl Fn(&ServerId) -> bool, now: Time) {
        let successor = self.successor(may_lead);
        let Some(active) = &mut self.active else { return };
        active.engine.set_defers(true);
        if let Some(successor) = successor {
            // This fails only if a transfer is in progress, or the successor has just disappeared.
            let _ = active.engine.transfer(successor, now);
            self.apply_raft_actions(now);
        }
    }

    /// Undoes [`ConsensusGroup::retire`].
    pub fn cancel_retirement(&mut self) {
        if let Some(active) = &mut self.active {
            active.engine.set_defers(false);
        }
    }

    /// The voter that should take over. `None` if this member is not the leader, or no voter qualifies.
    pub fn successor(&self, may_lead: impl Fn(&ServerId) -> bool) -> Option<RaftId> {
        let active = self.active.as_ref().filter(|active| active.is_leader())?;
        let own = active.membership.raft_id;
        let voters = active.engine.view().members.voters;
        let others =
            active.member_states(&self.view).into_iter().filter(|it| it.raft_id != own && voters.contains(&it.raft_id));
        others.into_iter().find(|it| it.reachable && it.caught_up && may_lead(&it.server_id)).map(|it| it.raft_id)
    }

    /// The ids and names of the other voters. Empty if this member does not vote.
    pub fn other_voters(&self) -> Vec<(&ServerId, &str)> {
        let Some(active) = &self.active else { return Vec::new() };
        let own = active.membership.raft_id;
        let voters = active.voters();
        let others = voters.iter().filter(|id| **id != own && voters.contains(&own));
        others.filter_map(|id| active.ledger.member(*id)).map(|it| (&it.server_id, it.name.as_str())).collect()
    }
}
