//! The stored form of jobs and of the group's state: the contract between core and store.
//!
//! A *boot* is one start of a master. Boots are numbered.
//!
//! A job is stored as one [`StoredJob`], followed by state updates. The store keeps only the latest state of each job,
//! and treats both as opaque.

use std::time::Duration;

use mutirao_wire::{GroupId, Json, LedgerEntry, RaftId, ServiceName, SnapshotHead};

/// The sequence number of a write of the group's state: 1, 2, 3 ..., counted across all Raft engines since the node
/// started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct GroupWriteSeq(pub u64);

/// The number of a job on its master. The upper 24 bits hold the boot number, which identifies one start of the master,
/// and the lower 40 hold a counter. Numbers are never reused, and grow in the order of acceptance. At a million jobs a
/// second, the counter lasts twelve days; 32 bits would last an hour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JobNumber(pub u64);

impl JobNumber {
    const COUNT_BITS: u32 = 40;

    /// The first job number that a master uses in the start with this boot number.
    pub const fn first(boot: u32) -> JobNumber {
        JobNumber((boot as u64) << JobNumber::COUNT_BITS)
    }

    /// Combines a boot number and a counter. `None` if either is too large.
    pub const fn new(boot: u32, count: u64) -> Option<JobNumber> {
        if boot >> (64 - JobNumber::COUNT_BITS) != 0 || count >> JobNumber::COUNT_BITS != 0 {
            return None;
        }
        Some(JobNumber(JobNumber::first(boot).0 | count))
    }

    /// The master's boot count when it accepted the job.
    pub const fn boot(self) -> u32 {
        (self.0 >> JobNumber::COUNT_BITS) as u32
    }

    /// The lower 40 bits, which count the jobs accepted since the master started.
    pub const fn count(self) -> u64 {
        self.0 & ((1 << JobNumber::COUNT_BITS) - 1)
    }
}

/// Records whether a master's state was restored from a copy, and may therefore lack part of its history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RestoreHistory {
    /// The boot number of the last start at which the master found that its state was restored from a copy, or 0 if
    /// that never happened.
    pub restored: u32,
    /// If `restored` was set by a salvage of the job log, which loses no files: the value that it would have otherwise.
    pub before_salvage: Option<u32>,
    /// The highest job number that the stored state mentions.
    pub highest: Option<JobNumber>,
    /// Whether the master is still catching up with its group after the restore.
    pub is_catching_up: bool,
}

/// The immutable description of a job.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct JobSpec {
    /// The service.
    pub service: ServiceName,
    /// The method of the service.
    pub method: ServiceName,
    /// The parameters.
    pub params: Json,
    /// The priority, from 0 to 9. Higher values run first.
    pub priority: u8,
    /// The minimum time between the job's acceptance and its start.
    pub delay: Duration,
    /// The time limit of one attempt.
    pub timeout: Duration,
    /// The maximum number of attempts.
    pub attempts: u32,
    /// The key that the client gave the job, if any. The same string also stores the job's options, if it has any, as
    /// JSON after a line break.
    pub key: Option<Box<str>>,
}

/// The part of a job's state that must survive a restart.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum StoredState {
    /// The job is waiting. Older versions also stored running jobs in this state, without counting the running attempt
    /// in `attempt`.
    Open {
        /// The number of attempts started.
        attempt: u32,
        /// The number of attempts that do not count towards the job's attempt limit, because their workers were
        /// recalled.
        spared: u8,
    },
    /// An attempt may have started, and may still be running.
    Begun {
        /// The number of attempts started, including the current one, so at least 1.
        attempt: u32,
        /// The number of earlier attempts that do not count towards the limit.
        spared: u8,
        /// The id of the attempt's worker. Empty if the attempt was recorded in advance and has no worker yet, or has
        /// only just started.
        worker: Box<str>,
    },
    /// The job has ended.
    Ended(Box<JobEnd>),
}

/// How a job ended.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct JobEnd {
    /// OK, NOK, CANCELLED or BURIED.
    pub status: mutirao_wire::JobStatus,
    /// The number of attempts started.
    pub attempt: u32,
    /// The worker that finished the job. The string may have further lines about the last attempt: its duration in
    /// milliseconds, a code for why it waited, why the previous attempt failed, the code for `reason`, and
    /// whether another master finished the job.
    pub worker: Option<Box<str>>,
    /// The result.
    pub result: Option<Json>,
    /// The reason in one sentence, if the status is not OK.
    pub reason: Option<Box<str>>,
}

/// A change to a job that must be persisted.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum JobWrite {
    /// Insert a new job, or replace the description of a job that is retried with changes. A replacement keeps the
    /// job's state and age, and `delay` still counts from the job's first `Put`.
    Put {
        /// The job number. A new job's number is larger than all earlier ones.
        number: JobNumber,
        /// The job's description.
        spec: JobSpec,
    },
    /// Update a job's state.
    State {
        /// The number of the job.
        number: JobNumber,
        /// The state.
        state: StoredState,
    },
    /// Delete a job.
    Remove {
        /// The number of the job.
        number: JobNumber,
    },
}

impl JobWrite {
    /// The number of the affected job.
    pub const fn number(&self) -> JobNumber {
        match self {
            JobWrite::Put { number, .. } | JobWrite::State { number, .. } | JobWrite::Remove { number } => *number,
        }
    }
}

/// A job as restored after a restart.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct StoredJob {
    /// The job number.
    pub number: JobNumber,
    /// The job's description.
    pub spec: JobSpec,
    /// The job's last stored state.
    pub state: StoredState,
    /// The wall-clock time since the job was accepted. Zero if the clock was set back.
    pub age: Duration,
    /// The time since the job's state was last stored.
    pub state_age: Duration,
}

/// The state of a master's group, as restored after a restart.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct StoredGroup {
    /// A UUID that identifies this stored state, and was created with the data directory. A node that has lost its
    /// state gets a new one.
    pub state_id: GroupId,
    /// The node's membership in a group, if any.
    pub membership: Option<Membership>,
    /// The latest known term.
    pub term: u64,
    /// The node's vote in `term`.
    pub vote: Option<RaftId>,
    /// The Raft commit index, which is at least the snapshot's index. After a crash it may exceed the index of the last
    /// stored entry, in which case the last entry's index is used instead.
    pub commit: u64,
    /// The latest ledger snapshot. Its text is opaque to everything but the ledger.
    pub snapshot: Option<(SnapshotHead, String)>,
    /// The entries after the snapshot, without gaps.
    pub entries: Vec<LedgerEntry>,
}

impl StoredGroup {
    /// The initial state for a new data directory.
    pub fn fresh(state_id: GroupId) -> StoredGroup {
        let entries = Vec::new();
        StoredGroup { state_id, membership: None, term: 0, vote: None, commit: 0, snapshot: None, entries }
    }

    /// The index of the last entry, or of the snapshot if no entry follows it; 0 if there is neither.
    pub fn last(&self) -> u64 {
        self.entries.last().map_or(self.snapshot_index(), |entry| entry.index)
    }

    /// The index of the snapshot; 0 if there is none.
    pub fn snapshot_index(&self) -> u64 {
        self.snapshot.as_ref().map_or(0, |(head, _)| head.index)
    }

    /// Applies a write.
    ///
    /// # Errors
    /// Fails without changing anything if the write contradicts the stored state. A correct Raft engine never makes
    /// such a write.
    pub fn apply(&mut self, write: GroupWrite) -> Result<(), &'static str> {
        match write {
            GroupWrite::Belong { state_id, membership } => {
                *self = StoredGroup { membership, ..StoredGroup::fresh(state_id) };
            }
            GroupWrite::Begin(stored) => *self = *stored,
            GroupWrite::Vote { term, vote, commit } => {
                if term < self.term {
                    return Err("the cluster state goes back to an earlier leader election");
                }
                if term == self.term && self.vote.is_some() && vote != self.vote {
                    return Err("this master's vote changed within one leader election");
                }
                self.term = term;
                self.vote = vote;
                self.commit = commit.max(self.snapshot_index());
            }
            GroupWrite::Append(entries) => {
                let Some(first) = entries.first().map(|entry| entry.index) else { return Ok(()) };
                if entries.iter().zip(first..).any(|(entry, index)| entry.index != index) {
                    return Err("there is a gap between the updates to the cluster state");
                }
                let begin = self.snapshot_index();
                if first <= begin {
                    return Err("the updates are older than the saved cluster state");
                }
                if first > self.last() + 1 {
                    return Err("there is a gap between the saved cluster state and the new updates");
                }
                self.entries.truncate((first - begin - 1) as usize);
                self.entries.extend(entries);
            }
            GroupWrite::Snapshot { head, text } => {
                let begin = self.snapshot.as_ref().map_or((0, 0), |(head, _)| (head.index, head.term));
                if head.index < begin.0 || head.index == 0 {
                    return Err("the new copy of the cluster state is older than the saved one");
                }
                // Keep later entries only if the log matches the snapshot's index and term.
                let known = self.entries.iter().find(|entry| entry.index == head.index).map(|entry| entry.term);
                let known = known.or((begin.0 == head.index).then_some(begin.1));
                if known == Some(head.term) {
                    self.entries.retain(|entry| entry.index > head.index);
                } else {
                    self.entries.clear();
                }
                self.commit = self.commit.max(head.index);
                self.snapshot = Some((head, text));
            }
        }
        Ok(())
    }
}

/// The membership of a master in a group.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Membership {
    /// The group.
    pub group_id: GroupId,
    /// The master's member number.
    pub raft_id: RaftId,
    /// The key of the group: 64 hexadecimal digits. Must be kept secret.
    pub key: String,
}

impl std::fmt::Debug for Membership {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Membership { group_id, raft_id, .. } = self;
        f.debug_struct("Membership").field("group_id", group_id).field("raft_id", raft_id).finish_non_exhaustive()
    }
}

/// A change of the group's stored state. It must be synced to disk before it is reported as written, whatever
/// durability is configured for jobs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum GroupWrite {
    /// Set or clear the node's group membership. Deletes everything stored for the old group (term, vote, commit index,
    /// snapshot, entries) and replaces `state_id`, so a node that leaves and rejoins is a new member.
    Belong {
        /// The new state id.
        state_id: GroupId,
        /// The new membership, if any.
        membership: Option<Membership>,
    },
    /// Replace the whole stored state atomically. Used when a node founds a group, or recovers an existing group as its
    /// only member.
    Begin(Box<StoredGroup>),
    /// The hard state of Raft, which must be stored before an answer is sent.
    Vote {
        /// The term.
        term: u64,
        /// The vote in this term.
        vote: Option<RaftId>,
        /// The commit index. A stale value is harmless.
        commit: u64,
    },
    /// Append these entries. Stored entries from the first new index on are replaced.
    Append(Vec<LedgerEntry>),
    /// Install a ledger snapshot. Deletes the entries up to its index, or all entries if the log has none with its
    /// index and term. The commit index is raised to at least the snapshot's index.
    Snapshot {
        /// The index and the voters of the snapshot.
        head: SnapshotHead,
        /// The serialised ledger.
        text: String,
    },
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{LedgerItem, VoterSets};

    use super::*;

    fn group() -> StoredGroup {
        StoredGroup::fresh(GroupId::new("3fa9c1d2").unwrap())
    }

    fn append(entries: &[(u64, u64)]) -> GroupWrite {
        let entry = |(index, term): &(u64, u64)| LedgerEntry { index: *index, term: *term, what: LedgerItem::Empty };
        GroupWrite::Append(entries.iter().map(entry).collect())
    }

    fn snapshot(index: u64, term: u64) -> GroupWrite {
        let head = SnapshotHead { index, term, members: VoterSets::default() };
        GroupWrite::Snapshot { head, text: format!("ledger at {index}") }
    }

    fn vote(term: u64, vote: Option<u64>, commit: u64) -> GroupWrite {
        GroupWrite::Vote { term, vote: vote.map(RaftId), commit }
    }

    fn terms(group: &StoredGroup) -> Vec<(u64, u64)> {
        group.entries.iter().map(|entry| (entry.index, entry.term)).collect()
    }

    #[test]
    fn appending_replaces_the_log_tail_and_rejects_gaps() {
        let mut group = group();
        group.apply(append(&[(1, 1), (2, 1), (3, 1)])).unwrap();
        group.apply(append(&[(2, 2)])).unwrap();
        assert_eq!(terms(&group), [(1, 1), (2, 2)]);
        let before = group.clone();
        assert_eq!(
            group.apply(append(&[(4, 2)])),
            Err("there is a gap between the saved cluster state and the new updates")
        );
        assert_eq!(
            group.apply(append(&[(3, 2), (5, 2)])),
            Err("there is a gap between the updates to the cluster state")
        );
        assert_eq!(group.apply(append(&[(0, 2)])), Err("the updates are older than the saved cluster state"));
        group.apply(append(&[])).unwrap();
        assert_eq!(group, before);
    }

    #[test]
    fn a_snapshot_keeps_only_the_entries_that_follow_it() {
        let log = append(&[(1, 1), (2, 1), (3, 2)]);
        for (index, term, kept) in [(2, 1, vec![(3, 2)]), (2, 2, vec![]), (3, 2, vec![]), (9, 2, vec![])] {
            let mut group = group();
            group.apply(log.clone()).unwrap();
            group.apply(snapshot(index, term)).unwrap();
            assert_eq!((terms(&group), group.commit, group.snapshot_index()), (kept, index, index));
            group.apply(snapshot(index, term)).unwrap();
            assert_eq!(
                group.apply(snapshot(index - 1, term)),
                Err("the new copy of the cluster state is older than the saved one")
            );
            assert_eq!(group.apply(append(&[(index, 9)])), Err("the updates are older than the saved cluster state"));
            let next = group.last() + 1;
            group.apply(append(&[(next, 9)])).unwrap();
            assert_eq!(group.last(), next);
        }
        assert_eq!(group().apply(snapshot(0, 0)), Err("the new copy of the cluster state is older than the saved one"));
    }

    #[test]
    fn only_one_vote_per_term_is_allowed() {
        let mut group = group();
        group.apply(vote(3, None, 0)).unwrap();
        group.apply(vote(3, Some(2), 0)).unwrap();
        group.apply(vote(3, Some(2), 7)).unwrap();
        let before = group.clone();
        assert_eq!(group.apply(vote(3, Some(1), 7)), Err("this master's vote changed within one leader election"));
        assert_eq!(group.apply(vote(3, None, 7)), Err("this master's vote changed within one leader election"));
        assert_eq!(group.apply(vote(2, Some(2), 7)), Err("the cluster state goes back to an earlier leader election"));
        assert_eq!(group, before);
        group.apply(vote(4, Some(1), 6)).unwrap();
        assert_eq!((group.term, group.vote, group.commit), (4, Some(RaftId(1)), 6));
    }

    #[test]
    fn changing_group_clears_the_stored_state() {
        let mut stored = group();
        for write in [append(&[(1, 1)]), snapshot(1, 1), vote(3, Some(2), 1)] {
            stored.apply(write).unwrap();
        }
        let state_id = GroupId::new("00000000").unwrap();
        let membership = Membership { group_id: group().state_id, raft_id: RaftId(4), key: "secret".to_owned() };
        stored.apply(GroupWrite::Belong { state_id: state_id.clone(), membership: Some(membership.clone()) }).unwrap();
        assert_eq!(stored, StoredGroup { membership: Some(membership), ..StoredGroup::fresh(state_id) });
        assert!(!format!("{stored:?}").contains("secret"), "a key is not shown");
        let mut other = group();
        for write in [append(&[(1, 1), (2, 1)]), vote(9, Some(2), 1), GroupWrite::Begin(Box::new(stored.clone()))] {
            other.apply(write).unwrap();
        }
        assert_eq!(other, stored, "what begins is all there is");
    }
}
