//! Tests of the worker, with the cases of the classroom under their names.

use std::time::Duration;

use mutirao_state_machine::worker_timing::{AGAIN, ANSWER, DIAL, lost_after, pace};
use mutirao_state_machine::{Outcome, Output, RunId, StateMachine, WorkerConfig};
use mutirao_wire::cause::{Cause, Extra};
use mutirao_wire::sentences;
use mutirao_wire::time::Time;
use mutirao_wire::*;

use super::*;

mod adjustment;
mod assignment;
mod desktop;
mod ends;
mod links;
mod outages;
mod strangers;

const INTERVAL: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(6);

#[derive(Clone)]
struct Harness {
    worker: Worker,
    now: Time,
    seen: Vec<Effect>,
}

fn at(host: u8) -> Address {
    format!("10.0.0.{host}:9101").parse().unwrap()
}

fn one(job: u32, attempt: u32) -> Attempt {
    Attempt { job_id: JobId::new(format!("3fa9c1d2-1-{job}")).unwrap(), attempt }
}

fn job(attempt: Attempt) -> Body {
    let service = ServiceName::new("sleep").unwrap();
    let method = ServiceName::run();
    let params = Json::null();
    let timeout = Duration::from_secs(9);
    Body::Job(JobOrder { attempt, call: false, service, method, params, timeout, output: Watch::No }.into())
}

fn welcome(master: &str, drop: Vec<Attempt>) -> Body {
    let server_id = ServerId::new(master).unwrap();
    let name = master.to_owned();
    Body::WorkerWelcome(Box::new(WorkerWelcome {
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

impl Harness {
    fn new(masters: &[u8]) -> Harness {
        let masters = masters.iter().map(|host| at(*host)).collect();
        let config = WorkerConfig { masters, slots: 2, grace: Duration::from_secs(30) };
        let now = Time::ZERO + Duration::from_secs(1000);
        let me = ServerId::new("W-1").unwrap();
        let worker = Worker::new(config, me, "w".to_owned(), INTERVAL, TIMEOUT, 7, now);
        let mut harness = Harness { worker, now, seen: Vec::new() };
        harness.pass(Duration::ZERO);
        harness
    }

    fn collect(&mut self) {
        self.worker.check_invariants();
        while let Some(mut effect) = self.worker.poll_effect() {
            if let Effect::Output(Output::Send { message, .. }) = &mut effect
                && let (Some(Extra::Facts(facts)), Body::WorkerStatus(status)) =
                    (message.body.take_extra(), &message.body)
                && facts.cause().is_refusal()
            {
                assert_eq!(Some(sentences::of_status(status)), facts.stated, "earlier releases look for the words");
            }
            self.seen.push(effect);
        }
    }

    /// Advances the time, and stops at each deadline.
    fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(due) = self.worker.deadline().filter(|due| *due <= end) {
            self.now = due.max(self.now);
            self.worker.tick(self.now);
            self.collect();
            assert!(self.worker.deadline().is_none_or(|due| due > self.now), "a tick leaves nothing due");
        }
        self.now = end;
    }

    fn take(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.seen)
    }

    /// The only link that was requested since the last call, and its address.
    fn dialled(&mut self) -> (LinkId, Address) {
        let opens = self.seen.iter().filter_map(|effect| match effect {
            Effect::Output(Output::Open { link, address, .. }) => Some((*link, address.clone())),
            _ => None,
        });
        let all: Vec<_> = opens.collect();
        assert_eq!(all.len(), 1, "{:?}", self.seen);
        self.seen.retain(|effect| !matches!(effect, Effect::Output(Output::Open { .. })));
        all[0].clone()
    }

    fn open(&mut self) -> LinkId {
        let (link, _) = self.dialled();
        self.worker.opened(link, self.now);
        self.collect();
        link
    }

    fn say(&mut self, link: LinkId, body: Body) {
        assert!(self.worker.message(link, None, body, self.now));
        self.collect();
    }

    fn said(&mut self) -> Vec<Body> {
        let sends = self.take().into_iter();
        sends
            .filter_map(|effect| {
                if let Effect::Output(Output::Send { message, .. }) = effect { Some(message.body) } else { None }
            })
            .collect()
    }

    fn logged(&self, word: &str) -> bool {
        self.seen.iter().any(|effect| matches!(effect, Effect::Output(Output::Log { text, .. }) if text.contains(word)))
    }

    fn started(&mut self) -> Vec<RunId> {
        let starts = self
            .seen
            .iter()
            .filter_map(|effect| if let Effect::Notice(Notice::Start(run)) = effect { Some(run.run) } else { None });
        starts.collect()
    }

    fn stopped(&self) -> usize {
        self.seen.iter().filter(|effect| matches!(effect, Effect::Output(Output::StopRun { .. }))).count()
    }

    fn finish(&mut self, run: RunId, ok: bool) {
        let failed = || Outcome::Failed { detail: "no".to_owned(), result: None, retry: true };
        let outcome = if ok { Outcome::Ok(Json::null()) } else { failed() };
        self.worker.finished(run, outcome, self.now);
        self.collect();
    }

    fn close(&mut self, link: LinkId) {
        self.worker.closed(link, "closed by the peer", self.now);
        self.collect();
    }

    fn refuse(&mut self, link: LinkId) {
        self.worker.refused(link, "refused", self.now);
        self.collect();
    }

    fn hear(&mut self, datagram: Datagram, host: u8) {
        self.worker.datagram(format!("10.0.0.{host}:5000").parse().unwrap(), datagram, self.now);
        self.collect();
    }

    /// Accepts each link and answers nothing until the master is given up. Records how long the worker waited for each
    /// answer.
    fn say_nothing(&mut self, waits: &mut Vec<Duration>) {
        while !self.logged("FALLBACK") {
            self.open();
            let begun = self.now;
            let closed = |harness: &Harness| harness.seen.iter().any(|effect| matches!(effect, Effect::Close { .. }));
            self.take();
            while !closed(self) {
                self.pass(Duration::from_millis(50));
            }
            waits.push(self.now.since(begun));
            while !self.logged("FALLBACK")
                && !self.seen.iter().any(|effect| matches!(effect, Effect::Output(Output::Open { .. })))
            {
                self.pass(Duration::from_millis(50));
            }
        }
    }

    /// A worker with a native master that has welcomed it.
    fn native() -> (Harness, LinkId) {
        let mut harness = Harness::new(&[1, 2]);
        let link = harness.open();
        harness.say(link, welcome("M1", Vec::new()));
        harness.take();
        (harness, link)
    }

    /// A worker that runs a task of a foreign master.
    fn at_work() -> (Harness, LinkId, RunId) {
        let mut harness = Harness::new(&[1]);
        let link = harness.open();
        harness.say(link, query());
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
    let mut harness = Harness::new(&[1]);
    let link = harness.open();
    assert!(matches!(harness.said().as_slice(), [Body::WorkerAlive(_)]));
    harness.say(link, Body::NoTask);
    harness.pass(INTERVAL * 8 / 10);
    assert_eq!(harness.said(), []);
    harness.pass(INTERVAL / 5);
    assert!(matches!(harness.said().as_slice(), [Body::WorkerAlive(alive)] if alive.native.is_none()));
}

fn status_then_alive(ok: bool) {
    let (mut harness, link, run) = Harness::at_work();
    harness.finish(run, ok);
    let said = harness.said();
    assert!(matches!(said.as_slice(), [Body::WorkerStatus(status)] if status.ok == ok), "{said:?}");
    harness.say(link, ack(None));
    assert!(matches!(harness.said().as_slice(), [Body::WorkerAlive(_)]), "at once after a task");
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
fn s21_ct01_one_master_is_connected_to_and_heartbeaten() {
    let mut harness = Harness::new(&[]);
    assert!(harness.logged("DISCOVERY"));
    harness.hear(reply("MASTER_X", 7), 7);
    harness.pass(Duration::from_secs(3));
    assert!(harness.logged("ELECTION") && harness.logged("CONNECTING"));
    assert_eq!(
        harness.seen.iter().filter(|effect| matches!(effect, Effect::Output(Output::Datagram { .. }))).count(),
        2
    );
    let link = harness.open();
    assert!(!harness.take().contains(&Effect::Notice(Notice::Watch(at(7)))));
    harness.say(link, Body::ElectionAccepted { master: "MASTER_X".to_owned() });
    assert!(harness.seen.contains(&Effect::Notice(Notice::Watch(at(7)))));
    assert!(matches!(harness.said().as_slice(), [Body::WorkerAlive(_)]));
}

#[test]
fn s21_ct02_the_smallest_name_in_byte_order_is_elected() {
    let mut harness = Harness::new(&[]);
    for (name, host) in [("MASTER_2", 2), ("MASTER_10", 10), ("master_1", 1)] {
        harness.hear(reply(name, host), host);
    }
    harness.pass(Duration::from_secs(3));
    assert!(harness.logged("MASTER_10, MASTER_2, master_1; elected MASTER_10"));
    let (link, address) = harness.dialled();
    assert_eq!(address, at(10));
    harness.worker.opened(link, harness.now);
    harness.collect();
    assert!(matches!(harness.said().as_slice(), [Body::ElectionAck { selected, .. }] if selected == "MASTER_10"));
    harness.pass(Duration::from_secs(5));
    assert!(
        matches!(harness.said().as_slice(), [Body::WorkerAlive(_)]),
        "a master that ignores it is used all the same"
    );
}

#[test]
fn s21_ct03_nobody_answers() {
    let mut harness = Harness::new(&[]);
    harness.pass(Duration::from_secs(3));
    assert!(harness.logged("NO_MASTER_FOUND"));
    harness.take();
    harness.pass(Duration::from_secs(1));
    assert!(harness.logged("DISCOVERY"), "again after a second");
}

#[test]
fn the_fallback_is_called_when_nobody_answers_and_does_not_shorten_the_pause() {
    let mut harness = Harness::new(&[]);
    harness.worker.set_fallback(Some(at(1)));
    harness.pass(Duration::from_secs(3));
    assert!(harness.logged("--master") && harness.logged(&format!("CONNECTING to {}", at(1))));
    harness.take();
    harness.worker.give_up("refuses", harness.now);
    harness.pass(Duration::from_millis(500));
    assert!(!harness.logged("DISCOVERY"));
    harness.pass(Duration::from_millis(500));
    assert!(harness.logged("DISCOVERY"));
}

#[test]
fn s21_ct04_the_elected_master_dies() {
    let mut harness = Harness::new(&[]);
    harness.hear(reply("A", 1), 1);
    harness.hear(reply("B", 2), 2);
    harness.pass(Duration::from_secs(3));
    let link = harness.open();
    harness.say(link, Body::ElectionAccepted { master: "A".to_owned() });
    harness.say(link, welcome("A", Vec::new()));
    harness.worker.master_timeout(&at(1), harness.now);
    harness.take();
    harness.pass(TIMEOUT);
    assert!(harness.logged("FALLBACK") && harness.logged("DISCOVERY"));
    assert!(harness.seen.contains(&Effect::Notice(Notice::Unwatch(at(1)))));
    harness.pass(Duration::from_secs(3));
    assert!(harness.logged("NO_MASTER_FOUND"), "earlier answers do not count any more");
}

#[test]
fn s21_ct05_what_is_no_reply_changes_nothing() {
    let mut harness = Harness::new(&[]);
    let before = harness.worker.clone();
    harness.hear(Datagram::Find { master: None }, 1);
    harness.hear(Datagram::Found(MasterOffer { name: "A".to_owned(), address: at(1) }), 1);
    harness.hear(Datagram::Discovery { worker: ServerId::new("W-2").unwrap() }, 1);
    assert_eq!(harness.worker, before);
    harness.hear(reply("B", 2), 2);
    harness.pass(Duration::from_secs(3));
    assert_eq!(harness.dialled().1, at(2), "the others count");
}

#[test]
fn refused_or_silent_masters_are_passed_over_in_order_and_a_round_ends_in_a_pause() {
    let mut harness = Harness::new(&[1, 2]);
    let (link, first) = harness.dialled();
    assert_eq!(first, at(1));
    harness.worker.refused(link, "refused", harness.now);
    harness.collect();
    assert!(harness.logged("FALLBACK"));
    harness.open();
    harness.take();
    harness.pass(Duration::from_secs(5));
    assert!(harness.logged("FALLBACK"), "no answer to ALIVE");
    assert_eq!(harness.worker.state().phase, Phase::Pausing);
    harness.pass(Duration::from_millis(500));
    assert_eq!(harness.dialled().1, at(1));
}

#[test]
fn a_link_that_dropped_is_redialled_at_once_and_then_with_backoff_until_timeout() {
    let (mut harness, link) = Harness::native();
    harness.close(link);
    let (link, address) = harness.dialled();
    assert_eq!(address, at(1));
    harness.refuse(link);
    assert!(
        harness.seen.iter().all(|effect| !matches!(effect, Effect::Output(Output::Open { .. }))),
        "not at once again"
    );
    assert_eq!(harness.worker.state().phase, Phase::Away);
    harness.pass(Duration::from_millis(500));
    harness.dialled();
    harness.pass(TIMEOUT);
    assert!(harness.logged("FALLBACK"));
    assert_eq!(harness.dialled().1, at(2));
}

#[test]
fn results_are_kept_and_said_again_until_they_are_acknowledged() {
    let (mut harness, link) = Harness::native();
    harness.say(link, job(one(1, 1)));
    harness.say(link, job(one(2, 1)));
    harness.say(link, job(one(2, 1)));
    let runs = harness.started();
    assert_eq!(runs.len(), 2, "an attempt that is held is not started again");
    harness.take();
    harness.say(link, job(one(3, 1)));
    assert!(matches!(harness.said().as_slice(), [Body::WorkerStatus(status)] if !status.ok && status.retry));
    harness.close(link);
    harness.finish(runs[0], true);
    harness.finish(runs[1], true);
    let link = harness.open();
    assert_eq!(alive_jobs(&harness.said()[0]), [one(1, 1), one(2, 1)]);
    harness.say(link, welcome("M1", vec![one(2, 1)]));
    let said = harness.said();
    assert!(matches!(said.as_slice(), [Body::WorkerStatus(status)] if status.attempt == Some(one(1, 1))), "{said:?}");
    harness.say(link, ack(Some(one(1, 1))));
    harness
        .worker
        .offers(vec![ServiceOffer { name: ServiceName::run(), methods: vec![], idempotent: vec![] }], harness.now);
    harness.collect();
    assert_eq!(alive_jobs(&harness.said()[0]), []);
}

#[test]
fn what_runs_for_one_master_is_stopped_when_another_takes_the_worker_and_is_never_run_again() {
    let (mut harness, link) = Harness::native();
    harness.say(link, job(one(1, 1)));
    harness.close(link);
    harness.dialled();
    harness.pass(lost_after(TIMEOUT));
    assert_eq!(harness.stopped(), 0, "it goes on while no other master has taken the worker");
    let link = harness.open();
    harness.say(link, welcome("M2", Vec::new()));
    assert_eq!(harness.stopped(), 1);
    harness.take();
    harness.say(link, job(one(1, 1)));
    assert!(matches!(harness.said().as_slice(), [Body::WorkerStatus(status)] if !status.ok && status.retry));
}

#[test]
fn stop_stops_and_the_end_of_the_run_is_swallowed() {
    let (mut harness, link) = Harness::native();
    harness.say(link, job(one(1, 1)));
    let run = harness.started()[0];
    harness.say(link, Body::JobStop(Box::new(JobStop { attempt: one(1, 1), reason: "cancelled".to_owned() })));
    assert_eq!(harness.stopped(), 1);
    harness.take();
    harness.finish(run, true);
    assert_eq!(harness.said(), []);
}

#[test]
fn calls_end_with_their_link() {
    let (mut harness, link) = Harness::native();
    let Body::Job(mut order) = job(Attempt { job_id: JobId::new("call-1").unwrap(), attempt: 1 }) else { panic!() };
    std::sync::Arc::make_mut(&mut order).call = true;
    harness.say(link, Body::Job(order));
    let run = harness.started()[0];
    assert_eq!(run.0 % 2, 0);
    harness.close(link);
    assert_eq!(harness.stopped(), 1);
    harness.finish(run, true);
    harness.open();
    assert_eq!(alive_jobs(&harness.said()[0]), []);
}

#[test]
fn a_native_master_hears_alive_at_a_pace_and_is_called_anew_when_it_does_not_answer() {
    let (mut harness, link) = Harness::native();
    for _ in 0..5 {
        harness.pass(pace(TIMEOUT));
        assert!(matches!(harness.said().as_slice(), [Body::WorkerAlive(_)]));
        harness.say(link, welcome("M1", Vec::new()));
        assert_eq!(harness.said(), []);
    }
    harness.pass(pace(TIMEOUT) + ANSWER - Duration::from_micros(1));
    assert!(matches!(harness.said().as_slice(), [Body::WorkerAlive(_)]));
    harness.pass(Duration::from_micros(1));
    assert!(harness.seen.contains(&Effect::Close { link }), "a link without an answer is closed");
    assert_eq!(harness.dialled().1, at(1), "at once, and nobody else");
    assert!(!harness.logged("FALLBACK"));
    harness.pass(TIMEOUT);
    assert!(harness.logged("FALLBACK"), "it held no jobs, so it tries another master");
}

#[test]
fn who_holds_jobs_calls_its_master_at_a_fixed_pace_until_it_is_lost_there() {
    let (mut harness, link) = Harness::native();
    harness.say(link, job(one(1, 1)));
    let begun = harness.now;
    harness.close(link);
    let mut link = harness.dialled().0;
    let mut swallowed = 0;
    while harness.now.since(begun) + DIAL + AGAIN < lost_after(TIMEOUT) {
        // The cut swallows the attempt to connect.
        harness.pass(DIAL);
        harness.refuse(link);
        harness.pass(AGAIN);
        let (next, address) = harness.dialled();
        assert_eq!(address, at(1));
        link = next;
        swallowed += 1;
    }
    assert_eq!(swallowed, 7, "10 s divided by 1.25 s");
    assert!(!harness.logged("FALLBACK"));
    assert_eq!(harness.stopped(), 0);
    let mut resumed = harness.clone();
    resumed.worker.opened(link, resumed.now);
    resumed.collect();
    assert_eq!(alive_jobs(&resumed.said()[0]), [one(1, 1)]);
    harness.pass(lost_after(TIMEOUT));
    assert!(harness.logged("FALLBACK"));
}

#[test]
fn a_master_that_refuses_at_once_is_called_about_once_a_second() {
    let (mut harness, link) = Harness::native();
    harness.say(link, job(one(1, 1)));
    harness.close(link);
    let begun = harness.now;
    let mut calls = Vec::new();
    while calls.len() < 6 {
        let link = harness.dialled().0;
        calls.push(harness.now.since(begun));
        harness.refuse(link);
        while !harness.seen.iter().any(|effect| matches!(effect, Effect::Output(Output::Open { .. }))) {
            harness.pass(Duration::from_millis(10));
        }
    }
    let gaps: Vec<u128> = calls.windows(2).map(|pair| (pair[1] - pair[0]).as_millis()).collect();
    assert_eq!(gaps, [250, 500, 1000, 1000, 1000]);
}

#[test]
fn a_slow_master_is_waited_for_longer_each_time() {
    let (mut harness, link) = Harness::native();
    harness.close(link);
    let mut waits = Vec::new();
    harness.say_nothing(&mut waits);
    assert_eq!(waits[..2], [1, 2].map(Duration::from_secs), "{waits:?}");
    // Slow answers lengthen the wait in proportion, and a single late one changes little.
    let (mut harness, link) = Harness::native();
    harness.pass(pace(TIMEOUT));
    let until = |harness: &Harness| harness.worker.deadline().unwrap().since(harness.now);
    assert_eq!(until(&harness), ANSWER);
    harness.pass(Duration::from_millis(900));
    harness.say(link, welcome("M1", Vec::new()));
    harness.pass(pace(TIMEOUT) - Duration::from_millis(900));
    assert_eq!(until(&harness), ANSWER, "a single late answer at most doubles the first time, which was almost 0");
}

#[test]
fn a_foreign_master_that_closes_after_each_answer_is_called_for_each_exchange() {
    let (mut harness, link, run) = Harness::at_work();
    harness.close(link);
    harness.pass(INTERVAL * 5);
    assert_eq!(harness.take(), [], "nothing is to be said before the task is done");
    harness.finish(run, true);
    let link = harness.open();
    assert!(matches!(harness.said().as_slice(), [Body::WorkerStatus(_)]));
    harness.close(link);
    let link = harness.open();
    assert!(matches!(harness.said().as_slice(), [Body::WorkerAlive(_)]));
    harness.say(link, Body::NoTask);
    harness.close(link);
    harness.pass(INTERVAL);
    harness.open();
    assert!(!harness.logged("FALLBACK"));
}

#[test]
fn closes_after_many_answers_in_a_row_slow_nothing_down() {
    let mut harness = Harness::new(&[1]);
    for nth in 0..20 {
        // The master sends QUERY and closes. STATUS goes on a new link, which ends after the ACK. ALIVE was sent on the
        // link that ended.
        let link = harness.open();
        harness.say(link, query());
        let run = harness.started()[0];
        harness.take();
        harness.close(link);
        harness.finish(run, true);
        let link = harness.open();
        harness.say(link, ack(None));
        harness.take();
        harness.close(link);
        assert_eq!(harness.seen.len(), 1, "task {nth}: the next link is called at once: {:?}", harness.seen);
    }
}

#[test]
fn tasks_that_are_pushed_while_one_runs_wait_and_are_all_done() {
    let (mut harness, link, mut run) = Harness::at_work();
    for _ in 0..2 {
        harness.say(link, query());
    }
    assert_eq!(harness.take(), [Effect::Notice(Notice::Pushes(at(1)))], "one at a time");
    for acknowledges in [true, false] {
        harness.finish(run, true);
        assert!(matches!(harness.said().as_slice(), [Body::WorkerStatus(_)]));
        if acknowledges {
            harness.say(link, ack(None));
        } else {
            harness.pass(Duration::from_millis(249));
            assert_eq!(harness.take(), [], "never two lines in one read");
            harness.pass(Duration::from_millis(1));
        }
        run = harness.started()[0];
        assert_eq!(harness.said(), []);
    }
    harness.finish(run, true);
    assert!(matches!(harness.said().as_slice(), [Body::WorkerStatus(_)]));
    harness.say(link, ack(None));
    assert!(matches!(harness.said().as_slice(), [Body::WorkerAlive(_)]), "none waits any more");
}

#[test]
fn what_a_link_has_pushed_ends_with_it() {
    let (mut harness, link, run) = Harness::at_work();
    harness.say(link, query());
    harness.close(link);
    harness.finish(run, true);
    let link = harness.open();
    assert!(matches!(harness.said().as_slice(), [Body::WorkerStatus(_)]));
    harness.say(link, ack(None));
    assert!(matches!(harness.said().as_slice(), [Body::WorkerAlive(_)]));
}

#[test]
fn ack_to_alive_is_answered_by_a_request_and_keepalive_by_pong() {
    let mut harness = Harness::new(&[1]);
    let link = harness.open();
    harness.take();
    harness.say(link, ack(None));
    assert!(matches!(harness.said().as_slice(), [Body::TaskRequest { .. }]));
    harness.pass(Duration::from_secs(5));
    assert_eq!(harness.said(), []);
    harness.say(link, Body::KeepAlive);
    assert!(matches!(harness.said().as_slice(), [Body::Pong { .. }]));
    harness.say(link, query());
    assert_eq!(harness.started().len(), 1, "a pushed task is taken while idle");
    harness.say(link, query());
    assert_eq!(harness.started().len(), 1, "and the next one waits while it runs");
}

#[test]
fn a_master_that_never_acknowledges_is_asked_again_after_five_seconds() {
    let (mut harness, _, run) = Harness::at_work();
    harness.finish(run, true);
    harness.take();
    harness.pass(Duration::from_secs(5));
    assert!(matches!(harness.said().as_slice(), [Body::WorkerAlive(_)]));
}

#[test]
fn draining_takes_nothing_new_and_ends_when_all_is_acknowledged() {
    let (mut harness, link) = Harness::native();
    harness.say(link, job(one(1, 1)));
    let run = harness.started()[0];
    harness.take();
    harness.worker.drain(harness.now);
    harness.collect();
    let said = harness.said();
    assert!(matches!(&said[0], Body::WorkerAlive(alive) if alive.native.as_ref().unwrap().slots == 0));
    harness.say(link, job(one(2, 1)));
    assert!(matches!(harness.said().as_slice(), [Body::WorkerStatus(status)] if status.retry));
    harness.finish(run, true);
    assert!(!harness.seen.contains(&Effect::Notice(Notice::Drained)));
    harness.say(link, ack(Some(one(1, 1))));
    assert!(harness.seen.contains(&Effect::Notice(Notice::Drained)) && harness.seen.contains(&Effect::Close { link }));
    assert!(harness.said().iter().any(|body| matches!(body, Body::Leave { .. })));
    assert_eq!(harness.worker.deadline(), None);
}

#[test]
fn a_master_that_only_pushes_is_left_when_nothing_came_for_half_a_minute() {
    let mut harness = Harness::new(&[1, 2]);
    let link = harness.open();
    harness.say(link, query());
    let run = harness.started()[0];
    harness.finish(run, true);
    for _ in 0..5 {
        harness.pass(Duration::from_secs(10));
        harness.say(link, Body::KeepAlive);
    }
    assert!(!harness.logged("FALLBACK"), "KEEPALIVE shows that it lives");
    harness.pass(Duration::from_secs(29));
    assert!(!harness.logged("FALLBACK"));
    harness.pass(Duration::from_secs(15));
    assert!(harness.logged("FALLBACK"));
    assert_eq!(harness.dialled().1, at(2));
}

#[test]
fn who_drains_or_goes_while_an_ack_is_owed_waits_for_it_no_longer_than_for_any_answer() {
    let owed = || {
        let mut harness = Harness::new(&[1]);
        let link = harness.open();
        harness.say(link, query());
        let run = harness.started()[0];
        harness.finish(run, true);
        harness.pass(Duration::from_secs(2));
        harness.take();
        (harness, link)
    };
    let (mut harness, _) = owed();
    harness.worker.drain(harness.now);
    harness.pass(Duration::from_millis(2900));
    assert!(!harness.seen.contains(&Effect::Notice(Notice::Drained)), "the ACK may still come");
    harness.pass(Duration::from_millis(200));
    assert!(harness.seen.contains(&Effect::Notice(Notice::Drained)));

    let (mut harness, link) = owed();
    harness.worker.drain(harness.now);
    harness.say(link, ack(None));
    assert!(harness.seen.contains(&Effect::Notice(Notice::Drained)), "the ACK ends it at once");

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
    harness.say(link, Body::Move(Box::new(order)));
    harness.pass(Duration::from_millis(3100));
    assert_eq!(harness.dialled().1, at(2));
}

#[test]
fn an_ack_that_is_owed_does_not_prolong_the_grace() {
    let mut harness = Harness::new(&[1]);
    let link = harness.open();
    harness.say(link, query());
    let run = harness.started()[0];
    harness.worker.drain(harness.now);
    // The task ends a second before the grace does, and the ACK would have five.
    harness.pass(Duration::from_secs(29));
    harness.finish(run, true);
    assert!(!harness.seen.contains(&Effect::Notice(Notice::Drained)));
    harness.pass(Duration::from_secs(1));
    assert!(harness.seen.contains(&Effect::Notice(Notice::Drained)));
}

#[test]
fn draining_ends_at_once_when_idle_and_at_the_latest_after_the_grace() {
    let (mut harness, _) = Harness::native();
    harness.worker.drain(harness.now);
    harness.collect();
    assert!(harness.seen.contains(&Effect::Notice(Notice::Drained)));

    let (mut harness, link) = Harness::native();
    harness.say(link, job(one(1, 1)));
    for told in 1..=2 {
        harness.worker.drain(harness.now);
        harness.collect();
        assert_eq!(harness.seen.contains(&Effect::Notice(Notice::Drained)), told == 2, "the second call ends the wait");
    }
    assert_eq!(harness.stopped(), 1);
    assert!(harness.said().iter().any(|body| matches!(body, Body::Leave { .. })));

    let (mut harness, link, _) = Harness::at_work();
    harness.worker.drain(harness.now);
    harness.pass(Duration::from_secs(29));
    assert!(!harness.seen.contains(&Effect::Notice(Notice::Drained)));
    harness.pass(Duration::from_secs(1));
    assert!(harness.seen.contains(&Effect::Notice(Notice::Drained)) && harness.seen.contains(&Effect::Close { link }));
    assert_eq!(harness.stopped(), 1);
}

#[test]
fn the_first_alive_is_one_read_of_a_classroom_program_and_the_rest_is_told_after_the_welcome() {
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
    let mut harness = Harness::new(&[1]);
    harness.worker.listens_at(Some("192.168.100.200:65535".parse().unwrap()));
    harness.worker.offers(offers, harness.now);
    let link = harness.open();
    let said = harness.said();
    let mut line = Vec::new();
    Edge::outbound(None).render(&Message::plain(said[0].clone()), &mut line);
    assert!(line.len() <= 1024, "{} bytes", line.len());
    assert!((1..100).contains(&services(&said[0])));
    harness.say(link, welcome("M1", Vec::new()));
    assert_eq!(harness.said().iter().map(services).collect::<Vec<_>>(), [100]);
    harness.say(link, welcome("M1", Vec::new()));
    assert_eq!(harness.said(), [], "once");
    harness.close(link);
    harness.open();
    assert_eq!(services(&harness.said()[0]), 100, "a master that is known to be native is told all at once");
}

#[test]
fn a_stock_with_many_names_comes_without_them_in_the_first_alive_and_whole_after_the_welcome() {
    let names: Vec<String> = (0..20).map(|nth| format!("python3-{nth}=1")).collect();
    let has = serde_json::json!({"MEMORY": 1024, "NAMED": names, "CHECKPOINTS": true});
    let line = serde_json::json!({"WORKER": "ALIVE", "WORKER_UUID": "W", "SLOTS": 1, "SERVICES": [], "HAS": has});
    let stock_in = |body: &Body| {
        let Body::WorkerAlive(alive) = body else { panic!("{body:?}") };
        alive.native.clone().unwrap().take_stock().unwrap()
    };
    let stock = stock_in(&decode(line.to_string().as_bytes()).unwrap().body);
    let mut harness = Harness::new(&[1]);
    harness.worker.set_stock(stock.clone());
    let link = harness.open();
    assert_eq!(stock_in(&harness.said()[0]), needs::Stock { named: Default::default(), ..stock.clone() });
    harness.say(link, welcome("M1", Vec::new()));
    assert_eq!(stock_in(&harness.said()[0]), stock);
}

#[test]
fn a_master_with_less_patience_than_the_interval_hears_of_its_worker_often_enough() {
    let mut harness = Harness::new(&[1]);
    let link = harness.open();
    let patience = Duration::from_secs(1);
    assert!(patience < INTERVAL);
    let welcome = || match welcome("M", Vec::new()) {
        Body::WorkerWelcome(welcome) => Body::WorkerWelcome(Box::new(WorkerWelcome { timeout: patience, ..*welcome })),
        other => panic!("{other:?}"),
    };
    harness.say(link, welcome());
    let mut heard = harness.now;
    let begun = harness.now;
    harness.take();
    while harness.now < begun + Duration::from_secs(20) {
        harness.pass(Duration::from_millis(20));
        if harness.said().iter().any(|body| matches!(body, Body::WorkerAlive(_))) {
            heard = harness.now;
            harness.say(link, welcome());
        }
        assert!(harness.now.since(heard) < patience, "silent for {:?}", harness.now.since(heard));
    }
}
