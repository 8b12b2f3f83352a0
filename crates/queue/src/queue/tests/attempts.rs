//! Tests of attempts that fail, time out or lose their worker.

use super::*;

#[test]
fn a_failing_job_is_retried_with_backoff_and_then_buried() {
    let mut harness = QueueHarness::durable();
    let number = harness.submit(job("query"));
    harness.written();
    harness.effects();
    for (nth, pause) in [(1, 1), (2, 2)] {
        let assignment = harness.start_and_persist(number, "W1");
        assert_eq!(harness.finish(&assignment.attempt, "W1", failed("boom")), FinishResult::Recorded(number));
        let effects = harness.effects();
        assert_eq!(
            writes(&effects),
            [&JobWrite::State { number, state: StoredState::Open { attempt: nth, spared: 0 } }]
        );
        harness.written();
        assert_eq!(harness.effects(), [QueueEffect::Notice(QueueNotice::Settled(number))], "the farm may acknowledge");
        assert_eq!(harness.status(number), JobStatus::Delayed);
        assert_eq!(harness.reason(number), format!("attempt {} of 3 in {pause}.0 s: boom", nth + 1));
        harness.advance(SECOND * pause - Duration::from_micros(1));
        assert_eq!(harness.next(), []);
        harness.advance(Duration::from_micros(1));
        assert_eq!(harness.next(), [number]);
    }
    let assignment = harness.start(number, "W1");
    harness.finish(&assignment.attempt, "W1", failed("boom\n again"));
    harness.effects();
    harness.written();
    let effects = harness.effects();
    let event = "job 3fa9c1d2-7-0 (query.run) failed on worker W1, attempt 3: 3 attempts failed; the last: boom again";
    assert_eq!(events(&effects), [(EventKind::JobBuried, event)]);
    assert_eq!(harness.reason(number), "3 attempts failed; the last: boom\n again");
    assert_eq!(harness.next(), []);
}

#[test]
fn a_permanent_failure_is_nok_immediately() {
    let mut harness = QueueHarness::memory();
    let number = harness.submit(job("query"));
    let assignment = harness.start(number, "W1");
    harness.finish(&assignment.attempt, "W1", failed_permanently("no such user"));
    let view = harness.view(number);
    assert_eq!((view.status, view.reason.as_deref()), (JobStatus::Nok, Some("no such user")));
    assert_eq!((view.result, view.worker.as_ref().map(ServerId::as_str)), (Json::new("\"why\""), Some("W1")));
}

#[test]
fn the_cause_code_survives_a_restart_whatever_the_reason_text() {
    for cause in [Cause::SetupFailed, Cause::Other] {
        for detail in ["the setup has failed: x", "other words"] {
            let mut harness = QueueHarness::durable();
            let number = harness.submit(job("shell"));
            harness.written();
            let attempt = harness.start_and_persist(number, "W1").attempt;
            harness.queue.finish(
                number,
                &attempt,
                &worker("W1"),
                failed_permanently(detail).because(cause),
                harness.now,
            );
            let state = harness.queue.table.get(number).unwrap().stored_state();
            let mut restarted = QueueHarness::durable();
            restarted.queue.restore(stored(number, spec(Duration::ZERO, 4), state, SECOND, SECOND), restarted.now);
            assert_eq!((restarted.queue.report().cause(number), &*restarted.reason(number)), (cause, detail));
        }
    }
}

#[test]
fn an_end_that_was_stored_without_a_code_has_the_cause_of_its_reason() {
    for (status, reason, cause) in [
        (JobStatus::Nok, "the setup has failed: exit status 1", Cause::SetupFailed),
        (JobStatus::Nok, "PARAMS `dir` is \"/a\"; expected a directory that exists", Cause::NoDirectory),
        (JobStatus::Nok, "the setup has failed before", Cause::Other),
        (JobStatus::Buried, "somebody buried it; before that: x", Cause::BuriedOnRequest),
    ] {
        let mut harness = QueueHarness::durable();
        let number = JobNumber::first(6);
        let end = JobEnd { status, attempt: 1, worker: None, result: None, reason: Some(reason.into()) };
        let state = StoredState::Ended(Box::new(end));
        harness.queue.restore(stored(number, spec(Duration::ZERO, 4), state, SECOND, SECOND), harness.now);
        assert_eq!(harness.queue.report().cause(number), cause, "{reason}");
    }
}

#[test]
fn a_timed_out_attempt_is_stopped_but_its_late_result_still_wins() {
    let mut harness = QueueHarness::memory();
    let number = harness.submit(Submit { timeout: Some(SECOND * 5), ..job("query") });
    let first = harness.start(number, "W1");
    harness.effects();
    harness.advance(SECOND * 6 - Duration::from_micros(1));
    assert_eq!(harness.status(number), JobStatus::Running, "a second more, for the report");
    harness.advance(Duration::from_micros(1));
    assert_eq!(unwanted(&harness.effects()), [(1, "W1", "no answer within 5.0 s (--job-timeout)")]);
    assert_eq!(harness.reason(number), "attempt 2 of 3 in 1.0 s: no answer within 5.0 s (--job-timeout)");
    assert!(!harness.queue.claim(&first.attempt, &worker("W1"), harness.now), "its time is up");
    harness.advance(SECOND);
    let second = harness.start(number, "W2");
    assert_eq!(second.attempt.attempt, 2);
    assert_eq!(
        harness.finish(&first.attempt, "W1", failed("stopped")),
        FinishResult::Late,
        "it counts as failed already"
    );
    assert_eq!(harness.finish(&first.attempt, "W1", done()), FinishResult::Recorded(number));
    assert_eq!(unwanted(&harness.effects()), [(2, "W2", "another attempt has finished the job")]);
    assert_eq!(harness.view(number).worker.as_ref().map(ServerId::as_str), Some("W1"));
    let other = Outcome::Ok(Json::new("43").unwrap());
    assert_eq!(harness.finish(&second.attempt, "W2", other), FinishResult::Late);
    assert_eq!(harness.view(number).result, Json::new("42"), "the first result wins");
}

#[test]
fn a_lost_attempt_is_requeued_immediately_at_its_old_position() {
    let mut harness = QueueHarness::durable();
    let number = harness.submit(job("query"));
    harness.advance(SECOND);
    let younger = harness.submit(job("query"));
    harness.written();
    let assignment = harness.start(number, "W1");
    harness.effects();
    harness.queue.on_attempt_lost(
        &assignment.attempt,
        AttemptLoss::WorkerDiedAlone,
        "worker W1 has been silent for 6.0 s",
        harness.now,
    );
    let effects = harness.effects();
    assert_eq!(writes(&effects), [&JobWrite::State { number, state: StoredState::Open { attempt: 1, spared: 0 } }]);
    assert_eq!(harness.next(), [number], "before {younger:?}");
    harness.queue.on_attempt_lost(&assignment.attempt, AttemptLoss::WorkerDiedAlone, "again", harness.now);
    assert!(harness.effects().is_empty(), "it does not run");

    assert!(harness.queue.claim(&assignment.attempt, &worker("W1"), harness.now), "it came back before another began");
    assert_eq!((harness.status(number), harness.next()), (JobStatus::Running, vec![younger]));
    harness.queue.on_attempt_lost(&assignment.attempt, AttemptLoss::WorkerDiedAlone, "gone", harness.now);
    let second = harness.start(number, "W2");
    assert!(!harness.queue.claim(&assignment.attempt, &worker("W1"), harness.now), "another runs");
    harness.queue.on_attempt_lost(&assignment.attempt, AttemptLoss::WorkerDiedAlone, "gone", harness.now);
    assert_eq!(harness.status(number), JobStatus::Running, "the second attempt is not lost");
    harness.queue.on_attempt_lost(&second.attempt, AttemptLoss::WorkerDiedAlone, "gone", harness.now);
    let third = harness.start(number, "W3");
    harness.queue.on_attempt_lost(&third.attempt, AttemptLoss::WorkerDiedAlone, "gone too", harness.now);
    harness.collect();
    assert_eq!(harness.status(number), JobStatus::Buried);
    assert_eq!(
        harness.reason(number),
        "3 attempts failed; the last: its worker went down while running only this job, so the job may have \
         killed it: gone too"
    );
}

#[test]
fn a_preempted_job_is_requeued_without_using_an_attempt() {
    let mut harness = QueueHarness::durable();
    let number = harness.submit(Submit { attempts: Some(1), ..job("query") });
    harness.written();
    harness.effects();
    for nth in 1..=5 {
        let assignment = harness.start_and_persist(number, "W1");
        assert_eq!(assignment.attempt.attempt, nth);
        harness.queue.on_attempt_lost(&assignment.attempt, AttemptLoss::Preempted, "its owner wants it", harness.now);
        let effects = harness.effects();
        let state = StoredState::Open { attempt: nth, spared: u8::try_from(nth).unwrap() };
        assert_eq!(writes(&effects), [&JobWrite::State { number, state }]);
        assert_eq!(harness.status(number), JobStatus::Queued, "at once, and without a pause");
    }
    harness.written();
    harness.effects();
    let assignment = harness.start(number, "W1");
    harness.finish(&assignment.attempt, "W1", failed("boom"));
    harness.collect();
    assert_eq!(harness.status(number), JobStatus::Buried);
    assert_eq!(harness.reason(number), "1 attempt failed; the last: boom");
}

#[test]
fn a_stored_job_needs_what_its_command_implies_whatever_ignored_names_it_has() {
    let restored = |params: &str| {
        let mut harness = QueueHarness::durable();
        let number = JobNumber::first(6);
        let key = Some("\n{\"NEEDS\":[\"linux\",\"mutirao-setup\"]}".into());
        let params = Json::new(params).unwrap();
        let spec = JobSpec { service: name("shell"), method: name("run"), params, key, ..spec(Duration::ZERO, 4) };
        let state = StoredState::Open { attempt: 0, spared: 0 };
        harness.queue.restore(stored(number, spec, state, SECOND, SECOND), harness.now);
        let job = harness.queue.table.get(number).unwrap();
        (harness.queue.classes.needs(job.class).clone(), job.time_allowed())
    };
    let (plain, usual_time) = restored(r#"{"line":"a"}"#);
    assert_eq!(plain, mutirao_wire::Needs::default().with_named(["linux"]).unwrap());
    let (with_setup, longer_time) = restored(r#"{"line":"a","setup":{"command":["b"]}}"#);
    assert!(with_setup.implied().shell && with_setup.named() == plain.named() && longer_time > usual_time);
}

#[test]
fn after_a_restart_a_worker_claims_what_it_runs() {
    let mut harness = QueueHarness::durable();
    let number = JobNumber::first(6);
    let state = StoredState::Open { attempt: 1, spared: 0 };
    harness.queue.restore(stored(number, spec(Duration::ZERO, 4), state, SECOND * 60, SECOND * 60), harness.now);
    let id = harness.queue.id(number);
    let attempt = |nth| Attempt { job_id: id.clone(), attempt: nth };
    for nth in [0, 4, u32::MAX] {
        assert!(!harness.queue.claim(&attempt(nth), &worker("W1"), harness.now), "attempt {nth} cannot be");
        assert_eq!(harness.finish(&attempt(nth), "W1", done()), FinishResult::Late);
    }
    assert!(harness.queue.claim(&attempt(2), &worker("W1"), harness.now));
    assert!(harness.queue.claim(&attempt(2), &worker("W1"), harness.now), "it says so again");
    assert!(!harness.queue.claim(&attempt(2), &worker("W2"), harness.now));
    assert_eq!((harness.view(number).attempt, harness.next()), (2, vec![]));
    harness.advance(SECOND * 10);
    assert_eq!(harness.status(number), JobStatus::Running);
    harness.finish(&attempt(2), "W1", failed("x"));
    assert_eq!(harness.reason(number), "attempt 3 of 3 in 2.0 s: x");
}

#[test]
fn after_a_restart_a_report_counts_although_nobody_claimed_the_attempt() {
    let restored = |state: StoredState| {
        let mut harness = QueueHarness::durable();
        harness.queue.restore(stored(JobNumber::first(6), spec(Duration::ZERO, 4), state, SECOND, SECOND), harness.now);
        let attempt = Attempt { job_id: harness.queue.id(JobNumber::first(6)), attempt: 1 };
        (harness, attempt)
    };
    let (mut harness, attempt) = restored(StoredState::Open { attempt: 0, spared: 0 });
    assert_eq!(harness.finish(&attempt, "W1", failed("x")), FinishResult::Recorded(JobNumber::first(6)));
    assert_eq!(harness.reason(JobNumber::first(6)), "attempt 2 of 3 in 1.0 s: x");
    assert_eq!(harness.finish(&attempt, "W1", failed("x")), FinishResult::Late, "it counts once");
    let (mut harness, attempt) = restored(StoredState::Open { attempt: 0, spared: 0 });
    assert_eq!(harness.finish(&attempt, "W1", done()), FinishResult::Recorded(JobNumber::first(6)));
    let end = JobEnd { status: JobStatus::Ok, attempt: 1, worker: None, result: Json::new("1"), reason: None };
    let (mut harness, attempt) = restored(StoredState::Ended(Box::new(end)));
    assert_eq!(harness.finish(&attempt, "W1", done()), FinishResult::Late);
    assert_eq!(harness.view(JobNumber::first(6)).result, Json::new("1"));
    assert!(harness.effects().is_empty(), "what ended before the restart is not told again");
}
