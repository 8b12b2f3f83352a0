//! Requests a second, latency and CPU of the node, beside its yardsticks, in the same minutes. Linux only.
//!
//! ```text
//!   cargo bench --bench throughput                        all, about four minutes
//!   cargo bench --bench throughput -- --only 'load'       what has `load` in its name; names are `heartbeat 50x16`
//!   cargo bench --bench throughput -- --smoke             five seconds: does it work?
//!   cargo bench --bench throughput -- --node PATH         another build of the node
//! ```
//!
//! How to read it. Absolute figures drift with the machine: only ratios count. `limit` answers without looking at
//! what it was asked, `split` finds the ends of lines, `typed` decodes and encodes with serde_json; redis is asked
//! `PING` by the same generator. Rounds are interleaved (node, limit, redis, node, limit, ...), a figure is the
//! median of its rounds, a ratio the median of the ratios of rounds that stand side by side. Rate `1.20` is faster
//! than the yardstick, cpu `1.20` costs more.
//!
//! With one or few requests in flight, server and generator share one core: across two cores of a virtual machine the
//! wake-ups would be measured. Such a round counts only if the pair had more than 90 % of the core. Elsewhere each
//! has a core of its own, and a server that is faster than the generator shows it only in its CPU a request; such a
//! round counts only if neither waited for its core for more than 10 % of the time. What does not count is run again,
//! a few times, and then marked as disturbed.
//!
//! The last line is the same as JSON. Targets are listed and never fail a run.

#[path = "support/mod.rs"]
mod support;

use std::path::Path;
use std::process::ExitCode;

use serde_json::{Value, json};
use support::load::Ask;
use support::options::Options;
use support::process::{Program, Server, ping};
use support::report::{Measurement, Rounds, Targets};
use support::server::Kind;
use support::{Failure, machine};

fn main() -> ExitCode {
    support::main("throughput", run)
}

fn run(options: &Options, targets: &mut Targets) -> Result<Value, Failure> {
    let cores = machine::cores()?;
    let path = options.node();
    let yard = Yard::start(options, path)?;
    let mut measured = Vec::new();
    for (task, conns, depth) in plan() {
        if !options.wants(&Measurement::name(task, conns, depth)) {
            continue;
        }
        let measurement = yard.measure(options, &cores, (task, conns, depth))?;
        measurement.print();
        measured.push(measurement);
    }
    for measurement in &measured {
        judge(measurement, targets);
    }
    let measurements: Vec<_> = measured.iter().map(Measurement::json).collect();
    Ok(json!({"measurements": measurements}))
}

/// Task, connections, requests in flight.
fn plan() -> Vec<(&'static str, usize, usize)> {
    let heartbeats = [1, 50, 1000].into_iter().flat_map(|conns| [1, 16, 128].map(|depth| ("heartbeat", conns, depth)));
    heartbeats.chain([("load", 1, 1), ("load", 50, 1)]).collect()
}

/// The servers that are compared.
struct Yard {
    node: Server,
    ours: Vec<Server>,
    redis: Option<Server>,
}

impl Yard {
    fn start(options: &Options, node: &Path) -> Result<Yard, Failure> {
        let node = Server::required(Program::Node(node))?;
        let mut ours = Vec::new();
        let mut redis = None;
        if !options.no_yardsticks {
            for kind in [Kind::Fixed, Kind::Split, Kind::Typed] {
                ours.push(Server::required(Program::Ours(kind))?);
            }
            if !options.smoke {
                redis = Server::start(Program::Redis)?;
                if redis.is_none() {
                    println!("redis-server is not installed: no comparison with it\n");
                }
            }
        }
        Ok(Yard { node, ours, redis })
    }

    /// Who takes part in a measurement, and what each is asked.
    fn field(&self, options: &Options, task: &str, depth: usize) -> Result<Vec<(&Server, Ask)>, Failure> {
        let ours = |name: &'static str| self.ours.iter().filter(move |server| server.name == name);
        if task == "load" {
            let servers = [&self.node].into_iter().chain(ours("typed"));
            return servers.map(|server| Ok((server, server.load().map_err(|why| named(server, why))?))).collect();
        }
        // Splitting lines costs nothing that shows while a wake-up brings one line.
        let split = ours("split").filter(|_| depth > 1 && !options.smoke);
        let servers = [&self.node].into_iter().chain(ours("limit")).chain(split);
        let mut field: Vec<_> = servers
            .map(|server| Ok((server, server.heartbeat().map_err(|why| named(server, why))?)))
            .collect::<Result<_, Failure>>()?;
        field.extend(self.redis.iter().map(|redis| (redis, ping())));
        Ok(field)
    }

    fn measure(
        &self,
        options: &Options,
        cores: &[usize],
        (task, conns, depth): (&'static str, usize, usize),
    ) -> Result<Measurement, Failure> {
        // Without pipelining, waking the other core costs more than the request: see "How to measure here" of
        // performance.md.
        let one_core = cores.len() < 2 || conns == 1 || depth == 1;
        let (own, theirs) = if one_core { (cores[0], cores[0]) } else { (cores[0], cores[1]) };
        machine::pin_self(&[own])?;
        let mut measurement = Measurement::new(task, conns, depth, one_core);
        let mut loads = Vec::new();
        for (server, ask) in self.field(options, task, depth)? {
            server.pin(&[theirs])?;
            let load = ask.connect(server.address, None, conns, depth).map_err(|failure| named(server, failure))?;
            loads.push((load, server.pids()));
            measurement.add(server.name, ask.reply_bytes());
        }
        measurement.interleave(options, Rounds::USUAL, |nth, warm, length| {
            let (load, pids) = &mut loads[nth];
            load.round(pids, warm, length)
        })?;
        machine::pin_self(cores)?;
        Ok(measurement)
    }
}

fn named(server: &Server, failure: Failure) -> Failure {
    format!("{}: {failure}", server.name).into()
}

/// Notes whether a measurement reaches its targets.
fn judge(measurement: &Measurement, targets: &mut Targets) {
    let name = measurement.marked_name();
    let Some(node) = measurement.series("node") else { return };
    if let Some(limit) = measurement.series("limit").filter(|_| measurement.depth == 1) {
        let rate = node.rate_ratio(limit);
        let cpu = node.cpu_ratio(limit);
        targets.note(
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
        // Where the limit itself is no faster than that, no server can be.
        let limit = measurement.series("limit").map_or(0.0, |limit| limit.rate_ratio(redis));
        targets.note(
            format!("{name}: rate at least {wanted} of redis"),
            rate >= wanted,
            format!("{rate:.2}, cpu {:.2} (limit/redis: rate {limit:.2})", node.cpu_ratio(redis)),
        );
    }
    if let Some(typed) = measurement.series("typed") {
        let rate = node.rate_ratio(typed);
        targets.note(format!("{name}: rate at least 0.8 of typed serde"), rate >= 0.8, format!("{rate:.2}"));
    }
}
