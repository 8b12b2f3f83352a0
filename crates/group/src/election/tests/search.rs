//! A bounded search over the actions of three engines. Engines cannot be cloned, so each path is replayed from the
//! start. The bench reports broken invariants on the shortest path that leads to them.

use std::hash::{Hash, Hasher};

use mutirao_sorted::SortedSet;

use super::super::*;
use super::bench::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Act {
    /// This member hears nothing until it stands for election.
    Silence(u64),
    /// Delivers this member's oldest message and the following ones, up to the first that reaches nobody.
    Deliver(u64),
    /// Loses this member's oldest message.
    Lose(u64),
    /// Completes the writes of this member.
    Flush(u64),
    /// Restarts this member after a crash. Unfinished writes are lost.
    Crash(u64),
    Propose(u64),
}

fn acts() -> Vec<Act> {
    let mut acts = Vec::new();
    for id in [1, 2, 3] {
        acts.extend([Act::Deliver(id), Act::Flush(id), Act::Crash(id)]);
        if id < 3 {
            acts.extend([Act::Silence(id), Act::Propose(id), Act::Lose(id)]);
        }
    }
    acts
}

fn begin() -> Bench {
    let mut bench = Bench::new(&[1, 2, 3], 1);
    bench.by_hand = true;
    bench
}

fn perform(bench: &mut Bench, act: Act) {
    match act {
        Act::Silence(id) => {
            for _ in 0..11 {
                bench.now = bench.now + std::time::Duration::from_millis(50);
                bench.with(id, |engine, now| engine.tick(now));
            }
        }
        Act::Deliver(to) => {
            if let Some(place) = bench.pool.iter().position(|(_, peer_message)| peer_message.envelope().to.0 == to) {
                let (_, peer_message) = bench.pool.remove(place);
                bench.hand_over(peer_message);
            }
        }
        Act::Lose(from) => {
            if let Some(place) = bench.pool.iter().position(|(_, peer_message)| peer_message.envelope().from.0 == from)
            {
                bench.pool.remove(place);
            }
        }
        Act::Flush(id) => bench.flush(id),
        Act::Crash(id) => {
            bench.crash(id, 0);
            bench.start(id);
        }
        Act::Propose(id) => {
            if bench.engine(id).standing().role == GroupRole::Leader && bench.engine(id).view().last < 5 {
                bench.propose(id, "x");
            }
        }
    }
}

/// A fingerprint that distinguishes the states that matter for the search.
fn print(bench: &Bench) -> u64 {
    let mut print = Trace(0xcbf2_9ce4_8422_2325);
    for (id, member) in &bench.members {
        let engine = bench.engine(*id);
        (id, &member.stored, member.applied, engine.standing(), engine.view(), engine.entries_tail(9)).hash(&mut print);
        for (ticket, write, _) in &member.pending {
            (ticket, write).hash(&mut print);
        }
    }
    for (_, peer_message) in &bench.pool {
        peer_message.hash(&mut print);
    }
    print.finish()
}

/// Searches breadth first from the end of `way`, up to `most` states. Returns the number of states and of leaders.
fn search(way: &[Act], most: usize) -> (usize, u64) {
    let mut seen = SortedSet::new();
    let mut paths: Vec<Vec<Act>> = vec![way.to_vec()];
    let mut next = 0;
    let mut leaders = 0;
    while next < paths.len() && seen.len() < most {
        for act in acts() {
            let mut path = paths[next].clone();
            path.push(act);
            let mut bench = begin();
            for act in &path {
                perform(&mut bench, *act);
            }
            if seen.insert(print(&bench)) {
                leaders = leaders.max(bench.leaders.keys().count() as u64);
                paths.push(path);
            }
        }
        next += 1;
    }
    (seen.len(), leaders)
}

#[test]
#[ignore = "slow without optimisation"]
fn no_short_path_from_the_begin_breaks_a_law() {
    let (states, _) = search(&[], 1500);
    assert!(states >= 1500, "{states}");
}

/// Two of three members stand for election in a row. Entries of the first leader are the most likely to break an
/// invariant.
#[test]
#[ignore = "slow without optimisation"]
fn no_short_path_around_two_elections_breaks_a_law() {
    use Act::*;
    // 1 wins the pre-vote and the vote with the help of 2.
    let elected = [Silence(1), Deliver(2), Deliver(1), Flush(1), Deliver(2), Flush(2), Deliver(1)];
    let mut bench = begin();
    for act in elected.iter() {
        perform(&mut bench, *act);
    }
    assert_eq!(bench.leader(), Some(1), "{:?}", bench.pool);
    let (states, leaders) = search(&elected, 1500);
    assert!(states >= 1500 && leaders >= 1);
    let again = [Propose(1), Silence(2), Silence(3), Deliver(3), Deliver(2), Flush(2)];
    let (states, _) = search(&[&elected[..], &again[..]].concat(), 1500);
    assert!(states >= 1500);
}
