//! Tests of a worker whose master is unavailable for a long time.

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

/// A worker that has joined the master M at host 1, and has finished a job while the link was down.
fn disconnected_with_a_result(masters: &[u8]) -> WorkerHarness {
    let mut harness = WorkerHarness::new(masters);
    if masters.is_empty() {
        harness.deliver_datagram(reply("M", 1), 1);
        harness.advance(Duration::from_secs(3));
    }
    let link = harness.open();
    harness.deliver(link, welcome("M", Vec::new()));
    harness.deliver(link, job(attempt_id(1, 1)));
    let run = harness.started()[0];
    harness.take();
    harness.close(link);
    harness.finish(run, true);
    harness
}

#[test]
fn a_revoked_worker_stops_its_jobs_and_discards_its_results() {
    let mut harness = WorkerHarness::new(&[1]);
    let link = harness.open();
    harness.deliver(link, welcome("M", Vec::new()));
    harness.deliver(link, job(attempt_id(1, 1)));
    let run = harness.started()[0];
    harness.close(link);
    assert_eq!(harness.worker.held_attempts().len(), 1, "an outage stops nothing");
    harness.worker.on_revoked(harness.now);
    harness.collect();
    assert!(harness.take().contains(&WorkerEffect::Output(Output::StopRun { run })));

    let mut harness = disconnected_with_a_result(&[1]);
    harness.worker.on_revoked(harness.now);
    assert_eq!(harness.worker.held_attempts(), []);
}

/// Lets every connection attempt time out, as it does when machines are switched off. Returns the times at which the
/// worker tried host 1 or sent a discovery.
fn outage(harness: &mut WorkerHarness, length: Duration) -> Vec<Time> {
    let end = harness.now + length;
    let mut attempts = Vec::new();
    while harness.now < end {
        let effects = harness.take();
        if effects.is_empty() {
            harness.advance(harness.worker.deadline().expect("it goes on trying").since(harness.now));
        }
        for effect in effects {
            match effect {
                WorkerEffect::Output(Output::Datagram { .. }) => attempts.push(harness.now),
                WorkerEffect::Output(Output::Open { link, address, within }) => {
                    attempts.extend((address == at(1)).then_some(harness.now));
                    // The kernel retransmits a SYN after one and three seconds.
                    let repeats = [1, 3].map(Duration::from_secs).into_iter().filter(|after| *after < within);
                    attempts.extend(repeats.filter(|_| address == at(1)).map(|after| harness.now + after));
                    harness.advance(within);
                    harness.refuse(link);
                }
                _ => {}
            }
        }
    }
    attempts
}

/// Opens the next link to this host, and refuses all others before it.
fn reach(harness: &mut WorkerHarness, host: u8) -> LinkId {
    loop {
        while !harness.seen.iter().any(|effect| matches!(effect, WorkerEffect::Output(Output::Open { .. }))) {
            harness.advance(Duration::from_millis(50));
        }
        let (link, address) = harness.take_connect();
        if address == at(host) {
            harness.take();
            harness.worker.on_opened(link, harness.now);
            harness.collect();
            return link;
        }
        harness.refuse(link);
    }
}

#[test]
fn a_lost_master_is_retried_every_three_seconds_however_long_it_is_away() {
    for masters in [&[1][..], &[1, 2, 3, 4], &[]] {
        let attempts = outage(&mut disconnected_with_a_result(masters), HOUR);
        let longest = attempts.windows(2).map(|pair| pair[1].since(pair[0])).max().unwrap();
        assert!(longest <= Duration::from_secs(3), "{longest:?} with the masters {masters:?}");
    }
}

#[test]
fn a_discovery_ends_as_soon_as_the_lost_master_answers() {
    let mut harness = disconnected_with_a_result(&[]);
    outage(&mut harness, HOUR);
    harness.deliver_datagram(reply("A", 2), 2);
    harness.deliver_datagram(reply("M", 1), 1);
    harness.advance(Duration::ZERO);
    assert_eq!(harness.take_connect().1, at(1));
}

#[test]
fn a_result_is_kept_at_another_master_and_delivered_to_its_own() {
    let mut harness = disconnected_with_a_result(&[1, 2]);
    let other = reach(&mut harness, 2);
    harness.deliver(other, welcome("N", vec![attempt_id(1, 1)]));
    assert!(!harness.sent().iter().any(|body| matches!(body, Body::WorkerStatus(_))));
    harness.close(other);
    let own = reach(&mut harness, 1);
    let sent = harness.sent();
    let [Body::WorkerAlive(alive)] = &sent[..] else { panic!("{sent:?}") };
    assert_eq!(alive.native.as_ref().unwrap().jobs, [attempt_id(1, 1)], "the master must not start the job again");
    harness.deliver(own, welcome("M", Vec::new()));
    let sent = harness.sent();
    assert!(matches!(&sent[0], Body::WorkerStatus(status) if status.ok && status.attempt == Some(attempt_id(1, 1))));
}

#[test]
fn a_job_that_sigterm_ends_is_handed_back_only_by_a_worker_that_stops() {
    for (drains, cause, detail, is_handed_back) in [
        (true, Cause::Terminated, "ended by signal 15", true),
        (true, Cause::Terminated, "exit status 143; stderr ends: bye", true),
        (true, Cause::Other, "exit status 1", false),
        (true, Cause::Other, "exit status 143", false),
        (false, Cause::Terminated, "ended by signal 15", false),
    ] {
        let (mut harness, link) = WorkerHarness::native();
        harness.deliver(link, job(attempt_id(1, 1)));
        let run = harness.started()[0];
        if drains {
            harness.worker.drain(harness.now);
        }
        harness.worker.finished(
            run,
            Outcome::Failed { detail: detail.into(), result: None, retry: false, cause },
            harness.now,
        );
        harness.collect();
        let Some(Body::WorkerStatus(status)) = harness.sent().pop() else { panic!("no status after {detail}") };
        let is_refusal = status.cause.is_some_and(Cause::is_refusal);
        assert_eq!((status.retry, is_refusal), (is_handed_back, is_handed_back), "{detail}");
    }
}
