//! A member that is about to be switched off gives its leadership away, and lets others stand for election first.

use mutirao_wire::time::Time;
use mutirao_wire::{RaftId, ServerId};

use super::state_machine::Group;

impl Group {
    /// Hands the leadership to a voter that `may_lead`. Call it repeatedly, because a transfer can fail, and this
    /// member is elected again if no other can be.
    pub fn retire(&mut self, may_lead: impl Fn(&ServerId) -> bool, now: Time) {
        let heir = self.heir(may_lead);
        let Some(active) = &mut self.active else { return };
        active.engine.defer(true);
        if let Some(heir) = heir {
            // This fails only if a transfer is in progress, or the heir has just gone.
            let _ = active.engine.transfer(heir, now);
            self.carry_out(now);
        }
    }

    /// Undoes [`Group::retire`].
    pub fn serve_again(&mut self) {
        if let Some(active) = &mut self.active {
            active.engine.defer(false);
        }
    }

    /// The voter to take over. `None`: this member does not lead, or nobody can take over.
    pub fn heir(&self, may_lead: impl Fn(&ServerId) -> bool) -> Option<RaftId> {
        let active = self.active.as_ref().filter(|active| active.leads())?;
        let own = active.membership.raft_id;
        let voters = active.engine.view().members.voters;
        let others =
            active.known(&self.view).into_iter().filter(|it| it.raft_id != own && voters.contains(&it.raft_id));
        others.into_iter().find(|it| it.reachable && it.caught_up && may_lead(&it.server_id)).map(|it| it.raft_id)
    }

    /// The ids and names of the other voters. Empty if this member does not vote.
    pub fn fellow_voters(&self) -> Vec<(&ServerId, &str)> {
        let Some(active) = &self.active else { return Vec::new() };
        let own = active.membership.raft_id;
        let voters = active.voters();
        let others = voters.iter().filter(|id| **id != own && voters.contains(&own));
        others.filter_map(|id| active.ledger.member(*id)).map(|it| (&it.server_id, it.name.as_str())).collect()
    }
}
