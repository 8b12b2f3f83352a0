//! Runs with random faults: lost, duplicated and late messages, crashes that lose unwritten data, pauses, network
//! failures, changes of voters, and snapshots. After the faults end, all members must agree.
//!
//! `MUTIRAO_SIM_SEED=7 cargo test -p mutirao-group election::tests::random` runs only that seed.
//! `MUTIRAO_SIM_SEEDS=10000` sets the number of seeds.

use std::collections::BTreeSet;
use std::time::Duration;

use super::super::*;
use super::bench::*;
use crate::number_from_env;

/// The result of one run.
struct FaultRunStats {
    trace: u64,
    agreed: u64,
    terms: u64,
    installs: u64,
    changes: u64,
}

struct FaultInjector {
    bench: RaftBench,
    next_id: u64,
    proposed: u64,
    read_counter: u64,
    changes: u64,
    /// The proposals that a leader has accepted, by index and term.
    proposals: BTreeSet<(u64, u64)>,
}

impl FaultInjector {
    fn below(&mut self, bound: u64) -> u64 {
        self.bench.rng.below(bound)
    }

    fn pick(&mut self, wanted: impl Fn(&RaftBench, u64) -> bool) -> Option<u64> {
        let ids: Vec<u64> = self.bench.members.keys().copied().filter(|id| wanted(&self.bench, *id)).collect();
        (!ids.is_empty()).then(|| ids[self.bench.rng.below(ids.len() as u64) as usize])
    }

    fn act(&mut self) {
        match self.below(100) {
            0..=29 => {
                if let Some(id) = self.pick(|bench, id| bench.is_running(id)) {
                    self.proposed += 1;
                    let length = if self.below(20) == 0 { 9000 } else { 5 };
                    let value = format!("{}{}", self.proposed, "x".repeat(length));
                    let offered = self.bench.with(id, |engine, now| engine.propose(set("x", &value), now));
                    self.proposals.extend(offered.ok());
                }
            }
            30..=44 => {
                if let Some(id) = self.pick(|bench, id| bench.is_running(id)) {
                    self.read_counter += 1;
                    let agreed = self.bench.committed.keys().next_back().copied().unwrap_or(1);
                    self.bench.read_ids.insert(self.read_counter, agreed);
                    let read_id = self.read_counter;
                    let _ = self.bench.with(id, |engine, now| engine.read(read_id, now));
                }
            }
            45..=52 => {
                if let Some(id) = self.pick(|bench, id| bench.is_running(id)) {
                    let kept = self.below(4) as usize;
                    self.bench.crash(id, kept);
                }
            }
            53..=64 => {
                if let Some(id) = self.pick(|bench, id| !bench.is_running(id)) {
                    self.bench.start(id);
                }
            }
            65..=69 => {
                if let Some(id) = self.pick(|bench, id| bench.is_running(id)) {
                    let pause = Duration::from_millis(self.below(1500));
                    let until = self.bench.now + pause;
                    self.bench.members.get_mut(&id).unwrap().asleep_until = until;
                }
            }
            70..=74 => {
                let one = self.pick(|_, _| true).unwrap();
                let other = self.pick(|_, _| true).unwrap();
                self.bench.blocked.insert((one, other));
                if self.below(2) == 0 {
                    self.bench.isolate(one);
                }
            }
            75..=79 => self.bench.blocked.clear(),
            80..=84 => {
                if let Some(id) = self.pick(|bench, id| bench.is_running(id)) {
                    self.bench.compact(id);
                }
            }
            85..=91 => self.change(),
            92..=94 => {
                let (Some(id), Some(to)) = (self.bench.leader(), self.pick(|_, _| true)) else { return };
                let _ = self.bench.with(id, |engine, now| engine.transfer(RaftId(to), now));
            }
            95..=96 => {
                if let Some(id) = self.pick(|_, _| true) {
                    self.bench.stalled.insert(id);
                }
            }
            97..=98 => self.bench.stalled.clear(),
            _ => {
                if let Some(id) = self.pick(|bench, id| bench.is_running(id)) {
                    let late = Duration::from_millis(self.below(150));
                    self.bench.with(id, |engine, _| engine.record_delay(late));
                }
            }
        }
    }

    fn change(&mut self) {
        let Some(leader) = self.bench.leader() else { return };
        let members = self.bench.engine(leader).view().members;
        let matched = self.bench.engine(leader).view().last;
        let progress = self.bench.engine(leader).progress();
        let ready = progress.iter().find(|it| members.learners.contains(&it.id) && it.matched + 5 >= matched);
        let other = members.voters.iter().map(|id| id.0).find(|id| *id != leader);
        let changed = match (self.below(4), ready.map(|it| it.id.0), other) {
            (0, _, _) if members.learners.is_empty() => {
                let id = self.next_id;
                let done = self.bench.change(leader, &[], &[id], &[]);
                if done.is_ok() {
                    self.next_id += 1;
                    self.bench.add(id, joiner(id));
                }
                done.is_ok()
            }
            (1, Some(learner), _) if members.voters.len() < 5 => {
                self.bench.change(leader, &[learner], &[], &[]).is_ok()
            }
            (2, Some(learner), Some(voter)) => self.bench.change(leader, &[learner], &[], &[voter]).is_ok(),
            (3, _, Some(voter)) if members.voters.len() > 3 => self.bench.change(leader, &[], &[], &[voter]).is_ok(),
            _ => false,
        };
        self.changes += u64::from(changed);
    }

    /// The latest committed voter sets.
    fn members(&self) -> VoterSets {
        let applied = |id: &&u64| self.bench.members[*id].applied;
        let ahead = self.bench.members.keys().filter(|id| self.bench.is_running(**id)).max_by_key(applied).unwrap();
        self.bench.engine(*ahead).view().members
    }

    fn stop_faults(&mut self) {
        self.bench.heal();
        let ids: Vec<u64> = self.bench.members.keys().copied().collect();
        for id in ids {
            self.bench.members.get_mut(&id).unwrap().asleep_until = Time::ZERO;
            if !self.bench.is_running(id) {
                self.bench.start(id);
            }
        }
        // Wait for a leader and a new commit. Messages that were sent while faults were being injected may still
        // arrive.
        let agreed = self.bench.committed.keys().next_back().copied().unwrap_or(1);
        let mut waited = 0;
        while self.bench.committed.keys().next_back().copied().unwrap_or(1) <= agreed || self.bench.leader().is_none() {
            let engines = self.bench.members.values().map(|member| &member.engine).collect::<Vec<_>>();
            assert!(waited < THREE_TIMEOUTS, "nothing is agreed on after three election timeouts: {engines:#?}");
            self.bench.run(5);
            waited += 5;
            if let Some(leader) = self.bench.leader() {
                let _ = self.bench.with(leader, |engine, now| engine.propose(set("x", "calm"), now));
            }
        }
        self.bench.run(3000);
        let (last, text) = {
            let leader = &self.bench.members[&self.bench.leader().expect("a leader stays")];
            (leader.applied, leader.text.clone())
        };
        assert_eq!(
            Some(&last),
            self.bench.committed.keys().next_back(),
            "the leader has every entry that was ever applied"
        );
        let members = self.members();
        assert!(members.voters_outgoing.is_empty(), "a joint change ends");
        for id in members.voters.iter().chain(&members.learners) {
            let member = &self.bench.members[&id.0];
            assert!(member.applied == last && member.text == text, "member {id} has {} of {last}", member.applied);
        }
    }
}

use mutirao_wire::time::Time;

fn run_with_faults(seed: u64, voters: &[u64]) -> FaultRunStats {
    let bench = RaftBench::new(voters, seed);
    let next_id = voters.len() as u64 + 1;
    let mut injector =
        FaultInjector { bench, next_id, proposed: 0, read_counter: 0, changes: 0, proposals: BTreeSet::new() };
    let bench = &mut injector.bench;
    let loss = bench.rng.below(4) * 60;
    let duplication = bench.rng.below(3) * 60;
    let net_delay = [1, 10, 40, 120][bench.rng.below(4) as usize];
    let disk_delay = [1, 10, 60][bench.rng.below(3) as usize];
    bench.faults = RaftFaults { loss, duplication, net_delay, disk_delay };
    for _ in 0..160 {
        injector.act();
        let pause = 5 + injector.below(60);
        injector.bench.run(pause);
    }
    injector.stop_faults();
    let bench = &injector.bench;
    for (index, term) in &injector.proposals {
        // If the entry committed at this index has this term, it must be the proposed one. This was checked when it was
        // applied.
        assert!(bench.committed.get(index).is_none_or(|entry| entry.term != *term || !line(entry).is_empty()));
    }
    FaultRunStats {
        trace: bench.trace.0,
        agreed: bench.committed.len() as u64,
        terms: bench.leaders.len() as u64,
        installs: bench.installs,
        changes: injector.changes,
    }
}

fn run_seeds(voters: &[u64], seeds: u64) {
    if let Some(seed) = number_from_env("MUTIRAO_SIM_SEED") {
        run_with_faults(seed, voters);
        return;
    }
    let mut agreed = 0;
    let mut terms = 0;
    let mut installs = 0;
    let mut changes = 0;
    for seed in 0..number_from_env("MUTIRAO_SIM_SEEDS").unwrap_or(seeds) {
        let guard = PrintSeedOnPanic(seed);
        let run = run_with_faults(seed, voters);
        std::mem::forget(guard);
        agreed += run.agreed;
        terms += run.terms;
        installs += run.installs;
        changes += run.changes;
    }
    println!("{agreed} entries, {terms} leaders, {installs} snapshots, {changes} changes of voters");
    assert!(agreed > 10 * seeds && terms > 2 * seeds, "too few faults: {agreed} entries, {terms} leaders");
    assert!(installs > 0 && changes > seeds / 4, "{installs} snapshots, {changes} changes");
}

/// Prints the seed if a run panics.
struct PrintSeedOnPanic(u64);

impl Drop for PrintSeedOnPanic {
    fn drop(&mut self) {
        eprintln!("MUTIRAO_SIM_SEED={} repeats this", self.0);
    }
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
fn three_engines_agree_under_random_faults() {
    run_seeds(&[1, 2, 3], 60);
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
#[ignore = "slow: .ci/run models"]
fn five_engines_agree_under_random_faults() {
    run_seeds(&[1, 2, 3, 4, 5], 30);
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
fn a_group_of_one_grows_under_random_faults() {
    run_seeds(&[1], 30);
}

#[test]
fn same_seed_same_trace() {
    for seed in [3, 11] {
        assert_eq!(run_with_faults(seed, &[1, 2, 3]).trace, run_with_faults(seed, &[1, 2, 3]).trace);
    }
    assert_ne!(run_with_faults(3, &[1, 2, 3]).trace, run_with_faults(4, &[1, 2, 3]).trace);
}
