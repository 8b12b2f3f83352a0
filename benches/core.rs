//! Benchmarks the core alone: the nanoseconds that a node's state machines spend on their inputs, without encoding or
//! sockets.
//!
//! ```text
//!   cargo bench --bench core                       all, about ten seconds
//!   cargo bench --bench core -- --only job         names that contain `job`
//!   cargo bench --bench core -- --smoke            one short round of each
//! ```
//!
//! - *job D*: one in-memory job from SUBMIT with WAIT_MS to its answer, with D in flight and one worker of 1024 slots.
//!   That is two inputs (SUBMIT, STATUS) and at least four outputs (the assignment, the ACK, the answer, and a
//!   notification for the runtime).
//! - *backlog D*: like *job*, while D jobs of another service wait for a worker that never joins.
//!
//! The messages are built before timing starts, in the form that the decoder would produce. Dropping the outputs is
//! included in the time. The result is the median of the rounds.

#[path = "support/mod.rs"]
mod support;

use std::hint::black_box;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use mutirao_core::{Core, Input, Startup};
use mutirao_state_machine::{Config, Identity, LinkId, Output, QueueConfig};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Attempt, Body, Durability, Json, Message, NativeWorker, RequestId, ServerId, ServiceName, ServiceOffer, Submit,
    WorkerAlive, WorkerStatus,
};
use serde_json::{Value, json};
use support::BenchError;
use support::options::BenchOptions;
use support::report::{Targets, median, rounded};

/// The number of rounds per measurement.
const ROUNDS: usize = 9;
/// The payload of every job, as JSON.
const PAYLOAD: &str = "\"0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef\"";
/// The links of the client and of the worker.
const CLIENT: LinkId = LinkId(2);
const WORKER: LinkId = LinkId(4);
/// How far the virtual clock advances between two inputs: about the time that a job takes.
const STEP: Duration = Duration::from_micros(2);

fn main() -> ExitCode {
    support::main("core", run)
}

fn run(options: &BenchOptions, _: &mut Targets) -> Result<Value, BenchError> {
    let kinds = [("job 1", 1, 0), ("job 64", 64, 0), ("job 1024", 1024, 0), ("backlog 100000", 64, 100_000)];
    let mut measured = Vec::new();
    for (name, depth, backlog) in kinds {
        if !options.selects(name) {
            continue;
        }
        let mut bench = CoreBench::new(depth, if options.smoke { backlog / 100 } else { backlog })?;
        let length = options.round_duration(0.02) / 8;
        let rounds = if options.smoke { 1 } else { ROUNDS };
        bench.round(length / 4)?;
        let figures = (0..rounds).map(|_| bench.round(length)).collect::<Result<Vec<f64>, BenchError>>()?;
        let ns = median(figures.into_iter());
        println!("{name:<16} {ns:>8.0} ns a job  {:>10.0} jobs/s", 1e9 / ns);
        measured.push(json!({"name": name, "ns": rounded(ns), "jobs": bench.count}));
    }
    Ok(json!({"measurements": measured}))
}

fn name(text: &str) -> Result<ServiceName, BenchError> {
    ServiceName::new(text).ok_or_else(|| format!("`{text}` is no name").into())
}

/// A node with a client and a worker.
struct CoreBench {
    node: Core,
    now: Time,
    depth: usize,
    count: u64,
}

impl CoreBench {
    fn new(depth: usize, backlog: usize) -> Result<CoreBench, BenchError> {
        let queue = QueueConfig { durability: Durability::Memory, keep_results: 0, ..QueueConfig::default() };
        let config = Config { queue, tell_ends: false, ..Config::default() };
        let master = ServerId::new("3fa9c1d2-0000-4000-8000-000000000000").ok_or("no id")?;
        let identity = Identity { server_id: master, name: "bench".to_owned() };
        let now = Time::from_micros(1_000_000);
        let node = Core::start(Startup::new(config, identity, 1, 1)?, Duration::ZERO, now)?;
        let mut bench = CoreBench { node, now, depth, count: 0 };
        let local = SocketAddr::from(([127, 0, 0, 1], 9101));
        let remote = SocketAddr::from(([127, 0, 0, 1], 40_000));
        for link in [CLIENT, WORKER] {
            bench.node.handle(Input::LinkOpened { link, local, remote }, now);
        }
        let offer = ServiceOffer { name: name("bench")?, methods: Vec::new(), idempotent: Vec::new() };
        let native = NativeWorker {
            protocol: mutirao_wire::Protocol::OWN,
            name: "w".to_owned(),
            slots: 1024,
            resources: None,
            services: vec![offer],
            jobs: Vec::new(),
            epoch: None,
            loan_id: None,
        };
        let worker = ServerId::new("bench-worker").ok_or("no id")?;
        let alive = WorkerAlive { worker, owner: None, listens: None, native: Some(Box::new(native)) };
        let message = Message::plain(Body::WorkerAlive(Box::new(alive)));
        bench.node.handle(Input::Message { link: WORKER, message }, now);
        for _ in 0..backlog {
            let submit = Submit::new(name("nobody")?, name("run")?, Json::new(PAYLOAD).ok_or("no JSON")?);
            let message = Message::plain(Body::from(submit));
            bench.node.handle(Input::Message { link: CLIENT, message }, now);
            while bench.node.poll_output().is_some() {}
        }
        bench.node.handle(Input::Settle, now);
        while bench.node.poll_output().is_some() {}
        Ok(bench)
    }

    fn submission(&mut self) -> Result<Input, BenchError> {
        self.count += 1;
        let mut submit = Submit::new(name("bench")?, name("run")?, Json::new(PAYLOAD).ok_or("no JSON")?);
        submit.wait = Some(Duration::from_secs(60));
        let id = RequestId::new(self.count.to_string());
        Ok(Input::Message { link: CLIENT, message: Message { id, body: Body::from(submit) } })
    }

    /// Feeds the inputs to the node as one event loop iteration would, and collects the assigned attempts. Returns the
    /// time spent and the number of jobs answered.
    fn feed(&mut self, inputs: Vec<Input>, assigned: &mut Vec<Attempt>) -> (Duration, usize) {
        let mut outputs = Vec::with_capacity(4 * inputs.len());
        let begin = Instant::now();
        for input in inputs {
            self.now = self.now + STEP;
            self.node.handle(input, self.now);
            self.node.handle(Input::Settle, self.now);
            while let Some(output) = self.node.poll_output() {
                outputs.push(output);
            }
        }
        while self.node.deadline().is_some_and(|due| due <= self.now) {
            self.node.handle(Input::Tick, self.now);
            while let Some(output) = self.node.poll_output() {
                outputs.push(output);
            }
        }
        let mut spent = begin.elapsed();
        let mut answered = 0;
        for output in &outputs {
            match output {
                Output::Send { message: Message { body: Body::Job(order), .. }, .. } => {
                    assigned.push(order.attempt.clone());
                }
                Output::Send { message: Message { body: Body::JobAnswer(answer), .. }, .. } => {
                    answered += usize::from(answer.job.result.is_some());
                }
                _ => {}
            }
        }
        let begin = Instant::now();
        drop(black_box(outputs));
        spent += begin.elapsed();
        (spent, answered)
    }

    /// Runs jobs for about `length`, and returns the nanoseconds per job.
    fn round(&mut self, length: Duration) -> Result<f64, BenchError> {
        let mut spent = Duration::ZERO;
        let mut jobs = 0;
        let mut assigned = Vec::new();
        let end = Instant::now() + length;
        while Instant::now() < end {
            let inputs = (0..self.depth).map(|_| self.submission()).collect::<Result<Vec<Input>, BenchError>>()?;
            let (took, _) = self.feed(inputs, &mut assigned);
            spent += took;
            let mut inputs = Vec::with_capacity(assigned.len());
            for attempt in assigned.drain(..) {
                // Allocate new strings, as decoding a line would.
                let job_id = mutirao_wire::JobId::new(attempt.job_id.as_str()).ok_or("no id")?;
                let status = WorkerStatus {
                    worker: ServerId::new("bench-worker"),
                    attempt: Some(Attempt { job_id, attempt: attempt.attempt }),
                    ok: true,
                    result: Json::new(PAYLOAD),
                    detail: None,
                    retry: true,
                    cause: None,
                };
                let message = Message::plain(Body::WorkerStatus(Box::new(status)));
                inputs.push(Input::Message { link: WORKER, message });
            }
            let (took, answered) = self.feed(inputs, &mut assigned);
            spent += took;
            if answered != self.depth {
                return Err(format!("{answered} of {} jobs were answered", self.depth).into());
            }
            jobs += self.depth;
        }
        Ok(spent.as_nanos() as f64 / jobs.max(1) as f64)
    }
}
