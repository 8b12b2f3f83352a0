//! Messages of the consensus group: ELECT, AGREE, MEMBERS, SETTINGS, LEASE, the authentication handshake in HELLO, and
//! the group fields of heartbeats. Members elect a leader and replicate the ledger with Raft. Field names follow Raft's
//! terminology where possible.
//!
//! ```text
//!   candidate                              other members
//!     │ ELECT KIND PRE_VOTE, then VOTE        │  RequestVote
//!     │ ────────────────────────────────────> │
//!     │ <──── ELECT OK VOTE_GRANTED ───────── │
//!   leader
//!     │ AGREE KIND APPEND | HEARTBEAT         │  AppendEntries
//!     │ ────────────────────────────────────> │
//!     │ <──── AGREE OK SUCCESS MATCH_INDEX ── │
//!     │ AGREE KIND SNAPSHOT, a chunk per line │  InstallSnapshot
//!     │ ────────────────────────────────────> │
//! ```
//!
//! A member accepts ELECT and AGREE messages with fields only on authenticated connections, where both ends have proved
//! that they know the group key ([`Proof`]).

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::declaration::codecs::{
    AppendEntries, BoundedString, CheckedVoterSets, END_RESERVE, Hex, IdString, InRange, InRangeOr, LEARNERS_RESERVE,
    LeaderFields, MemberList, NewValue, REASON_RESERVE, RaftIdList, RaftNumber, ReadOnly, RejectHint, ShownEntries,
    SnapshotChunk, SnapshotOffset, StateId, UpTo, VoteKind, ms,
};
use crate::declaration::declare::{
    Codec, Flat, MessageText, MoreFlag, NodeName, OrDefault, PagedList, PlainCodec, Sparse, declare, headed,
    read_variant, words,
};
use crate::declaration::parts::{FieldError, JsonParts};
use crate::non_voters::{NonVoter, NonVoterList};
use crate::{
    Address, DEFAULT_LEASE_TTL, Json, LEASE_TTL, LedgerEntry, MAX_CONTEXT_BYTES, MAX_LEASE_WAIT, MAX_SNAPSHOT_BYTES,
    MAX_TERM, ServerId, Status,
};

/// The number of a member in its group, 1 or more; 0 means no member. The ledger assigns each number once. A member
/// keeps its number as long as its data directory exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct RaftId(pub u64);

impl fmt::Display for RaftId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The id of a group: a UUID generated when the group is founded. It distinguishes groups with the same name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(Arc<str>);

impl GroupId {
    /// Returns `None` unless `text` is 8 to 64 characters of `0-9a-f-`.
    pub fn new(text: impl Into<Arc<str>>) -> Option<GroupId> {
        let text: Arc<str> = text.into();
        let is_valid = text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-'));
        ((8..=64).contains(&text.len()) && is_valid).then_some(GroupId(text))
    }

    /// The whole id.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The first eight characters, as shown in logs.
    pub fn short(&self) -> &str {
        &self.0[..8]
    }
}

declare! {
    /// The group state that a native master reports in heartbeats and HELLO, in addition to `GROUP`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
    pub struct GroupPresence {
        /// `GROUP_ID` of the group in which the master is a voter or a learner. Left out if it has no group.
        pub group_id: Option<GroupId> = "GROUP_ID",
        /// `TERM`: the latest term that the master knows. 0 if there was none yet.
        pub term: u64 = "TERM" as UpTo<MAX_TERM>,
        /// `LEADER`: the leader, as far as the master knows.
        pub leader: Option<ServerId> = "LEADER",
        /// `FOUNDER`: sent by a master without a group, to propose who should found one. It is the smallest id among
        /// the groupless masters that the sender sees, including itself.
        pub founder: Option<ServerId> = "FOUNDER",
        /// `SEES`: sent by a master without a group. The number of masters with the same group name that it sees as
        /// ALIVE, including itself.
        pub sees: u64 = "SEES" as UpTo<MAX_TERM>,
    }
}

declare! {
    /// The common header of all messages between group members.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Envelope {
        /// `GROUP_ID` of the sender's group.
        pub group_id: GroupId = "GROUP_ID",
        /// `FROM`: the sender's member number. The receiver trusts it only if the connection is authenticated as that
        /// member.
        pub from: RaftId = "FROM",
        /// `TO`: the receiver's member number. Any other member ignores the message.
        pub to: RaftId = "TO",
        /// `TERM` of the sender. In a pre-vote, the term in which the sender would be a candidate.
        pub term: u64 = "TERM" as RaftNumber,
    }
}

/// `ELECT` with `KIND`: an election message. The receiver answers [`ElectVote`], except to `NOW`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Elect {
    /// Group, sender, receiver and term.
    pub envelope: Envelope,
    /// The message kind and its fields.
    pub kind: ElectKind,
}

declare! {
    /// The kinds of election messages.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum ElectKind by "KIND" of "VOTE, PRE_VOTE or NOW" {
        /// `VOTE` (RequestVote in Raft) or `PRE_VOTE`: a candidate asks for a vote.
        Vote {
            /// Whether this is a `PRE_VOTE`. A pre-vote asks whether a candidate would win, and changes nobody's term.
            pre: bool = "KIND" as ReadOnly<VoteKind>,
            /// `LAST_LOG_INDEX` of the candidate.
            last_log_index: u64 = "LAST_LOG_INDEX" as RaftNumber,
            /// `LAST_LOG_TERM`: the term of the candidate's last log entry.
            last_log_term: u64 = "LAST_LOG_TERM" as RaftNumber,
            /// `COMMIT_INDEX`: index of the last entry that the candidate knows to be committed. A receiver that is
            /// behind can commit its own log up to this index.
            commit_index: u64 = "COMMIT_INDEX" as RaftNumber,
            /// `COMMIT_TERM`: the term of the entry at `COMMIT_INDEX`.
            commit_term: u64 = "COMMIT_TERM" as RaftNumber,
            /// `TRANSFER`: whether the leader asked the candidate to take over. If so, members vote even if they have
            /// just heard from the leader.
            transfer: bool = "TRANSFER" as Sparse,
        } = "VOTE" or "PRE_VOTE" if pre,
        /// `NOW` (TimeoutNow in Raft): the leader hands over to the receiver, which becomes a candidate at once.
        Now = "NOW",
    }
}

declare! {
    /// `ELECT` / `OK` with `VOTE_GRANTED`: the vote of one member.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct ElectVote {
        /// `KIND` of the request: true for `PRE_VOTE`, false for `VOTE`.
        pub pre: bool = "KIND" as VoteKind,
        /// Group, sender, receiver and term.
        pub envelope: Envelope = "" as Flat,
        /// `VOTE_GRANTED`: whether the member votes for the candidate.
        pub granted: bool = "VOTE_GRANTED",
        /// `COMMIT_INDEX` of the voter.
        pub commit_index: u64 = "COMMIT_INDEX" as RaftNumber,
        /// `COMMIT_TERM`: the term of the entry at `COMMIT_INDEX`.
        pub commit_term: u64 = "COMMIT_TERM" as RaftNumber,
    }
}

/// `AGREE` with `KIND`: a replication message from the leader to a member, which answers [`AgreeAnswer`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Agree {
    /// Group, sender, receiver and term.
    pub envelope: Envelope,
    /// The message kind and its fields.
    pub kind: AgreeKind,
}

declare! {
    /// The kinds of messages from a leader.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum AgreeKind by "KIND" of "APPEND, HEARTBEAT or SNAPSHOT" {
        /// `APPEND` (AppendEntries in Raft): new entries of the log.
        Append {
            /// `PREV_LOG_INDEX`: the index of the entry that precedes the new ones.
            prev_log_index: u64 = "PREV_LOG_INDEX" as RaftNumber,
            /// `PREV_LOG_TERM`: the term of the entry at `PREV_LOG_INDEX`.
            prev_log_term: u64 = "PREV_LOG_TERM" as RaftNumber,
            /// `LEADER_COMMIT`: the leader's commit index.
            leader_commit: u64 = "LEADER_COMMIT" as RaftNumber,
            /// `ENTRIES`: entries with consecutive indices from `PREV_LOG_INDEX` + 1. May be empty.
            entries: Vec<LedgerEntry> = "ENTRIES" as AppendEntries,
        } = "APPEND",
        /// `HEARTBEAT`: the leader is alive. Unlike an `APPEND` without entries, it says nothing about the log.
        Heartbeat {
            /// `LEADER_COMMIT`: the leader's commit index, but at most the last entry that the receiver is known to
            /// have.
            leader_commit: u64 = "LEADER_COMMIT" as RaftNumber,
            /// `CONTEXT`: up to 64 bytes of text that the answer echoes. The answers prove that the sender was still
            /// the leader when it received a read request, so it may serve that request from its own copy.
            context: Option<String> = "CONTEXT" as BoundedString<MAX_CONTEXT_BYTES>,
        } = "HEARTBEAT",
        /// `SNAPSHOT` (InstallSnapshot in Raft): one chunk of a ledger snapshot, for a member that is far behind.
        Snapshot {
            /// `LAST_INCLUDED_INDEX`: the index of the last entry in the snapshot.
            last_index: u64 = "LAST_INCLUDED_INDEX" as InRange<1, MAX_TERM>,
            /// `LAST_INCLUDED_TERM`: the term of the last entry in the snapshot.
            last_term: u64 = "LAST_INCLUDED_TERM" as InRange<1, MAX_TERM>,
            /// `VOTERS`, `LEARNERS`, `VOTERS_OUTGOING`, `LEARNERS_NEXT`, `AUTO_LEAVE`: the Raft configuration as of the
            /// snapshot.
            members: VoterSets = "" as CheckedVoterSets,
            /// `OFFSET` of this chunk in the snapshot, in bytes.
            offset: u64 = "OFFSET" as SnapshotOffset,
            /// `DONE`: whether this is the last chunk.
            done: bool = "DONE",
            /// `DATA`: the text of the chunk.
            data: String = "DATA" as SnapshotChunk,
        } = "SNAPSHOT",
    }
}

/// `AGREE` / `OK` with `KIND`: the answer of one member to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct AgreeAnswer {
    /// Group, sender, receiver and term.
    pub envelope: Envelope,
    /// The answer kind and its fields.
    pub kind: AgreeAnswerKind,
}

declare! {
    /// The kinds of answers to a leader.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum AgreeAnswerKind by "KIND" of "APPEND, HEARTBEAT or SNAPSHOT" {
        /// `APPEND`: the answer to an `APPEND`, and to a snapshot that is complete.
        Append {
            /// `SUCCESS`: whether the member accepted the entries.
            success: bool = "SUCCESS",
            /// `MATCH_INDEX`. After a success, the last index up to which the member's log equals the leader's and is
            /// durable. After a refusal, the refused `PREV_LOG_INDEX`.
            match_index: u64 = "MATCH_INDEX" as RaftNumber,
            /// `HINT_INDEX` and `HINT_TERM`, only in a refusal: the last entry at which the two logs may still match.
            hint: Option<(u64, u64)> = "HINT_INDEX" as RejectHint,
            /// `COMMIT_INDEX` of the member.
            commit_index: u64 = "COMMIT_INDEX" as RaftNumber,
        } = "APPEND",
        /// `HEARTBEAT`: the answer to the leader's heartbeat.
        Heartbeat {
            /// `CONTEXT` of the leader's heartbeat.
            context: Option<String> = "CONTEXT" as BoundedString<MAX_CONTEXT_BYTES>,
            /// `COMMIT_INDEX` of the member.
            commit_index: u64 = "COMMIT_INDEX" as RaftNumber,
        } = "HEARTBEAT",
        /// `SNAPSHOT`: acknowledges a snapshot chunk, and requests the next one.
        Piece {
            /// `LAST_INCLUDED_INDEX` of the snapshot.
            last_index: u64 = "LAST_INCLUDED_INDEX" as RaftNumber,
            /// `OFFSET` of the next chunk.
            next: u64 = "OFFSET" as InRange<0, { MAX_SNAPSHOT_BYTES as u64 }>,
        } = "SNAPSHOT",
    }
}

declare! {
    /// The voters and learners of a group, as member numbers in ascending order. `voters_outgoing` and `learners_next`
    /// are empty except during a joint change. In a joint change, decisions need a majority of the old voters and a
    /// majority of the new ones.
    #[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
    pub struct VoterSets {
        /// `VOTERS`: the voting members.
        pub voters: Vec<RaftId> = "VOTERS" as RaftIdList,
        /// `LEARNERS`: the members that replicate the log without voting.
        pub learners: Vec<RaftId> = "LEARNERS" as RaftIdList,
        /// `VOTERS_OUTGOING`: the old voters during a joint change.
        pub voters_outgoing: Vec<RaftId> = "VOTERS_OUTGOING" as RaftIdList,
        /// `LEARNERS_NEXT`: the voters that become learners when the joint change ends.
        pub learners_next: Vec<RaftId> = "LEARNERS_NEXT" as RaftIdList,
        /// `AUTO_LEAVE`: whether the joint change ends automatically.
        pub auto_leave: bool = "AUTO_LEAVE" as OrDefault,
    }
}

declare! {
    /// The handshake in which two members prove to each other that they know the group key. Each end sends a random
    /// challenge and gets an HMAC-SHA-256 back. It is repeated on every connection.
    ///
    /// ```text
    ///   initiator                                        responder
    ///     │ HELLO GROUP_ID RAFT_ID SERVER_ID CHALLENGE=a    │   Proof::Challenge
    ///     │ ──────────────────────────────────────────────> │
    ///     │ <── HELLO OK ... CHALLENGE=b PROOF=hmac(a, b) ── │   Proof::Counter
    ///     │ HELLO PROOF=hmac(b, a)                           │   Proof::Response
    ///     │ ──────────────────────────────────────────────> │
    ///     │ <── HELLO OK PROVED=true ─────────────────────── │   Proof::Proved
    /// ```
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum Proof by "" of "CHALLENGE, COUNTER, RESPONSE or PROVED" {
        /// `HELLO` with `CHALLENGE`: asks the receiver to prove that it belongs to the sender's group. The receiver
        /// answers `Counter`, or an error.
        Challenge {
            /// `SERVER_ID` of the sender.
            server_id: ServerId = "SERVER_ID",
            /// `GROUP_ID` of the sender.
            group_id: GroupId = "GROUP_ID",
            /// `RAFT_ID` of the sender.
            raft_id: RaftId = "RAFT_ID",
            /// `RUN`: 32 hexadecimal digits, chosen at random when the sender's process started.
            run: String = "RUN" as Hex<32>,
            /// `CHALLENGE`: a nonce of 32 hexadecimal digits.
            challenge: String = "CHALLENGE" as Hex<32>,
        } = "CHALLENGE",
        /// `HELLO` / `OK` with `CHALLENGE` and `PROOF`: the answer to `Challenge`. The receiver checks the proof and
        /// sends `Response`.
        Counter {
            /// `SERVER_ID` of the sender.
            server_id: ServerId = "SERVER_ID",
            /// `GROUP_ID` of the sender.
            group_id: GroupId = "GROUP_ID",
            /// `RAFT_ID` of the sender.
            raft_id: RaftId = "RAFT_ID",
            /// `RUN`: the random id of the sender's process.
            run: String = "RUN" as Hex<32>,
            /// `CHALLENGE`: the responder's own nonce.
            challenge: String = "CHALLENGE" as Hex<32>,
            /// `PROOF`: 64 hexadecimal digits.
            proof: String = "PROOF" as Hex<64>,
            /// `REFUSES`: why the sender does not trust the receiver although both have the key. Left out if the sender
            /// trusts it.
            refuses: Option<Refuses> = "REFUSES",
        } = "COUNTER",
        /// `HELLO` with `PROOF`: the answer to the challenge in `Counter`. The receiver answers `Proved`, or an error.
        /// After an error it reads no group messages on this connection.
        Response {
            /// `PROOF`: the HMAC, as 64 hexadecimal digits.
            proof: String = "PROOF" as Hex<64>,
        } = "RESPONSE",
        /// `HELLO` / `OK` with `PROVED` true: the handshake is complete. From now on both ends accept Raft messages
        /// (ELECT and AGREE) on this connection. It gets no reply.
        Proved = "PROVED",
    }
}

impl Proof {
    /// Reads a `HELLO` with `CHALLENGE` or `PROOF`. `None` if it has neither.
    pub(crate) fn read_request(parts: &JsonParts<'_>) -> Result<Option<Proof>, FieldError> {
        if parts.has_any(&["CHALLENGE"]) {
            // Read the group id first, so that the error names `GROUP_ID` if several fields are missing.
            <PlainCodec as Codec<GroupId>>::read(parts, "GROUP_ID")?;
        }
        let steps = [("CHALLENGE", "CHALLENGE"), ("PROOF", "RESPONSE")];
        let step = steps.into_iter().find(|(key, _)| parts.has_any(&[key]));
        step.map(|(_, step)| read_variant(step, parts)).transpose()
    }

    /// Parses a `HELLO` / `OK` that belongs to the authentication handshake.
    pub(crate) fn read_answer(parts: &JsonParts<'_>) -> Result<Proof, FieldError> {
        read_variant(if parts.flag_or_false("PROVED")? { "PROVED" } else { "COUNTER" }, parts)
    }
}

words! {
    /// Why a member does not trust another one that has the group key.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum Refuses of "GONE or TWINS" {
        /// `GONE`: the other member was removed from the group, and most voters know that. On this answer, the removed
        /// member gives up its membership.
        Gone = "GONE",
        /// `TWINS`: the receiver's id is in use at two addresses at once. The receiver still sends `Response`, to show
        /// that it is alive, but neither votes nor asks for votes until it is trusted again.
        Twins = "TWINS",
    }
}

headed! {
    Elect { envelope = "" as Flat, kind: ElectKind } with Envelope::KEYS;
    Agree { envelope = "" as Flat, kind: AgreeKind } with Envelope::KEYS;
    AgreeAnswer { envelope = "" as Flat, kind: AgreeAnswerKind } with Envelope::KEYS;
    LeaseRequest { name = "NAME" as NodeName, action: LeaseAction } with &["NAME"];
}

declare! {
    /// The answer to a bare `ELECT`: the leader and the voters of the group.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct ElectAnswer {
        /// `SERVER_ID` of the responding node.
        pub server_id: ServerId = "SERVER_ID",
        /// `GROUP`: name of the group.
        pub group: String = "GROUP" as NodeName,
        /// `GROUP_ID`. `None` if the responding node has no group.
        pub group_id: Option<GroupId> = "GROUP_ID",
        /// `RAFT_ID` of the responding node. `None` if it has no group.
        pub raft_id: Option<RaftId> = "RAFT_ID",
        /// `STATE`: the responding node's role in the group.
        pub state: GroupRole = "STATE",
        /// `TERM`: the current Raft term.
        pub term: u64 = "TERM" as RaftNumber,
        /// `LEADER`, `LEADER_RAFT_ID`, `LEADER_NAME`, `LEADER_ADDRESS`, `LEADER_STATUS`: the leader. `None` if the
        /// responding node knows of none.
        pub leader: Option<Member> = "LEADER" as LeaderFields,
        /// `QUORUM`: whether the responding node sees a majority of the voters ALIVE.
        pub quorum: bool = "QUORUM",
        /// `SPARE`: how many more voters can fail before the majority is lost.
        pub spare: u64 = "SPARE",
        /// `VOTERS`: the voting members.
        pub voters: Vec<Member> = "VOTERS" as MemberList<LEARNERS_RESERVE>,
        /// `LEARNERS`: the non-voting members.
        pub learners: Vec<Member> = "LEARNERS" as MemberList<REASON_RESERVE>,
        /// `REASON`: why the group cannot make decisions, or why there is no group yet.
        pub reason: Option<String> = "REASON" as MessageText,
        /// `NON_VOTERS`: the ALIVE peers outside the group. Omitted if there are none.
        pub non_voters: Vec<NonVoter> = "NON_VOTERS" as NonVoterList,
    }
}

words! {
    /// The role of a master in its group.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum GroupRole of "LEADER, FOLLOWER, CANDIDATE, LEARNER or NONE" {
        /// `LEADER`: the master is the leader.
        Leader = "LEADER",
        /// `FOLLOWER`: the master is a voting follower.
        Follower = "FOLLOWER",
        /// `CANDIDATE`: the master is requesting votes to become the leader.
        Candidate = "CANDIDATE",
        /// `LEARNER`: the master follows the leader, but has no vote yet.
        Learner = "LEARNER",
        /// `NONE`: the master is looking for a group, or waiting to found one.
        None = "NONE",
    }
}

declare! {
    /// A group member, as listed in responses.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Member {
        /// `RAFT_ID`: the member's number in the group.
        pub raft_id: RaftId = "RAFT_ID",
        /// `SERVER_ID`.
        pub server_id: ServerId = "SERVER_ID",
        /// `NAME`.
        pub name: String = "NAME" as NodeName,
        /// `ADDRESS`.
        pub address: Address = "ADDRESS",
        /// `STATUS` of the member as the responding node sees it. The responding node itself is always ALIVE.
        pub status: Status = "STATUS",
    }
}

words! {
    /// Whether a member votes.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum Votes of "VOTER or LEARNER" {
        /// The member votes. `VOTER`.
        Voter = "VOTER",
        /// The member does not vote yet, or the group has enough voters. `LEARNER`.
        Learner = "LEARNER",
    }
}

declare! {
    /// The answer to a bare `MEMBERS`: the members of the group.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct MembersAnswer {
        /// `SERVER_ID` of the responding node.
        pub server_id: ServerId = "SERVER_ID",
        /// `GROUP`: name of the group.
        pub group: String = "GROUP" as NodeName,
        /// `GROUP_ID`.
        pub group_id: GroupId = "GROUP_ID",
        /// `INDEX`: the answer reflects the responding node's ledger up to this entry.
        pub index: u64 = "INDEX" as RaftNumber,
        /// `MEMBERS`, sorted by number, each with `VOTES`.
        pub members: Vec<(Member, Votes)> = "MEMBERS" as PagedList,
        /// `MORE`: whether the list was truncated to fit in one line.
        pub more: bool = "MORE" as MoreFlag,
    }
}

declare! {
    /// The answer to a bare `AGREE`: the state of the responding node's ledger.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct LedgerAnswer {
        /// `SERVER_ID` of the responding node.
        pub server_id: ServerId = "SERVER_ID",
        /// `GROUP_ID`.
        pub group_id: Option<GroupId> = "GROUP_ID",
        /// `TERM`: the current Raft term.
        pub term: u64 = "TERM" as RaftNumber,
        /// `APPLIED`: index of the last entry that has taken effect on the responding node.
        pub applied: u64 = "APPLIED" as RaftNumber,
        /// `COMMITTED`: index of the last entry on which the group has agreed, as far as the responding node knows.
        pub committed: u64 = "COMMITTED" as RaftNumber,
        /// `LAST`: index of the last entry in the log.
        pub last: u64 = "LAST" as RaftNumber,
        /// `SNAPSHOT`: index of the last entry that a snapshot has replaced.
        pub snapshot: u64 = "SNAPSHOT" as RaftNumber,
        /// `ENTRIES`: the last entries, oldest first, at most [`crate::ENTRIES_SHOWN`].
        pub entries: Vec<ShownEntry> = "ENTRIES" as ShownEntries,
    }
}

declare! {
    /// A human-readable description of a ledger entry.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct ShownEntry {
        /// `INDEX`.
        pub index: u64 = "INDEX" as RaftNumber,
        /// `TERM`.
        pub term: u64 = "TERM" as RaftNumber,
        /// `WORDS`: a one-sentence description of the entry.
        pub words: String = "WORDS",
    }
}

declare! {
    /// `MEMBERS` with `ACTION`: a request to change the membership. The leader carries out changes; other members
    /// forward them to it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum MembersAction by "ACTION" of "ADMIT, REMOVE, LEAD, LEAVE, JOIN or RECOVER" {
        /// `ADMIT`: a native master asks to join the group. It must use a native connection. The answer is
        /// [`Admission`].
        Admit(admit: Box<Admit>) = "ADMIT",
        /// `REMOVE` with `SERVER_ID`: remove this member from the group.
        Remove {
            /// `SERVER_ID`.
            server_id: ServerId = "SERVER_ID",
            /// `FORCE`: remove the member even if it is ALIVE. Default false.
            force: bool = "FORCE" as Sparse,
        } = "REMOVE",
        /// `LEAD` with `SERVER_ID`: make this member the leader.
        Lead {
            /// `SERVER_ID`.
            server_id: ServerId = "SERVER_ID",
        } = "LEAD",
        /// `LEAVE`: the receiver itself leaves the group.
        Leave = "LEAVE",
        /// `JOIN` with `TARGET`: the receiver leaves its group, forgets the ledger, and asks the group at that address
        /// to admit it.
        Join {
            /// `TARGET`.
            target: Address = "TARGET",
        } = "JOIN",
        /// `RECOVER` with `CONFIRM`: the receiver founds a new group with itself as the only member and its own copy of
        /// the ledger. This is the last resort. Entries that the receiver does not have are lost, even if the others
        /// had agreed on them. Two members that both recover end up in two different groups.
        Recover {
            /// `CONFIRM`: `GROUP_ID` of the group to give up. It prevents a recovery by mistake.
            confirm: GroupId = "CONFIRM",
        } = "RECOVER",
    }
}

declare! {
    /// A master's request to join a group.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Admit {
        /// `SERVER_ID`.
        pub server_id: ServerId = "SERVER_ID",
        /// `NAME`.
        pub name: String = "NAME" as NodeName,
        /// `ADDRESS` where the master listens.
        pub address: Address = "ADDRESS",
        /// `GROUP`: name of the group to join.
        pub group: String = "GROUP" as NodeName,
        /// `STATE_ID`: a UUID generated with the master's data directory. A master that rejoins with the same state id
        /// keeps its member number. With a different one, it has lost its state and gets a new number.
        pub state_id: GroupId = "STATE_ID" as StateId,
    }
}

declare! {
    /// The answer to `ADMIT`, with the data that a new member needs. `GROUP_KEY` is a secret and must not appear in any
    /// log.
    #[derive(Clone, PartialEq, Eq, Hash)]
    pub struct Admission {
        /// `GROUP_ID`.
        pub group_id: GroupId = "GROUP_ID",
        /// `RAFT_ID` assigned to the new member.
        pub raft_id: RaftId = "RAFT_ID",
        /// `GROUP_KEY`: 64 hexadecimal digits.
        pub key: String = "GROUP_KEY" as Hex<64>,
        /// `MEMBERS` of the group.
        pub members: Vec<Member> = "MEMBERS" as MemberList<END_RESERVE>,
    }
}

impl fmt::Debug for Admission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Admission { group_id, raft_id, members, .. } = self;
        f.debug_struct("Admission")
            .field("group_id", group_id)
            .field("raft_id", raft_id)
            .field("members", members)
            .finish_non_exhaustive()
    }
}

declare! {
    /// The result of any membership action except `ADMIT`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct MembersDone {
        /// `ACTION` that was performed.
        pub action: String = "ACTION",
        /// `INDEX` of the ledger entry, if the action wrote one.
        pub index: Option<u64> = "INDEX" as RaftNumber,
        /// `DETAIL`: a one-sentence summary of the result.
        pub detail: String = "DETAIL" as MessageText,
    }
}

declare! {
    /// `SETTINGS`: shows or changes settings of the group. Without `VALUE` it shows them. With `NAME` and `VALUE` it
    /// sets one, and with a `VALUE` of null it unsets one.
    #[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
    pub struct SettingsQuery {
        /// `NAME` of one setting. [`crate::SettingName`] lists them.
        pub name: Option<String> = "NAME" as NodeName,
        /// `VALUE`: the new value; JSON null unsets the setting. `None` changes nothing.
        pub value: Option<Json> = "VALUE" as NewValue,
        /// `LOCAL`: answer from the receiver's own copy, which may be out of date, instead of asking the majority.
        /// Default false.
        pub local: bool = "LOCAL" as Sparse,
    }
}

declare! {
    /// The answer to `SETTINGS`: the requested settings.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct SettingsAnswer {
        /// `INDEX`: the answer reflects the ledger up to this entry.
        pub index: u64 = "INDEX" as RaftNumber,
        /// `LOCAL`: whether the answer comes from the responding node's own copy, which may be out of date.
        pub local: bool = "LOCAL" as Sparse,
        /// `SETTINGS`: the requested settings, sorted by name.
        pub settings: Vec<Setting> = "SETTINGS",
    }
}

declare! {
    /// One setting of the group.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Setting {
        /// `NAME`.
        pub name: String = "NAME" as NodeName,
        /// `VALUE`. `None` if the group has not set it; each node then uses its own option.
        pub value: Option<Json> = "VALUE",
        /// `INDEX` of the entry that set the value; 0 if there is none.
        pub index: u64 = "INDEX" as RaftNumber,
    }
}

/// `LEASE` with `ACTION`: a request about one named lease.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LeaseRequest {
    /// `NAME` of the lease: 1 to 64 bytes without control characters.
    pub name: String,
    /// The requested action.
    pub action: LeaseAction,
}

declare! {
    /// What to do with a lease.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum LeaseAction by "ACTION" of "ACQUIRE, RENEW, RELEASE or TICK" {
        /// `ACQUIRE` with `HOLDER`, `TTL_MS`, `WAIT_MS`: grant the lease to this holder. If it already holds the lease,
        /// it keeps the same fencing token. The answer is sent when the lease is granted. If the lease is not free, the
        /// error HELD is sent immediately, or after `WAIT_MS`.
        Acquire {
            /// `HOLDER`: identifies the requester, in 1 to 128 bytes. It must be unique to each process.
            holder: String = "HOLDER" as IdString,
            /// `TTL_MS`: how long the lease lasts without a renewal, 1 s to 1 h. Default 10 s.
            ttl: Duration = "TTL_MS" as InRangeOr<{ ms(LEASE_TTL.0) }, { ms(LEASE_TTL.1) }, { ms(DEFAULT_LEASE_TTL) }>,
            /// `WAIT_MS`: how long to wait until the lease is free, up to 60 s. Default 0.
            wait: Duration = "WAIT_MS" as UpTo<{ ms(MAX_LEASE_WAIT) }>,
        } = "ACQUIRE",
        /// `RENEW` with `HOLDER`, `FENCE`: reset the lease to its full TTL. The leader answers once a majority has
        /// confirmed its leadership.
        Renew {
            /// `HOLDER`.
            holder: String = "HOLDER" as IdString,
            /// `FENCE`: the fencing token of the grant.
            fence: u64 = "FENCE" as InRange<1, MAX_TERM>,
        } = "RENEW",
        /// `RELEASE` with `HOLDER`, `FENCE`: free the lease.
        Release {
            /// `HOLDER`.
            holder: String = "HOLDER" as IdString,
            /// `FENCE`: the fencing token of the grant.
            fence: u64 = "FENCE" as InRange<1, MAX_TERM>,
        } = "RELEASE",
        /// `CANCEL` with `HOLDER`, and the `ID` of an `ACQUIRE` on the same connection: abort that `ACQUIRE`, because
        /// its client has disconnected. If the lease was granted in the meantime, it is released, unless the same
        /// holder has requested it again. Only sent by members to the leader.
        Cancel {
            /// `HOLDER`.
            holder: String = "HOLDER" as IdString,
        } = "CANCEL",
        /// `TICK` with `HOLDER`, `FENCE`, `TICK`: claim one run of a schedule, so that no other client runs it. The
        /// error CLAIMED means that this tick or a later one was already claimed.
        Tick {
            /// `HOLDER`.
            holder: String = "HOLDER" as IdString,
            /// `FENCE`: the fencing token of the grant.
            fence: u64 = "FENCE" as InRange<1, MAX_TERM>,
            /// `TICK`: the number of the scheduled run to claim, 1 or more.
            tick: u64 = "TICK" as InRange<1, MAX_TERM>,
            /// `BACK`: claim the tick even if a later one was claimed, and forget the later one. Used to repair a
            /// schedule by hand.
            back: bool = "BACK" as Sparse,
        } = "TICK",
    }
}

declare! {
    /// A lease, as listed in responses.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Lease {
        /// `NAME`.
        pub name: String = "NAME" as NodeName,
        /// `HOLDER`. `None` while the lease is free.
        pub holder: Option<String> = "HOLDER",
        /// `FENCE`: the fencing token, which increases with each grant of any lease in the group. A resource protected
        /// by the lease should refuse a token smaller than one it has seen.
        pub fence: u64 = "FENCE" as RaftNumber,
        /// `TTL_MS`: how long the lease lasts without a renewal.
        pub ttl: Duration = "TTL_MS" as OrDefault,
        /// `TICK`: the number of the last scheduled run that was claimed under this lease; 0 if there is none.
        pub tick: u64 = "TICK" as RaftNumber,
    }
}

declare! {
    /// The answer to a bare `LEASE`: a page of the leases.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct LeasesAnswer {
        /// `INDEX`: the answer reflects the ledger up to this entry.
        pub index: u64 = "INDEX" as RaftNumber,
        /// `LOCAL`: whether the answer comes from the responding node's own copy, which may be out of date.
        pub local: bool = "LOCAL" as Sparse,
        /// `LEASES`, sorted by name.
        pub leases: Vec<Lease> = "LEASES" as PagedList,
        /// `MORE`: whether more leases follow. To get them, ask again with the last `NAME` as `AFTER`.
        pub more: bool = "MORE" as MoreFlag,
    }
}
