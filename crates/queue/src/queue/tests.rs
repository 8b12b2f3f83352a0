//! The harness that the tests of the queue share.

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

mod acceptance;
mod after;
mod attempts;
mod batches;
mod changes;
mod datasets;
mod disk;
mod listing;
mod order;
mod records;
mod reschedule;
mod restart;
mod retention;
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
