//! Tests of large groups, in which learners get heartbeats in rotation.

use std::time::Duration;

use mutirao_wire::RaftId;

use super::bench::*;

/// Creates a group of three voters and twenty idle learners, and returns it with its leader.
fn large() -> (RaftBench, u64) {
    let mut bench = RaftBench::new(&[1, 2, 3], 1);
    let leader = bench.elect();
    let learners = Vec::from_iter(4..24);
    for id in learners.iter() {
        bench.add(*id, joiner(*id));
    }
    bench.run(100);
    bench.change(leader, &[], &learners, &[]).unwrap();
    bench.run(100);
    bench.compact(leader);
    bench.run(2500);
    (bench, leader)
}

#[test]
fn idle_learners_have_no_timer_and_few_heartbeats_but_get_entries_at_once() {
    let (mut bench, leader) = large();
    assert!((4..24).all(|id| bench.engine(id).deadline().is_none()));
    assert!(bench.engine(leader).progress().iter().all(|member| member.is_active));
    let begun = bench.now;
    bench.run(100);
    let asked = (4..24).filter(|id| bench.engine(leader).last_seen[&RaftId(*id)] > begun).count();
    assert!((2..=6).contains(&asked), "{asked}");
    let (index, _) = bench.propose(leader, "new");
    bench.run(50);
    assert!(bench.members.values().all(|member| member.applied == index));
}

#[test]
fn a_learner_that_has_missed_its_promotion_still_votes() {
    let (mut bench, leader) = large();
    bench.isolate(4);
    bench.change(leader, &[4], &[], &[]).unwrap();
    bench.run(100);
    bench.crash(leader, 0);
    bench.run(20);
    bench.heal();
    bench.run(THREE_TIMEOUTS);
    assert!(bench.leader().is_some_and(|new| new != leader));
}

#[test]
fn voters_sleep_until_a_heartbeat_is_overdue_and_still_replace_a_dead_leader() {
    let (mut bench, leader) = large();
    for _ in 0..100 {
        bench.run(10);
        assert_eq!(bench.leader(), Some(leader));
    }
    assert!(
        (1..4).filter(|id| *id != leader).all(|id| bench.engine(id).last_tick + Duration::from_secs(1) < bench.now)
    );
    bench.crash(leader, 0);
    bench.run(THREE_TIMEOUTS);
    assert!(bench.leader().is_some_and(|new| new != leader));
}
