//! Tests of how long finished jobs are retained.

use super::*;

#[test]
fn results_expire_by_count_and_age_and_their_removal_is_persisted() {
    let config = QueueConfig { keep_results: 2, keep_for: SECOND * 10, ..QueueConfig::default() };
    let mut harness = QueueHarness::new(config);
    let numbers: Vec<_> = (0..3).map(|n| harness.submit(keyed(&n.to_string()))).collect();
    harness.written();
    for number in &numbers {
        let assignment = harness.start(*number, "W1");
        harness.finish(&assignment.attempt, "W1", done());
    }
    harness.advance(SECOND);
    assert_eq!(harness.queue.counts().ok, 3, "an end that is not durable is not forgotten");
    harness.written();
    harness.effects();
    harness.advance(SECOND);
    assert_eq!(writes(&harness.effects()), [&JobWrite::Remove { number: numbers[0] }]);
    assert_eq!(harness.queue.counts().ok, 2);
    assert_eq!(harness.queue.report().view(numbers[0], harness.now, false), None);
    let removed = harness.last_seq.0;
    harness.write_failed(removed, removed);
    harness.effects();
    harness.advance(SECOND);
    assert_eq!(writes(&harness.effects()), [&JobWrite::Remove { number: numbers[0] }], "until it is");
    harness.written();
    harness.advance(SECOND * 10);
    assert_eq!((harness.queue.counts().ok, harness.queue.jobs().bytes()), (0, 0));
}

#[test]
fn buried_jobs_are_kept_longer_and_their_expiry_is_logged() {
    let config =
        QueueConfig { keep_results: 0, keep_for: SECOND, durability: Durability::Memory, ..QueueConfig::default() };
    let mut harness = QueueHarness::new(config);
    let number = harness.submit(job("query"));
    harness.queue.bury(number, harness.now).unwrap();
    harness.effects();
    harness.advance(SECOND * 10 - Duration::from_micros(1));
    assert_eq!(harness.status(number), JobStatus::Buried);
    harness.advance(Duration::from_micros(1));
    let effects = harness.effects();
    assert!(matches!(&effects[..], [QueueEffect::Output(Output::Log { level: LogLevel::Warn, .. })]), "{effects:?}");
    let other = harness.submit(job("query"));
    let assignment = harness.start(other, "W1");
    harness.finish(&assignment.attempt, "W1", done());
    assert_eq!(harness.status(other), JobStatus::Ok, "clients that wait for it still get it");
    harness.advance(SECOND);
    assert_eq!(harness.queue.counts().ok, 0);
}

#[test]
fn without_retention_a_job_is_removed_once_its_result_is_delivered_unless_it_has_a_key() {
    let config = QueueConfig { keep_results: 0, durability: Durability::Memory, ..QueueConfig::default() };
    let mut harness = QueueHarness::new(config.clone());
    let plain = harness.submit(job("query"));
    let with_key = harness.submit(keyed("k"));
    harness.queue.on_result_delivered(plain);
    assert_eq!(harness.status(plain), JobStatus::Queued, "it has not ended yet");
    for number in [plain, with_key] {
        let assignment = harness.start(number, "W1");
        harness.finish(&assignment.attempt, "W1", done());
        harness.queue.on_result_delivered(number);
    }
    assert_eq!(harness.queue.report().view(plain, harness.now, false), None);
    assert_eq!(harness.status(with_key), JobStatus::Ok);
    assert_eq!(harness.queue.counts().ok, 1);
    harness.queue.on_result_delivered(plain);
    harness.advance(SECOND);
    assert_eq!((harness.queue.counts().ok, harness.queue.jobs().bytes()), (0, 0));

    let kept = QueueConfig { keep_results: 1, ..config };
    let mut harness = QueueHarness::new(kept);
    let number = harness.submit(job("query"));
    let assignment = harness.start(number, "W1");
    harness.finish(&assignment.attempt, "W1", done());
    harness.queue.on_result_delivered(number);
    assert_eq!(harness.status(number), JobStatus::Ok, "the last result is kept");
}

#[test]
fn old_results_do_not_block_new_jobs() {
    let config = QueueConfig { max_bytes: 64 << 10, durability: Durability::Memory, ..QueueConfig::default() };
    let mut harness = QueueHarness::new(config);
    for _ in 0..50 {
        let number = harness.submit(job("query"));
        let assignment = harness.start(number, "W1");
        harness.finish(&assignment.attempt, "W1", Outcome::Ok(Json::string(&"x".repeat(10_000))));
        harness.advance(SECOND);
        assert!(harness.queue.jobs().bytes() <= 32 << 10, "{}", harness.queue.jobs().bytes());
        assert_eq!(harness.status(number), JobStatus::Ok);
    }
}
