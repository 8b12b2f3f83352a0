//! `mutirao tool simulate`: simulates many clusters and farms with faults, each from its own seed.

pub(super) mod gossip;
pub(super) mod lending;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use mutirao_cli_support::CliResult;
use mutirao_cli_support::option_types::{DurationArg, whole_number};
use mutirao_client::user_files::UserFiles;
use mutirao_sim as sim;

use crate::cli::{exit, path};

/// Number of seeds between two progress messages.
const PROGRESS_EVERY: u64 = 1000;

/// The kind of simulation.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Worlds {
    /// Failure detection between masters
    Registry,
    /// Jobs under faults
    Farm,
    /// Brief disconnections, which must not start a job twice
    Cuts,
    /// Consensus between masters under faults
    Group,
    /// Jobs and workers while masters lend workers and slots to each other
    Loans,
    /// Every kind, for each seed
    All,
    /// Masters that store copies of each other's jobs, and lose their disks
    Copies,
    /// Apps that a group keeps running on its workers
    #[value(name = "fleet")]
    Apps,
}

/// A fault for a lesson.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Scenario {
    /// Two candidates stand for election at the same time
    SplitVote,
    /// The leader is cut off from the majority
    Partition,
    /// The message that returns a borrowed worker is lost
    LostRelease,
}

/// Options of `mutirao tool simulate`.
#[derive(Args, Clone, Debug, PartialEq, Eq)]
pub(crate) struct SimulateArgs {
    /// Number of seeds to run
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = whole_number::<u64>(1..=u64::MAX))]
    seeds: u64,

    /// First seed; the others follow it
    #[arg(long, value_name = "S", default_value_t = 0)]
    seed: u64,

    /// Start no further seed after this time
    #[arg(long, value_name = "SECONDS")]
    within: Option<DurationArg>,

    /// Kind of simulation
    #[arg(long, value_name = "WORLD", value_enum, default_value_t = Worlds::All)]
    world: Worlds,

    /// Print the log of every simulated node with its own clock, to analyse a single seed
    #[arg(long)]
    log: bool,

    /// Show one fault and the recovery from it as a timeline
    #[arg(long, value_enum, conflicts_with_all = ["world", "within", "seeds", "gossip", "lending"])]
    scenario: Option<Scenario>,

    #[command(flatten)]
    gossip: gossip::GossipArgs,

    #[command(flatten)]
    lending: lending::LendingArgs,

    /// Write what --gossip or --lending measures as a plot (SVG)
    #[arg(long, value_name = "FILE", requires = "measurement", value_parser = path::parser())]
    plot: Option<PathBuf>,
}

/// Runs the simulations and prints statistics. Stops at the first violated invariant and prints the seed that
/// reproduces it.
pub(crate) fn run(args: &SimulateArgs) -> CliResult {
    if args.gossip.gossip {
        return gossip::run(&args.gossip, args.plot.as_deref(), args.seed, args.seeds);
    }
    if args.lending.lending {
        return lending::run(&args.lending, args.plot.as_deref(), args.seed);
    }
    let started_at = Instant::now();
    if args.log {
        // This only fails if the crate is used as a library and a logger is already installed.
        let _: Result<(), log::SetLoggerError> = env_logger::Builder::new()
            .filter_module(sim::LOG_TARGET, log::LevelFilter::Debug)
            .format(|out, record| writeln!(out, "{}", record.args()))
            .try_init();
    }
    if let Some(scenario) = args.scenario {
        let transcript = match scenario {
            Scenario::SplitVote => sim::scenario::split_vote(args.seed),
            Scenario::Partition => sim::scenario::partition(args.seed),
            Scenario::LostRelease => sim::scenario::lost_release(args.seed),
        };
        println!("{}", transcript?.join("\n"));
        return Ok(exit::OK);
    }
    let within = args.within.map(|within| within.0);
    let kinds: &[sim::Kind] = match args.world {
        Worlds::Registry => &[sim::Kind::Registry],
        Worlds::Farm => &[sim::Kind::Farm],
        Worlds::Cuts => &[sim::Kind::Cuts],
        Worlds::Group => &[sim::Kind::Group],
        Worlds::Loans => &[sim::Kind::Loans],
        Worlds::Copies => &[sim::Kind::Copies],
        Worlds::Apps => &[sim::Kind::Apps],
        Worlds::All => &sim::Kind::ALL,
    };
    let mut total = sim::Tally::default();
    let mut next = args.seed;
    let end = args.seed.saturating_add(args.seeds);
    while next < end {
        let rest = within.map(|within| within.saturating_sub(started_at.elapsed()));
        if rest == Some(Duration::ZERO) {
            break;
        }
        let part = sim::run_many(kinds, next, PROGRESS_EVERY.min(end - next), rest)
            .map_err(|failure| format!("invariant violated: {failure}"))?;
        // A seed that was interrupted by the time limit still counts, because some of its simulations ran.
        next += part.runs.div_ceil(kinds.len() as u64);
        total += part;
        if next < end {
            eprintln!("seeds {} to {}: all invariants hold", args.seed, next.saturating_sub(1));
        }
    }
    let sim::Tally {
        runs,
        steps,
        faults,
        crashes,
        timeouts,
        jobs,
        attempts,
        failed_writes,
        cuts,
        lost,
        leaders,
        loans,
        strange,
        adopted,
        feasts,
        agreed,
        healed_ms,
    } = total;
    println!(
        "seeds {} to {}: {runs} simulations, {steps} steps, {faults} faults ({crashes} crashes, {cuts} \
         network cuts, {failed_writes} failed writes); {jobs} jobs in {attempts} attempts, {timeouts} expected peer \
         timeouts; {loans} loans of workers or slots ({strange} of them with other implementations), {adopted} \
         workers adopted by another master, fair lending checked in {feasts} simulations; {agreed} settings and \
         leases agreed under {leaders} leaders, {lost} data directories lost, every consensus group recovered \
         within {healed_ms} simulated ms; wall-clock time, {:.1} s: all invariants hold",
        args.seed,
        next.saturating_sub(1),
        started_at.elapsed().as_secs_f64()
    );
    Ok(exit::OK)
}

/// Writes a measurement's plot, if `--plot` names a file.
fn write_plot(file: Option<&Path>, plot: impl FnOnce() -> String) -> Result<(), String> {
    let Some(file) = file else { return Ok(()) };
    let written = UserFiles::default().write(file, 0o666, &mut plot().as_bytes());
    written.map_err(|error| format!("--plot {}: {error}", file.display()))
}
