//! Tests of batch records, and of how changes to a batch affect its dependents.

use mutirao_wire::After;
use mutirao_wire::batch::{BatchChange, BatchQuery, NewPosition};

use super::*;

impl QueueHarness {
    fn change(&mut self, change: BatchChange) {
        self.queue.change_batch(&change, self.now).unwrap();
        self.settle_all();
    }

    fn remove(&mut self, number: JobNumber) {
        let remove = vec![self.queue.id(number)];
        self.change(BatchChange::Edit {
            name: name("b"),
            remove,
            moves: Vec::new(),
            forgets_expired: false,
            undo: Default::default(),
            reschedule: None,
        });
    }

    /// Adds a job with these dependencies to the batch `next`.
    fn dependent(&mut self, after: Option<Box<After>>) -> JobNumber {
        let options =
            JobOptions { batch: Some(name("next")), identity: Some(name("i")), after, ..JobOptions::default() };
        let Ok(SubmitResult::New(number)) = self.queue.submit_with(job("work"), Some(&options), self.now) else {
            panic!("the job is refused")
        };
        self.settle_all();
        number
    }

    fn finished(&mut self) -> JobNumber {
        let number = self.add(Some("b"), &[]);
        self.run_to(number, done());
        number
    }

    fn is_outdated(&mut self) -> bool {
        self.queue.batch(&BatchQuery::first_page(&name("next"))).jobs[0].is_outdated
    }
}

#[test]
fn short_jobs_give_no_estimate_for_one_that_runs_far_longer() {
    let mut harness = QueueHarness::durable();
    harness.finished();
    let long = harness.add(Some("b"), &[]);
    harness.start_and_persist(long, "W1");
    harness.settle_all();
    let mut remaining = |now| harness.queue.list_batches(&Default::default(), now).batches[0].remaining;
    assert!(remaining(harness.now).is_some());
    assert_eq!(remaining(harness.now + Duration::from_secs(60)), None);
}

#[test]
fn expired_jobs_are_missing_also_after_a_restart_until_the_batch_is_closed() {
    let mut harness = QueueHarness::new(QueueConfig { keep_for: SECOND, ..QueueConfig::default() });
    let [first, _] = [(); 2].map(|()| harness.finished());
    harness.add(Some("b"), &[]);
    harness.advance(SECOND * 11);
    assert!(harness.try_to_add(None, &["b"]).unwrap_err().detail.contains("2 jobs of batch `b` have expired"));

    let mut restarted = QueueHarness::durable();
    let spec = JobSpec { key: Some("\n{\"BATCH\":\"b\"}".into()), ..spec(Duration::ZERO, 4) };
    let state = harness.queue.batches.counter_state(first).unwrap();
    restarted.queue.restore(stored(first, spec, state, SECOND, SECOND), restarted.now);
    restarted.finished();
    let view = restarted.queue.list_batches(&NamesQuery::default(), restarted.now).batches.remove(0);
    assert_eq!((view.gaps.expired_ok, view.counts.cancelled, view.is_complete), (2, 0, Some(false)));
    restarted.change(BatchChange::Close { name: name("b") });
    assert!(restarted.try_to_add(None, &["b"]).is_ok());
}

#[test]
fn nothing_is_left_of_a_batch_whose_jobs_have_all_expired() {
    let mut harness = QueueHarness::new(QueueConfig { keep_for: SECOND, ..QueueConfig::default() });
    harness.finished();
    harness.advance(SECOND * 11);
    while harness.queue.next_changed_batch(harness.now).is_some() {}
    assert_eq!(harness.queue.batches, Default::default());
}

#[test]
fn a_dependent_starts_when_a_failed_job_is_removed_and_blocks_again_when_a_job_is_added() {
    let mut harness = QueueHarness::durable();
    harness.finished();
    let failed = harness.add(Some("b"), &[]);
    harness.run_to(failed, failed_permanently("exit code 1"));
    let merge = harness.add(None, &["b"]);
    harness.remove(failed);
    assert_eq!(harness.status(merge), JobStatus::Queued);
    harness.add(Some("b"), &[]);
    assert_eq!(harness.status(merge), JobStatus::Delayed);
    let removal = harness.queue.change_batch(&BatchChange::Remove { name: name("b") }, harness.now);
    assert_eq!(removal.unwrap_err().code, ErrorCode::WrongState);
}

#[test]
fn a_dependent_is_outdated_by_changed_outputs_or_positions_but_not_by_ids() {
    let mut harness = QueueHarness::durable();
    let first = harness.finished();
    let merge = harness.dependent(After::of([name("b")]));
    harness.run_to(merge, done());
    assert!(!harness.is_outdated());
    let second = harness.finished();
    assert!(harness.is_outdated());
    harness.remove(first);
    assert!(!harness.is_outdated());
    let moves = vec![NewPosition { job_id: harness.queue.id(second), position: 2 }];
    harness.change(BatchChange::Edit {
        name: name("b"),
        remove: Vec::new(),
        moves,
        forgets_expired: false,
        undo: Default::default(),
        reschedule: None,
    });
    assert!(harness.is_outdated());
}

#[test]
fn outdated_results_are_refused_to_a_new_job_and_to_one_that_has_waited() {
    let mut harness = QueueHarness::durable();
    harness.finished();
    let merge = harness.dependent(After::of([name("b")]));
    harness.run_to(merge, done());
    let waiting = harness.add(None, &["next"]);
    let [merge, waiting] = [merge, waiting].map(|number| harness.queue.id(number));
    assert_eq!(harness.queue.why_inputs_are_outdated(&waiting, harness.now), None);
    harness.finished();
    assert!(harness.queue.why_inputs_are_outdated(&waiting, harness.now).unwrap().contains("`next` is outdated"));
    for name in ["next", merge.as_str()] {
        assert!(harness.try_to_add(None, &[name]).unwrap_err().detail.contains("is outdated"), "{name}");
    }
}

#[test]
fn a_job_whose_dependencies_change_while_it_runs_is_outdated_even_if_they_change_back() {
    let mut harness = QueueHarness::memory();
    harness.finished();
    let merge = harness.dependent(After::of([name("b")]));
    let assignment = harness.start_and_persist(merge, "W1");
    let extra = harness.add(Some("b"), &[]);
    assert!(harness.queue.batches().has_incomplete_dependencies(merge));
    harness.remove(extra);
    harness.finish(&assignment.attempt, "W1", done());
    assert!(harness.is_outdated());
}

#[test]
fn after_any_waits_for_all_jobs_to_finish_and_survives_a_cancelled_dependency() {
    let mut harness = QueueHarness::durable();
    let [failed, cancelled] = [(); 2].map(|()| harness.add(Some("b"), &[]));
    let strict = harness.add(None, &["b"]);
    let any = harness.dependent(After::with_any([], [name("b")]));
    harness.run_to(failed, failed_permanently("exit code 1"));
    assert_eq!(harness.reason(any), "waits for other jobs: 1 of the 2 jobs of batch `b` have ended");
    harness.queue.cancel(cancelled, harness.now).unwrap();
    harness.settle_all();
    assert_eq!([strict, any].map(|number| harness.status(number)), [JobStatus::Cancelled, JobStatus::Queued]);
    harness.queue.kick(failed, harness.now).unwrap();
    harness.settle_all();
    assert_eq!(harness.status(any), JobStatus::Delayed);
}

#[test]
fn files_are_unsaved_until_a_client_reports_those_of_the_last_attempt() {
    let mut harness = QueueHarness::durable();
    let with_files =
        |count| Outcome::Ok(Json::trusted(format!(r#"{{"mutirao.files":{{"COUNT":{count},"LISTING":""}}}}"#)));
    let [written, empty, retried] = [with_files(1), with_files(0), failed_permanently("exit code 1")].map(|outcome| {
        let options = JobOptions { batch: Some(name("b")), files: Some(name("set")), ..JobOptions::default() };
        let Ok(SubmitResult::New(number)) = harness.queue.submit_with(job("work"), Some(&options), harness.now) else {
            panic!("the job is refused")
        };
        harness.settle_all();
        harness.run_to(number, outcome);
        number
    });
    let unsaved = |harness: &mut QueueHarness| {
        let page = harness.queue.batch(&BatchQuery { only_unsaved: true, ..BatchQuery::first_page(&name("b")) });
        Vec::from_iter(page.jobs.iter().map(|job| (harness.queue.number(&job.job_id).unwrap(), job.has_unsaved)))
    };
    [written, empty].into_iter().for_each(|number| harness.queue.on_result_sent(number, true, harness.now));
    assert_eq!(unsaved(&mut harness), [(written, true), (retried, false)]);
    [written, retried].into_iter().for_each(|number| harness.queue.mark_saved(number, harness.now));
    assert_eq!(unsaved(&mut harness), []);
    harness.queue.kick(retried, harness.now).unwrap();
    harness.settle_all();
    harness.run_to(retried, with_files(1));
    assert_eq!(unsaved(&mut harness), [(retried, true)]);
}
