//! Measures `mutirao tool load` itself: the accuracy of its figures, and its speed compared with wrk. Linux only.
//!
//! ```text
//!   cargo bench --bench load                    all, under a minute
//!   cargo bench --bench load -- --only truth    names are like `truth delays`, `truth nginx`, `speed node 64x16`
//!   cargo bench --bench load -- --smoke         smoke test, a few seconds
//! ```
//!
//! `truth delays` uses a server that waits 50, 100 or 200 ms and times itself. `truth nginx` uses nginx's own count of
//! requests, and its rate limit, from which the length of the queue follows. In `speed`, generator and server have a
//! core each, and the figures are medians of interleaved rounds.
//!
//! The last line of output repeats the figures as JSON. Targets are listed and never fail a run.

#[path = "support/mod.rs"]
mod support;

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fs, thread};

use serde_json::{Value, json};
use support::http::{ExpectedResponse, nginx_temp_paths};
use support::options::BenchOptions;
use support::ports::free_port;
use support::process::{BenchServer, ChildGuard, ServerProgram, nginx, output, wait};
use support::report::{Targets, format_count, median};
use support::{BenchError, machine};

const PERCENTILES: [f64; 5] = [50.0, 90.0, 99.0, 99.9, 99.99];

struct LoadToolBench<'a> {
    options: &'a BenchOptions,
    node: PathBuf,
    targets: &'a mut Targets,
}

fn main() -> ExitCode {
    support::main("load", run)
}

fn run(options: &BenchOptions, targets: &mut Targets) -> Result<Value, BenchError> {
    let mut bench = LoadToolBench { options, node: options.node().canonicalize()?, targets };
    if bench.options.selects("truth delays") {
        bench.delays()?;
    }
    let has_nginx = bench.is_installed("nginx");
    let has_wrk = bench.is_installed("wrk");
    if has_nginx && bench.options.selects("truth nginx") {
        bench.nginx()?;
    }
    let mut servers = vec![BenchServer::required(ServerProgram::Node(&bench.node))?];
    if has_nginx {
        servers.push(BenchServer::required(ServerProgram::Nginx("HTTP/1.1 200 OK\r\n\r\nhello", None))?);
    }
    let cores = machine::cores()?;
    machine::pin_self(&cores[..1])?;
    for server in &servers {
        server.pin(&cores[cores.len() - 1..])?;
        for depth in [1, 16] {
            // wrk runs for at least a second, so a smoke run uses it only once.
            bench.speed(server, depth, has_wrk && (!bench.options.smoke || (server.name, depth) == ("node", 16)))?;
        }
    }
    Ok(json!({}))
}

impl LoadToolBench<'_> {
    fn is_installed(&self, program: &str) -> bool {
        let missing = |_: &_| println!("{program}: skipped, not installed");
        !self.options.no_yardsticks && Command::new(program).arg("-v").output().inspect_err(missing).is_ok()
    }

    /// Runs the load tool for the duration of this many rounds, and returns its report.
    fn run_load_tool(&self, rounds: u32, line: &str) -> Result<Value, BenchError> {
        let line = format!(
            "tool load --json --timeout 60 --duration {} {line}",
            (self.options.round_duration(0.05) * rounds).as_secs_f64()
        );
        Ok(serde_json::from_str(&output(Command::new(&self.node).args(line.split(' ')))?)?)
    }

    fn check_accuracy(&mut self, what: &str, reported: &Value, actual: f64) {
        let reported = number(reported);
        let error = (reported / actual - 1.0) * 100.0;
        let figure = format!("{reported:.1} for {actual:.1}, {error:+.2} %");
        self.targets.record(format!("{what} within 2 %"), error.abs() <= 2.0, figure);
    }

    /// Compares the reported percentiles with `actual`, which returns the true milliseconds at a quantile.
    fn check_percentiles(&mut self, what: &str, reported: &Value, actual: impl Fn(f64) -> f64) {
        for percent in PERCENTILES {
            self.check_accuracy(
                &format!("{what} p{percent}"),
                &reported[format!("p{percent}")],
                actual(percent / 100.0),
            );
        }
    }

    fn delays(&mut self) -> Result<(), BenchError> {
        static SERVED: AtomicUsize = AtomicUsize::new(0);
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?;
        let (sender, samples) = mpsc::channel();
        thread::spawn(move || {
            for (stream, sender) in listener.incoming().flatten().zip(std::iter::repeat(sender)) {
                thread::spawn(move || {
                    for _ in BufReader::new(&stream).lines().map_while(Result::ok) {
                        let arrived = Instant::now();
                        thread::sleep(Duration::from_millis(match SERVED.fetch_add(1, Ordering::Relaxed) % 50 {
                            0..40 => 50,
                            40..49 => 100,
                            _ => 200,
                        }));
                        let _ = sender.send((arrived, arrived.elapsed()));
                        let _ = (&stream).write_all(b"{}\n");
                    }
                });
            }
        });
        for mode in ["async", "thread"] {
            let report = self.run_load_tool(4, &format!("{address} --mode {mode} --concurrent 120 --rate 500"))?;
            let (mut arrivals, mut delays): (Vec<_>, Vec<_>) = samples.try_iter().unzip();
            arrivals.sort();
            delays.sort();
            let span = *arrivals.last().ok_or("no request arrived")? - arrivals[0];
            let rate = (arrivals.len() - 1) as f64 / span.as_secs_f64();
            self.check_accuracy(&format!("delays, {mode}: rate"), &report["achieved_rate"], rate);
            let actual =
                |quantile: f64| delays[(quantile * delays.len() as f64).ceil() as usize - 1].as_secs_f64() * 1e3;
            self.check_percentiles(&format!("delays, {mode}: service"), &report["service_ms"], actual);
        }
        Ok(())
    }

    fn nginx(&mut self) -> Result<(), BenchError> {
        let directory = tempfile::tempdir()?;
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let conf = format!(
            "daemon off; master_process off; pid nginx.pid; events {{}}
             http {{
                 access_log off; {} limit_req_zone $server_port zone=all:1m rate=500r/s;
                 server {{
                     listen {address};
                     location / {{ stub_status; }}
                     location /limited {{ limit_req zone=all burst=10000; empty_gif; }}
                 }}
             }}",
            nginx_temp_paths()
        );
        let _nginx = ChildGuard(nginx(directory.path(), &conf)?.spawn()?);
        wait("nginx to listen", Duration::from_millis(10), || TcpStream::connect(address).ok())?;
        self.against_nginx(address)
    }

    fn against_nginx(&mut self, address: SocketAddr) -> Result<(), BenchError> {
        let report = self.run_load_tool(2, &format!("http://{address}/"))?;
        let status =
            ExpectedResponse::new("requests").fetch(address, None, "GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
        let mut numbers = status.split_whitespace().skip_while(|word| *word != "requests");
        let served = numbers.nth(3).ok_or("nginx shows no count")?.parse::<f64>()? - 1.0;
        self.check_accuracy("nginx, closed loop: rate", &report["achieved_rate"], served / number(&report["seconds"]));

        // At twice the limit, the request that is due at time t is answered at 2 t.
        let report = self.run_load_tool(3, &format!("http://{address}/limited --rate 1000 --concurrent 50"))?;
        self.check_accuracy("nginx, overloaded: rate", &report["achieved_rate"], 500.0);
        self.check_accuracy("nginx, overloaded: service p50", &report["service_ms"]["p50"], 50.0 / 500.0 * 1e3);
        let longest = number(&report["seconds"]) * 1e3;
        self.check_percentiles("nginx, overloaded: latency", &report["latency_ms"], |quantile| quantile * longest);
        Ok(())
    }

    fn speed(&mut self, server: &BenchServer, depth: usize, with_wrk: bool) -> Result<(), BenchError> {
        let name = format!("speed {} 64x{depth}", server.name);
        if !self.options.selects(&name) {
            return Ok(());
        }
        let url = format!("http://{}/health", server.address);
        let settings = format!("--concurrent 64 --pipeline {depth}");
        let ours = |target: &str| {
            let report = self.run_load_tool(1, &format!("{target} {settings}"))?;
            Ok([number(&report["achieved_rate"]), number(&report["good"])])
        };
        let mut rounds = [Vec::new(), Vec::new(), Vec::new()];
        for _ in 0..if self.options.smoke { 1 } else { 3 } {
            rounds[0].push(with_cpu(|| ours(&url))?);
            if server.name == "node" {
                rounds[1].push(with_cpu(|| ours(&server.address.to_string()))?);
            }
            if with_wrk {
                rounds[2].push(with_cpu(|| wrk(&url, depth, self.options.round_duration(1.0)))?);
            }
        }
        for (kind, rounds) in ["HTTP", "lines", "wrk"].iter().zip(&rounds).filter(|(_, rounds)| !rounds.is_empty()) {
            let [rate, cpu] = [0, 1].map(|at| median(rounds.iter().map(|round| round[at])));
            let figure = format!("{}/s, {cpu:.2} us of generator CPU per request", format_count(rate));
            println!("{name:18} {kind:6} {figure}");
            if *kind != "wrk" {
                self.targets.record(format!("{name}, {kind}: 200k/s"), rate >= 200_000.0, figure);
            }
        }
        if with_wrk {
            let [rate, cpu] = [0, 1].map(|at| median(rounds[0].iter().zip(&rounds[2]).map(|(a, b)| a[at] / b[at])));
            let figure = format!("{cpu:.2} of its CPU at {rate:.2} of its rate");
            self.targets.record(format!("{name}: no more CPU per request than wrk"), cpu <= 1.0, figure);
        }
        Ok(())
    }
}

/// Runs wrk. Returns the rate and the number of requests.
fn wrk(url: &str, depth: usize, duration: Duration) -> Result<[f64; 2], BenchError> {
    let mut command = Command::new("wrk");
    let script = tempfile::NamedTempFile::new()?;
    if depth > 1 {
        fs::write(
            &script,
            format!("function init() all = wrk.format():rep({depth}) end function request() return all end"),
        )?;
        command.arg("-s").arg(script.path());
    }
    let text = output(command.args(["-t1", "-c64", &format!("-d{}", duration.as_secs().max(1)), url]))?;
    let rate = text.lines().find_map(|line| line.strip_prefix("Requests/sec:")).filter(|_| !text.contains("Non-2xx"));
    let requests = text.lines().find_map(|line| line.split_once(" requests in"));
    let (rate, (requests, _)) = rate.zip(requests).ok_or_else(|| format!("wrk: {text}"))?;
    Ok([rate.trim().parse()?, requests.trim().parse()?])
}

/// Runs a load generator. Returns its rate and its CPU time per request in microseconds.
fn with_cpu(generate: impl FnOnce() -> Result<[f64; 2], BenchError>) -> Result<[f64; 2], BenchError> {
    // cutime and cstime: the CPU time of the child processes that have exited, in ticks of 10 ms.
    let ticks = || -> Result<f64, BenchError> {
        let stat = fs::read_to_string("/proc/self/stat")?;
        Ok(stat.rsplit_once(") ").unwrap_or_default().1.split(' ').skip(13).take(2).flat_map(str::parse::<f64>).sum())
    };
    let before = ticks()?;
    let [rate, requests] = generate()?;
    Ok([rate, (ticks()? - before) * 1e4 / requests.max(1.0)])
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or(f64::NAN)
}
