//! Plans the nodes of a cluster with their names and options, before anything is started.
//!
//! The `Threshold` lending rule (the *threshold rule*) lends whole workers to a master with too many waiting jobs.

use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mutirao_cli_support::option_types::DurationArg;
use mutirao_wire::{Address, InvalidInput};

/// The maximum `--capacity` given to a master under the threshold rule. Runs with few jobs use a smaller value.
const MAX_CAPACITY: u32 = 20;

/// Options for every node.
const COMMON_OPTIONS: [&str; 4] = ["--interval", "0.5", "--log-level", "debug"];

/// The default node timeout, short enough to show the reaction to a failure within seconds.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);

/// A timeout long enough not to expire on a heavily loaded machine.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);

/// The loan lease, and the delay before orphaned workers are adopted, are both the node timeout plus this margin.
const LEASE_MARGIN: Duration = Duration::from_secs(3);

/// Additional options for every master.
const MASTER_OPTIONS: [&str; 4] = [
    "--grace",
    "2",
    // Disable the CPU threshold: all nodes share one machine, so its load does not reflect any single node.
    "--cpu-threshold",
    "0",
];

/// The range searched for free ports. It lies below the ephemeral port range.
const PORTS: std::ops::Range<u16> = 28_000..32_000;

/// The policy that decides when masters lend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DemoLendingRule {
    /// Free slots are lent as soon as a job is waiting.
    #[default]
    Slots,
    /// Whole workers are lent to a master that is saturated.
    Threshold,
}

/// The size and workload of a local cluster.
#[derive(Debug, Default)]
pub struct ClusterOptions {
    /// The number of masters, at least 1.
    pub masters: u32,
    /// The number of workers per master, at least 1.
    pub workers: u32,
    /// Number of jobs for the first master.
    pub jobs: u32,
    /// Duration of each job, in milliseconds.
    pub job_ms: u64,
    /// The masters' lending rule.
    pub rule: DemoLendingRule,
    /// Nodes to kill.
    pub kill: Vec<ScheduledKill>,
    /// The first master's port, or `None` to pick free ports.
    pub port: Option<u16>,
    /// The directory for state and logs, or `None` for a temporary directory.
    pub keep_dir: Option<PathBuf>,
    /// Time limit, counted from the submission of the jobs.
    pub limit: Option<Duration>,
    /// How long a node may be silent before it is considered dead. The minimum is 1 s and the default is 2 s.
    pub timeout: Option<Duration>,
}

/// A node to kill during the run, parsed from `--kill NAME@SECONDS`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScheduledKill {
    /// Name of the node.
    pub name: String,
    /// The delay between submitting the jobs and killing the node.
    pub after: Duration,
}

impl FromStr for ScheduledKill {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<ScheduledKill, InvalidInput> {
        let expected = || "expected NAME@SECONDS, such as m1@2 or w4@0.5".to_owned();
        let (name, after) = text.split_once('@').ok_or_else(expected)?;
        let after: DurationArg = after.parse().map_err(|_| expected())?;
        if name.is_empty() {
            Err(expected().into())
        } else {
            Ok(ScheduledKill { name: name.to_owned(), after: after.0 })
        }
    }
}

/// Index of a node in the plan. Masters come first, followed by the workers, grouped by master.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeIndex(pub usize);

/// The layout, workload and options of a local cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct ClusterPlan {
    masters: usize,
    /// Number of workers for each master.
    workers: usize,
    /// The number of jobs submitted to the first master.
    pub(super) jobs: u32,
    pub(super) job_duration: Duration,
    pub(super) rule: DemoLendingRule,
    /// Whether the first master runs the jobs once without borrowing, to measure a baseline time.
    pub(super) measures_baseline: bool,
    /// Under the threshold rule, a master is saturated when more than this many jobs are waiting.
    pub(super) capacity: u32,
    /// Nodes to kill, ordered by time.
    pub(super) kills: Vec<(Duration, NodeIndex)>,
    /// The run stops after this long, even if some jobs have not finished.
    pub(super) limit: Option<Duration>,
    /// Directory for the state and the logs.
    pub(super) keep_dir: Option<PathBuf>,
    /// Whether to submit waves of jobs to each master in turn until the user stops the cluster.
    pub(super) waves: bool,
    /// How long a node may be silent before it is considered dead.
    timeout: Duration,
    base_port: Option<u16>,
    ports: Vec<u16>,
}

impl ClusterPlan {
    /// Creates the plan of `mutirao tool cluster`. The error names the invalid option.
    pub fn new(options: &ClusterOptions) -> Result<ClusterPlan, InvalidInput> {
        let mut plan = ClusterPlan {
            masters: options.masters as usize,
            workers: options.workers as usize,
            jobs: options.jobs,
            job_duration: Duration::from_millis(options.job_ms),
            rule: options.rule,
            measures_baseline: false,
            capacity: (options.jobs / 10).clamp(1, MAX_CAPACITY),
            kills: Vec::new(),
            limit: options.limit,
            keep_dir: options.keep_dir.clone(),
            waves: false,
            timeout: options.timeout.unwrap_or(SHORT_TIMEOUT),
            base_port: options.port,
            ports: Vec::new(),
        };
        for kill in &options.kill {
            let node = plan.nodes().find(|node| plan.name(*node) == kill.name).ok_or_else(|| {
                let masters = plan.masters;
                let workers = plan.masters * plan.workers;
                format!("--kill {}: there is no such node; expected m1 to m{masters} or w1 to w{workers}", kill.name)
            })?;
            if plan.kills.iter().any(|(_, other)| *other == node) {
                return Err(
                    format!("--kill {}: this node is named twice, but can be killed only once", kill.name).into()
                );
            }
            plan.kills.push((kill.after, node));
        }
        plan.kills.sort_by_key(|(after, _)| *after);
        if let Some(base) = plan.base_port
            && (base == 0 || usize::from(base) + plan.masters - 1 > usize::from(u16::MAX))
        {
            return Err(format!("--port {base}: expected 1 to {}", usize::from(u16::MAX) - plan.masters + 1).into());
        }
        Ok(plan)
    }

    /// Creates the plan for the benchmark in `mutirao demo`, which normally takes about five seconds.
    pub(super) fn for_tour(rule: DemoLendingRule) -> ClusterPlan {
        // The threshold rule needs a long queue before anything happens.
        let (jobs, job_ms) = if rule == DemoLendingRule::Slots { (24, 200) } else { (120, 100) };
        let limit = Some(Duration::from_secs(30));
        // No node is killed in this benchmark, so a silent node can only be due to a busy machine.
        let timeout = Some(BUSY_TIMEOUT);
        let options =
            ClusterOptions { masters: 2, workers: 3, jobs, job_ms, rule, limit, timeout, ..ClusterOptions::default() };
        ClusterPlan {
            measures_baseline: rule == DemoLendingRule::Slots,
            ..ClusterPlan::new(&options).expect("no option is invalid")
        }
    }

    /// Creates the plan of `mutirao demo --page`. The loans of each wave last about 15 s.
    pub(super) fn for_dashboard(rule: DemoLendingRule) -> ClusterPlan {
        let options =
            ClusterOptions { masters: 3, workers: 3, jobs: 120, job_ms: 1000, rule, ..ClusterOptions::default() };
        ClusterPlan { waves: true, ..ClusterPlan::new(&options).expect("no option is invalid") }
    }

    pub fn nodes(&self) -> impl Iterator<Item = NodeIndex> + use<> {
        (0..self.masters * (1 + self.workers)).map(NodeIndex)
    }

    pub fn masters(&self) -> impl Iterator<Item = NodeIndex> + use<> {
        (0..self.masters).map(NodeIndex)
    }

    pub(super) fn workers(&self) -> impl Iterator<Item = NodeIndex> + use<> {
        (self.masters..self.masters * (1 + self.workers)).map(NodeIndex)
    }

    pub fn is_master(&self, node: NodeIndex) -> bool {
        node.0 < self.masters
    }

    /// Returns a worker's home master, or the node itself if it is a master.
    pub(super) fn home(&self, node: NodeIndex) -> NodeIndex {
        if self.is_master(node) { node } else { NodeIndex((node.0 - self.masters) / self.workers) }
    }

    pub(super) fn workers_of(&self, master: NodeIndex) -> impl Iterator<Item = NodeIndex> + '_ {
        self.workers().filter(move |worker| self.home(*worker) == master)
    }

    /// Name of the node, such as `m1` or `w4`.
    pub fn name(&self, node: NodeIndex) -> String {
        if self.is_master(node) { format!("m{}", node.0 + 1) } else { format!("w{}", node.0 - self.masters + 1) }
    }

    /// Chooses the ports of the masters: from `--port`, or else ports that are free at this moment.
    pub fn choose_ports(&mut self) -> io::Result<()> {
        if let Some(base) = self.base_port {
            self.ports = (base..).take(self.masters).collect();
            return Ok(());
        }
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let seed = std::process::id().wrapping_mul(2_654_435_761).wrapping_add(since.subsec_nanos());
        let walk = PORTS.cycle().skip(seed as usize % PORTS.len()).take(PORTS.len());
        // Keep all ports open until enough are found, so that no port is found twice.
        let held: Vec<TcpListener> =
            walk.filter_map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()).take(self.masters).collect();
        self.ports = held.iter().filter_map(|listener| Some(listener.local_addr().ok()?.port())).collect();
        let found = self.ports.len();
        let needed = self.masters;
        if found == needed {
            Ok(())
        } else {
            Err(io::Error::other(format!("{needed} free ports on 127.0.0.1 are needed, but only {found} were found")))
        }
    }

    /// The first master whose port another program has, with that port.
    pub(super) fn taken_port(&self) -> Option<(NodeIndex, u16)> {
        let is_taken = |port| {
            TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
        };
        self.masters().zip(self.ports.iter().copied()).find(|(_, port)| is_taken(*port))
    }

    /// Whether to retry with other ports if one turns out to be taken.
    pub(super) fn can_retry_ports(&self) -> bool {
        self.base_port.is_none()
    }

    /// Address of a master.
    pub(super) fn address(&self, master: NodeIndex) -> Address {
        Address::of((Ipv4Addr::LOCALHOST, self.ports[master.0]).into())
    }

    /// Arguments for this node. Its state is stored under `dir`.
    pub fn options(&self, node: NodeIndex, dir: &Path) -> Vec<String> {
        let mut args: Vec<String> = Vec::new();
        let mut add = |all: &[&str]| args.extend(all.iter().map(|word| (*word).to_owned()));
        let name = self.name(node);
        let home = self.address(self.home(node));
        if self.is_master(node) {
            add(&["--port", &home.port.to_string(), "--output", "text"]);
            add(&MASTER_OPTIONS);
            let lease = (self.timeout + LEASE_MARGIN).as_secs_f64().to_string();
            add(&["--lease", &lease, "--forget-owner", &lease]);
            // A long node timeout implies a busy machine. Use a longer election timeout too, or elections would never
            // converge.
            if self.timeout >= BUSY_TIMEOUT {
                add(&["--election", "1"]);
            }
            if self.rule == DemoLendingRule::Threshold {
                add(&["--capacity", &self.capacity.to_string(), "--hold", "0.3", "--cooldown", "1"]);
                // A master with a single worker must be able to lend it.
                add(&["--keep", if self.workers > 1 { "1" } else { "0" }]);
            }
            for other in self.masters().filter(|other| *other != node) {
                add(&["--peer", &self.address(other).to_string()]);
            }
            if (2..=5).contains(&self.masters) {
                add(&["--expect", &self.masters.to_string()]);
            }
        } else {
            add(&["worker", "--master", &home.to_string(), "--port", "0", "--slots", "1", "--grace", "1"]);
        }
        add(&["--name", &name, "--timeout", &self.timeout.as_secs_f64().to_string()]);
        add(&COMMON_OPTIONS);
        add(&["--data-dir", &dir.join(&name).to_string_lossy()]);
        args
    }

    /// The total number of jobs submitted to the first master, including the baseline round.
    pub(super) fn total_jobs(&self) -> u32 {
        if self.measures_baseline { 2 * self.jobs } else { self.jobs }
    }

    /// The calculated time for the first master's own workers to run the jobs without borrowing.
    pub(super) fn baseline_time(&self) -> Duration {
        self.time_with_workers(self.workers)
    }

    /// The calculated time for all workers to run the jobs as a single pool.
    pub(super) fn ideal_time(&self) -> Duration {
        self.time_with_workers(self.masters * self.workers)
    }

    fn time_with_workers(&self, workers: usize) -> Duration {
        let rounds = (self.jobs as usize).div_ceil(workers.max(1));
        self.job_duration.saturating_mul(u32::try_from(rounds).unwrap_or(u32::MAX))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// The default command-line options, with ports starting at 9101.
    fn options() -> ClusterOptions {
        ClusterOptions { masters: 2, workers: 3, jobs: 200, job_ms: 100, port: Some(9101), ..ClusterOptions::default() }
    }

    /// The plan for the default options.
    pub(crate) fn plan() -> ClusterPlan {
        let mut plan = ClusterPlan::new(&options()).unwrap();
        plan.choose_ports().unwrap();
        plan
    }

    #[test]
    fn kills_are_ordered_by_time() {
        let kill = vec!["m2@2".parse().unwrap(), "w1@500ms".parse().unwrap()];
        let limit = Some(Duration::from_secs(60));
        let plan = ClusterPlan::new(&ClusterOptions { kill, limit, jobs: 60, ..options() }).unwrap();
        assert_eq!(plan.kills, [(Duration::from_millis(500), NodeIndex(2)), (Duration::from_secs(2), NodeIndex(1))]);
        assert_eq!((plan.limit, plan.capacity), (Some(Duration::from_secs(60)), 6));
    }

    #[test]
    fn nodes_have_names_and_homes() {
        let plan = plan();
        let names: Vec<String> = plan.nodes().map(|node| plan.name(node)).collect();
        assert_eq!(names.join(" "), "m1 m2 w1 w2 w3 w4 w5 w6");
        let homes: Vec<String> = plan.workers().map(|node| plan.name(plan.home(node))).collect();
        assert_eq!(homes.join(" "), "m1 m1 m1 m2 m2 m2");
        assert_eq!(plan.workers_of(NodeIndex(1)).map(|node| plan.name(node)).collect::<Vec<_>>(), ["w4", "w5", "w6"]);
        assert!(plan.masters().all(|node| plan.is_master(node) && plan.home(node) == node));
        assert_eq!(plan.address(NodeIndex(1)).to_string(), "127.0.0.1:9102");
    }

    #[test]
    fn the_capacity_is_small_enough_for_the_jobs_to_saturate_it() {
        for (jobs, capacity) in [(1, 1), (19, 1), (60, 6), (200, 20), (50_000, 20)] {
            assert_eq!(ClusterPlan::new(&ClusterOptions { jobs, ..options() }).unwrap().capacity, capacity);
        }
    }

    #[test]
    fn computed_times_are_rounded_up_to_whole_jobs() {
        assert_eq!(
            (plan().baseline_time(), plan().ideal_time()),
            (Duration::from_millis(6700), Duration::from_millis(3400))
        );
    }

    #[test]
    fn lending_is_tuned_only_for_the_threshold_rule() {
        for rule in [DemoLendingRule::Slots, DemoLendingRule::Threshold] {
            let args = ClusterPlan { rule, ..plan() }.options(NodeIndex(0), Path::new("state"));
            for option in ["--capacity", "--hold", "--keep", "--cooldown"] {
                assert_eq!(
                    args.iter().any(|word| word == option),
                    rule == DemoLendingRule::Threshold,
                    "{option}: {args:?}"
                );
            }
        }
    }

    #[test]
    fn a_silent_node_times_out_quickly_in_a_cluster_but_not_in_the_tour() {
        let tour = ClusterPlan { ports: plan().ports, ..ClusterPlan::for_tour(DemoLendingRule::Threshold) };
        for (plan, timeout, lease) in [(plan(), 2, 5), (tour, 30, 33)] {
            let line = |node| plan.options(node, Path::new("state")).join(" ");
            assert!(plan.nodes().all(|node| line(node).contains(&format!("--timeout {timeout} "))));
            assert!(
                plan.masters().all(|node| line(node).contains(&format!("--lease {lease} --forget-owner {lease} ")))
            );
            assert_eq!(line(NodeIndex(0)).contains("--election 1 "), timeout == 30);
        }
    }

    #[test]
    fn chosen_ports_are_distinct() {
        let mut plan = ClusterPlan::new(&ClusterOptions { masters: 9, port: None, ..options() }).unwrap();
        plan.choose_ports().unwrap();
        let ports: std::collections::BTreeSet<u16> = plan.ports.iter().copied().collect();
        assert!(ports.len() == 9 && ports.iter().all(|port| PORTS.contains(port)), "{ports:?}");
    }
}
