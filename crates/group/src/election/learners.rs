//! Keeps the cost of an idle group independent of its size.
//!
//! A *learner* is a member that receives the log but does not vote.
//!
//! In a group of more than [`FULL_MESH_LIMIT`], up-to-date learners get heartbeats in rotation and need no timer, and
//! voters get heartbeats half as often. Election timeouts are unchanged and entries are still sent to everyone
//! immediately, so elections and commits are as fast as in a small group.

use std::time::Duration;

use mutirao_state_machine::FULL_MESH_LIMIT;
use mutirao_wire::RaftId;
use mutirao_wire::time::Time;
use raft::eraftpb::MessageType;

use super::clock::ELECTION_TICKS;
use super::engine::RaftEngine;

/// The number of learners that get a heartbeat in each round.
const LEARNERS_PER_HEARTBEAT: usize = 2;

impl RaftEngine {
    /// The heartbeat interval of a learner in the rotation. `None` if the member gets every heartbeat.
    pub(crate) fn rotation_period(&self, id: RaftId) -> Option<Duration> {
        self.rotation_slot(id).map(|_| self.heartbeat_interval() * self.rotation_len() as u32)
    }

    /// The time between two heartbeats. It is doubled in a large group, provided that at least two heartbeats still
    /// arrive within an election timeout.
    pub(super) fn heartbeat_interval(&self) -> Duration {
        let is_sparse = self.is_large() && self.timing.heartbeat * 5 <= self.timing.election;
        self.timing.heartbeat * if is_sparse { 2 } else { 1 }
    }

    /// When a follower next checks how long the leader has been silent. In a large group it sleeps until a heartbeat is
    /// overdue.
    pub(super) fn next_silence_check(&self) -> Time {
        let step = self.last_tick + self.timing.heartbeat;
        if self.is_large() {
            step.max(self.leader_last_seen + self.heartbeat_interval() + self.timing.heartbeat / 2)
        } else {
            step
        }
    }

    fn is_large(&self) -> bool {
        self.current_members().voters.len() + self.current_members().learners.len() > FULL_MESH_LIMIT
    }

    /// Drops the queued heartbeats that learners do not need.
    pub(super) fn skip_learner_heartbeats(&mut self) {
        let mut messages = std::mem::take(&mut self.raw.raft.msgs);
        let raft = &self.raw.raft;
        messages.retain(|message| {
            message.get_msg_type() != MessageType::MsgHeartbeat
                || self
                    .rotation_slot(RaftId(message.to))
                    .is_none_or(|turn| turn == self.heartbeats_sent % self.rotation_len())
                || raft.prs().get(message.to).is_none_or(|it| it.matched < raft.raft_log.last_index())
                || !self.is_active(RaftId(message.to))
        });
        self.raw.raft.msgs = messages;
    }

    /// Brings a learner's election timer up to date before the learner handles a message, because learners in the
    /// rotation do not tick. A learner may be asked to vote before it learns of its own promotion. With a stale timer
    /// it would consider the leader alive, and refuse.
    pub(super) fn count_silence(&mut self, now: Time) {
        if self.rotation_slot(self.me).is_some() {
            self.last_tick = self.now;
            if now.since(self.leader_last_seen) >= self.timing.election {
                self.raw.raft.election_elapsed = ELECTION_TICKS as usize;
            }
        }
    }

    fn rotation_slot(&self, id: RaftId) -> Option<usize> {
        if !self.is_large() {
            return None;
        }
        self.current_members().learners.binary_search(&id).ok().map(|at| at / LEARNERS_PER_HEARTBEAT)
    }

    fn rotation_len(&self) -> usize {
        self.current_members().learners.len().div_ceil(LEARNERS_PER_HEARTBEAT)
    }
}
