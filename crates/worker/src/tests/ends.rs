//! Tests of a worker that ends by itself.

use mutirao_wire::cause::Cause;

use super::*;
use crate::{Adjustment, Ending, Ends};

const MINUTE: Duration = Duration::from_secs(60);

fn with(ends: Ends) -> (Harness, LinkId) {
    let (mut harness, link) = Harness::native();
    harness.worker.adjust(Adjustment::Ends(ends), harness.now);
    (harness, link)
}

/// Lets time pass while the master answers.
fn serve(harness: &mut Harness, link: LinkId, seconds: u32) {
    for _ in 0..seconds * 10 {
        harness.say(link, ack(None));
        harness.pass(Duration::from_millis(100));
    }
}

/// The cause of each result that the worker holds. `None` stands for success.
fn causes(harness: &Harness) -> Vec<Option<Cause>> {
    let extras = harness.worker.jobs.results().into_iter().map(|report| report.body().take_extra());
    extras.map(|extra| if let Extra::Facts(facts) = extra? { Some(facts.cause()) } else { None }).collect()
}

#[test]
fn idleness_begins_when_jobs_results_and_apps_are_gone() {
    let (mut harness, link) = with(Ends { when_idle: Some(MINUTE), ..Ends::default() });
    harness.say(link, job(one(1, 1)));
    let run = harness.started()[0];
    serve(&mut harness, link, 90);
    harness.finish(run, true);
    serve(&mut harness, link, 90);
    harness.worker.set_has_apps(true, harness.now);
    harness.say(link, ack(Some(one(1, 1))));
    serve(&mut harness, link, 90);
    harness.worker.set_has_apps(false, harness.now);
    serve(&mut harness, link, 59);
    assert_eq!(harness.worker.ending(), None);
    serve(&mut harness, link, 1);
    harness.say(link, job(one(2, 1)));
    assert_eq!(harness.worker.running(), 0, "an order that was on its way is refused");
    serve(&mut harness, link, 1);
    assert!(harness.seen.contains(&Effect::Notice(Notice::Ends)));
    assert!(matches!(harness.worker.ending(), Some(Ending::AsPlanned(_))));
}

#[test]
fn only_a_job_that_has_had_half_of_the_time_has_outlasted_its_worker() {
    let (mut harness, link) = with(Ends { after: Some(MINUTE), ..Ends::default() });
    harness.say(link, job(one(1, 1)));
    serve(&mut harness, link, 50);
    harness.say(link, job(one(2, 1)));
    serve(&mut harness, link, 3);
    assert_eq!(harness.stopped(), 0);
    serve(&mut harness, link, 1);
    assert_eq!(causes(&harness), [Some(Cause::Outlasted), Some(Cause::TimeUp)]);
}

#[test]
fn a_job_with_a_checkpoint_is_stopped_in_time_to_save_it() {
    let (mut harness, link) = with(Ends { after: Some(MINUTE), max_stop_within: MINUTE, ..Ends::default() });
    let Body::Job(mut order) = job(one(1, 1)) else { unreachable!() };
    let changed = std::sync::Arc::make_mut(&mut order);
    changed.service = ServiceName::new(files::WRAPPER).unwrap();
    let files = r#""SET":"a","FOLDER":"b","SERVICE":"shell","MAX_BYTES":1,"CHECKPOINT":"c","STOP_WITHIN_MS":10000"#;
    changed.params = Json::trusted(format!(r#"{{"with-files":{{{files}}},"PARAMS":{{}}}}"#));
    harness.say(link, Body::Job(order));
    harness.say(link, job(one(2, 1)));
    serve(&mut harness, link, 34);
    assert_eq!((harness.stopped(), harness.worker.running()), (1, 1));
    assert!(harness.worker.takes_nothing());
}

#[test]
fn success_just_before_the_signal_of_slurm_is_no_result() {
    for (is_signalled, cause) in [(true, Some(Cause::HandedBack)), (false, None)] {
        let (mut harness, link) = with(Ends { is_in_allocation: true, ..Ends::default() });
        harness.say(link, job(one(1, 1)));
        let run = harness.started()[0];
        harness.worker.adjust(Adjustment::SignalExpected, harness.now);
        harness.finish(run, true);
        serve(&mut harness, link, 1);
        if is_signalled {
            harness.worker.adjust(Adjustment::Signalled, harness.now);
        }
        serve(&mut harness, link, 1);
        assert_eq!(causes(&harness), [cause]);
    }
}
