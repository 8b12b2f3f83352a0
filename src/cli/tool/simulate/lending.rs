//! `mutirao tool simulate --lending`: compares lending in clusters of various sizes with an ideal single pool of all
//! their slots.

use std::path::Path;

use clap::Args;
use mutirao_cli_support::CliResult;
use mutirao_cli_support::option_types::whole_number;
use mutirao_sim::scale::{self, ArrivalPattern, ClusterSize, LendingMeasurement};

use crate::cli::exit;

/// The number of workers per master, and of slots per worker.
const WORKERS: usize = 5;
const SLOTS: u32 = 20;

#[derive(Args, Clone, Debug, PartialEq, Eq)]
pub(super) struct LendingArgs {
    /// Measure lending instead: the time of three workloads compared with one ideal pool, and the messages per job
    #[arg(long, group = "measurement", conflicts_with_all = ["world", "within", "log", "seeds"])]
    pub(super) lending: bool,

    /// Size of the largest cluster, in masters with 100 slots each; 100 masters take minutes
    #[arg(long, value_name = "N", default_value_t = 10, requires = "lending", value_parser = whole_number::<u16>(2..=250))]
    masters: u16,
}

pub(super) fn run(args: &LendingArgs, plot: Option<&Path>, seed: u64) -> CliResult {
    let max_masters = usize::from(args.masters);
    println!("seed {seed}; only messages between masters about slots and loans are counted, not heartbeats or gossip");
    println!("                                         time / that of an ideal pool");
    println!("masters   slots  workload        jobs    last result   mean of a job   messages per job");
    let mut rows = Vec::new();
    for masters in [3, 10, 30, 100].into_iter().filter(|masters| *masters < max_masters).chain([max_masters]) {
        let size = ClusterSize { masters, workers: WORKERS, slots: SLOTS };
        let mut row = Vec::new();
        for workload in ArrivalPattern::ALL {
            let name = workload.name();
            let figures = scale::measure(size, workload, seed)
                .map_err(|what| format!("{masters} masters, {name}: {what}; repeat it with --seed {seed}"))?;
            let LendingMeasurement { jobs, last_ratio, mean_ratio, messages_per_job } = figures;
            let slots = size.total_slots();
            println!(
                "{masters:7}{slots:8}  {name:12}{jobs:8}{last_ratio:15.3}{mean_ratio:16.3}{messages_per_job:19.3}"
            );
            row.push(figures);
        }
        rows.push((masters, row));
    }
    super::write_plot(plot, || scale::plot(&rows))?;
    Ok(exit::OK)
}
