//! Tests of what the worker of a command in a shared directory learns about its earlier attempts.

use mutirao_wire::command::LostAttempt;

use super::*;

fn command(params: &str) -> Submit {
    Submit { params: Json::new(params).unwrap(), ..Submit::new(name("shell"), ServiceName::run(), Json::null()) }
}

fn shared() -> Submit {
    command(r#"{"line":"a","dir":"/d"}"#)
}

/// What the second attempt is told, a minute after the first has met with `end`.
fn told_after(submit: Submit, end: impl FnOnce(&mut QueueHarness, &Attempt)) -> Option<LostAttempt> {
    let mut harness = QueueHarness::memory();
    let number = harness.submit(submit);
    let first = harness.start(number, "W1");
    assert_eq!(LostAttempt::of(&first.params), None);
    end(&mut harness, &first.attempt);
    harness.advance(SECOND * 60);
    LostAttempt::of(&harness.start(number, "W2").params)
}

fn lose(loss: AttemptLoss) -> impl FnOnce(&mut QueueHarness, &Attempt) {
    move |harness, attempt| harness.queue.on_attempt_lost(attempt, loss, "lost", harness.now)
}

#[test]
fn every_attempt_that_may_have_started_is_told_of() {
    let lost = LostAttempt { age_ms: 60_000, may_repeat: false };
    let time_up = AttemptLoss::TimeUp { has_outlasted: false };
    for loss in [AttemptLoss::WorkerDiedAlone, AttemptLoss::HandedBack, AttemptLoss::Recalled, time_up] {
        assert_eq!(told_after(shared(), lose(loss)), Some(lost), "{loss:?}");
    }
    let died = || lose(AttemptLoss::WorkerDiedShared);
    assert_eq!(told_after(command(r#"{"line":"a"}"#), died()), Some(lost));
    assert_eq!(told_after(command(r#"{"line":"a","setup":{"command":["b"]}}"#), died()), None);
    assert_eq!(told_after(Submit { attempts: Some(1), ..shared() }, died()), Some(lost));
    assert!(told_after(Submit { attempts: Some(3), ..shared() }, died()).unwrap().may_repeat);
}

#[test]
fn a_refusal_and_a_users_retry_are_no_loss() {
    let refuse = |harness: &mut QueueHarness, attempt: &Attempt| {
        harness.queue.record_unstarted(attempt);
        lose(AttemptLoss::HandedBack)(harness, attempt);
    };
    assert_eq!(told_after(shared(), refuse), None);
    let retry = |harness: &mut QueueHarness, attempt: &Attempt| {
        lose(AttemptLoss::WorkerDiedAlone)(harness, attempt);
        let number = harness.queue.number(&attempt.job_id).unwrap();
        let second = harness.start(number, "W1").attempt;
        let interrupted = Outcome::Failed { detail: "x".into(), result: None, retry: false, cause: Cause::Interrupted };
        harness.finish(&second, "W1", interrupted);
        harness.queue.kick(number, harness.now).unwrap();
    };
    assert_eq!(told_after(shared(), retry), None);
}

#[test]
fn after_a_restart_only_a_reservation_that_intact_workers_do_not_claim_is_no_loss() {
    use WorkerProcessHistory::{New, Same};
    for (state, workers, is_lost) in [
        (StoredState::Open { attempt: 0, spared: 0 }, &[New][..], false),
        (StoredState::Open { attempt: 1, spared: 0 }, &[Same], true),
        (begun(1, "W1"), &[New], true),
        (begun(1, ""), &[], true),
        (begun(1, ""), &[New, Same], true),
        (begun(1, ""), &[Same], false),
    ] {
        let mut harness = QueueHarness::durable();
        harness.queue.set_hold_duration(SECOND * 10);
        let number = JobNumber::new(6, 0).unwrap();
        let Submit { service, method, params, .. } = shared();
        let spec = JobSpec { service, method, params, ..spec(Duration::ZERO, 4) };
        harness.queue.restore(stored(number, spec, state, SECOND * 60, SECOND * 50), harness.now);
        for process in workers {
            harness.queue.on_worker_returned(&worker("W1"), *process, harness.now);
        }
        harness.advance(SECOND * 20);
        assert_eq!(LostAttempt::of(&harness.start(number, "W2").params).is_some(), is_lost, "{workers:?}");
    }
}
