//! Keeps the cost of an idle group independent of its size.
//!
//! In a group of more than [`FEW_MASTERS`], learners that have all entries get heartbeats in turn, and need no timer.
//! Voters get them half as often. Election timeouts are the same and entries go to everybody at once, so elections and
//! commits are as fast as in a small group.

use std::time::Duration;

use mutirao_state_machine::FEW_MASTERS;
use mutirao_wire::RaftId;
use mutirao_wire::time::Time;
use raft::eraftpb::MessageType;

use super::clock::ELECTION_TICKS;
use super::engine::Engine;

/// Learners that get each heartbeat.
const PER_BEAT: usize = 2;

impl Engine {
    /// The time between two heartbeats for a member that gets them in turn. `None` if it gets all.
    pub(crate) fn round_of(&self, id: RaftId) -> Option<Duration> {
        self.turn_of(id).map(|_| self.beat_every() * self.turns() as u32)
    }

    /// The time between two heartbeats. At least two of them still arrive within an election timeout.
    pub(super) fn beat_every(&self) -> Duration {
        let is_sparse = self.is_large() && self.pace.heartbeat * 5 <= self.pace.election;
        self.pace.heartbeat * if is_sparse { 2 } else { 1 }
    }

    /// When a follower counts silence next. In a large group it sleeps until a heartbeat is overdue.
    pub(super) fn next_count(&self) -> Time {
        let step = self.ticked + self.pace.heartbeat;
        if self.is_large() { step.max(self.leader_heard + self.beat_every() + self.pace.heartbeat / 2) } else { step }
    }

    fn is_large(&self) -> bool {
        self.members_now().voters.len() + self.members_now().learners.len() > FEW_MASTERS
    }

    /// Drops the queued heartbeats that learners do not need.
    pub(super) fn spare_learners(&mut self) {
        let mut messages = std::mem::take(&mut self.raw.raft.msgs);
        let raft = &self.raw.raft;
        messages.retain(|message| {
            message.get_msg_type() != MessageType::MsgHeartbeat
                || self.turn_of(RaftId(message.to)).is_none_or(|turn| turn == self.beats % self.turns())
                || raft.prs().get(message.to).is_none_or(|it| it.matched < raft.raft_log.last_index())
                || !self.is_heard(RaftId(message.to))
        });
        self.raw.raft.msgs = messages;
    }

    /// Counts the leader's silence before a message is handled, in place of a timer. A candidate may know before this
    /// learner that it has become a voter, and it would refuse its vote while it believes that it hears a leader.
    pub(super) fn count_silence(&mut self, now: Time) {
        if self.turn_of(self.me).is_some() {
            self.ticked = self.now;
            if now.since(self.leader_heard) >= self.pace.election {
                self.raw.raft.election_elapsed = ELECTION_TICKS as usize;
            }
        }
    }

    fn turn_of(&self, id: RaftId) -> Option<usize> {
        let sets = Some(self.members_now()).filter(|_| self.is_large())?;
        sets.learners.binary_search(&id).ok().map(|at| at / PER_BEAT)
    }

    fn turns(&self) -> usize {
        self.members_now().learners.len().div_ceil(PER_BEAT)
    }
}
