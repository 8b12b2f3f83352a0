//! `node cluster`: starts masters and workers as processes on this machine, and submits jobs that saturate the first
//! master. `node demo` does the same as a guided tour. With `--nodes`, [`web`] runs web servers instead.
//!
//! ```text
//!   node cluster, node demo
//!       │   plan      names and options of all nodes           runner    starts, kills, observes and ends the nodes
//!       │   polling   state and events of each master          jobs      submits the jobs, and counts the results
//!       │   phases    which phases of a loan were seen         merge     sorts log lines of all nodes by time
//!       │   printer   output of `node cluster`                 tour      output of `node demo`
//!       │   page      output of `node demo --page`
//!       v
//!   m1, m2, ..., w1, w2, ...     child: a process that ends with its parent, and its log
//! ```

pub(super) mod child;
mod jobs;
mod merge;
mod page;
mod phases;
mod plan;
mod polling;
mod printer;
mod runner;
mod tour;
pub(super) mod web;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::exit;
use super::values::{self, Span};
use plan::{Kill, Plan};

/// Options of `node cluster`.
#[derive(Args, Clone, Debug, PartialEq)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct ClusterArgs {
    /// Number of masters, which know each other
    #[arg(long, value_name = "COUNT", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=9))]
    masters: u32,

    /// Number of workers for each master
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=50))]
    workers: u32,

    /// Number of jobs for the first master
    #[arg(long, value_name = "COUNT", default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=50_000))]
    jobs: u32,

    /// Duration of each job
    #[arg(long, value_name = "MILLISECONDS", default_value_t = 100, value_parser = clap::value_parser!(u64).range(0..=60_000))]
    job_ms: u64,

    /// Kill this node (like kill -9) this long after the jobs are submitted; can be repeated
    #[arg(long, value_name = "NAME@SECONDS")]
    kill: Vec<Kill>,

    /// Port of the first master; the others use the following ones [default: free ports]
    #[arg(long, value_name = "PORT", value_parser = values::parse_port)]
    port: Option<u16>,

    /// Keep the state and the logs of all nodes in this new or empty directory [default: a temporary directory, deleted
    /// at the end]
    #[arg(long, value_name = "DIR", value_parser = crate::cli::path::parser())]
    keep_dir: Option<PathBuf>,

    /// Stop this long after the jobs are submitted, even if not all have ended
    #[arg(long = "for", value_name = "SECONDS")]
    limit: Option<Span>,

    #[command(flatten)]
    web: Option<web::WebArgs>,
}

const EXAMPLES: &str = "\
Examples:
  node cluster
  node cluster --masters 3 --workers 2 --jobs 500
  node cluster --kill m2@2                     the lender dies
  node cluster --kill w4@1 --kill w1@2         a lent worker, and one at home
  node cluster --jobs 5000 --port 9101         runs long enough for queries:
    node loans 127.0.0.1:9101 --follow
    printf '{\"TASK\":\"LOANS\"}\\n' | nc 127.0.0.1 9101
  node cluster --nodes 3 --proxy-port 8080     web servers behind a proxy
  node cluster -n 4 -s --command 'python app.py'

Masters are called m1, m2, ..., and workers w1, w2, ...: with --workers 3, m1
has w1 to w3, and m2 has w4 to w6. The output contains the logs of all nodes,
without jobs that ended OK. Each line has the seconds since the start and the
node; ids are replaced by names. In between, the state of each master is shown
when it has changed. With --keep-dir, the complete logs are kept, one file for
each node.

The command ends when all jobs have ended and all workers are back at their own
masters. The exit code is 0 if all jobs ended OK, otherwise 1. All nodes end
with this command, even if it is killed.

Web servers run until Ctrl-C, and are replaced if they end or freeze. SIGHUP
restarts them one by one without losing a request.";

/// Runs a cluster and prints what happens.
pub(super) fn run(args: &ClusterArgs) -> u8 {
    if let Some(web) = &args.web {
        return web.run().unwrap_or_else(|code| code);
    }
    match Plan::new(args) {
        Ok(plan) => runner::run(plan, &mut printer::Printer::here()),
        Err(what) => exit::error(exit::USAGE, what),
    }
}

/// Runs the guided tour, or with `page` a cluster for the dashboard.
pub(super) fn demo(page: bool) -> u8 {
    if page {
        return runner::run(Plan::of_the_page(), &mut page::Page(printer::Printer::here()));
    }
    runner::run(Plan::of_the_tour(), &mut tour::Tour::here())
}

/// Formats a duration: `0.31 s`.
fn seconds(time: Duration) -> String {
    format!("{:.2} s", time.as_secs_f64())
}
