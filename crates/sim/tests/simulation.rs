//! Runs the simulator in CI for a limited time and prints its counters. A single seed can be replayed through an
//! environment variable.
//!
//! `MUTIRAO_SIM_SEED=7 cargo test --profile sim -p mutirao-sim --test simulation` runs that seed alone.
//! `MUTIRAO_SIM_SECONDS` sets the time box. The seeds begin at 0; `.ci/fresh_seeds.py` tries others.

use std::time::{Duration, Instant};

use mutirao_sim::scale::{self, ArrivalPattern, ClusterSize};
use mutirao_sim::{self as sim, Kind, Planted, PlantedInGroup, Tally};

fn from_env(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is not a number: {text}")))
}

/// Runs simulations of one kind until the time limit, or only the seed in `MUTIRAO_SIM_SEED`.
fn simulate(kind: Kind) -> Option<Tally> {
    if let Some(seed) = from_env("MUTIRAO_SIM_SEED") {
        println!("{:?}", sim::run(kind, seed).unwrap_or_else(|failure| panic!("{failure}")));
        return None;
    }
    let within = Duration::from_secs(from_env("MUTIRAO_SIM_SECONDS").unwrap_or(12));
    let run = |first, seeds, within| {
        sim::run_many(&[kind], first, seeds, within).unwrap_or_else(|failure| panic!("{failure}"))
    };
    // Always run the first 16 seeds, even on a slow machine, so that checks on the counters do not depend on a single
    // world.
    let started = Instant::now();
    let mut stats = run(0, 16, None);
    stats += run(16, u64::MAX, Some((within / 2).saturating_sub(started.elapsed())));
    println!("{} worlds, seeds 0 to {}: {stats:?}", kind.as_str(), stats.runs - 1);
    Some(stats)
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
fn clusters_keep_the_registry_invariants_under_faults() {
    let Some(stats) = simulate(Kind::Registry) else { return };
    assert!(stats.faults > stats.runs, "worlds without faults prove little");
    assert!(stats.timeouts > 0, "nobody was ever lost");
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
fn farms_keep_the_invariants_of_jobs_under_faults() {
    let Some(stats) = simulate(Kind::Farm) else { return };
    assert!(stats.crashes > stats.runs / 2 && stats.cuts > stats.runs && stats.failed_writes > 0, "{stats:?}");
    assert!(stats.jobs > stats.runs && stats.attempts > stats.jobs / 2, "farms without work prove little: {stats:?}");
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
fn jobs_with_two_copies_survive_lost_disks() {
    let Some(stats) = simulate(Kind::Copies) else { return };
    assert!(stats.lost >= stats.runs * 7 / 8 && stats.cuts > 0 && stats.jobs > 10 * stats.runs, "{stats:?}");
}

#[test]
fn a_copy_that_is_confirmed_too_early_is_noticed() {
    let what = first_violation(Planted::CopiesUnstored);
    assert!(what.contains("is accepted, but it is on"), "{what}");
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
fn missing_instances_are_replaced_in_time_and_none_is_doubled() {
    let Some(stats) = simulate(Kind::Apps) else { return };
    assert!(stats.crashes > stats.runs && stats.cuts > 0 && stats.jobs > 5 * stats.runs, "{stats:?}");
}

#[test]
fn an_instance_that_outlives_its_lease_is_noticed() {
    let what = first_violation(Planted::LateGuards);
    assert!(what.contains("a surplus instance"), "{what}");
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
fn brief_partitions_start_no_job_twice() {
    let Some(stats) = simulate(Kind::Cuts) else { return };
    println!("{} cuts, {} jobs, {} attempts", stats.cuts, stats.jobs, stats.attempts);
    assert!(stats.cuts > 0 && stats.crashes == 0);
    assert_eq!(stats.attempts, stats.jobs, "each job was started once");
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
fn groups_keep_the_agreement_invariants_under_faults() {
    let Some(stats) = simulate(Kind::Group) else { return };
    assert!(stats.crashes > stats.runs && stats.cuts > stats.runs && stats.failed_writes > 0, "{stats:?}");
    assert!(stats.leaders > stats.runs * 2, "groups without elections prove little: {stats:?}");
    assert!(stats.agreed > stats.runs * 10, "groups that agree on little prove little: {stats:?}");
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
fn loans_keep_the_job_invariants_and_all_workers_come_home() {
    let Some(stats) = simulate(Kind::Loans) else { return };
    assert!(stats.loans > stats.runs, "worlds without loans prove little: {stats:?}");
    assert!(stats.crashes > stats.runs / 2 && stats.cuts > stats.runs, "{stats:?}");
    assert!(
        stats.strange > 0 && stats.leaders > 0,
        "no node met a third-party program, or agreed on anything: {stats:?}"
    );
}

#[test]
fn loans_of_2026_2_keep_the_invariants_when_messages_are_lost_and_repeated() {
    let mut stats = Tally::default();
    for seed in (3..).step_by(4).take(16) {
        stats += sim::run(Kind::Loans, seed).unwrap_or_else(|failure| panic!("{failure}")).tally;
    }
    assert!(stats.loans > stats.runs && stats.crashes > stats.runs / 2, "{stats:?}");
}

#[test]
fn twelve_masters_are_nearly_as_quick_as_one_pool() {
    let size = ClusterSize { masters: 12, workers: 1, slots: 8 };
    for workload in ArrivalPattern::ALL {
        let figures = scale::measure(size, workload, 0).unwrap();
        assert!((1.0..=1.15).contains(&figures.last_ratio), "{workload:?}: {figures:?}");
        assert!((1.0..=1.15).contains(&figures.mean_ratio), "{workload:?}: {figures:?}");
        assert!(workload != ArrivalPattern::OneMaster || figures.messages_per_job <= 2.0, "{figures:?}");
    }
}

#[test]
fn the_same_seed_gives_the_same_run_and_another_seed_another() {
    for kind in Kind::ALL {
        let run = |seed| sim::run(kind, seed).unwrap_or_else(|failure| panic!("{failure}"));
        let reports = [1, 2].map(run);
        assert_eq!(reports, [1, 2].map(run));
        assert_ne!(reports[0].trace, reports[1].trace);
    }
}

/// The first invariant violation that this injected fault causes.
fn first_violation(injected: Planted) -> String {
    first_violation_from(0, injected)
}

/// The first invariant violation that an injected fault causes in 200 worlds, starting at this seed.
fn first_violation_from(first: u64, injected: Planted) -> String {
    let broken = (first..first + 200).find_map(|seed| sim::run_planted(seed, injected).err());
    let broken = broken.unwrap_or_else(|| panic!("nobody noticed {injected:?}"));
    println!("{injected:?}: {broken}");
    broken.what
}

#[test]
fn a_disk_that_acks_too_early_loses_accepted_jobs() {
    let what = first_violation(Planted::DiskLies);
    assert!(what.contains("forgotten") || what.contains("was reported as") || what.contains("never stored"), "{what}");
}

#[test]
fn a_disk_that_loses_outcomes_reruns_jobs_reported_as_finished() {
    let what = first_violation(Planted::EndsLost);
    assert!(what.contains("was reported"), "{what}");
}

#[test]
fn a_worker_that_forgets_what_it_runs_is_noticed() {
    let what = first_violation(Planted::WorkerForgets);
    assert!(what.contains("is started on worker") || what.contains("slots"), "{what}");
}

#[test]
fn a_fabricated_result_is_noticed() {
    let what = first_violation(Planted::MadeUpResults);
    assert!(what.contains("nobody computed"), "{what}");
}

#[test]
fn a_cut_that_outlasts_the_masters_timeout_is_noticed() {
    let what = first_violation(Planted::LongCuts);
    assert!(what.contains("has cost an attempt"), "{what}");
}

#[test]
fn a_worker_that_takes_more_than_its_slots_is_noticed() {
    let what = first_violation(Planted::TooManySlots);
    assert!(what.contains("slots"), "{what}");
}

#[test]
fn owners_that_forget_their_epochs_are_noticed() {
    let what = first_violation(Planted::OldBoots);
    let invariants = ["works in epoch", "follows an order", "not at home", "not ended"];
    assert!(invariants.iter().any(|invariant| what.contains(invariant)), "{what}");
}

#[test]
fn a_disk_that_acks_ledger_writes_too_early_is_noticed() {
    // Start at seed 21, because seed 20 shows the fault only after an hour of simulated time, which takes more than a
    // minute to run.
    let what = first_violation_from(21, Planted::GroupDiskLies);
    let invariants = [
        "lead in term",
        "another ledger",
        "does not fit",
        "not ended",
        "cannot use its stored state",
        "records still disagree",
    ];
    assert!(invariants.iter().any(|invariant| what.contains(invariant)), "{what}");
}

#[test]
fn a_loan_whose_end_never_reaches_the_ledger_is_noticed() {
    let what = first_violation(Planted::EndsLostOnTheWay);
    assert!(what.contains("records still disagree") && what.contains("ledger"), "{what}");
}

#[test]
fn flooding_a_third_party_program_is_noticed() {
    let what = first_violation(Planted::Storms);
    assert!(what.contains("more than the limit"), "{what}");
}

#[test]
fn workers_that_never_go_home_are_noticed() {
    let what = first_violation(Planted::ReturnsLost);
    assert!(what.contains("not at home") || what.contains("workers lent"), "{what}");
}

#[test]
fn a_starved_borrower_is_noticed() {
    let what = first_violation(Planted::OneIsNotHeard);
    assert!(what.contains("unfair shares"), "{what}");
}

/// The first invariant violation that this injected fault causes in group worlds.
fn first_violation_in_group(injected: PlantedInGroup) -> String {
    let broken = (0..200).find_map(|seed| sim::run_planted_in_group(seed, injected).err());
    let broken = broken.unwrap_or_else(|| panic!("nobody noticed {injected:?}"));
    println!("{injected:?}: {broken}");
    broken.what
}

#[test]
fn a_disk_that_acks_too_early_breaks_agreement() {
    let what = first_violation_in_group(PlantedInGroup::DiskLies);
    let invariants =
        ["lead in term", "another ledger", "was known before", "newer grant", "not recovered", "does not fit"];
    assert!(invariants.iter().any(|invariant| what.contains(invariant)), "{what}");
}

#[test]
fn reads_that_no_majority_confirmed_are_noticed() {
    let what = first_violation_in_group(PlantedInGroup::LocalReads);
    assert!(what.contains("a read of") && what.contains("was known before"), "{what}");
}

#[test]
fn holders_that_overrun_their_lease_are_noticed() {
    let what = first_violation_in_group(PlantedInGroup::LateHolders);
    assert!(what.contains("relies on grant"), "{what}");
}
