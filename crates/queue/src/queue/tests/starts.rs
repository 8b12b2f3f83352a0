//! Tests of the numbers of attempts, and of jobs that take their workers down.

use super::*;

const ANONYMOUS: &str = "";

#[test]
fn an_order_waits_until_its_start_is_stored_and_its_time_limit_begins_then() {
    let mut harness = Harness::durable();
    let number = harness.submit(Submit { timeout: Some(SECOND), ..job("query") });
    harness.written();
    harness.effects();
    let order = harness.start(number, "W1");
    assert_eq!(writes(&harness.effects()), [&JobWrite::State { number, state: begun(1, ANONYMOUS) }]);
    harness.write_failed(2, 2);
    harness.pass(SECOND * 60);
    assert!(harness.queue.gate(number).is_unstored);
    harness.written();
    let stored = Notice::Stored { attempt: order.attempt, worker: worker("W1") };
    assert!(harness.effects().contains(&Effect::Notice(stored)));
    harness.pass(SECOND);
    assert_eq!(harness.status(number), JobStatus::Running);
    harness.pass(SECOND);
    assert_eq!(harness.status(number), JobStatus::Delayed);
}

#[test]
fn few_of_many_quick_starts_wait_for_the_disk() {
    let mut harness = Harness::durable();
    let numbers: Vec<_> = (0..300).map(|_| harness.submit(job("query"))).collect();
    harness.written();
    let mut waits = 0;
    for number in numbers {
        harness.start(number, "W1");
        if harness.queue.gate(number).is_unstored {
            waits += 1;
            harness.written();
        }
    }
    let next = harness.submit(job("query"));
    harness.written();
    harness.start(next, "W1");
    assert!(harness.queue.gate(next).is_open(), "its start was stored together with the job");
    assert!(waits <= 10, "{waits}");
}

#[test]
fn a_reservation_that_is_not_used_is_taken_back() {
    let mut harness = Harness::durable();
    let first = harness.submit(job("query"));
    harness.written();
    let order = harness.begin(first, "W1");
    harness.finish(&order.attempt, "W1", done());
    let number = harness.submit(job("query"));
    harness.written();
    assert_eq!(writes(&harness.effects()).pop(), Some(&JobWrite::State { number, state: begun(1, ANONYMOUS) }));
    harness.pass(SECOND);
    let open = StoredState::Open { attempt: 0, spared: 0 };
    assert_eq!(writes(&harness.effects()), [&JobWrite::State { number, state: open }]);
}

fn restored(attempts: u32, state: StoredState) -> (Harness, JobNumber) {
    let mut harness = Harness::durable();
    harness.queue.hold_for(SECOND * 10);
    let number = JobNumber::first(6);
    let spec = JobSpec { attempts, ..spec(Duration::ZERO, 4) };
    harness.queue.restore(stored(number, spec, state, SECOND, SECOND), harness.now);
    (harness, number)
}

#[test]
fn a_number_that_may_have_been_used_before_a_restart_is_passed_over_and_does_not_count() {
    let (mut harness, number) = restored(2, begun(1, ANONYMOUS));
    assert_eq!(harness.next(), [], "a worker may come back with it");
    harness.pass(SECOND * 3);
    let order = harness.begin(number, "W1");
    harness.finish(&order.attempt, "W1", failed("x"));
    assert_eq!(harness.reason(number), "attempt 3 of 3 in 1.0 s: x");
}

#[test]
fn a_job_that_takes_the_machine_of_master_and_worker_down_is_buried_but_not_by_one_power_cut() {
    for (nth, status) in [(1, JobStatus::Queued), (2, JobStatus::Buried)] {
        let (mut harness, number) = restored(nth, begun(nth, "W1"));
        harness.queue.returned(&worker("W1"), Process::New, harness.now);
        harness.collect();
        assert_eq!(harness.status(number), status);
    }
}

#[test]
fn only_an_attempt_that_has_run_alone_buries_a_job_whose_workers_go_down() {
    for (attempts, expected) in [(1, &[false, true][..]), (2, &[false, true]), (4, &[false, false, true, true])] {
        let mut harness = Harness::memory();
        let number = harness.submit(Submit { attempts: Some(attempts), ..job("query") });
        let mut were_alone = Vec::new();
        while harness.status(number) != JobStatus::Buried {
            let order = harness.start(number, "W1");
            let is_alone = harness.queue.gate(number).is_alone;
            were_alone.push(is_alone);
            harness.queue.lost(&order.attempt, if is_alone { Loss::Alone } else { Loss::Shared }, "gone", harness.now);
        }
        assert_eq!(were_alone, expected);
    }
}

#[test]
fn a_job_that_is_handed_back_for_ever_is_buried_in_the_end() {
    let mut harness = Harness::memory();
    let number = harness.submit(Submit { attempts: Some(1), ..job("query") });
    for _ in 0..=100 {
        let order = harness.start(number, "W1");
        harness.queue.lost(&order.attempt, Loss::HandedBack, "it left", harness.now);
    }
    assert_eq!(harness.status(number), JobStatus::Buried);
}
