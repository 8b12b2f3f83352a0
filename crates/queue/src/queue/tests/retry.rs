//! Tests of jobs that are retried with changes.

use mutirao_wire::{JobRef, RetryOptions, RetryRequest};

use super::*;
use crate::queue::MergeResult;

impl QueueHarness {
    /// Retries a job with 4 slots and a timeout of 77 s. New files keep it in the lab.
    fn retry(&mut self, number: JobNumber, files: Option<&str>) -> Result<(), ErrorAnswer> {
        let options = RetryOptions { cancelled: true, slots: Some(4), memory: None, timeout: Some(SECOND * 77) };
        let retry = RetryRequest {
            job: JobRef::Id(self.queue.id(number)),
            options,
            files: files.map(name),
            lab_only: files.is_some(),
        };
        self.queue.retry(number, &retry, self.now).map(|()| self.collect())
    }

    fn cancel_and_settle(&mut self, number: JobNumber) {
        self.queue.cancel(number, self.now).unwrap();
        self.settle_all();
    }
}

#[test]
fn an_attempt_from_before_the_change_cannot_end_the_job() {
    let mut harness = QueueHarness::durable();
    let number = harness.add(None, &[]);
    let old = harness.start_and_persist(number, "W1").attempt;
    assert_eq!(harness.retry(number, None).unwrap_err().code, ErrorCode::WrongState);
    harness.cancel_and_settle(number);
    harness.retry(number, None).unwrap();
    assert_eq!(harness.finish(&old, "W1", done()), FinishResult::Late);
    let assignment = harness.start_and_persist(number, "W1");
    assert_eq!(assignment.timeout, SECOND * 77);
    assert_eq!(harness.finish(&assignment.attempt, "W1", done()), FinishResult::Recorded(number));
}

#[test]
fn a_revision_is_rewritten_until_durable_and_the_old_files_are_kept_until_then() {
    let mut harness = QueueHarness::durable();
    let number = harness.add(None, &[]);
    for set in ["old", "new"] {
        harness.cancel_and_settle(number);
        harness.retry(number, Some(set)).unwrap();
    }
    harness.write_failed(harness.last_seq.0 - 1, harness.last_seq.0);
    harness.effects();
    assert_eq!(harness.queue.jobs().file_sets().count(), 2);
    harness.advance(SECOND);
    let effects = harness.effects();
    let [JobWrite::Put { spec, .. }, JobWrite::State { state, .. }] = writes(&effects)[..] else {
        panic!("{effects:?}")
    };
    harness.written();
    let mut restarted = QueueHarness::durable();
    restarted.queue.restore(stored(number, spec.clone(), state.clone(), SECOND, SECOND), restarted.now);
    let revision = |queue: &Queue| queue.table.get(number).unwrap().revision();
    assert_eq!(revision(&restarted.queue), revision(&harness.queue));
    assert_eq!(Vec::from_iter(harness.queue.jobs().file_sets()), [&name("new")]);
}

#[test]
fn a_cancelled_pipeline_is_retried_from_its_start() {
    for mut harness in [QueueHarness::memory(), QueueHarness::durable()] {
        let first = harness.add(Some("sweep"), &[]);
        let second = harness.add(Some("report"), &["sweep"]);
        harness.cancel_and_settle(first);
        assert!(harness.retry(second, None).unwrap_err().detail.contains("cancelled"));
        harness.retry(first, None).unwrap();
        harness.retry(second, None).unwrap();
        harness.settle_all();
        assert_eq!(harness.status(second), JobStatus::Delayed);
        harness.run_to(first, done());
        assert_eq!(harness.status(second), JobStatus::Queued);
    }
}

#[test]
fn a_revised_job_outranks_any_earlier_replica() {
    for is_running in [false, true] {
        let [mut own, mut other] = [QueueHarness::durable(), QueueHarness::durable()];
        let number = own.add(None, &[]);
        other.add(None, &[]);
        other.start_and_persist(number, "W1");
        if !is_running {
            other.cancel_and_settle(number);
        }
        own.cancel_and_settle(number);
        own.retry(number, Some("new")).unwrap();
        let [newer, older] = [&own, &other].map(|it| it.queue.replica_of(number, false, it.now).unwrap());
        assert!(newer.lab_only && !older.lab_only);
        assert_eq!(own.queue.merge(number, older, true, own.now), MergeResult::Ahead);
        assert_eq!(other.queue.merge(number, newer.clone(), false, other.now), MergeResult::Applied);
        other.settle_all();
        assert_eq!(other.queue.replica_of(number, false, other.now), Some(newer));
    }
}
