//! Tests of the worker. The course's test cases are named after their ids.

use std::time::Duration;

use mutirao_state_machine::worker_timing::{
    ANSWER_TIMEOUT, CONNECT_TIMEOUT, RECONNECT_BACKOFF, keepalive_interval, lost_after,
};
use mutirao_state_machine::{Outcome, Output, RunId, StateMachine, WorkerConfig};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use mutirao_wire::*;

use super::*;

mod adjustment;
mod desktop;
mod lifetime;
mod links;
mod outages;
mod ownership;
mod third_party;

const INTERVAL: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(6);

#[derive(Clone)]
struct WorkerHarness {
    worker: WorkerMachine,
    now: Time,
    seen: Vec<WorkerEffect>,
}

fn at(host: u8) -> Address {
    format!("10.0.0.{host}:9101").parse().unwrap()
}

fn attempt_id(job: u32, attempt: u32) -> Attempt {
    Attempt { job_id: JobId::new(format!("3fa9c1d2-1-{job}")).unwrap(), attempt }
}

fn job(attempt: Attempt) -> Body {
    let service = ServiceName::new("sleep").unwrap();
    let method = ServiceName::run();
    let params = Json::null();
    let timeout = Duration::from_secs(9);
    Body::Job(
        JobOrder { attempt, call: false, service, method, params, timeout, output: Watch::No, files: None }.into(),
    )
}

fn welcome(master: &str, drop: Vec<Attempt>) -> Body {
    let server_id = ServerId::new(master).unwrap();
    let name = master.to_owned();
    Body::WorkerWelcome(Box::new(WorkerWelcome {
        protocol: mutirao_wire::Protocol::OWN,
        server_id,
        name,
        timeout: TIMEOUT,
        failover: Vec::new(),
        drop,
        open: None,
        terms: None,
    }))
}

fn query() -> Body {
    Body::Query { user: Json::string("11111111111") }
}

fn ack(attempt: Option<Attempt>) -> Body {
    Body::StatusAck(Box::new(StatusAck { worker: None, attempt }))
}

fn reply(name: &str, host: u8) -> Datagram {
    Datagram::Reply(MasterOffer { name: name.to_owned(), address: at(host) })
}

impl WorkerHarness {
    fn new(masters: &[u8]) -> WorkerHarness {
        let masters = masters.iter().map(|host| at(*host)).collect();
        let config = WorkerConfig { masters, slots: 2, grace: Duration::from_secs(30) };
        let now = Time::ZERO + Duration::from_secs(1000);
        let me = ServerId::new("W-1").unwrap();
        let worker = WorkerMachine::new(config, me, "w".to_owned(), INTERVAL, TIMEOUT, 7, now);
        let mut harness = WorkerHarness { worker, now, seen: Vec::new() };
        harness.advance(Duration::ZERO);
        harness
    }

    fn collect(&mut self) {
        self.worker.check_invariants();
        while let Some(effect) = self.worker.poll_effect() {
            self.seen.push(effect);
        }
    }

    /// Advances the clock, ticking at each deadline.
    fn advance(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(due) = self.worker.deadline().filter(|due| *due <= end) {
            self.now = due.max(self.now);
            self.worker.tick(self.now);
            self.collect();
            assert!(self.worker.deadline().is_none_or(|due| due > self.now), "a tick leaves nothing due");
        }
        self.now = end;
    }

    fn take(&mut self) -> Vec<WorkerEffect> {
        std::mem::take(&mut self.seen)
    }

    /// Takes the single connection request made since the last call, and returns its link and address.
    fn take_connect(&mut self) -> (LinkId, Address) {
        let opens = self.seen.iter().filter_map(|effect| match effect {
            WorkerEffect::Output(Output::Open { link, address, .. }) => Some((*link, address.clone())),
            _ => None,
        });
        let all: Vec<_> = opens.collect();
        assert_eq!(all.len(), 1, "{:?}", self.seen);
        self.seen.retain(|effect| !matches!(effect, WorkerEffect::Output(Output::Open { .. })));
        all[0].clone()
    }

    fn open(&mut self) -> LinkId {
        let (link, _) = self.take_connect();
        self.worker.on_opened(link, self.now);
        self.collect();
        link
    }

    fn deliver(&mut self, link: LinkId, body: Body) {
        assert!(self.worker.on_message(link, None, body, self.now));
        self.collect();
    }

    fn sent(&mut self) -> Vec<Body> {
        let sends = self.take().into_iter();
        sends
            .filter_map(|effect| {
                if let WorkerEffect::Output(Output::Send { message, .. }) = effect { Some(message.body) } else { None }
            })
            .collect()
    }

    fn logged(&self, word: &str) -> bool {
        self.seen
            .iter()
            .any(|effect| matches!(effect, WorkerEffect::Output(Output::Log { text, .. }) if text.contains(word)))
    }

    fn started(&mut self) -> Vec<RunId> {
        let starts = self.seen.iter().filter_map(|effect| {
            if let WorkerEffect::Notice(WorkerNotice::Start(run)) = effect { Some(run.run) } else { None }
        });
        starts.collect()
    }

    fn stopped(&self) -> usize {
        self.seen.iter().filter(|effect| matches!(effect, WorkerEffect::Output(Output::StopRun { .. }))).count()
    }

    fn finish(&mut self, run: RunId, ok: bool) {
        let failed = || Outcome::Failed { detail: "no".to_owned(), result: None, retry: true, cause: Cause::Other };
        let outcome = if ok { Outcome::Ok(Json::null()) } else { failed() };
        self.worker.finished(run, outcome, self.now);
        self.collect();
    }

    fn close(&mut self, link: LinkId) {
        self.worker.on_closed(link, "closed by the peer", self.now);
        self.collect();
    }

    fn refuse(&mut self, link: LinkId) {
        self.worker.on_connect_failed(link, "refused", self.now);
        self.collect();
    }

    fn deliver_datagram(&mut self, datagram: Datagram, host: u8) {
        self.worker.on_datagram(format!("10.0.0.{host}:5000").parse().unwrap(), datagram, self.now);
        self.collect();
    }

    /// Accepts each link but never answers, until the worker gives up on the master. Records each timeout in `waits`.
    fn ignore_until_fallback(&mut self, waits: &mut Vec<Duration>) {
        while !self.logged("FALLBACK") {
            self.open();
            let started_at = self.now;
            let closed = |harness: &WorkerHarness| {
                harness.seen.iter().any(|effect| matches!(effect, WorkerEffect::Close { .. }))
            };
            self.take();
            while !closed(self) {
                self.advance(Duration::from_millis(50));
            }
            waits.push(self.now.since(started_at));
            while !self.logged("FALLBACK")
                && !self.seen.iter().any(|effect| matches!(effect, WorkerEffect::Output(Output::Open { .. })))
            {
                self.advance(Duration::from_millis(50));
            }
        }
    }

    /// A worker with a native master that has welcomed it.
    fn native() -> (WorkerHarness, LinkId) {
        let mut harness = WorkerHarness::new(&[1, 2]);
        let link = harness.open();
        harness.deliver(link, welcome("M1", Vec::new()));
        harness.take();
        (harness, link)
    }

    /// A worker that runs a task of a third-party master.
    fn running_task() -> (WorkerHarness, LinkId, RunId) {
        let mut harness = WorkerHarness::new(&[1]);
        let link = harness.open();
        harness.deliver(link, query());
        let run = harness.started()[0];
        harness.take();
        (harness, link, run)
    }
}

fn alive_jobs(body: &Body) -> Vec<Attempt> {
    let Body::WorkerAlive(alive) = body else { panic!("{body:?}") };
    alive.native.as_ref().unwrap().jobs.clone()
}

#[test]
fn s2_ct03_no_task_is_followed_by_alive_after_the_interval() {
    let mut harness = WorkerHarness::new(&[1]);
    let link = harness.open();
    assert!(matches!(harness.sent().as_slice(), [Body::WorkerAlive(_)]));
    harness.deliver(link, Body::NoTask);
    harness.advance(INTERVAL * 8 / 10);
    assert_eq!(harness.sent(), []);
    harness.advance(INTERVAL / 5);
    assert!(matches!(harness.sent().as_slice(), [Body::WorkerAlive(alive)] if alive.native.is_none()));
}

fn status_then_alive(ok: bool) {
    let (mut harness, link, run) = WorkerHarness::running_task();
    harness.finish(run, ok);
    let sent = harness.sent();
    assert!(matches!(sent.as_slice(), [Body::WorkerStatus(status)] if status.ok == ok), "{sent:?}");
    harness.deliver(link, ack(None));
    assert!(matches!(harness.sent().as_slice(), [Body::WorkerAlive(_)]), "at once after a task");
}

#[test]
fn s2_ct04_status_ok_then_ack() {
    status_then_alive(true);
}

#[test]
fn s2_ct05_status_nok_then_ack() {
    status_then_alive(false);
}

#[test]
fn s21_ct01_the_only_master_gets_a_connection_and_heartbeats() {
    let mut harness = WorkerHarness::new(&[]);
    assert!(harness.logged("DISCOVERY"));
    harness.deliver_datagram(reply("MASTER_X", 7), 7);
    harness.advance(Duration::from_secs(3));
    assert!(harness.logged("ELECTION") && harness.logged("CONNECTING"));
    assert_eq!(
        harness.seen.iter().filter(|effect| matches!(effect, WorkerEffect::Output(Output::Datagram { .. }))).count(),
        2
    );
    let link = harness.open();
    assert!(!harness.take().contains(&WorkerEffect::Notice(WorkerNotice::Watch(at(7)))));
    harness.deliver(link, Body::ElectionAccepted { master: "MASTER_X".to_owned() });
    assert!(harness.seen.contains(&WorkerEffect::Notice(WorkerNotice::Watch(at(7)))));
    assert!(matches!(harness.sent().as_slice(), [Body::WorkerAlive(_)]));
}

#[test]
fn s21_ct02_the_smallest_name_in_byte_order_is_elected() {
    let mut harness = WorkerHarness::new(&[]);
    for (name, host) in [("MASTER_2", 2), ("MASTER_10", 10), ("master_1", 1)] {
        harness.deliver_datagram(reply(name, host), host);
    }
    harness.advance(Duration::from_secs(3));
    assert!(harness.logged("MASTER_10, MASTER_2, master_1; elected MASTER_10"));
    let (link, address) = harness.take_connect();
    assert_eq!(address, at(10));
    harness.worker.on_opened(link, harness.now);
    harness.collect();
    assert!(matches!(harness.sent().as_slice(), [Body::ElectionAck { selected, .. }] if selected == "MASTER_10"));
    harness.advance(Duration::from_secs(5));
    assert!(
        matches!(harness.sent().as_slice(), [Body::WorkerAlive(_)]),
        "a master that ignores it is used all the same"
    );
}

#[test]
fn s21_ct03_nobody_answers() {
    let mut harness = WorkerHarness::new(&[]);
    harness.advance(Duration::from_secs(3));
    assert!(harness.logged("NO_MASTER_FOUND"));
    harness.take();
    harness.advance(Duration::from_secs(1));
    assert!(harness.logged("DISCOVERY"), "again after a second");
}

#[test]
fn the_fallback_is_tried_when_nobody_answers_and_does_not_shorten_the_delay() {
    let mut harness = WorkerHarness::new(&[]);
    harness.worker.set_fallback(Some(at(1)));
    harness.advance(Duration::from_secs(3));
    assert!(harness.logged("--master") && harness.logged(&format!("CONNECTING to {}", at(1))));
    harness.take();
    harness.worker.give_up("refuses", harness.now);
    harness.advance(Duration::from_millis(500));
    assert!(!harness.logged("DISCOVERY"));
    harness.advance(Duration::from_millis(500));
    assert!(harness.logged("DISCOVERY"));
}

#[test]
fn s21_ct04_the_elected_master_dies() {
    let mut harness = WorkerHarness::new(&[]);
    harness.deliver_datagram(reply("A", 1), 1);
    harness.deliver_datagram(reply("B", 2), 2);
    harness.advance(Duration::from_secs(3));
    let link = harness.open();
    harness.deliver(link, Body::ElectionAccepted { master: "A".to_owned() });
    harness.deliver(link, welcome("A", Vec::new()));
    harness.worker.master_timeout(&at(1), harness.now);
    harness.take();
    harness.advance(TIMEOUT);
    assert!(harness.logged("FALLBACK") && harness.logged("DISCOVERY"));
    assert!(harness.seen.contains(&WorkerEffect::Notice(WorkerNotice::Unwatch(at(1)))));
    harness.advance(Duration::from_secs(3));
    assert!(harness.logged("NO_MASTER_FOUND"), "earlier answers do not count any more");
}

#[test]
fn s21_ct05_datagrams_other_than_replies_are_ignored() {
    let mut harness = WorkerHarness::new(&[]);
    let before = harness.worker.clone();
    harness.deliver_datagram(Datagram::Find { master: None }, 1);
    harness.deliver_datagram(Datagram::Found(MasterOffer { name: "A".to_owned(), address: at(1) }), 1);
    harness.deliver_datagram(Datagram::Discovery { worker: ServerId::new("W-2").unwrap() }, 1);
    assert_eq!(harness.worker, before);
    harness.deliver_datagram(reply("B", 2), 2);
    harness.advance(Duration::from_secs(3));
    assert_eq!(harness.take_connect().1, at(2), "the others count");
}

#[test]
fn unreachable_masters_are_skipped_in_order_and_each_round_ends_with_a_backoff() {
    let mut harness = WorkerHarness::new(&[1, 2]);
    let (link, first) = harness.take_connect();
    assert_eq!(first, at(1));
    harness.worker.on_connect_failed(link, "refused", harness.now);
    harness.collect();
    assert!(harness.logged("FALLBACK"));
    harness.open();
    harness.take();
    harness.advance(Duration::from_secs(5));
    assert!(harness.logged("FALLBACK"), "no answer to ALIVE");
    assert_eq!(harness.worker.state().phase, WorkerPhase::BackingOff);
    harness.advance(Duration::from_millis(500));
    assert_eq!(harness.take_connect().1, at(1));
}

#[test]
fn a_dropped_link_is_reopened_at_once_and_then_with_backoff_until_timeout() {
    let (mut harness, link) = WorkerHarness::native();
    harness.close(link);
    let (link, address) = harness.take_connect();
    assert_eq!(address, at(1));
    harness.refuse(link);
    assert!(
        harness.seen.iter().all(|effect| !matches!(effect, WorkerEffect::Output(Output::Open { .. }))),
        "not at once again"
    );
    assert_eq!(harness.worker.state().phase, WorkerPhase::Reconnecting);
    harness.advance(Duration::from_millis(500));
    harness.take_connect();
    harness.advance(TIMEOUT);
    assert!(harness.logged("FALLBACK"));
    assert_eq!(harness.take_connect().1, at(2));
}

#[test]
fn results_are_resent_until_they_are_acknowledged() {
    let (mut harness, link) = WorkerHarness::native();
    harness.deliver(link, job(attempt_id(1, 1)));
    harness.deliver(link, job(attempt_id(2, 1)));
    harness.deliver(link, job(attempt_id(2, 1)));
    let runs = harness.started();
    assert_eq!(runs.len(), 2, "an attempt that is held is not started again");
    harness.take();
    harness.deliver(link, job(attempt_id(3, 1)));
    assert!(matches!(harness.sent().as_slice(), [Body::WorkerStatus(status)] if !status.ok && status.retry));
    harness.close(link);
    harness.finish(runs[0], true);
    harness.finish(runs[1], true);
    let link = harness.open();
    assert_eq!(alive_jobs(&harness.sent()[0]), [attempt_id(1, 1), attempt_id(2, 1)]);
    harness.deliver(link, welcome("M1", vec![attempt_id(2, 1)]));
    let sent = harness.sent();
    assert!(
        matches!(sent.as_slice(), [Body::WorkerStatus(status)] if status.attempt == Some(attempt_id(1, 1))),
        "{sent:?}"
    );
    harness.deliver(link, ack(Some(attempt_id(1, 1))));
    harness.worker.set_services(
        vec![ServiceOffer { name: ServiceName::run(), methods: vec![], idempotent: vec![] }],
        harness.now,
    );
    harness.collect();
    assert_eq!(alive_jobs(&harness.sent()[0]), []);
}

#[test]
fn joining_another_master_stops_the_running_attempts_for_good() {
    let (mut harness, link) = WorkerHarness::native();
    harness.deliver(link, job(attempt_id(1, 1)));
    harness.close(link);
    harness.take_connect();
    harness.advance(lost_after(TIMEOUT));
    assert_eq!(harness.stopped(), 0, "it goes on while no other master has taken the worker");
    let link = harness.open();
    harness.deliver(link, welcome("M2", Vec::new()));
    assert_eq!(harness.stopped(), 1);
    harness.take();
    harness.deliver(link, job(attempt_id(1, 1)));
    assert!(matches!(harness.sent().as_slice(), [Body::WorkerStatus(status)] if !status.ok && status.retry));
}

#[test]
fn stop_ends_a_run_without_reporting_it() {
    let (mut harness, link) = WorkerHarness::native();
    harness.deliver(link, job(attempt_id(1, 1)));
    let run = harness.started()[0];
    harness
        .deliver(link, Body::JobStop(Box::new(JobStop { attempt: attempt_id(1, 1), reason: "cancelled".to_owned() })));
    assert_eq!(harness.stopped(), 1);
    harness.take();
    harness.finish(run, true);
    assert_eq!(harness.sent(), []);
}

#[test]
fn calls_end_with_their_link() {
    let (mut harness, link) = WorkerHarness::native();
    let Body::Job(mut order) = job(Attempt { job_id: JobId::new("call-1").unwrap(), attempt: 1 }) else { panic!() };
    std::sync::Arc::make_mut(&mut order).call = true;
    harness.deliver(link, Body::Job(order));
    let run = harness.started()[0];
    assert_eq!(run.0 % 2, 0);
    harness.close(link);
    assert_eq!(harness.stopped(), 1);
    harness.finish(run, true);
    harness.open();
    assert_eq!(alive_jobs(&harness.sent()[0]), []);
}

#[test]
fn alive_is_sent_periodically_and_an_unanswered_one_causes_a_reconnect() {
    let (mut harness, link) = WorkerHarness::native();
    for _ in 0..5 {
        harness.advance(keepalive_interval(TIMEOUT));
        assert!(matches!(harness.sent().as_slice(), [Body::WorkerAlive(_)]));
        harness.deliver(link, welcome("M1", Vec::new()));
        assert_eq!(harness.sent(), []);
    }
    harness.advance(keepalive_interval(TIMEOUT) + ANSWER_TIMEOUT - Duration::from_micros(1));
    assert!(matches!(harness.sent().as_slice(), [Body::WorkerAlive(_)]));
    harness.advance(Duration::from_micros(1));
    assert!(harness.seen.contains(&WorkerEffect::Close { link }), "a link without an answer is closed");
    assert_eq!(harness.take_connect().1, at(1), "at once, and nobody else");
    assert!(!harness.logged("FALLBACK"));
    harness.advance(TIMEOUT);
    assert!(harness.logged("FALLBACK"), "it held no jobs, so it tries another master");
}

#[test]
fn a_worker_with_jobs_reconnects_at_a_fixed_interval_until_its_master_gives_up() {
    let (mut harness, link) = WorkerHarness::native();
    harness.deliver(link, job(attempt_id(1, 1)));
    let started_at = harness.now;
    harness.close(link);
    let mut link = harness.take_connect().0;
    let mut swallowed = 0;
    while harness.now.since(started_at) + CONNECT_TIMEOUT + RECONNECT_BACKOFF < lost_after(TIMEOUT) {
        // The connection attempt is lost in the partition.
        harness.advance(CONNECT_TIMEOUT);
        harness.refuse(link);
        harness.advance(RECONNECT_BACKOFF);
        let (next, address) = harness.take_connect();
        assert_eq!(address, at(1));
        link = next;
        swallowed += 1;
    }
    assert_eq!(swallowed, 7, "10 s divided by 1.25 s");
    assert!(!harness.logged("FALLBACK"));
    assert_eq!(harness.stopped(), 0);
    let mut resumed = harness.clone();
    resumed.worker.on_opened(link, resumed.now);
    resumed.collect();
    assert_eq!(alive_jobs(&resumed.sent()[0]), [attempt_id(1, 1)]);
    harness.advance(lost_after(TIMEOUT));
    assert!(harness.logged("FALLBACK"));
}

#[test]
fn a_master_that_refuses_at_once_is_retried_about_once_a_second() {
    let (mut harness, link) = WorkerHarness::native();
    harness.deliver(link, job(attempt_id(1, 1)));
    harness.close(link);
    let started_at = harness.now;
    let mut calls = Vec::new();
    while calls.len() < 6 {
        let link = harness.take_connect().0;
        calls.push(harness.now.since(started_at));
        harness.refuse(link);
        while !harness.seen.iter().any(|effect| matches!(effect, WorkerEffect::Output(Output::Open { .. }))) {
            harness.advance(Duration::from_millis(10));
        }
    }
    let gaps: Vec<u128> = calls.windows(2).map(|pair| (pair[1] - pair[0]).as_millis()).collect();
    assert_eq!(gaps, [250, 500, 1000, 1000, 1000]);
}

#[test]
fn a_slow_master_is_waited_for_longer_each_time() {
    let (mut harness, link) = WorkerHarness::native();
    harness.close(link);
    let mut waits = Vec::new();
    harness.ignore_until_fallback(&mut waits);
    assert_eq!(waits[..2], [1, 2].map(Duration::from_secs), "{waits:?}");
    // The timeout grows with the round-trip time, but a single late answer has little effect.
    let (mut harness, link) = WorkerHarness::native();
    harness.advance(keepalive_interval(TIMEOUT));
    let until = |harness: &WorkerHarness| harness.worker.deadline().unwrap().since(harness.now);
    assert_eq!(until(&harness), ANSWER_TIMEOUT);
    harness.advance(Duration::from_millis(900));
    harness.deliver(link, welcome("M1", Vec::new()));
    harness.advance(keepalive_interval(TIMEOUT) - Duration::from_millis(900));
    assert_eq!(
        until(&harness),
        ANSWER_TIMEOUT,
        "a single late answer at most doubles the first time, which was almost 0"
    );
}

#[test]
fn a_master_that_closes_after_each_answer_gets_a_new_link_for_each_exchange() {
    let (mut harness, link, run) = WorkerHarness::running_task();
    harness.close(link);
    harness.advance(INTERVAL * 5);
    assert_eq!(harness.take(), [], "nothing is to be said before the task is done");
    harness.finish(run, true);
    let link = harness.open();
    assert!(matches!(harness.sent().as_slice(), [Body::WorkerStatus(_)]));
    harness.close(link);
    let link = harness.open();
    assert!(matches!(harness.sent().as_slice(), [Body::WorkerAlive(_)]));
    harness.deliver(link, Body::NoTask);
    harness.close(link);
    harness.advance(INTERVAL);
    harness.open();
    assert!(!harness.logged("FALLBACK"));
}

#[test]
fn closing_after_each_answer_causes_no_backoff() {
    let mut harness = WorkerHarness::new(&[1]);
    for nth in 0..20 {
        // The master closes the link after sending QUERY. The worker sends STATUS on a new link, and then ALIVE after
        // the ACK. The master closes that link too, without answering the ALIVE.
        let link = harness.open();
        harness.deliver(link, query());
        let run = harness.started()[0];
        harness.take();
        harness.close(link);
        harness.finish(run, true);
        let link = harness.open();
        harness.deliver(link, ack(None));
        harness.take();
        harness.close(link);
        assert_eq!(harness.seen.len(), 1, "task {nth}: the next link is called at once: {:?}", harness.seen);
    }
}

#[test]
fn tasks_that_are_pushed_while_one_runs_wait_and_are_all_done() {
    let (mut harness, link, mut run) = WorkerHarness::running_task();
    for _ in 0..2 {
        harness.deliver(link, query());
    }
    assert_eq!(harness.take(), [WorkerEffect::Notice(WorkerNotice::MasterPushes(at(1)))], "one at a time");
    for acknowledges in [true, false] {
        harness.finish(run, true);
        assert!(matches!(harness.sent().as_slice(), [Body::WorkerStatus(_)]));
        if acknowledges {
            harness.deliver(link, ack(None));
        } else {
            harness.advance(Duration::from_millis(249));
            assert_eq!(harness.take(), [], "never two lines in one read");
            harness.advance(Duration::from_millis(1));
        }
        run = harness.started()[0];
        assert_eq!(harness.sent(), []);
    }
    harness.finish(run, true);
    assert!(matches!(harness.sent().as_slice(), [Body::WorkerStatus(_)]));
    harness.deliver(link, ack(None));
    assert!(matches!(harness.sent().as_slice(), [Body::WorkerAlive(_)]), "none waits any more");
}

#[test]
fn pushed_tasks_are_dropped_with_their_link() {
    let (mut harness, link, run) = WorkerHarness::running_task();
    harness.deliver(link, query());
    harness.close(link);
    harness.finish(run, true);
    let link = harness.open();
    assert!(matches!(harness.sent().as_slice(), [Body::WorkerStatus(_)]));
    harness.deliver(link, ack(None));
    assert!(matches!(harness.sent().as_slice(), [Body::WorkerAlive(_)]));
}

#[test]
fn ack_to_alive_is_answered_by_a_request_and_keepalive_by_pong() {
    let mut harness = WorkerHarness::new(&[1]);
    let link = harness.open();
    harness.take();
    harness.deliver(link, ack(None));
    assert!(matches!(harness.sent().as_slice(), [Body::TaskRequest { .. }]));
    harness.advance(Duration::from_secs(5));
    assert_eq!(harness.sent(), []);
    harness.deliver(link, Body::KeepAlive);
    assert!(matches!(harness.sent().as_slice(), [Body::Pong { .. }]));
    harness.deliver(link, query());
    assert_eq!(harness.started().len(), 1, "a pushed task is taken while idle");
    harness.deliver(link, query());
    assert_eq!(harness.started().len(), 1, "and the next one waits while it runs");
}

#[test]
fn a_master_that_never_acknowledges_is_asked_again_after_five_seconds() {
    let (mut harness, _, run) = WorkerHarness::running_task();
    harness.finish(run, true);
    harness.take();
    harness.advance(Duration::from_secs(5));
    assert!(matches!(harness.sent().as_slice(), [Body::WorkerAlive(_)]));
}

#[test]
fn draining_takes_nothing_new_and_ends_when_all_is_acknowledged() {
    let (mut harness, link) = WorkerHarness::native();
    harness.deliver(link, job(attempt_id(1, 1)));
    let run = harness.started()[0];
    harness.take();
    harness.worker.drain(harness.now);
    harness.collect();
    let sent = harness.sent();
    assert!(matches!(&sent[0], Body::WorkerAlive(alive) if alive.native.as_ref().unwrap().slots == 0));
    harness.deliver(link, job(attempt_id(2, 1)));
    assert!(matches!(harness.sent().as_slice(), [Body::WorkerStatus(status)] if status.retry));
    harness.finish(run, true);
    assert!(!harness.seen.contains(&WorkerEffect::Notice(WorkerNotice::Drained)));
    harness.deliver(link, ack(Some(attempt_id(1, 1))));
    assert!(
        harness.seen.contains(&WorkerEffect::Notice(WorkerNotice::Drained))
            && harness.seen.contains(&WorkerEffect::Close { link })
    );
    assert!(harness.sent().iter().any(|body| matches!(body, Body::Leave { .. })));
    assert_eq!(harness.worker.deadline(), None);
}

#[test]
fn a_push_only_master_is_left_after_thirty_seconds_of_silence() {
    let mut harness = WorkerHarness::new(&[1, 2]);
    let link = harness.open();
    harness.deliver(link, query());
    let run = harness.started()[0];
    harness.finish(run, true);
    for _ in 0..5 {
        harness.advance(Duration::from_secs(10));
        harness.deliver(link, Body::KeepAlive);
    }
    assert!(!harness.logged("FALLBACK"), "KEEPALIVE shows that it lives");
    harness.advance(Duration::from_secs(29));
    assert!(!harness.logged("FALLBACK"));
    harness.advance(Duration::from_secs(15));
    assert!(harness.logged("FALLBACK"));
    assert_eq!(harness.take_connect().1, at(2));
}

#[test]
fn a_leaving_worker_waits_for_an_ack_only_for_the_answer_timeout() {
    let owed = || {
        let mut harness = WorkerHarness::new(&[1]);
        let link = harness.open();
        harness.deliver(link, query());
        let run = harness.started()[0];
        harness.finish(run, true);
        harness.advance(Duration::from_secs(2));
        harness.take();
        (harness, link)
    };
    let (mut harness, _) = owed();
    harness.worker.drain(harness.now);
    harness.advance(Duration::from_millis(2900));
    assert!(!harness.seen.contains(&WorkerEffect::Notice(WorkerNotice::Drained)), "the ACK may still come");
    harness.advance(Duration::from_millis(200));
    assert!(harness.seen.contains(&WorkerEffect::Notice(WorkerNotice::Drained)));

    let (mut harness, link) = owed();
    harness.worker.drain(harness.now);
    harness.deliver(link, ack(None));
    assert!(harness.seen.contains(&WorkerEffect::Notice(WorkerNotice::Drained)), "the ACK ends it at once");

    let (mut harness, link) = owed();
    let order = WorkerMove {
        kind: MoveKind::Redirect,
        target: Some(at(2)),
        target_id: None,
        target_name: None,
        dialect: None,
        registers: false,
        native: None,
    };
    harness.deliver(link, Body::Move(Box::new(order)));
    harness.advance(Duration::from_millis(3100));
    assert_eq!(harness.take_connect().1, at(2));
}

#[test]
fn a_pending_ack_does_not_extend_the_grace_period() {
    let mut harness = WorkerHarness::new(&[1]);
    let link = harness.open();
    harness.deliver(link, query());
    let run = harness.started()[0];
    harness.worker.drain(harness.now);
    // The task ends one second before the grace period does, while the ACK timeout is five seconds.
    harness.advance(Duration::from_secs(29));
    harness.finish(run, true);
    assert!(!harness.seen.contains(&WorkerEffect::Notice(WorkerNotice::Drained)));
    harness.advance(Duration::from_secs(1));
    assert!(harness.seen.contains(&WorkerEffect::Notice(WorkerNotice::Drained)));
}

#[test]
fn draining_ends_at_once_when_idle_and_at_the_latest_after_the_grace() {
    let (mut harness, _) = WorkerHarness::native();
    harness.worker.drain(harness.now);
    harness.collect();
    assert!(harness.seen.contains(&WorkerEffect::Notice(WorkerNotice::Drained)));

    let (mut harness, link) = WorkerHarness::native();
    harness.deliver(link, job(attempt_id(1, 1)));
    for drain_calls in 1..=2 {
        harness.worker.drain(harness.now);
        harness.collect();
        assert_eq!(
            harness.seen.contains(&WorkerEffect::Notice(WorkerNotice::Drained)),
            drain_calls == 2,
            "the second call ends the wait"
        );
    }
    assert_eq!(harness.stopped(), 1);
    assert!(harness.sent().iter().any(|body| matches!(body, Body::Leave { .. })));

    let (mut harness, link, _) = WorkerHarness::running_task();
    harness.worker.drain(harness.now);
    harness.advance(Duration::from_secs(29));
    assert!(!harness.seen.contains(&WorkerEffect::Notice(WorkerNotice::Drained)));
    harness.advance(Duration::from_secs(1));
    assert!(
        harness.seen.contains(&WorkerEffect::Notice(WorkerNotice::Drained))
            && harness.seen.contains(&WorkerEffect::Close { link })
    );
    assert_eq!(harness.stopped(), 1);
}

#[test]
fn the_first_alive_fits_one_read_and_the_rest_follows_the_welcome() {
    let offers: Vec<ServiceOffer> = (0..100)
        .map(|nth| ServiceOffer {
            name: ServiceName::new(format!("service-{nth}")).unwrap(),
            methods: vec![ServiceName::run()],
            idempotent: Vec::new(),
        })
        .collect();
    let services = |body: &Body| {
        let Body::WorkerAlive(alive) = body else { panic!("{body:?}") };
        alive.native.as_ref().map_or(0, |native| native.services.len())
    };
    let mut harness = WorkerHarness::new(&[1]);
    harness.worker.set_listen_address(Some("192.168.100.200:65535".parse().unwrap()));
    harness.worker.set_services(offers, harness.now);
    let link = harness.open();
    let sent = harness.sent();
    let mut line = Vec::new();
    Edge::outbound(None).render(&Message::plain(sent[0].clone()), &mut line);
    assert!(line.len() <= 1024, "{} bytes", line.len());
    assert!((1..100).contains(&services(&sent[0])));
    harness.deliver(link, welcome("M1", Vec::new()));
    assert_eq!(harness.sent().iter().map(services).collect::<Vec<_>>(), [100]);
    harness.deliver(link, welcome("M1", Vec::new()));
    assert_eq!(harness.sent(), [], "once");
    harness.close(link);
    harness.open();
    assert_eq!(services(&harness.sent()[0]), 100, "a master that is known to be native is told all at once");
}

#[test]
fn many_named_resources_are_sent_only_after_the_welcome() {
    let names: Vec<String> = (0..20).map(|nth| format!("python3-{nth}=1")).collect();
    let has = serde_json::json!({"MEMORY": 1024, "NAMED": names, "SHELL": {"CONDA": true}, "CHECKPOINTS": true});
    let line = serde_json::json!({"WORKER": "ALIVE", "WORKER_UUID": "W", "SLOTS": 1, "SERVICES": [], "HAS": has});
    let resources_in = |body: &Body| {
        let Body::WorkerAlive(alive) = body else { panic!("{body:?}") };
        *alive.native.clone().unwrap().resources.unwrap()
    };
    let resources = resources_in(&decode(line.to_string().as_bytes()).unwrap().body);
    let mut harness = WorkerHarness::new(&[1]);
    harness.worker.set_resources(resources.clone());
    let link = harness.open();
    assert_eq!(
        resources_in(&harness.sent()[0]),
        needs::WorkerResources { named: Default::default(), shell: None, ..resources.clone() }
    );
    harness.deliver(link, welcome("M1", Vec::new()));
    assert_eq!(resources_in(&harness.sent()[0]), resources);
}

#[test]
fn a_master_with_a_timeout_below_the_interval_gets_alive_often_enough() {
    let mut harness = WorkerHarness::new(&[1]);
    let link = harness.open();
    let timeout = Duration::from_secs(1);
    assert!(timeout < INTERVAL);
    let welcome = || match welcome("M", Vec::new()) {
        Body::WorkerWelcome(welcome) => Body::WorkerWelcome(Box::new(WorkerWelcome { timeout, ..*welcome })),
        other => panic!("{other:?}"),
    };
    harness.deliver(link, welcome());
    let mut last_alive = harness.now;
    let started_at = harness.now;
    harness.take();
    while harness.now < started_at + Duration::from_secs(20) {
        harness.advance(Duration::from_millis(20));
        if harness.sent().iter().any(|body| matches!(body, Body::WorkerAlive(_))) {
            last_alive = harness.now;
            harness.deliver(link, welcome());
        }
        assert!(harness.now.since(last_alive) < timeout, "silent for {:?}", harness.now.since(last_alive));
    }
}

#[test]
fn a_master_with_another_protocol_number_gets_its_results_but_no_slots_until_it_is_upgraded() {
    let reported_slots = |sent: &[Body]| {
        sent.iter()
            .rev()
            .find_map(|body| if let Body::WorkerAlive(it) = body { Some(it.native.as_ref()?.slots) } else { None })
    };
    let (mut harness, link) = WorkerHarness::native();
    harness.deliver(link, job(attempt_id(1, 1)));
    let run = harness.started()[0];
    let reconnect = |harness: &mut WorkerHarness, link, protocol| {
        harness.close(link);
        harness.advance(Duration::from_millis(300));
        let link = harness.open();
        harness.take();
        let Body::WorkerWelcome(welcome) = welcome("M1", Vec::new()) else { unreachable!() };
        harness.deliver(link, Body::WorkerWelcome(Box::new(WorkerWelcome { protocol, ..*welcome })));
        link
    };
    let link = reconnect(&mut harness, link, mutirao_wire::Protocol(1));
    assert!(harness.logged("upgrade master M1"));
    assert_eq!(reported_slots(&harness.sent()), Some(0));
    harness.deliver(link, job(attempt_id(2, 1)));
    assert!(harness.started().is_empty());
    harness.finish(run, true);
    assert!(harness.sent().iter().any(|body| matches!(body, Body::WorkerStatus(status) if status.ok)));

    reconnect(&mut harness, link, mutirao_wire::Protocol::OWN);
    assert_eq!(reported_slots(&harness.sent()), Some(2));
}
