//! Tests of the queue.

use std::time::Duration;

use mutirao_state_machine::attempts::{Loss, Process};
use mutirao_state_machine::{
    JobEnd, JobNumber, JobSpec, JobWrite, LogLevel, Outcome, Output, QueueConfig, StateMachine, StoredJob, StoredState,
    Ticket,
};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Attempt, Durability, ErrorAnswer, ErrorCode, EventKind, JOBS_PAGE, JobId, JobOptions, JobOrder, JobRef, JobStatus,
    JobView, JobsQuery, Json, NamesQuery, ServerId, ServiceName, Submit, literal,
};

use super::{Finish, Notice, Queue, Submitted};

mod after;
mod batches;
mod datasets;
mod records;
mod reschedule;
mod retry;
mod shown;
mod spans;
mod starts;
mod time_left;

const SECOND: Duration = Duration::from_secs(1);

fn name(text: &str) -> ServiceName {
    ServiceName::new(text).unwrap()
}

fn worker(text: &str) -> ServerId {
    ServerId::new(text).unwrap()
}

pub(super) fn job(service: &str) -> Submit {
    Submit::new(name(service), ServiceName::run(), Json::new(r#"{"n":1}"#).unwrap())
}

fn keyed(key: &str) -> Submit {
    Submit { key: Some(key.to_owned()), ..job("query") }
}

fn done() -> Outcome {
    Outcome::Ok(Json::new("42").unwrap())
}

fn failed(detail: &str) -> Outcome {
    Outcome::Failed { detail: detail.to_owned(), result: None, retry: true }
}

fn hopeless(detail: &str) -> Outcome {
    Outcome::Failed { detail: detail.to_owned(), result: Some(Json::new("\"why\"").unwrap()), retry: false }
}

type Effect = mutirao_state_machine::Effect<Notice>;

/// A queue with a clock, and the effects since the last check.
struct Harness {
    queue: Queue,
    now: Time,
    effects: Vec<Effect>,
    /// The ticket of the last write.
    last: Ticket,
}

impl Harness {
    fn new(config: QueueConfig) -> Harness {
        let queue = Queue::new(config, &worker("3fa9c1d2-0000-4000-8000-000000000000"), 7);
        Harness { queue, now: Time::ZERO + SECOND * 1000, effects: Vec::new(), last: Ticket(0) }
    }

    fn memory() -> Harness {
        Harness::new(QueueConfig { durability: Durability::Memory, ..QueueConfig::default() })
    }

    fn durable() -> Harness {
        Harness::new(QueueConfig::default())
    }

    /// Takes the effects of the last input, and checks the state.
    fn collect(&mut self) {
        while let Some(effect) = self.queue.poll_effect() {
            if let Effect::Output(Output::Write { ticket, .. }) = &effect {
                assert_eq!(ticket.0, self.last.0 + 1, "tickets count 1, 2, 3");
                self.last = *ticket;
            }
            self.effects.push(effect);
        }
        self.queue.check_invariants();
    }

    /// The effects since the last call.
    fn effects(&mut self) -> Vec<Effect> {
        self.collect();
        std::mem::take(&mut self.effects)
    }

    fn submit(&mut self, submit: Submit) -> JobNumber {
        match self.queue.submit(submit, self.now) {
            Ok(Submitted::New(number)) => {
                self.collect();
                number
            }
            other => panic!("{other:?}"),
        }
    }

    fn refused(&mut self, submit: Submit) -> ErrorAnswer {
        let before = self.queue.clone();
        let error = self.queue.submit(submit, self.now).unwrap_err();
        self.collect();
        assert_eq!(before.counts(), self.queue.counts(), "a refused submission changes nothing");
        error
    }

    fn start(&mut self, number: JobNumber, by: &str) -> JobOrder {
        let order = self.queue.start(number, &worker(by), self.now).expect("it waits");
        self.collect();
        order
    }

    /// Starts a job, lets the disk store that, and forgets the effects.
    fn begin(&mut self, number: JobNumber, by: &str) -> JobOrder {
        let order = self.start(number, by);
        self.written();
        self.effects();
        order
    }

    fn finish(&mut self, attempt: &Attempt, by: &str, outcome: Outcome) -> Finish {
        let finish = self.queue.finish(attempt, &worker(by), outcome, self.now);
        self.collect();
        finish
    }

    fn written(&mut self) {
        self.queue.written(self.last, self.now);
        self.collect();
    }

    fn write_failed(&mut self, from: u64, through: u64) {
        self.queue.write_failed(Ticket(from), Ticket(through), "no space left", self.now);
        self.collect();
    }

    /// Advances the time, with a tick whenever one is due.
    fn pass(&mut self, duration: Duration) {
        let until = self.now + duration;
        while let Some(due) = self.queue.deadline().filter(|due| *due <= until) {
            self.now = self.now.max(due);
            self.queue.tick(self.now);
            self.collect();
        }
        self.now = until;
        self.queue.tick(self.now);
        self.collect();
    }

    fn view(&self, number: JobNumber) -> JobView {
        self.queue.view(number, self.now, true).expect("it is kept")
    }

    fn status(&self, number: JobNumber) -> JobStatus {
        self.view(number).status
    }

    fn reason(&self, number: JobNumber) -> String {
        self.view(number).reason.unwrap_or_default()
    }

    fn next(&self) -> Vec<JobNumber> {
        self.queue.waiting().map(|(_, _, number)| number).collect()
    }
}

fn writes(effects: &[Effect]) -> Vec<&JobWrite> {
    effects
        .iter()
        .filter_map(|effect| match effect {
            Effect::Output(Output::Write { write, .. }) => Some(&**write),
            _ => None,
        })
        .collect()
}

fn events(effects: &[Effect]) -> Vec<(EventKind, &str)> {
    effects
        .iter()
        .filter_map(|effect| match effect {
            Effect::Event { kind, detail, .. } | Effect::Notice(Notice::Ended { kind, detail, .. }) => {
                Some((*kind, detail.as_str()))
            }
            _ => None,
        })
        .collect()
}

fn unwanted(effects: &[Effect]) -> Vec<(u32, &str, &str)> {
    effects
        .iter()
        .filter_map(|effect| match effect {
            Effect::Notice(Notice::Unwanted { attempt, worker, reason }) => {
                Some((attempt.attempt, worker.as_str(), reason.as_str()))
            }
            _ => None,
        })
        .collect()
}

fn stored(number: JobNumber, spec: JobSpec, state: StoredState, age: Duration, state_age: Duration) -> StoredJob {
    StoredJob { number, spec, state, age, state_age }
}

fn spec(delay: Duration, priority: u8) -> JobSpec {
    let Submit { service, method, params, .. } = job("query");
    JobSpec { service, method, params, priority, delay, timeout: SECOND * 10, attempts: 3, key: Some("k".into()) }
}

// ---- acceptance -------------------------------------------------------------------------------------------------

#[test]
fn in_memory_a_job_is_accepted_and_settled_at_once_and_nothing_is_written() {
    let mut harness = Harness::memory();
    let number = harness.submit(job("query"));
    assert!(harness.effects().is_empty() && harness.queue.is_accepted(number));
    let order = harness.start(number, "W1");
    assert_eq!(order.attempt.job_id.as_str(), "3fa9c1d2-7-0");
    assert_eq!((order.attempt.attempt, order.params.as_str(), order.timeout), (1, r#"{"n":1}"#, SECOND * 600));
    assert_eq!(harness.reason(number), "on worker W1 for 0.0 s");
    assert_eq!(harness.finish(&order.attempt, "W1", done()), Finish::Recorded(number));
    let effects = harness.effects();
    let event = "job 3fa9c1d2-7-0 (query.run) is OK by worker W1, attempt 1";
    assert_eq!(events(&effects), [(EventKind::JobEnded, event)]);
    assert_eq!(effects.last(), Some(&Effect::Notice(Notice::Settled(number))));
    let view = harness.view(number);
    assert_eq!((view.status, view.attempt, view.worker.as_ref().map(ServerId::as_str)), (JobStatus::Ok, 1, Some("W1")));
    assert_eq!((view.result, view.reason), (Json::new("42"), None));
    assert_eq!(harness.last, Ticket(0));
}

#[test]
fn a_job_waits_only_when_its_put_is_written() {
    let mut harness = Harness::durable();
    let number = harness.submit(keyed("a"));
    let effects = harness.effects();
    let [Effect::Output(Output::Write { ticket: Ticket(1), write })] = &effects[..] else { panic!("{effects:?}") };
    let JobWrite::Put { number: put, spec } = &**write else { panic!("{write:?}") };
    assert_eq!((*put, spec.key.as_deref(), spec.attempts, spec.timeout), (number, Some("a"), 3, SECOND * 600));
    assert_eq!(harness.next(), []);
    assert!(harness.queue.start(number, &worker("W1"), harness.now).is_none());
    assert!(!harness.queue.is_settled(number) && harness.queue.view(number, harness.now, false).is_none());
    assert_eq!(harness.queue.cancel(number, harness.now).unwrap_err().code, ErrorCode::WrongState);
    assert_eq!(harness.queue.submit(keyed("a"), harness.now), Ok(Submitted::Known(number)));
    harness.written();
    assert_eq!(harness.effects(), [Effect::Notice(Notice::Accepted(number))]);
    assert!(harness.queue.is_settled(number));
    assert_eq!(harness.next(), [number]);
}

#[test]
fn a_put_that_fails_refuses_the_job_and_leaves_nothing() {
    let mut harness = Harness::durable();
    let empty = harness.queue.clone();
    let number = harness.submit(keyed("a"));
    harness.effects();
    harness.write_failed(1, 1);
    let effects = harness.effects();
    assert_eq!(events(&effects)[0].0, EventKind::StoreFailed);
    let Some(Effect::Notice(Notice::Refused { number: gone, error })) = effects.last() else { panic!("{effects:?}") };
    assert_eq!((*gone, &error.code, error.retry), (number, &ErrorCode::StoreFailed, true));
    assert!(error.detail.contains("no space left"), "{}", error.detail);
    assert_eq!(harness.queue.find(&JobRef::Key("a".to_owned())), None);
    assert_eq!((harness.queue.bytes(), harness.queue.counts()), (0, empty.counts()));
}

#[test]
fn an_ill_disk_refuses_at_once_but_for_one_probe_a_second() {
    let mut harness = Harness::durable();
    harness.submit(job("query"));
    harness.write_failed(1, 1);
    harness.effects();
    let error = harness.refused(job("query"));
    assert!(error.code == ErrorCode::StoreFailed && error.detail.contains("no space left"), "{error:?}");
    harness.pass(SECOND);
    let probe = harness.submit(job("query"));
    assert_eq!(harness.refused(job("query")).code, ErrorCode::StoreFailed, "one probe at a time");
    harness.write_failed(2, 2);
    let effects = harness.effects();
    assert!(events(&effects).is_empty(), "one event an episode: {effects:?}");
    assert!(
        effects
            .iter()
            .any(|effect| matches!(effect, Effect::Notice(Notice::Refused { number, .. }) if *number == probe))
    );
    harness.pass(SECOND);
    let probe = harness.submit(job("query"));
    harness.effects();
    harness.written();
    let effects = harness.effects();
    assert_eq!(effects[0], Effect::Notice(Notice::Accepted(probe)));
    assert_eq!(events(&effects), [(EventKind::StoreWell, "the disk writes again")]);
    harness.submit(job("query"));
}

#[test]
fn a_slow_disk_is_told_once_and_with_how_long_it_was_when_that_is_over() {
    let mut harness = Harness::durable();
    let first = harness.submit(job("query"));
    harness.pass(SECOND * 3);
    harness.submit(job("query"));
    harness.pass(SECOND / 2);
    let slow = "the disk is slow: its oldest write has been under way for";
    assert_eq!(events(&harness.effects()), [(EventKind::StoreSlow, format!("{slow} 1.0 s").as_str())]);
    assert_eq!(harness.queue.disk_trouble(harness.now), Some(format!("{slow} 3.5 s")));
    assert!(!harness.queue.is_accepted(first) && harness.queue.view(first, harness.now, true).is_none());
    harness.written();
    let effects = harness.effects();
    assert_eq!(events(&effects), [(EventKind::StoreWell, "the disk keeps up again; it was slow for 3.5 s")]);
    assert!(harness.queue.is_accepted(first) && harness.queue.disk_trouble(harness.now).is_none());

    let order = harness.begin(first, "W1");
    harness.finish(&order.attempt, "W1", done());
    harness.pass(SECOND * 2);
    let query = JobsQuery { list: true, status: None, service: None, after: None };
    let listed = harness.queue.list(&query, harness.now).0;
    let reason = listed[0].reason.as_deref().unwrap();
    assert_eq!(listed[0].status, JobStatus::Running);
    assert_eq!(reason, format!("its end is being written to the disk; {slow} 2.0 s"));
}

#[test]
fn a_full_queue_says_what_it_is_full_of() {
    let config = QueueConfig { max_jobs: 2, durability: Durability::Memory, ..QueueConfig::default() };
    let mut harness = Harness::new(config.clone());
    let first = harness.submit(job("query"));
    harness.submit(Submit { delay: SECOND, ..job("query") });
    let error = harness.refused(job("query"));
    assert_eq!((error.code, error.retry), (ErrorCode::QueueFull, true));
    assert_eq!(error.detail, "the queue is full: 2 jobs wait or run, and --max-jobs is 2");
    let order = harness.start(first, "W1");
    assert_eq!(harness.refused(job("query")).code, ErrorCode::QueueFull);
    harness.finish(&order.attempt, "W1", done());
    harness.submit(job("query"));

    let mut harness = Harness::new(QueueConfig { max_jobs: 1000, max_bytes: 64 << 10, ..config });
    let long = Submit { params: Json::string(&"x".repeat(30_000)), ..job("query") };
    harness.submit(long.clone());
    harness.submit(long.clone());
    let error = harness.refused(long);
    assert_eq!(error.code, ErrorCode::QueueFull);
    let bytes = 2 * (200 + 5 + 3 + 30_002);
    assert_eq!(
        error.detail,
        format!("the queue is full: jobs and results take {bytes} bytes, this job 30210, and --max-bytes is 65536")
    );
}

#[test]
fn services_without_end_are_refused() {
    let mut harness = Harness::memory();
    for n in 0..super::lanes::MAX_LANES {
        harness.queue.submit(job(&format!("s{n}")), harness.now).unwrap();
    }
    harness.effects();
    let error = harness.refused(job("other"));
    assert!(error.code == ErrorCode::QueueFull && error.detail.contains("10000 methods"), "{error:?}");
    harness.submit(job("s1"));
}

#[test]
fn a_key_is_one_job_as_long_as_it_is_kept() {
    let config = QueueConfig { keep_for: SECOND * 10, durability: Durability::Memory, ..QueueConfig::default() };
    let mut harness = Harness::new(config);
    let number = harness.submit(keyed("a"));
    assert_eq!(harness.queue.submit(keyed("a"), harness.now), Ok(Submitted::Known(number)));
    let order = harness.start(number, "W1");
    harness.finish(&order.attempt, "W1", done());
    assert_eq!(harness.queue.find(&JobRef::Key("a".to_owned())), Some(number));
    assert_eq!(harness.queue.submit(keyed("a"), harness.now), Ok(Submitted::Known(number)));
    harness.pass(SECOND * 10);
    assert_eq!(harness.queue.find(&JobRef::Key("a".to_owned())), None);
    assert_ne!(harness.submit(keyed("a")), number);
}

#[test]
fn an_id_has_one_spelling() {
    let mut harness = Harness::memory();
    let number = harness.submit(job("query"));
    assert_eq!(harness.queue.find(&JobRef::Id(harness.queue.id(number))), Some(number));
    for other in ["3fa9c1d2-7-00", "3fa9c1d2-07-0", "3fa9c1d2-7-+0", "3fa9c1d2-7-1", "3fa9c1d2-7-", "3fa9c1d2-7", "7-0"]
    {
        assert_eq!(harness.queue.number(&JobId::new(other).unwrap()), None, "{other}");
    }
    let huge = JobId::new(format!("3fa9c1d2-{}-{}", u64::MAX, u64::MAX)).unwrap();
    assert_eq!(harness.queue.number(&huge), None);
    assert_eq!(JobNumber::new(1 << 24, 0), None);
    assert_eq!(JobNumber::new(0, 1 << 40), None);
    let last = JobNumber::new((1 << 24) - 1, (1 << 40) - 1).unwrap();
    assert_eq!((last.0, last.boot(), last.count()), (u64::MAX, (1 << 24) - 1, (1 << 40) - 1));
}

// ---- order ------------------------------------------------------------------------------------------------------

#[test]
fn a_flood_of_high_priority_starves_nobody() {
    let mut harness = Harness::memory();
    let low = harness.submit(Submit { priority: 0, ..job("query") });
    let mut overtaken = 0;
    // One worker does a job a second. Two jobs of the highest priority arrive each second, forever.
    loop {
        harness.submit(Submit { priority: 9, ..job("query") });
        harness.submit(Submit { priority: 9, ..job("query") });
        let next = harness.next()[0];
        let order = harness.start(next, "W1");
        harness.pass(SECOND);
        harness.finish(&order.attempt, "W1", done());
        if next == low {
            break;
        }
        overtaken += 1;
        assert!(overtaken < 1000, "it starves");
    }
    // Nine steps of priority are worth 90 s. The 180 jobs that arrive in this time go first.
    assert!((90..=190).contains(&overtaken), "{overtaken}");
}

#[test]
fn the_most_urgent_service_comes_first() {
    let mut harness = Harness::memory();
    let late = Submit { priority: 3, ..job("b") };
    let a = harness.submit(job("a"));
    let b = harness.submit(late);
    let c = harness.submit(Submit { priority: 9, ..job("c") });
    let services: Vec<_> = harness.queue.waiting().map(|(service, _, _)| service.to_string()).collect();
    assert_eq!((services, harness.next()), (vec!["c".to_owned(), "a".to_owned(), "b".to_owned()], vec![c, a, b]));
    assert!(harness.queue.waiting().all(|(_, method, _)| *method == ServiceName::run()));
}

#[test]
fn after_a_restart_the_order_of_waiting_goes_on() {
    let mut harness = Harness::durable();
    harness.now = Time::ZERO + SECOND;
    let first = JobNumber::first(6);
    let [old, high, delayed, paused] = [0, 1, 2, 3].map(|n| JobNumber(first.0 + n));
    let keyless = |priority, delay| JobSpec { key: None, ..spec(delay, priority) };
    let open = |attempt| StoredState::Open { attempt, spared: 0 };
    let hour = SECOND * 3600;
    for job in [
        stored(old, spec(Duration::ZERO, 0), open(0), hour + SECOND * 91, hour),
        stored(high, keyless(9, Duration::ZERO), open(0), hour, hour),
        stored(delayed, keyless(9, hour + SECOND * 5), open(0), hour, hour),
        stored(paused, keyless(9, Duration::ZERO), open(2), hour, Duration::from_millis(500)),
    ] {
        harness.queue.restore(job, harness.now);
    }
    harness.collect();
    assert_eq!(harness.next(), [old], "91 s of waiting are more than nine steps");
    assert_eq!(harness.queue.find(&JobRef::Key("k".to_owned())), Some(old));
    assert_eq!(harness.view(old).age, Some(hour + SECOND * 91), "ages from before the clock began");
    assert_eq!(harness.queue.oldest_queued(harness.now), Some(hour + SECOND * 91));
    assert_eq!(harness.status(delayed), JobStatus::Delayed);
    assert_eq!(harness.reason(delayed), "not before 5.0 s from now, as its DELAY_MS says");
    assert_eq!(harness.reason(paused), "attempt 3 of 3 in 1.5 s");
    harness.pass(SECOND * 5);
    assert_eq!((harness.status(delayed), harness.status(paused)), (JobStatus::Queued, JobStatus::Queued));
    assert!(harness.submit(job("query")) > paused, "numbers go on");
}

// ---- attempts ---------------------------------------------------------------------------------------------------

#[test]
fn a_failed_attempt_is_followed_by_another_after_ever_longer_pauses_and_then_it_is_buried() {
    let mut harness = Harness::durable();
    let number = harness.submit(job("query"));
    harness.written();
    harness.effects();
    for (nth, pause) in [(1, 1), (2, 2)] {
        let order = harness.begin(number, "W1");
        assert_eq!(harness.finish(&order.attempt, "W1", failed("boom")), Finish::Recorded(number));
        let effects = harness.effects();
        assert_eq!(
            writes(&effects),
            [&JobWrite::State { number, state: StoredState::Open { attempt: nth, spared: 0 } }]
        );
        harness.written();
        assert_eq!(harness.effects(), [Effect::Notice(Notice::Settled(number))], "the farm may acknowledge");
        assert_eq!(harness.status(number), JobStatus::Delayed);
        assert_eq!(harness.reason(number), format!("attempt {} of 3 in {pause}.0 s: boom", nth + 1));
        harness.pass(SECOND * pause - Duration::from_micros(1));
        assert_eq!(harness.next(), []);
        harness.pass(Duration::from_micros(1));
        assert_eq!(harness.next(), [number]);
    }
    let order = harness.start(number, "W1");
    harness.finish(&order.attempt, "W1", failed("boom\n again"));
    harness.effects();
    harness.written();
    let effects = harness.effects();
    let event =
        "job 3fa9c1d2-7-0 (query.run) is BURIED by worker W1, attempt 3: 3 attempts failed; the last: boom again";
    assert_eq!(events(&effects), [(EventKind::JobBuried, event)]);
    assert_eq!(harness.reason(number), "3 attempts failed; the last: boom\n again");
    assert_eq!(harness.next(), []);
}

#[test]
fn work_that_says_it_cannot_be_done_is_nok_at_once() {
    let mut harness = Harness::memory();
    let number = harness.submit(job("query"));
    let order = harness.start(number, "W1");
    harness.finish(&order.attempt, "W1", hopeless("no such user"));
    let view = harness.view(number);
    assert_eq!((view.status, view.reason.as_deref()), (JobStatus::Nok, Some("no such user")));
    assert_eq!((view.result, view.worker.as_ref().map(ServerId::as_str)), (Json::new("\"why\""), Some("W1")));
}

#[test]
fn the_cause_of_an_end_survives_a_restart_whatever_its_words() {
    for cause in [Cause::SetupFailed, Cause::Other] {
        for detail in ["the setup has failed: x", "other words"] {
            let mut harness = Harness::durable();
            let number = harness.submit(job("shell"));
            harness.written();
            let attempt = harness.begin(number, "W1").attempt;
            harness.queue.finish_as(&attempt, &worker("W1"), hopeless(detail), cause, harness.now);
            let state = harness.queue.table.get(number).unwrap().stored();
            let mut restarted = Harness::durable();
            restarted.queue.restore(stored(number, spec(Duration::ZERO, 4), state, SECOND, SECOND), restarted.now);
            assert_eq!((restarted.queue.cause(number), &*restarted.reason(number)), (cause, detail));
        }
    }
}

#[test]
fn an_attempt_whose_time_is_up_is_unwanted_and_its_late_result_still_wins() {
    let mut harness = Harness::memory();
    let number = harness.submit(Submit { timeout: Some(SECOND * 5), ..job("query") });
    let first = harness.start(number, "W1");
    harness.effects();
    harness.pass(SECOND * 6 - Duration::from_micros(1));
    assert_eq!(harness.status(number), JobStatus::Running, "a second more, for the report");
    harness.pass(Duration::from_micros(1));
    assert_eq!(unwanted(&harness.effects()), [(1, "W1", "no answer within 5.0 s (--job-timeout)")]);
    assert_eq!(harness.reason(number), "attempt 2 of 3 in 1.0 s: no answer within 5.0 s (--job-timeout)");
    assert!(!harness.queue.claim(&first.attempt, &worker("W1"), harness.now), "its time is up");
    harness.pass(SECOND);
    let second = harness.start(number, "W2");
    assert_eq!(second.attempt.attempt, 2);
    assert_eq!(harness.finish(&first.attempt, "W1", failed("stopped")), Finish::Late, "it counts as failed already");
    assert_eq!(harness.finish(&first.attempt, "W1", done()), Finish::Recorded(number));
    assert_eq!(unwanted(&harness.effects()), [(2, "W2", "another attempt has finished the job")]);
    assert_eq!(harness.view(number).worker.as_ref().map(ServerId::as_str), Some("W1"));
    let other = Outcome::Ok(Json::new("43").unwrap());
    assert_eq!(harness.finish(&second.attempt, "W2", other), Finish::Late);
    assert_eq!(harness.view(number).result, Json::new("42"), "the first result wins");
}

#[test]
fn a_lost_attempt_waits_again_at_once_at_its_old_place() {
    let mut harness = Harness::durable();
    let number = harness.submit(job("query"));
    harness.pass(SECOND);
    let younger = harness.submit(job("query"));
    harness.written();
    let order = harness.start(number, "W1");
    harness.effects();
    harness.queue.lost(&order.attempt, Loss::Alone, "worker W1 has been silent for 6.0 s", harness.now);
    let effects = harness.effects();
    assert_eq!(writes(&effects), [&JobWrite::State { number, state: StoredState::Open { attempt: 1, spared: 0 } }]);
    assert_eq!(harness.next(), [number], "before {younger:?}");
    harness.queue.lost(&order.attempt, Loss::Alone, "again", harness.now);
    assert!(harness.effects().is_empty(), "it does not run");

    assert!(harness.queue.claim(&order.attempt, &worker("W1"), harness.now), "it came back before another began");
    assert_eq!((harness.status(number), harness.next()), (JobStatus::Running, vec![younger]));
    harness.queue.lost(&order.attempt, Loss::Alone, "gone", harness.now);
    let second = harness.start(number, "W2");
    assert!(!harness.queue.claim(&order.attempt, &worker("W1"), harness.now), "another runs");
    harness.queue.lost(&order.attempt, Loss::Alone, "gone", harness.now);
    assert_eq!(harness.status(number), JobStatus::Running, "the second attempt is not lost");
    harness.queue.lost(&second.attempt, Loss::Alone, "gone", harness.now);
    let third = harness.start(number, "W3");
    harness.queue.lost(&third.attempt, Loss::Alone, "gone too", harness.now);
    harness.collect();
    assert_eq!(harness.status(number), JobStatus::Buried);
    assert_eq!(
        harness.reason(number),
        "3 attempts failed; the last: its worker went down while it ran nothing else, so the job may have killed it: gone too"
    );
}

#[test]
fn a_job_whose_worker_is_taken_away_waits_again_and_loses_no_attempt() {
    let mut harness = Harness::durable();
    let number = harness.submit(Submit { attempts: Some(1), ..job("query") });
    harness.written();
    harness.effects();
    for nth in 1..=5 {
        let order = harness.begin(number, "W1");
        assert_eq!(order.attempt.attempt, nth);
        harness.queue.lost(&order.attempt, Loss::TakenAway, "its owner wants it", harness.now);
        let effects = harness.effects();
        let state = StoredState::Open { attempt: nth, spared: u8::try_from(nth).unwrap() };
        assert_eq!(writes(&effects), [&JobWrite::State { number, state }]);
        assert_eq!(harness.status(number), JobStatus::Queued, "at once, and without a pause");
    }
    harness.written();
    harness.effects();
    let order = harness.start(number, "W1");
    harness.finish(&order.attempt, "W1", failed("boom"));
    harness.collect();
    assert_eq!(harness.status(number), JobStatus::Buried);
    assert_eq!(harness.reason(number), "1 attempt failed; the last: boom");
}

#[test]
fn after_a_restart_a_worker_claims_what_it_runs() {
    let mut harness = Harness::durable();
    let number = JobNumber::first(6);
    let state = StoredState::Open { attempt: 1, spared: 0 };
    harness.queue.restore(stored(number, spec(Duration::ZERO, 4), state, SECOND * 60, SECOND * 60), harness.now);
    let id = harness.queue.id(number);
    let attempt = |nth| Attempt { job_id: id.clone(), attempt: nth };
    for nth in [0, 4, u32::MAX] {
        assert!(!harness.queue.claim(&attempt(nth), &worker("W1"), harness.now), "attempt {nth} cannot be");
        assert_eq!(harness.finish(&attempt(nth), "W1", done()), Finish::Late);
    }
    assert!(harness.queue.claim(&attempt(2), &worker("W1"), harness.now));
    assert!(harness.queue.claim(&attempt(2), &worker("W1"), harness.now), "it says so again");
    assert!(!harness.queue.claim(&attempt(2), &worker("W2"), harness.now));
    assert_eq!((harness.view(number).attempt, harness.next()), (2, vec![]));
    harness.pass(SECOND * 10);
    assert_eq!(harness.status(number), JobStatus::Running);
    harness.finish(&attempt(2), "W1", failed("x"));
    assert_eq!(harness.reason(number), "attempt 3 of 3 in 2.0 s: x");
}

#[test]
fn after_a_restart_a_report_counts_although_nobody_claimed_the_attempt() {
    let restored = |state: StoredState| {
        let mut harness = Harness::durable();
        harness.queue.restore(stored(JobNumber::first(6), spec(Duration::ZERO, 4), state, SECOND, SECOND), harness.now);
        let attempt = Attempt { job_id: harness.queue.id(JobNumber::first(6)), attempt: 1 };
        (harness, attempt)
    };
    let (mut harness, attempt) = restored(StoredState::Open { attempt: 0, spared: 0 });
    assert_eq!(harness.finish(&attempt, "W1", failed("x")), Finish::Recorded(JobNumber::first(6)));
    assert_eq!(harness.reason(JobNumber::first(6)), "attempt 2 of 3 in 1.0 s: x");
    assert_eq!(harness.finish(&attempt, "W1", failed("x")), Finish::Late, "it counts once");
    let (mut harness, attempt) = restored(StoredState::Open { attempt: 0, spared: 0 });
    assert_eq!(harness.finish(&attempt, "W1", done()), Finish::Recorded(JobNumber::first(6)));
    let end = JobEnd { status: JobStatus::Ok, attempt: 1, worker: None, result: Json::new("1"), reason: None };
    let (mut harness, attempt) = restored(StoredState::Ended(Box::new(end)));
    assert_eq!(harness.finish(&attempt, "W1", done()), Finish::Late);
    assert_eq!(harness.view(JobNumber::first(6)).result, Json::new("1"));
    assert!(harness.effects().is_empty(), "what ended before the restart is not told again");
}

// ---- attempts that go on while the master is down ---------------------------------------------------------------

fn begun(attempt: u32, by: &str) -> StoredState {
    StoredState::Begun { attempt, spared: 0, worker: by.into() }
}

/// A queue after a restart, with one job begun by W1, one begun by W2, and one that was not begun.
fn restarted() -> (Harness, [JobNumber; 3]) {
    let mut harness = Harness::durable();
    harness.queue.hold_for(SECOND * 10);
    let numbers = [0, 1, 2].map(|count| JobNumber::new(6, count).unwrap());
    for (number, state) in
        numbers.into_iter().zip([begun(1, "W1"), begun(2, "W2"), StoredState::Open { attempt: 0, spared: 0 }])
    {
        let spec = JobSpec { key: None, ..spec(Duration::ZERO, 4) };
        harness.queue.restore(stored(number, spec, state, SECOND * 60, SECOND * 50), harness.now);
    }
    harness.collect();
    (harness, numbers)
}

#[test]
fn an_attempt_that_runs_for_a_while_is_noted_once_and_nobody_waits_for_that() {
    let mut harness = Harness::durable();
    let short = harness.submit(job("query"));
    let long = harness.submit(job("query"));
    harness.written();
    let attempts = [(short, "W1"), (long, "W2")].map(|(number, by)| harness.begin(number, by).attempt);
    harness.pass(SECOND / 10);
    harness.finish(&attempts[0], "W1", done());
    harness.effects();
    harness.pass(SECOND);
    let note = JobWrite::State { number: long, state: begun(1, "W2") };
    assert_eq!(writes(&harness.effects()), [&note]);
    assert!(harness.queue.is_settled(long), "RESULT is answered at once");
    harness.pass(SECOND * 5);
    assert_eq!(writes(&harness.effects()), [] as [&JobWrite; 0], "once");
    // A failed note does no harm, and none is written while the disk is failing.
    let last = harness.last.0;
    harness.queue.written(Ticket(last - 1), harness.now);
    harness.write_failed(last, last);
    harness.effects();
    assert_eq!(harness.finish(&attempts[1], "W2", failed("x")), Finish::Recorded(long));
    harness.pass(SECOND * 20);
    let effects = harness.effects();
    assert_eq!(
        writes(&effects),
        [&JobWrite::State { number: long, state: StoredState::Open { attempt: 1, spared: 0 } }]
    );
    // Nothing is due if nothing is running. If jobs are only kept in memory, nothing is noted.
    let mut harness = Harness::memory();
    let number = harness.submit(job("query"));
    harness.start(number, "W1");
    harness.pass(SECOND * 5);
    assert_eq!(writes(&harness.effects()), [] as [&JobWrite; 0]);
}

#[test]
fn what_was_begun_before_a_restart_is_held_for_its_worker_and_nothing_else_is() {
    let (mut harness, [one, two, three]) = restarted();
    assert_eq!(harness.next(), [three]);
    assert_eq!((harness.status(one), harness.view(one).attempt), (JobStatus::Delayed, 1));
    assert_eq!(
        harness.reason(two),
        "waits: its attempt 2 may still run on worker W2, which has not come back since the restart; held for at most \
         10.0 s more"
    );
    let fresh = harness.submit(job("query"));
    harness.written();
    assert_eq!(harness.status(fresh), JobStatus::Queued, "a new job waits for nobody");
    // W1 still has its job, but W2 has lost its own.
    let attempt = Attempt { job_id: harness.queue.id(one), attempt: 1 };
    assert!(harness.queue.claim(&attempt, &worker("W1"), harness.now));
    assert!(
        !harness.queue.returned(&worker("W1"), Process::Same, harness.now) && harness.status(one) == JobStatus::Running
    );
    assert!(harness.queue.returned(&worker("W2"), Process::Same, harness.now));
    harness.collect();
    assert_eq!(harness.status(two), JobStatus::Queued);
    let order = harness.start(two, "W3");
    assert_eq!(order.attempt.attempt, 3);
    harness.finish(&order.attempt, "W3", failed("x"));
    assert_eq!(harness.reason(two), "attempt 4 of 4 in 2.0 s: x", "an order that never arrived does not count");
}

#[test]
fn a_held_job_always_goes_on() {
    let (mut harness, [one, two, _]) = restarted();
    let attempt = Attempt { job_id: harness.queue.id(one), attempt: 1 };
    assert_eq!(harness.finish(&attempt, "W1", done()), Finish::Recorded(one), "its report ends it");
    harness.pass(SECOND * 10 - Duration::from_micros(1));
    assert_eq!(harness.status(two), JobStatus::Delayed);
    harness.pass(Duration::from_micros(1));
    assert_eq!(harness.status(two), JobStatus::Queued);
    assert!(
        harness
            .effects()
            .iter()
            .any(|effect| matches!(effect, Effect::Output(Output::Log { text, .. }) if text.contains("in time")))
    );
    assert!(harness.next().contains(&two) && !harness.next().contains(&one));
    // Cancelled and buried jobs are not held any more, either.
    let (mut harness, [one, two, _]) = restarted();
    harness.queue.cancel(one, harness.now).unwrap();
    harness.queue.bury(two, harness.now).unwrap();
    harness.collect();
    assert!(
        !harness.queue.returned(&worker("W1"), Process::Same, harness.now)
            && !harness.queue.returned(&worker("W2"), Process::Same, harness.now)
    );
    // Without a hold time, no job is held back.
    let mut harness = Harness::durable();
    let number = JobNumber::first(6);
    harness.queue.restore(stored(number, spec(Duration::ZERO, 4), begun(1, "W1"), SECOND, SECOND), harness.now);
    assert_eq!(harness.next(), [number]);
}

// ---- cancel, bury, kick -----------------------------------------------------------------------------------------

#[test]
fn a_cancelled_job_is_not_done_and_its_attempt_is_stopped() {
    let mut harness = Harness::durable();
    let number = harness.submit(job("query"));
    harness.written();
    let order = harness.start(number, "W1");
    harness.effects();
    harness.queue.cancel(number, harness.now).unwrap();
    let effects = harness.effects();
    assert_eq!(unwanted(&effects), [(1, "W1", "it is cancelled")]);
    assert!(!effects.contains(&Effect::Notice(Notice::Settled(number))) && !harness.queue.is_settled(number));
    harness.written();
    let effects = harness.effects();
    assert_eq!(events(&effects)[0].0, EventKind::JobEnded);
    assert_eq!(effects.last(), Some(&Effect::Notice(Notice::Settled(number))));
    assert_eq!(harness.finish(&order.attempt, "W1", done()), Finish::Late);
    assert_eq!(harness.status(number), JobStatus::Cancelled);
    harness.queue.cancel(number, harness.now).unwrap();
    assert!(harness.effects().is_empty(), "it has ended");
    assert_eq!(harness.queue.cancel(JobNumber(1), harness.now).unwrap_err().code, ErrorCode::NotFound);
}

#[test]
fn what_is_buried_can_be_kicked_or_cancelled_and_what_waits_cannot_be_kicked() {
    let mut harness = Harness::memory();
    let number = harness.submit(Submit { attempts: Some(2), ..job("query") });
    let error = harness.queue.kick(number, harness.now).unwrap_err();
    assert_eq!(
        (error.code, error.detail),
        (ErrorCode::WrongState, "the job is QUEUED; expected BURIED or NOK".to_owned())
    );
    harness.queue.bury(number, harness.now).unwrap();
    assert_eq!((harness.status(number), harness.next()), (JobStatus::Buried, vec![]));
    assert_eq!(harness.queue.bury(number, harness.now).unwrap_err().code, ErrorCode::WrongState);
    harness.queue.kick(number, harness.now).unwrap();
    for nth in 1..=4 {
        let order = harness.start(number, "W1");
        assert_eq!(order.attempt.attempt, nth, "numbers of attempts are never reused");
        assert_eq!(
            harness.queue.bury(number, harness.now).unwrap_err().detail,
            "the job is RUNNING; expected QUEUED, DELAYED or NOK"
        );
        harness.finish(&order.attempt, "W1", failed("x"));
        match nth {
            1 | 3 => harness.pass(SECOND),
            _ => {
                assert_eq!(harness.status(number), JobStatus::Buried, "after attempt {nth}");
                harness.queue.kick(number, harness.now).unwrap();
            }
        }
    }
    let order = harness.start(number, "W1");
    harness.finish(&order.attempt, "W1", hopeless("never"));
    harness.queue.bury(number, harness.now).unwrap();
    assert_eq!(harness.reason(number), "somebody buried it; before that: never");
    harness.queue.cancel(number, harness.now).unwrap();
    assert_eq!(harness.status(number), JobStatus::Cancelled);
    let kinds: Vec<_> = events(&harness.effects()).into_iter().map(|(kind, _)| kind).collect();
    let buried = EventKind::JobBuried;
    let ended = EventKind::JobEnded;
    assert_eq!(kinds, [buried, buried, buried, ended, buried, ended]);
}

#[test]
fn a_kicked_job_has_its_work_and_its_attempts_after_a_restart_too() {
    let mut harness = Harness::durable();
    let end = JobEnd {
        status: JobStatus::Buried,
        attempt: 3,
        worker: None,
        result: None,
        reason: Some("3 attempts failed; the last: x".into()),
    };
    let number = JobNumber::first(6);
    let state = StoredState::Ended(Box::new(end));
    harness.queue.restore(stored(number, spec(Duration::ZERO, 4), state, SECOND * 60, SECOND * 60), harness.now);
    harness.queue.kick(number, harness.now).unwrap();
    let effects = harness.effects();
    assert_eq!(writes(&effects), [&JobWrite::State { number, state: StoredState::Open { attempt: 3, spared: 0 } }]);
    let order = harness.start(number, "W1");
    assert_eq!((order.attempt.attempt, order.params.as_str()), (4, r#"{"n":1}"#));
    harness.finish(&order.attempt, "W1", failed("y"));
    assert_eq!(harness.reason(number), "attempt 5 of 6 in 1.0 s: y");
}

// ---- an ill disk ------------------------------------------------------------------------------------------------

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

// ---- retention --------------------------------------------------------------------------------------------------

#[test]
fn results_are_kept_by_number_and_age_and_forgetting_is_written() {
    let config = QueueConfig { keep_results: 2, keep_for: SECOND * 10, ..QueueConfig::default() };
    let mut harness = Harness::new(config);
    let numbers: Vec<_> = (0..3).map(|n| harness.submit(keyed(&n.to_string()))).collect();
    harness.written();
    for number in &numbers {
        let order = harness.start(*number, "W1");
        harness.finish(&order.attempt, "W1", done());
    }
    harness.pass(SECOND);
    assert_eq!(harness.queue.counts().ok, 3, "an end that is not durable is not forgotten");
    harness.written();
    harness.effects();
    harness.pass(SECOND);
    assert_eq!(writes(&harness.effects()), [&JobWrite::Remove { number: numbers[0] }]);
    assert_eq!(harness.queue.counts().ok, 2);
    assert_eq!(harness.queue.view(numbers[0], harness.now, false), None);
    let removed = harness.last.0;
    harness.write_failed(removed, removed);
    harness.effects();
    harness.pass(SECOND);
    assert_eq!(writes(&harness.effects()), [&JobWrite::Remove { number: numbers[0] }], "until it is");
    harness.written();
    harness.pass(SECOND * 10);
    assert_eq!((harness.queue.counts().ok, harness.queue.bytes()), (0, 0));
}

#[test]
fn buried_jobs_are_kept_longer_and_their_end_is_told() {
    let config =
        QueueConfig { keep_results: 0, keep_for: SECOND, durability: Durability::Memory, ..QueueConfig::default() };
    let mut harness = Harness::new(config);
    let number = harness.submit(job("query"));
    harness.queue.bury(number, harness.now).unwrap();
    harness.effects();
    harness.pass(SECOND * 10 - Duration::from_micros(1));
    assert_eq!(harness.status(number), JobStatus::Buried);
    harness.pass(Duration::from_micros(1));
    let effects = harness.effects();
    assert!(matches!(&effects[..], [Effect::Output(Output::Log { level: LogLevel::Warn, .. })]), "{effects:?}");
    let other = harness.submit(job("query"));
    let order = harness.start(other, "W1");
    harness.finish(&order.attempt, "W1", done());
    assert_eq!(harness.status(other), JobStatus::Ok, "clients that wait for it still get it");
    harness.pass(SECOND);
    assert_eq!(harness.queue.counts().ok, 0);
}

#[test]
fn where_nothing_is_kept_a_job_is_forgotten_once_its_end_is_told_unless_it_has_a_key() {
    let config = QueueConfig { keep_results: 0, durability: Durability::Memory, ..QueueConfig::default() };
    let mut harness = Harness::new(config.clone());
    let plain = harness.submit(job("query"));
    let with_key = harness.submit(keyed("k"));
    harness.queue.told(plain);
    assert_eq!(harness.status(plain), JobStatus::Queued, "it has not ended yet");
    for number in [plain, with_key] {
        let order = harness.start(number, "W1");
        harness.finish(&order.attempt, "W1", done());
        harness.queue.told(number);
    }
    assert_eq!(harness.queue.view(plain, harness.now, false), None);
    assert_eq!(harness.status(with_key), JobStatus::Ok);
    assert_eq!(harness.queue.counts().ok, 1);
    harness.queue.told(plain);
    harness.pass(SECOND);
    assert_eq!((harness.queue.counts().ok, harness.queue.bytes()), (0, 0));

    let kept = QueueConfig { keep_results: 1, ..config };
    let mut harness = Harness::new(kept);
    let number = harness.submit(job("query"));
    let order = harness.start(number, "W1");
    harness.finish(&order.attempt, "W1", done());
    harness.queue.told(number);
    assert_eq!(harness.status(number), JobStatus::Ok, "the last result is kept");
}

#[test]
fn old_results_keep_no_new_job_out() {
    let config = QueueConfig { max_bytes: 64 << 10, durability: Durability::Memory, ..QueueConfig::default() };
    let mut harness = Harness::new(config);
    for _ in 0..50 {
        let number = harness.submit(job("query"));
        let order = harness.start(number, "W1");
        harness.finish(&order.attempt, "W1", Outcome::Ok(Json::string(&"x".repeat(10_000))));
        harness.pass(SECOND);
        assert!(harness.queue.bytes() <= 32 << 10, "{}", harness.queue.bytes());
        assert_eq!(harness.status(number), JobStatus::Ok);
    }
}

// ---- listing ----------------------------------------------------------------------------------------------------

#[test]
fn listings_go_page_by_page_in_the_order_of_acceptance() {
    let mut harness = Harness::memory();
    let mut numbers: Vec<_> = (0..250).map(|_| harness.submit(job("query"))).collect();
    let mut query = JobsQuery { list: true, ..JobsQuery::default() };
    let mut seen = Vec::new();
    let mut more = true;
    while more {
        let (page, rest) = harness.queue.list(&query, harness.now);
        assert!(page.len() <= JOBS_PAGE && (!rest || !page.is_empty()));
        query.after = page.last().map(|view| view.job_id.clone());
        seen.extend(page.iter().map(|view| harness.queue.number(&view.job_id).unwrap()));
        more = rest;
    }
    assert_eq!(seen, numbers);

    let running = numbers.split_off(240);
    for number in running.iter() {
        harness.start(*number, "W1");
    }
    let only = |status, service: Option<&str>, after: Option<JobNumber>| {
        let service = service.map(name);
        let after = after.map(|number| harness.queue.id(number));
        let query = JobsQuery { list: true, status, service, after };
        harness
            .queue
            .list(&query, harness.now)
            .0
            .iter()
            .map(|view| harness.queue.number(&view.job_id).unwrap())
            .collect()
    };
    let found: Vec<JobNumber> = only(Some(JobStatus::Running), None, None);
    assert_eq!(found, running);
    assert_eq!(only(Some(JobStatus::Running), Some("query"), Some(running[3])), running[4..]);
    assert!(only(Some(JobStatus::Ok), None, None).is_empty() && only(None, Some("other"), None).is_empty());
    let foreign = JobsQuery { after: JobId::new("elsewhere-1-1"), ..JobsQuery::default() };
    assert_eq!(harness.queue.list(&foreign, harness.now), (vec![], false));
}

#[test]
fn a_listing_says_no_end_that_is_not_durable() {
    let mut harness = Harness::durable();
    let (accepting, number) = {
        let number = harness.submit(job("query"));
        harness.written();
        (harness.submit(job("query")), number)
    };
    let order = harness.start(number, "W1");
    harness.queue.ordered(&order.attempt, harness.now);
    harness.finish(&order.attempt, "W1", done());
    let (page, more) = harness.queue.list(&JobsQuery::default(), harness.now);
    assert_eq!((page.len(), more), (1, false), "{accepting:?} is not accepted yet");
    assert_eq!((page[0].status, &page[0].result), (JobStatus::Running, &None));
    let ended = JobsQuery { status: Some(JobStatus::Ok), ..JobsQuery::default() };
    assert_eq!(harness.queue.list(&ended, harness.now).0.len(), 0);
    harness.written();
    assert_eq!(harness.queue.list(&ended, harness.now).0.len(), 1);
}
