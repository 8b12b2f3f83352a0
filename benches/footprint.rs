//! Measures an idle node's memory, CPU and start-up time, and compares them with baseline servers in the same run.
//! Linux only.
//!
//! ```text
//!   cargo bench --bench footprint                       all, about a minute
//!   cargo bench --bench footprint -- --only start       one of `start`, `idle`, `connections`
//!   cargo bench --bench footprint -- --smoke            smoke test, five seconds
//! ```
//!
//! The output has one line per server:
//!
//! - *start*: the time from spawning the process to its first correct answer, as the median of 20 interleaved starts.
//! - *idle RSS*, *idle CPU*: resident memory after one request, and CPU use over 5 s (`--seconds`) without connections,
//!   in percent of one core.
//! - *bytes per connection*: the average growth of resident memory over 10,000 connections, excluding kernel socket
//!   memory. It is measured before and after one request on each, because that allocates the buffers. *CPU* is measured
//!   while all are idle.
//!
//! `limit` is the fixed-answer baseline server. Fewer connections are opened if the hard limit on open files is too
//! low. The last line of output repeats the figures as JSON. Targets are listed and never fail a run.

#[path = "support/mod.rs"]
mod support;

use std::net::TcpStream;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use support::options::BenchOptions;
use support::process::{BenchServer, ServerProgram, ask, ping};
use support::report::{Targets, format_duration, median, rounded};
use support::server::BaselineKind;
use support::{BenchError, machine};

/// The number of idle connections to open.
const CONNECTIONS: u64 = 10_000;
/// File descriptors reserved for uses other than the connections.
const RESERVED_FDS: u64 = 200;
/// Memory use counts as stable once it has not changed for this long.
const SETTLED: Duration = Duration::from_millis(200);
/// Memory is measured after this time even if it has not settled.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);

fn main() -> ExitCode {
    support::main("footprint", run)
}

/// The measurements of one server.
#[derive(Default)]
struct FootprintResult {
    name: &'static str,
    start: Option<Duration>,
    rss: Option<u64>,
    cpu: Option<f64>,
    conns: Option<IdleConnectionCost>,
}

/// The cost of idle connections.
#[derive(Clone, Copy)]
struct IdleConnectionCost {
    count: u64,
    /// Bytes per connection that has sent nothing.
    silent: f64,
    /// Bytes per connection that has had one request answered.
    after_request: f64,
    /// CPU use while all connections are idle, in percent of one core.
    cpu: f64,
}

fn run(options: &BenchOptions, targets: &mut Targets) -> Result<Value, BenchError> {
    let files = machine::raise_open_files()?;
    let conns = if options.smoke { 2_000 } else { CONNECTIONS }.min(files.saturating_sub(RESERVED_FDS));
    let path = options.node();

    let mut programs = vec![ServerProgram::Node(path)];
    if !options.no_yardsticks {
        programs.push(ServerProgram::Baseline(BaselineKind::Fixed));
        if !options.smoke {
            programs.push(ServerProgram::Redis);
        }
    }
    let mut figures: Vec<FootprintResult> = Vec::new();
    let mut installed = Vec::new();
    for program in programs {
        // Start each program once without measuring, to load its file into the page cache.
        match BenchServer::start(program)? {
            Some(server) => {
                installed.push(program);
                figures.push(FootprintResult { name: server.name, ..FootprintResult::default() });
            }
            None => println!("redis-server is not installed: no comparison with it\n"),
        }
    }
    if options.selects("start") {
        start_up(&installed, if options.smoke { 5 } else { 20 }, &mut figures)?;
    }
    for (program, figures) in installed.iter().zip(&mut figures) {
        if options.selects("idle") || options.selects("connections") {
            let server = BenchServer::required(*program)?;
            idle(options, &server, conns, figures)?;
        }
    }
    figures.iter().for_each(print);
    check_targets(options, &figures, targets);
    let servers: Vec<Value> = figures.iter().map(to_json).collect();
    Ok(json!({"servers": servers}))
}

/// Measures the median start-up time of each program over `times` interleaved starts.
fn start_up(programs: &[ServerProgram<'_>], times: usize, figures: &mut [FootprintResult]) -> Result<(), BenchError> {
    let mut seconds = vec![Vec::new(); programs.len()];
    for _ in 0..times {
        for (program, seconds) in programs.iter().zip(&mut seconds) {
            seconds.push(BenchServer::required(*program)?.startup_time.as_secs_f64());
        }
    }
    for (seconds, figures) in seconds.into_iter().zip(figures) {
        figures.start = Some(Duration::from_secs_f64(median(seconds.into_iter())));
    }
    Ok(())
}

fn idle(
    options: &BenchOptions,
    server: &BenchServer,
    conns: u64,
    figures: &mut FootprintResult,
) -> Result<(), BenchError> {
    let window = if options.smoke {
        options.round_duration(0.5)
    } else {
        options.round_duration(0.5).max(Duration::from_secs(5))
    };
    let before = settled_rss(server.pid)?;
    if options.selects("idle") {
        figures.rss = Some(before);
        figures.cpu = Some(idle_cpu(server.pid, window)?);
    }
    if !options.selects("connections") {
        return Ok(());
    }
    let before = settled_rss(server.pid)?;
    let question = if server.name == "redis" { ping() } else { server.heartbeat()? };
    let mut streams = Vec::new();
    for _ in 0..conns {
        streams.push(TcpStream::connect(server.address)?);
    }
    // Connections are accepted in order, so an answer on the last one proves that all were accepted.
    let round_trip = |stream: &mut TcpStream| -> Result<(), BenchError> {
        let answer = ask(stream, &question.request)?;
        Ok(question.check.verify(answer.strip_suffix(b"\n").unwrap_or(&answer), true)?)
    };
    let last = streams.last_mut().ok_or("no open files left for a connection")?;
    round_trip(last)?;
    let silent = settled_rss(server.pid)?;
    for stream in &mut streams {
        round_trip(stream).map_err(|failure| format!("{}, an idle connection: {failure}", server.name))?;
    }
    let after_request = settled_rss(server.pid)?;
    let each = |rss: u64| rss.saturating_sub(before) as f64 / conns as f64;
    figures.conns = Some(IdleConnectionCost {
        count: conns,
        silent: each(silent),
        after_request: each(after_request),
        cpu: idle_cpu(server.pid, window)?,
    });
    Ok(())
}

/// CPU time over `window`, in percent of one core.
fn idle_cpu(pid: u32, window: Duration) -> Result<f64, BenchError> {
    let begin = Instant::now();
    let before = machine::sched_times(pid)?;
    sleep(window);
    let used = machine::sched_times(pid)?.since(before).cpu;
    Ok(used.as_secs_f64() / begin.elapsed().as_secs_f64() * 100.0)
}

/// Waits for resident memory to stabilise, and returns it.
fn settled_rss(pid: u32) -> Result<u64, BenchError> {
    let begin = Instant::now();
    let mut rss = machine::rss_of(pid)?;
    let mut since = Instant::now();
    while since.elapsed() < SETTLED && begin.elapsed() < SETTLE_TIMEOUT {
        sleep(Duration::from_millis(20));
        let now = machine::rss_of(pid)?;
        if now != rss {
            rss = now;
            since = Instant::now();
        }
    }
    Ok(rss)
}

fn print(figures: &FootprintResult) {
    let mut parts = Vec::new();
    parts.extend(figures.start.map(|start| format!("start {}", format_duration(start))));
    parts.extend(figures.rss.map(|rss| format!("idle RSS {:.1} MB", megabytes(rss))));
    parts.extend(figures.cpu.map(|cpu| format!("idle CPU {cpu:.2} %")));
    parts.extend(figures.conns.map(|idle| {
        let IdleConnectionCost { count, silent, after_request, cpu } = idle;
        format!("{count} connections: {silent:.0} bytes each, {after_request:.0} after one answer, CPU {cpu:.2} %")
    }));
    println!("{:<6} {}", figures.name, parts.join(", "));
}

fn to_json(figures: &FootprintResult) -> Value {
    json!({
        "server": figures.name,
        "start_ms": figures.start.map(|start| rounded(start.as_secs_f64() * 1e3)),
        "idle_rss_bytes": figures.rss,
        "idle_cpu_percent": figures.cpu.map(rounded),
        "connections": figures.conns.map(|idle| idle.count),
        "bytes_per_silent_connection": figures.conns.map(|idle| idle.silent.round()),
        "bytes_per_spoken_connection": figures.conns.map(|idle| idle.after_request.round()),
        "connections_cpu_percent": figures.conns.map(|idle| rounded(idle.cpu)),
    })
}

fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}

/// Checks the targets: at most 8 MB when idle, 512 bytes per connection, accepting within 20 ms, and below 0.5 % CPU.
fn check_targets(options: &BenchOptions, figures: &[FootprintResult], targets: &mut Targets) {
    let Some(node) = figures.first().filter(|_| !options.no_yardsticks) else { return };
    if let Some(start) = node.start {
        targets.record("start within 20 ms", start <= Duration::from_millis(20), format_duration(start));
    }
    if let Some(rss) = node.rss {
        targets.record("idle RSS at most 8 MB", megabytes(rss) <= 8.0, format!("{:.1} MB", megabytes(rss)));
    }
    if let Some(cpu) = node.cpu {
        targets.record("idle CPU below 0.5 %", cpu < 0.5, format!("{cpu:.2} %"));
    }
    if let Some(idle) = node.conns {
        let most = idle.silent.max(idle.after_request);
        targets.record("at most 512 bytes an idle connection", most <= 512.0, format!("{most:.0} bytes"));
        targets.record("idle CPU below 0.5 % with them", idle.cpu < 0.5, format!("{:.2} %", idle.cpu));
    }
}
