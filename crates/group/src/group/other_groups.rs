//! Handles two separate groups with the same name that discover each other.
//!
//! An empty single-member group joins the other one automatically. Otherwise the operator is told which command to run.
//! A master never leaves its group for a leaderless one, because that could not admit it.

use mutirao_state_machine::LogLevel;
use mutirao_state_machine::masters::{Implementation, MasterView, RegistryView};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, ErrorCode, EventKind};

use super::state_machine::ConsensusGroup;

/// Whether `master`'s group can admit a new member, judging by its heartbeats.
pub(super) fn can_admit(view: &RegistryView, master: &MasterView) -> bool {
    let mut members = view.masters.iter().filter(|peer| peer.presence.group_id == master.presence.group_id);
    master.presence.sees <= 1 || members.any(|peer| peer.alive && peer.presence.leader.is_some())
}

impl ConsensusGroup {
    /// Joins another group with the same name, or reports the conflict once both sides have had time to merge
    /// automatically.
    pub(super) fn check_other_groups(&mut self, now: Time) {
        let Some(active) = &mut self.active else { return };
        let own = &active.membership.group_id;
        let others = self.view.masters.iter().filter_map(|peer| {
            let id = peer.presence.group_id.as_ref()?;
            let meets = peer.alive && peer.group == self.own.group && id != own && Some(id) != self.left_group.as_ref();
            // A third-party program's claim to have a group is not trusted.
            (meets && peer.implementation == Implementation::Native).then_some((peer, id))
        });
        let Some((peer, other)) = others.min_by_key(|(peer, _)| !can_admit(&self.view, peer)) else { return };
        let (first_seen, reported) = *active.other_groups.entry(other.clone()).or_insert((now, None));
        let can_admit = can_admit(&self.view, peer);
        // Of two empty groups, the one with the larger id joins the other. If the other group should have joined this
        // one and has not done so within the timeout, it must hold data, so this node moves instead.
        let yields = peer.presence.sees > 1 || other < own || first_seen + self.timeout <= now;
        if active.is_unused() && can_admit && yields {
            let why = format!("the group had no other member, and {} is in group {}", peer.name, other.short());
            return self.leave_group(&why, now);
        }
        if reported == Some(can_admit) || now < first_seen + self.timeout * 2 {
            return;
        }
        active.other_groups.insert(other.clone(), (first_seen, Some(can_admit)));
        let MasterView { name, address, .. } = peer;
        let here = format!(" --to {}", self.own.address.for_this_machine());
        let advice = if can_admit {
            format!(
                "To give up this node's settings and locks for those of {name}, run \
                 `mutirao member join {address}{here}`"
            )
        } else if active.raft_status.leader.is_some() {
            format!("That group has no leader, so {name} must join this one; the log of {name} has the command")
        } else {
            format!(
                "Neither group has a leader. If the missing members never come back, recover one of the two \
                 nodes (this one: `mutirao member recover --confirm {own}{here}`); the other node then logs how to join"
            )
        };
        let detail = format!(
            "{name} at {address} is in another group `{}` (id {}; this node's is {}); they stay \
             separate. {advice}",
            self.own.group,
            other.short(),
            own.short()
        );
        self.out.event(EventKind::GroupsMeet, Some(peer.server_id.clone()), detail.clone());
        self.out.log(LogLevel::Warn, detail);
    }

    /// Leaves the current group to join that of the master at `target`, unless this node would end up without a group.
    /// Returns a description of the outcome.
    pub(super) fn join_other(&mut self, target: &Address, now: Time) -> Result<String, (ErrorCode, String)> {
        let seen = self.view.masters.iter().find(|peer| peer.alive && peer.address == *target);
        if let Some((active, peer)) = self.active.as_ref().zip(seen) {
            if peer.presence.group_id.as_ref() == Some(&active.membership.group_id) {
                return Ok(format!("this node is already in the group of {target}"));
            }
            if peer.presence.group_id.is_some() && !can_admit(&self.view, peer) {
                let detail = format!(
                    "the group of {target} has no leader, so it cannot admit this node; nothing was changed. Start its \
                     missing members or see `mutirao member recover --to {target}`, and try again"
                );
                return Err((ErrorCode::NoLeader, detail));
            }
        }
        self.join(target, now);
        Ok(format!("this node has left its group and asks to join the one at {target}"))
    }
}
