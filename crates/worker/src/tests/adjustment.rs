//! Tests of a worker whose options change while it runs.

use super::*;
use crate::Adjustment;

/// Returns the slots that the master is told.
fn adjust(harness: &mut Harness, adjustment: Adjustment) -> u32 {
    harness.take();
    harness.worker.adjust(adjustment, harness.now);
    harness.collect();
    assert_eq!(harness.stopped(), 0);
    let Body::WorkerAlive(alive) = harness.said().remove(0) else { panic!("the master is not told") };
    alive.native.unwrap().slots
}

#[test]
fn fewer_slots_and_closing_keep_new_jobs_away_and_stop_none() {
    let limits = |slots| Adjustment::Limits { slots, stock: Box::default(), grace: Duration::ZERO };
    let (mut harness, link) = Harness::native();
    harness.say(link, job(one(1, 1)));
    harness.say(link, job(one(2, 1)));
    let steps =
        [(limits(1), 1, 2), (limits(4), 4, 3), (Adjustment::Closed(true), 0, 3), (Adjustment::Closed(false), 4, 4)];
    for (number, (adjustment, told, running)) in (3..).zip(steps) {
        assert_eq!(adjust(&mut harness, adjustment), told);
        harness.say(link, job(one(number, 1)));
        assert_eq!(harness.worker.running(), running);
    }
}

#[test]
fn a_hurry_shortens_a_drain_that_has_begun() {
    let (mut harness, link) = Harness::native();
    harness.say(link, job(one(1, 1)));
    harness.worker.drain(harness.now);
    harness.worker.hurry(harness.now);
    harness.pass(Duration::from_secs(3));
    assert!(harness.seen.contains(&Effect::Notice(Notice::Drained)));
}
