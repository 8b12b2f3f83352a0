//! Runs whole clusters as local processes. `mutirao tool cluster` starts masters and workers, and gives the first
//! master more jobs than it has workers. With `--nodes`, [`web`] runs web servers instead. `mutirao demo` demonstrates
//! the course's four sprints, and then benchmarks such a cluster.
//!
//! ```text
//!   mutirao tool cluster, mutirao demo
//!       │   plan      names and options of all nodes           runner    starts, kills, observes and ends the nodes
//!       │   polling   state and events of each master          jobs      submits the jobs, and counts the results
//!       │   phases    which phases of a loan were seen         merge     sorts log lines of all nodes by time
//!       │   printer   output of `tool cluster`                 tour      output of the measurement
//!       │   page      output of `demo --page`                  screen    wraps and paces the output of `demo`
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
use mutirao_cli_support::interrupts::interrupts;
use mutirao_cli_support::{CliResult, CommandError, exit};
pub use plan::{ClusterOptions, ClusterPlan, DemoLendingRule, NodeIndex, ScheduledKill};
use screen::{DemoAbort, PacedScreen};

/// Runs a cluster and prints what happens.
pub fn run(options: &ClusterOptions) -> CliResult {
    let plan = ClusterPlan::new(options).map_err(CommandError::usage)?;
    runner::run(plan, &mut printer::Printer::stdout(), &signals()?)
}

/// Runs `mutirao demo`: demonstrates the sprints and benchmarks the lending rule. With `page`, it runs a cluster for
/// the dashboard instead.
pub fn demo(rule: DemoLendingRule, page: bool) -> CliResult {
    let signals = signals()?;
    if page {
        let mut presenter = page::DashboardPresenter(printer::Printer::stdout());
        return runner::run(ClusterPlan::for_dashboard(rule), &mut presenter, &signals);
    }
    match sprints_and_tour(rule, &signals) {
        Ok(code) => Ok(code),
        Err(DemoAbort::Closed) => Ok(exit::FAILURE),
        Err(DemoAbort::Interrupted) => Err(CommandError::from("interrupted").with_hint("all nodes were stopped")),
        Err(DemoAbort::Failed(message)) => Err(message.into()),
    }
}

fn sprints_and_tour(rule: DemoLendingRule, signals: &Receiver<()>) -> Result<u8, DemoAbort> {
    let mut screen = PacedScreen::stdout(signals.clone());
    // The `Testbed` is a temporary, so its nodes are killed at the end of this statement and do not slow down the
    // benchmark.
    sprints::show(&mut testbed::Testbed::new(signals.clone())?, &mut screen)?;
    let plan = ClusterPlan::for_tour(rule);
    let mut tour = tour::Tour::begin(screen, &plan)?;
    // The tour may have a further error of its own.
    let code = runner::run(plan, &mut tour, signals).unwrap_or_else(CommandError::report);
    tour.aborted.map_or(Ok(code), Err)
}

/// Installs signal handlers. The caller is then responsible for stopping its nodes on Ctrl-C.
fn signals() -> CliResult<Receiver<()>> {
    Ok(interrupts(true).map_err(|error| format!("cannot handle signals: {error}"))?)
}

/// Formats a duration: `0.31 s`.
fn format_seconds(time: Duration) -> String {
    format!("{:.2} s", time.as_secs_f64())
}
