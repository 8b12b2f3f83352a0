//! `node tool cluster`: starts masters and workers as processes on this machine, and gives the first master more jobs
//! than it has workers. With `--nodes`, [`web`] runs web servers instead. `node demo` shows the four sprints of the
//! course, and then measures such a cluster.
//!
//! ```text
//!   node tool cluster, node demo
//!       │   plan      names and options of all nodes           runner    starts, kills, observes and ends the nodes
//!       │   polling   state and events of each master          jobs      submits the jobs, and counts the results
//!       │   phases    which phases of a loan were seen         merge     sorts log lines of all nodes by time
//!       │   printer   output of `node tool cluster`            tour      output of the measurement
//!       │   page      output of `node demo --page`             screen    wraps and paces the output of `node demo`
//!       │   sprints   the steps of the four sprints            testbed   starts, kills and queries their nodes
//!       │   relay     reports the lines between those nodes    abridge   shortens a line of JSON
//!       v
//!   m1, m2, ..., w1, w2, ...     child: a process that ends with its parent, and its log
//! ```
//!
//! It may use `batch`, `proxy`, `cli-support`, `client` and what is below that. The arguments belong to the command
//! line.

mod abridge;
mod child;
mod jobs;
mod merge;
mod page;
mod phases;
mod plan;
mod polling;
mod printer;
mod relay;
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
pub use plan::{Kill, NodeIndex, Options, Plan, Rule};
use screen::{Screen, Stop};

/// Runs a cluster and prints what happens.
pub fn run(options: &Options) -> u8 {
    match Plan::new(options) {
        Ok(plan) => with_signals(|signals| runner::run(plan, &mut printer::Printer::here(), signals)),
        Err(what) => exit::error(exit::USAGE, what),
    }
}

/// Shows the sprints and measures the lending rule, or with `page` runs a cluster for the dashboard.
pub fn demo(rule: Rule, page: bool) -> u8 {
    with_signals(|signals| {
        if page {
            return runner::run(Plan::of_the_page(rule), &mut page::Page(printer::Printer::here()), signals);
        }
        match sprints_and_tour(rule, signals) {
            Ok(code) => code,
            Err(Stop::Closed) => exit::FAILURE,
            Err(Stop::Interrupted) => exit::error(exit::FAILURE, "interrupted; all nodes were ended"),
            Err(Stop::Failed(what)) => exit::error(exit::FAILURE, what),
        }
    })
}

fn sprints_and_tour(rule: Rule, signals: &Receiver<()>) -> Result<u8, Stop> {
    let mut screen = Screen::here(signals.clone());
    // The nodes of the sprints end with this statement, so they do not slow the measurement down.
    sprints::show(&mut testbed::Testbed::new(signals.clone())?, &mut screen)?;
    let plan = Plan::of_the_tour(rule);
    let mut tour = tour::Tour::begin(screen, &plan)?;
    let code = runner::run(plan, &mut tour, signals);
    tour.stop.map_or(Ok(code), Err)
}

/// Runs a command that ends its nodes itself after Ctrl-C. Returns the exit code.
fn with_signals(command: impl FnOnce(&Receiver<()>) -> u8) -> u8 {
    match interrupts(true) {
        Ok(signals) => command(&signals),
        Err(error) => exit::error(exit::FAILURE, format!("cannot handle signals: {error}")),
    }
}

/// Formats a duration: `0.31 s`.
fn seconds(time: Duration) -> String {
    format!("{:.2} s", time.as_secs_f64())
}
