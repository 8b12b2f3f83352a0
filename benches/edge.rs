//! Benchmarks the *edge*, which turns bytes into messages and back: nanoseconds per line, without sockets.
//!
//! ```text
//!   cargo bench --bench edge                       all, about 20 seconds
//!   cargo bench --bench edge -- --only load        names that contain `load`
//!   cargo bench --bench edge -- --smoke            one short round of each
//! ```
//!
//! Each measurement works on a buffer of 128 lines, like one read under load, in rounds of an eighth of `--seconds`.
//! The result is the median round. Two baselines process the same bytes in the same rounds: `split` finds the line
//! ends, and `typed` decodes each line with serde_json into a borrowed struct of TASK and ID. `x typed` is the result
//! as a multiple of that. A decoder that fills a whole message costs more than `typed`, which reads only two fields.
//!
//! - *heartbeat*: bare heartbeats, answered at the edge from the prepared line.
//! - *load*: decodes a bare LOAD. *load and answer* also renders the answer. Its body is cloned first, because the core
//!   also builds a new one each time.
//! - *submit*, *status*: decode a job of 64 bytes, and its result from a native worker. The *and answer* variants also
//!   render the result for the client, and the ACK for the worker.
//! - *native*: decodes a native node's heartbeat with all its fields. *native and answer* also renders the answer.

#[path = "support/mod.rs"]
mod support;

use std::hint::black_box;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Attempt, Body, Decoded, Dialect, Edge, GroupPresence, Heartbeat, HeartbeatAnswer, JobAnswer, JobId,
    JobStatus, JobTask, JobView, Json, LoadAnswer, LoadReport, Message, Permille, Prepared, Presence, RequestId, Role,
    Score, ServerId, StatusAck,
};
use serde_json::{Value, json};
use support::BenchError;
use support::options::BenchOptions;
use support::report::{Targets, median, rounded};
use support::server::{BaselineRequest, HEARTBEAT, LOAD, each_line};

/// A job of 64 bytes as a client submits it.
const SUBMIT: &[u8] = b"{\"TASK\":\"SUBMIT\",\"ID\":\"421234\",\"SERVICE\":\"bench\",\"WAIT_MS\":60000,\"PARAMS\":\"\
    0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef\"}\n";
/// The result of that job as a worker reports it.
const STATUS: &[u8] =
    b"{\"STATUS\":\"OK\",\"TASK\":\"JOB\",\"WORKER_UUID\":\"bench-worker\",\"JOB_ID\":\"3fa9c1d2-7-421234\",\
    \"ATTEMPT\":1,\"RESULT\":\"0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef\"}\n";

/// The number of lines in the buffer.
const LINES: usize = 128;
/// The number of rounds per measurement.
const ROUNDS: usize = 9;

fn main() -> ExitCode {
    support::main("edge", run)
}

/// A named function that processes the buffer and returns the number of lines.
type BufferWork<'a> = (&'static str, Box<dyn FnMut(&[u8]) -> usize + 'a>);

fn run(options: &BenchOptions, _: &mut Targets) -> Result<Value, BenchError> {
    let server_id = ServerId::new("2f1e0c7a-4b7d-4a53-9c0e-5d1f6a7b8c9d").ok_or("the id is not one")?;
    let prepared = Prepared::new(&server_id);
    let presence = presence(&server_id)?;
    let load_answer = Body::LoadAnswer(Box::new(load_answer(&server_id)));
    let alive =
        Body::HeartbeatAnswer(HeartbeatAnswer { server_id, presence: Some(Box::new(presence.clone())), details: None });

    let mut native = Vec::new();
    let heartbeat = Heartbeat { sender: None, presence: Some(Box::new(presence)), listens: None };
    let asked = Message { id: RequestId::new("1234"), body: Body::Heartbeat(heartbeat) };
    Edge::outbound(Some(Dialect::Native)).render(&asked, &mut native);

    let attempt = Attempt { job_id: JobId::new("3fa9c1d2-7-421234").ok_or("the id is not one")?, attempt: 1 };
    let done = Body::JobAnswer(Box::new(job_answer(&attempt)));
    let ack = Body::StatusAck(Box::new(StatusAck { worker: ServerId::new("bench-worker"), attempt: Some(attempt) }));

    let measurements: [(&str, &[u8], Option<&Body>); 9] = [
        ("heartbeat", HEARTBEAT, None),
        ("load", LOAD, None),
        ("load and answer", LOAD, Some(&load_answer)),
        ("submit", SUBMIT, None),
        ("submit and answer", SUBMIT, Some(&done)),
        ("status", STATUS, None),
        ("status and answer", STATUS, Some(&ack)),
        ("native", &native, None),
        ("native and answer", &native, Some(&alive)),
    ];
    let mut results = Vec::new();
    for (name, line, answer) in measurements {
        if options.selects(name) {
            results.push(measure(options, name, line, answer, &prepared)?);
        }
    }
    Ok(json!({"ns_per_line": results}))
}

fn measure(
    options: &BenchOptions,
    name: &str,
    line: &[u8],
    answer: Option<&Body>,
    prepared: &Prepared,
) -> Result<Value, BenchError> {
    let buffer = line.repeat(LINES);
    // Verify once before timing: every line must be decoded to a request, or answered directly.
    let mut out = Vec::new();
    let messages = decode(&buffer, answer, prepared, &mut out);
    let answers = memchr::memchr_iter(b'\n', &out).count();
    let (wanted, wanted_answers) = match (line == HEARTBEAT, answer) {
        (true, _) => (0, LINES),
        (false, None) => (LINES, 0),
        (false, Some(_)) => (LINES, LINES),
    };
    if (messages, answers) != (wanted, wanted_answers) {
        return Err(format!("{name}: {messages} messages and {answers} answers of {LINES} lines").into());
    }

    let mut works: Vec<BufferWork<'_>> = vec![(
        "edge",
        Box::new(move |bytes| {
            decode(bytes, answer, prepared, &mut out);
            black_box(&out);
            LINES
        }),
    )];
    if !options.no_yardsticks {
        works.push((
            "split",
            Box::new(|bytes| {
                each_line(bytes, &mut Vec::new(), |line| {
                    black_box(line);
                })
            }),
        ));
        works.push((
            "typed",
            Box::new(|bytes| {
                each_line(bytes, &mut Vec::new(), |line| {
                    let question: Result<BaselineRequest<'_>, _> = serde_json::from_slice(line);
                    black_box(question.map_or(0, |question| question.task.len() + question.id.len()));
                })
            }),
        ));
    }
    let rounds = if options.smoke { 1 } else { ROUNDS };
    let length = options.round_duration(0.02) / 8;
    let mut nanos = vec![Vec::new(); works.len()];
    for _ in 0..rounds {
        for ((_, work), nanos) in works.iter_mut().zip(&mut nanos) {
            nanos.push(time(&buffer, length, work));
        }
    }
    let figures: Vec<(&str, f64)> =
        works.iter().zip(nanos).map(|((name, _), nanos)| (*name, median(nanos.into_iter()))).collect();
    let edge = figures[0].1;
    print!("{name:<18} {:>4} bytes: {edge:>8.1} ns a line", line.len());
    for (baseline, figure) in &figures[1..] {
        print!("   {baseline} {figure:>7.1} (x {baseline} {:.2})", edge / figure);
    }
    println!();
    let by_name: serde_json::Map<String, Value> =
        figures.iter().map(|(name, figure)| ((*name).to_owned(), json!(rounded(*figure)))).collect();
    Ok(json!({"name": name, "line_bytes": line.len(), "ns": by_name}))
}

/// Runs `work` for `length`, and returns the nanoseconds per line.
fn time(buffer: &[u8], length: Duration, work: &mut dyn FnMut(&[u8]) -> usize) -> f64 {
    let begin = Instant::now();
    let mut lines = 0;
    loop {
        // Reading the clock costs as much as a few lines, so batch the work.
        for _ in 0..16 {
            lines += work(black_box(buffer));
        }
        let elapsed = begin.elapsed();
        if elapsed >= length {
            return elapsed.as_nanos() as f64 / lines as f64;
        }
    }
}

/// Decodes the buffer on a new link, and renders `answer`, if given, for each message into `out`. Returns the number of
/// messages.
fn decode(bytes: &[u8], answer: Option<&Body>, prepared: &Prepared, out: &mut Vec<u8>) -> usize {
    let now = Time::from_micros(1);
    let mut edge = Edge::inbound();
    let mut input = bytes;
    let mut messages = 0;
    out.clear();
    while let Some(decoded) = edge.poll(prepared, &mut input, now, out) {
        let Decoded::Message(message) = black_box(decoded) else { break };
        messages += 1;
        if let Some(body) = answer {
            edge.render(&Message { id: message.id, body: body.clone() }, out);
        }
    }
    black_box(edge.take_heartbeats());
    messages
}

fn presence(server_id: &ServerId) -> Result<Presence, BenchError> {
    Ok(Presence {
        server_id: server_id.clone(),
        name: "2f1e0c7a".to_owned(),
        address: "127.0.0.1:9101".parse::<Address>()?,
        role: Role::Master,
        group: "default".to_owned(),
        group_presence: GroupPresence::default(),
        load: load(),
        services: Vec::new(),
    })
}

fn load() -> LoadReport {
    LoadReport {
        cpu: Permille::new(315),
        memory: Permille::new(427),
        pending: 12,
        running: 3,
        workers: 4,
        saturated: false,
    }
}

fn load_answer(server_id: &ServerId) -> LoadAnswer {
    LoadAnswer {
        server_id: server_id.clone(),
        load: load(),
        score: Score(22_050),
        hot: false,
        capacity: 100,
        release: 60,
        hold: Duration::from_secs(2),
        cpu_threshold: Permille::new(700),
    }
}

/// The answer to a client that has waited for its result.
fn job_answer(attempt: &Attempt) -> JobAnswer {
    let job = JobView {
        job_id: attempt.job_id.clone(),
        status: JobStatus::Ok,
        service: None,
        method: None,
        attempt: attempt.attempt,
        age: None,
        worker: ServerId::new("bench-worker"),
        result: Some(Json::string("0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef")),
        reason: None,
    };
    JobAnswer { task: JobTask::Submit, duplicate: false, job, codes: Default::default() }
}
