//! The entries of the ledger, the group's replicated log. `AGREE` messages, the disk and snapshots all use the same
//! JSON for them.

use std::time::Duration;

use crate::declaration::codecs::{AtMost, InRange, OpaqueJson, RaftIdList};
use crate::declaration::declare::{Sparse, declare};
use crate::{Address, GroupId, Json, LentWorker, LoanId, MAX_TERM, RaftId, ServerId, VoterSets};

/// An entry of the replicated log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LedgerEntry {
    /// `INDEX`: 1 or more, without gaps.
    pub index: u64,
    /// `TERM` of the leader that appended the entry.
    pub term: u64,
    /// The payload, sent as `DO` (a [`Command`]) or `CHANGE` (a voter change). An entry with neither is the no-op that
    /// starts a term.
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
        pub add_voters: Vec<RaftId> = "ADD_VOTERS" as RaftIdList,
        /// `ADD_LEARNERS`: new learners, including voters that become learners.
        pub add_learners: Vec<RaftId> = "ADD_LEARNERS" as RaftIdList,
        /// `REMOVE`: the members to remove.
        pub remove: Vec<RaftId> = "REMOVE" as RaftIdList,
    }
}

declare! {
    /// A change to the ledger's data. Whether it takes effect is decided deterministically when each member applies it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum Command by "" of "a command that this version knows; if a newer version wrote it, upgrade this master" {
        /// `FOUND`: the first entry of a group.
        Found {
            /// `GROUP_ID`.
            group_id: GroupId = "GROUP_ID",
            /// `GROUP`: name of the group.
            group: String = "GROUP",
            /// The founder, which gets member number 1.
            member: NewMember = "MEMBER",
        } = "FOUND",
        /// `ADMIT`: the master becomes a member and gets the next number. If its `STATE_ID` already has a number, it
        /// keeps that one.
        Admit(member: NewMember) = "ADMIT",
        /// `MOVE`: the member has a new address or a new name.
        Move {
            /// `RAFT_ID`.
            raft_id: RaftId = "RAFT_ID" as InRange<1, MAX_TERM>,
            /// `NAME`.
            name: String = "NAME",
            /// `ADDRESS`.
            address: Address = "ADDRESS",
        } = "MOVE",
        /// `REMOVE`: removes a member. Its number is never reused.
        Remove {
            /// `RAFT_ID`.
            raft_id: RaftId = "RAFT_ID" as InRange<1, MAX_TERM>,
            /// `REASON`: why the member is removed.
            reason: String = "REASON",
        } = "REMOVE",
        /// `SETTLE`: these removed members may now shut down. The leader writes this entry after the voter change that
        /// removes them. Once it is committed, a majority of voters has therefore stored that change, and will not ask
        /// the removed members for votes again.
        Settle {
            /// `RAFT_IDS`.
            raft_ids: Vec<RaftId> = "RAFT_IDS" as RaftIdList,
        } = "SETTLE",
        /// `SET`: sets a group setting, or unsets it if the value is null.
        Set {
            /// `NAME`.
            name: String = "NAME",
            /// `VALUE`.
            value: Json = "VALUE" as OpaqueJson,
        } = "SET",
        /// `ACQUIRE`: grants the lease to the holder if it is free. If the holder already has it, the fencing token
        /// stays the same, and the TTL can grow but never shrink.
        Acquire {
            /// `NAME`.
            name: String = "NAME",
            /// `HOLDER`.
            holder: String = "HOLDER",
            /// `TTL_MS`.
            ttl: Duration = "TTL_MS",
            /// `AHEAD`: an offset that is added to this entry's index to give the client's fencing token. Only used if
            /// this entry grants the lease. Left out if 0.
            ahead: u64 = "AHEAD" as Sparse,
        } = "ACQUIRE",
        /// `RELEASE`: frees the lease, if it is still held under the grant that `FENCE` identifies.
        Release {
            /// `NAME`.
            name: String = "NAME",
            /// `FENCE`: index of the entry that granted the lease. The ledger identifies a grant by this index, not by
            /// the fencing token of the client.
            fence: u64 = "FENCE",
        } = "RELEASE",
        /// `EXPIRE`: the leader frees the lease because the holder has not renewed it.
        Expire {
            /// `NAME`.
            name: String = "NAME",
            /// `FENCE`: the log index of the holder's latest `ACQUIRE`. If the holder acquires the lease again before
            /// this entry is applied, the index no longer matches, and the lease does not expire.
            fence: u64 = "FENCE",
        } = "EXPIRE",
        /// `TICK`: the lease holder claims one run (tick) of a schedule. It has no effect if the holder has lost the
        /// lease, or if this tick or a later one was claimed before.
        Tick {
            /// `NAME`.
            name: String = "NAME",
            /// `FENCE`: index of the entry that granted the lease.
            fence: u64 = "FENCE",
            /// `TICK`: the number of the scheduled run that is claimed.
            tick: u64 = "TICK",
            /// `BACK`: claim the tick even if a later one was claimed by a client with a wrong clock. Omitted if false.
            back: bool = "BACK" as Sparse,
        } = "TICK",
        /// `ADOPT`: assigns new home masters to workers whose master has disappeared, and increments each worker's
        /// generation (its count of adoptions). Adoptions that conflict with the ledger are skipped.
        Adopt {
            /// `WORKERS`: the adoptions, at most [`crate::MAX_ADOPTED`].
            workers: Vec<Adoption> = "WORKERS" as AtMost<{ usize::MAX }>,
        } = "ADOPT",
        /// `LEND`: records the start of a worker loan.
        Lend(loan: LentWorker) = "LEND",
        /// `END`: ends a loan. It has no effect if the loan has already ended.
        End {
            /// `LOAN_ID`.
            loan_id: LoanId = "LOAN_ID",
            /// `REASON`: why the loan ended.
            reason: String = "REASON",
        } = "END",
        /// `RECOVER`: one surviving member continues alone under a new group id.
        Recover {
            /// `GROUP_ID`: the new id.
            group_id: GroupId = "GROUP_ID",
            /// `RAFT_ID` of the surviving member.
            raft_id: RaftId = "RAFT_ID" as InRange<1, MAX_TERM>,
        } = "RECOVER",
    }
}

declare! {
    /// The transfer of a worker to a new owner, after its old master has disappeared.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Adoption {
        /// `WORKER_UUID`.
        pub worker: ServerId = "WORKER_UUID",
        /// `FROM`: the old owner.
        pub from: ServerId = "FROM",
        /// `OWNER`: the new owner.
        pub owner: ServerId = "OWNER",
        /// `GENERATION`: the number of times the worker has been adopted, including this time, so at least 1.
        pub generation: u64 = "GENERATION" as InRange<1, MAX_TERM>,
    }
}

declare! {
    /// A master that is joining the group.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct NewMember {
        /// `SERVER_ID`.
        pub server_id: ServerId = "SERVER_ID",
        /// `STATE_ID`: a UUID generated with the master's data directory. It shows whether a returning master has lost
        /// its state.
        pub state_id: GroupId = "STATE_ID",
        /// `NAME`.
        pub name: String = "NAME",
        /// `ADDRESS`.
        pub address: Address = "ADDRESS",
    }
}

/// The metadata of a snapshot. A snapshot contains the whole ledger up to an index, and is stored alongside the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SnapshotHead {
    /// `INDEX` of the last entry that the snapshot contains.
    pub index: u64,
    /// `TERM` of the snapshot's last entry.
    pub term: u64,
    /// The voters and learners as of the snapshot.
    pub members: VoterSets,
}
