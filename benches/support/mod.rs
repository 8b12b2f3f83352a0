//! What the benches share: the load generator, the yardstick servers, child processes, measuring, tables.
//!
//! ```text
//!   throughput ─┐            ┌─ generator the closed loop; its workloads are load (one request), broker, commits and crowd
//!   footprint  ─┼─ support ──┼─ server    the yardsticks: fixed answer, lines split, typed serde
//!   edge       ─┤            ├─ broker    the languages of job brokers
//!   jobs       ─┤            ├─ commits   clients that write to a cluster in a closed loop, by lines or gRPC
//!   group      ─┤            ├─ cluster   three nodes, or three etcd
//!   http       ─┤            ├─ http      checks of responses, and nginx; transport has TLS, slow the slow clients
//!   proxy      ─┤            ├─ proxies   ours, nginx and HAProxy with equal settings; backends answers them
//!   gossip     ─┤            ├─ swarm     many nodes or serf agents, observed through their logs
//!   loans      ─┘            ├─ farms     masters with workers of their own, each a process
//!                            ├─ crowd     thousands of workers played by one thread
//!                            ├─ process   children: the node, redis-server, brokers, our yardsticks
//!                            ├─ machine   cores, CPU time, memory, open files
//!                            ├─ report    medians, ratios, targets
//!                            └─ options   the command line
//! ```
//!
//! A yardstick server of ours is a child process too: the bench starts itself again with a hidden option.
#![allow(dead_code, reason = "each bench uses its part of this")]

pub(crate) mod backends;
pub(crate) mod batches;
pub(crate) mod broker;
pub(crate) mod cluster;
pub(crate) mod commits;
pub(crate) mod confinement;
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
pub(crate) mod server;
pub(crate) mod slow;
pub(crate) mod swarm;
pub(crate) mod transport;

use std::process::ExitCode;

use options::Options;
use report::Targets;
use serde_json::{Value, json};

/// What ends a bench: one sentence for the person who runs it.
pub(crate) type Failure = Box<dyn std::error::Error>;

/// Runs a bench. Prints its targets, and then one line for programs: the object of figures that `run` returns, with
/// the name and the targets.
pub(crate) fn main(name: &str, run: fn(&Options, &mut Targets) -> Result<Value, Failure>) -> ExitCode {
    let options = Options::read();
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
