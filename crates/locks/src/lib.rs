//! Runs commands only while a lease is held: those of `mutirao lock run` and `mutirao schedule run` (`holder`), and app
//! instances (`app_instance`). Argument parsing is left to the command-line crate.
//!
//! This crate may use `cli-support`, `client` and the crates below them. Start reading at `holder/mod.rs`.

mod app_instance;
mod holder;
pub mod record;

use std::ffi::OsString;
use std::time::Duration;

pub use app_instance::launch;
use mutirao_cli_support::option_types::DurationArg;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_wire::Address;

/// What to run, under which lease, and when.
#[derive(Debug)]
pub struct LockOptions {
    /// Name of the lease, 1 to 64 bytes.
    pub name: String,
    /// The program and its arguments.
    pub command: Vec<OsString>,
    /// The masters to ask first.
    pub masters: Vec<Address>,
    /// How long the lease lasts without a renewal, 1 s to 1 h.
    pub ttl: Duration,
    /// The time between TERM and KILL, at most a quarter of `ttl`. The default is a tenth.
    pub grace: Option<Duration>,
    /// How long to wait for the lease. `None`: for ever.
    pub wait: Option<Duration>,
    /// The interval of a schedule, in whole seconds.
    pub every: Option<Duration>,
    /// The times of day of a schedule, as `HH:MM[:SS]`.
    pub at: Vec<String>,
    /// The cron expressions of a schedule.
    pub cron: Vec<String>,
    /// The time zone for `at` and `cron`. The default is this machine's.
    pub zone: Option<String>,
    /// How a schedule handles runs that were not started on time.
    pub missed: MissedRunPolicy,
    /// How long to wait for a connection.
    pub timeout: Duration,
    /// The name of the subcommand, such as `lock run`, with which each message begins.
    pub subcommand: &'static str,
    /// Whether messages are lines of JSON.
    pub json: bool,
}

/// `--missed`: how to treat ticks that were not run, because nobody held the lease or the command took longer than the
/// interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, clap::ValueEnum)]
pub enum MissedRunPolicy {
    /// Run once, immediately
    Run,
    /// Skip
    Skip,
}

/// Runs the command whenever this process holds the lease. Returns its exit code.
pub fn run(options: &LockOptions) -> CliResult {
    let grace = options.grace.unwrap_or_else(|| holder::default_grace(options.ttl));
    let longest = holder::longest_grace(options.ttl);
    if grace > longest {
        return Err(CommandError::usage(format!(
            "--grace {}: expected at most a quarter of --ttl, {}",
            DurationArg(grace),
            DurationArg(longest)
        )));
    }
    holder::run(options, grace)
}
