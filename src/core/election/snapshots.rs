//! Sending and receiving snapshots.

use raft::{SnapshotStatus, StateRole};

use super::chunks::{Progress, Receiving};
use super::convert::snapshot_message;
use super::engine::Engine;
use super::{Action, PeerMessage};
use crate::time::Time;
use crate::wire::{Agree, AgreeAnswer, AgreeAnswerKind, AgreeKind, Envelope, RaftId, SnapshotHead};

impl Engine {
    /// Another process now runs this member. If its data directory was restored from a backup, entries may be missing.
    /// So this leader determines again how far the member's log reaches. Otherwise it would wait for ever for answers.
    pub(crate) fn restarted(&mut self, id: RaftId, now: Time) {
        self.observe(now);
        if self.raw.raft.state != StateRole::Leader || id == self.me {
            return;
        }
        let next = self.raw.raft.raft_log.last_index() + 1;
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(id.0) {
            progress.matched = 0;
            progress.become_probe();
            (progress.next_idx, progress.pending_snapshot) = (next, 0);
            self.sendings.remove(&id);
        }
        self.settle();
    }

    pub(super) fn take_piece(&mut self, envelope: &Envelope, head: SnapshotHead, piece: (u64, &str, bool)) {
        let raft = &self.raw.raft;
        if raft.term != envelope.term || raft.leader_id != envelope.from.0 || raft.state != StateRole::Follower {
            // A chunk shows who leads, like a heartbeat.
            let kind = AgreeKind::Heartbeat { leader_commit: 0, context: None };
            let _ = self.take_peer_message(PeerMessage::Agree(Agree { envelope: envelope.clone(), kind }));
        }
        self.raw.raft.election_elapsed = 0;
        self.clock.restart(self.now);
        if head.index <= self.raw.raft.raft_log.committed {
            // This member already has newer entries, and the crate tells the leader.
            self.receiving = None;
            self.step_snapshot(envelope, head, None);
            return;
        }
        let last_index = head.index;
        let sender = (envelope.from, envelope.term);
        let (receiving, next, whole) = Receiving::take(self.receiving.take(), sender, head, piece);
        self.receiving = receiving;
        let kind = AgreeAnswerKind::Piece { last_index, next };
        let envelope_back = self.envelope(envelope.from, envelope.term);
        let peer_message = PeerMessage::Answer(AgreeAnswer { envelope: envelope_back, kind });
        self.effects.push_back(Action::Send { to: envelope.from, peer_message });
        if let Some((head, text)) = whole {
            self.step_snapshot(envelope, head, Some(text));
        }
    }

    pub(super) fn step_snapshot(&mut self, envelope: &Envelope, mut head: SnapshotHead, text: Option<String>) {
        let sets = &mut head.members;
        if ![&sets.voters, &sets.learners, &sets.voters_outgoing].into_iter().any(|ids| ids.contains(&self.me)) {
            // The snapshot is older than the admission of this member, so the crate would reject it. Add this member as
            // a learner, which has no vote. The entry that admitted it follows.
            let place = sets.learners.partition_point(|id| *id < self.me);
            sets.learners.insert(place, self.me);
        }
        let message = snapshot_message(envelope.from, self.me, envelope.term, &head);
        self.stashed_text = text.map(|text| (head, text));
        let _ = self.raw.step(message);
        self.draw(false);
        self.take_ready_all();
        self.stashed_text = None;
    }

    pub(super) fn go_on_sending(&mut self, to: RaftId, progress: Progress) {
        let status = match progress {
            Progress::Wait => return,
            Progress::Send => {
                let Some(sending) = self.sendings.get(&to) else { return };
                let peer_message = PeerMessage::Agree(Agree {
                    envelope: self.envelope(to, self.raw.raft.term),
                    kind: sending.piece(),
                });
                self.effects.push_back(Action::Send { to, peer_message });
                return;
            }
            Progress::Done => SnapshotStatus::Finish,
            Progress::GaveUp => SnapshotStatus::Failure,
        };
        // Without this report, the crate would send nothing more to the member.
        self.sendings.remove(&to);
        self.raw.report_snapshot(to.0, status);
    }
}
