//! Benchmarks jobs and calls against baseline programs, in interleaved rounds. Linux only.
//!
//! ```text
//!   cargo bench --bench jobs                        all, about eight minutes
//!   cargo bench --bench jobs -- --only durable      names that contain `durable`
//!   cargo bench --bench jobs -- --smoke             smoke test, a few seconds
//! ```
//!
//! | name | measurement | baselines |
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
//! | `batches commands` | 10,000 times `true` through `each`, with a master and a worker of four slots | `xargs -P 4` |
//! | `batches sweep` | how often the 100 MB input of 500 jobs crosses the network, with three workers | |
//! | `batches client` | the peak memory of `mutirao each` for 100,000 and for 1,000,000 inputs | |
//! | `memory` | resident memory per job, with 1,000,000 queued jobs of 64 bytes | |
//!
//! gearmand and beanstalkd workers run one job at a time, so concurrency is compared using many workers. Like the other
//! brokers, the node keeps no results and writes nothing to disk here. gearmand runs without threads, its fastest
//! setting on one core.
//!
//! The output is like that of `throughput`. Rounds are interleaved, ratios are medians over pairs of rounds, and 1.20
//! means faster than the baseline. The generator is both client and worker in one thread, on the first core. With a
//! core each, all threads of a server are pinned to the second core, including those of NATS. Payloads are 64 bytes in
//! both directions, and every one is compared. The generator parses each server's lines field by field without
//! searching, so that it is no bottleneck: it takes less than half a microsecond per job for the node, and a third for
//! NATS.
//!
//! On a shared machine, compare `p50` and `cpu`. In a closed loop, the rate is the number of jobs in flight divided by
//! the latency.
//!
//! The targets of `relay` with 64 in flight apply to a core each: a broker normally has a machine to itself, and the
//! NATS figure behind the target, 385,000 per second, was measured that way. On one core, a server does not run until
//! the generator has sent everything that may be in flight. Every server then answers in batches of up to 64, and the
//! rate depends on the CPU time that server and generator together spend per job. That is the steadier figure on a busy
//! machine, where `cpu` should be compared. NATS is twice as fast in this mode, because it spends little time outside
//! system calls, and its batches grow.

#[path = "support/mod.rs"]
mod support;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use serde_json::{Value, json};
use support::broker::{self, PoolSize};
use support::load::{CheckedRequest, RepeatingLoad, ReplyCheck};
use support::options::BenchOptions;
use support::process::{BenchServer, ServerProgram, exchange, ping, send_many};
use support::report::{Measurement, RoundPolicy, RoundResult, Targets};
use support::{BenchError, machine};

/// Disk waits leave the core idle, so only time spent waiting for a core marks a round as disturbed.
const ROUNDS: RoundPolicy = RoundPolicy {
    smoke: 0.2,
    is_disturbed: |round, one_core| round.waited > if one_core { 0.6 } else { 0.1 },
    ..RoundPolicy::DEFAULT
};
/// The payload of every job.
const PAYLOAD: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
/// The measurement of many jobs in flight where server and generator share a core.
const ONE_CORE: &str = "relay 1x64 one core";
/// A single worker with enough slots for all jobs in flight.
const SINGLE_WORKER: PoolSize = PoolSize { workers: 1, slots: 1024 };
/// Workers that run one job at a time.
const SINGLE_SLOT_WORKERS: PoolSize = PoolSize { workers: 16, slots: 1 };
/// The number of jobs queued for the memory measurement.
const QUEUED: usize = 1_000_000;

fn main() -> ExitCode {
    support::main("jobs", run)
}

fn run(options: &BenchOptions, targets: &mut Targets) -> Result<Value, BenchError> {
    let node = options.node();
    let mut measured = Vec::new();
    // A single job in flight uses one core, because cross-core wake-ups would dominate the result.
    let relays = [
        RelayCase {
            name: "relay 1x1",
            depth: 1,
            pool: PoolSize { workers: 1, slots: 1 },
            one_core: true,
            others: &["nats", "gearmand", "beanstalkd"],
        },
        RelayCase { name: "relay 1x64", depth: 64, pool: SINGLE_WORKER, one_core: false, others: &["nats"] },
        RelayCase { name: ONE_CORE, depth: 64, pool: SINGLE_WORKER, one_core: true, others: &["nats"] },
        RelayCase {
            name: "workers 16x64",
            depth: 64,
            pool: SINGLE_SLOT_WORKERS,
            one_core: false,
            others: &["gearmand", "beanstalkd"],
        },
        RelayCase {
            name: "workers 16x64 one core",
            depth: 64,
            pool: SINGLE_SLOT_WORKERS,
            one_core: true,
            others: &["gearmand", "beanstalkd"],
        },
    ];
    for case in relays {
        if options.selects(case.name) {
            measured.push(relay(options, node, case)?);
        }
    }
    for conns in [1, 100] {
        if options.selects(&Measurement::name("durable", conns, 1)) {
            measured.push(durable(options, node, conns)?);
        }
    }
    for (conns, depth) in [(1, 1), (16, 1), (16, 16)] {
        if options.selects(&Measurement::name("call", conns, depth)) {
            measured.push(call(options, node, conns, depth)?);
        }
    }
    for measurement in &measured {
        measurement.print();
        check_targets(measurement, targets);
    }
    let memory = if options.selects("memory") { Some(memory(options, node)?) } else { None };
    let files = support::files::measure(options, node, targets)?;
    let everyday = support::everyday::run(options, node, targets)?;
    let batches = support::batches::measure(options, node, targets)?;
    let measurements: Vec<_> = measured.iter().map(Measurement::json).collect();
    Ok(
        json!({"measurements": measurements, "memory": memory, "everyday": everyday, "files": files, "batches": batches}),
    )
}

/// Runs interleaved rounds of several servers. They share the generator's core if the measurement asks for that or
/// there is only one core.
fn rounds(
    options: &BenchOptions,
    mut measurement: Measurement,
    servers: &[BenchServer],
    reply_bytes: usize,
    round: impl FnMut(usize, Duration, Duration) -> Result<RoundResult, BenchError>,
) -> Result<Measurement, BenchError> {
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

/// Like [`rounds`], but sends each server the same request repeatedly.
fn repeat(
    options: &BenchOptions,
    measurement: Measurement,
    servers: &[BenchServer],
    requests: &[CheckedRequest],
) -> Result<Measurement, BenchError> {
    let mut loads: Vec<RepeatingLoad> = (servers.iter().zip(requests))
        .map(|(server, ask)| ask.connect(server.address, None, measurement.conns, measurement.depth))
        .collect::<Result<_, _>>()?;
    rounds(options, measurement, servers, requests[0].reply_bytes(), |nth, warm, length| {
        loads[nth].round(&servers[nth].pids(), warm, length)
    })
}

/// A measurement of jobs that go through a broker.
struct RelayCase {
    name: &'static str,
    /// Jobs in flight.
    depth: usize,
    pool: PoolSize,
    /// Whether server and generator share a core.
    one_core: bool,
    /// The brokers to compare the node with.
    others: &'static [&'static str],
}

fn relay(options: &BenchOptions, node: &Path, case: RelayCase) -> Result<Measurement, BenchError> {
    let RelayCase { name, depth, pool, one_core, others } = case;
    // Keep no results and nothing on disk, like the other brokers.
    let memory = ["--durability", "memory", "--cpu-threshold", "0", "--keep-results", "0"];
    let mut servers = vec![BenchServer::required(ServerProgram::NodeWith(node, &memory))?];
    if !options.no_yardsticks && !options.smoke {
        for name in others {
            match BenchServer::start(ServerProgram::Broker(name))? {
                Some(server) => servers.push(server),
                None => println!("{name} is not installed: no comparison with it\n"),
            }
        }
    }
    let measurement = Measurement { name: name.to_owned(), ..Measurement::new("relay", 1, depth, one_core) };
    rounds(options, measurement, &servers, 0, |index, warm, length| {
        // Reconnect for each round, because a worker that is silent while other servers are measured times out after 6
        // s.
        let server = &servers[index];
        broker::connect(server.name, server.address, pool, depth)?.round(&server.pids(), warm, length)
    })
}

fn durable(options: &BenchOptions, node: &Path, conns: usize) -> Result<Measurement, BenchError> {
    let settings = ["--max-jobs", "100000000", "--capacity", "1000000000", "--cpu-threshold", "0"];
    let mut servers = vec![BenchServer::required(ServerProgram::NodeWith(node, &settings))?];
    let keys = tempfile::tempdir()?;
    let key = keys.path().join("seal.key");
    mutirao::Secret::create(&key)?;
    let sealing =
        [&settings[..], &["--seal-key-file", key.to_str().ok_or("the temporary directory has a strange name")?]]
            .concat();
    servers.push(BenchServer::required(ServerProgram::NodeWith(node, &sealing))?);
    servers[1].name = "sealed";
    if !options.no_yardsticks && !options.smoke {
        servers.extend(BenchServer::start(ServerProgram::RedisDurable)?);
    }
    let request = format!("{{\"TASK\":\"SUBMIT\",\"SERVICE\":\"bench\",\"PARAMS\":\"{PAYLOAD}\"}}\n").into_bytes();
    let reply = exchange(servers[0].address, &request)?;
    let prefix = b"{\"TASK\":\"SUBMIT\",\"RESPONSE\":\"OK\",\"JOB_ID\":\"".to_vec();
    let check = || ReplyCheck::Varying { prefix: prefix.clone(), length: reply.len() - 1, slack: 8, parse: is_queued };
    let mut set = format!("*3\r\n$3\r\nSET\r\n$3\r\njob\r\n${}\r\n", request.len()).into_bytes();
    set.extend_from_slice(&request);
    set.extend_from_slice(b"\r\n");
    let submit = || CheckedRequest { request: request.clone(), check: check() };
    let requests = [submit(), submit(), CheckedRequest { request: set, check: ReplyCheck::Exact(b"+OK\r\n".to_vec()) }];
    repeat(options, Measurement::new("durable", conns, 1, conns == 1), &servers, &requests)
}

fn call(options: &BenchOptions, node: &Path, conns: usize, depth: usize) -> Result<Measurement, BenchError> {
    let settings = ["--durability", "memory", "--cpu-threshold", "0"];
    let mut servers = vec![BenchServer::required(ServerProgram::NodeWith(node, &settings))?];
    if !options.no_yardsticks && !options.smoke {
        servers.extend(BenchServer::start(ServerProgram::Redis)?);
    }
    let request = b"{\"TASK\":\"CALL\",\"SERVICE\":\"system\",\"METHOD\":\"echo\",\"PARAMS\":{\"n\":1}}\n".to_vec();
    let reply = exchange(servers[0].address, &request)?;
    let value: Value = serde_json::from_slice(&reply)?;
    if value["RESPONSE"] != "OK" || value["RESULT"] != json!({"n": 1}) {
        return Err(format!("a wrong answer to CALL: {}", support::load::excerpt(&reply)).into());
    }
    let requests = [CheckedRequest { request, check: ReplyCheck::Exact(reply) }, ping()];
    repeat(options, Measurement::new("call", conns, depth, depth == 1), &servers, &requests)
}

/// Queues a million jobs without a worker, and measures the master's memory.
fn memory(options: &BenchOptions, node: &Path) -> Result<Value, BenchError> {
    let settings = ["--durability", "memory", "--max-jobs", "100000000", "--capacity", "1000000000"];
    let server = BenchServer::required(ServerProgram::NodeWith(node, &settings))?;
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
    Err(format!("SUBMIT: expected a job that is QUEUED: {}", support::load::excerpt(line)))
}

/// Records whether a measurement reaches its targets.
fn check_targets(measurement: &Measurement, targets: &mut Targets) {
    let name = &measurement.name;
    let Some(node) = measurement.series("node") else { return };
    let mut at_least = |of: &'static str, wanted: f64| {
        if let Some(series) = measurement.series(of) {
            let rate = node.rate_ratio(series);
            targets.record(format!("{name}: rate at least {wanted} of {of}"), rate >= wanted, format!("{rate:.2}"));
        }
    };
    match (measurement.task, measurement.depth) {
        ("relay", 64) => {
            at_least("nats", 1.0);
            at_least("gearmand", 2.0);
            if let Some(gearmand) = measurement.series("gearmand") {
                let ratio = node.cpu_ratio(gearmand);
                targets.record(
                    format!("{name}: at most half of gearmand's CPU a job"),
                    ratio <= 0.5,
                    format!("{ratio:.2}"),
                );
            }
        }
        ("relay", _) => at_least("nats", 1.0),
        ("durable", _) => {
            at_least("redis", 1.0);
            if let Some(encrypted) = measurement.series("sealed") {
                let rate = encrypted.rate_ratio(node);
                targets.record(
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
                targets.record(format!("{name}: 100,000 calls/s with a p99 below 1 ms"), reached, figure);
            }
        }
    }
}
