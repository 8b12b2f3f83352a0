//! Tests of a worker whose options change while it runs.

use super::*;
use crate::WorkerAdjustment;

/// Applies an adjustment, and returns the slot count reported to the master.
fn adjust(harness: &mut WorkerHarness, adjustment: WorkerAdjustment) -> u32 {
    harness.take();
    harness.worker.adjust(adjustment, harness.now);
    harness.collect();
    assert_eq!(harness.stopped(), 0);
    let Body::WorkerAlive(alive) = harness.sent().remove(0) else { panic!("the master is not told") };
    alive.native.unwrap().slots
}

#[test]
fn reducing_slots_or_closing_refuses_new_jobs_but_stops_none() {
    let limits = |slots| WorkerAdjustment::Limits { slots, resources: Box::default(), grace: Duration::ZERO };
    let (mut harness, link) = WorkerHarness::native();
    harness.deliver(link, job(attempt_id(1, 1)));
    harness.deliver(link, job(attempt_id(2, 1)));
    let steps = [
        (limits(1), 1, 2),
        (limits(4), 4, 3),
        (WorkerAdjustment::Closed(true), 0, 3),
        (WorkerAdjustment::Closed(false), 4, 4),
    ];
    for (number, (adjustment, reported_slots, running)) in (3..).zip(steps) {
        assert_eq!(adjust(&mut harness, adjustment), reported_slots);
        harness.deliver(link, job(attempt_id(number, 1)));
        assert_eq!(harness.worker.running(), running);
    }
}

#[test]
fn shortening_the_grace_affects_a_running_drain() {
    let (mut harness, link) = WorkerHarness::native();
    harness.deliver(link, job(attempt_id(1, 1)));
    harness.worker.drain(harness.now);
    harness.worker.shorten_grace(harness.now);
    harness.advance(Duration::from_secs(3));
    assert!(harness.seen.contains(&WorkerEffect::Notice(WorkerNotice::Drained)));
}
