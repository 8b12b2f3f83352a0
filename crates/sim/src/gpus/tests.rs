//! Shows that the worlds with GPUs reach the situations that they are about, and that their oracles detect faults.

use super::*;
use crate::Planted;
use crate::oracle::Coverage;
use crate::tests::assert_violation;

/// The `nth` world of a scenario.
fn world_of(scenario: GpuScenario, nth: u64) -> Plan {
    Plan::of(Kind::Loans, 13 + 16 * (3 * nth + scenario as u64), Planted::Nothing)
}

/// Runs the first worlds of a scenario, and fails unless they reach each of these situations.
#[track_caller]
fn assert_reached(scenario: GpuScenario, situations: &[&str]) {
    let worlds = std::env::var("MUTIRAO_SIM_WORLDS").map_or(8, |count| count.parse().unwrap());
    let mut total = Coverage::default();
    for nth in 0..worlds {
        let mut world = World::new(world_of(scenario, nth));
        let _seed = crate::SeedPrinter(Kind::Loans, world.context.plan.seed);
        world.run_to_end().unwrap_or_else(|failure| panic!("{failure}"));
        total.add(&world.coverage());
    }
    println!("{scenario:?}, {worlds} worlds: {total:?}");
    for situation in situations {
        assert!(total.has(situation), "no world reaches `{situation}`: {total:?}");
    }
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn cards_preemption_and_usage_keep_their_invariants_amid_crashes_and_loans() {
    let situations = ["preemption amid faults", "guest with GPU memory", "shared card", "restart with stored usage"];
    assert_reached(GpuScenario::Faults, &situations);
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn a_colleague_starts_promptly_in_a_lab_full_of_preemptible_jobs() {
    let situations = ["preemption by a colleague", "handover in time", "restart with a checkpoint"];
    assert_reached(GpuScenario::FullLab, &situations);
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn all_jobs_succeed_despite_a_bad_card_and_outside_users() {
    let situations = [
        "start on a bad card",
        "card shared with an outside user",
        "card of an outside user avoided",
        "preemption by a more urgent job",
        "repeated preemption",
    ];
    assert_reached(GpuScenario::BadCard, &situations);
}

/// In this world, a job fails on the bad card just as its master preempts it.
#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn a_failure_that_crosses_a_preemption_does_not_end_the_job() {
    World::new(world_of(GpuScenario::BadCard, 15)).run_to_end().unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn an_overcommitted_card_is_noticed() {
    // The oracle learns that the jobs take far more than they have asked for.
    let tamper = |line: &str| line.replace("\"BYTES\":", "\"BYTES\":9");
    assert_violation("overcommits", |nth| Plan { tamper: Some(tamper), ..world_of(GpuScenario::BadCard, nth) });
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn the_preemption_of_a_job_that_did_not_opt_in_is_noticed() {
    let tamper = |line: &str| line.replace("\"YIELDS\":true", "\"YIELDS\":false");
    assert_violation("not opted in", |nth| Plan { tamper: Some(tamper), ..world_of(GpuScenario::FullLab, nth) });
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn a_user_who_blocks_the_lab_is_noticed() {
    let tamper = |line: &str| line.replace("\"PREEMPTIBLE\":true", "\"PREEMPTIBLE\":false");
    assert_violation("no job of bia", |nth| Plan { tamper: Some(tamper), ..world_of(GpuScenario::FullLab, nth) });
}
