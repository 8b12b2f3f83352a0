//! Messages between the masters of a group, and what a master says about its group: ELECT, AGREE, MEMBERS, SETTINGS,
//! LEASE, the proof in HELLO, and the group fields of heartbeats. Members elect a leader and replicate the ledger with
//! the Raft algorithm. Field names follow Raft's terms where Raft has one.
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
//!     │ AGREE KIND SNAPSHOT, a piece a line   │  InstallSnapshot
//!     │ ────────────────────────────────────> │
//! ```
//!
//! A member reads ELECT and AGREE messages that have fields only on proved connections. On these, both ends have proved
//! to each other that they know the group key ([`Proof`]).

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::declaration::codecs::{
    Count, END_ROOM, Entries, Hex, Hint, Id, Ids, LEARNERS_ROOM, Leader, LedgerVersion, Members, NewValue, Offset,
    OrElse, Piece, REASON_ROOM, Said, Sets, Short, Shown, StateId, UpTo, VoteKind, Within, ms,
};
use crate::declaration::declare::{
    Codec, Flat, More, Name, OrDefault, Page, Plain, Sentence, Sparse, declare, headed, variant, words,
};
use crate::declaration::parts::{Fault, Parts};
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

/// The id of a group: a uuid made when the group is founded. Two groups with the same name have different ids.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(Arc<str>);

impl GroupId {
    /// Makes an id. `None` if `text` is not 8 to 64 characters of `0-9a-f-`.
    pub fn new(text: impl Into<Arc<str>>) -> Option<GroupId> {
        let text: Arc<str> = text.into();
        let lawful = text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-'));
        ((8..=64).contains(&text.len()) && lawful).then_some(GroupId(text))
    }

    /// The whole id.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The first eight characters. Logs show this form.
    pub fn short(&self) -> &str {
        &self.0[..8]
    }
}

declare! {
    /// What a native master says about its group in heartbeats and HELLO, besides `GROUP`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
    pub struct GroupPresence {
        /// `GROUP_ID` of the group in which the master is a voter or a learner. Left out if it has no group.
        pub group_id: Option<GroupId> = "GROUP_ID",
        /// `TERM`: the latest term that the master knows. 0 if there was none yet.
        pub term: u64 = "TERM" as UpTo<MAX_TERM>,
        /// `LEADER`: the leader, as far as the master knows.
        pub leader: Option<ServerId> = "LEADER",
        /// `FOUNDER`: the master that should found a group, in the opinion of a master without a group. This is the
        /// smallest id among the masters without a group that it sees, including itself.
        pub founder: Option<ServerId> = "FOUNDER",
        /// `SEES`: how many masters with the same group name are ALIVE in the eyes of a master without a group,
        /// including itself.
        pub sees: u64 = "SEES" as UpTo<MAX_TERM>,
    }
}

declare! {
    /// The fields with which every message between members begins.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Envelope {
        /// `GROUP_ID`.
        pub group_id: GroupId = "GROUP_ID",
        /// `FROM`: number of the sender. The receiver believes it only if the connection has proved it.
        pub from: RaftId = "FROM",
        /// `TO`: number of the receiver. A member with another number ignores the message.
        pub to: RaftId = "TO",
        /// `TERM` of the sender. In a pre-vote, the term in which the sender would be a candidate.
        pub term: u64 = "TERM" as Count,
    }
}

/// `ELECT` with `KIND`: an election message. The receiver answers [`ElectVote`], except to `NOW`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Elect {
    /// Group, sender, receiver and term.
    pub envelope: Envelope,
    /// The content.
    pub kind: ElectKind,
}

declare! {
    /// The kinds of election messages.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum ElectKind by "KIND" of "VOTE, PRE_VOTE or NOW" {
        /// `VOTE` (RequestVote in Raft) or `PRE_VOTE`: a candidate asks for a vote.
        Vote {
            /// Whether this is a `PRE_VOTE`. A pre-vote asks whether a candidate would win, and changes nobody's term.
            pre: bool = "KIND" as Said<VoteKind>,
            /// `LAST_LOG_INDEX` of the candidate.
            last_log_index: u64 = "LAST_LOG_INDEX" as Count,
            /// `LAST_LOG_TERM`.
            last_log_term: u64 = "LAST_LOG_TERM" as Count,
            /// `COMMIT_INDEX`: index of the last entry that the candidate knows to be committed. A member that is
            /// behind can commit up to it.
            commit_index: u64 = "COMMIT_INDEX" as Count,
            /// `COMMIT_TERM`: the term of that entry.
            commit_term: u64 = "COMMIT_TERM" as Count,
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
        /// `VOTE_GRANTED`.
        pub granted: bool = "VOTE_GRANTED",
        /// `COMMIT_INDEX` of the voter.
        pub commit_index: u64 = "COMMIT_INDEX" as Count,
        /// `COMMIT_TERM`.
        pub commit_term: u64 = "COMMIT_TERM" as Count,
    }
}

/// `AGREE` with `KIND`: a message of the leader to a member. The member answers [`AgreeAnswer`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Agree {
    /// Group, sender, receiver and term.
    pub envelope: Envelope,
    /// The content.
    pub kind: AgreeKind,
}

declare! {
    /// The kinds of messages from a leader.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum AgreeKind by "KIND" of "APPEND, HEARTBEAT or SNAPSHOT" {
        /// `APPEND` (AppendEntries in Raft): new entries of the log.
        Append {
            /// `PREV_LOG_INDEX`.
            prev_log_index: u64 = "PREV_LOG_INDEX" as Count,
            /// `PREV_LOG_TERM`.
            prev_log_term: u64 = "PREV_LOG_TERM" as Count,
            /// `LEADER_COMMIT`.
            leader_commit: u64 = "LEADER_COMMIT" as Count,
            /// `ENTRIES`: entries with consecutive indices from `PREV_LOG_INDEX` + 1. May be empty.
            entries: Vec<LedgerEntry> = "ENTRIES" as Entries,
        } = "APPEND",
        /// `HEARTBEAT`: the leader is alive. Unlike an `APPEND` without entries, it says nothing about the log.
        Heartbeat {
            /// `LEADER_COMMIT`: the leader's commit index, but at most the last entry that the receiver is known to
            /// have.
            leader_commit: u64 = "LEADER_COMMIT" as Count,
            /// `CONTEXT`: a mark of up to 64 bytes of text, which the answer repeats. The answers prove to the leader
            /// that it still led when it received a read request, so that it may answer that request from its own copy.
            context: Option<String> = "CONTEXT" as Short<MAX_CONTEXT_BYTES>,
        } = "HEARTBEAT",
        /// `SNAPSHOT` (InstallSnapshot in Raft): a piece of the whole ledger, for a member that is far behind.
        Snapshot {
            /// `LAST_INCLUDED_INDEX`.
            last_index: u64 = "LAST_INCLUDED_INDEX" as Within<1, MAX_TERM>,
            /// `LAST_INCLUDED_TERM`.
            last_term: u64 = "LAST_INCLUDED_TERM" as Within<1, MAX_TERM>,
            /// `VOTERS`, `LEARNERS`, `VOTERS_OUTGOING`, `LEARNERS_NEXT`, `AUTO_LEAVE` at that index.
            members: VoterSets = "" as Sets,
            /// `OFFSET` of the piece in the text of the snapshot, in bytes.
            offset: u64 = "OFFSET" as Offset,
            /// `DONE`: whether this is the last piece.
            done: bool = "DONE",
            /// `DATA`: the text of the piece.
            data: String = "DATA" as Piece,
        } = "SNAPSHOT",
    }
}

/// `AGREE` / `OK` with `KIND`: the answer of one member to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct AgreeAnswer {
    /// Group, sender, receiver and term.
    pub envelope: Envelope,
    /// The content.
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
            match_index: u64 = "MATCH_INDEX" as Count,
            /// `HINT_INDEX` and `HINT_TERM`, only in a refusal: the last place where the two logs may still be equal.
            hint: Option<(u64, u64)> = "HINT_INDEX" as Hint,
            /// `COMMIT_INDEX` of the member.
            commit_index: u64 = "COMMIT_INDEX" as Count,
        } = "APPEND",
        /// `HEARTBEAT`.
        Heartbeat {
            /// `CONTEXT` of the leader's heartbeat.
            context: Option<String> = "CONTEXT" as Short<MAX_CONTEXT_BYTES>,
            /// `COMMIT_INDEX` of the member.
            commit_index: u64 = "COMMIT_INDEX" as Count,
        } = "HEARTBEAT",
        /// `SNAPSHOT`: the member has received a piece and asks for the next one.
        Piece {
            /// `LAST_INCLUDED_INDEX` of the snapshot.
            last_index: u64 = "LAST_INCLUDED_INDEX" as Count,
            /// `OFFSET` of the next piece.
            next: u64 = "OFFSET" as Within<0, { MAX_SNAPSHOT_BYTES as u64 }>,
        } = "SNAPSHOT",
    }
}

declare! {
    /// The voters and learners of a group, as member numbers in ascending order. `voters_outgoing` and `learners_next`
    /// are empty except during a joint change. In a joint change, decisions need a majority of the old voters and a
    /// majority of the new ones.
    #[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
    pub struct VoterSets {
        /// `VOTERS`.
        pub voters: Vec<RaftId> = "VOTERS" as Ids,
        /// `LEARNERS`.
        pub learners: Vec<RaftId> = "LEARNERS" as Ids,
        /// `VOTERS_OUTGOING`.
        pub voters_outgoing: Vec<RaftId> = "VOTERS_OUTGOING" as Ids,
        /// `LEARNERS_NEXT`.
        pub learners_next: Vec<RaftId> = "LEARNERS_NEXT" as Ids,
        /// `AUTO_LEAVE`.
        pub auto_leave: bool = "AUTO_LEAVE" as OrDefault,
    }
}

/// `LEDGER`: the version of ledger entries that a master can read. Version 1 belongs to release 0.1 and is left out on
/// the wire. It ignores `AHEAD` of an ACQUIRE and `BACK` of a TICK. So these two fields are written only once all
/// members read version 2. Version 3 stores services, and version 4 all their settings.
pub const LEDGER_VERSION: u64 = 4;

declare! {
    /// The proof, between two members on one connection, that both know the group key. Each end sends a random
    /// challenge and gets an HMAC-SHA-256 back. Every connection needs a new proof.
    ///
    /// ```text
    ///   dialler                                          accepter
    ///     │ HELLO GROUP_ID RAFT_ID SERVER_ID CHALLENGE=a    │   Proof::Challenge
    ///     │ ──────────────────────────────────────────────> │
    ///     │ <── HELLO OK ... CHALLENGE=b PROOF=hmac(a, b) ── │   Proof::Counter
    ///     │ HELLO PROOF=hmac(b, a)                           │   Proof::Response
    ///     │ ──────────────────────────────────────────────> │
    ///     │ <── HELLO OK PROVED=true ─────────────────────── │   Proof::Proved
    /// ```
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum Proof by "" of "CHALLENGE, COUNTER, RESPONSE or PROVED" {
        /// `HELLO` with `CHALLENGE`: asks the receiver to prove that it belongs to the speaker's group. The receiver
        /// answers `Counter`, or an error.
        Challenge {
            /// `SERVER_ID` of the speaker.
            server_id: ServerId = "SERVER_ID",
            /// `GROUP_ID` of the speaker.
            group_id: GroupId = "GROUP_ID",
            /// `RAFT_ID` of the speaker.
            raft_id: RaftId = "RAFT_ID",
            /// `RUN`: 32 hexadecimal digits, chosen at random when the speaker's process started.
            run: String = "RUN" as Hex<32>,
            /// `CHALLENGE`: 32 hexadecimal digits that are never used twice.
            challenge: String = "CHALLENGE" as Hex<32>,
            /// `LEDGER` of the speaker: see [`LEDGER_VERSION`].
            ledger: u64 = "LEDGER" as LedgerVersion,
        } = "CHALLENGE",
        /// `HELLO` / `OK` with `CHALLENGE` and `PROOF`: the answer to `Challenge`. The receiver checks the proof and
        /// sends `Response`.
        Counter {
            /// `SERVER_ID` of the speaker.
            server_id: ServerId = "SERVER_ID",
            /// `GROUP_ID` of the speaker.
            group_id: GroupId = "GROUP_ID",
            /// `RAFT_ID` of the speaker.
            raft_id: RaftId = "RAFT_ID",
            /// `RUN`.
            run: String = "RUN" as Hex<32>,
            /// `CHALLENGE`.
            challenge: String = "CHALLENGE" as Hex<32>,
            /// `PROOF`: 64 hexadecimal digits.
            proof: String = "PROOF" as Hex<64>,
            /// `LEDGER` of the speaker: see [`LEDGER_VERSION`].
            ledger: u64 = "LEDGER" as LedgerVersion,
            /// `REFUSES`: why the speaker does not trust the receiver although both have the key. Left out if the
            /// speaker trusts it.
            refuses: Option<Refuses> = "REFUSES",
        } = "COUNTER",
        /// `HELLO` with `PROOF`: the answer to the challenge in `Counter`. The receiver answers `Proved`, or an error.
        /// After an error it reads no group messages on this connection.
        Response {
            /// `PROOF`.
            proof: String = "PROOF" as Hex<64>,
        } = "RESPONSE",
        /// `HELLO` / `OK` with `PROVED` true: the proof is complete. From now on both ends read ELECT and AGREE
        /// messages with fields on this connection. Nobody answers.
        Proved = "PROVED",
    }
}

impl Proof {
    /// Reads a `HELLO` with `CHALLENGE` or `PROOF`. `None` if it has neither.
    pub(crate) fn asked(parts: &Parts<'_>) -> Result<Option<Proof>, Fault> {
        if parts.has_any(&["CHALLENGE"]) {
            // If nothing else is there, the error names the group.
            <Plain as Codec<GroupId>>::read(parts, "GROUP_ID")?;
        }
        let steps = [("CHALLENGE", "CHALLENGE"), ("PROOF", "RESPONSE")];
        let step = steps.into_iter().find(|(key, _)| parts.has_any(&[key]));
        step.map(|(_, step)| variant(step, parts)).transpose()
    }

    /// Reads a `HELLO` / `OK` that answers a step of the proof.
    pub(crate) fn answered(parts: &Parts<'_>) -> Result<Proof, Fault> {
        variant(if parts.mark("PROVED")? { "PROVED" } else { "COUNTER" }, parts)
    }
}

words! {
    /// Why a member does not trust another one that has the group key.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum Refuses of "GONE or TWINS" {
        /// `GONE`: the other member was removed from the group, and most voters know it. It gives up its membership.
        Gone = "GONE",
        /// `TWINS`: the id of the other member is in use at two addresses at once. The other member still sends
        /// `Response`, to show that it is alive. It neither votes nor asks for votes until it is trusted again.
        Twins = "TWINS",
    }
}

headed! {
    Elect { envelope = "" as Flat, kind: ElectKind } with Envelope::KEYS;
    Agree { envelope = "" as Flat, kind: AgreeKind } with Envelope::KEYS;
    AgreeAnswer { envelope = "" as Flat, kind: AgreeAnswerKind } with Envelope::KEYS;
    LeaseRequest { name = "NAME" as Name, action: LeaseAction } with &["NAME"];
}

declare! {
    /// The answer to a bare `ELECT`: the leader and the voters of the group.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct ElectAnswer {
        /// `SERVER_ID` of the speaker.
        pub server_id: ServerId = "SERVER_ID",
        /// `GROUP`: name of the group.
        pub group: String = "GROUP" as Name,
        /// `GROUP_ID`. `None` if the speaker has no group.
        pub group_id: Option<GroupId> = "GROUP_ID",
        /// `RAFT_ID` of the speaker. `None` if it has no group.
        pub raft_id: Option<RaftId> = "RAFT_ID",
        /// `STATE`: the speaker's role in the group.
        pub state: GroupRole = "STATE",
        /// `TERM`.
        pub term: u64 = "TERM" as Count,
        /// `LEADER`, `LEADER_RAFT_ID`, `LEADER_NAME`, `LEADER_ADDRESS`, `LEADER_STATUS`: the leader. `None` if the
        /// speaker knows of none.
        pub leader: Option<Member> = "LEADER" as Leader,
        /// `QUORUM`: whether the speaker sees a majority of the voters ALIVE.
        pub quorum: bool = "QUORUM",
        /// `SPARE`: how many more voters can fail before the majority is lost.
        pub spare: u64 = "SPARE",
        /// `VOTERS`.
        pub voters: Vec<Member> = "VOTERS" as Members<LEARNERS_ROOM>,
        /// `LEARNERS`.
        pub learners: Vec<Member> = "LEARNERS" as Members<REASON_ROOM>,
        /// `REASON`: one sentence on why the group cannot make decisions, or why there is no group yet.
        pub reason: Option<String> = "REASON" as Sentence,
    }
}

words! {
    /// The role of a master in its group.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum GroupRole of "LEADER, FOLLOWER, CANDIDATE, LEARNER or NONE" {
        /// The master leads. `LEADER`.
        Leader = "LEADER",
        /// The master follows the leader and votes. `FOLLOWER`.
        Follower = "FOLLOWER",
        /// The master asks for votes to become the leader. `CANDIDATE`.
        Candidate = "CANDIDATE",
        /// The master follows the leader and has no vote yet. `LEARNER`.
        Learner = "LEARNER",
        /// The master has no group. It looks for one or waits to found one. `NONE`.
        None = "NONE",
    }
}

declare! {
    /// A member of a group, as answers show it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Member {
        /// `RAFT_ID`.
        pub raft_id: RaftId = "RAFT_ID",
        /// `SERVER_ID`.
        pub server_id: ServerId = "SERVER_ID",
        /// `NAME`.
        pub name: String = "NAME" as Name,
        /// `ADDRESS`.
        pub address: Address = "ADDRESS",
        /// `STATUS` of the member as the speaker sees it. The speaker itself is always ALIVE.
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
        /// `SERVER_ID` of the speaker.
        pub server_id: ServerId = "SERVER_ID",
        /// `GROUP`: name of the group.
        pub group: String = "GROUP" as Name,
        /// `GROUP_ID`.
        pub group_id: GroupId = "GROUP_ID",
        /// `INDEX`: the answer reflects the speaker's ledger up to this entry.
        pub index: u64 = "INDEX" as Count,
        /// `MEMBERS`, sorted by number, each with `VOTES`.
        pub members: Vec<(Member, Votes)> = "MEMBERS" as Page,
        /// `MORE`: whether the line was too short for all members.
        pub more: bool = "MORE" as More,
    }
}

declare! {
    /// The answer to a bare `AGREE`: the state of the speaker's ledger.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct LedgerAnswer {
        /// `SERVER_ID` of the speaker.
        pub server_id: ServerId = "SERVER_ID",
        /// `GROUP_ID`.
        pub group_id: Option<GroupId> = "GROUP_ID",
        /// `TERM`.
        pub term: u64 = "TERM" as Count,
        /// `APPLIED`: index of the last entry that has taken effect on the speaker.
        pub applied: u64 = "APPLIED" as Count,
        /// `COMMITTED`: index of the last entry on which the group has agreed, as far as the speaker knows.
        pub committed: u64 = "COMMITTED" as Count,
        /// `LAST`: index of the last entry in the log.
        pub last: u64 = "LAST" as Count,
        /// `SNAPSHOT`: index of the last entry that a snapshot has replaced.
        pub snapshot: u64 = "SNAPSHOT" as Count,
        /// `ENTRIES`: the last entries, oldest first, at most [`crate::ENTRIES_SHOWN`].
        pub entries: Vec<ShownEntry> = "ENTRIES" as Shown,
    }
}

declare! {
    /// A ledger entry, described for people.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct ShownEntry {
        /// `INDEX`.
        pub index: u64 = "INDEX" as Count,
        /// `TERM`.
        pub term: u64 = "TERM" as Count,
        /// `WORDS`: one sentence that describes the entry.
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
        /// had agreed on them. Two members that do this end up in two different groups.
        Recover {
            /// `CONFIRM`: `GROUP_ID` of the group to give up. It prevents a recovery by mistake.
            confirm: GroupId = "CONFIRM",
        } = "RECOVER",
    }
}

declare! {
    /// The master that asks to join, and the group that it wants.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Admit {
        /// `SERVER_ID`.
        pub server_id: ServerId = "SERVER_ID",
        /// `NAME`.
        pub name: String = "NAME" as Name,
        /// `ADDRESS` where the master listens.
        pub address: Address = "ADDRESS",
        /// `GROUP`: name of the group to join.
        pub group: String = "GROUP" as Name,
        /// `STATE_ID`: a uuid that was made together with the master's data directory. A master that asks again with
        /// the same one keeps its number. A master with another one has lost its state and gets a new number.
        pub state_id: GroupId = "STATE_ID" as StateId,
        /// `LEDGER`: the version of entries that the master can read, see [`LEDGER_VERSION`].
        pub ledger: u64 = "LEDGER" as LedgerVersion,
    }
}

declare! {
    /// The answer to `ADMIT`: what a new member must know. `GROUP_KEY` is a secret and must not appear in any log.
    #[derive(Clone, PartialEq, Eq, Hash)]
    pub struct Admission {
        /// `GROUP_ID`.
        pub group_id: GroupId = "GROUP_ID",
        /// `RAFT_ID` that the new member gets.
        pub raft_id: RaftId = "RAFT_ID",
        /// `GROUP_KEY`: 64 hexadecimal digits.
        pub key: String = "GROUP_KEY" as Hex<64>,
        /// `MEMBERS` of the group.
        pub members: Vec<Member> = "MEMBERS" as Members<END_ROOM>,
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
    /// The answer to any action except `ADMIT`: what was done.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct MembersDone {
        /// `ACTION`.
        pub action: String = "ACTION",
        /// `INDEX` of the ledger entry, if the action wrote one.
        pub index: Option<u64> = "INDEX" as Count,
        /// `DETAIL`: one sentence on what was done.
        pub detail: String = "DETAIL" as Sentence,
    }
}

declare! {
    /// `SETTINGS`: shows or changes settings of the group. Without `VALUE` it shows them. With `NAME` and `VALUE` it
    /// sets one, and with a `VALUE` of null it unsets one.
    #[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
    pub struct SettingsQuery {
        /// `NAME` of one setting. [`crate::SettingName`] lists them.
        pub name: Option<String> = "NAME" as Name,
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
        pub index: u64 = "INDEX" as Count,
        /// `LOCAL`: whether the answer comes from the speaker's own copy, which may be out of date.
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
        pub name: String = "NAME" as Name,
        /// `VALUE`. `None` if the group has not set it; each node then uses its own option.
        pub value: Option<Json> = "VALUE",
        /// `INDEX` of the entry that set the value; 0 if there is none.
        pub index: u64 = "INDEX" as Count,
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
        /// `ACQUIRE` with `HOLDER`, `TTL_MS`, `WAIT_MS`: give the lease to this holder. A holder that already has the
        /// lease gets it again with the same fence. The answer comes when the lease is granted. If it is not free, an
        /// error HELD comes at once, or after `WAIT_MS`.
        Acquire {
            /// `HOLDER`: a name of 1 to 128 bytes for whoever wants the lease. Each process needs its own.
            holder: String = "HOLDER" as Id,
            /// `TTL_MS`: how long the lease lasts without a renewal, 1 s to 1 h. Default 10 s.
            ttl: Duration = "TTL_MS" as OrElse<{ ms(LEASE_TTL.0) }, { ms(LEASE_TTL.1) }, { ms(DEFAULT_LEASE_TTL) }>,
            /// `WAIT_MS`: how long to wait until the lease is free, up to 60 s. Default 0.
            wait: Duration = "WAIT_MS" as UpTo<{ ms(MAX_LEASE_WAIT) }>,
        } = "ACQUIRE",
        /// `RENEW` with `HOLDER`, `FENCE`: extend the lease to a whole TTL. The answer comes once a majority has
        /// confirmed that the leader still leads.
        Renew {
            /// `HOLDER`.
            holder: String = "HOLDER" as Id,
            /// `FENCE`.
            fence: u64 = "FENCE" as Within<1, MAX_TERM>,
        } = "RENEW",
        /// `RELEASE` with `HOLDER`, `FENCE`: free the lease.
        Release {
            /// `HOLDER`.
            holder: String = "HOLDER" as Id,
            /// `FENCE`.
            fence: u64 = "FENCE" as Within<1, MAX_TERM>,
        } = "RELEASE",
        /// `CANCEL` with `HOLDER`, and the `ID` of an `ACQUIRE` from the same connection: the client that sent that
        /// `ACQUIRE` is gone, so it stops waiting. If it has been granted the lease meanwhile, the lease becomes free,
        /// unless the same holder has asked for it again. Only members send this, to the leader.
        Cancel {
            /// `HOLDER`.
            holder: String = "HOLDER" as Id,
        } = "CANCEL",
        /// `TICK` with `HOLDER`, `FENCE`, `TICK`: claim one run of a timetable, so that nobody else does it. An error
        /// CLAIMED means that this tick or a later one was already claimed.
        Tick {
            /// `HOLDER`.
            holder: String = "HOLDER" as Id,
            /// `FENCE`.
            fence: u64 = "FENCE" as Within<1, MAX_TERM>,
            /// `TICK`: number of the tick, 1 or more.
            tick: u64 = "TICK" as Within<1, MAX_TERM>,
            /// `BACK`: claim the tick even if a later one was claimed, and forget the later one. For people who repair
            /// a timetable.
            back: bool = "BACK" as Sparse,
        } = "TICK",
    }
}

declare! {
    /// One lease, as answers show it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Lease {
        /// `NAME`.
        pub name: String = "NAME" as Name,
        /// `HOLDER`. `None` while the lease is free.
        pub holder: Option<String> = "HOLDER",
        /// `FENCE`: the fencing number, which grows with each grant of any lease of the group. A resource that the
        /// lease protects should refuse a smaller number than it has seen.
        pub fence: u64 = "FENCE" as Count,
        /// `TTL_MS`.
        pub ttl: Duration = "TTL_MS" as OrDefault,
        /// `TICK`: the last claimed tick; 0 if there is none.
        pub tick: u64 = "TICK" as Count,
    }
}

declare! {
    /// The answer to a bare `LEASE`: a page of the leases.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct LeasesAnswer {
        /// `INDEX`: the answer reflects the ledger up to this entry.
        pub index: u64 = "INDEX" as Count,
        /// `LOCAL`: whether the answer comes from the speaker's own copy, which may be out of date.
        pub local: bool = "LOCAL" as Sparse,
        /// `LEASES`, sorted by name.
        pub leases: Vec<Lease> = "LEASES" as Page,
        /// `MORE`: whether more leases follow. To get them, ask again with the last `NAME` as `AFTER`.
        pub more: bool = "MORE" as More,
    }
}
