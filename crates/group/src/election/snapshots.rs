//! Transfers a snapshot of the ledger to a member that is too far behind to catch up from the log. The text goes in
//! chunks, one at a time, and the receiver asks for each.
//!
//! ```text
//!   leader                                   member
//!     │ AGREE SNAPSHOT OFFSET=0                │ SnapshotReceiver
//!     │ ─────────────────────────────────────> │
//!     │ <───── AGREE OK SNAPSHOT NEXT=24576 ── │
//!     │ AGREE SNAPSHOT OFFSET=24576 DONE=true  │
//!     │ ─────────────────────────────────────> │ complete: passed to the `raft` crate
//!     │ <───── AGREE OK APPEND MATCH_INDEX ─── │ once it is durable
//! ```
//!
//! An unanswered chunk is repeated. After many attempts the leader gives up, and starts again when it hears from the
//! member. A receiver that was restarted asks for the first chunk.

use std::sync::Arc;
use std::time::Duration;

use mutirao_wire::time::Time;
use mutirao_wire::{AGREE_BYTES, Agree, AgreeAnswer, AgreeAnswerKind, AgreeKind, Envelope, RaftId, SnapshotHead};
use raft::{SnapshotStatus, StateRole};

use super::convert::snapshot_message;
use super::engine::RaftEngine;
use super::{RaftAction, RaftMessage};

/// Maximum number of times a chunk is sent before the leader gives up.
const MAX_TRIES: u32 = 20;

/// A snapshot that is being sent to a member.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct SnapshotSender {
    pub(super) head: SnapshotHead,
    text: Arc<str>,
    /// The offset of the current chunk.
    offset: usize,
    tries: u32,
    retry_at: Time,
    retry_delay: Duration,
}

/// The next step of a snapshot transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SnapshotSendStep {
    /// Send the chunk at the current offset.
    Send,
    /// Nothing to do now.
    Wait,
    /// The member has received everything.
    Done,
    /// The member does not answer.
    GaveUp,
}

impl SnapshotSender {
    /// Starts a transfer. The caller sends the first chunk. Chunks are repeated after `retry_delay`.
    pub(super) fn new(head: SnapshotHead, text: Arc<str>, retry_delay: Duration, now: Time) -> SnapshotSender {
        SnapshotSender { head, text, offset: 0, tries: 1, retry_at: now + retry_delay, retry_delay }
    }

    /// When to call [`SnapshotSender::tick`].
    pub(super) fn retry_at(&self) -> Time {
        self.retry_at
    }

    /// The current chunk: at most [`AGREE_BYTES`] of text, in whole characters.
    pub(super) fn chunk(&self) -> AgreeKind {
        let mut end = (self.offset + AGREE_BYTES).min(self.text.len());
        while !self.text.is_char_boundary(end) {
            end -= 1;
        }
        AgreeKind::Snapshot {
            last_index: self.head.index,
            last_term: self.head.term,
            members: self.head.members.clone(),
            offset: self.offset as u64,
            data: self.text[self.offset..end].to_owned(),
            done: end == self.text.len(),
        }
    }

    /// Handles the member's request for the chunk at `next`. A request for an earlier chunk is honoured only if the
    /// current one has been resent, so that duplicate answers do not cause duplicate transfers.
    pub(super) fn on_chunk_request(&mut self, index: u64, next: u64, now: Time) -> SnapshotSendStep {
        let Ok(next) = usize::try_from(next) else { return SnapshotSendStep::Wait };
        let valid = next <= self.text.len() && self.text.is_char_boundary(next);
        if index != self.head.index || !valid || next == self.offset || (next < self.offset && self.tries == 1) {
            return SnapshotSendStep::Wait;
        }
        self.offset = next;
        self.tries = 1;
        self.retry_at = now + self.retry_delay;
        if next == self.text.len() { SnapshotSendStep::Done } else { SnapshotSendStep::Send }
    }

    /// Repeats an unanswered chunk, or gives up.
    pub(super) fn tick(&mut self, now: Time) -> SnapshotSendStep {
        if now < self.retry_at {
            return SnapshotSendStep::Wait;
        }
        if self.tries == MAX_TRIES {
            return SnapshotSendStep::GaveUp;
        }
        self.tries += 1;
        self.retry_at = now + self.retry_delay;
        SnapshotSendStep::Send
    }
}

/// A snapshot that is being received from the leader of a term.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct SnapshotReceiver {
    from: RaftId,
    pub(super) term: u64,
    head: SnapshotHead,
    text: String,
}

impl SnapshotReceiver {
    /// Adds a valid chunk. Returns the new state, the next offset, and the snapshot if it is complete. A new snapshot,
    /// leader or term discards what `before` contains.
    pub(super) fn add_chunk(
        before: Option<SnapshotReceiver>,
        (from, term): (RaftId, u64),
        head: SnapshotHead,
        (offset, data, done): (u64, &str, bool),
    ) -> (Option<SnapshotReceiver>, u64, Option<(SnapshotHead, String)>) {
        let same = before.filter(|it| it.from == from && it.term == term && it.head == head);
        let mut snapshot_receiver = same.unwrap_or_else(|| SnapshotReceiver { from, term, head, text: String::new() });
        if offset == snapshot_receiver.text.len() as u64 {
            snapshot_receiver.text.push_str(data);
            if done {
                let next = snapshot_receiver.text.len() as u64;
                return (None, next, Some((snapshot_receiver.head, snapshot_receiver.text)));
            }
        }
        let next = snapshot_receiver.text.len() as u64;
        (Some(snapshot_receiver), next, None)
    }
}

impl RaftEngine {
    /// Handles the restart of member `id` by probing the end of its log again. If its data directory was restored from
    /// a backup, it may have lost entries, and the leader would otherwise wait for its answers forever.
    pub(crate) fn on_member_restarted(&mut self, id: RaftId, now: Time) {
        self.observe(now);
        if self.raw.raft.state != StateRole::Leader || id == self.me {
            return;
        }
        let next = self.raw.raft.raft_log.last_index() + 1;
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(id.0) {
            progress.matched = 0;
            progress.become_probe();
            progress.next_idx = next;
            progress.pending_snapshot = 0;
            self.snapshot_senders.remove(&id);
        }
        self.settle();
    }

    pub(super) fn on_snapshot_chunk(&mut self, envelope: &Envelope, head: SnapshotHead, chunk: (u64, &str, bool)) {
        let raft = &self.raw.raft;
        if raft.term != envelope.term || raft.leader_id != envelope.from.0 || raft.state != StateRole::Follower {
            // A chunk identifies the leader, so treat it as a heartbeat too.
            let kind = AgreeKind::Heartbeat { leader_commit: 0, context: None };
            let _ = self.step_raft(RaftMessage::Agree(Agree { envelope: envelope.clone(), kind }));
        }
        self.raw.raft.election_elapsed = 0;
        self.clock.restart(self.now);
        if head.index <= self.raw.raft.raft_log.committed {
            // This member has already committed everything in the snapshot. Pass only the metadata to `raft`, which
            // then tells the leader so.
            self.snapshot_receiver = None;
            self.step_snapshot(envelope, head, None);
            return;
        }
        let last_index = head.index;
        let sender = (envelope.from, envelope.term);
        let (snapshot_receiver, next, whole) =
            SnapshotReceiver::add_chunk(self.snapshot_receiver.take(), sender, head, chunk);
        self.snapshot_receiver = snapshot_receiver;
        let kind = AgreeAnswerKind::Piece { last_index, next };
        let envelope_back = self.envelope(envelope.from, envelope.term);
        let peer_message = RaftMessage::Answer(AgreeAnswer { envelope: envelope_back, kind });
        self.effects.push_back(RaftAction::Send { to: envelope.from, peer_message });
        if let Some((head, text)) = whole {
            self.step_snapshot(envelope, head, Some(text));
        }
    }

    pub(super) fn step_snapshot(&mut self, envelope: &Envelope, mut head: SnapshotHead, text: Option<String>) {
        let sets = &mut head.members;
        if ![&sets.voters, &sets.learners, &sets.voters_outgoing].into_iter().any(|ids| ids.contains(&self.me)) {
            // The snapshot predates this member's admission, so `raft` would reject it. Add this member as a non-voting
            // learner; the entry that admitted it follows.
            let position = sets.learners.partition_point(|id| *id < self.me);
            sets.learners.insert(position, self.me);
        }
        let message = snapshot_message(envelope.from, self.me, envelope.term, &head);
        self.stashed_text = text;
        let _ = self.raw.step(message);
        self.draw_timeout(false);
        self.take_ready_all();
        self.stashed_text = None;
    }

    pub(super) fn advance_snapshot(&mut self, to: RaftId, progress: SnapshotSendStep) {
        let status = match progress {
            SnapshotSendStep::Wait => return,
            SnapshotSendStep::Send => {
                let Some(sender) = self.snapshot_senders.get(&to) else { return };
                let agree = Agree { envelope: self.envelope(to, self.raw.raft.term), kind: sender.chunk() };
                return self.effects.push_back(RaftAction::Send { to, peer_message: RaftMessage::Agree(agree) });
            }
            SnapshotSendStep::Done => SnapshotStatus::Finish,
            SnapshotSendStep::GaveUp => SnapshotStatus::Failure,
        };
        // Report the end of the transfer, or the `raft` crate would send nothing more to the member.
        self.snapshot_senders.remove(&to);
        self.raw.report_snapshot(to.0, status);
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::VoterSets;

    use super::*;

    fn head() -> SnapshotHead {
        let members = VoterSets { voters: vec![RaftId(1)], ..VoterSets::default() };
        SnapshotHead { index: 9, term: 2, members }
    }

    fn at(ms: u64) -> Time {
        Time::from_micros(ms * 1000)
    }

    fn sender(text: &str) -> SnapshotSender {
        SnapshotSender::new(head(), text.into(), Duration::from_millis(200), at(0))
    }

    fn take(before: Option<SnapshotReceiver>, chunk: &AgreeKind) -> (Option<SnapshotReceiver>, u64, Option<String>) {
        let AgreeKind::Snapshot { offset, data, done, .. } = chunk else { panic!("{chunk:?}") };
        let (snapshot_receiver, next, whole) =
            SnapshotReceiver::add_chunk(before, (RaftId(1), 3), head(), (*offset, data.as_str(), *done));
        (snapshot_receiver, next, whole.map(|(_, text)| text))
    }

    #[test]
    fn chunks_split_at_character_boundaries_and_reassemble() {
        let text = "ação ".repeat(20_000);
        let mut sending = sender(&text);
        let mut snapshot_receiver = None;
        let mut chunks = 0;
        loop {
            let chunk = sending.chunk();
            chunks += 1;
            let (next, whole);
            (snapshot_receiver, next, whole) = take(snapshot_receiver, &chunk);
            let progress = sending.on_chunk_request(9, next, at(0));
            if let Some(whole) = whole {
                assert_eq!((whole, progress), (text.clone(), SnapshotSendStep::Done));
                break;
            }
            assert_eq!(progress, SnapshotSendStep::Send);
        }
        assert_eq!(chunks, text.len().div_ceil(AGREE_BYTES));
    }

    #[test]
    fn duplicate_answers_are_not_answered_twice_and_a_restarted_member_gets_all() {
        let mut sending = sender(&"x".repeat(3 * AGREE_BYTES));
        let second = AGREE_BYTES as u64;
        assert_eq!(sending.on_chunk_request(9, second, at(1)), SnapshotSendStep::Send);
        assert_eq!(sending.on_chunk_request(9, second, at(2)), SnapshotSendStep::Wait);
        assert_eq!(sending.on_chunk_request(9, 0, at(3)), SnapshotSendStep::Wait, "a late answer");
        assert_eq!(
            sending.on_chunk_request(8, 2 * second, at(3)),
            SnapshotSendStep::Wait,
            "an answer for another snapshot is ignored"
        );
        assert_eq!(sending.on_chunk_request(9, u64::MAX, at(3)), SnapshotSendStep::Wait);
        assert_eq!(sending.tick(at(201)), SnapshotSendStep::Send);
        assert_eq!(
            sending.on_chunk_request(9, 0, at(202)),
            SnapshotSendStep::Send,
            "the receiver was restarted and has nothing"
        );
    }

    #[test]
    fn a_transfer_to_a_silent_member_is_abandoned() {
        let mut sending = sender("x");
        let mut now = at(0);
        let mut sent = 1;
        loop {
            now = now + Duration::from_millis(200);
            match sending.tick(now) {
                SnapshotSendStep::Send => sent += 1,
                SnapshotSendStep::GaveUp => break,
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(sent, MAX_TRIES);
    }

    #[test]
    fn a_new_leader_restarts_the_transfer() {
        let (first, next, _) = SnapshotReceiver::add_chunk(None, (RaftId(1), 3), head(), (0, "ab", false));
        assert_eq!(next, 2);
        let (second, next, _) = SnapshotReceiver::add_chunk(first, (RaftId(2), 4), head(), (2, "cd", true));
        assert_eq!(next, 0, "a transfer from another leader is not continued");
        let (_, _, whole) = SnapshotReceiver::add_chunk(second, (RaftId(2), 4), head(), (0, "abcd", true));
        assert_eq!(whole.unwrap().1, "abcd");
    }

    #[test]
    fn the_empty_ledger_is_one_chunk() {
        let (_, next, whole) = take(None, &sender("").chunk());
        assert_eq!((next, whole.as_deref()), (0, Some("")));
        assert_eq!(
            sender("").on_chunk_request(9, 0, at(0)),
            SnapshotSendStep::Wait,
            "the answer to the last chunk is the APPEND answer"
        );
    }
}
