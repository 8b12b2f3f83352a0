//! Tests the group log on a disk that crashes, loses power and fails at every possible point.

mod bench;
mod faults;
mod store;

use mutirao_state_machine::{GroupWrite, Membership, StoredGroup};
use mutirao_wire::{Command, GroupId, Json, LedgerEntry, LedgerItem, RaftId, ServerId, SnapshotHead, VoterSets};

use super::log::{GroupLogFile, GroupLogSizes};
use super::recover::{self, GroupLogScan};
use crate::StateError;
use crate::log::disk::DiskError;
use crate::log::sim_disk::SimLogDisk;

/// Size limits so small that a short history is compacted often.
const SMALL: GroupLogSizes = GroupLogSizes { preallocate: 200, compact_threshold: 1_500, max_batch: 1 << 20 };

/// A marker that appears only in the group keys of these tests.
const SECRET: &str = "5ec2e7";

fn master() -> ServerId {
    ServerId::new("3fa9c1d2-0000-4000-8000-000000000000").unwrap()
}

fn id(number: u64) -> GroupId {
    GroupId::new(format!("{number:08x}-0000")).unwrap()
}

fn belong(number: u64) -> GroupWrite {
    let key = SECRET.repeat(10);
    let membership = Some(Membership { group_id: id(number), raft_id: RaftId(number), key });
    GroupWrite::Belong { state_id: id(1_000 + number), membership }
}

fn leave(number: u64) -> GroupWrite {
    GroupWrite::Belong { state_id: id(2_000 + number), membership: None }
}

/// A write that replaces the whole state with a group whose ledger snapshot is at `index`, as after founding a group or
/// `mutirao member recover`.
fn begin(number: u64, index: u64, term: u64) -> GroupWrite {
    let GroupWrite::Belong { state_id, membership } = belong(number) else { unreachable!() };
    let GroupWrite::Snapshot { head, text } = snapshot(index, term) else { unreachable!() };
    let commit = index;
    let snapshot = Some((head, text));
    GroupWrite::Begin(Box::new(StoredGroup { membership, term, commit, snapshot, ..StoredGroup::fresh(state_id) }))
}

fn vote(term: u64, vote: u64, commit: u64) -> GroupWrite {
    GroupWrite::Vote { term, vote: (vote > 0).then_some(RaftId(vote)), commit }
}

fn entry(index: u64, term: u64) -> LedgerEntry {
    let value = Json::new(format!("{{\"n\":{index}}}")).unwrap();
    let what = match index % 3 {
        0 => LedgerItem::Empty,
        _ => LedgerItem::Command(Box::new(Command::Set { name: format!("#{index} 0 \n\"é"), value })),
    };
    LedgerEntry { index, term, what }
}

fn append(from: u64, to: u64, term: u64) -> GroupWrite {
    GroupWrite::Append((from..=to).map(|index| entry(index, term)).collect())
}

fn snapshot(index: u64, term: u64) -> GroupWrite {
    let members = VoterSets { voters: vec![RaftId(1), RaftId(2)], ..VoterSets::default() };
    GroupWrite::Snapshot { head: SnapshotHead { index, term, members }, text: format!("{{\"at\":{index}}}\n#") }
}

/// The writes of a member that follows a leader, has entries overwritten, takes snapshots, leaves, joins another group
/// and founds one.
fn script() -> Vec<Vec<GroupWrite>> {
    let mut batches = vec![vec![belong(1), vote(1, 0, 0)], vec![vote(1, 2, 0)], vec![append(1, 3, 1), vote(1, 2, 2)]];
    for term in 2..8 {
        let next = (term - 1) * 3;
        batches.push(vec![vote(term, term % 3, next - 1)]);
        batches.push(vec![append(next, next + 3, term), vote(term, term % 3, next)]);
        if term % 2 == 0 {
            batches.push(vec![snapshot(next, term)]);
        }
    }
    batches.push(vec![snapshot(90, 7), append(91, 92, 8)]);
    batches.push(vec![leave(1)]);
    batches.push(vec![belong(2), append(1, 2, 1)]);
    batches.push(vec![append(3, 3, 1), append(2, 2, 2), vote(2, 1, 1)]);
    batches.push(vec![append(3, 4, 2), begin(3, 4, 7)]);
    batches.push(vec![append(5, 6, 7), vote(8, 3, 5)]);
    batches
}

fn scan(disk: &SimLogDisk) -> Result<GroupLogScan, StateError> {
    recover::scan(disk, &master(), id(0))
}

fn open(disk: &SimLogDisk) -> Result<(GroupLogFile<SimLogDisk>, StoredGroup), StateError> {
    let scan = scan(disk)?;
    let log = recover::resume(disk.clone(), &scan, &master(), SMALL)?;
    Ok((log, scan.group))
}

/// The states that a restart may find: the last acknowledged one and all later ones.
#[derive(Clone, Debug)]
struct AllowedStates(Vec<StoredGroup>);

impl AllowedStates {
    fn new(found: StoredGroup) -> AllowedStates {
        AllowedStates(vec![found])
    }

    fn last(&self) -> &StoredGroup {
        &self.0[self.0.len() - 1]
    }
}

/// Writes a script to the log, compacting after each batch. Like the writer thread, it retries a failed batch together
/// with the next one.
fn run(log: &mut GroupLogFile<SimLogDisk>, script: &[Vec<GroupWrite>], outcome: &mut AllowedStates) {
    for batch in script {
        if log.appender.disk.has_crashed() {
            return;
        }
        let mut state = outcome.last().clone();
        for write in batch {
            log.enqueue(write.clone()).unwrap();
            state.apply(write.clone()).unwrap();
        }
        outcome.0.push(state);
        assert_eq!(&log.state, outcome.last());
        if log.store().is_ok() {
            outcome.0.drain(..outcome.0.len() - 1);
            let _: Result<(), DiskError> = log.compact();
        }
    }
}
