//! Tests of attempts that keep running while the master restarts.

use super::*;

#[test]
fn a_long_attempt_is_persisted_once_and_nothing_waits_for_the_write() {
    let mut harness = QueueHarness::durable();
    let short = harness.submit(job("query"));
    let long = harness.submit(job("query"));
    harness.written();
    let attempts = [(short, "W1"), (long, "W2")].map(|(number, by)| harness.start_and_persist(number, by).attempt);
    harness.advance(SECOND / 10);
    harness.finish(&attempts[0], "W1", done());
    harness.effects();
    harness.advance(SECOND);
    let note = JobWrite::State { number: long, state: begun(1, "W2") };
    assert_eq!(writes(&harness.effects()), [&note]);
    assert!(harness.queue.is_settled(long), "RESULT is answered at once");
    harness.advance(SECOND * 5);
    assert_eq!(writes(&harness.effects()), [] as [&JobWrite; 0], "once");
    // If the write that records an attempt's start fails, the job is unaffected. No further starts are written while
    // the disk is failing.
    let last = harness.last_seq.0;
    harness.queue.on_written(WriteSeq(last - 1), harness.now);
    harness.write_failed(last, last);
    harness.effects();
    assert_eq!(harness.finish(&attempts[1], "W2", failed("x")), FinishResult::Recorded(long));
    harness.advance(SECOND * 20);
    let effects = harness.effects();
    assert_eq!(
        writes(&effects),
        [&JobWrite::State { number: long, state: StoredState::Open { attempt: 1, spared: 0 } }]
    );
    // An idle queue has no deadline, and an in-memory queue records no starts.
    let mut harness = QueueHarness::memory();
    let number = harness.submit(job("query"));
    harness.start(number, "W1");
    harness.advance(SECOND * 5);
    assert_eq!(writes(&harness.effects()), [] as [&JobWrite; 0]);
}

#[test]
fn only_jobs_started_before_a_restart_are_held_for_their_workers() {
    let (mut harness, [one, two, three]) = restarted();
    assert_eq!(harness.next(), [three]);
    assert_eq!((harness.status(one), harness.view(one).attempt), (JobStatus::Delayed, 1));
    assert_eq!(
        harness.reason(two),
        "waits: its attempt 2 may still run on worker W2, which has not reconnected since the restart; held for at \
         most 10.0 s more"
    );
    let fresh = harness.submit(job("query"));
    harness.written();
    assert_eq!(harness.status(fresh), JobStatus::Queued, "a new job waits for nobody");
    // W1 is still running its job, but W2 is not.
    let attempt = Attempt { job_id: harness.queue.id(one), attempt: 1 };
    assert!(harness.queue.claim(&attempt, &worker("W1"), harness.now));
    assert!(
        !harness.queue.on_worker_returned(&worker("W1"), WorkerProcessHistory::Same, harness.now)
            && harness.status(one) == JobStatus::Running
    );
    assert!(harness.queue.on_worker_returned(&worker("W2"), WorkerProcessHistory::Same, harness.now));
    harness.collect();
    assert_eq!(harness.status(two), JobStatus::Queued);
    let assignment = harness.start(two, "W3");
    assert_eq!(assignment.attempt.attempt, 3);
    harness.finish(&assignment.attempt, "W3", failed("x"));
    assert_eq!(harness.reason(two), "attempt 4 of 4 in 2.0 s: x", "an order that never arrived does not count");
}

#[test]
fn a_held_job_is_always_released_eventually() {
    let (mut harness, [one, two, _]) = restarted();
    let attempt = Attempt { job_id: harness.queue.id(one), attempt: 1 };
    assert_eq!(harness.finish(&attempt, "W1", done()), FinishResult::Recorded(one), "its report ends it");
    harness.advance(SECOND * 10 - Duration::from_micros(1));
    assert_eq!(harness.status(two), JobStatus::Delayed);
    harness.advance(Duration::from_micros(1));
    assert_eq!(harness.status(two), JobStatus::Queued);
    assert!(
        harness
            .effects()
            .iter()
            .any(|effect| matches!(effect, QueueEffect::Output(Output::Log { text, .. }) if text.contains("in time")))
    );
    assert!(harness.next().contains(&two) && !harness.next().contains(&one));
    // After a restart, a started job waits for its worker to reconnect. Cancelling or burying the job ends that wait.
    let (mut harness, [one, two, _]) = restarted();
    harness.queue.cancel(one, harness.now).unwrap();
    harness.queue.bury(two, harness.now).unwrap();
    harness.collect();
    assert!(
        !harness.queue.on_worker_returned(&worker("W1"), WorkerProcessHistory::Same, harness.now)
            && !harness.queue.on_worker_returned(&worker("W2"), WorkerProcessHistory::Same, harness.now)
    );
    // If the time to wait for its previous worker is zero, a restored job may start at once.
    let mut harness = QueueHarness::durable();
    let number = JobNumber::first(6);
    harness.queue.restore(stored(number, spec(Duration::ZERO, 4), begun(1, "W1"), SECOND, SECOND), harness.now);
    assert_eq!(harness.next(), [number]);
}
