//! Two groups of the same name that meet.
//!
//! A group without other members and without content joins the other one by itself. Otherwise the operator is told the
//! next command. No master gives up its group for one that has no leader, because nobody could admit it there.

use mutirao_state_machine::LogLevel;
use mutirao_state_machine::masters::{Implementation, Sight, View};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, ErrorCode, EventKind};

use super::state_machine::Group;

/// Whether the group of this master can admit a member, as far as heartbeats show.
pub(super) fn can_admit(view: &View, master: &Sight) -> bool {
    let mut members = view.masters.iter().filter(|sight| sight.presence.group_id == master.presence.group_id);
    master.presence.sees <= 1 || members.any(|sight| sight.alive && sight.presence.leader.is_some())
}

impl Group {
    /// Joins another group of the same name, or reports it once both sides have had the time to merge by themselves.
    pub(super) fn check_other_groups(&mut self, now: Time) {
        let Some(active) = &mut self.active else { return };
        let own = &active.membership.group_id;
        let others = self.view.masters.iter().filter_map(|sight| {
            let id = sight.presence.group_id.as_ref()?;
            let meets = sight.alive && sight.group == self.own.group && id != own && Some(id) != self.given_up.as_ref();
            // A third-party program may only claim to have a group.
            (meets && sight.implementation == Implementation::Native).then_some((sight, id))
        });
        let Some((sight, other)) = others.min_by_key(|(sight, _)| !can_admit(&self.view, sight)) else { return };
        let (met, reported) = *active.strangers.entry(other.clone()).or_insert((now, None));
        let can_admit = can_admit(&self.view, sight);
        // Of two bare groups the larger id yields. If it has not done so in time, it has content.
        let yields = sight.presence.sees > 1 || other < own || met + self.timeout <= now;
        if active.is_bare() && can_admit && yields {
            let why = format!("its group had no other member, and {} is in group {}", sight.name, other.short());
            return self.give_up(&why, now);
        }
        if reported == Some(can_admit) || now < met + self.timeout * 2 {
            return;
        }
        active.strangers.insert(other.clone(), (met, Some(can_admit)));
        let Sight { name, address, .. } = sight;
        let here = format!(" --to {}", self.own.address.for_this_machine());
        let advice = if can_admit {
            format!("To give up this node's settings and locks for those of {name}: `node member join {address}{here}`")
        } else if active.standing.leader.is_some() {
            format!("That group has no leader, so {name} must join this one; its log has the command")
        } else {
            format!(
                "Neither has a leader. If the missing members never come back, begin on one of the two nodes, here \
                 with `node member recover --confirm {own}{here}`; the other then shows how to join it"
            )
        };
        let detail = format!(
            "{name} at {address} is in another group `{}`: {}, this one is {}; they stay separate. {advice}",
            self.own.group,
            other.short(),
            own.short()
        );
        self.out.event(EventKind::GroupsMeet, Some(sight.server_id.clone()), detail.clone());
        self.out.log(LogLevel::Warn, detail);
    }

    /// Leaves the current group for that of the master at `target`, unless that would leave this node without any.
    /// Returns what has happened.
    pub(super) fn join_other(&mut self, target: &Address, now: Time) -> Result<String, (ErrorCode, String)> {
        let seen = self.view.masters.iter().find(|sight| sight.alive && sight.address == *target);
        if let Some((active, sight)) = self.active.as_ref().zip(seen) {
            if sight.presence.group_id.as_ref() == Some(&active.membership.group_id) {
                return Ok(format!("this node is already in the group of {target}"));
            }
            if sight.presence.group_id.is_some() && !can_admit(&self.view, sight) {
                let detail = format!(
                    "the group of {target} has no leader, so it cannot admit this node; nothing was changed. Start its \
                     missing members or see `node member recover --to {target}`, and try again"
                );
                return Err((ErrorCode::NoLeader, detail));
            }
        }
        self.join(target, now);
        Ok(format!("this node has left its group and asks to join the one at {target}"))
    }
}
