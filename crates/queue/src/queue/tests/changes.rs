//! Tests of cancelling, burying and retrying (KICK) jobs.

use super::*;

#[test]
fn a_cancelled_job_is_not_done_and_its_attempt_is_stopped() {
    let mut harness = QueueHarness::durable();
    let number = harness.submit(job("query"));
    harness.written();
    let assignment = harness.start(number, "W1");
    harness.effects();
    harness.queue.cancel(number, harness.now).unwrap();
    let effects = harness.effects();
    assert_eq!(unwanted(&effects), [(1, "W1", "the job was cancelled")]);
    assert!(!effects.contains(&QueueEffect::Notice(QueueNotice::Settled(number))) && !harness.queue.is_settled(number));
    harness.written();
    let effects = harness.effects();
    assert_eq!(events(&effects)[0].0, EventKind::JobEnded);
    assert_eq!(effects.last(), Some(&QueueEffect::Notice(QueueNotice::Settled(number))));
    assert_eq!(harness.finish(&assignment.attempt, "W1", done()), FinishResult::Late);
    assert_eq!(harness.status(number), JobStatus::Cancelled);
    harness.queue.cancel(number, harness.now).unwrap();
    assert!(harness.effects().is_empty(), "it has ended");
    assert_eq!(harness.queue.cancel(JobNumber(1), harness.now).unwrap_err().code, ErrorCode::NotFound);
}

#[test]
fn a_buried_job_can_be_retried_or_cancelled_and_a_waiting_job_cannot_be_retried() {
    let mut harness = QueueHarness::memory();
    let number = harness.submit(Submit { attempts: Some(2), ..job("query") });
    let error = harness.queue.kick(number, harness.now).unwrap_err();
    assert_eq!(
        (error.code, error.detail),
        (ErrorCode::WrongState, "the job is waiting; only a failed job can be retried".to_owned())
    );
    harness.queue.bury(number, harness.now).unwrap();
    assert_eq!((harness.status(number), harness.next()), (JobStatus::Buried, vec![]));
    assert_eq!(harness.queue.bury(number, harness.now).unwrap_err().code, ErrorCode::WrongState);
    harness.queue.kick(number, harness.now).unwrap();
    for nth in 1..=4 {
        let assignment = harness.start(number, "W1");
        assert_eq!(assignment.attempt.attempt, nth, "numbers of attempts are never reused");
        assert_eq!(
            harness.queue.bury(number, harness.now).unwrap_err().detail,
            "the job is running; only a waiting or failed job can be set aside, and only once"
        );
        harness.finish(&assignment.attempt, "W1", failed("x"));
        match nth {
            1 | 3 => harness.advance(SECOND),
            _ => {
                assert_eq!(harness.status(number), JobStatus::Buried, "after attempt {nth}");
                harness.queue.kick(number, harness.now).unwrap();
            }
        }
    }
    let assignment = harness.start(number, "W1");
    harness.finish(&assignment.attempt, "W1", failed_permanently("never"));
    harness.queue.bury(number, harness.now).unwrap();
    assert_eq!(harness.reason(number), "somebody buried it; before that: never");
    harness.queue.cancel(number, harness.now).unwrap();
    assert_eq!(harness.status(number), JobStatus::Cancelled);
    let kinds: Vec<_> = events(&harness.effects()).into_iter().map(|(kind, _)| kind).collect();
    let buried = EventKind::JobBuried;
    let ended = EventKind::JobEnded;
    assert_eq!(kinds, [buried, buried, buried, ended, buried, ended]);
}

#[test]
fn a_retried_job_keeps_its_parameters_and_attempts_after_a_restart() {
    let mut harness = QueueHarness::durable();
    let end = JobEnd {
        status: JobStatus::Buried,
        attempt: 3,
        worker: None,
        result: None,
        reason: Some("3 attempts failed; the last: x".into()),
    };
    let number = JobNumber::first(6);
    let state = StoredState::Ended(Box::new(end));
    harness.queue.restore(stored(number, spec(Duration::ZERO, 4), state, SECOND * 60, SECOND * 60), harness.now);
    harness.queue.kick(number, harness.now).unwrap();
    let effects = harness.effects();
    assert_eq!(writes(&effects), [&JobWrite::State { number, state: StoredState::Open { attempt: 3, spared: 0 } }]);
    let assignment = harness.start(number, "W1");
    assert_eq!((assignment.attempt.attempt, assignment.params.as_str()), (4, r#"{"n":1}"#));
    harness.finish(&assignment.attempt, "W1", failed("y"));
    assert_eq!(harness.reason(number), "attempt 5 of 6 in 1.0 s: y");
}
