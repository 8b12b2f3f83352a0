//! Tests of speculative attempts, with a guest on the lender's worker `helper`.

use mutirao_queue::queue::FinishResult;
use mutirao_state_machine::attempts::AttemptLoss;
use mutirao_wire::cause::Cause;

use super::*;
use crate::speculation::may_duplicate;

const NOW: Time = Time::ZERO;

fn with_guest(attempts: u32) -> (Bench, JobNumber, Attempt) {
    let mut bench = Bench::without_workers();
    bench.submit("job", json!({"SERVICE": "shell", "ATTEMPTS": attempts}));
    let number = bench.number("job");
    let order = bench.queue.start(number, &id("helper"), NOW).unwrap();
    if may_duplicate(bench.queue.job(number).unwrap(), &order) {
        bench.queue.allow_speculation(number);
    }
    (bench, number, order.attempt)
}

#[test]
fn only_a_job_with_attempts_left_gets_a_speculative_attempt() {
    assert_eq!([1, 2].map(|attempts| with_guest(attempts).0.queue.speculation().guests().count()), [0, 1]);
}

#[test]
fn a_sandboxed_users_job_gets_no_speculative_attempt() {
    let mut bench = Bench::without_workers();
    bench.submit("job", json!({"SERVICE": "shell", "METHOD": "confined", "ATTEMPTS": 2}));
    let number = bench.number("job");
    let order = bench.queue.start(number, &id("helper"), NOW).unwrap();
    assert!(!may_duplicate(bench.queue.job(number).unwrap(), &order));
}

#[test]
fn a_speculative_failure_leaves_the_guest_running_and_is_not_repeated() {
    let (Bench { mut scheduler, mut queue, .. }, number, _) = with_guest(2);
    let attempt = queue.speculate(number, &id("own"), NOW).unwrap().attempt;
    assert_eq!(queue.on_speculation_ended(&attempt, &id("own"), false, NOW), None);
    let failure = Outcome::Failed { detail: "denied".to_owned(), result: None, retry: false, cause: Cause::Other };
    assert_eq!(scheduler.finish(&mut queue, &attempt, &id("own"), failure, NOW), FinishResult::Late);
    assert_eq!(queue.running_attempt(number), Some((1, &id("helper"))));
    assert_eq!(queue.speculation().guests().count(), 0);
}

#[test]
fn a_speculative_attempt_outlives_a_lost_guest_and_its_failure_does_not_count() {
    let (Bench { mut scheduler, mut queue, .. }, number, guest) = with_guest(2);
    let attempt = queue.speculate(number, &id("own"), NOW).unwrap().attempt;
    scheduler.on_guest_lost(&mut queue, &guest, AttemptLoss::LenderLost, "gone", &AlternativeWorkers::default(), NOW);
    assert_eq!(queue.running_attempt(number), Some((1, &id("own"))));
    assert_eq!(queue.speculation().racing().count(), 0);
    queue.on_speculation_ended(&attempt, &id("own"), false, NOW);
    assert!(queue.is_queued(number) && queue.report().uncounted_attempts().eq([(guest.job_id, 1)]));
    queue.check_invariants();
}
