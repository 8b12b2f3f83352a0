//! Tests which links a worker keeps open to a third-party master, and how it returns from a borrower that never
//! releases it.

use super::*;

impl WorkerHarness {
    /// Creates a worker whose 2026/1 master at host 1 has lent it to host 7. Also returns the link on which it
    /// registered with host 7.
    fn registering() -> (WorkerHarness, LinkId) {
        let mut harness = WorkerHarness::new(&[1]);
        let link = harness.open();
        harness.deliver(link, Body::NoTask);
        let redirect = decode(br#"{"type":"command_redirect","payload":{"new_master_address":"10.0.0.7:9101"}}"#);
        harness.deliver(link, redirect.unwrap().body);
        let link = harness.open();
        assert!(matches!(harness.sent().last(), Some(Body::Register(_))));
        (harness, link)
    }

    fn has_closed(&self, link: LinkId) -> bool {
        self.seen.contains(&WorkerEffect::Close { link })
    }

    fn has_connected(&self) -> bool {
        self.seen.iter().any(|effect| matches!(effect, WorkerEffect::Output(Output::Open { .. })))
    }

    /// Answers NO_TASK for this many seconds, or until the worker leaves.
    fn decline(&mut self, link: LinkId, seconds: u64) {
        for _ in 0..seconds {
            if !self.has_closed(link) {
                self.deliver(link, Body::NoTask);
                self.advance(Duration::from_secs(1));
            }
        }
    }
}

#[test]
fn a_lent_worker_asks_for_work_on_the_link_of_its_registration() {
    for answer in [None, Some(ack(None))] {
        let (mut harness, link) = WorkerHarness::registering();
        match answer {
            Some(answer) => harness.deliver(link, answer),
            None => harness.advance(Duration::from_secs(1)),
        }
        assert!(!harness.has_closed(link) && !harness.has_connected());
        assert!(matches!(&harness.sent()[..], [Body::WorkerAlive(alive)] if alive.owner.is_some()));
    }
}

#[test]
fn a_borrower_that_closes_after_its_ack_is_asked_on_a_new_link() {
    let (mut harness, link) = WorkerHarness::registering();
    harness.deliver(link, ack(None));
    harness.take();
    harness.close(link);
    assert_eq!(harness.worker.master().map(|(address, _)| address), Some(&at(7)));
    harness.open();
    assert!(matches!(&harness.sent()[..], [Body::WorkerAlive(_)]));
}

#[test]
fn the_registration_link_still_accepts_tasks_and_moves_after_a_second_link_opens() {
    let (mut harness, first) = WorkerHarness::registering();
    harness.advance(Duration::from_secs(3));
    let second = harness.open();
    harness.deliver(second, Body::NoTask);
    assert!(!harness.has_closed(first));

    harness.deliver(first, query());
    let run = harness.started()[0];
    harness.take();
    harness.finish(run, true);
    let is_report =
        |effect: &WorkerEffect| matches!(effect, WorkerEffect::Output(Output::Send { link, .. }) if *link == first);
    assert!(harness.seen.iter().any(is_report), "{:?}", harness.seen);

    harness.deliver(first, decode(br#"{"type":"command_release","payload":{}}"#).unwrap().body);
    assert!(harness.has_closed(first) && harness.has_closed(second));
    assert_eq!(harness.take_connect().1, at(1));
}

#[test]
fn a_worker_keeps_its_link_to_its_only_master_however_seldom_that_pushes_a_task() {
    let mut harness = WorkerHarness::new(&[1]);
    let link = harness.open();
    for _ in 0..3 {
        harness.advance(Duration::from_secs(300));
        assert!(!harness.has_closed(link) && !harness.has_connected());
        harness.take();
        harness.deliver(link, query());
        let run = harness.started()[0];
        harness.finish(run, true);
    }
}

#[test]
fn a_silent_link_is_replaced_when_the_master_begins_to_answer_heartbeats() {
    let mut harness = WorkerHarness::new(&[1]);
    let link = harness.open();
    harness.advance(Duration::from_secs(20));
    harness.worker.master_alive(&at(1), harness.now);
    harness.collect();
    assert!(harness.has_closed(link));
    assert_eq!(harness.take_connect().1, at(1));
}

#[test]
fn a_worker_without_tasks_leaves_its_borrower_and_tells_its_owner() {
    let (mut harness, link) = WorkerHarness::registering();
    harness.decline(link, 25);
    harness.deliver(link, query());
    let run = harness.started()[0];
    harness.advance(Duration::from_secs(100));
    harness.finish(run, true);
    harness.decline(link, 29);
    assert!(!harness.has_closed(link), "the time counts from the end of the last task");

    harness.decline(link, 2);
    assert!(harness.has_closed(link));
    assert_eq!(harness.worker.master().map(|(address, _)| address), Some(&at(1)));
    let home = harness.open();
    assert!(matches!(harness.sent().last(), Some(Body::Returned(returned)) if returned.worker.as_str() == "W-1"));
    harness.advance(Duration::from_secs(1));
    assert!(harness.has_closed(home), "the owner takes that link for a master's");
    harness.open();
    assert!(matches!(&harness.sent()[..], [Body::WorkerAlive(alive)] if alive.owner.is_none()));
}

#[test]
fn a_worker_leaves_a_borrower_that_never_responds() {
    let (mut harness, _) = WorkerHarness::registering();
    harness.advance(Duration::from_secs(3));
    harness.open();
    harness.advance(Duration::from_secs(9));
    assert!(!harness.has_connected());
    harness.advance(Duration::from_secs(1));
    assert_eq!(harness.take_connect().1, at(1));
}

#[test]
fn a_native_borrower_keeps_an_idle_worker_of_a_third_party_owner() {
    let (mut harness, link) = WorkerHarness::registering();
    harness.deliver(link, ack(None));
    for _ in 0..100 {
        harness.deliver(link, welcome("M7", Vec::new()));
        harness.advance(Duration::from_secs(1));
    }
    assert!(!harness.has_closed(link));
}

#[test]
fn a_master_of_sprint_1_keeps_getting_heartbeats() {
    let mut harness = WorkerHarness::new(&[1]);
    for _ in 0..10 {
        let link = harness.open();
        harness.close(link);
        harness.worker.master_alive(&at(1), harness.now);
        harness.advance(Duration::from_secs(5));
    }
    assert!(!harness.seen.contains(&WorkerEffect::Notice(WorkerNotice::Unwatch(at(1)))));
    assert!(harness.logged("answers heartbeats, but") && !harness.logged("no master can be reached"));
}

#[test]
fn heartbeats_neither_end_a_task_nor_replace_the_request_for_the_next() {
    let (mut harness, link, run) = WorkerHarness::running_task();
    harness.worker.master_alive(&at(1), harness.now);
    harness.worker.master_timeout(&at(1), harness.now);
    harness.advance(Duration::from_secs(20));
    harness.finish(run, true);
    assert!(!harness.has_closed(link));

    harness.worker.master_alive(&at(1), harness.now);
    harness.deliver(link, ack(None));
    harness.take();
    harness.advance(Duration::from_secs(35));
    assert!(matches!(&harness.sent()[..], [Body::WorkerAlive(_)]));
}

#[test]
fn a_borrower_that_pushes_keeps_a_worker_only_with_steady_work() {
    for (pause, stays) in [(1, true), (3, false), (6, false), (20, false)] {
        let (mut harness, link) = WorkerHarness::registering();
        let has_stayed = (0..60 / pause).all(|_| {
            harness.take();
            harness.deliver(link, query());
            let run = harness.started()[0];
            harness.finish(run, true);
            harness.advance(Duration::from_secs(pause));
            !harness.has_closed(link)
        });
        assert_eq!(has_stayed, stays, "a task every {pause} s");
    }
}
