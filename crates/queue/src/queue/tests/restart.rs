//! Attempts that keep running while the master is down.

use super::*;

#[test]
fn an_attempt_that_runs_for_a_while_is_noted_once_and_nobody_waits_for_that() {
    let mut harness = Harness::durable();
    let short = harness.submit(job("query"));
    let long = harness.submit(job("query"));
    harness.written();
    let attempts = [(short, "W1"), (long, "W2")].map(|(number, by)| harness.begin(number, by).attempt);
    harness.pass(SECOND / 10);
    harness.finish(&attempts[0], "W1", done());
    harness.effects();
    harness.pass(SECOND);
    let note = JobWrite::State { number: long, state: begun(1, "W2") };
    assert_eq!(writes(&harness.effects()), [&note]);
    assert!(harness.queue.is_settled(long), "RESULT is answered at once");
    harness.pass(SECOND * 5);
    assert_eq!(writes(&harness.effects()), [] as [&JobWrite; 0], "once");
    // Failing to record a start is harmless, and no start is recorded while the disk is failing.
    let last = harness.last.0;
    harness.queue.written(Ticket(last - 1), harness.now);
    harness.write_failed(last, last);
    harness.effects();
    assert_eq!(harness.finish(&attempts[1], "W2", failed("x")), Finish::Recorded(long));
    harness.pass(SECOND * 20);
    let effects = harness.effects();
    assert_eq!(
        writes(&effects),
        [&JobWrite::State { number: long, state: StoredState::Open { attempt: 1, spared: 0 } }]
    );
    // An idle queue has no deadline, and an in-memory queue records no starts.
    let mut harness = Harness::memory();
    let number = harness.submit(job("query"));
    harness.start(number, "W1");
    harness.pass(SECOND * 5);
    assert_eq!(writes(&harness.effects()), [] as [&JobWrite; 0]);
}

#[test]
fn what_was_begun_before_a_restart_is_held_for_its_worker_and_nothing_else_is() {
    let (mut harness, [one, two, three]) = restarted();
    assert_eq!(harness.next(), [three]);
    assert_eq!((harness.status(one), harness.view(one).attempt), (JobStatus::Delayed, 1));
    assert_eq!(
        harness.reason(two),
        "waits: its attempt 2 may still run on worker W2, which has not come back since the restart; held for at most \
         10.0 s more"
    );
    let fresh = harness.submit(job("query"));
    harness.written();
    assert_eq!(harness.status(fresh), JobStatus::Queued, "a new job waits for nobody");
    // W1 still has its job, but W2 has lost its own.
    let attempt = Attempt { job_id: harness.queue.id(one), attempt: 1 };
    assert!(harness.queue.claim(&attempt, &worker("W1"), harness.now));
    assert!(
        !harness.queue.returned(&worker("W1"), Process::Same, harness.now) && harness.status(one) == JobStatus::Running
    );
    assert!(harness.queue.returned(&worker("W2"), Process::Same, harness.now));
    harness.collect();
    assert_eq!(harness.status(two), JobStatus::Queued);
    let order = harness.start(two, "W3");
    assert_eq!(order.attempt.attempt, 3);
    harness.finish(&order.attempt, "W3", failed("x"));
    assert_eq!(harness.reason(two), "attempt 4 of 4 in 2.0 s: x", "an order that never arrived does not count");
}

#[test]
fn a_held_job_always_goes_on() {
    let (mut harness, [one, two, _]) = restarted();
    let attempt = Attempt { job_id: harness.queue.id(one), attempt: 1 };
    assert_eq!(harness.finish(&attempt, "W1", done()), Finish::Recorded(one), "its report ends it");
    harness.pass(SECOND * 10 - Duration::from_micros(1));
    assert_eq!(harness.status(two), JobStatus::Delayed);
    harness.pass(Duration::from_micros(1));
    assert_eq!(harness.status(two), JobStatus::Queued);
    assert!(
        harness
            .effects()
            .iter()
            .any(|effect| matches!(effect, Effect::Output(Output::Log { text, .. }) if text.contains("in time")))
    );
    assert!(harness.next().contains(&two) && !harness.next().contains(&one));
    // Cancelled and buried jobs are not held any more, either.
    let (mut harness, [one, two, _]) = restarted();
    harness.queue.cancel(one, harness.now).unwrap();
    harness.queue.bury(two, harness.now).unwrap();
    harness.collect();
    assert!(
        !harness.queue.returned(&worker("W1"), Process::Same, harness.now)
            && !harness.queue.returned(&worker("W2"), Process::Same, harness.now)
    );
    // Without a hold time, no job is held back.
    let mut harness = Harness::durable();
    let number = JobNumber::first(6);
    harness.queue.restore(stored(number, spec(Duration::ZERO, 4), begun(1, "W1"), SECOND, SECOND), harness.now);
    assert_eq!(harness.next(), [number]);
}
