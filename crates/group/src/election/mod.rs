//! The consensus engine: Raft, from the `raft` crate, with our own messages, storage and randomness.
//!
//! The `raft` crate makes the decisions. This module shields it from bad input and makes it deterministic:
//!
//! - Every message is validated first, because a commit index beyond the log, gaps between entries, implausible terms
//!   or unknown senders would make `raft` panic.
//! - Election timeouts are drawn from our own seeded generator.
//! - Messages are held back until the state they depend on is durable, as reported by [`RaftEngine::written`].
//!
//! ```text
//!   node ── step, propose, change, read, tick ──> RaftEngine (RawNode + RaftLog)
//!        <── RaftAction: Send, Write, Apply, Install, Read, Role ──
//! ```
//!
//! An engine lasts for one group membership. It is created from a [`mutirao_state_machine::StoredGroup`] that holds the
//! membership, and dropped when the node leaves the group.
//!
//! `raft` was chosen because it is used in production, by `TiKV`, and has no threads or sockets of its own.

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
mod validate;

use std::time::Duration;

pub(crate) use engine::RaftEngine;
use mutirao_state_machine::{GroupWrite, GroupWriteSeq, Membership, StoredGroup};
use mutirao_wire::{
    Agree, AgreeAnswer, Elect, ElectVote, Envelope, GroupId, GroupRole, LedgerEntry, RaftId, SnapshotHead, VoterSets,
};

/// The initial stored state of a single-voter group. `text` is the ledger at `index`, the last index of `term`. A
/// founder starts at index 1 of term 1, so that joining members first get a snapshot, which tells them who the voters
/// are. A joining member starts with only its membership.
pub(crate) fn initial_state(
    state_id: GroupId,
    membership: Membership,
    (index, term): (u64, u64),
    text: String,
) -> StoredGroup {
    let members = VoterSets { voters: vec![membership.raft_id], ..VoterSets::default() };
    let snapshot = Some((SnapshotHead { index, term, members }, text));
    StoredGroup { membership: Some(membership), term, commit: index, snapshot, ..StoredGroup::fresh(state_id) }
}

/// The timing settings of the Raft engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct RaftTiming {
    /// The leader's heartbeat interval. Default 50 ms.
    pub(crate) heartbeat: Duration,
    /// The minimum election timeout. The actual timeout is randomised each time, between this and twice this. With the
    /// default of 250 ms, commits resume within 0.6 s of losing the leader.
    pub(crate) election: Duration,
}

impl Default for RaftTiming {
    fn default() -> RaftTiming {
        RaftTiming { heartbeat: Duration::from_millis(50), election: Duration::from_millis(250) }
    }
}

/// A Raft message between two members.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RaftMessage {
    /// A request for a vote.
    Elect(Elect),
    /// The answer to a request for a vote.
    Vote(ElectVote),
    /// A message from the leader: log entries, a heartbeat or a snapshot chunk.
    Agree(Agree),
    /// A response to a message from the leader.
    Answer(AgreeAnswer),
}

impl RaftMessage {
    /// Sender, receiver, group and term.
    pub(crate) fn envelope(&self) -> &Envelope {
        match self {
            RaftMessage::Elect(elect) => &elect.envelope,
            RaftMessage::Vote(vote) => &vote.envelope,
            RaftMessage::Agree(agree) => &agree.envelope,
            RaftMessage::Answer(answer) => &answer.envelope,
        }
    }
}

/// An action that the group must perform for the engine. Actions must be performed in order.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum RaftAction {
    /// Send this message to a member. Delivery is best-effort, because the engine retries where needed.
    Send { to: RaftId, peer_message: RaftMessage },
    /// Persist this write, in ticket order, then call [`RaftEngine::written`].
    Write { seq: GroupWriteSeq, write: GroupWrite },
    /// This entry is committed: apply it to the ledger. Each index comes once, in ascending order.
    Apply(LedgerEntry),
    /// A leader has sent a snapshot. It replaces the whole ledger.
    Install { head: SnapshotHead, text: String },
    /// The answer to [`RaftEngine::read`]: this member still leads, and the ledger is applied at least up to `index`.
    Read { read_id: u64, index: u64 },
    /// This read will not be answered, because this member has lost the leadership.
    ReadLost { read_id: u64 },
    /// The role, the term or the leader has changed.
    Role(RaftStatus),
}

/// The role of a member, with the term and its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct RaftStatus {
    pub(crate) role: GroupRole,
    pub(crate) term: u64,
    /// The leader of the term, if known.
    pub(crate) leader: Option<RaftId>,
}

/// The state of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct RaftLogView {
    /// Index of the last entry handed out by [`RaftAction::Apply`] or [`RaftAction::Install`].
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
    /// The last index that the member has stored durably. It has caught up if this is close to [`RaftLogView::last`].
    pub(crate) matched: u64,
    /// Whether the member has responded within two election timeouts, allowing for the learners' heartbeat rotation.
    pub(crate) is_active: bool,
}

/// Why the engine rejected a request or message. Its state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RaftRefusal {
    /// This member is not the leader.
    #[error("this node is not the leader")]
    NotLeader,
    /// The leader cannot accept the request now, because a voter change or a leadership transfer is in progress, or too
    /// much is pending. Try again.
    #[error("{0}")]
    TryLater(&'static str),
    /// The message violates the protocol and was ignored. The text names the field.
    #[error("{0}")]
    Invalid(String),
}
