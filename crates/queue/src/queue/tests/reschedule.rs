//! Tests of changing scheduling options in place, and of the timing of running attempts across restarts and transfers.

use mutirao_wire::batch::Gaps;
use mutirao_wire::batch_control::{ControlChange, Overrides};
use mutirao_wire::schedule::{NewIdentity, Reschedule, SchedulingOptions};
use mutirao_wire::traffic::{TransferProgress, TransferTotals};

use super::*;

impl QueueHarness {
    fn reschedule(&mut self, number: JobNumber, priority: u32, seconds: u32) {
        let schedule = SchedulingOptions {
            priority,
            timeout: Some(SECOND * seconds),
            memory: None,
            attempts: Some(1),
            local: false,
            lab_only: false,
        };
        let jobs = vec![NewIdentity { job_id: self.queue.id(number), identity: name("new") }];
        self.queue.reschedule(&name("b"), &Reschedule { schedule, jobs }, self.now).unwrap();
        self.settle_all();
    }
}

#[test]
fn a_new_priority_reorders_only_jobs_of_the_batch() {
    let mut harness = QueueHarness::durable();
    let jobs = ["b", "other", "b"].map(|batch| harness.add(Some(batch), &[]));
    harness.reschedule(jobs[1], 9, 10);
    harness.reschedule(jobs[2], 8, 10);
    assert_eq!(harness.next()[0], jobs[2]);
}

#[test]
fn an_attempt_is_repeated_only_if_the_old_limit_has_stopped_it() {
    for (seconds, is_repeated) in [(2, false), (10, true), (100, false)] {
        let mut harness = QueueHarness::durable();
        let number = harness.add(Some("b"), &[]);
        harness.reschedule(number, 4, 10);
        let attempt = harness.start_and_persist(number, "W1").attempt;
        harness.reschedule(number, 4, 100);
        harness.advance(SECOND * seconds);
        assert_eq!(harness.status(number), JobStatus::Running);
        harness.queue.retry_if_limits_raised(&attempt, &worker("W1"), &failed("stopped"), harness.now);
        assert_eq!(harness.status(number) == JobStatus::Queued, is_repeated, "after {seconds} s");
    }
}

#[test]
fn an_attempt_keeps_its_age_across_restarts() {
    let mut harness = QueueHarness::durable();
    let number = JobNumber::first(0);
    let state = StoredState::Begun { attempt: 1, spared: 0, worker: "W1".into() };
    harness.queue.restore(stored(number, spec(Duration::ZERO, 4), state, SECOND * 400, SECOND * 360), harness.now);
    let attempt = Attempt { job_id: harness.queue.id(number), attempt: 1 };
    assert!(harness.queue.claim(&attempt, &worker("W1"), harness.now));
    harness.advance(SECOND);
    assert_eq!(harness.queue.report().attempt_age(&attempt, harness.now), SECOND * 361);
    assert!(writes(&harness.effects()).is_empty(), "a new record would have a new time");
}

#[test]
fn reported_transfers_are_shown_and_do_not_use_up_the_time_limit() {
    let mut harness = QueueHarness::durable();
    let number = harness.add(Some("b"), &[]);
    harness.reschedule(number, 4, 100);
    let attempt = harness.start_and_persist(number, "W1").attempt;
    let flow = TransferTotals { jobs: 1, bytes: 1, total_bytes: 2 };
    let none = TransferProgress::default();
    for (traffic, verb, afterwards) in [
        (TransferProgress { fetching: flow, ..none }, "; fetching 1", JobStatus::Running),
        (TransferProgress { delivering: flow, ..none }, "; delivering 1", JobStatus::Buried),
    ] {
        for _ in 0..100 {
            let report = traffic.report(attempt.clone());
            harness.queue.on_transfer_report(&attempt, TransferProgress::from_report(&report).unwrap(), harness.now);
            harness.advance(SECOND * 5);
        }
        assert!(harness.reason(number).contains(verb));
        assert_eq!(harness.queue.list_batches(&Default::default(), harness.now).batches[0].traffic, traffic);
        harness.advance(SECOND * 100);
        assert_eq!(
            (harness.status(number), harness.queue.report().transfer_progress(number, harness.now)),
            (afterwards, none)
        );
    }
}

#[test]
fn the_master_enforces_a_shortened_time_limit_and_a_retry_keeps_it() {
    let mut harness = QueueHarness::durable();
    let number = harness.add(Some("b"), &[]);
    harness.reschedule(number, 4, 1000);
    harness.start_and_persist(number, "W1");
    let set = |harness: &mut QueueHarness, seconds: u32| {
        let overrides = Overrides { priority: None, timeout: Some(SECOND * seconds) };
        harness.queue.override_jobs(&name("b"), overrides, harness.now).unwrap();
        harness.settle_all();
    };
    set(&mut harness, 60);
    assert_eq!(harness.queue.raised_limits(number).unwrap().1.timeout, SECOND * 60);
    harness.advance(SECOND * 59);
    assert_eq!(harness.status(number), JobStatus::Running);
    harness.advance(SECOND * 3);
    harness.settle_all();
    assert_eq!(harness.status(number), JobStatus::Buried);
    set(&mut harness, 90);
    harness.queue.kick(number, harness.now).unwrap();
    harness.settle_all();
    assert_eq!(harness.start_and_persist(number, "W1").timeout, SECOND * 90);
}

#[test]
fn new_options_reach_the_later_jobs_of_an_open_run_but_not_the_next_run() {
    let mut harness = QueueHarness::durable();
    let open = |harness: &mut QueueHarness, run: &str| {
        let mut marks = Gaps::default();
        marks.add_mark(&format!("mutirao.open:b:{run}"), b"{}");
        harness.queue.batches_mut().set_marks(&name("b"), marks);
    };
    open(&mut harness, "monday");
    let change = ControlChange { overrides: Overrides { priority: Some(9), timeout: None }, ..Default::default() };
    let controls = harness.queue.controls_after(&name("b"), &change);
    harness.queue.set_controls(&name("b"), Some(controls));
    for (run, priority) in [("monday", 9), ("tuesday", 4)] {
        open(&mut harness, run);
        let number = harness.add(Some("b"), &[]);
        assert_eq!(harness.queue.job(number).unwrap().priority(), priority);
    }
}
