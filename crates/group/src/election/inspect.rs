//! Read access to the state of an engine, and its invariants.

use mutirao_wire::{LedgerEntry, RaftId};
use raft::StateRole;

use super::convert::to_voter_sets;
use super::engine::RaftEngine;
use super::{MemberProgress, RaftLogView, RaftStatus};

impl RaftEngine {
    /// The current role, term and leader.
    pub(crate) fn status(&self) -> RaftStatus {
        self.status
    }

    /// Sets whether this member lets others stand for election first. It still leads if no other can.
    pub(crate) fn set_defers(&mut self, defers: bool) {
        self.clock.defers = defers;
    }

    /// The state of the log.
    pub(crate) fn view(&self) -> RaftLogView {
        let log = self.raw.store();
        RaftLogView {
            applied: self.applied,
            committed: self.raw.raft.raft_log.committed,
            last: log.last(),
            snapshot: log.head.index,
            members: self.current_members().clone(),
        }
    }

    /// Whether this member's current term and vote are durable.
    pub(crate) fn is_vote_durable(&self) -> bool {
        self.vote_seq <= self.written
    }

    /// Term and index of the last entry, committed or not.
    pub(crate) fn last(&self) -> (u64, u64) {
        let log = self.raw.store();
        (log.last_term(), log.last())
    }

    /// Whether this leader has applied all entries of earlier terms.
    pub(crate) fn is_current(&self) -> bool {
        self.raw.raft.apply_to_current_term()
    }

    /// The last `count` entries, oldest first, committed or not.
    pub(crate) fn entries_tail(&self, count: usize) -> Vec<LedgerEntry> {
        self.raw.store().tail(count)
    }

    /// The replication progress of the other members, ordered by id. Empty unless this member is the leader.
    pub(crate) fn progress(&self) -> Vec<MemberProgress> {
        if self.raw.raft.state != StateRole::Leader {
            return Vec::new();
        }
        let others = self.raw.raft.prs().iter().filter(|(id, _)| **id != self.me.0);
        let member = |id, matched| MemberProgress { id, matched, is_active: self.is_active(id) };
        let mut members: Vec<_> = others.map(|(id, progress)| member(RaftId(*id), progress.matched)).collect();
        members.sort_by_key(|member| member.id);
        members
    }

    /// Panics if the engine's state is inconsistent.
    pub(crate) fn check_invariants(&self) {
        let raft = &self.raw.raft;
        let log = self.raw.store();
        log.check_invariants();
        assert_eq!(raft.raft_log.last_index(), log.last(), "the log contains everything that the crate has appended");
        assert!(self.applied <= raft.raft_log.committed && raft.raft_log.committed <= log.last());
        let is_consistent = self.applied == raft.raft_log.applied || self.applied > raft.raft_log.persisted;
        assert!(is_consistent, "the crate counts entries as applied once they are durable");
        assert!(raft.term >= log.last_term(), "no entry has a future term");
        assert!(self.stash.is_empty() && self.stashed_text.is_none(), "nothing is stashed between two calls");
        assert!(self.waiting.iter().is_sorted_by_key(|waiting| waiting.seq));
        assert!(self.waiting.iter().all(|it| self.written < it.seq && it.seq <= self.last_seq));
        assert!(self.members.iter().is_sorted_by_key(|(since, _)| *since));
        assert_eq!(*self.current_members(), to_voter_sets(&raft.prs().conf().to_conf_state()));
        let leads = raft.state == StateRole::Leader;
        assert!(
            !leads || raft.prs().iter().all(|(_, progress)| progress.matched <= log.last()),
            "no member has more entries than the leader"
        );
        assert_eq!(self.leader_term, leads.then_some(raft.term));
        assert!(
            leads || (self.reads.is_empty() && self.snapshot_senders.is_empty()),
            "only leaders have pending reads and snapshot transfers"
        );
    }
}
