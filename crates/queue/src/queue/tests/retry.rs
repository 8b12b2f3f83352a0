//! Tests of jobs that are retried with changes.

use mutirao_wire::{JobRef, Retry, RetryOptions};

use super::*;
use crate::queue::Merged;

impl Harness {
    /// Retries a job with 4 slots and 77 s.
    fn retry(&mut self, number: JobNumber, files: Option<&str>) -> Result<(), ErrorAnswer> {
        let options =
            literal!(RetryOptions { cancelled: true, slots: Some(4), memory: None, timeout: Some(SECOND * 77) });
        let retry = Retry { job: JobRef::Id(self.queue.id(number)), options, files: files.map(name), tree: false };
        self.queue.retry(number, &retry, self.now).map(|()| self.collect())
    }

    fn call_off(&mut self, number: JobNumber) {
        self.queue.cancel(number, self.now).unwrap();
        self.settle_all();
    }
}

#[test]
fn an_attempt_from_before_the_change_cannot_end_the_job() {
    let mut harness = Harness::durable();
    let number = harness.add(None, &[]);
    let old = harness.begin(number, "W1").attempt;
    assert_eq!(harness.retry(number, None).unwrap_err().code, ErrorCode::WrongState);
    harness.call_off(number);
    harness.retry(number, None).unwrap();
    assert_eq!(harness.finish(&old, "W1", done()), Finish::Late);
    let order = harness.begin(number, "W1");
    assert_eq!(order.timeout, SECOND * 77);
    assert_eq!(harness.finish(&order.attempt, "W1", done()), Finish::Recorded(number));
}

#[test]
fn a_change_is_written_until_the_disk_takes_it_and_the_old_files_stay_so_long() {
    let mut harness = Harness::durable();
    let number = harness.add(None, &[]);
    for set in ["old", "new"] {
        harness.call_off(number);
        harness.retry(number, Some(set)).unwrap();
    }
    harness.write_failed(harness.last.0 - 1, harness.last.0);
    harness.effects();
    assert_eq!(harness.queue.file_sets().count(), 2);
    harness.pass(SECOND);
    let effects = harness.effects();
    let [JobWrite::Put { spec, .. }, JobWrite::State { state, .. }] = writes(&effects)[..] else {
        panic!("{effects:?}")
    };
    harness.written();
    let mut restarted = Harness::durable();
    restarted.queue.restore(stored(number, spec.clone(), state.clone(), SECOND, SECOND), restarted.now);
    assert_eq!(restarted.queue.revision(number), harness.queue.revision(number));
    assert_eq!(Vec::from_iter(harness.queue.file_sets()), [&name("new")]);
}

#[test]
fn a_cancelled_pipeline_is_retried_from_its_start() {
    for mut harness in [Harness::memory(), Harness::durable()] {
        let first = harness.add(Some("sweep"), &[]);
        let second = harness.add(Some("report"), &["sweep"]);
        harness.call_off(first);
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
fn a_changed_job_is_ahead_of_any_copy_from_before() {
    for is_running in [false, true] {
        let [mut own, mut other] = [Harness::durable(), Harness::durable()];
        let number = own.add(None, &[]);
        other.add(None, &[]);
        other.begin(number, "W1");
        if !is_running {
            other.call_off(number);
        }
        own.call_off(number);
        own.retry(number, Some("new")).unwrap();
        let [newer, older] = [&own, &other].map(|it| it.queue.copy_of(number, false, it.now).unwrap());
        assert_eq!(own.queue.merge(number, older, true, own.now), Merged::Ahead);
        assert_eq!(other.queue.merge(number, newer.clone(), false, other.now), Merged::Taken);
        other.settle_all();
        assert_eq!(other.queue.copy_of(number, false, other.now), Some(newer));
    }
}
