//! Small worlds which show that the invariants of gossip, shared values, drains and slots hold, and that each oracle
//! detects an injected fault.

use std::time::Duration;

use mutirao_loans::whole::LoanConfig;

use super::jobs::JobPlan;
use super::loans::LoanPlan;
use super::plan::{FaultPlan, Plan, SimProgram, masters};
use super::slots::SlotPlan;
use super::world::World;
use super::{Kind, Planted};

/// An injected fault must be detected within this many seeds.
const SEEDS: u64 = 30;

/// A plan for a short simulation with all kinds of faults.
fn small_plan(kind: Kind, programs: Vec<SimProgram>, seed: u64) -> Plan {
    let second = Duration::from_secs(1);
    Plan {
        kind,
        masters: programs.iter().filter(|program| matches!(program, SimProgram::Master { .. })).count(),
        programs,
        interval: second,
        timeout: second * 3,
        delay_min: Duration::ZERO,
        delay_max: second / 50,
        first_fault: second * 2,
        fault_every: second,
        safety: second * 20,
        recovery: second * 25,
        ..Plan::draw(seed)
    }
}

/// Three masters connected in a chain, and a client of their shared values.
fn chain(seed: u64) -> Plan {
    let mut programs = Vec::from([vec![1], vec![2], vec![]].map(|peers| SimProgram::Master { peers }));
    programs.push(SimProgram::ValueClient);
    small_plan(Kind::Farm, programs, seed)
}

/// A master with two workers, a client that keeps them busy, and an operator.
fn farm(seed: u64) -> Plan {
    let mut programs = masters(1, 0);
    programs.extend(vec![SimProgram::Worker { home: 0, masters: vec![0], slots: 1, relief: false }; 2]);
    programs.extend([SimProgram::JobClient { home: 0 }, SimProgram::DrainClient]);
    let max_run = Duration::from_millis(800);
    let jobs = JobPlan { count: 40, max_run, timeout: max_run * 2, ..JobPlan::default() };
    Plan { jobs, recovery: Duration::from_secs(300), ..small_plan(Kind::Farm, programs, seed) }
}

/// Two masters without faults that lend slots, each with a worker and a client. The long jobs come in two bursts.
fn labs(seed: u64) -> Plan {
    let second = Duration::from_secs(1);
    let mut programs = masters(2, 0);
    programs.extend([0, 1].map(|home| SimProgram::Worker { home, masters: vec![home], slots: 2, relief: false }));
    programs.extend([0, 1].map(|home| SimProgram::JobClient { home }));
    let jobs = JobPlan {
        count: 6,
        min_run: second * 4,
        max_run: second * 8,
        timeout: second * 20,
        local_percent: 20,
        bursts: vec![second * 20, second * 21],
        ..JobPlan::default()
    };
    let config = LoanConfig { grace: second / 2, ..LoanConfig::default() };
    Plan {
        faults: FaultPlan::Nothing,
        safety: Duration::ZERO,
        recovery: second * 300,
        jobs,
        loans: Some(LoanPlan { config, ..LoanPlan::with_timeout(second * 3) }),
        slots: SlotPlan::all_lending(&programs),
        ..small_plan(Kind::Loans, programs, seed)
    }
}

/// Fails unless one of these worlds reports a violation that contains `words`.
#[track_caller]
pub(super) fn assert_violation(words: &str, plan: impl Fn(u64) -> Plan) {
    let mut others = Vec::new();
    for seed in 0..SEEDS {
        match World::new(plan(seed)).run() {
            Err(failure) if failure.what.contains(words) => return println!("seed {seed}: {}", failure.what),
            Err(failure) => others.push(failure.what),
            Ok(_) => {}
        }
    }
    panic!("no world reports `{words}`; other reports: {others:#?}");
}

/// Drops the line if it contains `word`.
fn drop_line_with(line: &str, word: &str) -> String {
    if line.contains(word) { String::new() } else { line.to_owned() }
}

/// If the line belongs to `task`, rewrites its VERSION to a much older one.
fn make_version_old(line: &str, task: &str) -> String {
    if line.contains(task) { line.replace("\"VERSION\":\"01", "\"VERSION\":\"00") } else { line.to_owned() }
}

#[test]
#[ignore = "slow: .ci/run models"]
fn without_an_injected_fault_the_small_worlds_keep_all_invariants() {
    for seed in 0..2 {
        for plan in [chain(seed), farm(seed), labs(seed)] {
            World::new(plan).run().unwrap_or_else(|failure| panic!("small world, seed {seed}: {}", failure.what));
        }
    }
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn a_master_that_is_cut_off_from_the_majority_starts_no_job_with_copies() {
    for seed in 0..2 {
        let world = World::new(super::replication::partition_plan(seed));
        world.run().unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.what));
    }
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn a_cut_off_master_that_knows_of_no_majority_is_noticed() {
    assert_violation("cut off from the majority", |seed| {
        let mut plan = super::replication::partition_plan(seed);
        // Drop the join requests, so that the three masters never form a group.
        plan.tamper = Some(|line| drop_line_with(line, "\"ADMIT\""));
        plan
    });
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn a_second_group_of_masters_that_take_each_other_for_non_voters_is_noticed() {
    let tamper = |line: &str| line.replace("FOUNDER", "X").replace("SEES", "Y").replace("GROUP_ID", "Z");
    assert_violation("groups were founded", |seed| Plan { tamper: Some(tamper), ..super::agreement::faultless(seed) });
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn three_masters_found_one_group_whatever_minimal_peers_do() {
    for seed in 0..100 {
        let world = World::new(super::agreement::faultless(seed));
        world.run().unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.what));
    }
}

#[test]
fn masters_that_never_meet_are_noticed() {
    assert_violation("live members, but its cluster is", |seed| Plan {
        tamper: Some(|line| drop_line_with(line, "\"GOSSIP\"")),
        ..chain(seed)
    });
}

#[test]
fn datagrams_that_never_arrive_are_noticed() {
    let tamper = |line: &str| if line.starts_with("{\"GOSSIP\"") { String::new() } else { line.to_owned() };
    assert_violation("does not gossip over UDP", |seed| Plan { tamper: Some(tamper), ..chain(seed) });
}

#[test]
fn a_value_that_nobody_has_published_is_noticed() {
    assert_violation("nobody has published", |seed| Plan {
        tamper: Some(|line| line.replace(" x", " xx")),
        ..chain(seed)
    });
}

#[test]
fn a_stale_read_is_noticed() {
    assert_violation("reads key-", |seed| Plan {
        tamper: Some(|line| make_version_old(line, "\"READ\"")),
        ..chain(seed)
    });
}

#[test]
fn a_write_that_loses_to_an_earlier_one_is_noticed() {
    assert_violation("gives key-", |seed| Plan {
        tamper: Some(|line| make_version_old(line, "\"PUBLISH\"")),
        ..chain(seed)
    });
}

#[test]
fn values_that_are_not_replicated_are_noticed() {
    assert_violation("have different values", |seed| Plan {
        tamper: Some(|line| drop_line_with(line, "\"REPLICATE\"")),
        ..chain(seed)
    });
}

#[test]
fn a_disk_that_loses_acknowledged_values_is_noticed() {
    let alone =
        |seed| small_plan(Kind::Farm, vec![SimProgram::Master { peers: Vec::new() }, SimProgram::ValueClient], seed);
    assert_violation("which was acknowledged", |seed| Plan { forgets_values: true, ..alone(seed) });
}

#[test]
fn a_watcher_that_misses_changes_is_noticed() {
    assert_violation("watcher 3 knows", |seed| Plan {
        tamper: Some(|line| drop_line_with(line, "\"PUBLISHED\"")),
        ..chain(seed)
    });
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn a_restart_that_ends_the_drain_of_a_worker_is_noticed() {
    assert_violation("to the drained worker", |seed| Plan { forgets_values: true, ..farm(seed) });
}

#[test]
fn a_restart_that_ends_the_drain_of_a_master_is_noticed() {
    assert_violation("the drained master 0 accepts", |seed| Plan { forgets_values: true, ..farm(seed) });
}

#[test]
fn a_job_that_waits_beside_a_free_slot_is_noticed() {
    assert_violation("beside a free slot", |seed| Plan {
        tamper: Some(|line| drop_line_with(line, "\"WANT\"")),
        ..labs(seed)
    });
}

#[test]
fn a_guest_that_stays_beyond_the_grace_time_is_noticed() {
    assert_violation("behind a guest", |seed| {
        let plan = labs(seed);
        Plan { slots: SlotPlan { ignores_grace: true, ..plan.slots.clone() }, ..plan }
    });
}

#[test]
fn a_preemption_that_costs_an_attempt_is_noticed() {
    let tamper = |line: &str| line.replace("\"RETURNED\"", "\"LOST\"");
    assert_violation("was handed back, but", |seed| Plan { tamper: Some(tamper), ..labs(seed) });
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn a_local_job_on_a_borrowed_slot_is_noticed() {
    let tamper = |line: &str| line.replace("\"LOCAL\":true", "\"LOCAL\":false");
    assert_violation("the local job", |seed| Plan { tamper: Some(tamper), ..labs(seed) });
}

#[test]
fn offering_a_busy_slot_is_noticed() {
    assert_violation("a slot has two masters", |seed| {
        let mut plan = Plan { injected: Planted::TooManySlots, ..labs(seed) };
        // Only the first master has jobs, and only the second has workers.
        plan.programs[2] = plan.programs[3].clone();
        plan.programs.pop();
        plan
    });
}

/// Like `labs`, but with resource needs. Every worker is large enough for any job.
fn labs_with_needs(seed: u64) -> Plan {
    let mut plan = labs(seed);
    for program in &mut plan.programs {
        if let SimProgram::Worker { relief, .. } = program {
            *relief = true;
        }
    }
    super::needs::add_to(&mut plan, &mut super::rng::SimRng::new(seed));
    plan
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn large_jobs_finish_despite_a_stream_of_small_ones() {
    // With `local` at 100 %, the large jobs cannot borrow slots elsewhere, so they have to compete with the small jobs.
    for (seed, local) in [(0, 0), (1, 100), (2, 100)] {
        let mut plan = labs_with_needs(seed);
        plan.jobs.local_percent = local;
        World::new(plan).run().unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.what));
    }
}

#[test]
fn a_worker_that_is_overbooked_is_noticed() {
    let hide_slots =
        |line: &str| if line.contains("SUBMIT") { line.replace("\"SLOTS\"", "\"X\"") } else { line.to_owned() };
    assert_violation("is overbooked", |seed| Plan { tamper: Some(hide_slots), ..labs_with_needs(seed) });
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn a_starved_job_is_noticed() {
    let enlarge = |line: &str| line.replace("licence=1\"],\"PARAMS", "licence=2\"],\"PARAMS");
    let recovery = Duration::from_secs(60);
    assert_violation("has the required resources", |seed| Plan {
        tamper: Some(enlarge),
        recovery,
        ..labs_with_needs(seed)
    });
}

/// The first `count` seeds, or only the one in `MUTIRAO_SIM_SEED`.
pub(crate) fn seeds(count: u64) -> std::ops::RangeInclusive<u64> {
    match std::env::var("MUTIRAO_SIM_SEED") {
        Ok(text) => {
            let seed = text.parse().expect("MUTIRAO_SIM_SEED is a number");
            seed..=seed
        }
        Err(_) => 0..=count - 1,
    }
}
