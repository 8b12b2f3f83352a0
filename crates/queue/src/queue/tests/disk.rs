//! Jobs that finish while writes fail.

use super::*;

#[test]
fn an_end_that_could_not_be_written_is_written_until_it_is_and_not_said_before() {
    let mut harness = Harness::durable();
    let number = harness.submit(job("query"));
    harness.written();
    let order = harness.begin(number, "W1");
    harness.finish(&order.attempt, "W1", done());
    harness.effects();
    harness.write_failed(3, 3);
    for (ticket, pause) in [(4, 1), (5, 2), (6, 4)] {
        assert!(!harness.queue.is_settled(number));
        harness.effects();
        harness.pass(SECOND * pause - Duration::from_micros(1));
        assert!(harness.effects().is_empty(), "a pause of {pause} s before ticket {ticket}");
        harness.pass(Duration::from_micros(1));
        let effects = harness.effects();
        assert!(matches!(writes(&effects)[..], [JobWrite::State { state: StoredState::Ended(_), .. }]), "{effects:?}");
        assert_eq!(harness.last, Ticket(ticket));
        if ticket < 6 {
            harness.write_failed(ticket, ticket);
        }
    }
    harness.written();
    let effects = harness.effects();
    let kinds: Vec<_> = events(&effects).into_iter().map(|(kind, _)| kind).collect();
    assert_eq!(kinds, [EventKind::JobEnded, EventKind::StoreWell]);
    assert!(effects.contains(&Effect::Notice(Notice::Settled(number))) && harness.queue.is_settled(number));
}

#[test]
fn ends_wait_while_the_disk_is_ill_and_are_settled_when_it_is_well() {
    let mut harness = Harness::durable();
    let numbers: Vec<_> = (0..300).map(|_| harness.submit(job("query"))).collect();
    harness.written();
    let probe = harness.submit(job("query"));
    harness.write_failed(301, 301);
    for number in &numbers {
        let order = harness.start(*number, "W1");
        harness.finish(&order.attempt, "W1", done());
    }
    let effects = harness.effects();
    assert!(!effects.iter().any(|effect| matches!(effect, Effect::Notice(Notice::Settled(_)))));
    assert!(
        effects
            .iter()
            .any(|effect| matches!(effect, Effect::Notice(Notice::Refused { number, .. }) if *number == probe))
    );
    assert_eq!(harness.last, Ticket(301), "nothing is written to a failing disk before its time");
    harness.pass(SECOND);
    assert_eq!(harness.last, Ticket(301 + 64), "first a small batch");
    harness.written();
    assert_eq!(harness.last, Ticket(301 + 300), "then the rest");
    harness.written();
    let settled =
        harness.effects().iter().filter(|effect| matches!(effect, Effect::Notice(Notice::Settled(_)))).count();
    assert_eq!(settled, 300);
}

#[test]
fn a_later_write_of_a_job_does_not_settle_it_while_an_earlier_one_is_owed() {
    let mut harness = Harness::durable();
    let number = harness.submit(job("query"));
    harness.written();
    let first = harness.start(number, "W1");
    harness.finish(&first.attempt, "W1", failed("x"));
    harness.pass(SECOND);
    let second = harness.start(number, "W1");
    harness.finish(&second.attempt, "W1", done());
    harness.effects();
    harness.write_failed(3, 3);
    harness.queue.written(Ticket(5), harness.now);
    let effects = harness.effects();
    assert!(!effects.contains(&Effect::Notice(Notice::Settled(number))), "{effects:?}");
    assert!(matches!(writes(&effects)[..], [JobWrite::State { state: StoredState::Ended(_), .. }]), "{effects:?}");
    harness.written();
    assert_eq!(harness.effects().last(), Some(&Effect::Notice(Notice::Settled(number))));
}
