//! The consensus engine: Raft, from the `raft` crate, with our own messages, storage and randomness.
//!
//! The crate makes the decisions. This module protects it and makes it deterministic:
//!
//! - It checks every message first, because a commit index beyond the log, gaps between entries, absurd terms or
//!   unknown senders would make the crate panic.
//! - It draws the election timeouts from our own seed.
//! - It holds back messages until what they depend on is durable, as [`Engine::written`] reports.
//!
//! ```text
//!   node ── step, propose, change, read, tick ──> Engine (RawNode + Log)
//!        <── Action: Send, Write, Apply, Install, Read, Role ──
//! ```
//!
//! An engine serves one membership. It starts from a [`mutirao_state_machine::StoredGroup`] that contains one, and ends
//! when the node leaves the group.

mod check;
mod clock;
mod convert;
mod engine;
mod inspect;
mod learners;
mod log;
mod outbox;
mod reads;
mod ready;
mod snapshots;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub(crate) use engine::Engine;
use mutirao_state_machine::{GroupWrite, LogTicket, Membership, StoredGroup};
use mutirao_wire::{
    Agree, AgreeAnswer, Elect, ElectVote, Envelope, GroupId, GroupRole, LedgerEntry, RaftId, SnapshotHead, VoterSets,
};

/// The stored state with which a group starts that has only one voter. `text` is the ledger at `index`, the last index
/// of `term`. A founder starts at index 1 of term 1, so that joining members get a snapshot first, which tells them who
/// votes. A joining member starts with its membership alone.
pub(crate) fn founding(
    state_id: GroupId,
    membership: Membership,
    (index, term): (u64, u64),
    text: String,
) -> StoredGroup {
    let members = VoterSets { voters: vec![membership.raft_id], ..VoterSets::default() };
    let snapshot = Some((SnapshotHead { index, term, members }, text));
    StoredGroup { membership: Some(membership), term, commit: index, snapshot, ..StoredGroup::fresh(state_id) }
}

/// The time settings of an engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Pace {
    /// Time between two heartbeats of a leader. Default 50 ms.
    pub(crate) heartbeat: Duration,
    /// The shortest silence of the leader after which a member stands for election. The real value is drawn anew each
    /// time, between this and twice this. With the default of 250 ms, the next commit after the loss of a leader comes
    /// within 0.6 s.
    pub(crate) election: Duration,
}

impl Default for Pace {
    fn default() -> Pace {
        Pace { heartbeat: Duration::from_millis(50), election: Duration::from_millis(250) }
    }
}

/// A Raft message between two members.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PeerMessage {
    /// A request for a vote.
    Elect(Elect),
    /// The answer to a request for a vote.
    Vote(ElectVote),
    /// A message of the leader: entries, a heartbeat or a part of a snapshot.
    Agree(Agree),
    /// The answer to a message of the leader.
    Answer(AgreeAnswer),
}

impl PeerMessage {
    /// Sender, receiver, group and term.
    pub(crate) fn envelope(&self) -> &Envelope {
        match self {
            PeerMessage::Elect(elect) => &elect.envelope,
            PeerMessage::Vote(vote) => &vote.envelope,
            PeerMessage::Agree(agree) => &agree.envelope,
            PeerMessage::Answer(answer) => &answer.envelope,
        }
    }
}

/// Something that the group must do for the engine, in this order.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Action {
    /// Send this to a member. It may get lost; the engine repeats what matters.
    Send { to: RaftId, peer_message: PeerMessage },
    /// Make it durable, in the order of the tickets, then call [`Engine::written`].
    Write { ticket: LogTicket, write: GroupWrite },
    /// This entry is committed: apply it to the ledger. Each index comes once, in ascending order.
    Apply(LedgerEntry),
    /// A leader has sent a snapshot. It replaces the whole ledger.
    Install { head: SnapshotHead, text: String },
    /// The answer to [`Engine::read`]: this member still leads, and the ledger is applied at least up to `index`.
    Read { mark: u64, index: u64 },
    /// This read will not be answered, because this member has lost the leadership.
    ReadLost { mark: u64 },
    /// The role, the term or the leader has changed.
    Role(Standing),
}

/// The role of a member, with the term and its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Standing {
    pub(crate) role: GroupRole,
    pub(crate) term: u64,
    /// The leader of the term, if known.
    pub(crate) leader: Option<RaftId>,
}

/// The state of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct LogView {
    /// Index of the last entry handed out by [`Action::Apply`] or [`Action::Install`].
    pub(crate) applied: u64,
    /// Index of the last entry known to be committed.
    pub(crate) committed: u64,
    /// Index of the last entry.
    pub(crate) last: u64,
    /// Index of the snapshot.
    pub(crate) snapshot: u64,
    /// The current voters and learners.
    pub(crate) members: VoterSets,
}

/// The progress of another member, as known to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct MemberProgress {
    pub(crate) id: RaftId,
    /// The last index that the member has stored durably. It has caught up if this is close to [`LogView::last`].
    pub(crate) matched: u64,
    /// Whether the leader has heard from it within two election timeouts, not counting the wait for its turn.
    pub(crate) heard: bool,
}

/// Why an engine refused something. Its state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refused {
    /// This member is not the leader.
    #[error("this node does not lead")]
    NotLeader,
    /// The leader cannot accept it now, because a change of voters or a transfer is in progress, or too much is
    /// pending. Try again.
    #[error("{0}")]
    NotNow(&'static str),
    /// The message violates the protocol and was ignored. The text names the field.
    #[error("{0}")]
    Invalid(String),
}
