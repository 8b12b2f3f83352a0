//! Benchmarks the node's HTTP server against nginx, and with tokens, TLS and slow clients. Linux only.
//!
//! ```text
//!   cargo bench --bench http                     all, about four minutes
//!   cargo bench --bench http -- --only health    names are like `health, one core`, `rpc token tls, two cores`, `slow`
//!   cargo bench --bench http -- --smoke          smoke test, a few seconds
//! ```
//!
//! One generator drives both servers over 64 keep-alive connections without pipelining, and checks every response.
//! nginx has one worker and no access log. Its fixed response has the body and the headers of the node's, plus `Server`
//! and `Connection`. TLS is version 1.3 with AES-128-GCM; handshakes are not measured.
//!
//! With `one core`, server and generator share a core. With `two cores`, each has its own. `throughput.rs` explains
//! rounds and ratios.
//!
//! `slow` connects 4,000 slow clients to the leader of three masters, and asks it for `/health` 200 times a second,
//! each time on a new connection. Latency is corrected for coordinated omission: a stall counts for each probe that it
//! delays.
//!
//! `viewers` lets 1,000 viewers follow the dashboard of a busy cluster of 50 nodes.
//!
//! The last line of output repeats the figures as JSON. Targets are listed and never fail a run.

#[path = "support/mod.rs"]
mod support;
#[path = "support/viewers.rs"]
mod viewers;

use std::io::Write;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use support::cluster::{ClusterKind, ConsensusCluster};
use support::http::{ExpectedResponse, metric};
use support::options::BenchOptions;
use support::process::{BenchServer, ServerProgram, output};
use support::report::{Measurement, RoundPolicy, Targets, format_count, format_duration, histogram};
use support::slow::SlowClients;
use support::transport::BenchTls;
use support::{BenchError, machine};

const CONNECTIONS: usize = 64;
const HEALTH: &str = "GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n";
const HEALTHY: &str = "\"status\":";
const ECHO: &str = r#"{"method":"echo","params":{"message":"hello from the benchmark"},"id":"1"}"#;
const ECHOED: &str = "hello from the benchmark";
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
const ROUNDS: RoundPolicy = RoundPolicy { repeats: 3, ..RoundPolicy::DEFAULT };

/// Each task, and whether server and generator share a core.
const PLAN: [(&str, bool); 8] = [
    ("health", true),
    ("health", false),
    ("health tls", true),
    ("health tls", false),
    ("rpc", false),
    ("rpc token", false),
    ("rpc tls", false),
    ("rpc token tls", false),
];

fn main() -> ExitCode {
    support::main("http", run)
}

fn run(options: &BenchOptions, targets: &mut Targets) -> Result<Value, BenchError> {
    let path = options.node();
    let mut measurements = Vec::new();
    let cores = machine::cores()?.len();
    for (task, one_core) in PLAN.into_iter().filter(|(task, one_core)| options.selects(&name(task, *one_core))) {
        if !one_core && cores < 2 {
            println!("{}: skipped, this machine has one core", name(task, one_core));
            continue;
        }
        let measurement = measure(options, path, task, one_core).map_err(|why| format!("{task}: {why}"))?;
        measurement.print();
        check_targets(&measurement, targets);
        measurements.push(measurement.json());
    }
    if options.selects("slow") {
        measurements.push(slow(options, path, targets).map_err(|why| format!("slow: {why}"))?);
    }
    for (masters, workers) in [(10, 4), (25, 1)].into_iter().filter(|_| options.selects("viewers")) {
        measurements.push(viewers::measure(options, path, masters, workers, targets)?);
    }
    Ok(json!({"measurements": measurements}))
}

fn name(task: &str, one_core: bool) -> String {
    format!("{task}, {}", if one_core { "one core" } else { "two cores" })
}

fn measure(options: &BenchOptions, path: &Path, task: &'static str, one_core: bool) -> Result<Measurement, BenchError> {
    let tls = task.contains("tls").then(BenchTls::new).transpose()?;
    let tls = tls.as_ref();
    let mut secret = tempfile::NamedTempFile::new()?;
    write!(secret, "{}", uuid::Uuid::new_v4())?;
    let secret = secret.path().to_string_lossy();
    let mut arguments = vec!["--cpu-threshold", "0"];
    let mut authorization = String::new();
    if let Some(tls) = tls {
        arguments.extend(["--tls-cert", &tls.certificate, "--tls-key", &tls.key]);
    }
    if task.contains("token") {
        arguments.extend(["--secret-file", &secret]);
        let token = output(Command::new(path).args(["admin", "token", "--secret-file", &secret, "--role", "client"]))?;
        authorization = format!("Authorization: Bearer {}\r\n", token.trim());
    }
    let call = format!(
        "POST /rpc/system/echo HTTP/1.1\r\nHost: localhost\r\n{authorization}\
         Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{ECHO}",
        ECHO.len()
    );
    let (request, content) = if task.starts_with("health") { (HEALTH, HEALTHY) } else { (call.as_str(), ECHOED) };
    let mut servers = vec![BenchServer::required(ServerProgram::NodeWith(path, &arguments))?];
    if !options.no_yardsticks {
        let response = ExpectedResponse::new(content).fetch(servers[0].address, tls, request)?;
        match BenchServer::start(ServerProgram::Nginx(&response, tls))? {
            Some(nginx) => servers.push(nginx),
            None => println!("nginx is not installed: no comparison with it"),
        }
    }

    let cores = machine::cores()?;
    machine::pin_self(&[cores[0]])?;
    let mut measurement = Measurement::new(task, CONNECTIONS, 1, one_core);
    let mut loads = Vec::new();
    for server in &servers {
        server.pin(&[cores[usize::from(!one_core)]])?;
        let ask = ExpectedResponse::new(content).prepare(server.address, tls, request)?;
        loads.push(ask.connect(server.address, tls, CONNECTIONS, 1)?);
        measurement.add(server.name, ask.reply_bytes());
    }
    measurement
        .interleave(options, ROUNDS, |nth, warm, length| loads[nth].round(&servers[nth].pids(), warm, length))?;
    machine::pin_self(&cores)?;
    Ok(Measurement { name: name(task, one_core), ..measurement })
}

fn check_targets(measurement: &Measurement, targets: &mut Targets) {
    let name = measurement.marked_name();
    match (measurement.task, &measurement.series[..]) {
        ("health", [node, nginx]) if measurement.one_core => {
            let rate = node.rate_ratio(nginx);
            let cpu = node.cpu_ratio(nginx);
            targets.record(
                format!("{name}: rate at least 1.2 of nginx"),
                rate >= 1.2,
                format!("{rate:.2}, cpu {cpu:.2}"),
            );
        }
        ("rpc" | "rpc token", [node, ..]) => {
            targets.record(format!("{name}: at least 100k calls/s"), node.rate() >= 1e5, format_count(node.rate()));
        }
        _ => {}
    }
}

fn slow(options: &BenchOptions, path: &Path, targets: &mut Targets) -> Result<Value, BenchError> {
    // A full run outlasts the node's time limits, so that it includes the closing and reopening of connections.
    let clients = if options.smoke { 300 } else { 4000 };
    let length = options.round_duration(0.03) * 35;
    let mut cluster =
        ConsensusCluster::start(ClusterKind::Node(path.to_owned()))?.ok_or("the node is not installed")?;
    let leader = cluster.leader()?;
    let to = cluster.address(leader);
    let events = |kind: &str| -> Result<u64, BenchError> {
        (0..3).map(|nth| metric(cluster.address(nth), &format!("mutirao_events_total{{event=\"{kind}\"}}"))).sum()
    };
    let before = (events("PEER_TIMEOUT")?, events("LEADER")?);

    let mut crowd = SlowClients::connect(to, clients)?;
    let end = Instant::now() + length;
    let mut latency = histogram();
    let healthy = ExpectedResponse::new(HEALTHY);
    let reopened = std::thread::scope(|scope| -> Result<u64, BenchError> {
        let running = scope.spawn(|| crowd.run(end));
        while Instant::now() < end {
            let started = Instant::now();
            healthy.fetch(to, None, HEALTH)?;
            latency.record_correct(started.elapsed().as_nanos().try_into()?, PROBE_INTERVAL.as_nanos().try_into()?)?;
            std::thread::sleep(PROBE_INTERVAL.saturating_sub(started.elapsed()));
        }
        Ok(running.join().map_err(|_| "the thread of the slow clients panicked")??)
    })?;
    let open = metric(to, "mutirao_connections")?;
    let timeouts = events("PEER_TIMEOUT")? - before.0;
    let leaders = events("LEADER")? - before.1;

    let [p50, p99, max] = [0.5, 0.99, 1.0].map(|quantile| Duration::from_nanos(latency.value_at_quantile(quantile)));
    println!("slow, {clients} slow connections for {length:.0?}: {reopened} opened again, {open} open at the end");
    println!("  /health  p50 {}  p99 {}  max {}", format_duration(p50), format_duration(p99), format_duration(max));
    targets.record("slow: p99 of /health below 50 ms", p99 < Duration::from_millis(50), format_duration(p99));
    let seen = format!("{timeouts} PEER_TIMEOUT and {leaders} LEADER events");
    targets.record("slow: no peer becomes TIMEOUT, and the leader stays", timeouts + leaders == 0, seen);
    Ok(json!({
        "name": "slow", "connections": clients, "reopened": reopened, "open_at_end": open,
        "p50_us": p50.as_micros(), "p99_us": p99.as_micros(), "max_us": max.as_micros(),
        "peer_timeout_events": timeouts, "leader_events": leaders,
    }))
}
