//! Tests of jobs that finish while disk writes are failing.

use super::*;

#[test]
fn a_failed_result_write_is_retried_and_the_result_is_not_reported_until_then() {
    let mut harness = QueueHarness::durable();
    let number = harness.submit(job("query"));
    harness.written();
    let assignment = harness.start_and_persist(number, "W1");
    harness.finish(&assignment.attempt, "W1", done());
    harness.effects();
    harness.write_failed(3, 3);
    for (seq, pause) in [(4, 1), (5, 2), (6, 4)] {
        assert!(!harness.queue.is_settled(number));
        harness.effects();
        harness.advance(SECOND * pause - Duration::from_micros(1));
        assert!(harness.effects().is_empty(), "a pause of {pause} s before ticket {seq}");
        harness.advance(Duration::from_micros(1));
        let effects = harness.effects();
        assert!(matches!(writes(&effects)[..], [JobWrite::State { state: StoredState::Ended(_), .. }]), "{effects:?}");
        assert_eq!(harness.last_seq, WriteSeq(seq));
        if seq < 6 {
            harness.write_failed(seq, seq);
        }
    }
    harness.written();
    let effects = harness.effects();
    let kinds: Vec<_> = events(&effects).into_iter().map(|(kind, _)| kind).collect();
    assert_eq!(kinds, [EventKind::JobEnded, EventKind::StoreWell]);
    assert!(effects.contains(&QueueEffect::Notice(QueueNotice::Settled(number))) && harness.queue.is_settled(number));
}

#[test]
fn results_wait_while_the_disk_is_failing_and_are_settled_when_it_recovers() {
    let mut harness = QueueHarness::durable();
    let numbers: Vec<_> = (0..300).map(|_| harness.submit(job("query"))).collect();
    harness.written();
    let probe = harness.submit(job("query"));
    harness.write_failed(301, 301);
    for number in &numbers {
        let assignment = harness.start(*number, "W1");
        harness.finish(&assignment.attempt, "W1", done());
    }
    let effects = harness.effects();
    assert!(!effects.iter().any(|effect| matches!(effect, QueueEffect::Notice(QueueNotice::Settled(_)))));
    assert!(
        effects.iter().any(
            |effect| matches!(effect, QueueEffect::Notice(QueueNotice::Refused { number, .. }) if *number == probe)
        )
    );
    assert_eq!(harness.last_seq, WriteSeq(301), "nothing is written to a failing disk before its time");
    harness.advance(SECOND);
    assert_eq!(harness.last_seq, WriteSeq(301 + 64), "first a small batch");
    harness.written();
    assert_eq!(harness.last_seq, WriteSeq(301 + 300), "then the rest");
    harness.written();
    let settled = harness
        .effects()
        .iter()
        .filter(|effect| matches!(effect, QueueEffect::Notice(QueueNotice::Settled(_))))
        .count();
    assert_eq!(settled, 300);
}

#[test]
fn a_later_write_does_not_settle_a_job_while_an_earlier_one_is_outstanding() {
    let mut harness = QueueHarness::durable();
    let number = harness.submit(job("query"));
    harness.written();
    let first = harness.start(number, "W1");
    harness.finish(&first.attempt, "W1", failed("x"));
    harness.advance(SECOND);
    let second = harness.start(number, "W1");
    harness.finish(&second.attempt, "W1", done());
    harness.effects();
    harness.write_failed(3, 3);
    harness.queue.on_written(WriteSeq(5), harness.now);
    let effects = harness.effects();
    assert!(!effects.contains(&QueueEffect::Notice(QueueNotice::Settled(number))), "{effects:?}");
    assert!(matches!(writes(&effects)[..], [JobWrite::State { state: StoredState::Ended(_), .. }]), "{effects:?}");
    harness.written();
    assert_eq!(harness.effects().last(), Some(&QueueEffect::Notice(QueueNotice::Settled(number))));
}
