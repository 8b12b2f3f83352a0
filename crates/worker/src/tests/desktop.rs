//! Tests which users' jobs a desktop's lending policy covers.

use super::*;

fn announce_user(nth: u32, name: &str) -> Body {
    let user = Some(name.to_owned());
    Body::JobNeeds(Box::new(needs::AttemptNeeds { user, ..needs::AttemptNeeds::plain(attempt_id(nth, 1)) }))
}

#[test]
fn a_new_desktop_stops_a_running_job_only_when_it_learns_that_the_job_is_not_its_owners() {
    let (mut harness, link) = WorkerHarness::native();
    harness.worker.set_resources(needs::WorkerResources { terms: true, ..Default::default() });
    (1..=2).for_each(|nth| harness.deliver(link, job(attempt_id(nth, 1))));
    harness.worker.set_owners(Some(vec!["ana".to_owned()]), harness.now);
    harness.worker.set_lending_block(Some(LendingBlock { reason: "paused".to_owned(), evicts: true }), harness.now);
    harness.deliver(link, announce_user(1, "ana"));
    assert_eq!(harness.stopped(), 0);
    harness.deliver(link, announce_user(2, "bob"));
    assert_eq!(harness.stopped(), 1);

    harness.deliver(link, job(attempt_id(3, 1)));
    assert_eq!(harness.started().len(), 2, "a job without a name is refused");
    harness.deliver(link, announce_user(4, "ana"));
    harness.deliver(link, job(attempt_id(4, 1)));
    assert_eq!(harness.started().len(), 3);
}
