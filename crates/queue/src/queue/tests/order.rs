//! Tests of the order in which waiting jobs start.

use super::*;

#[test]
fn a_flood_of_high_priority_jobs_causes_no_starvation() {
    let mut harness = QueueHarness::memory();
    let low = harness.submit(Submit { priority: 0, ..job("query") });
    let mut overtaken = 0;
    // One worker does a job a second. Two jobs of the highest priority arrive each second, forever.
    loop {
        harness.submit(Submit { priority: 9, ..job("query") });
        harness.submit(Submit { priority: 9, ..job("query") });
        let next = harness.next()[0];
        let assignment = harness.start(next, "W1");
        harness.advance(SECOND);
        harness.finish(&assignment.attempt, "W1", done());
        if next == low {
            break;
        }
        overtaken += 1;
        assert!(overtaken < 1000, "it starves");
    }
    // Nine priority levels are equivalent to 90 s of waiting, so the 180 jobs that arrive in that time run first.
    assert!((90..=190).contains(&overtaken), "{overtaken}");
}

#[test]
fn the_most_urgent_service_comes_first() {
    let mut harness = QueueHarness::memory();
    let late = Submit { priority: 3, ..job("b") };
    let a = harness.submit(job("a"));
    let b = harness.submit(late);
    let c = harness.submit(Submit { priority: 9, ..job("c") });
    let services: Vec<_> = harness.queue.waiting().map(|(service, _, _)| service.to_string()).collect();
    assert_eq!((services, harness.next()), (vec!["c".to_owned(), "a".to_owned(), "b".to_owned()], vec![c, a, b]));
    assert!(harness.queue.waiting().all(|(_, method, _)| *method == ServiceName::run()));
}

#[test]
fn the_queue_order_survives_a_restart() {
    let mut harness = QueueHarness::durable();
    harness.now = Time::ZERO + SECOND;
    let first = JobNumber::first(6);
    let [old, high, delayed, paused] = [0, 1, 2, 3].map(|n| JobNumber(first.0 + n));
    let keyless = |priority, delay| JobSpec { key: None, ..spec(delay, priority) };
    let open = |attempt| StoredState::Open { attempt, spared: 0 };
    let hour = SECOND * 3600;
    for job in [
        stored(old, spec(Duration::ZERO, 0), open(0), hour + SECOND * 91, hour),
        stored(high, keyless(9, Duration::ZERO), open(0), hour, hour),
        stored(delayed, keyless(9, hour + SECOND * 5), open(0), hour, hour),
        stored(paused, keyless(9, Duration::ZERO), open(2), hour, Duration::from_millis(500)),
    ] {
        harness.queue.restore(job, harness.now);
    }
    harness.collect();
    assert_eq!(harness.next(), [old], "91 s of waiting are more than nine steps");
    assert_eq!(harness.queue.find(&JobRef::Key("k".to_owned())), Some(old));
    assert_eq!(harness.view(old).age, Some(hour + SECOND * 91), "ages from before the clock began");
    assert_eq!(harness.queue.oldest_queued(harness.now), Some(hour + SECOND * 91));
    assert_eq!(harness.status(delayed), JobStatus::Delayed);
    assert_eq!(harness.reason(delayed), "starts in 5.0 s at the earliest, because it was submitted with a delay");
    assert_eq!(harness.reason(paused), "attempt 3 of 3 in 1.5 s");
    harness.advance(SECOND * 5);
    assert_eq!((harness.status(delayed), harness.status(paused)), (JobStatus::Queued, JobStatus::Queued));
    assert!(harness.submit(job("query")) > paused, "numbers go on");
}
