//! The harness of the scheduler's tests: a real queue and farm, fed with protocol lines. Each job is identified by its
//! `KEY`, which is also its `PARAMS`.

mod attribution;
mod batch_control;
mod fair_share;
mod gpus;
mod installations;
mod locality;
mod memory;
mod preemption;
mod properties;
mod reservations;
mod speculation;
mod successors;
mod time_left;

use std::sync::Arc;
use std::time::Duration;

use mutirao_farm::farm::{FarmNotice, FinishedAttempt};
use mutirao_queue::queue::QueueNotice;
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{Config, Effect, Identity, JobNumber, LinkId, Outcome, Output, QueueConfig};
use mutirao_wire::cause::Cause;
use mutirao_wire::{Attempt, Body, Durability, JobOrder, JobRef, JobStatus, ServerId, Watch, decode};
use serde_json::{Value, json};

use super::*;

const CLIENT: LinkId = LinkId(1000);
const WORKER: LinkId = LinkId(4);

fn id(name: &str) -> ServerId {
    ServerId::new(name).unwrap()
}

struct Bench {
    scheduler: Scheduler,
    queue: Queue,
    farm: Farm,
    now: Time,
    /// The assignments that workers have received and not answered, oldest first.
    running: Vec<(String, Attempt, LinkId)>,
    /// Until when the scheduler is keeping a slot free.
    waits_until: Option<Time>,
    /// [`OtherMasters::rank`].
    rank: Option<usize>,
}

impl Bench {
    fn without_workers() -> Bench {
        let queue =
            QueueConfig { durability: Durability::Memory, retry_pause: Duration::ZERO, ..QueueConfig::default() };
        let identity = Identity { server_id: id("master"), name: "m".to_owned() };
        Bench {
            scheduler: Scheduler::default(),
            queue: Queue::new(queue, &identity.server_id, 1),
            farm: Farm::new(&identity, &Config::default()),
            now: Time::ZERO,
            running: Vec::new(),
            waits_until: None,
            rank: None,
        }
    }

    /// Creates a master with the worker `w`. `has` is its reported resources, or null if it reports none.
    fn new(slots: u32, has: &Value) -> Bench {
        let mut bench = Bench::without_workers();
        bench.join(WORKER, "w", slots, has);
        bench
    }

    fn with_gpu(slots: u32) -> Bench {
        Bench::new(slots, &json!({"MEMORY": 100, "NAMED": ["gpu=1"]}))
    }

    fn join(&mut self, link: LinkId, name: &str, slots: u32, has: &Value) {
        let services = ["x", "shell"];
        self.receive(
            link,
            &json!({"WORKER": "ALIVE", "WORKER_UUID": name, "SLOTS": slots, "SERVICES": services, "HAS": has}),
        );
    }

    /// Delivers a line to the master, and returns the jobs that start as a result.
    fn receive(&mut self, link: LinkId, line: &Value) -> Vec<String> {
        self.deliver(link, line);
        self.settle()
    }

    /// Delivers a line without scheduling anything.
    fn deliver(&mut self, link: LinkId, line: &Value) {
        let reply = Reply { link, id: None, seq: None };
        let now = self.now;
        match decode(line.to_string().as_bytes()).unwrap().body {
            Body::WorkerAlive(alive) => self.farm.on_alive(reply, [127, 0, 0, 1].into(), *alive, None, now),
            Body::Submit(job) => _ = self.queue.submit_with(job.submit.clone(), job.stated_options(), now).unwrap(),
            Body::Cancel(cancel) => self.queue.cancel(self.queue.find(&cancel.job).unwrap(), now).unwrap(),
            Body::WorkerStatus(status) => {
                let finished = self.farm.on_status(reply, *status, now).unwrap();
                self.record(finished);
            }
            other => panic!("{other:?}"),
        }
        self.scheduler.sync(&mut self.queue);
        self.farm.reindex_dirty();
    }

    fn record(&mut self, FinishedAttempt { attempt, outcome, ack }: FinishedAttempt) {
        let cause = outcome.cause();
        let Bench { scheduler, queue, farm, now, .. } = self;
        let site = FailureSite { worker: &ack.worker, name: ack.worker.to_string(), lender: None, gpu: None };
        let class = queue.job_running(&attempt).unwrap().1.class();
        let others = scheduler.matcher(queue, farm).alternatives(class, || false);
        match &outcome {
            Outcome::Ok(_) => _ = scheduler.finish(queue, &attempt, site.worker, outcome, *now),
            Outcome::Failed { detail, .. } if cause == Cause::DiskFull => {
                scheduler.on_worker_unfit(queue, &attempt, &site, cause, detail, *now)
            }
            Outcome::Failed { .. } => _ = scheduler.on_attempt_failed(queue, &attempt, &site, outcome, &others, *now),
        }
    }

    /// Schedules until nothing changes, and returns the jobs that start.
    fn settle(&mut self) -> Vec<String> {
        let mut sent = Vec::new();
        self.pass_notices(&mut sent);
        loop {
            let others = OtherMasters { rank: self.rank, ..OtherMasters::default() };
            let Bench { scheduler, queue, farm, now, .. } = self;
            scheduler.refresh(queue, farm, *now);
            let mut send = |link, order| sent.push((link, order));
            self.waits_until = scheduler.dispatch((queue, farm), others, &|_| Watch::No, &mut send, *now);
            if !scheduler.needs_review() {
                break;
            }
            scheduler.review_failures(queue, farm, &|_, _| false, *now);
        }
        self.farm.end_of_input(self.now);
        self.pass_notices(&mut sent);
        let name = |order: &JobOrder| order.params.as_str().trim_matches('"').to_owned();
        self.running.extend(sent.iter().map(|(link, order)| (name(order), order.attempt.clone(), *link)));
        sent.iter().map(|(_, order)| name(order)).collect()
    }

    fn pass_notices(&mut self, sent: &mut Vec<(LinkId, Arc<JobOrder>)>) {
        while let Some(effect) = self.queue.poll_effect() {
            if let Effect::Notice(
                QueueNotice::Unwanted { attempt, worker, reason } | QueueNotice::Preempted { attempt, worker, reason },
            ) = effect
            {
                self.running.retain(|(_, running, _)| *running != attempt);
                self.farm.stop_attempt(&worker, &attempt, reason, self.now);
            }
        }
        while let Some(effect) = self.farm.poll_effect() {
            match effect {
                Effect::Output(Output::Send { link, message }) => {
                    if let Body::Job(order) = message.body {
                        sent.push((link, order));
                    }
                }
                Effect::Notice(FarmNotice::AssignmentSent { attempt }) => {
                    self.queue.on_assignment_sent(&attempt, self.now)
                }
                Effect::Notice(lost @ FarmNotice::Lost { .. }) => panic!("{lost:?}"),
                _ => {}
            }
        }
    }

    /// Fires the timers of the queue and the scheduler. The farm gets no tick, so workers need send no heartbeats.
    fn tick(&mut self, now: Time) -> Vec<String> {
        self.now = now;
        self.queue.tick(now);
        self.scheduler.tick(now);
        self.settle()
    }

    fn submit(&mut self, name: &str, mut fields: Value) -> Vec<String> {
        for (key, value) in [("TASK", "SUBMIT"), ("SERVICE", "x"), ("KEY", name), ("PARAMS", name)] {
            fields.as_object_mut().unwrap().entry(key).or_insert(value.into());
        }
        self.receive(CLIENT, &fields)
    }

    /// Reports the end of a running job with these fields.
    fn end_with(&mut self, name: &str, mut status: Value) -> Vec<String> {
        let (_, attempt, link) = self.running.remove(self.running.iter().position(|it| it.0 == name).unwrap());
        status["TASK"] = "JOB".into();
        status["JOB_ID"] = attempt.job_id.as_str().into();
        status["ATTEMPT"] = attempt.attempt.into();
        self.receive(link, &status)
    }

    fn end(&mut self, name: &str) -> Vec<String> {
        self.end_with(name, json!({"STATUS": "OK"}))
    }

    fn number(&self, name: &str) -> JobNumber {
        self.queue.find(&JobRef::Key(name.to_owned())).unwrap()
    }

    fn matcher(&self) -> Matcher<'_> {
        self.scheduler.matcher(&self.queue, &self.farm)
    }

    fn reason(&self, name: &str) -> WaitReason<'_> {
        self.matcher().wait_reason(self.number(name), None).unwrap()
    }

    fn why(&self, name: &str) -> String {
        let job = self.number(name);
        let (cause, text) = self.matcher().describe(job, self.reason(name), false).unwrap();
        text + &self.matcher().describe_shares(self.queue.job(job).unwrap().class(), cause)
    }
}
