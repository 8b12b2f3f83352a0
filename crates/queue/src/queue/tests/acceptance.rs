//! Tests of job submission: acceptance, refusal, idempotency keys and ids.

use super::*;

#[test]
fn in_memory_a_job_is_accepted_and_settled_at_once_and_nothing_is_written() {
    let mut harness = QueueHarness::memory();
    let number = harness.submit(job("query"));
    assert!(harness.effects().is_empty() && harness.queue.jobs().is_accepted(number));
    let assignment = harness.start(number, "W1");
    assert_eq!(assignment.attempt.job_id.as_str(), "3fa9c1d2-7-0");
    assert_eq!(
        (assignment.attempt.attempt, assignment.params.as_str(), assignment.timeout),
        (1, r#"{"n":1}"#, SECOND * 600)
    );
    assert_eq!(harness.reason(number), "on worker W1 for 0.0 s");
    assert_eq!(harness.finish(&assignment.attempt, "W1", done()), FinishResult::Recorded(number));
    let effects = harness.effects();
    let event = "job 3fa9c1d2-7-0 (query.run) is OK by worker W1, attempt 1";
    assert_eq!(events(&effects), [(EventKind::JobEnded, event)]);
    assert_eq!(effects.last(), Some(&QueueEffect::Notice(QueueNotice::Settled(number))));
    let view = harness.view(number);
    assert_eq!((view.status, view.attempt, view.worker.as_ref().map(ServerId::as_str)), (JobStatus::Ok, 1, Some("W1")));
    assert_eq!((view.result, view.reason), (Json::new("42"), None));
    assert_eq!(harness.last_seq, WriteSeq(0));
}

#[test]
fn a_job_is_queued_only_once_its_put_is_written() {
    let mut harness = QueueHarness::durable();
    let number = harness.submit(keyed("a"));
    let effects = harness.effects();
    let [QueueEffect::Output(Output::Write { seq: WriteSeq(1), write })] = &effects[..] else { panic!("{effects:?}") };
    let JobWrite::Put { number: put, spec } = &**write else { panic!("{write:?}") };
    assert_eq!((*put, spec.key.as_deref(), spec.attempts, spec.timeout), (number, Some("a"), 3, SECOND * 600));
    assert_eq!(harness.next(), []);
    assert!(harness.queue.start(number, &worker("W1"), harness.now).is_none());
    assert!(!harness.queue.is_settled(number) && harness.queue.report().view(number, harness.now, false).is_none());
    assert_eq!(harness.queue.cancel(number, harness.now).unwrap_err().code, ErrorCode::WrongState);
    assert_eq!(harness.queue.submit(keyed("a"), harness.now), Ok(SubmitResult::Known(number)));
    harness.written();
    assert_eq!(harness.effects(), [QueueEffect::Notice(QueueNotice::Accepted(number))]);
    assert!(harness.queue.is_settled(number));
    assert_eq!(harness.next(), [number]);
}

#[test]
fn a_put_that_fails_refuses_the_job_and_leaves_nothing() {
    let mut harness = QueueHarness::durable();
    let empty = harness.queue.clone();
    let number = harness.submit(keyed("a"));
    harness.effects();
    harness.write_failed(1, 1);
    let effects = harness.effects();
    assert_eq!(events(&effects)[0].0, EventKind::StoreFailed);
    let Some(QueueEffect::Notice(QueueNotice::Refused { number: gone, error })) = effects.last() else {
        panic!("{effects:?}")
    };
    assert_eq!((*gone, &error.code, error.retry), (number, &ErrorCode::StoreFailed, true));
    assert!(error.detail.contains("no space left"), "{}", error.detail);
    assert_eq!(harness.queue.find(&JobRef::Key("a".to_owned())), None);
    assert_eq!((harness.queue.jobs().bytes(), harness.queue.counts()), (0, empty.counts()));
}

#[test]
fn a_failing_disk_refuses_jobs_except_for_one_probe_a_second() {
    let mut harness = QueueHarness::durable();
    harness.submit(job("query"));
    harness.write_failed(1, 1);
    harness.effects();
    let error = harness.submit_refused(job("query"));
    assert!(error.code == ErrorCode::StoreFailed && error.detail.contains("no space left"), "{error:?}");
    harness.advance(SECOND);
    let probe = harness.submit(job("query"));
    assert_eq!(harness.submit_refused(job("query")).code, ErrorCode::StoreFailed, "one probe at a time");
    harness.write_failed(2, 2);
    let effects = harness.effects();
    assert!(events(&effects).is_empty(), "one event an episode: {effects:?}");
    assert!(
        effects.iter().any(
            |effect| matches!(effect, QueueEffect::Notice(QueueNotice::Refused { number, .. }) if *number == probe)
        )
    );
    harness.advance(SECOND);
    let probe = harness.submit(job("query"));
    harness.effects();
    harness.written();
    let effects = harness.effects();
    assert_eq!(effects[0], QueueEffect::Notice(QueueNotice::Accepted(probe)));
    assert_eq!(events(&effects), [(EventKind::StoreWell, "the disk is writable again")]);
    harness.submit(job("query"));
}

#[test]
fn a_slow_disk_is_reported_once_and_its_recovery_states_the_duration() {
    let mut harness = QueueHarness::durable();
    let first = harness.submit(job("query"));
    harness.advance(SECOND * 3);
    harness.submit(job("query"));
    harness.advance(SECOND / 2);
    let slow = "the disk is slow: a write has been pending for";
    assert_eq!(events(&harness.effects()), [(EventKind::StoreSlow, format!("{slow} 1.0 s").as_str())]);
    assert_eq!(harness.queue.disk().problem(harness.now), Some(format!("{slow} 3.5 s")));
    assert!(
        !harness.queue.jobs().is_accepted(first) && harness.queue.report().view(first, harness.now, true).is_none()
    );
    harness.written();
    let effects = harness.effects();
    assert_eq!(events(&effects), [(EventKind::StoreWell, "the disk is back to normal; it was slow for 3.5 s")]);
    assert!(harness.queue.jobs().is_accepted(first) && harness.queue.disk().problem(harness.now).is_none());

    let assignment = harness.start_and_persist(first, "W1");
    harness.finish(&assignment.attempt, "W1", done());
    harness.advance(SECOND * 2);
    let query = JobsQuery { list: true, status: None, service: None, after: None };
    let listed = harness.queue.report().list(&query, harness.now).0;
    let reason = listed[0].reason.as_deref().unwrap();
    assert_eq!(listed[0].status, JobStatus::Running);
    assert_eq!(reason, format!("its result is being written to the disk; {slow} 2.0 s"));
}

#[test]
fn a_full_queue_names_the_limit_that_was_reached() {
    let config = QueueConfig { max_jobs: 2, durability: Durability::Memory, ..QueueConfig::default() };
    let mut harness = QueueHarness::new(config.clone());
    let first = harness.submit(job("query"));
    harness.submit(Submit { delay: SECOND, ..job("query") });
    let error = harness.submit_refused(job("query"));
    assert_eq!((error.code, error.retry), (ErrorCode::QueueFull, true));
    assert_eq!(error.detail, "the queue is full: 2 jobs are waiting or running, and --max-jobs is 2");
    let assignment = harness.start(first, "W1");
    assert_eq!(harness.submit_refused(job("query")).code, ErrorCode::QueueFull);
    harness.finish(&assignment.attempt, "W1", done());
    harness.submit(job("query"));

    let mut harness = QueueHarness::new(QueueConfig { max_jobs: 1000, max_bytes: 64 << 10, ..config });
    let long = Submit { params: Json::string(&"x".repeat(30_000)), ..job("query") };
    harness.submit(long.clone());
    harness.submit(long.clone());
    let error = harness.submit_refused(long);
    assert_eq!(error.code, ErrorCode::QueueFull);
    let bytes = 2 * (200 + 5 + 3 + 30_002);
    assert_eq!(
        error.detail,
        format!(
            "the queue is full: jobs and results take {bytes} bytes, this job needs 30210, and --max-bytes is 65536"
        )
    );
}

#[test]
fn too_many_distinct_services_are_refused() {
    let mut harness = QueueHarness::memory();
    for n in 0..crate::queue::ready_queues::MAX_READY_QUEUES {
        harness.queue.submit(job(&format!("s{n}")), harness.now).unwrap();
    }
    harness.effects();
    let error = harness.submit_refused(job("other"));
    assert!(error.code == ErrorCode::QueueFull && error.detail.contains("10000 methods"), "{error:?}");
    harness.submit(job("s1"));
}

#[test]
fn a_key_deduplicates_submissions_while_its_job_is_retained() {
    let config = QueueConfig { keep_for: SECOND * 10, durability: Durability::Memory, ..QueueConfig::default() };
    let mut harness = QueueHarness::new(config);
    let number = harness.submit(keyed("a"));
    assert_eq!(harness.queue.submit(keyed("a"), harness.now), Ok(SubmitResult::Known(number)));
    let assignment = harness.start(number, "W1");
    harness.finish(&assignment.attempt, "W1", done());
    assert_eq!(harness.queue.find(&JobRef::Key("a".to_owned())), Some(number));
    assert_eq!(harness.queue.submit(keyed("a"), harness.now), Ok(SubmitResult::Known(number)));
    harness.advance(SECOND * 10);
    assert_eq!(harness.queue.find(&JobRef::Key("a".to_owned())), None);
    assert_ne!(harness.submit(keyed("a")), number);
}

#[test]
fn only_the_canonical_form_of_an_id_is_accepted() {
    let mut harness = QueueHarness::memory();
    let number = harness.submit(job("query"));
    assert_eq!(harness.queue.find(&JobRef::Id(harness.queue.id(number))), Some(number));
    for other in ["3fa9c1d2-7-00", "3fa9c1d2-07-0", "3fa9c1d2-7-+0", "3fa9c1d2-7-1", "3fa9c1d2-7-", "3fa9c1d2-7", "7-0"]
    {
        assert_eq!(harness.queue.number(&JobId::new(other).unwrap()), None, "{other}");
    }
    let huge = JobId::new(format!("3fa9c1d2-{}-{}", u64::MAX, u64::MAX)).unwrap();
    assert_eq!(harness.queue.number(&huge), None);
    assert_eq!(JobNumber::new(1 << 24, 0), None);
    assert_eq!(JobNumber::new(0, 1 << 40), None);
    let last = JobNumber::new((1 << 24) - 1, (1 << 40) - 1).unwrap();
    assert_eq!((last.0, last.boot(), last.count()), (u64::MAX, (1 << 24) - 1, (1 << 40) - 1));
}
