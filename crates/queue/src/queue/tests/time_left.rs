//! Tests of jobs on workers with a limited lifetime.

use mutirao_state_machine::time_requirement::TimeRequirement;
use mutirao_wire::MAX_JOB_TIME;
use mutirao_wire::time_left::TimeLeft;

use super::*;

impl QueueHarness {
    fn need(&self, number: JobNumber) -> TimeRequirement {
        self.queue.classes.time(self.queue.class_of(number).unwrap().0)
    }

    /// Runs a job for 20 s, until its worker's lifetime expires.
    fn run_until_worker_expires(&mut self, number: JobNumber, has_outlasted: bool) -> Attempt {
        let attempt = self.start_and_persist(number, "W1").attempt;
        self.advance(SECOND * 20);
        self.queue.on_attempt_lost(&attempt, AttemptLoss::TimeUp { has_outlasted }, "", self.now);
        self.collect();
        attempt
    }
}

fn one_hour_job() -> Submit {
    Submit { timeout: Some(SECOND * 3600), attempts: Some(1), ..job("shell") }
}

#[test]
fn only_an_explicit_limit_counts_and_it_gets_its_own_job_class() {
    let mut harness = QueueHarness::memory();
    let default = harness.queue.config.job_timeout;
    let jobs = [Some(default), None, Some(MAX_JOB_TIME)].map(|timeout| harness.submit(Submit { timeout, ..job("a") }));
    assert_eq!(jobs.map(|number| harness.need(number).limit), [default, Duration::ZERO, Duration::ZERO]);
    assert_eq!(harness.next(), jobs);
}

#[test]
fn the_hour_that_python_adds_for_setup_is_not_an_explicit_limit() {
    let params = Json::new(r#"{"env":{"MUTIRAO_TIME_LIMIT":"59.5"},"setup":{}}"#).unwrap();
    assert_eq!(TimeRequirement::for_job(Some(SECOND * 3660), &params, None).limit, SECOND * 60);
}

#[test]
fn a_job_that_has_started_late_waits_for_more_time_or_a_new_worker() {
    let mut harness = QueueHarness::memory();
    let number = harness.submit(Submit { timeout: Some(MAX_JOB_TIME), ..one_hour_job() });
    (0..3).for_each(|_| _ = harness.run_until_worker_expires(number, false));
    let fits = |(left, whole)| harness.need(number).fits(Some(TimeLeft { left: SECOND * left, whole: SECOND * whole }));
    assert_eq!([(25, 100), (30, 100), (19, 20)].map(fits), [false, true, true]);
}

#[test]
fn a_job_outlasts_at_most_two_workers_even_across_a_restart() {
    let mut harness = QueueHarness::durable();
    let number = harness.submit(one_hour_job());
    harness.written();
    harness.run_until_worker_expires(number, true);
    let effects = harness.effects();
    let Some(JobWrite::Put { spec, .. }) = writes(&effects).pop() else { panic!("{effects:?}") };
    let mut harness = QueueHarness::memory();
    let state = StoredState::Open { attempt: 1, spared: 1 };
    harness.queue.restore(stored(number, spec.clone(), state, SECOND * 99, SECOND * 99), harness.now);
    let attempt = harness.run_until_worker_expires(number, true);
    assert!(harness.need(number).needs_unlimited && harness.status(number) == JobStatus::Queued);
    harness.queue.bury_if_too_long(&attempt, harness.now);
    assert!(harness.reason(number).contains("--checkpoint"));
    harness.queue.kick(number, harness.now).unwrap();
    assert!(!harness.need(number).needs_unlimited);
}

#[test]
fn only_new_checkpoints_let_a_job_continue() {
    let mut harness = QueueHarness::memory();
    let number = harness.submit(one_hour_job());
    for digest in [1, 2, 3, 3, 3] {
        assert!(!harness.need(number).needs_unlimited);
        let attempt = harness.run_until_worker_expires(number, true);
        harness.queue.checkpoint_saved(&attempt.job_id, digest, harness.now);
    }
    assert!(harness.need(number).needs_unlimited);
}
