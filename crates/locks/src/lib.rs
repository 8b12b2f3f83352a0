//! Commands that run only while a lease is held: those of `node lock run` and `node schedule run` (`holder`), and the
//! instances of apps (`app_instance`). The arguments belong to the command line.
//!
//! It may use `cli-support`, `client` and what is below that. Start reading at `holder/mod.rs`.

mod app_instance;
mod holder;
pub mod record;

use std::ffi::OsString;
use std::time::Duration;

pub use app_instance::launch;
use mutirao_cli_support::exit;
use mutirao_cli_support::option_types::Span;
use mutirao_wire::Address;

/// What to run, under which lease, and when.
#[derive(Debug)]
pub struct Options {
    /// Name of the lease, 1 to 64 bytes.
    pub name: String,
    /// The program and its arguments.
    pub command: Vec<OsString>,
    /// The masters to ask first.
    pub masters: Vec<Address>,
    /// How long the lease lasts without a renewal, 1 s to 1 h.
    pub ttl: Duration,
    /// Time between TERM and KILL, at most a quarter of `ttl`. `None`: a tenth.
    pub grace: Option<Duration>,
    /// How long to wait for the lease. `None`: for ever.
    pub wait: Option<Duration>,
    /// Interval of a timetable, in whole seconds.
    pub every: Option<Duration>,
    /// Times of day of a timetable, as `HH:MM[:SS]`.
    pub at: Vec<String>,
    /// Cron expressions of a timetable.
    pub cron: Vec<String>,
    /// Time zone of `at` and `cron`. `None`: that of this machine.
    pub zone: Option<String>,
    /// How a timetable treats runs that were not started in time.
    pub missed: Missed,
    /// How long to wait for a connection.
    pub patience: Duration,
    /// The words of the command, with which each message begins.
    pub spelling: &'static str,
    /// Whether messages are lines of JSON.
    pub json: bool,
}

/// `--missed`: how to treat ticks that were not run, because nobody held the lease or the command took longer than the
/// interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, clap::ValueEnum)]
pub enum Missed {
    /// Run once, immediately
    Run,
    /// Skip
    Skip,
}

/// Runs the command whenever this process holds the lease. Prints errors, and returns the exit code.
pub fn run(options: &Options) -> u8 {
    let grace = options.grace.unwrap_or_else(|| holder::default_grace(options.ttl));
    let longest = holder::longest_grace(options.ttl);
    if grace > longest {
        return exit::error(
            exit::USAGE,
            format!("--grace {}: expected at most a quarter of --ttl, {}", Span(grace), Span(longest)),
        );
    }
    holder::run(options, grace)
}
