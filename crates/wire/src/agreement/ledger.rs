//! The entries of the ledger, on which the members of a group agree one after the other. Messages (`AGREE`), the disk
//! and snapshots contain them as the same JSON.

use std::time::Duration;

use crate::declaration::codecs::{AtMost, Ids, Opaque, Within};
use crate::declaration::declare::{Sparse, declare};
use crate::{Address, GroupId, Json, LentWorker, LoanId, MAX_TERM, RaftId, ServerId, VoterSets};

/// An entry of the replicated log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LedgerEntry {
    /// `INDEX`: 1 or more, without gaps.
    pub index: u64,
    /// `TERM` of the leader that received it.
    pub term: u64,
    /// The content. On the wire it is the field `DO` (a [`Command`]) or `CHANGE` (of the voters). If both are left out,
    /// this is the empty entry with which a term begins.
    pub what: LedgerItem,
}

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum LedgerItem {
    /// The first entry of a new leader. When it is committed, all entries before it are committed too.
    Empty,
    /// `DO`: a change of the data in the ledger.
    Command(Box<Command>),
    /// `CHANGE`: a change of the voters and learners.
    Change(VoterChange),
}

declare! {
    /// A change of the voters and learners. If it changes more than one voter, it needs a joint step, in which
    /// decisions need a majority of the old voters and a majority of the new ones.
    #[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
    pub struct VoterChange {
        /// `ADD_VOTERS`: new voters, including learners that become voters.
        pub add_voters: Vec<RaftId> = "ADD_VOTERS" as Ids,
        /// `ADD_LEARNERS`: new learners, including voters that become learners.
        pub add_learners: Vec<RaftId> = "ADD_LEARNERS" as Ids,
        /// `REMOVE`.
        pub remove: Vec<RaftId> = "REMOVE" as Ids,
    }
}

declare! {
    /// A change of the data in the ledger. Members decide whether it has an effect when they apply it, and all of them
    /// come to the same decision.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum Command by "" of "a command that this version knows" {
        /// `FOUND`: the first entry of a group.
        Found {
            /// `GROUP_ID`.
            group_id: GroupId = "GROUP_ID",
            /// `GROUP`: name of the group.
            group: String = "GROUP",
            /// The founder, which gets number 1.
            member: NewMember = "MEMBER",
        } = "FOUND",
        /// `ADMIT`: the master becomes a member and gets the next number. If its `STATE_ID` already has a number, it
        /// keeps that one.
        Admit(member: NewMember) = "ADMIT",
        /// `MOVE`: the member has a new address or a new name.
        Move {
            /// `RAFT_ID`.
            raft_id: RaftId = "RAFT_ID" as Within<1, MAX_TERM>,
            /// `NAME`.
            name: String = "NAME",
            /// `ADDRESS`.
            address: Address = "ADDRESS",
        } = "MOVE",
        /// `REMOVE`: the member is removed. Nobody gets its number again.
        Remove {
            /// `RAFT_ID`.
            raft_id: RaftId = "RAFT_ID" as Within<1, MAX_TERM>,
            /// `REASON`: one sentence on why the member is removed.
            reason: String = "REASON",
        } = "REMOVE",
        /// `SETTLE`: these removed members may stop. They neither vote nor learn any more, and most voters know it. A
        /// leader writes this entry once it has applied the change of voters. Whoever has stored this entry has also
        /// stored that change, so nobody will ask the removed members for votes again.
        Settle {
            /// `RAFT_IDS`.
            raft_ids: Vec<RaftId> = "RAFT_IDS" as Ids,
        } = "SETTLE",
        /// `SET`: the setting gets this value. Null unsets it.
        Set {
            /// `NAME`.
            name: String = "NAME",
            /// `VALUE`.
            value: Json = "VALUE" as Opaque,
        } = "SET",
        /// `ACQUIRE`: the holder gets the lease if it is free. A holder that already has the lease keeps its fence. Its
        /// TTL can become longer that way, but never shorter.
        Acquire {
            /// `NAME`.
            name: String = "NAME",
            /// `HOLDER`.
            holder: String = "HOLDER",
            /// `TTL_MS`.
            ttl: Duration = "TTL_MS",
            /// `AHEAD`: the fencing number that the client gets, minus the index of this entry. Only used if this entry
            /// grants the lease. Left out if 0. Version 0.1 neither writes nor reads it.
            ahead: u64 = "AHEAD" as Sparse,
        } = "ACQUIRE",
        /// `RELEASE`: the lease becomes free if this grant is still valid.
        Release {
            /// `NAME`.
            name: String = "NAME",
            /// `FENCE`: index of the entry that granted the lease. The ledger identifies a grant by this index, not by
            /// the fencing number of the client.
            fence: u64 = "FENCE",
        } = "RELEASE",
        /// `EXPIRE`: the leader frees the lease because the holder has not renewed it.
        Expire {
            /// `NAME`.
            name: String = "NAME",
            /// `FENCE`: index of the last `ACQUIRE` that told the holder that it has the lease: the grant or a
            /// repetition. If the holder repeats `ACQUIRE` before this entry is applied, the index is out of date and
            /// the lease continues, as the holder was told.
            fence: u64 = "FENCE",
        } = "EXPIRE",
        /// `TICK`: the holder claims this tick. It has no effect if the grant is no longer valid, or if this tick or a
        /// later one was claimed before.
        Tick {
            /// `NAME`.
            name: String = "NAME",
            /// `FENCE`: index of the entry that granted the lease.
            fence: u64 = "FENCE",
            /// `TICK`.
            tick: u64 = "TICK",
            /// `BACK`: claim the tick even if a later one was claimed, because the clock behind that claim was wrong.
            /// Left out if false. Version 0.1 neither writes nor reads it.
            back: bool = "BACK" as Sparse,
        } = "TICK",
        /// `ADOPT`: these workers get new owners, each in its next generation. Items that contradict the ledger are
        /// skipped.
        Adopt {
            /// `WORKERS`: the adoptions, at most [`crate::MAX_ADOPTED`].
            workers: Vec<Adoption> = "WORKERS" as AtMost<{ usize::MAX }>,
        } = "ADOPT",
        /// `LEND`: a loan of a worker begins.
        Lend(loan: LentWorker) = "LEND",
        /// `END`: a loan is over. It has no effect if the loan has already ended.
        End {
            /// `LOAN_ID`.
            loan_id: LoanId = "LOAN_ID",
            /// `REASON`: one sentence on why the loan has ended.
            reason: String = "REASON",
        } = "END",
        /// `RECOVER`: one surviving member continues alone under a new group id.
        Recover {
            /// `GROUP_ID`: the new id.
            group_id: GroupId = "GROUP_ID",
            /// `RAFT_ID` of the surviving member.
            raft_id: RaftId = "RAFT_ID" as Within<1, MAX_TERM>,
        } = "RECOVER",
    }
}

declare! {
    /// A worker gets a new owner because its old one is gone.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Adoption {
        /// `WORKER_UUID`.
        pub worker: ServerId = "WORKER_UUID",
        /// `FROM`: the old owner.
        pub from: ServerId = "FROM",
        /// `OWNER`: the new owner.
        pub owner: ServerId = "OWNER",
        /// `GENERATION` of the worker's epoch from now on: one more than before, so at least 1.
        pub generation: u64 = "GENERATION" as Within<1, MAX_TERM>,
    }
}

declare! {
    /// A master that becomes a member.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct NewMember {
        /// `SERVER_ID`.
        pub server_id: ServerId = "SERVER_ID",
        /// `STATE_ID` of the master's data directory.
        pub state_id: GroupId = "STATE_ID",
        /// `NAME`.
        pub name: String = "NAME",
        /// `ADDRESS`.
        pub address: Address = "ADDRESS",
    }
}

/// Describes a snapshot, which contains the whole ledger up to an index. A group keeps it beside its log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SnapshotHead {
    /// `INDEX` of the last entry that the snapshot contains.
    pub index: u64,
    /// `TERM` of that entry.
    pub term: u64,
    /// The voters and learners at that index.
    pub members: VoterSets,
}
