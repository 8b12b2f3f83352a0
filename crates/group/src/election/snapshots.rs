//! Transfers snapshots: the ledger text goes in chunks, one at a time, and the receiver asks for each.
//!
//! ```text
//!   leader                                   member
//!     │ AGREE SNAPSHOT OFFSET=0                │ Receiving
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
use super::engine::Engine;
use super::{Action, PeerMessage};

/// How often a chunk is sent before the leader gives up.
const MAX_TRIES: u32 = 20;

/// A snapshot that is being sent to a member.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Sending {
    pub(super) head: SnapshotHead,
    text: Arc<str>,
    /// The offset of the current chunk.
    offset: usize,
    tries: u32,
    again_at: Time,
    again_after: Duration,
}

/// The state of a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// Send the chunk at the current offset.
    Send,
    /// Nothing to do now.
    Wait,
    /// The member has received everything.
    Done,
    /// The member does not answer.
    GaveUp,
}

impl Sending {
    /// Starts a transfer. The caller sends the first chunk. Chunks are repeated after `again_after`.
    pub(super) fn new(head: SnapshotHead, text: Arc<str>, again_after: Duration, now: Time) -> Sending {
        Sending { head, text, offset: 0, tries: 1, again_at: now + again_after, again_after }
    }

    /// When to call [`Sending::tick`].
    pub(super) fn again_at(&self) -> Time {
        self.again_at
    }

    /// The current chunk: at most [`AGREE_BYTES`] of text, in whole characters.
    pub(super) fn piece(&self) -> AgreeKind {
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

    /// The member asks for the chunk at `next`. Duplicate answers must not start duplicate transfers. So a request for
    /// an earlier chunk counts only if the current one was repeated.
    pub(super) fn wanted(&mut self, index: u64, next: u64, now: Time) -> Progress {
        let Ok(next) = usize::try_from(next) else { return Progress::Wait };
        let lawful = next <= self.text.len() && self.text.is_char_boundary(next);
        if index != self.head.index || !lawful || next == self.offset || (next < self.offset && self.tries == 1) {
            return Progress::Wait;
        }
        self.offset = next;
        self.tries = 1;
        self.again_at = now + self.again_after;
        if next == self.text.len() { Progress::Done } else { Progress::Send }
    }

    /// Repeats an unanswered chunk, or gives up.
    pub(super) fn tick(&mut self, now: Time) -> Progress {
        if now < self.again_at {
            return Progress::Wait;
        }
        if self.tries == MAX_TRIES {
            return Progress::GaveUp;
        }
        self.tries += 1;
        self.again_at = now + self.again_after;
        Progress::Send
    }
}

/// A snapshot that is being received from the leader of a term.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Receiving {
    from: RaftId,
    pub(super) term: u64,
    head: SnapshotHead,
    text: String,
}

impl Receiving {
    /// Adds a valid chunk. Returns the new state, the next offset, and the snapshot if it is complete. A new snapshot,
    /// leader or term discards what `before` contains.
    pub(super) fn take(
        before: Option<Receiving>,
        (from, term): (RaftId, u64),
        head: SnapshotHead,
        (offset, data, done): (u64, &str, bool),
    ) -> (Option<Receiving>, u64, Option<(SnapshotHead, String)>) {
        let same = before.filter(|it| it.from == from && it.term == term && it.head == head);
        let mut receiving = same.unwrap_or_else(|| Receiving { from, term, head, text: String::new() });
        if offset == receiving.text.len() as u64 {
            receiving.text.push_str(data);
            if done {
                let next = receiving.text.len() as u64;
                return (None, next, Some((receiving.head, receiving.text)));
            }
        }
        let next = receiving.text.len() as u64;
        (Some(receiving), next, None)
    }
}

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
            progress.next_idx = next;
            progress.pending_snapshot = 0;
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
        self.stashed_text = text;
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
                let agree = Agree { envelope: self.envelope(to, self.raw.raft.term), kind: sending.piece() };
                return self.effects.push_back(Action::Send { to, peer_message: PeerMessage::Agree(agree) });
            }
            Progress::Done => SnapshotStatus::Finish,
            Progress::GaveUp => SnapshotStatus::Failure,
        };
        // Without this report, the crate would send nothing more to the member.
        self.sendings.remove(&to);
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

    fn sending(text: &str) -> Sending {
        Sending::new(head(), text.into(), Duration::from_millis(200), at(0))
    }

    fn take(before: Option<Receiving>, piece: &AgreeKind) -> (Option<Receiving>, u64, Option<String>) {
        let AgreeKind::Snapshot { offset, data, done, .. } = piece else { panic!("{piece:?}") };
        let (receiving, next, whole) = Receiving::take(before, (RaftId(1), 3), head(), (*offset, data.as_str(), *done));
        (receiving, next, whole.map(|(_, text)| text))
    }

    #[test]
    fn pieces_come_together_again_at_whole_characters() {
        let text = "ação ".repeat(20_000);
        let mut sending = sending(&text);
        let mut receiving = None;
        let mut pieces = 0;
        loop {
            let piece = sending.piece();
            pieces += 1;
            let (next, whole);
            (receiving, next, whole) = take(receiving, &piece);
            let progress = sending.wanted(9, next, at(0));
            if let Some(whole) = whole {
                assert_eq!((whole, progress), (text.clone(), Progress::Done));
                break;
            }
            assert_eq!(progress, Progress::Send);
        }
        assert_eq!(pieces, text.len().div_ceil(AGREE_BYTES));
    }

    #[test]
    fn doubled_answers_are_not_answered_twice_and_a_restarted_member_gets_all() {
        let mut sending = sending(&"x".repeat(3 * AGREE_BYTES));
        let second = AGREE_BYTES as u64;
        assert_eq!(sending.wanted(9, second, at(1)), Progress::Send);
        assert_eq!(sending.wanted(9, second, at(2)), Progress::Wait);
        assert_eq!(sending.wanted(9, 0, at(3)), Progress::Wait, "a late answer");
        assert_eq!(sending.wanted(8, 2 * second, at(3)), Progress::Wait, "an answer for another snapshot is ignored");
        assert_eq!(sending.wanted(9, u64::MAX, at(3)), Progress::Wait);
        assert_eq!(sending.tick(at(201)), Progress::Send);
        assert_eq!(sending.wanted(9, 0, at(202)), Progress::Send, "the receiver was restarted and has nothing");
    }

    #[test]
    fn who_never_answers_is_given_up() {
        let mut sending = sending("x");
        let mut now = at(0);
        let mut sent = 1;
        loop {
            now = now + Duration::from_millis(200);
            match sending.tick(now) {
                Progress::Send => sent += 1,
                Progress::GaveUp => break,
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(sent, MAX_TRIES);
    }

    #[test]
    fn another_leader_begins_anew() {
        let (first, next, _) = Receiving::take(None, (RaftId(1), 3), head(), (0, "ab", false));
        assert_eq!(next, 2);
        let (second, next, _) = Receiving::take(first, (RaftId(2), 4), head(), (2, "cd", true));
        assert_eq!(next, 0, "a transfer from another leader is not continued");
        let (_, _, whole) = Receiving::take(second, (RaftId(2), 4), head(), (0, "abcd", true));
        assert_eq!(whole.unwrap().1, "abcd");
    }

    #[test]
    fn the_empty_ledger_is_one_piece() {
        let (_, next, whole) = take(None, &sending("").piece());
        assert_eq!((next, whole.as_deref()), (0, Some("")));
        assert_eq!(
            sending("").wanted(9, 0, at(0)),
            Progress::Wait,
            "the answer to the last chunk is the APPEND answer"
        );
    }
}
