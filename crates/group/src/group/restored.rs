//! Election rules for a member restored from a backup. It may have lost entries that it had acknowledged, so its vote
//! could elect a leader that lacks them.
//!
//! The member follows a leader as usual, and becomes an ordinary member again once it has caught up. Until then it
//! supports only the candidate with the longest log of all voters, itself included. Leaderless voters report the end of
//! their log in their pre-votes, so when a whole group is restored, the newest backup wins regardless of the start
//! order.
//!
//! The restored member stops waiting for a voter's report if that voter has lost its state, or has been silent for so
//! long that the group would remove it.
//!
//! It keeps its number in the group, because joining as a new member needs a majority without it, which a restored
//! group or a group of two does not have.

use std::collections::BTreeMap;

use mutirao_state_machine::LogLevel;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{Agree, AgreeKind, Elect, ElectKind, RaftId};

use super::GroupNotice;
use super::state_machine::ConsensusGroup;
use crate::election::RaftMessage;

/// A restored member's progress in catching up with its group.
#[derive(Clone, Debug)]
pub(super) struct CatchUp {
    since: Time,
    /// The term and index of the last entry of each candidate.
    log_ends: BTreeMap<RaftId, (u64, u64)>,
    /// The point at which this member has caught up: the leader's term, and the last log index in the first append
    /// received in that term.
    goal: Option<(u64, u64)>,
}

impl ConsensusGroup {
    /// Marks the stored state as restored from a possibly outdated backup. [`GroupNotice::CaughtUp`] is emitted once
    /// the member has caught up.
    pub fn mark_restored(&mut self, now: Time) {
        self.is_restored_alone = true;
        self.catch_up = Some(CatchUp { since: now, log_ends: BTreeMap::new(), goal: None });
    }

    /// Whether a message may reach the Raft engine. While a restored member is catching up, vote requests and granted
    /// votes pass only if no voter is awaited and the candidate's log is the longest known. Other `Elect` messages are
    /// dropped.
    pub(super) fn admits(&mut self, message: &RaftMessage, now: Time) -> bool {
        let (Some(catch_up), Some(active)) = (&mut self.catch_up, &self.active) else { return true };
        let own = active.engine.last();
        let candidate = match message {
            RaftMessage::Elect(Elect { envelope, kind: ElectKind::Vote { last_log_term, last_log_index, .. } }) => {
                catch_up.log_ends.insert(envelope.from, (*last_log_term, *last_log_index));
                (*last_log_term, *last_log_index)
            }
            RaftMessage::Elect(_) => return false,
            RaftMessage::Vote(vote) if vote.granted => own,
            RaftMessage::Agree(Agree { envelope, kind: AgreeKind::Append { prev_log_index, entries, .. } }) => {
                if catch_up.goal.is_none_or(|(term, _)| term < envelope.term) {
                    catch_up.goal = Some((envelope.term, prev_log_index.saturating_add(entries.len() as u64)));
                }
                return true;
            }
            _ => return true,
        };
        let is_longest = catch_up.log_ends.values().all(|end| *end <= candidate);
        is_longest && self.awaited_voters(now).is_empty()
    }

    /// The voters whose last log position a restored member is still waiting to learn.
    pub(super) fn awaited_voters(&self, now: Time) -> Vec<RaftId> {
        let (Some(catch_up), Some(active)) = (&self.catch_up, &self.active) else { return Vec::new() };
        let has_lost_state = |id: &RaftId| {
            let address = active.ledger.member(*id).map(|member| &member.address);
            let mut there = self.view.masters.iter().filter(|master| master.alive && Some(&master.address) == address);
            there.any(|master| master.presence.group_id.as_ref() != Some(&active.membership.group_id))
        };
        let mut voters = if catch_up.since + self.forget > now { active.voters() } else { Vec::new() };
        voters.retain(|id| *id != active.membership.raft_id && !catch_up.log_ends.contains_key(id));
        voters.retain(|id| !has_lost_state(id));
        voters
    }

    /// Why a restored member has no leader. `who` names the voters that it waits for.
    pub(super) fn restore_wait_reason(&self, who: &str) -> Option<String> {
        self.catch_up.as_ref()?;
        Some(format!(
            "this master was restored from a backup, and is waiting for {who}, whose cluster state may be newer. \
             Restore and start them, or start them once with --fresh. A majority continues without them after {} s \
             (--forget), and `mutirao member recover` lets this master continue alone",
            Seconds(self.forget)
        ))
    }

    /// Lifts the election restrictions once this member has caught up, or has left the restored group.
    pub(super) fn check_catch_up(&mut self, now: Time) {
        // Stop checking for an outdated backup once there are other voters. A stale heartbeat that names a former
        // leader could otherwise be mistaken for proof that the group has moved on.
        self.is_restored_alone &= self.active.as_ref().is_some_and(|active| active.voters().len() == 1);
        if self.is_restored_alone && self.has_outgrown_backup() {
            self.leave_group("this node was restored from a backup that is older than the other members' state", now);
        }
        let Some(catch_up) = &self.catch_up else { return };
        let is_done = self.active.as_ref().is_none_or(|active| {
            let is_reached = |(term, index)| term == active.raft_status.term && active.ledger.index() >= index;
            active.is_leader() || catch_up.goal.is_some_and(is_reached)
        });
        if is_done {
            self.catch_up = None;
            self.out.log(LogLevel::Info, "this master takes part in elections again after its restore".to_owned());
            self.out.notice(GroupNotice::CaughtUp);
        }
    }

    /// Whether this member leads as the sole voter in its backup, although the real group has since grown and has
    /// another leader.
    fn has_outgrown_backup(&self) -> bool {
        let Some(active) = self.active.as_ref().filter(|it| it.is_leader()) else { return false };
        let mut others = self.view.masters.iter().filter(|master| master.alive);
        others.any(|master| {
            let is_ours = master.presence.group_id.as_ref() == Some(&active.membership.group_id);
            is_ours && master.presence.leader.as_ref().is_some_and(|leader| *leader != self.own.server_id)
        })
    }
}
