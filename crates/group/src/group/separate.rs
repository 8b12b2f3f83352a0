//! Two groups of the same name that meet, and a stored group that may make way for another.
//!
//! A group without other members and without content joins the other one by itself. Otherwise the operator is told the
//! next command. No master gives up its group for one that has no leader, because nobody could admit it there.

use mutirao_state_machine::masters::{Sight, View};
use mutirao_state_machine::{LogLevel, StoredGroup};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Command, ErrorCode, EventKind, LedgerItem, NewMember, RaftId};

use super::state_machine::Group;
use crate::ledger::Ledger;

/// The other members of a stored group that has no trace of a setting, a lock, an app or an adoption. `None` for any
/// other group, for one that never had a second member, and if the ledger has not arrived.
pub fn others_in_unused(stored: &StoredGroup) -> Option<Vec<NewMember>> {
    let own = stored.membership.as_ref()?.raft_id;
    let mut ledger = Ledger::restored(&stored.snapshot.as_ref()?.1).ok()?;
    // Entries beyond the commit index count too, because another member may know that they are committed.
    for entry in &stored.entries {
        if let LedgerItem::Command(command) = &entry.what
            && matches!(**command, Command::Set { .. } | Command::Acquire { .. })
        {
            return None;
        }
        ledger.apply(entry);
    }
    let others = ledger.members().filter(|(id, _)| *id != own).map(|(_, member)| member.clone());
    let had_others = own != RaftId(1) || ledger.next_raft_id() > RaftId(2);
    (had_others && ledger.has_nothing_lasting()).then(|| others.collect())
}

/// Whether the group of this master can admit a member, as far as heartbeats show.
fn can_admit(view: &View, master: &Sight) -> bool {
    let mut members = view.masters.iter().filter(|sight| sight.presence.group_id == master.presence.group_id);
    master.presence.sees <= 1 || members.any(|sight| sight.alive && sight.presence.leader.is_some())
}

impl Group {
    /// Joins another group of the same name, or reports it once both sides have had the time to merge by themselves.
    pub(super) fn check_other_groups(&mut self, now: Time) {
        let Some(active) = &mut self.active else { return };
        let own = &active.membership.group_id;
        let other = self.view.masters.iter().find_map(|sight| {
            let id = sight.presence.group_id.as_ref()?;
            let meets = sight.alive && sight.group == self.own.group && id != own && Some(id) != self.given_up.as_ref();
            meets.then_some((sight, id))
        });
        let Some((sight, other)) = other else { return };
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
        let here = if self.own.address.is_wildcard() { String::new() } else { format!(" --to {}", self.own.address) };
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
