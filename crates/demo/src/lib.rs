//! `node tool cluster`: starts masters and workers as processes on this machine, and gives the first master more jobs
//! than it has workers. `node demo` does the same as a guided tour. With `--nodes`, [`web`] runs web servers instead.
//!
//! ```text
//!   node tool cluster, node demo
//!       │   plan      names and options of all nodes           runner    starts, kills, observes and ends the nodes
//!       │   polling   state and events of each master          jobs      submits the jobs, and counts the results
//!       │   phases    which phases of a loan were seen         merge     sorts log lines of all nodes by time
//!       │   printer   output of `node tool cluster`            tour      output of `node demo`
//!       │   page      output of `node demo --page`
//!       v
//!   m1, m2, ..., w1, w2, ...     child: a process that ends with its parent, and its log
//! ```
//!
//! It may use `batch`, `proxy`, `cli-support`, `client` and what is below that. The arguments belong to the command
//! line.

mod child;
mod jobs;
mod merge;
mod page;
mod phases;
mod plan;
mod polling;
mod printer;
mod runner;
mod tour;
pub mod web;

use std::time::Duration;

use mutirao_cli_support::exit;
pub use plan::{Kill, NodeIndex, Options, Plan, Rule};

/// Runs a cluster and prints what happens.
pub fn run(options: &Options) -> u8 {
    match Plan::new(options) {
        Ok(plan) => runner::run(plan, &mut printer::Printer::here()),
        Err(what) => exit::error(exit::USAGE, what),
    }
}

/// Runs the guided tour, or with `page` a cluster for the dashboard.
pub fn demo(rule: Rule, page: bool) -> u8 {
    if page {
        return runner::run(Plan::of_the_page(rule), &mut page::Page(printer::Printer::here()));
    }
    runner::run(Plan::of_the_tour(rule), &mut tour::Tour::here(rule))
}

/// Formats a duration: `0.31 s`.
fn seconds(time: Duration) -> String {
    format!("{:.2} s", time.as_secs_f64())
}
