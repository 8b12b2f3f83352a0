//! Compares the load balancer with nginx and HAProxy. Linux only.
//!
//! ```text
//!   cargo bench --bench proxy                    all, under three minutes
//!   cargo bench --bench proxy -- --only plain    names are like `plain 100 B`, `tls 10 KB`, `two threads`, `websocket`
//!   cargo bench --bench proxy -- --smoke         smoke test, a few seconds
//! ```
//!
//! The proxy has one core. The generator and two backends are one thread on another. There are 64 keep-alive
//! connections without pipelining, and every response is checked. `support/proxies.rs` has the settings; `bare` is
//! nginx that adds no headers. TLS is version 1.3 with AES-128-GCM, and handshakes are not measured. `throughput.rs`
//! explains rounds and ratios.
//!
//! `busy` is the use of each side's core. Where the proxy stays below 100 %, the generator limits the rate, and CPU
//! time per request is the better comparison. On a machine with two cores, `two threads` shares one of them with the
//! generator.
//!
//! Memory is the sum over a proxy's processes after the last round. RSS counts the pages that nginx's master shares
//! with its worker twice, PSS once. The last line of output repeats the figures as JSON. Targets are listed and never
//! fail a run.

#[path = "support/mod.rs"]
mod support;

use std::process::ExitCode;

use serde_json::{Value, json};
use support::backends::{Backends, UPGRADE, frames};
use support::http::ExpectedResponse;
use support::load::{CheckedRequest, RepeatingLoad, RepeatingWorkload, ReplyCheck};
use support::options::BenchOptions;
use support::process::{BenchServer, ServerProgram};
use support::proxies::{HEADERS, ProxyProgram, ProxySetup};
use support::report::{Measurement, RoundPolicy, RoundResult, Series, Targets, format_duration, median, rounded};
use support::transport::BenchTls;
use support::{BenchError, machine};

const CONNECTIONS: usize = 64;
const REQUEST: &str = "GET /page HTTP/1.1\r\nHost: localhost\r\nUser-Agent: bench\r\nAccept: */*\r\n\r\n";
/// The maximum number of rounds that are repeated because other processes competed for the cores.
const REPEATS: usize = 2;

struct ProxyCase {
    name: &'static str,
    /// The size of a response body or a WebSocket message.
    bytes: usize,
    threads: usize,
    /// The target rate, as a multiple of nginx's rate.
    target: Option<f64>,
}

const CASES: [ProxyCase; 6] = [
    ProxyCase { name: "plain 100 B", bytes: 100, threads: 1, target: Some(1.3) },
    ProxyCase { name: "plain 10 KB", bytes: 10_240, threads: 1, target: Some(1.2) },
    ProxyCase { name: "two threads 100 B", bytes: 100, threads: 2, target: None },
    ProxyCase { name: "tls 100 B", bytes: 100, threads: 1, target: None },
    ProxyCase { name: "tls 10 KB", bytes: 10_240, threads: 1, target: None },
    ProxyCase { name: "websocket 100 B", bytes: 100, threads: 1, target: None },
];

/// The resource usage of one proxy.
#[derive(serde::Serialize)]
struct ProxyUsage {
    server: &'static str,
    /// Percent of one core.
    proxy_busy: f64,
    generator_busy: f64,
    rss_mb: f64,
    pss_mb: f64,
    /// Heap and stacks.
    anonymous_mb: f64,
    backend_connections: usize,
}

fn main() -> ExitCode {
    support::main("proxy", run)
}

fn run(options: &BenchOptions, targets: &mut Targets) -> Result<Value, BenchError> {
    let cores = machine::cores()?;
    let mut measurements = Vec::new();
    for case in CASES.iter().filter(|case| options.selects(case.name)) {
        let (measurement, usage) = measure(options, case, &cores).map_err(|why| format!("{}: {why}", case.name))?;
        measurement.print();
        for ProxyUsage { server, proxy_busy, generator_busy, rss_mb, pss_mb, anonymous_mb, backend_connections } in
            &usage
        {
            println!(
                "  {server:<7} busy: proxy {proxy_busy:3.0} %, generator and backends {generator_busy:3.0} %   \
                 RSS {rss_mb:4.1} MB  PSS {pss_mb:4.1} MB  anonymous {anonymous_mb:4.1} MB   \
                 {backend_connections} connections to backends"
            );
        }
        check_targets(case, &measurement, &usage, targets);
        let mut figures = measurement.json();
        figures["usage"] = json!(usage);
        measurements.push(figures);
    }
    Ok(json!({"measurements": measurements}))
}

fn measure(
    options: &BenchOptions,
    case: &ProxyCase,
    cores: &[usize],
) -> Result<(Measurement, Vec<ProxyUsage>), BenchError> {
    let tls = case.name.starts_with("tls").then(BenchTls::new).transpose()?;
    let mut kinds = vec![ProxyProgram::Node(options.node())];
    if !options.no_yardsticks {
        kinds.extend(
            [ProxyProgram::Nginx, ProxyProgram::Haproxy]
                .into_iter()
                .chain(case.target.map(|_| ProxyProgram::BareNginx)),
        );
    }
    // The proxies inherit these cores.
    machine::pin_self(&cores[cores.len().saturating_sub(case.threads)..])?;
    let mut measurement = Measurement::new(case.name, CONNECTIONS, 1, cores.len() == 1);
    let mut servers = Vec::new();
    let mut loads = Vec::new();
    for kind in kinds {
        let Some((server, load)) = start(case, kind, tls.as_ref()).map_err(|why| format!("{kind:?}: {why}"))? else {
            println!("{kind:?} is not installed: no comparison with it");
            continue;
        };
        measurement.add(server.name, 0);
        servers.push(server);
        loads.push(load);
    }
    machine::pin_self(&cores[..1])?;
    let rounds = RoundPolicy { repeats: if cores.len() > case.threads { REPEATS } else { 0 }, ..RoundPolicy::DEFAULT };
    measurement
        .interleave(options, rounds, |nth, warm, length| loads[nth].round(&servers[nth].pids(), warm, length))?;

    // Stop each proxy before measuring the next. Otherwise the bare nginx would halve the shared pages in the other
    // nginx's PSS.
    let mut usage = Vec::new();
    for ((server, load), series) in servers.into_iter().zip(loads).zip(&measurement.series).rev() {
        usage.insert(0, usage_of(&server, &load, series)?);
    }
    Ok((Measurement { name: case.name.to_owned(), ..measurement }, usage))
}

/// Starts a proxy with backends of its own, and sends one request on each connection.
fn start(
    case: &ProxyCase,
    kind: ProxyProgram<'_>,
    tls: Option<&BenchTls>,
) -> Result<Option<(BenchServer, RepeatingLoad)>, BenchError> {
    let backends = Backends::bind(case.bytes)?;
    let websocket = case.name.starts_with("websocket");
    let proxy = ProxySetup { kind, backends: backends.addresses, threads: case.threads, tls, websocket };
    let Some(server) = BenchServer::start(ServerProgram::Proxy(&proxy))? else { return Ok(None) };
    let (request, expected) =
        if websocket { (UPGRADE, ExpectedResponse::upgrade()) } else { (REQUEST, ExpectedResponse::new("xxxx")) };
    let ask = CheckedRequest {
        request: request.into(),
        check: ReplyCheck::Http { expected: expected.into(), length: case.bytes },
    };
    let mut load = ask.connect(server.address, tls, CONNECTIONS, 1)?;
    let seen = load.attach_backends(backends)?.first_request.to_lowercase();
    let adds_all = HEADERS.iter().all(|(name, ..)| seen.contains(&format!("\n{}: ", name.to_lowercase())));
    if !adds_all && kind != ProxyProgram::BareNginx {
        return Err(format!("a forwarding header is missing in {seen:?}").into());
    }
    if websocket {
        let (frame, echo) = frames(case.bytes.try_into()?);
        *load.workload = RepeatingWorkload::new(&CheckedRequest { request: frame, check: ReplyCheck::Exact(echo) }, 1);
    }
    Ok(Some((server, load)))
}

fn usage_of(server: &BenchServer, load: &RepeatingLoad, series: &Series) -> Result<ProxyUsage, BenchError> {
    let megabytes = |of: fn(u32) -> Result<u64, BenchError>| {
        let bytes = server.pids().into_iter().map(of).sum::<Result<u64, _>>();
        bytes.map(|bytes| rounded(bytes as f64 / 1e6))
    };
    let proxy = |round: &RoundResult| round.rate * round.cpu_ns / 1e7;
    Ok(ProxyUsage {
        server: server.name,
        proxy_busy: median(series.rounds.iter().map(proxy)).round(),
        generator_busy: median(series.rounds.iter().map(|round| round.share * 100.0 - proxy(round))).round(),
        rss_mb: megabytes(machine::rss_of)?,
        pss_mb: megabytes(machine::pss_of)?,
        anonymous_mb: megabytes(machine::anonymous_of)?,
        backend_connections: load.backends.as_ref().map_or(0, |backends| backends.accepted),
    })
}

fn check_targets(case: &ProxyCase, measurement: &Measurement, usage: &[ProxyUsage], targets: &mut Targets) {
    let Some(target) = case.target else { return };
    let name = measurement.marked_name();
    let node = &measurement.series[0];
    let ours = &usage[0];
    if let Some(nginx) = measurement.series("nginx") {
        let rate = node.rate_ratio(nginx);
        let cpu = node.cpu_ratio(nginx);
        let figure = format!("{rate:.2}, cpu {cpu:.2}");
        targets.record(format!("{name}: rate at least {target} of nginx"), rate >= target, figure);
    }
    for (other, theirs) in measurement.series.iter().zip(usage).skip(1).filter(|(other, _)| other.name != "bare") {
        let p99 = [node, other].map(|series| series.latency(0.99));
        let figure = p99.map(format_duration).join(" against ");
        targets.record(format!("{name}: p99 no worse than {}", other.name), p99[0] <= p99[1], figure);
        for (what, ours, theirs) in [("RSS", ours.rss_mb, theirs.rss_mb), ("PSS", ours.pss_mb, theirs.pss_mb)] {
            let figure = format!("{ours:.1} against {theirs:.1} MB");
            targets.record(format!("{name}: less {what} than {}", other.name), ours < theirs, figure);
        }
    }
}
