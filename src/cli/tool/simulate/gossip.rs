//! `mutirao tool simulate --gossip`: prints how gossip behaves in large clusters and under faults.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use mutirao_cli_support::option_types::{DurationArg, whole_number};
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_sim::gossip;

use crate::cli::exit;

/// How long each packet loss rate is simulated.
const LOSS_TIME: Duration = Duration::from_secs(60);

#[derive(Args, Clone, Debug, PartialEq, Eq)]
pub(super) struct GossipArgs {
    /// Measure gossip instead: convergence, traffic, packet loss, suspended nodes, a partition and shared values
    #[arg(long, group = "measurement", conflicts_with_all = ["world", "within", "log"])]
    pub(super) gossip: bool,

    /// Size of the largest cluster; 10000 nodes need about 1 GB of memory
    #[arg(long, value_name = "N", default_value_t = 1000, requires = "gossip", value_parser = whole_number::<u16>(10..=10_000))]
    nodes: u16,

    /// Simulated length of the partition, at least a minute
    #[arg(long, value_name = "SECONDS", default_value = "3600", requires = "gossip")]
    partition: DurationArg,
}

/// Runs the gossip experiments. `seeds` is the number of repetitions of the short ones.
pub(super) fn run(args: &GossipArgs, plot: Option<&Path>, seed: u64, seeds: u64) -> CliResult {
    if args.partition.0 < Duration::from_secs(60) {
        return Err(CommandError::usage(
            "--partition is too short for the nodes to detect; expected at least 60 seconds",
        ));
    }

    let broken = |seed: u64| {
        move |what: mutirao_sim::ScenarioError| format!("invariant violated: {what}; repeat it with --seed {seed}")
    };
    println!("seed {seed}\n        seconds until all know              sent per node and second: idle, during changes");
    println!(" nodes  joined stopped  killed unplugged    packets   bytes packets   bytes");
    let mut sizes = Vec::new();
    for nodes in [10, 100, 1000].into_iter().filter(|nodes| *nodes < args.nodes).chain([args.nodes]) {
        let size = gossip::measure_cluster(nodes.into(), true, seed).map_err(broken(seed))?;
        let [join, leave, kill, unplug] = [size.join, size.leave, size.kill, size.unplug].map(|it| it.as_secs_f64());
        let [idle, busy] = [&size.idle, &size.busy].map(|it| format!("{:8.1}{:8.0}", it.packets, it.bytes));
        println!("{nodes:6}{join:8.2}{leave:8.2}{kill:8.2}{unplug:10.2}   {idle}{busy}");
        sizes.push(size);
    }
    super::write_plot(plot, || gossip::plot(&sizes))?;
    for percent in [0, 5, 10, 20, 30] {
        let (suspicions, timeouts) = gossip::measure_packet_loss(percent, LOSS_TIME, seed);
        println!(
            "{percent:2} % loss, 100 nodes for a minute: {suspicions} false suspicions, {timeouts} false timeouts"
        );
    }
    let healed = gossip::measure_partition(10, args.partition.0, seed).map_err(broken(seed))?;
    println!("10 nodes split for {} s: healed in {:.1} s", args.partition.0.as_secs(), healed.as_secs_f64());
    (seed..seed.saturating_add(seeds)).try_for_each(|seed| gossip::check_suspension(seed).map_err(broken(seed)))?;
    println!("1 of 20 nodes suspended for 10 s: no other was marked TIMEOUT in {seeds} runs");
    (seed..seed.saturating_add(seeds)).try_for_each(|seed| gossip::values(seed).map_err(broken(seed)))?;
    println!(
        "all nodes ended with the same shared values in {seeds} runs, despite nodes coming and going, network \
         splits, lost packets and wrong clocks"
    );
    Ok(exit::OK)
}
