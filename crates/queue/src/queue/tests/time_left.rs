//! Tests of jobs on workers that have an end.

use mutirao_wire::time_left::{TimeLeft, TimeNeed};
use mutirao_wire::{JobOptions, MAX_JOB_TIME, Needs};

use super::*;
use crate::queue::Others;

impl Harness {
    fn need(&self, number: JobNumber) -> TimeNeed {
        self.queue.time_of(self.queue.pair_of(number).unwrap().0)
    }

    /// Runs a job for 20 s, until its worker ends.
    fn cut(&mut self, number: JobNumber, has_outlasted: bool) -> Attempt {
        let attempt = self.begin(number, "W1").attempt;
        self.pass(SECOND * 20);
        self.queue.lost(&attempt, Loss::TimeUp { has_outlasted }, "", self.now);
        self.collect();
        attempt
    }
}

fn of_an_hour() -> Submit {
    Submit { timeout: Some(SECOND * 3600), attempts: Some(1), ..job("shell") }
}

#[test]
fn only_a_stated_limit_counts_and_it_has_its_own_lane() {
    let mut harness = Harness::memory();
    let default = harness.queue.config.job_timeout;
    let jobs = [Some(default), None, Some(MAX_JOB_TIME)].map(|timeout| harness.submit(Submit { timeout, ..job("a") }));
    assert_eq!(jobs.map(|number| harness.need(number).limit), [default, Duration::ZERO, Duration::ZERO]);
    assert_eq!(harness.next(), jobs);
}

#[test]
fn the_hour_that_python_adds_for_its_setup_is_not_stated() {
    let needs = Needs::default().with_name(mutirao_wire::setup::NEED).unwrap();
    let options = literal!(JobOptions { needs, ..JobOptions::default() });
    let params = Json::new(r#"{"env":{"MUTIRAO_TIME_LIMIT":"59.5"}}"#).unwrap();
    assert_eq!(TimeNeed::of_job(Some(SECOND * 3660), &params, Some(&options)).limit, SECOND * 60);
}

#[test]
fn a_job_that_has_started_late_waits_for_more_time_or_a_new_worker() {
    let mut harness = Harness::memory();
    let number = harness.submit(Submit { timeout: Some(MAX_JOB_TIME), ..of_an_hour() });
    (0..3).for_each(|_| _ = harness.cut(number, false));
    let fits = |(left, whole)| harness.need(number).fits(Some(TimeLeft { left: SECOND * left, whole: SECOND * whole }));
    assert_eq!([(25, 100), (30, 100), (19, 20)].map(fits), [false, true, true]);
}

#[test]
fn the_second_outlasted_worker_is_the_last_also_after_a_restart() {
    let mut harness = Harness::durable();
    let number = harness.submit(of_an_hour());
    harness.written();
    harness.cut(number, true);
    let effects = harness.effects();
    let Some(JobWrite::Put { spec, .. }) = writes(&effects).pop() else { panic!("{effects:?}") };
    let mut harness = Harness::memory();
    let state = StoredState::Open { attempt: 1, spared: 1 };
    harness.queue.restore(stored(number, spec.clone(), state, SECOND * 99, SECOND * 99), harness.now);
    let attempt = harness.cut(number, true);
    harness.queue.bury_if_too_long(&attempt, &Others { own: vec![worker("W2")], may_borrow: false }, harness.now);
    assert!(harness.need(number).is_endless && harness.status(number) == JobStatus::Queued);
    harness.queue.bury_if_too_long(&attempt, &Others::default(), harness.now);
    assert!(harness.reason(number).contains("--checkpoint"));
    harness.queue.kick(number, harness.now).unwrap();
    assert!(!harness.need(number).is_endless);
}

#[test]
fn only_new_checkpoints_let_a_job_go_on() {
    let mut harness = Harness::memory();
    let number = harness.submit(of_an_hour());
    for digest in [1, 2, 3, 3, 3] {
        assert!(!harness.need(number).is_endless);
        let attempt = harness.cut(number, true);
        harness.queue.checkpoint_saved(&attempt.job_id, digest, harness.now);
    }
    assert!(harness.need(number).is_endless);
}
