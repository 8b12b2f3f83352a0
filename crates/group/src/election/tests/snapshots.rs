//! Tests of learners that catch up through a chunked snapshot, with restarts at every point.

use mutirao_wire::{AGREE_BYTES, Agree, AgreeAnswer, AgreeAnswerKind, AgreeKind};

use super::super::*;
use super::bench::*;

fn is_chunk(peer_message: &RaftMessage) -> bool {
    matches!(peer_message, RaftMessage::Agree(Agree { kind: AgreeKind::Snapshot { .. }, .. }))
}

fn is_answer(peer_message: &RaftMessage) -> bool {
    matches!(peer_message, RaftMessage::Answer(AgreeAnswer { kind: AgreeAnswerKind::Piece { .. }, .. }))
}

/// Creates a group of three with a long ledger whose first entries have been compacted out of every log.
fn long_group(seed: u64) -> (RaftBench, u64) {
    let mut bench = RaftBench::new(&[1, 2, 3], seed);
    let leader = bench.elect();
    for _ in 0..30 {
        bench.propose(leader, &"x".repeat(AGREE_BYTES / 4));
        bench.run(20);
    }
    for _ in 0..600 {
        bench.propose(leader, "y");
    }
    bench.run(500);
    for id in [1, 2, 3] {
        bench.compact(id);
    }
    bench.run(100);
    (bench, leader)
}

fn caught_up(bench: &RaftBench, id: u64) -> bool {
    let leader = bench.leader().unwrap();
    bench.members[&id].applied == bench.members[&leader].applied
        && bench.members[&id].text == bench.members[&leader].text
}

#[test]
fn a_learner_catches_up_in_chunks_and_is_promoted() {
    let (mut bench, leader) = long_group(1);
    bench.change(leader, &[], &[4], &[]).unwrap();
    bench.add(4, joiner(4));
    bench.run(1000);
    assert!(caught_up(&bench, 4));
    assert!(bench.chunks > 6 && bench.installs == 1, "{} pieces, {} snapshots", bench.chunks, bench.installs);
    let progress = bench.engine(leader).progress();
    let learner = progress.iter().find(|member| member.id == RaftId(4)).unwrap();
    assert!(learner.is_active && learner.matched == bench.engine(leader).view().last, "{learner:?}");
    bench.change(leader, &[4], &[], &[]).unwrap();
    bench.run(200);
    assert_eq!(bench.engine(4).status().role, GroupRole::Follower);
    assert_eq!(bench.engine(4).view().members, bench.engine(leader).view().members);
}

#[test]
fn lost_chunks_and_answers_are_sent_again() {
    let (mut bench, leader) = long_group(2);
    bench.change(leader, &[], &[4], &[]).unwrap();
    bench.add(4, joiner(4));
    bench.faults = RaftFaults { loss: 300, duplication: 300, net_delay: 20, disk_delay: 5 };
    bench.run(20_000);
    bench.heal();
    bench.run(1000);
    assert!(caught_up(&bench, 4));
}

#[test]
fn duplicate_chunks_do_not_multiply() {
    let (mut bench, leader) = long_group(3);
    let before = bench.chunks;
    bench.change(leader, &[], &[4], &[]).unwrap();
    bench.add(4, joiner(4));
    bench.faults.duplication = 1000;
    bench.run(1000);
    assert!(caught_up(&bench, 4));
    let sent = bench.chunks - before;
    let whole = bench.members[&leader].text.len().div_ceil(AGREE_BYTES) as u64;
    assert!(sent <= whole + 4, "{sent} pieces for {whole}");
}

#[test]
fn a_new_leader_begins_the_snapshot_again() {
    let (mut bench, leader) = long_group(4);
    bench.change(leader, &[], &[4], &[]).unwrap();
    bench.run(100);
    bench.add(4, joiner(4));
    bench.manual_delivery = true;
    for _ in 0..200 {
        bench.run(5);
        // Deliver slowly: only the first three chunks.
        if bench.chunks < 3 {
            bench.deliver(|_| true);
        } else {
            bench.deliver(|peer_message| !is_chunk(peer_message));
        }
        if bench.chunks >= 3 {
            break;
        }
    }
    assert!(bench.members[&4].applied == 0 && bench.chunks >= 3);
    bench.manual_delivery = false;
    bench.in_flight.retain(|(_, peer_message)| !is_chunk(peer_message) && !is_answer(peer_message));
    bench.crash(leader, 9);
    bench.run(3000);
    assert_ne!(bench.leader(), Some(leader));
    assert!(caught_up(&bench, 4), "{} of {:?}", bench.members[&4].applied, bench.leader());
}

#[test]
fn a_receiver_that_crashes_midway_gets_all_of_it() {
    let (mut bench, leader) = long_group(5);
    bench.change(leader, &[], &[4], &[]).unwrap();
    bench.add(4, joiner(4));
    let before = bench.chunks;
    while bench.chunks < before + 4 {
        bench.run(5);
    }
    bench.crash(4, 0);
    bench.run(300);
    bench.start(4);
    bench.run(6000);
    assert!(caught_up(&bench, 4));
}

#[test]
fn a_crash_at_each_write_of_a_snapshot_leaves_a_member_that_starts() {
    for kept in 0..4 {
        let (mut bench, leader) = long_group(6);
        bench.change(leader, &[], &[4], &[]).unwrap();
        bench.add(4, joiner(4));
        bench.stalled.insert(4);
        bench.run(200);
        // Complete the new member's first write, which stores the term, so that it can go on to receive the snapshot.
        bench.flush(4);
        bench.run(1000);
        bench.crash(4, kept);
        bench.stalled.clear();
        bench.start(4);
        bench.run(3000);
        assert!(caught_up(&bench, 4), "{kept} writes kept");
    }
}

/// A member must be able to restart after any prefix of its writes, and continue with the others.
#[test]
fn a_restart_from_each_prefix_of_the_writes() {
    let mut kept = 0;
    loop {
        let mut bench = RaftBench::new(&[1, 2, 3], 7);
        let leader = bench.elect();
        bench.run(200);
        let id = [1, 2, 3].into_iter().find(|id| *id != leader).unwrap();
        bench.stalled.insert(id);
        for n in 0..5 {
            bench.propose(leader, &n.to_string());
            bench.run(10);
        }
        bench.change(leader, &[], &[4], &[]).unwrap();
        bench.add(4, joiner(4));
        bench.run(400);
        let writes = bench.members[&id].pending.len();
        assert!(writes > 5, "{writes}");
        bench.crash(id, kept);
        bench.stalled.clear();
        bench.start(id);
        bench.run(1000);
        assert!(caught_up(&bench, id), "{kept} writes kept");
        if kept == writes {
            break;
        }
        kept += 1;
    }
}

#[test]
fn a_slow_follower_gets_retained_entries_or_else_a_snapshot() {
    for (missed, installs) in [(100, 0), (1000, 1)] {
        let mut bench = RaftBench::new(&[1, 2, 3], 8);
        let leader = bench.elect();
        bench.run(100);
        let id = [1, 2, 3].into_iter().find(|id| *id != leader).unwrap();
        bench.crash(id, 9);
        for n in 0..missed {
            bench.propose(leader, "z");
            if n % 50 == 0 {
                bench.run(10);
            }
        }
        bench.run(200);
        bench.compact(leader);
        bench.start(id);
        bench.run(1500);
        assert!(caught_up(&bench, id));
        assert_eq!(bench.installs, installs, "{missed} missed");
    }
}

#[test]
fn inconsistent_stored_state_is_refused() {
    let start = |stored: &StoredGroup| {
        RaftEngine::new(stored, RaftTiming::default(), 1, GroupWriteSeq(1), mutirao_wire::time::Time::ZERO)
    };
    let valid = member_of(&[1, 2, 3], 1);
    start(&valid).unwrap();
    let mut gap = valid.clone();
    gap.entries = vec![LedgerEntry { index: 3, term: 1, what: mutirao_wire::LedgerItem::Empty }];
    let mut falls = valid.clone();
    falls.entries = vec![LedgerEntry { index: 2, term: 0, what: mutirao_wire::LedgerItem::Empty }];
    let mut nobody = valid.clone();
    nobody.membership.as_mut().unwrap().raft_id = RaftId(0);
    let mut void = valid.clone();
    void.snapshot.as_mut().unwrap().0.members.voters.clear();
    let none = StoredGroup { membership: None, ..valid.clone() };
    for stored in [gap, falls, nobody, void, none] {
        start(&stored).unwrap_err();
    }
    // After a crash, the commit index may be larger than the last entry. That does no harm.
    let ahead = StoredGroup { commit: 99, ..valid };
    assert_eq!(start(&ahead).unwrap().view().committed, 1);
}
