//! Property tests of the queue's guarantees. No accepted job is lost, even in a crash. No job has two results. Attempts
//! are limited. Clients see no attempt before its assignment is sent, and no result before it is durable. With a
//! healthy disk and workers, every job finishes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use mutirao_state_machine::attempts::AttemptLoss;
use mutirao_state_machine::{
    Effect, JobNumber, JobSpec, JobWrite, Outcome, Output, QueueConfig, StateMachine, StoredJob, StoredState, WriteSeq,
};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Durability, EventKind, JobRef, JobStatus, JobView, JobsQuery, Json, ServerId, Submit};
use proptest::prelude::*;

use super::subtotals::counts_by;
use super::tests::job;
use super::{FinishResult, Queue, QueueNotice, SubmitResult};

#[derive(Clone, Debug)]
enum QueueOp {
    Submit {
        service: u8,
        priority: u8,
        delay: u64,
        attempts: u32,
        key: Option<u8>,
    },
    /// Start the most urgent job of the `nth` service.
    Start {
        nth: usize,
        worker: u8,
    },
    /// Report the result of a current or past attempt.
    Finish {
        nth: usize,
        how: u8,
        other: bool,
    },
    Preempted {
        nth: usize,
    },
    Lost {
        nth: usize,
    },
    Claim {
        nth: usize,
        other: bool,
    },
    Cancel {
        nth: usize,
    },
    Bury {
        nth: usize,
    },
    Kick {
        nth: usize,
    },
    /// The disk reports the result of this many writes.
    Disk {
        writes: usize,
        succeeds: bool,
    },
    Advance {
        ms: u64,
    },
    /// The process crashes. This many writes have reached the disk without being reported.
    Crash {
        writes: usize,
    },
}

fn op() -> impl Strategy<Value = QueueOp> {
    let nth = 0..64usize;
    let key = prop::option::weighted(0.3, 0..4u8);
    prop_oneof![
        6 => (0..3u8, 0..10u8, prop_oneof![3 => Just(0), 1 => 0..5000u64], 1..4u32, key)
            .prop_map(|(service, priority, delay, attempts, key)| QueueOp::Submit { service, priority, delay, attempts, key }),
        8 => (0..3usize, 0..3u8).prop_map(|(nth, worker)| QueueOp::Start { nth, worker }),
        6 => (nth.clone(), 0..4u8, prop::bool::weighted(0.1))
            .prop_map(|(nth, how, other)| QueueOp::Finish { nth, how, other }),
        2 => nth.clone().prop_map(|nth| QueueOp::Lost { nth }),
        2 => nth.clone().prop_map(|nth| QueueOp::Preempted { nth }),
        2 => (nth.clone(), any::<bool>()).prop_map(|(nth, other)| QueueOp::Claim { nth, other }),
        1 => nth.clone().prop_map(|nth| QueueOp::Cancel { nth }),
        1 => nth.clone().prop_map(|nth| QueueOp::Bury { nth }),
        2 => nth.prop_map(|nth| QueueOp::Kick { nth }),
        9 => (1..9usize, prop::bool::weighted(0.8)).prop_map(|(writes, succeeds)| QueueOp::Disk { writes, succeeds }),
        4 => prop_oneof![0..2000u64, 5000..30_000u64].prop_map(|ms| QueueOp::Advance { ms }),
        1 => (0..9usize).prop_map(|writes| QueueOp::Crash { writes }),
    ]
}

/// The guarantees that the queue has given about a job.
#[derive(Clone, Debug, Default)]
struct JobGuarantees {
    attempts: u32,
    /// How often the job was retried with KICK.
    kicks: u32,
    /// The number of attempts exempt from the attempt limit.
    uncounted: u32,
    /// The number of attempts started since the last crash.
    starts: u32,
    /// The first result that this process has recorded.
    result: Option<Json>,
    /// The final status and result that were reported as durable.
    settled: Option<(JobStatus, Option<Json>)>,
}

struct QueueModel {
    config: QueueConfig,
    queue: Queue,
    boot: u32,
    now: Time,
    last_seq: WriteSeq,
    /// The writes in flight.
    writes: VecDeque<(WriteSeq, JobWrite)>,
    /// The content of the disk.
    disk: BTreeMap<JobNumber, (JobSpec, StoredState)>,
    submitted: BTreeMap<JobNumber, u32>,
    guarantees: BTreeMap<JobNumber, JobGuarantees>,
    refused: BTreeSet<JobNumber>,
    /// Every attempt ever started, with its worker.
    started: Vec<(Attempt, ServerId)>,
    /// The attempts whose assignments were released to a worker.
    sent: BTreeSet<Attempt>,
    /// The attempts that a worker has successfully claimed.
    claimed: BTreeSet<Attempt>,
    failing: bool,
    slow: bool,
    results: u32,
}

fn master() -> ServerId {
    ServerId::new("m").unwrap()
}

fn worker(n: u8) -> ServerId {
    ServerId::new(format!("W{n}")).unwrap()
}

impl QueueModel {
    fn new(durable: bool) -> QueueModel {
        let config = QueueConfig {
            durability: if durable { Durability::Fsync } else { Durability::Memory },
            job_timeout: Duration::from_secs(5),
            max_jobs: 30,
            ..QueueConfig::default()
        };
        QueueModel {
            queue: Queue::new(config.clone(), &master(), 1),
            config,
            boot: 1,
            now: Time::ZERO,
            last_seq: WriteSeq(0),
            writes: VecDeque::new(),
            disk: BTreeMap::new(),
            submitted: BTreeMap::new(),
            guarantees: BTreeMap::new(),
            refused: BTreeSet::new(),
            started: Vec::new(),
            sent: BTreeSet::new(),
            claimed: BTreeSet::new(),
            failing: false,
            slow: false,
            results: 0,
        }
    }

    fn is_durable(&self) -> bool {
        self.config.durability != Durability::Memory
    }

    fn store(&mut self, write: JobWrite) {
        match write {
            JobWrite::Put { number, spec } => {
                let before = self.disk.insert(number, (spec, StoredState::Open { attempt: 0, spared: 0 }));
                assert!(before.is_none(), "{number:?} is put once");
            }
            JobWrite::State { number, state } => match self.disk.get_mut(&number) {
                Some(job) => job.1 = state,
                None => {
                    assert!(matches!(state, StoredState::Begun { attempt: 1, .. }), "only a reservation is so early")
                }
            },
            JobWrite::Remove { number } => panic!("{number:?} was removed, but no job is old"),
        }
    }

    fn after_input(&mut self) {
        while let Some(effect) = self.queue.poll_effect() {
            match effect {
                Effect::Output(Output::Write { seq, write }) => {
                    assert!(self.is_durable() && seq.0 == self.last_seq.0 + 1);
                    self.last_seq = seq;
                    self.writes.push_back((seq, *write));
                }
                Effect::Notice(QueueNotice::Accepted(number)) => {
                    assert!(self.disk.contains_key(&number), "accepted means durable");
                    let guarantee = JobGuarantees { attempts: self.submitted[&number], ..JobGuarantees::default() };
                    assert!(self.guarantees.insert(number, guarantee).is_none(), "accepted once");
                }
                Effect::Notice(QueueNotice::Refused { number, .. }) => {
                    assert!(!self.disk.contains_key(&number) && !self.guarantees.contains_key(&number));
                    assert!(self.refused.insert(number), "refused once");
                }
                Effect::Notice(QueueNotice::Settled(number)) => self.settled(number),
                Effect::Event { kind: EventKind::StoreFailed, .. } => {
                    assert!(!std::mem::replace(&mut self.failing, true), "reported only once");
                }
                Effect::Event { kind: EventKind::StoreSlow, .. } => {
                    assert!(!self.failing && !std::mem::replace(&mut self.slow, true), "reported only once");
                }
                Effect::Event { kind: EventKind::StoreWell, detail, .. } => {
                    let was_slow = std::mem::take(&mut self.slow);
                    if detail == "the disk is writable again" {
                        assert!(std::mem::replace(&mut self.failing, false), "it was failing");
                    } else {
                        assert!(!self.failing && was_slow, "it was slow");
                    }
                }
                Effect::Notice(QueueNotice::Stored { attempt, .. }) => self.send(attempt),
                Effect::Notice(
                    QueueNotice::Unwanted { .. } | QueueNotice::Preempted { .. } | QueueNotice::SpeculationLost { .. },
                )
                | Effect::Event { .. }
                | Effect::Notice(QueueNotice::Ended { .. })
                | Effect::Output(Output::Log { .. }) => {}
                other => panic!("{other:?}"),
            }
        }
        self.check();
    }

    fn send(&mut self, attempt: Attempt) {
        self.queue.on_assignment_sent(&attempt, self.now);
        assert!(self.sent.insert(attempt), "no two starts of a job have the same attempt number");
    }

    fn settled(&mut self, number: JobNumber) {
        assert!(self.queue.is_settled(number));
        let view = self.queue.report().view(number, self.now, true).expect("settled jobs are kept");
        if self.is_durable() {
            match &self.disk[&number].1 {
                StoredState::Ended(end) => assert_eq!((end.status, &end.result), (view.status, &view.result)),
                StoredState::Open { .. } | StoredState::Begun { .. } => assert!(!view.status.is_ended(), "{view:?}"),
            }
        }
        if view.status.is_ended() {
            self.guarantees.get_mut(&number).unwrap().settled = Some((view.status, view.result));
        }
    }

    fn check(&self) {
        self.queue.check_invariants();
        self.check_shown();
        for number in &self.refused {
            assert!(self.queue.report().view(*number, self.now, false).is_none(), "refused jobs are removed");
        }
        for (number, guarantee) in &self.guarantees {
            let view = self.queue.report().view(*number, self.now, true).expect("nothing accepted is lost");
            let limit = guarantee.attempts * (1 + guarantee.kicks) + guarantee.uncounted;
            assert!(view.attempt <= limit, "{view:?} {guarantee:?}");
            assert!(guarantee.starts <= limit, "{view:?} {guarantee:?}");
            if let Some(result) = &guarantee.result {
                assert_eq!(
                    (view.status, view.result.as_ref()),
                    (JobStatus::Ok, Some(result)),
                    "the first result stays"
                );
            }
            if let Some((status, result)) = &guarantee.settled {
                assert_eq!(
                    (view.status, &view.result),
                    (*status, result),
                    "a reported end does not change: {guarantee:?}"
                );
            }
        }
    }

    /// Checks the client-visible state against the disk and the sent assignments, and that lists and counts agree.
    fn check_shown(&self) {
        let (jobs, more) = self.queue.report().list(&JobsQuery::default(), self.now);
        for view in jobs.iter() {
            self.check_shown_job(view);
        }
        let listed = counts_by(|status| jobs.iter().filter(|view| view.status == status).count() as u64);
        assert!(more || listed == self.queue.jobs().listed_counts(), "{jobs:?}");
    }

    fn check_shown_job(&self, view: &JobView) {
        let number = self.queue.number(&view.job_id).expect("a listed job is kept");
        if view.status == JobStatus::Running && view.worker.is_some() {
            let attempt = Attempt { job_id: view.job_id.clone(), attempt: view.attempt };
            assert!(self.sent.contains(&attempt) || self.claimed.contains(&attempt), "no worker has {view:?}");
        }
        // While BURY or CANCEL is being persisted, the disk may be ahead of the shown status.
        if view.status.is_ended() && self.is_durable() && !self.queue.is_status_lagging(number) {
            assert_eq!(self.stored_end(number), Some((view.status, view.result.clone())), "a crash would undo it");
        }
    }

    fn pick(&self, nth: usize) -> Option<JobNumber> {
        let numbers: Vec<_> = self.submitted.keys().filter(|number| !self.refused.contains(number)).collect();
        (!numbers.is_empty()).then(|| *numbers[nth % numbers.len()])
    }

    fn step(&mut self, op: QueueOp) {
        match op {
            QueueOp::Submit { service, priority, delay, attempts, key } => {
                let submit = Submit {
                    priority,
                    delay: Duration::from_millis(delay),
                    attempts: Some(attempts),
                    key: key.map(|key| key.to_string()),
                    ..job(["a", "b", "c"][usize::from(service)])
                };
                let reference = key.map(|key| JobRef::Key(key.to_string()));
                let known = reference.as_ref().and_then(|key| self.queue.find(key));
                match self.queue.submit(submit, self.now) {
                    Ok(SubmitResult::New(number)) => {
                        assert_eq!(known, None);
                        assert!(self.submitted.insert(number, attempts).is_none(), "numbers are never reused");
                        if !self.is_durable() {
                            self.guarantees.insert(number, JobGuarantees { attempts, ..JobGuarantees::default() });
                        }
                    }
                    Ok(SubmitResult::Known(number)) => assert_eq!(known, Some(number)),
                    Err(error) => assert!(error.retry && known.is_none(), "{error:?}"),
                }
            }
            QueueOp::Start { nth, worker: by } => {
                let waiting: Vec<_> = self.queue.waiting().map(|(_, _, number)| number).collect();
                if let Some(number) = waiting.get(nth % waiting.len().max(1)) {
                    let assignment = self.queue.start(*number, &worker(by), self.now).expect("it waits");
                    self.guarantees.get_mut(number).expect("only what is accepted begins").starts += 1;
                    if !self.queue.start_gate(*number).is_unstored {
                        self.send(assignment.attempt.clone());
                    }
                    self.started.push((assignment.attempt, worker(by)));
                }
            }
            QueueOp::Finish { nth, how, other } => {
                if let Some((attempt, by)) = self.attempt(nth, other) {
                    self.finish(&attempt, &by, how);
                }
            }
            QueueOp::Preempted { nth } => {
                if let Some((attempt, _)) = self.attempt(nth, false) {
                    let number = self.queue.number(&attempt.job_id);
                    let view = number.and_then(|number| self.queue.report().view(number, self.now, false));
                    let runs = view.filter(|it| it.status == JobStatus::Running && it.attempt == attempt.attempt);
                    if let Some(view) = runs {
                        self.queue.on_attempt_lost(&attempt, AttemptLoss::Preempted, "wanted elsewhere", self.now);
                        let number = number.expect("it was looked at");
                        let after = self.queue.report().view(number, self.now, false).expect("it is not lost");
                        assert!(!after.status.is_ended(), "no fault of the job: {view:?} {after:?}");
                        if let Some(guarantee) = self.guarantees.get_mut(&number) {
                            guarantee.uncounted += 1;
                        }
                    }
                }
            }
            QueueOp::Lost { nth } => {
                if let Some((attempt, _)) = self.attempt(nth, false) {
                    self.queue.on_attempt_lost(&attempt, AttemptLoss::WorkerDiedAlone, "gone", self.now);
                }
            }
            QueueOp::Claim { nth, other } => {
                if let Some((attempt, by)) = self.attempt(nth, other) {
                    let runs = self.queue.claim(&attempt, &by, self.now);
                    let number = self.queue.number(&attempt.job_id);
                    let view = number.and_then(|number| self.queue.report().view(number, self.now, false));
                    let is = view.is_some_and(|view| {
                        view.status == JobStatus::Running
                            && view.attempt == attempt.attempt
                            && view.worker.as_ref().map(ServerId::as_str) == Some(by.as_str())
                    });
                    assert_eq!(runs, is, "a claimed attempt is running on that worker");
                    if runs {
                        self.claimed.insert(attempt);
                    }
                }
            }
            QueueOp::Cancel { nth } => {
                self.apply_user_action(nth, |queue, number, now| queue.cancel(number, now).is_ok())
            }
            QueueOp::Bury { nth } => self.apply_user_action(nth, |queue, number, now| queue.bury(number, now).is_ok()),
            QueueOp::Kick { nth } => self.apply_user_action(nth, |queue, number, now| queue.kick(number, now).is_ok()),
            QueueOp::Disk { writes, succeeds } => self.complete_writes(writes, succeeds),
            QueueOp::Advance { ms } => {
                self.now = self.now + Duration::from_millis(ms);
                self.queue.tick(self.now);
            }
            QueueOp::Crash { writes } if self.is_durable() => self.crash(writes),
            QueueOp::Crash { .. } => {}
        }
        self.after_input();
    }

    fn attempt(&self, nth: usize, other: bool) -> Option<(Attempt, ServerId)> {
        let (attempt, by) = self.started.iter().rev().nth(nth % self.started.len().max(1))?.clone();
        Some((attempt, if other { worker(9) } else { by }))
    }

    fn finish(&mut self, attempt: &Attempt, by: &ServerId, how: u8) {
        self.results += 1;
        let result = Json::new(self.results.to_string()).unwrap();
        let outcome = match how {
            0 | 1 => Outcome::Ok(result.clone()),
            how => Outcome::Failed { detail: "x".to_owned(), result: None, retry: how == 2, cause: Cause::Other },
        };
        let number = self.queue.number(&attempt.job_id);
        let view = number.and_then(|number| self.queue.report().view(number, self.now, false));
        // A crash may lose the start of an attempt whose assignment was never sent.
        let forgotten = !self.sent.contains(attempt) && number.is_some_and(|number| number.boot() < self.boot);
        let open = view.is_some_and(|view| !view.status.is_ended());
        let finish = self.queue.deliver(attempt, by, outcome, self.now);
        match finish {
            FinishResult::Recorded(number) => {
                assert!(open, "an ended job accepts no report");
                if how <= 1 {
                    let guarantee = self.guarantees.get_mut(&number).expect("it was accepted");
                    assert_eq!(guarantee.result.replace(result), None, "no second result");
                }
            }
            FinishResult::Late if how != 2 => assert!(!open || forgotten, "the first result of any attempt wins"),
            FinishResult::Late => {}
        }
    }

    /// Cancels, buries or retries a job. If its status changes, the previously reported final state is no longer
    /// guaranteed.
    fn apply_user_action(&mut self, nth: usize, act: impl FnOnce(&mut Queue, JobNumber, Time) -> bool) {
        let Some(number) = self.pick(nth) else { return };
        let before = self.queue.report().view(number, self.now, false).map(|view| view.status);
        if !act(&mut self.queue, number, self.now) {
            return;
        }
        let after = self.queue.report().view(number, self.now, false).map(|view| view.status);
        let guarantee = self.guarantees.get_mut(&number).expect("only what is accepted can be changed");
        if before != after {
            assert!(!matches!(before, Some(JobStatus::Ok | JobStatus::Cancelled)), "{before:?} is final");
            guarantee.settled = None;
            guarantee.kicks += u32::from(after == Some(JobStatus::Queued));
        }
    }

    fn complete_writes(&mut self, writes: usize, succeeds: bool) {
        let batch: Vec<_> = self.writes.drain(..writes.min(self.writes.len())).collect();
        let (Some((from, _)), Some((through, _))) = (batch.first().cloned(), batch.last().cloned()) else { return };
        if succeeds {
            for (_, write) in batch {
                self.store(write);
            }
            self.queue.on_written(through, self.now);
        } else {
            self.queue.on_write_failed(from, through, "full", self.now);
        }
    }

    fn crash(&mut self, writes: usize) {
        for _ in 0..writes {
            // A failed write never reaches the disk, so later writes must not depend on it.
            let Some((_, write)) = self.writes.pop_front() else { break };
            self.store(write);
        }
        self.writes.clear();
        self.boot += 1;
        self.now = Time::ZERO;
        self.last_seq = WriteSeq(0);
        self.failing = false;
        self.slow = false;
        self.queue = Queue::new(self.config.clone(), &master(), self.boot);
        for (number, (spec, state)) in &self.disk {
            let is_begun = matches!(state, StoredState::Begun { .. });
            let spec = spec.clone();
            let state = state.clone();
            let age = Duration::from_secs(3600);
            self.queue.restore(StoredJob { number: *number, spec, state, age, state_age: age }, self.now);
            // The job's Put may have become durable without being reported, in which case the job counts as accepted.
            let attempts = self.submitted[number];
            let guarantee =
                self.guarantees.entry(*number).or_insert(JobGuarantees { attempts, ..JobGuarantees::default() });
            guarantee.starts = 0;
            guarantee.result = None;
            guarantee.uncounted += u32::from(is_begun);
        }
        self.submitted.retain(|number, _| self.disk.contains_key(number));
        for (number, guarantee) in &mut self.guarantees {
            let stored = &self.disk.get(number).expect("nothing accepted is lost by a crash").1;
            match stored {
                StoredState::Ended(end) if end.status == JobStatus::Ok => guarantee.result = end.result.clone(),
                _ => {}
            }
        }
    }

    /// Runs with a healthy disk and healthy workers, and checks that every job finishes.
    fn run_to_completion(&mut self) {
        for _ in 0..10_000 {
            while !self.writes.is_empty() {
                self.complete_writes(usize::MAX, true);
                self.after_input();
            }
            let waiting: Vec<_> = self.queue.waiting().map(|(_, _, number)| number).collect();
            for number in waiting {
                let assignment = self.queue.start(number, &worker(0), self.now).expect("it waits");
                self.guarantees.get_mut(&number).unwrap().starts += 1;
                self.started.push((assignment.attempt.clone(), worker(0)));
                self.finish(&assignment.attempt, &worker(0), 0);
                self.after_input();
            }
            let counts = self.queue.counts();
            let open = counts.delayed + counts.queued + counts.running;
            if open == 0 && self.writes.is_empty() && self.guarantees.keys().all(|job| self.queue.is_settled(*job)) {
                return self.check_end();
            }
            if self.writes.is_empty() && self.queue.pending() == 0 {
                let due = self.queue.deadline().expect("open jobs and postponed writes have a deadline");
                self.now = self.now.max(due);
                self.queue.tick(self.now);
                self.after_input();
            }
        }
        panic!("jobs do not end: {:?}", self.queue.counts());
    }

    fn check_end(&self) {
        for (number, guarantee) in &self.guarantees {
            let (status, result) = guarantee.settled.as_ref().or(self.stored_end(*number).as_ref()).unwrap().clone();
            let view = self.queue.report().view(*number, self.now, false).unwrap();
            assert_eq!((view.status, view.result), (status, result));
        }
        assert!(self.queue.has_no_open_jobs(), "no job is open");
    }

    fn stored_end(&self, number: JobNumber) -> Option<(JobStatus, Option<Json>)> {
        match &self.disk.get(&number)?.1 {
            StoredState::Ended(end) => Some((end.status, end.result.clone())),
            StoredState::Open { .. } | StoredState::Begun { .. } => None,
        }
    }
}

impl Queue {
    /// Whether all counters agree that no job is unfinished.
    fn has_no_open_jobs(&self) -> bool {
        self.table.unfinished() == 0 && self.pending() == 0 && self.running() == 0
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(600))]

    #[test]
    #[ignore = "slow: .ci/run long-units"]
    fn nothing_accepted_is_lost_and_every_job_ends_once(
        durable in prop::bool::weighted(0.8),
        ops in prop::collection::vec(op(), 1..150),
    ) {
        let mut model = QueueModel::new(durable);
        for op in ops {
            model.step(op);
        }
        model.run_to_completion();
    }
}
