//! A member whose state was restored from a copy. It may have forgotten entries that it has confirmed, so its vote
//! could elect a leader that lacks them.
//!
//! It follows a leader like any member, and is an ordinary one again when it has caught up. Until then it supports only
//! the candidate with the longest log of all voters, itself included. Each voter without a leader states the end of its
//! log in its pre-votes. So when a whole group is restored, the newest copy wins, in whatever order the masters start.
//!
//! A voter is not waited for if it has lost its state, or after the time in which the group would remove it.

use mutirao_sorted::SortedMap;
use mutirao_state_machine::LogLevel;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{Agree, AgreeKind, Elect, ElectKind, RaftId};

use super::Notice;
use super::state_machine::Group;
use crate::election::PeerMessage;

/// What a restored member has learnt since its start.
#[derive(Clone, Debug)]
pub(super) struct CatchUp {
    since: Time,
    /// The term and index of the last entry of each candidate.
    log_ends: SortedMap<RaftId, (u64, u64)>,
    /// The term of the leader, and the index at which its log ended when it first sent entries.
    goal: Option<(u64, u64)>,
}

impl Group {
    /// Declares that the stored state is a copy which may be outdated. [`Notice::CaughtUp`] follows when it no longer
    /// is.
    pub fn restored(&mut self, now: Time) {
        self.is_restored_alone = true;
        self.catch_up = Some(CatchUp { since: now, log_ends: SortedMap::new(), goal: None });
    }

    /// Whether a message may reach the Raft engine.
    pub(super) fn admits(&mut self, message: &PeerMessage, now: Time) -> bool {
        let (Some(catch_up), Some(active)) = (&mut self.catch_up, &self.active) else { return true };
        let own = active.engine.last();
        let candidate = match message {
            PeerMessage::Elect(Elect { envelope, kind: ElectKind::Vote { last_log_term, last_log_index, .. } }) => {
                catch_up.log_ends.insert(envelope.from, (*last_log_term, *last_log_index));
                (*last_log_term, *last_log_index)
            }
            PeerMessage::Elect(_) => return false,
            PeerMessage::Vote(vote) if vote.granted => own,
            PeerMessage::Agree(Agree { envelope, kind: AgreeKind::Append { prev_log_index, entries, .. } }) => {
                if catch_up.goal.is_none_or(|(term, _)| term < envelope.term) {
                    catch_up.goal = Some((envelope.term, prev_log_index.saturating_add(entries.len() as u64)));
                }
                return true;
            }
            _ => return true,
        };
        let is_longest = catch_up.log_ends.values().all(|end| *end <= candidate);
        is_longest && self.awaited(now).is_empty()
    }

    /// The voters that have not stated the end of their log, although a restored member needs that.
    pub(super) fn awaited(&self, now: Time) -> Vec<RaftId> {
        let (Some(catch_up), Some(active)) = (&self.catch_up, &self.active) else { return Vec::new() };
        let has_lost_state = |id: &RaftId| {
            let address = active.ledger.member(*id).map(|member| &member.address);
            let mut there = self.view.masters.iter().filter(|sight| sight.alive && Some(&sight.address) == address);
            there.any(|sight| sight.presence.group_id.as_ref() != Some(&active.membership.group_id))
        };
        let mut voters = if catch_up.since + self.forget > now { active.voters() } else { Vec::new() };
        voters.retain(|id| *id != active.membership.raft_id && !catch_up.log_ends.contains_key(id));
        voters.retain(|id| !has_lost_state(id));
        voters
    }

    /// Why a restored member has no leader. `who` names the voters that it waits for.
    pub(super) fn waits_after_restore(&self, who: &str) -> Option<String> {
        self.catch_up.as_ref()?;
        Some(format!(
            "this master was restored from a copy, and waits for {who}, whose ledger may be newer. Restore and start them, or \
             start them once with --fresh. A majority goes on without them after {} s (--forget), and `node member recover` lets this \
             master go on alone",
            Seconds(self.forget)
        ))
    }

    /// Ends the special rules when this member has caught up, or has left the group that it was restored to.
    pub(super) fn check_catch_up(&mut self, now: Time) {
        // Once others have voted, an outdated heartbeat of a leader that has just left must not pass for a newer group.
        self.is_restored_alone &= self.active.as_ref().is_some_and(|active| active.voters().len() == 1);
        if self.is_restored_alone && self.has_outgrown_copy() {
            self.give_up("it was restored from a copy that is older than the other members", now);
        }
        let Some(catch_up) = &self.catch_up else { return };
        let is_done = self.active.as_ref().is_none_or(|active| {
            let is_reached = |(term, index)| term == active.standing.term && active.ledger.index() >= index;
            active.leads() || catch_up.goal.is_some_and(is_reached)
        });
        if is_done {
            self.catch_up = None;
            self.out.log(LogLevel::Info, "this master takes part in elections again after its restore".to_owned());
            self.out.notice(Notice::CaughtUp);
        }
    }

    /// Whether this member leads as the only voter of its copy, although the group has grown since and has a leader.
    fn has_outgrown_copy(&self) -> bool {
        let Some(active) = self.active.as_ref().filter(|it| it.leads()) else { return false };
        let mut others = self.view.masters.iter().filter(|sight| sight.alive);
        others.any(|sight| {
            let is_ours = sight.presence.group_id.as_ref() == Some(&active.membership.group_id);
            is_ours && sight.presence.leader.as_ref().is_some_and(|leader| *leader != self.own.server_id)
        })
    }
}
