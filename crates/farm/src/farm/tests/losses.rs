//! Tests of what happens to attempts when a worker goes down, and of gated assignments.

use mutirao_state_machine::attempts::{AttemptLoss, DispatchGate};

use super::*;

fn losses(effects: &[FarmEffect]) -> Vec<(&str, AttemptLoss)> {
    let mut losses = Vec::new();
    for effect in effects {
        if let FarmEffect::Notice(FarmNotice::Lost { attempt, loss, .. }) = effect {
            losses.push((attempt.job_id.as_str(), *loss));
        }
    }
    losses
}

fn assignments(effects: &[FarmEffect]) -> usize {
    sent_bodies(effects).iter().filter(|body| matches!(body, Some(Body::Job(_)))).count()
}

/// A farm with one four-slot worker that has been assigned these jobs.
fn working(jobs: &[&str]) -> FarmHarness {
    let mut harness = FarmHarness::new();
    harness.native(0, "N", 4, &["primes"], &[]);
    for job in jobs {
        harness.assign(assignment(job, "primes", "1"));
    }
    harness.effects();
    harness
}

fn assign_gated(harness: &mut FarmHarness, job: &str, gate: DispatchGate) -> Vec<FarmEffect> {
    let key = harness.farm.key_of(&id("N")).unwrap();
    harness.farm.assign_gated(
        key,
        &Arc::new(assignment(job, "primes", "1")),
        &mutirao_wire::Needs::default(),
        gate,
        harness.now,
    );
    harness.effects()
}

#[test]
fn a_restarted_worker_is_not_resent_its_earlier_attempts() {
    for (jobs, loss) in [(&["a"][..], AttemptLoss::WorkerDiedAlone), (&["a", "b"], AttemptLoss::WorkerDiedShared)] {
        let mut harness = working(jobs);
        harness.last_master = None;
        let effects = harness.native(2, "N", 4, &["primes"], &[]);
        assert_eq!(losses(&effects), jobs.iter().map(|job| (*job, loss)).collect::<Vec<_>>());
        assert_eq!(assignments(&effects), 0);
    }
}

#[test]
fn a_worker_that_leaves_hands_its_attempts_back() {
    let mut harness = working(&["a"]);
    harness.farm.on_leave(&id("N"), harness.now);
    assert_eq!(losses(&harness.effects()), [("a", AttemptLoss::HandedBack)]);
}

#[test]
fn an_assignment_waits_until_it_is_stored_and_survives_a_worker_restart_before_it_is_sent() {
    let mut harness = working(&["a"]);
    assert_eq!(
        assignments(&assign_gated(&mut harness, "b", DispatchGate { is_unstored: true, must_run_alone: false })),
        0
    );
    harness.last_master = None;
    let effects = harness.native(2, "N", 4, &["primes"], &[]);
    assert_eq!((losses(&effects), assignments(&effects)), (vec![("a", AttemptLoss::WorkerDiedAlone)], 0));
    harness.farm.on_start_stored(&id("N"), &attempt("b", 1), harness.now);
    assert_eq!(assignments(&harness.effects()), 1);
}

#[test]
fn an_exclusive_attempt_waits_for_running_ones_and_blocks_new_ones() {
    let mut harness = working(&["a"]);
    assert_eq!(
        assignments(&assign_gated(&mut harness, "b", DispatchGate { is_unstored: false, must_run_alone: true })),
        0
    );
    assert_eq!(harness.assign(assignment("c", "primes", "1")), None);
    harness.status(0, Some("N"), Some(attempt("a", 1)), true);
    assert_eq!(assignments(&harness.end()), 1);
    assert_eq!(harness.assign(assignment("c", "primes", "1")), None);
    harness.status(0, Some("N"), Some(attempt("b", 1)), true);
    assert!(harness.assign(assignment("c", "primes", "1")).is_some());
}

#[test]
fn a_gated_assignment_is_not_sent_to_a_worker_that_was_drained_meanwhile() {
    let mut harness = working(&[]);
    assign_gated(&mut harness, "a", DispatchGate { is_unstored: true, must_run_alone: false });
    harness.farm.set_drained(&id("N"), true);
    harness.farm.on_start_stored(&id("N"), &attempt("a", 1), harness.now);
    let effects = harness.effects();
    assert_eq!((losses(&effects), assignments(&effects)), (vec![("a", AttemptLoss::Preempted)], 0));
}

#[test]
fn a_gated_assignment_is_not_sent_to_a_worker_whose_resources_have_changed() {
    let mut harness = working(&[]);
    let key = harness.farm.key_of(&id("N")).unwrap();
    harness.farm.workers.get_mut(&key).unwrap().native_mut().unwrap().resources = Some(Box::default());
    assign_gated(&mut harness, "a", DispatchGate { is_unstored: true, must_run_alone: false });
    assert_eq!(losses(&harness.native(2, "N", 4, &["primes"], &[])), [("a", AttemptLoss::Preempted)]);
}

#[test]
fn a_move_command_does_not_overtake_a_gated_assignment_when_the_worker_registers_again() {
    let moves = |effects: &[FarmEffect]| format!("{effects:?}").matches("WorkerMove").count();
    let mut harness = working(&[]);
    assign_gated(&mut harness, "a", DispatchGate { is_unstored: true, must_run_alone: false });
    let epoch = mutirao_wire::Epoch { generation: 0, counter: 1 };
    harness.farm.send_to_host(&id("N"), epoch, (id("B"), "10.0.0.2:9101".parse().unwrap()), harness.now);
    assert_eq!(moves(&harness.native(2, "N", 4, &["primes"], &[])), 0);
    harness.farm.on_start_stored(&id("N"), &attempt("a", 1), harness.now);
    let effects = harness.effects();
    assert_eq!((assignments(&effects), moves(&effects)), (1, 1));
}
