//! The shared harness for the queue's unit tests.

use std::time::Duration;

use mutirao_state_machine::attempts::{AttemptLoss, WorkerProcessHistory};
use mutirao_state_machine::{
    JobEnd, JobNumber, JobSpec, JobWrite, LogLevel, Outcome, Output, QueueConfig, StateMachine, StoredJob, StoredState,
    WriteSeq,
};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Attempt, Durability, ErrorAnswer, ErrorCode, EventKind, JOBS_PAGE, JobId, JobOptions, JobOrder, JobRef, JobStatus,
    JobView, JobsQuery, Json, NamesQuery, ServerId, ServiceName, Submit,
};

use super::{FinishResult, Queue, QueueNotice, SubmitResult};

mod acceptance;
mod attempts;
mod batches;
mod changes;
mod dependencies;
mod disk;
mod listing;
mod lost_attempts;
mod order;
mod records;
mod reschedule;
mod restart;
mod retention;
mod retry;
mod shown;
mod starts;
mod time_left;
mod timeline;
mod usage;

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
    Outcome::Failed { detail: detail.to_owned(), result: None, retry: true, cause: Cause::Other }
}

fn failed_permanently(detail: &str) -> Outcome {
    Outcome::Failed {
        detail: detail.to_owned(),
        result: Some(Json::new("\"why\"").unwrap()),
        retry: false,
        cause: Cause::Other,
    }
}

impl Queue {
    /// Delivers a worker's result, as the scheduler does.
    pub(crate) fn deliver(
        &mut self,
        attempt: &Attempt,
        worker: &ServerId,
        outcome: Outcome,
        now: Time,
    ) -> FinishResult {
        let Some(number) = self.admit_result(attempt, worker, now) else { return FinishResult::Late };
        self.finish(number, attempt, worker, outcome, now)
    }

    /// The service, method and number of the job at the head of each ready queue, most urgent first.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = (&ServiceName, &ServiceName, JobNumber)> {
        self.ready().heads().map(|(class, number)| (self.classes.service(class), self.classes.method(class), number))
    }
}

type QueueEffect = mutirao_state_machine::Effect<QueueNotice>;

/// A queue under test, with a virtual clock and a buffer of its effects.
struct QueueHarness {
    queue: Queue,
    now: Time,
    effects: Vec<QueueEffect>,
    /// The ticket of the last write.
    last_seq: WriteSeq,
}

impl QueueHarness {
    fn new(config: QueueConfig) -> QueueHarness {
        let queue = Queue::new(config, &worker("3fa9c1d2-0000-4000-8000-000000000000"), 7);
        QueueHarness { queue, now: Time::ZERO + SECOND * 1000, effects: Vec::new(), last_seq: WriteSeq(0) }
    }

    fn memory() -> QueueHarness {
        QueueHarness::new(QueueConfig { durability: Durability::Memory, ..QueueConfig::default() })
    }

    fn durable() -> QueueHarness {
        QueueHarness::new(QueueConfig::default())
    }

    /// Collects the queue's pending effects, and checks its invariants.
    fn collect(&mut self) {
        while let Some(effect) = self.queue.poll_effect() {
            if let QueueEffect::Output(Output::Write { seq, .. }) = &effect {
                assert_eq!(seq.0, self.last_seq.0 + 1, "tickets count 1, 2, 3");
                self.last_seq = *seq;
            }
            self.effects.push(effect);
        }
        self.queue.check_invariants();
    }

    /// The effects since the last call.
    fn effects(&mut self) -> Vec<QueueEffect> {
        self.collect();
        std::mem::take(&mut self.effects)
    }

    fn submit(&mut self, submit: Submit) -> JobNumber {
        match self.queue.submit(submit, self.now) {
            Ok(SubmitResult::New(number)) => {
                self.collect();
                number
            }
            other => panic!("{other:?}"),
        }
    }

    fn submit_refused(&mut self, submit: Submit) -> ErrorAnswer {
        let before = self.queue.clone();
        let error = self.queue.submit(submit, self.now).unwrap_err();
        self.collect();
        assert_eq!(before.counts(), self.queue.counts(), "a refused submission changes nothing");
        error
    }

    fn start(&mut self, number: JobNumber, by: &str) -> JobOrder {
        let assignment = self.queue.start(number, &worker(by), self.now).expect("it waits");
        self.collect();
        assignment
    }

    /// Starts a job, completes the resulting write, and discards the effects.
    fn start_and_persist(&mut self, number: JobNumber, by: &str) -> JobOrder {
        let assignment = self.start(number, by);
        self.written();
        self.effects();
        assignment
    }

    fn finish(&mut self, attempt: &Attempt, by: &str, outcome: Outcome) -> FinishResult {
        let finish = self.queue.deliver(attempt, &worker(by), outcome, self.now);
        self.collect();
        finish
    }

    fn written(&mut self) {
        self.queue.on_written(self.last_seq, self.now);
        self.collect();
    }

    fn write_failed(&mut self, from: u64, through: u64) {
        self.queue.on_write_failed(WriteSeq(from), WriteSeq(through), "no space left", self.now);
        self.collect();
    }

    /// Advances the time, with a tick whenever one is due.
    fn advance(&mut self, duration: Duration) {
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
        self.queue.report().view(number, self.now, true).expect("it is kept")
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

fn writes(effects: &[QueueEffect]) -> Vec<&JobWrite> {
    effects
        .iter()
        .filter_map(|effect| match effect {
            QueueEffect::Output(Output::Write { write, .. }) => Some(&**write),
            _ => None,
        })
        .collect()
}

fn events(effects: &[QueueEffect]) -> Vec<(EventKind, &str)> {
    effects
        .iter()
        .filter_map(|effect| match effect {
            QueueEffect::Event { kind, detail, .. } | QueueEffect::Notice(QueueNotice::Ended { kind, detail, .. }) => {
                Some((*kind, detail.as_str()))
            }
            _ => None,
        })
        .collect()
}

fn unwanted(effects: &[QueueEffect]) -> Vec<(u32, &str, &str)> {
    effects
        .iter()
        .filter_map(|effect| match effect {
            QueueEffect::Notice(QueueNotice::Unwanted { attempt, worker, reason }) => {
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

/// A restarted queue with three jobs: one started on W1, one started on W2, and one not started.
fn restarted() -> (QueueHarness, [JobNumber; 3]) {
    let mut harness = QueueHarness::durable();
    harness.queue.set_hold_duration(SECOND * 10);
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
