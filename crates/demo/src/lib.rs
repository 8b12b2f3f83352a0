//! Runs whole clusters as local processes. `node tool cluster` starts masters and workers, and gives the first master
//! more jobs than it has workers. With `--nodes`, [`web`] runs web servers instead. `node demo` demonstrates the
//! course's four sprints, and then benchmarks such a cluster.
//!
//! ```text
//!   node tool cluster, node demo
//!       │   plan      names and options of all nodes           runner    starts, kills, observes and ends the nodes
//!       │   polling   state and events of each master          jobs      submits the jobs, and counts the results
//!       │   phases    which phases of a loan were seen         merge     sorts log lines of all nodes by time
//!       │   printer   output of `node tool cluster`            tour      output of the measurement
//!       │   page      output of `node demo --page`             screen    wraps and paces the output of `node demo`
//!       │   sprints   the steps of the four sprints            testbed   starts, kills and queries their nodes
//!       │   capture   reports the lines between those nodes    abridge   shortens a line of JSON
//!       v
//!   m1, m2, ..., w1, w2, ...     child: a process that ends with its parent, and its log
//! ```
//!
//! This crate may use `batch`, `proxy`, `cli-support`, `client` and the crates below them. Arguments are parsed in
//! `src/cli`.

mod abridge;
mod capture;
mod child;
mod jobs;
mod merge;
mod page;
mod phases;
mod plan;
mod polling;
mod printer;
mod runner;
mod screen;
mod sprints;
mod testbed;
mod tour;
pub mod web;

use std::time::Duration;

use crossbeam_channel::Receiver;
use mutirao_cli_support::exit;
use mutirao_cli_support::interrupts::interrupts;
pub use plan::{ClusterOptions, ClusterPlan, DemoLendingRule, NodeIndex, ScheduledKill};
use screen::{DemoAbort, PacedScreen};

/// Runs a cluster and prints what happens.
pub fn run(options: &ClusterOptions) -> u8 {
    match ClusterPlan::new(options) {
        Ok(plan) => with_signals(|signals| runner::run(plan, &mut printer::Printer::stdout(), signals)),
        Err(message) => exit::error(exit::USAGE, message),
    }
}

/// Runs `node demo`: demonstrates the sprints and benchmarks the lending rule. With `page`, it runs a cluster for the
/// dashboard instead.
pub fn demo(rule: DemoLendingRule, page: bool) -> u8 {
    with_signals(|signals| {
        if page {
            return runner::run(
                ClusterPlan::for_dashboard(rule),
                &mut page::DashboardPresenter(printer::Printer::stdout()),
                signals,
            );
        }
        match sprints_and_tour(rule, signals) {
            Ok(code) => code,
            Err(DemoAbort::Closed) => exit::FAILURE,
            Err(DemoAbort::Interrupted) => exit::error(exit::FAILURE, "interrupted; all nodes were stopped"),
            Err(DemoAbort::Failed(message)) => exit::error(exit::FAILURE, message),
        }
    })
}

fn sprints_and_tour(rule: DemoLendingRule, signals: &Receiver<()>) -> Result<u8, DemoAbort> {
    let mut screen = PacedScreen::stdout(signals.clone());
    // The `Testbed` is a temporary, so its nodes are killed at the end of this statement and do not slow down the
    // benchmark.
    sprints::show(&mut testbed::Testbed::new(signals.clone())?, &mut screen)?;
    let plan = ClusterPlan::for_tour(rule);
    let mut tour = tour::Tour::begin(screen, &plan)?;
    let code = runner::run(plan, &mut tour, signals);
    tour.aborted.map_or(Ok(code), Err)
}

/// Installs signal handlers and runs `command`, which is responsible for stopping its nodes on Ctrl-C. Returns the exit
/// code.
fn with_signals(command: impl FnOnce(&Receiver<()>) -> u8) -> u8 {
    match interrupts(true) {
        Ok(signals) => command(&signals),
        Err(error) => exit::error(exit::FAILURE, format!("cannot handle signals: {error}")),
    }
}

/// Formats a duration: `0.31 s`.
fn format_seconds(time: Duration) -> String {
    format!("{:.2} s", time.as_secs_f64())
}
