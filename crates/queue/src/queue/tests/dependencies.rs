//! Tests of jobs that wait for other jobs.

use mutirao_wire::batch::{Gaps, OpenMark};
use mutirao_wire::{After, Original, StoredOptions};

use super::*;

fn options(batch: Option<&str>, after: &[&str]) -> JobOptions {
    let after = After::of(after.iter().map(|text| name(text)));
    JobOptions { batch: batch.map(name), after, ..JobOptions::default() }
}

fn open() -> Gaps {
    Gaps { open: vec![OpenMark::default()], ..Gaps::default() }
}

impl QueueHarness {
    pub(super) fn try_to_add(&mut self, batch: Option<&str>, after: &[&str]) -> Result<SubmitResult, ErrorAnswer> {
        self.queue.submit_with(job("work"), Some(&options(batch, after)), self.now)
    }

    pub(super) fn add(&mut self, batch: Option<&str>, after: &[&str]) -> JobNumber {
        let Ok(SubmitResult::New(number)) = self.try_to_add(batch, after) else { panic!("the job is refused") };
        self.settle_all();
        number
    }

    /// Completes all writes and unblocks dependent jobs, as the node does after each input.
    pub(super) fn settle_all(&mut self) {
        loop {
            self.collect();
            self.written();
            if !self.queue.open_gates(self.now) {
                return;
            }
        }
    }

    pub(super) fn run_to(&mut self, number: JobNumber, outcome: Outcome) {
        let assignment = self.start_and_persist(number, "W1");
        self.finish(&assignment.attempt, "W1", outcome);
        self.settle_all();
    }
}

#[test]
fn a_job_is_blocked_until_the_results_of_all_its_dependencies_are_stored() {
    let mut harness = QueueHarness::durable();
    let single = harness.add(None, &[]);
    let sweep = [(); 2].map(|()| harness.add(Some("sweep"), &[]));
    let id = harness.queue.id(single);
    let merge = harness.add(None, &["sweep", id.as_str()]);
    assert_eq!(harness.reason(merge), format!("waits for other jobs: job {id} has not ended"));
    harness.run_to(single, done());
    harness.run_to(sweep[1], done());
    assert_eq!(harness.reason(merge), "waits for other jobs: 1 of the 2 jobs of batch `sweep` have successfully ended");
    let assignment = harness.start_and_persist(sweep[0], "W1");
    harness.finish(&assignment.attempt, "W1", done());
    harness.queue.batches_mut().set_marks(&name("sweep"), open());
    harness.queue.batches_mut().set_marks(&name("sweep"), Gaps::default());
    harness.queue.open_gates(harness.now);
    assert_eq!(harness.status(merge), JobStatus::Delayed, "a crash could still undo the last end");
    harness.settle_all();
    assert_eq!(harness.status(merge), JobStatus::Queued);
    let given = harness.queue.report().dependencies(merge, harness.now).into_iter().map(|it| it.job.job_id);
    assert_eq!(Vec::from_iter(given), [single, sweep[0], sweep[1]].map(|number| harness.queue.id(number)));
}

#[test]
fn a_failure_is_reported_throughout_a_pipeline_and_a_retry_unblocks_it() {
    for mut harness in [QueueHarness::memory(), QueueHarness::durable()] {
        let split = harness.add(Some("split"), &[]);
        let process = harness.add(Some("process"), &["split"]);
        harness.run_to(split, failed_permanently("exit code 1"));
        let merge = harness.add(Some("merge"), &["process"]);
        let id = harness.queue.id(split);
        let reason = format!(
            "waits for a retry: job {id} of batch `split` has failed; to continue: mutirao batch retry split --failed"
        );
        assert_eq!([harness.reason(process), harness.reason(merge)], [reason.clone(), reason.clone()]);
        let query = NamesQuery { name: Some(name("merge")), after: None };
        assert_eq!(harness.queue.list_batches(&query, harness.now).batches[0].held, Some(reason));
        harness.queue.kick(split, harness.now).unwrap();
        assert!(harness.reason(merge).starts_with("waits for other jobs"));
        harness.run_to(split, done());
        harness.run_to(process, done());
        harness.run_to(merge, done());
        // No dependency state may remain. The check ignores the digests, which are only a cache that is dropped along
        // with the dependencies.
        assert!(harness.queue.batches.has_no_gates(), "nothing is left of the gates");
    }
}

#[test]
fn cancelling_a_dependency_cancels_the_rest_of_the_pipeline() {
    for mut harness in [QueueHarness::memory(), QueueHarness::durable()] {
        let first = harness.add(Some("first"), &[]);
        let second = harness.add(None, &["first"]);
        let id = harness.queue.id(second);
        let third = harness.add(None, &[id.as_str()]);
        harness.queue.cancel(first, harness.now).unwrap();
        harness.settle_all();
        assert_eq!(harness.status(third), JobStatus::Cancelled);
        assert_eq!(harness.reason(third), format!("it depends on job {id}, which was cancelled"));
        assert_eq!(harness.try_to_add(None, &["first"]).unwrap_err().code, ErrorCode::WrongState);
    }
}

#[test]
fn unknown_names_and_cycles_are_refused() {
    let mut harness = QueueHarness::memory();
    for unknown in ["nothing", "3fa9c1d2-7-0", "77777777-1-0"] {
        let error = harness.try_to_add(None, &[unknown]).unwrap_err();
        assert!(error.code == ErrorCode::NotFound && !error.retry && error.detail.contains(unknown), "{error:?}");
    }
    let first = harness.add(Some("a"), &[]);
    let between = harness.add(None, &["a"]);
    let between = harness.queue.id(between);
    harness.add(Some("b"), &[between.as_str()]);
    for after in ["a", "b", between.as_str()] {
        assert!(harness.try_to_add(Some("a"), &[after]).unwrap_err().detail.contains("its own batch `a`"), "{after}");
    }
    let first = harness.queue.id(first);
    assert!(harness.try_to_add(Some("a"), &[first.as_str()]).is_ok(), "a single job of the same batch is no circle");
}

#[test]
fn a_batch_that_is_still_being_submitted_is_not_complete() {
    let mut harness = QueueHarness::memory();
    harness.queue.batches_mut().set_marks(&name("stream"), open());
    let merge = harness.add(None, &["stream"]);
    let first = harness.add(Some("stream"), &[]);
    harness.run_to(first, done());
    assert!(harness.reason(merge).contains("is still being submitted"));
    let second = harness.add(Some("stream"), &[]);
    harness.queue.batches_mut().set_marks(&name("stream"), Gaps::default());
    harness.settle_all();
    assert_eq!(harness.status(merge), JobStatus::Delayed);
    harness.run_to(second, done());
    assert_eq!(harness.status(merge), JobStatus::Queued);
}

#[test]
fn dependencies_are_kept_for_as_long_as_the_job_may_run() {
    let mut harness = QueueHarness::new(QueueConfig { keep_for: SECOND, ..QueueConfig::default() });
    let early = harness.add(None, &[]);
    let late = harness.add(Some("late"), &[]);
    let id = harness.queue.id(early);
    let merge = harness.add(None, &[id.as_str(), "late"]);
    harness.run_to(early, done());
    harness.run_to(late, failed_permanently("exit code 1"));
    harness.advance(SECOND * 100);
    harness.queue.kick(late, harness.now).unwrap();
    harness.run_to(late, done());
    harness.advance(SECOND * 100);
    harness.run_to(merge, failed_permanently("exit code 1"));
    harness.queue.kick(merge, harness.now).unwrap();
    assert_eq!(harness.queue.report().dependencies(merge, harness.now).len(), 2);
    harness.run_to(merge, done());
    harness.advance(SECOND / 2);
    assert!(!harness.queue.contains(early) && !harness.queue.contains(late));
}

#[test]
fn a_restart_holds_a_job_also_for_jobs_that_joined_the_batch_after_it() {
    let mut harness = QueueHarness::durable();
    let ended = JobEnd { status: JobStatus::Ok, attempt: 1, worker: None, result: None, reason: None };
    let open = StoredState::Open { attempt: 0, spared: 0 };
    let jobs = [
        (options(Some("b"), &[]), StoredState::Ended(Box::new(ended))),
        (options(None, &["b"]), open.clone()),
        (options(Some("b"), &[]), open),
    ];
    let numbers = [0, 1, 2].map(|count| JobNumber::new(6, count).unwrap());
    for (number, (options, state)) in numbers.into_iter().zip(jobs) {
        let key = Some(StoredOptions { options, ..StoredOptions::default() }.join(None));
        let spec = JobSpec { key, ..spec(Duration::ZERO, 4) };
        harness.queue.restore(stored(number, spec, state, SECOND, SECOND), harness.now);
    }
    harness.settle_all();
    assert_eq!(harness.status(numbers[1]), JobStatus::Delayed);
    harness.run_to(numbers[2], done());
    assert_eq!(harness.status(numbers[1]), JobStatus::Queued);
}

#[test]
fn a_replica_that_is_taken_over_does_not_run_with_only_some_of_its_dependencies() {
    let mut first = QueueHarness::memory();
    let numbers = [first.add(Some("b"), &[]), first.add(Some("b"), &[]), first.add(None, &["b"])];
    let mut backup = QueueHarness::durable();
    let mut copy = |number| {
        let copy = first.queue.replica_of(number, true, first.now).unwrap();
        let address = "127.0.0.1:9101".parse().unwrap();
        let job_id = JobId::new(format!("other-{}", copy.job_id)).unwrap();
        let original = Original { master: worker("other"), address, job_id: job_id.clone(), age: SECOND };
        backup.queue.add_replica(original, copy.spec.unwrap(), backup.now).unwrap();
        let number = backup.queue.number(&job_id).unwrap();
        backup.settle_all();
        backup.queue.set_awaits_replication(number, false, backup.now);
        backup.queue.park(number, None);
        backup.queue.unpark(number, backup.now);
        if backup.status(number) == JobStatus::Queued {
            backup.run_to(number, done());
            backup.queue.set_awaits_replication(number, false, backup.now);
            backup.settle_all();
        }
        backup.queue.counts()
    };
    assert_eq!(copy(numbers[2]).delayed, 1);
    assert_eq!(copy(numbers[0]).delayed, 1);
    assert_eq!(copy(numbers[1]).queued, 1);
}

#[test]
fn many_jobs_after_a_large_batch_share_one_gate() {
    let mut harness = QueueHarness::memory();
    let mut add = |batch, after| (0..10_000).for_each(|_| assert!(harness.try_to_add(Some(batch), after).is_ok()));
    add("first", &[]);
    add("second", &["first"]);
    let queue = &mut harness.queue;
    for _ in 0..10_000 {
        assert_eq!(queue.counts().delayed, 10_000);
        let (_, number) = queue.ready().heads().next().unwrap();
        let assignment = queue.start(number, &worker("W1"), harness.now).unwrap();
        queue.deliver(&assignment.attempt, &worker("W1"), done(), harness.now);
        queue.open_gates(harness.now);
    }
    assert_eq!(queue.counts().queued, 10_000);
}
