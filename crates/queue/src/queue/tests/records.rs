//! Tests of how a job's record describes its attempts.

use mutirao_wire::{AttemptProgress, RecordsQuery};

use super::*;

#[test]
fn only_the_output_of_the_running_attempt_is_shown_and_only_on_request() {
    let shown = |harness: &QueueHarness, output| {
        let query = RecordsQuery { output, ..RecordsQuery::default() };
        harness.queue.report().records(&query, &|_| None, harness.now).jobs.remove(0).view.result
    };
    let mut harness = QueueHarness::memory();
    let number = harness.submit(job("shell"));
    let attempt = harness.start(number, "W1").attempt;
    harness
        .queue
        .on_progress(AttemptProgress { attempt: attempt.clone(), result: Json::string("so far") }, harness.now);
    assert_eq!((shown(&harness, true), shown(&harness, false)), (Some(Json::string("so far")), None));
    harness.queue.on_attempt_lost(&attempt, AttemptLoss::Preempted, "recalled", harness.now);
    harness.start(number, "W2");
    assert_eq!(shown(&harness, true), None);
}

#[test]
fn run_time_is_not_reported_as_waiting_and_a_long_error_keeps_its_cause() {
    let mut harness = QueueHarness::memory();
    let number = harness.submit(job("shell"));
    harness.queue.record_stalls(|_, _| crate::queue::past_waits::PastWait::Busy, harness.now);
    harness.advance(SECOND);
    let first = harness.start(number, "W1").attempt;
    let past = |harness: &QueueHarness| harness.queue.report().describe_wait(number, harness.now).unwrap();
    assert_eq!(past(&harness), "it started after 1.0 s, as all workers that offer `shell` were busy");
    harness.advance(85 * SECOND);
    harness.queue.on_attempt_lost(&first, AttemptLoss::WorkerDiedAlone, "silent", harness.now);
    assert!(harness.queue.claim(&first, &worker("W1"), harness.now));
    assert_eq!(past(&harness), "its worker reconnected with the job 86.0 s after it was submitted");
    harness.queue.on_attempt_lost(
        &first,
        AttemptLoss::Preempted,
        &format!("cannot get {}: no route", "ç".repeat(500)),
        harness.now,
    );
    let second = harness.start(number, "W2").attempt;
    harness.finish(&second, "W2", done());
    let past = past(&harness);
    assert!(past.starts_with("this attempt started after 86.0 s, and ran") && past.ends_with("ç: no route"), "{past}");
    assert!(past.contains("cannot get ç") && past.contains('…'), "{past}");
}

#[test]
fn a_job_is_not_blamed_for_one_lost_worker() {
    let mut harness = QueueHarness::memory();
    let number = harness.submit(Submit { attempts: Some(1), ..job("shell") });
    let attempt = harness.start(number, "W1").attempt;
    harness.queue.on_attempt_lost(
        &attempt,
        AttemptLoss::WorkerDiedAlone,
        "worker W1: no message for 10.0 s",
        harness.now,
    );
    assert_eq!(harness.reason(number), "1 attempt failed; the last: worker W1: no message for 10.0 s");
}
