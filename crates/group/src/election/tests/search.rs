//! A bounded search over the actions of three engines. Engines cannot be cloned, so each path is replayed from the
//! start. The bench reports broken invariants on the shortest path that leads to them.

use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};

use super::super::*;
use super::bench::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SearchAction {
    /// Advances this member's clock until its election timeout expires.
    Silence(u64),
    /// Delivers the oldest message addressed to this member.
    Deliver(u64),
    /// Drops the oldest message sent by this member.
    Lose(u64),
    /// Completes the writes of this member.
    Flush(u64),
    /// Restarts this member after a crash. Unfinished writes are lost.
    Crash(u64),
    Propose(u64),
}

fn acts() -> Vec<SearchAction> {
    let mut acts = Vec::new();
    for id in [1, 2, 3] {
        acts.extend([SearchAction::Deliver(id), SearchAction::Flush(id), SearchAction::Crash(id)]);
        if id < 3 {
            acts.extend([SearchAction::Silence(id), SearchAction::Propose(id), SearchAction::Lose(id)]);
        }
    }
    acts
}

fn begin() -> RaftBench {
    let mut bench = RaftBench::new(&[1, 2, 3], 1);
    bench.manual_delivery = true;
    bench
}

fn perform(bench: &mut RaftBench, act: SearchAction) {
    match act {
        SearchAction::Silence(id) => {
            for _ in 0..11 {
                bench.now = bench.now + std::time::Duration::from_millis(50);
                bench.with(id, |engine, now| engine.tick(now));
            }
        }
        SearchAction::Deliver(to) => {
            if let Some(position) =
                bench.in_flight.iter().position(|(_, peer_message)| peer_message.envelope().to.0 == to)
            {
                let (_, peer_message) = bench.in_flight.remove(position);
                bench.deliver_one(peer_message);
            }
        }
        SearchAction::Lose(from) => {
            if let Some(position) =
                bench.in_flight.iter().position(|(_, peer_message)| peer_message.envelope().from.0 == from)
            {
                bench.in_flight.remove(position);
            }
        }
        SearchAction::Flush(id) => bench.flush(id),
        SearchAction::Crash(id) => {
            bench.crash(id, 0);
            bench.start(id);
        }
        SearchAction::Propose(id) => {
            if bench.engine(id).status().role == GroupRole::Leader && bench.engine(id).view().last < 5 {
                bench.propose(id, "x");
            }
        }
    }
}

/// A fingerprint that distinguishes the states that matter for the search.
fn fingerprint(bench: &RaftBench) -> u64 {
    let mut hasher = TraceHash(0xcbf2_9ce4_8422_2325);
    for (id, member) in &bench.members {
        let engine = bench.engine(*id);
        (id, &member.stored, member.applied, engine.status(), engine.view(), engine.entries_tail(9)).hash(&mut hasher);
        for (seq, write, _) in &member.pending {
            (seq, write).hash(&mut hasher);
        }
    }
    for (_, peer_message) in &bench.in_flight {
        peer_message.hash(&mut hasher);
    }
    hasher.finish()
}

/// Searches breadth first from the end of `prefix`, up to `limit` states. Returns the number of states and of leaders.
fn search(prefix: &[SearchAction], limit: usize) -> (usize, u64) {
    let mut seen = BTreeSet::new();
    let mut paths: Vec<Vec<SearchAction>> = vec![prefix.to_vec()];
    let mut next = 0;
    let mut leaders = 0;
    while next < paths.len() && seen.len() < limit {
        for act in acts() {
            let mut path = paths[next].clone();
            path.push(act);
            let mut bench = begin();
            for act in &path {
                perform(&mut bench, *act);
            }
            if seen.insert(fingerprint(&bench)) {
                leaders = leaders.max(bench.leaders.keys().count() as u64);
                paths.push(path);
            }
        }
        next += 1;
    }
    (seen.len(), leaders)
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn no_short_path_from_the_start_breaks_an_invariant() {
    let (states, _) = search(&[], 1500);
    assert!(states >= 1500, "{states}");
}

/// Searches the states in which two of three members stand for election, one after the other. The entries that the
/// first leader appended are the most likely to break an invariant.
#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn no_short_path_around_two_elections_breaks_an_invariant() {
    use SearchAction::*;
    // Member 1 wins the pre-vote and the vote with the help of member 2.
    let elected = [Silence(1), Deliver(2), Deliver(1), Flush(1), Deliver(2), Flush(2), Deliver(1)];
    let mut bench = begin();
    for act in elected.iter() {
        perform(&mut bench, *act);
    }
    assert_eq!(bench.leader(), Some(1), "{:?}", bench.in_flight);
    let (states, leaders) = search(&elected, 1500);
    assert!(states >= 1500 && leaders >= 1);
    let again = [Propose(1), Silence(2), Silence(3), Deliver(3), Deliver(2), Flush(2)];
    let (states, _) = search(&[&elected[..], &again[..]].concat(), 1500);
    assert!(states >= 1500);
}
