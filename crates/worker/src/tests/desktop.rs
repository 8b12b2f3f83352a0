//! Whose jobs the terms of a desktop cover.

use super::*;

fn whose(nth: u32, person: &str) -> Body {
    let user = Some(person.to_owned());
    Body::JobNeeds(Box::new(needs::JobNeeds {
        timeout: None,
        attempt: one(nth, 1),
        is_guest: false,
        circle: None,
        user,
        needs: Needs::default(),
    }))
}

#[test]
fn a_new_desktop_stops_a_running_job_only_when_it_learns_that_the_job_is_not_its_owners() {
    let (mut harness, link) = Harness::native();
    harness.worker.set_stock(needs::Stock { terms: true, ..Default::default() });
    (1..=2).for_each(|nth| harness.say(link, job(one(nth, 1))));
    harness.worker.set_owners(Some(vec!["ana".to_owned()]), harness.now);
    harness.worker.withhold(Some(Withheld { reason: "paused".to_owned(), evicts: true }), harness.now);
    harness.say(link, whose(1, "ana"));
    assert_eq!(harness.stopped(), 0);
    harness.say(link, whose(2, "bob"));
    assert_eq!(harness.stopped(), 1);

    harness.say(link, job(one(3, 1)));
    assert_eq!(harness.started().len(), 2, "a job without a name is refused");
    harness.say(link, whose(4, "ana"));
    harness.say(link, job(one(4, 1)));
    assert_eq!(harness.started().len(), 3);
}
