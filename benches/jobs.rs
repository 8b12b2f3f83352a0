//! Jobs and calls, beside their yardsticks, in the same minutes. Linux only.
//!
//! ```text
//!   cargo bench --bench jobs                        all, about eight minutes
//!   cargo bench --bench jobs -- --only durable      what has `durable` in its name
//!   cargo bench --bench jobs -- --smoke             some seconds: does it work?
//! ```
//!
//! | name | what | yardsticks |
//! |---|---|---|
//! | `relay 1x1` | a job of 64 bytes from SUBMIT to its result, in memory, one client, one worker, one in flight | nats-server (request and reply), gearmand (foreground), beanstalkd, as far as they are installed |
//! | `relay 1x64` | the same with 64 in flight, and a worker that takes all of them; server and generator have a core each | nats-server |
//! | `relay 1x64 one core` | the same with server and generator on one core | nats-server |
//! | `workers 16x64` | the same with 16 workers that run one job at a time, and a core each | gearmand, beanstalkd |
//! | `workers 16x64 one core` | the same with server and generator on one core | gearmand, beanstalkd |
//! | `durable Cx1` | SUBMIT until it is on disk, C clients | redis-server with appendfsync always, SET of the same bytes; the node with `--seal-key-file` (`sealed`) |
//! | `call CxD` | CALL system.echo until its result | redis PING |
//! | `files large` | 1 GiB to a worker and back: the memory of the master, and the latency of durable small jobs meanwhile | |
//! | `files photo` | 1 MiB to a worker and back, from the start of the command to its end | gearman |
//! | `everyday` | retries, lists, results, TERM, a lock and a timetable, from the command line; about five minutes | GNU parallel, pueue, rq, flock, crond of BusyBox |
//! | `batches commands` | 10,000 times `true` through `node each`, with a master and a worker of four slots | `xargs -P 4` |
//! | `batches sweep` | how often the 100 MB input of 500 jobs crosses the network, with three workers | |
//! | `batches client` | the peak memory of `node each` for 100,000 and for 1,000,000 inputs | |
//! | `memory` | resident memory a job of 1,000,000 queued ones of 64 bytes | |
//!
//! Workers of gearmand and beanstalkd run one job at a time, so many in flight are compared with many workers. The node
//! keeps nothing on disk here and no results, as the others do; gearmand runs without threads, which is its best
//! setting for one core.
//!
//! How to read it: as `throughput`. Rounds are interleaved, ratios are medians over pairs of rounds, 1.20 is faster
//! than the yardstick. The generator is client and worker in one thread, on the first core; with a core each, all
//! threads of a server are on the second one: NATS, whose runtime has several, as well. Payloads are 64 bytes both
//! ways, and every one is compared. The generator reads the lines of each server from one field to the next and
//! searches none, so that it is no bottleneck: it takes less than half a microsecond a job for the node, a third for
//! NATS.
//!
//! On a machine that others use, compare `p50` and `cpu`: in a closed loop the rate is the jobs in flight by the
//! latency.
//!
//! The targets of `relay` at 64 in flight hold for a core each: a broker has a machine to itself, and the figure of
//! NATS that the target was taken from, 385,000 a second, was measured so. On one core a server rests until the
//! generator has asked for all that may be in flight: every server then answers in batches of up to 64, and the rate is
//! that of the CPU which server and generator spend on a job together. That is the steadier figure on a busy machine,
//! and `cpu` is to be compared there; NATS is twice as fast so, because it spends little but on system calls, and its
//! batches grow.

#[path = "support/mod.rs"]
mod support;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use serde_json::{Value, json};
use support::broker::{self, Crew};
use support::load::{Ask, Check, Load};
use support::options::Options;
use support::process::{Program, Server, exchange, ping, send_many};
use support::report::{Measurement, Round, Rounds, Targets};
use support::{Failure, machine};

/// A server that waits for its disk leaves the core idle: only waiting for a core counts.
const ROUNDS: Rounds = Rounds {
    smoke: 0.2,
    is_disturbed: |round, one_core| round.waited > if one_core { 0.6 } else { 0.1 },
    ..Rounds::USUAL
};
/// The payload of every job.
const PAYLOAD: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
/// The measurement of many jobs in flight where server and generator share a core.
const ONE_CORE: &str = "relay 1x64 one core";
/// One worker that takes whatever is in flight.
const ONE_FOR_ALL: Crew = Crew { workers: 1, slots: 1024 };
/// Workers that run one job at a time.
const ONE_AT_A_TIME: Crew = Crew { workers: 16, slots: 1 };
/// Jobs whose memory is measured.
const QUEUED: usize = 1_000_000;

fn main() -> ExitCode {
    support::main("jobs", run)
}

fn run(options: &Options, targets: &mut Targets) -> Result<Value, Failure> {
    let node = options.node();
    let mut measured = Vec::new();
    // With one in flight across two cores, the wake-ups would be measured.
    let relays = [
        Relayed {
            name: "relay 1x1",
            depth: 1,
            crew: Crew { workers: 1, slots: 1 },
            one_core: true,
            others: &["nats", "gearmand", "beanstalkd"],
        },
        Relayed { name: "relay 1x64", depth: 64, crew: ONE_FOR_ALL, one_core: false, others: &["nats"] },
        Relayed { name: ONE_CORE, depth: 64, crew: ONE_FOR_ALL, one_core: true, others: &["nats"] },
        Relayed {
            name: "workers 16x64",
            depth: 64,
            crew: ONE_AT_A_TIME,
            one_core: false,
            others: &["gearmand", "beanstalkd"],
        },
        Relayed {
            name: "workers 16x64 one core",
            depth: 64,
            crew: ONE_AT_A_TIME,
            one_core: true,
            others: &["gearmand", "beanstalkd"],
        },
    ];
    for relayed in relays {
        if options.wants(relayed.name) {
            measured.push(relay(options, node, relayed)?);
        }
    }
    for conns in [1, 100] {
        if options.wants(&Measurement::name("durable", conns, 1)) {
            measured.push(durable(options, node, conns)?);
        }
    }
    for (conns, depth) in [(1, 1), (16, 1), (16, 16)] {
        if options.wants(&Measurement::name("call", conns, depth)) {
            measured.push(call(options, node, conns, depth)?);
        }
    }
    for measurement in &measured {
        measurement.print();
        judge(measurement, targets);
    }
    let memory = if options.wants("memory") { Some(memory(options, node)?) } else { None };
    let files = support::files::measure(options, node, targets)?;
    let everyday = support::everyday::run(options, node, targets)?;
    let batches = support::batches::measure(options, node, targets)?;
    let measurements: Vec<_> = measured.iter().map(Measurement::json).collect();
    Ok(
        json!({"measurements": measurements, "memory": memory, "everyday": everyday, "files": files, "batches": batches}),
    )
}

/// Runs interleaved rounds of several servers, on one core where little is in flight or that is what is measured.
fn rounds(
    options: &Options,
    mut measurement: Measurement,
    servers: &[Server],
    reply_bytes: usize,
    round: impl FnMut(usize, Duration, Duration) -> Result<Round, Failure>,
) -> Result<Measurement, Failure> {
    let cores = machine::cores()?;
    measurement.one_core |= cores.len() < 2;
    machine::pin_self(&cores[..1])?;
    for server in servers {
        server.pin(&[cores[usize::from(!measurement.one_core)]])?;
        measurement.add(server.name, reply_bytes);
    }
    measurement.interleave(options, ROUNDS, round)?;
    machine::pin_self(&cores)?;
    Ok(measurement)
}

/// Like [`rounds`], where each server is sent its request again and again.
fn repeat(
    options: &Options,
    measurement: Measurement,
    servers: &[Server],
    asks: &[Ask],
) -> Result<Measurement, Failure> {
    let mut loads: Vec<Load> = (servers.iter().zip(asks))
        .map(|(server, ask)| ask.connect(server.address, None, measurement.conns, measurement.depth))
        .collect::<Result<_, _>>()?;
    rounds(options, measurement, servers, asks[0].reply_bytes(), |nth, warm, length| {
        loads[nth].round(&servers[nth].pids(), warm, length)
    })
}

/// A measurement of jobs that go through a broker.
struct Relayed {
    name: &'static str,
    /// Jobs in flight.
    depth: usize,
    crew: Crew,
    /// Whether server and generator share a core.
    one_core: bool,
    /// The brokers beside the node.
    others: &'static [&'static str],
}

fn relay(options: &Options, node: &Path, relayed: Relayed) -> Result<Measurement, Failure> {
    let Relayed { name, depth, crew, one_core, others } = relayed;
    // What others do not keep is not kept here.
    let memory = ["--durability", "memory", "--cpu-threshold", "0", "--keep-results", "0"];
    let mut servers = vec![Server::required(Program::NodeWith(node, &memory))?];
    if !options.no_yardsticks && !options.smoke {
        for name in others {
            match Server::start(Program::Broker(name))? {
                Some(server) => servers.push(server),
                None => println!("{name} is not installed: no comparison with it\n"),
            }
        }
    }
    let measurement = Measurement { name: name.to_owned(), ..Measurement::new("relay", 1, depth, one_core) };
    rounds(options, measurement, &servers, 0, |index, warm, length| {
        // Connected anew for each round: a worker that says nothing while others are measured counts as lost after 6 s.
        let server = &servers[index];
        broker::connect(server.name, server.address, crew, depth)?.round(&server.pids(), warm, length)
    })
}

fn durable(options: &Options, node: &Path, conns: usize) -> Result<Measurement, Failure> {
    let settings = ["--max-jobs", "100000000", "--capacity", "1000000000", "--cpu-threshold", "0"];
    let mut servers = vec![Server::required(Program::NodeWith(node, &settings))?];
    let keys = tempfile::tempdir()?;
    let key = keys.path().join("seal.key");
    mutirao::Secret::create(&key)?;
    let sealing =
        [&settings[..], &["--seal-key-file", key.to_str().ok_or("the temporary directory has a strange name")?]]
            .concat();
    servers.push(Server::required(Program::NodeWith(node, &sealing))?);
    servers[1].name = "sealed";
    if !options.no_yardsticks && !options.smoke {
        servers.extend(Server::start(Program::RedisDurable)?);
    }
    let request = format!("{{\"TASK\":\"SUBMIT\",\"SERVICE\":\"bench\",\"PARAMS\":\"{PAYLOAD}\"}}\n").into_bytes();
    let reply = exchange(servers[0].address, &request)?;
    let prefix = b"{\"TASK\":\"SUBMIT\",\"RESPONSE\":\"OK\",\"JOB_ID\":\"".to_vec();
    let check = || Check::Varying { prefix: prefix.clone(), length: reply.len() - 1, slack: 8, parse: is_queued };
    let mut set = format!("*3\r\n$3\r\nSET\r\n$3\r\njob\r\n${}\r\n", request.len()).into_bytes();
    set.extend_from_slice(&request);
    set.extend_from_slice(b"\r\n");
    let submit = || Ask { request: request.clone(), check: check() };
    let asks = [submit(), submit(), Ask { request: set, check: Check::Exact(b"+OK\r\n".to_vec()) }];
    repeat(options, Measurement::new("durable", conns, 1, conns == 1), &servers, &asks)
}

fn call(options: &Options, node: &Path, conns: usize, depth: usize) -> Result<Measurement, Failure> {
    let settings = ["--durability", "memory", "--cpu-threshold", "0"];
    let mut servers = vec![Server::required(Program::NodeWith(node, &settings))?];
    if !options.no_yardsticks && !options.smoke {
        servers.extend(Server::start(Program::Redis)?);
    }
    let request = b"{\"TASK\":\"CALL\",\"SERVICE\":\"system\",\"METHOD\":\"echo\",\"PARAMS\":{\"n\":1}}\n".to_vec();
    let reply = exchange(servers[0].address, &request)?;
    let value: Value = serde_json::from_slice(&reply)?;
    if value["RESPONSE"] != "OK" || value["RESULT"] != json!({"n": 1}) {
        return Err(format!("a wrong answer to CALL: {}", support::load::text(&reply)).into());
    }
    let asks = [Ask { request, check: Check::Exact(reply) }, ping()];
    repeat(options, Measurement::new("call", conns, depth, depth == 1), &servers, &asks)
}

/// Queues a million jobs that nobody does, and looks at the process.
fn memory(options: &Options, node: &Path) -> Result<Value, Failure> {
    let settings = ["--durability", "memory", "--max-jobs", "100000000", "--capacity", "1000000000"];
    let server = Server::required(Program::NodeWith(node, &settings))?;
    let count = if options.smoke { QUEUED / 100 } else { QUEUED };
    let before = machine::rss_of(server.pid)?;
    let line = format!("{{\"TASK\":\"SUBMIT\",\"SERVICE\":\"bench\",\"PARAMS\":\"{PAYLOAD}\"}}");
    send_many(server.address, &line, count, "\"QUEUED\"")?;
    let after = machine::rss_of(server.pid)?;
    let each = (after.saturating_sub(before)) as f64 / count as f64;
    println!("memory, {count} queued jobs of 64 bytes: {:.0} MB, {each:.0} bytes each\n", after as f64 / 1e6);
    Ok(json!({"jobs": count, "rss_bytes": after, "bytes_a_job": each.round()}))
}

fn is_queued(line: &[u8]) -> Result<(), String> {
    let value: Value = serde_json::from_slice(line).map_err(|error| error.to_string())?;
    if value["STATUS"] == "QUEUED" && value["JOB_ID"].is_string() {
        return Ok(());
    }
    Err(format!("SUBMIT: expected a job that is QUEUED: {}", support::load::text(line)))
}

/// Notes whether a measurement reaches its targets.
fn judge(measurement: &Measurement, targets: &mut Targets) {
    let name = &measurement.name;
    let Some(node) = measurement.series("node") else { return };
    let mut at_least = |of: &'static str, wanted: f64| {
        if let Some(series) = measurement.series(of) {
            let rate = node.rate_ratio(series);
            targets.note(format!("{name}: rate at least {wanted} of {of}"), rate >= wanted, format!("{rate:.2}"));
        }
    };
    match (measurement.task, measurement.depth) {
        ("relay", 64) => {
            at_least("nats", 1.0);
            at_least("gearmand", 2.0);
            if let Some(gearmand) = measurement.series("gearmand") {
                let ratio = node.cpu_ratio(gearmand);
                targets.note(
                    format!("{name}: at most half of gearmand's CPU a job"),
                    ratio <= 0.5,
                    format!("{ratio:.2}"),
                );
            }
        }
        ("relay", _) => at_least("nats", 1.0),
        ("durable", _) => {
            at_least("redis", 1.0);
            if let Some(sealed) = measurement.series("sealed") {
                let rate = sealed.rate_ratio(node);
                targets.note(
                    format!("{name}: sealed at least 0.9 of the plain rate"),
                    rate >= 0.9,
                    format!("{rate:.2}"),
                );
            }
        }
        _ => {
            let rate = node.rate();
            let p99 = node.latency(0.99);
            if measurement.conns == 16 {
                let figure = format!("{:.0}/s, p99 {:?}", rate, p99);
                let reached = rate >= 100_000.0 && p99 < Duration::from_millis(1);
                targets.note(format!("{name}: 100,000 calls/s with a p99 below 1 ms"), reached, figure);
            }
        }
    }
}
