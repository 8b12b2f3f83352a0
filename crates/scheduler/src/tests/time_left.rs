//! Tests of jobs on workers with a limited lifetime.

use mutirao_state_machine::attempts::AttemptLoss;
use mutirao_state_machine::time_requirement::TimeRequirement;
use mutirao_wire::time_left::TimeLeft;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn the_usual_duration_of_a_batch_holds_jobs_back_unless_they_resume_or_the_worker_is_new() {
    let mut bench = Bench::without_workers();
    for nth in 0..7 {
        bench.submit(&nth.to_string(), json!({"SERVICE": "shell", "STOP_WITHIN_MS": 1000}));
    }
    bench.submit("resumes", json!({"SERVICE": "shell", "CHECKPOINT": "state"}));
    for (name, seconds) in [("0", 20), ("1", 500), ("2", 20)] {
        let attempt = bench.queue.start(bench.number(name), &id("w"), bench.now).unwrap().attempt;
        bench.now = bench.now + SECOND * seconds;
        let success = Outcome::Ok(mutirao_wire::Json::null());
        bench.scheduler.finish(&mut bench.queue, &attempt, &id("w"), success, bench.now);
    }
    let need = |name| bench.matcher().requirements_of_job(bench.number(name)).unwrap().time;
    let fits = |(left, whole)| need("6").fits(Some(TimeLeft { left: SECOND * left, whole: SECOND * whole }));
    assert_eq!([(19, 100), (25, 100), (19, 20)].map(fits), [false, true, true]);
    assert_eq!(need("resumes"), TimeRequirement::default());
}

#[test]
fn a_job_that_has_outlasted_two_workers_is_buried_only_if_no_other_can_run_it() {
    let mut bench = Bench::without_workers();
    bench.submit("long", json!({}));
    let [_, attempt] = [(); 2].map(|()| {
        let attempt = bench.queue.start(bench.number("long"), &id("w"), bench.now).unwrap().attempt;
        bench.queue.on_attempt_lost(&attempt, AttemptLoss::TimeUp { has_outlasted: true }, "", bench.now);
        attempt
    });
    AlternativeWorkers { local: vec![id("v")], ..AlternativeWorkers::default() }.bury_if_too_long(
        &mut bench.queue,
        &attempt,
        bench.now,
    );
    assert_eq!(bench.reason("long"), WaitReason::Outlasted);
    AlternativeWorkers::default().bury_if_too_long(&mut bench.queue, &attempt, bench.now);
    assert_eq!(bench.queue.counts().buried, 1);
}
