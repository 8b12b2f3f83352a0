//! Tests of attempt numbering, and of jobs that crash their workers.

use super::*;

const UNKNOWN_WORKER: &str = "";

#[test]
fn an_assignment_waits_until_its_start_is_stored_and_its_time_limit_begins_then() {
    let mut harness = QueueHarness::durable();
    let number = harness.submit(Submit { timeout: Some(SECOND), ..job("query") });
    harness.written();
    harness.effects();
    let assignment = harness.start(number, "W1");
    assert_eq!(writes(&harness.effects()), [&JobWrite::State { number, state: begun(1, UNKNOWN_WORKER) }]);
    harness.write_failed(2, 2);
    harness.advance(SECOND * 60);
    assert!(harness.queue.start_gate(number).is_unstored);
    harness.written();
    let stored = QueueNotice::Stored { attempt: assignment.attempt, worker: worker("W1") };
    assert!(harness.effects().contains(&QueueEffect::Notice(stored)));
    harness.advance(SECOND);
    assert_eq!(harness.status(number), JobStatus::Running);
    harness.advance(SECOND);
    assert_eq!(harness.status(number), JobStatus::Delayed);
}

#[test]
fn few_of_many_quick_starts_wait_for_the_disk() {
    let mut harness = QueueHarness::durable();
    let numbers: Vec<_> = (0..300).map(|_| harness.submit(job("query"))).collect();
    harness.written();
    let mut waits = 0;
    for number in numbers {
        harness.start(number, "W1");
        if harness.queue.start_gate(number).is_unstored {
            waits += 1;
            harness.written();
        }
    }
    let next = harness.submit(job("query"));
    harness.written();
    harness.start(next, "W1");
    assert!(harness.queue.start_gate(next).is_open(), "its start was stored together with the job");
    assert!(waits <= 10, "{waits}");
}

#[test]
fn an_unused_reservation_expires() {
    let mut harness = QueueHarness::durable();
    let first = harness.submit(job("query"));
    harness.written();
    let assignment = harness.start_and_persist(first, "W1");
    harness.finish(&assignment.attempt, "W1", done());
    let number = harness.submit(job("query"));
    harness.written();
    assert_eq!(writes(&harness.effects()).pop(), Some(&JobWrite::State { number, state: begun(1, UNKNOWN_WORKER) }));
    harness.advance(SECOND);
    let open = StoredState::Open { attempt: 0, spared: 0 };
    assert_eq!(writes(&harness.effects()), [&JobWrite::State { number, state: open }]);
}

fn restored(attempts: u32, state: StoredState) -> (QueueHarness, JobNumber) {
    let mut harness = QueueHarness::durable();
    harness.queue.set_hold_duration(SECOND * 10);
    let number = JobNumber::first(6);
    let spec = JobSpec { attempts, ..spec(Duration::ZERO, 4) };
    harness.queue.restore(stored(number, spec, state, SECOND, SECOND), harness.now);
    (harness, number)
}

#[test]
fn an_attempt_number_that_may_predate_a_restart_is_skipped_and_does_not_count() {
    let (mut harness, number) = restored(2, begun(1, UNKNOWN_WORKER));
    assert_eq!(harness.next(), [], "a worker may come back with it");
    harness.advance(SECOND * 3);
    let assignment = harness.start_and_persist(number, "W1");
    harness.finish(&assignment.attempt, "W1", failed("x"));
    assert_eq!(harness.reason(number), "attempt 3 of 3 in 1.0 s: x");
}

#[test]
fn a_job_that_keeps_crashing_the_machine_is_buried_but_survives_one_power_cut() {
    for (nth, status) in [(1, JobStatus::Queued), (2, JobStatus::Buried)] {
        let (mut harness, number) = restored(nth, begun(nth, "W1"));
        harness.queue.on_worker_returned(&worker("W1"), WorkerProcessHistory::New, harness.now);
        harness.collect();
        assert_eq!(harness.status(number), status);
    }
}

#[test]
fn a_job_whose_workers_crash_is_buried_only_after_an_exclusive_attempt() {
    for (attempts, expected) in [(1, &[false, true][..]), (2, &[false, true]), (4, &[false, false, true, true])] {
        let mut harness = QueueHarness::memory();
        let number = harness.submit(Submit { attempts: Some(attempts), ..job("query") });
        let mut were_alone = Vec::new();
        while harness.status(number) != JobStatus::Buried {
            let assignment = harness.start(number, "W1");
            let is_alone = harness.queue.start_gate(number).must_run_alone;
            were_alone.push(is_alone);
            harness.queue.on_attempt_lost(
                &assignment.attempt,
                if is_alone { AttemptLoss::WorkerDiedAlone } else { AttemptLoss::WorkerDiedShared },
                "gone",
                harness.now,
            );
        }
        assert_eq!(were_alone, expected);
    }
}

#[test]
fn a_job_that_is_handed_back_for_ever_is_buried_in_the_end() {
    let mut harness = QueueHarness::memory();
    let number = harness.submit(Submit { attempts: Some(1), ..job("query") });
    for _ in 0..=100 {
        let assignment = harness.start(number, "W1");
        harness.queue.on_attempt_lost(&assignment.attempt, AttemptLoss::HandedBack, "it left", harness.now);
    }
    assert_eq!(harness.status(number), JobStatus::Buried);
}

#[test]
fn preemptions_leave_a_job_its_free_hand_backs() {
    let mut harness = QueueHarness::memory();
    let number = harness.submit(Submit { attempts: Some(1), ..job("query") });
    for _ in 0..120 {
        harness.start(number, "W1");
        harness.queue.preempt(number, String::new(), harness.now).unwrap();
    }
    let assignment = harness.start(number, "W1");
    harness.queue.on_attempt_lost(&assignment.attempt, AttemptLoss::HandedBack, "it left", harness.now);
    assert_eq!(harness.status(number), JobStatus::Queued);
}
