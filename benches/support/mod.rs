//! Code shared by the benchmarks: the load generator, baseline servers, child processes, measurements and reports.
//!
//! ```text
//!   throughput ─┐            ┌─ generator the closed loop; its workloads are load (one request), broker, commits and crowd
//!   footprint  ─┼─ support ──┼─ server    the baselines: fixed answer, line splitting, typed serde
//!   edge       ─┤            ├─ broker    the wire protocols of job brokers
//!   jobs       ─┤            ├─ commits   clients that write to a cluster in a closed loop, by lines or gRPC
//!   group      ─┤            ├─ cluster   three nodes, or three etcd
//!   http       ─┤            ├─ http      checks of responses, and nginx; transport has TLS, slow the slow clients
//!   proxy      ─┤            ├─ proxies   ours, nginx and HAProxy with equal settings; backends answers them
//!   gossip     ─┤            ├─ swarm     many nodes or serf agents, observed through their logs
//!   loans      ─┘            ├─ farms     master and worker processes
//!                            ├─ crowd     thousands of workers simulated by one thread
//!                            ├─ process   children: the node, redis-server, brokers, baselines
//!                            ├─ machine   cores, CPU time, memory, open files
//!                            ├─ report    medians, ratios, targets
//!                            └─ options   the command line
//! ```
//!
//! The built-in baseline servers are child processes too: the benchmark starts its own executable with a hidden option.
#![allow(dead_code, reason = "each bench uses its part of this")]

pub(crate) mod backends;
pub(crate) mod batches;
pub(crate) mod broker;
pub(crate) mod cluster;
pub(crate) mod commits;
pub(crate) mod crowd;
pub(crate) mod everyday;
pub(crate) mod failover;
pub(crate) mod farms;
pub(crate) mod files;
pub(crate) mod generator;
pub(crate) mod grpc;
pub(crate) mod http;
pub(crate) mod load;
pub(crate) mod machine;
pub(crate) mod options;
#[path = "../../tests/support/ports.rs"]
pub(crate) mod ports;
pub(crate) mod process;
pub(crate) mod proxies;
pub(crate) mod repeated;
pub(crate) mod report;
pub(crate) mod sandbox;
pub(crate) mod server;
pub(crate) mod slow;
pub(crate) mod swarm;
pub(crate) mod transport;

use std::process::ExitCode;

use options::BenchOptions;
use report::Targets;
use serde_json::{Value, json};

/// An error that aborts a benchmark, with a one-sentence message for the user.
pub(crate) type BenchError = Box<dyn std::error::Error>;

/// Runs a benchmark and prints its targets. Then prints one line of JSON: the figures that `run` returns, plus the name
/// and the targets.
pub(crate) fn main(name: &str, run: fn(&BenchOptions, &mut Targets) -> Result<Value, BenchError>) -> ExitCode {
    let options = BenchOptions::read();
    let mut targets = Targets::default();
    match machine::raise_open_files().and_then(|_| run(&options, &mut targets)) {
        Ok(mut figures) => {
            targets.print(options.smoke);
            figures["bench"] = json!(name);
            figures["smoke"] = json!(options.smoke);
            figures["targets"] = targets.json();
            println!("{figures}");
            ExitCode::SUCCESS
        }
        Err(failure) => {
            eprintln!("{name}: {failure}");
            ExitCode::FAILURE
        }
    }
}
