//! Measures the node's request rate, latency and CPU use, interleaved with baseline servers. Linux only.
//!
//! ```text
//!   cargo bench --bench throughput                        all, about four minutes
//!   cargo bench --bench throughput -- --only 'load'       names that contain `load`, such as `load 50x1`
//!   cargo bench --bench throughput -- --smoke             smoke test, five seconds
//!   cargo bench --bench throughput -- --node PATH         another build of the node
//! ```
//!
//! Absolute figures drift with the machine, so only the ratios matter. Among the baselines, `limit` answers without
//! parsing the request, `split` finds the ends of lines, and `typed` decodes and encodes with serde_json; the same
//! generator sends `PING` to redis. Rounds are interleaved (node, limit, redis, node, limit, ...). A figure is the
//! median of its rounds, and a ratio is the median of the ratios of adjacent rounds. Rate `1.20` means faster than the
//! baseline, and cpu `1.20` means more expensive.
//!
//! With one or few requests in flight, the server and the generator share one core, because wake-ups across two cores
//! of a virtual machine would dominate. Such a round is valid only if the two had more than 90 % of the core. Otherwise
//! each has its own core, and a server that is faster than the generator shows this only in its CPU time per request.
//! Such a round is valid only if neither waited for its core for more than 10 % of the time. Invalid rounds are
//! repeated a few times, and then marked as disturbed.
//!
//! The last line of output repeats the figures as JSON. Targets are listed and never fail a run.

#[path = "support/mod.rs"]
mod support;

use std::path::Path;
use std::process::ExitCode;

use serde_json::{Value, json};
use support::load::CheckedRequest;
use support::options::BenchOptions;
use support::process::{BenchServer, ServerProgram, ping};
use support::report::{Measurement, RoundPolicy, Targets};
use support::server::BaselineKind;
use support::{BenchError, machine};

fn main() -> ExitCode {
    support::main("throughput", run)
}

fn run(options: &BenchOptions, targets: &mut Targets) -> Result<Value, BenchError> {
    let cores = machine::cores()?;
    let path = options.node();
    let servers = ComparedServers::start(options, path)?;
    let mut measured = Vec::new();
    for (task, conns, depth) in cases() {
        if !options.selects(&Measurement::name(task, conns, depth)) {
            continue;
        }
        let measurement = servers.measure(options, &cores, (task, conns, depth))?;
        measurement.print();
        measured.push(measurement);
    }
    for measurement in &measured {
        check_targets(measurement, targets);
    }
    let measurements: Vec<_> = measured.iter().map(Measurement::json).collect();
    Ok(json!({"measurements": measurements}))
}

/// The cases to measure, as (task, connections, requests in flight).
fn cases() -> Vec<(&'static str, usize, usize)> {
    let heartbeats = [1, 50, 1000].into_iter().flat_map(|conns| [1, 16, 128].map(|depth| ("heartbeat", conns, depth)));
    heartbeats.chain([("load", 1, 1), ("load", 50, 1)]).collect()
}

/// The servers that are compared.
struct ComparedServers {
    node: BenchServer,
    baselines: Vec<BenchServer>,
    redis: Option<BenchServer>,
}

impl ComparedServers {
    fn start(options: &BenchOptions, node: &Path) -> Result<ComparedServers, BenchError> {
        let node = BenchServer::required(ServerProgram::Node(node))?;
        let mut baselines = Vec::new();
        let mut redis = None;
        if !options.no_yardsticks {
            for kind in [BaselineKind::Fixed, BaselineKind::Split, BaselineKind::Typed] {
                baselines.push(BenchServer::required(ServerProgram::Baseline(kind))?);
            }
            if !options.smoke {
                redis = BenchServer::start(ServerProgram::Redis)?;
                if redis.is_none() {
                    println!("redis-server is not installed: no comparison with it\n");
                }
            }
        }
        Ok(ComparedServers { node, baselines, redis })
    }

    /// The servers that take part in a measurement, each with its request.
    fn participants(
        &self,
        options: &BenchOptions,
        task: &str,
        depth: usize,
    ) -> Result<Vec<(&BenchServer, CheckedRequest)>, BenchError> {
        let ours = |name: &'static str| self.baselines.iter().filter(move |server| server.name == name);
        if task == "load" {
            let servers = [&self.node].into_iter().chain(ours("typed"));
            return servers
                .map(|server| Ok((server, server.load().map_err(|why| with_server_name(server, why))?)))
                .collect();
        }
        // With one line per wake-up, splitting lines has no measurable cost.
        let split = ours("split").filter(|_| depth > 1 && !options.smoke);
        let servers = [&self.node].into_iter().chain(ours("limit")).chain(split);
        let mut participants: Vec<_> = servers
            .map(|server| Ok((server, server.heartbeat().map_err(|why| with_server_name(server, why))?)))
            .collect::<Result<_, BenchError>>()?;
        participants.extend(self.redis.iter().map(|redis| (redis, ping())));
        Ok(participants)
    }

    fn measure(
        &self,
        options: &BenchOptions,
        cores: &[usize],
        (task, conns, depth): (&'static str, usize, usize),
    ) -> Result<Measurement, BenchError> {
        // Without pipelining, waking the other core costs more than the request.
        let one_core = cores.len() < 2 || conns == 1 || depth == 1;
        let (own, theirs) = if one_core { (cores[0], cores[0]) } else { (cores[0], cores[1]) };
        machine::pin_self(&[own])?;
        let mut measurement = Measurement::new(task, conns, depth, one_core);
        let mut loads = Vec::new();
        for (server, ask) in self.participants(options, task, depth)? {
            server.pin(&[theirs])?;
            let load =
                ask.connect(server.address, None, conns, depth).map_err(|failure| with_server_name(server, failure))?;
            loads.push((load, server.pids()));
            measurement.add(server.name, ask.reply_bytes());
        }
        measurement.interleave(options, RoundPolicy::DEFAULT, |nth, warm, length| {
            let (load, pids) = &mut loads[nth];
            load.round(pids, warm, length)
        })?;
        machine::pin_self(cores)?;
        Ok(measurement)
    }
}

fn with_server_name(server: &BenchServer, failure: BenchError) -> BenchError {
    format!("{}: {failure}", server.name).into()
}

/// Records whether a measurement reaches its targets.
fn check_targets(measurement: &Measurement, targets: &mut Targets) {
    let name = measurement.marked_name();
    let Some(node) = measurement.series("node") else { return };
    if let Some(limit) = measurement.series("limit").filter(|_| measurement.depth == 1) {
        let rate = node.rate_ratio(limit);
        let cpu = node.cpu_ratio(limit);
        targets.record(
            format!("{name}: rate at least 0.9 of the limit, or cpu at most 1.15 of it"),
            rate >= 0.9 || cpu <= 1.15,
            format!("rate {rate:.2}, cpu {cpu:.2}"),
        );
    }
    if let Some(redis) = measurement.series("redis") {
        let wanted = match measurement.depth {
            1 => 1.25,
            16 => 2.0,
            _ => 4.0,
        };
        let rate = node.rate_ratio(redis);
        // Also show the ratio of the `limit` baseline: if that misses the target, no server can reach it.
        let limit = measurement.series("limit").map_or(0.0, |limit| limit.rate_ratio(redis));
        targets.record(
            format!("{name}: rate at least {wanted} of redis"),
            rate >= wanted,
            format!("{rate:.2}, cpu {:.2} (limit/redis: rate {limit:.2})", node.cpu_ratio(redis)),
        );
    }
    if let Some(typed) = measurement.series("typed") {
        let rate = node.rate_ratio(typed);
        targets.record(format!("{name}: rate at least 0.8 of typed serde"), rate >= 0.8, format!("{rate:.2}"));
    }
}
