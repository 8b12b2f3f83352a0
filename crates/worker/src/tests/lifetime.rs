//! Tests of the lifetime limits that make a worker exit by itself.

use mutirao_wire::cause::Cause;

use super::*;
use crate::{LifetimeLimits, WorkerAdjustment, WorkerExitReason};

const MINUTE: Duration = Duration::from_secs(60);

fn with_lifetime(limits: LifetimeLimits) -> (WorkerHarness, LinkId) {
    let (mut harness, link) = WorkerHarness::native();
    harness.worker.adjust(WorkerAdjustment::Lifetime(limits), harness.now);
    (harness, link)
}

/// Advances the clock while the master stays responsive.
fn serve(harness: &mut WorkerHarness, link: LinkId, seconds: u32) {
    for _ in 0..seconds * 10 {
        harness.deliver(link, ack(None));
        harness.advance(Duration::from_millis(100));
    }
}

/// The cause of each result that the worker holds. `None` stands for success.
fn causes(harness: &WorkerHarness) -> Vec<Option<Cause>> {
    let bodies = harness.worker.jobs.results().into_iter().map(|report| report.body());
    bodies.map(|body| if let Body::WorkerStatus(status) = body { status.cause } else { None }).collect()
}

#[test]
fn idleness_begins_when_jobs_results_and_apps_are_gone() {
    let (mut harness, link) = with_lifetime(LifetimeLimits { when_idle: Some(MINUTE), ..LifetimeLimits::default() });
    harness.deliver(link, job(attempt_id(1, 1)));
    let run = harness.started()[0];
    serve(&mut harness, link, 90);
    harness.finish(run, true);
    serve(&mut harness, link, 90);
    harness.worker.set_has_apps(true, harness.now);
    harness.deliver(link, ack(Some(attempt_id(1, 1))));
    serve(&mut harness, link, 90);
    harness.worker.set_has_apps(false, harness.now);
    serve(&mut harness, link, 59);
    assert_eq!(harness.worker.exit_reason(), None);
    serve(&mut harness, link, 1);
    harness.deliver(link, job(attempt_id(2, 1)));
    assert_eq!(harness.worker.running(), 0, "an order that was on its way is refused");
    serve(&mut harness, link, 1);
    assert!(harness.seen.contains(&WorkerEffect::Notice(WorkerNotice::LifetimeEnded)));
    assert!(matches!(harness.worker.exit_reason(), Some(WorkerExitReason::AsPlanned(_))));
}

#[test]
fn only_a_job_that_has_had_half_of_the_time_has_outlasted_its_worker() {
    let (mut harness, link) = with_lifetime(LifetimeLimits { after: Some(MINUTE), ..LifetimeLimits::default() });
    harness.deliver(link, job(attempt_id(1, 1)));
    serve(&mut harness, link, 50);
    harness.deliver(link, job(attempt_id(2, 1)));
    serve(&mut harness, link, 3);
    assert_eq!(harness.stopped(), 0);
    serve(&mut harness, link, 1);
    assert_eq!(causes(&harness), [Some(Cause::Outlasted), Some(Cause::TimeUp)]);
}

#[test]
fn a_job_with_a_checkpoint_is_stopped_in_time_to_save_it() {
    let (mut harness, link) =
        with_lifetime(LifetimeLimits { after: Some(MINUTE), max_stop_within: MINUTE, ..LifetimeLimits::default() });
    let Body::Job(mut order) = job(attempt_id(1, 1)) else { unreachable!() };
    let mut files = files::FileInstructions::new(ServiceName::new("a").unwrap(), "b".into(), 1, "p".into());
    files.checkpoint = Some("c".into());
    files.stop_within = Some(Duration::from_secs(10));
    std::sync::Arc::make_mut(&mut order).files = Some(files.into());
    harness.deliver(link, Body::Job(order));
    harness.deliver(link, job(attempt_id(2, 1)));
    serve(&mut harness, link, 34);
    assert_eq!((harness.stopped(), harness.worker.running()), (1, 1));
    assert!(harness.worker.refuses_jobs());
}

#[test]
fn a_success_just_before_slurms_signal_is_not_trusted() {
    for (is_signalled, cause) in [(true, Some(Cause::HandedBack)), (false, None)] {
        let (mut harness, link) = with_lifetime(LifetimeLimits { is_in_allocation: true, ..LifetimeLimits::default() });
        harness.deliver(link, job(attempt_id(1, 1)));
        let run = harness.started()[0];
        harness.worker.adjust(WorkerAdjustment::SignalExpected, harness.now);
        harness.finish(run, true);
        serve(&mut harness, link, 1);
        if is_signalled {
            harness.worker.adjust(WorkerAdjustment::Signalled, harness.now);
        }
        serve(&mut harness, link, 1);
        assert_eq!(causes(&harness), [cause]);
    }
}
