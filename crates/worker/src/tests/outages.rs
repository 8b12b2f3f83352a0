//! Tests of a worker whose master is away for a long time.

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

/// A worker that has joined the master M at host 1, and has finished a job while the link was down.
fn cut_off_with_a_result(masters: &[u8]) -> Harness {
    let mut harness = Harness::new(masters);
    if masters.is_empty() {
        harness.hear(reply("M", 1), 1);
        harness.pass(Duration::from_secs(3));
    }
    let link = harness.open();
    harness.say(link, welcome("M", Vec::new()));
    harness.say(link, job(one(1, 1)));
    let run = harness.started()[0];
    harness.take();
    harness.close(link);
    harness.finish(run, true);
    harness
}

/// Lets every attempt to connect run into its time limit, as it does when machines are switched off. Returns the times
/// at which the worker has called host 1 or has asked for masters.
fn outage(harness: &mut Harness, length: Duration) -> Vec<Time> {
    let end = harness.now + length;
    let mut calls = Vec::new();
    while harness.now < end {
        let effects = harness.take();
        if effects.is_empty() {
            harness.pass(harness.worker.deadline().expect("it goes on trying").since(harness.now));
        }
        for effect in effects {
            match effect {
                Effect::Output(Output::Datagram { .. }) => calls.push(harness.now),
                Effect::Output(Output::Open { link, address, within }) => {
                    calls.extend((address == at(1)).then_some(harness.now));
                    // The system repeats a SYN after one and after three seconds.
                    let repeats = [1, 3].map(Duration::from_secs).into_iter().filter(|after| *after < within);
                    calls.extend(repeats.filter(|_| address == at(1)).map(|after| harness.now + after));
                    harness.pass(within);
                    harness.refuse(link);
                }
                _ => {}
            }
        }
    }
    calls
}

/// Opens the next link to this host, and refuses all others before it.
fn reach(harness: &mut Harness, host: u8) -> LinkId {
    loop {
        while !harness.seen.iter().any(|effect| matches!(effect, Effect::Output(Output::Open { .. }))) {
            harness.pass(Duration::from_millis(50));
        }
        let (link, address) = harness.dialled();
        if address == at(host) {
            harness.take();
            harness.worker.opened(link, harness.now);
            harness.collect();
            return link;
        }
        harness.refuse(link);
    }
}

#[test]
fn a_lost_master_is_called_every_three_seconds_however_long_it_is_away() {
    for masters in [&[1][..], &[1, 2, 3, 4], &[]] {
        let calls = outage(&mut cut_off_with_a_result(masters), HOUR);
        let longest = calls.windows(2).map(|pair| pair[1].since(pair[0])).max().unwrap();
        assert!(longest <= Duration::from_secs(3), "{longest:?} with the masters {masters:?}");
    }
}

#[test]
fn a_discovery_ends_as_soon_as_the_lost_master_answers() {
    let mut harness = cut_off_with_a_result(&[]);
    outage(&mut harness, HOUR);
    harness.hear(reply("A", 2), 2);
    harness.hear(reply("M", 1), 1);
    harness.pass(Duration::ZERO);
    assert_eq!(harness.dialled().1, at(1));
}

#[test]
fn a_result_is_kept_at_another_master_and_delivered_to_its_own() {
    let mut harness = cut_off_with_a_result(&[1, 2]);
    let other = reach(&mut harness, 2);
    harness.say(other, welcome("N", vec![one(1, 1)]));
    assert!(!harness.said().iter().any(|body| matches!(body, Body::WorkerStatus(_))));
    harness.close(other);
    let own = reach(&mut harness, 1);
    let said = harness.said();
    let [Body::WorkerAlive(alive)] = &said[..] else { panic!("{said:?}") };
    assert_eq!(alive.native.as_ref().unwrap().jobs, [one(1, 1)], "the master must not start the job again");
    harness.say(own, welcome("M", Vec::new()));
    let said = harness.said();
    assert!(matches!(&said[0], Body::WorkerStatus(status) if status.ok && status.attempt == Some(one(1, 1))));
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
        let (mut harness, link) = Harness::native();
        harness.say(link, job(one(1, 1)));
        let run = harness.started()[0];
        if drains {
            harness.worker.drain(harness.now);
        }
        harness.worker.fails(run, cause);
        harness.worker.finished(
            run,
            Outcome::Failed { detail: detail.into(), result: None, retry: false },
            harness.now,
        );
        harness.collect();
        let Some(Body::WorkerStatus(status)) = harness.said().pop() else { panic!("no status after {detail}") };
        let is_refusal = sentences::of_status(&status).is_refusal();
        assert_eq!((status.retry, is_refusal), (is_handed_back, is_handed_back), "{detail}");
    }
}
