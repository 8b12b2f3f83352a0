//! Plans the nodes of a cluster with their names and options, before anything is started.

use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mutirao_cli_support::option_types::Span;
use mutirao_sorted::Order;
use mutirao_wire::Address;

/// Largest capacity of a master under the threshold rule. With fewer jobs, it gets a smaller one.
const CAPACITY: u32 = 20;

/// Options for every node.
const QUICK: [&str; 4] = ["--interval", "0.5", "--log-level", "debug"];

/// The default timeout of the nodes. It shows the reaction to a death within seconds.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);

/// A timeout that even a busy machine does not exceed.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);

/// How much longer than the timeout a loan lasts without a renewal, and workers wait for their adoption.
const AFTER_TIMEOUT: Duration = Duration::from_secs(3);

/// Further options for every master.
const MASTER: [&str; 4] = [
    "--grace",
    "2",
    // All nodes share one CPU, so its load says nothing about a single node.
    "--cpu-threshold",
    "0",
];

/// Range for the search for free ports, below the ports that systems use for outgoing connections.
const PORTS: std::ops::Range<u16> = 28_000..32_000;

/// The rule by which the masters lend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Rule {
    /// Free slots are lent as soon as a job waits.
    #[default]
    Slots,
    /// Whole workers are lent to a master that is saturated.
    Threshold,
}

/// The size and the work of a cluster.
#[derive(Debug, Default)]
pub struct Options {
    /// Number of masters, from 1.
    pub masters: u32,
    /// Number of workers for each master, from 1.
    pub workers: u32,
    /// Number of jobs for the first master.
    pub jobs: u32,
    /// Duration of each job, in milliseconds.
    pub job_ms: u64,
    /// How the masters lend.
    pub rule: Rule,
    /// Nodes to kill.
    pub kill: Vec<Kill>,
    /// Port of the first master. `None`: free ports.
    pub port: Option<u16>,
    /// Directory for the state and the logs. `None`: a temporary one.
    pub keep_dir: Option<PathBuf>,
    /// Time limit, counted from the submission of the jobs.
    pub limit: Option<Duration>,
    /// After how much silence a node counts as dead, from 1 s. `None`: 2 s.
    pub timeout: Option<Duration>,
}

/// `--kill NAME@SECONDS`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kill {
    /// Name of the node.
    pub name: String,
    /// Time after the jobs are submitted.
    pub after: Duration,
}

impl FromStr for Kill {
    type Err = String;

    fn from_str(text: &str) -> Result<Kill, String> {
        let expected = || "expected NAME@SECONDS, such as m1@2 or w4@0.5".to_owned();
        let (name, after) = text.split_once('@').ok_or_else(expected)?;
        let after: Span = after.parse().map_err(|_| expected())?;
        if name.is_empty() { Err(expected()) } else { Ok(Kill { name: name.to_owned(), after: after.0 }) }
    }
}

/// Index of a node in the plan. Masters come first, followed by the workers, grouped by master.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeIndex(pub usize);

/// Plan of the whole cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    masters: usize,
    /// Number of workers for each master.
    workers: usize,
    /// Jobs for the first master.
    pub(super) jobs: u32,
    /// Duration of each job.
    pub(super) job: Duration,
    /// How the masters lend.
    pub(super) rule: Rule,
    /// Whether the first master first runs the same jobs without help, to measure the time that this takes.
    pub(super) measures_alone: bool,
    /// Under the threshold rule, a master is saturated when more jobs than this wait.
    pub(super) capacity: u32,
    /// Nodes to kill, ordered by time.
    pub(super) kills: Vec<(Duration, NodeIndex)>,
    /// Time limit, even if not all jobs have ended.
    pub(super) limit: Option<Duration>,
    /// Directory for the state and the logs.
    pub(super) keep_dir: Option<PathBuf>,
    /// Whether the masters get the jobs in turn, until the user ends the cluster.
    pub(super) waves: bool,
    /// After how much silence a node counts as dead.
    timeout: Duration,
    base: Option<u16>,
    ports: Vec<u16>,
}

impl Plan {
    /// Creates the plan of `node tool cluster`. The error names the invalid option.
    pub fn new(options: &Options) -> Result<Plan, String> {
        let mut plan = Plan {
            masters: options.masters as usize,
            workers: options.workers as usize,
            jobs: options.jobs,
            job: Duration::from_millis(options.job_ms),
            rule: options.rule,
            measures_alone: false,
            capacity: (options.jobs / 10).clamp(1, CAPACITY),
            kills: Vec::new(),
            limit: options.limit,
            keep_dir: options.keep_dir.clone(),
            waves: false,
            timeout: options.timeout.unwrap_or(SHORT_TIMEOUT),
            base: options.port,
            ports: Vec::new(),
        };
        for kill in &options.kill {
            let who = plan.all().find(|who| plan.name(*who) == kill.name).ok_or_else(|| {
                let masters = plan.masters;
                let workers = plan.masters * plan.workers;
                format!("--kill {}: there is no such node; expected m1 to m{masters} or w1 to w{workers}", kill.name)
            })?;
            if plan.kills.iter().any(|(_, other)| *other == who) {
                return Err(format!("--kill {}: named twice; expected once", kill.name));
            }
            plan.kills.push((kill.after, who));
        }
        plan.kills.order_by_key(|(after, _)| *after);
        if let Some(base) = plan.base
            && (base == 0 || usize::from(base) + plan.masters - 1 > usize::from(u16::MAX))
        {
            return Err(format!("--port {base}: expected 1 to {}", usize::from(u16::MAX) - plan.masters + 1));
        }
        Ok(plan)
    }

    /// Creates the plan of the measurement in `node demo`, which normally takes about five seconds.
    pub(super) fn of_the_tour(rule: Rule) -> Plan {
        // The threshold rule needs a long queue before anything happens.
        let (jobs, job_ms) = if rule == Rule::Slots { (24, 200) } else { (120, 100) };
        let limit = Some(Duration::from_secs(30));
        // No node dies in the tour, so a silent one is only held up by a busy machine.
        let timeout = Some(BUSY_TIMEOUT);
        let options = Options { masters: 2, workers: 3, jobs, job_ms, rule, limit, timeout, ..Options::default() };
        Plan { measures_alone: rule == Rule::Slots, ..Plan::new(&options).expect("no option is invalid") }
    }

    /// Creates the plan of `node demo --page`. The loans of each wave last about 15 s.
    pub(super) fn of_the_page(rule: Rule) -> Plan {
        let options = Options { masters: 3, workers: 3, jobs: 120, job_ms: 1000, rule, ..Options::default() };
        Plan { waves: true, ..Plan::new(&options).expect("no option is invalid") }
    }

    /// All nodes.
    pub fn all(&self) -> impl Iterator<Item = NodeIndex> + use<> {
        (0..self.masters * (1 + self.workers)).map(NodeIndex)
    }

    /// All masters.
    pub fn masters(&self) -> impl Iterator<Item = NodeIndex> + use<> {
        (0..self.masters).map(NodeIndex)
    }

    /// All workers.
    pub(super) fn workers(&self) -> impl Iterator<Item = NodeIndex> + use<> {
        (self.masters..self.masters * (1 + self.workers)).map(NodeIndex)
    }

    /// Whether the node is a master.
    pub fn is_master(&self, who: NodeIndex) -> bool {
        who.0 < self.masters
    }

    /// The master of a worker. For a master, itself.
    pub(super) fn home(&self, who: NodeIndex) -> NodeIndex {
        if self.is_master(who) { who } else { NodeIndex((who.0 - self.masters) / self.workers) }
    }

    /// The workers of a master.
    pub(super) fn workers_of(&self, master: NodeIndex) -> impl Iterator<Item = NodeIndex> + '_ {
        self.workers().filter(move |worker| self.home(*worker) == master)
    }

    /// Name of the node, such as `m1` or `w4`.
    pub fn name(&self, who: NodeIndex) -> String {
        if self.is_master(who) { format!("m{}", who.0 + 1) } else { format!("w{}", who.0 - self.masters + 1) }
    }

    /// Chooses the ports of the masters: from `--port`, or else ports that are free at this moment.
    pub fn choose_ports(&mut self) -> Result<(), String> {
        if let Some(base) = self.base {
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
            Err(format!("{needed} free ports on 127.0.0.1 are needed, but only {found} were found"))
        }
    }

    /// Whether to choose other ports if one turns out to be taken.
    pub(super) fn may_choose_again(&self) -> bool {
        self.base.is_none()
    }

    /// Address of a master.
    pub(super) fn address(&self, master: NodeIndex) -> Address {
        Address::of((Ipv4Addr::LOCALHOST, self.ports[master.0]).into())
    }

    /// Arguments for this node. Its state is stored under `dir`.
    pub fn options(&self, who: NodeIndex, dir: &Path) -> Vec<String> {
        let mut words: Vec<String> = Vec::new();
        let mut add = |all: &[&str]| words.extend(all.iter().map(|word| (*word).to_owned()));
        let name = self.name(who);
        let home = self.address(self.home(who));
        if self.is_master(who) {
            add(&["--port", &home.port.to_string(), "--output", "text"]);
            add(&MASTER);
            let lease = (self.timeout + AFTER_TIMEOUT).as_secs_f64().to_string();
            add(&["--lease", &lease, "--forget-owner", &lease]);
            // A long timeout is meant for a busy machine, on which short elections would never settle.
            if self.timeout >= BUSY_TIMEOUT {
                add(&["--election", "1"]);
            }
            if self.rule == Rule::Threshold {
                add(&["--capacity", &self.capacity.to_string(), "--hold", "0.3", "--cooldown", "1"]);
                // A master with a single worker must be able to lend it.
                add(&["--keep", if self.workers > 1 { "1" } else { "0" }]);
            }
            for other in self.masters().filter(|other| *other != who) {
                add(&["--peer", &self.address(other).to_string()]);
            }
            if (2..=5).contains(&self.masters) {
                add(&["--expect", &self.masters.to_string()]);
            }
        } else {
            add(&["worker", "--master", &home.to_string(), "--port", "0", "--slots", "1", "--grace", "1"]);
        }
        add(&["--name", &name, "--timeout", &self.timeout.as_secs_f64().to_string()]);
        add(&QUICK);
        add(&["--data-dir", &dir.join(&name).to_string_lossy()]);
        words
    }

    /// Number of jobs that the first master gets, including those that measure its time alone.
    pub(super) fn all_jobs(&self) -> u32 {
        if self.measures_alone { 2 * self.jobs } else { self.jobs }
    }

    /// Computed time that the workers of the first master would need for the jobs without help.
    pub(super) fn alone(&self) -> Duration {
        self.time_on(self.workers)
    }

    /// Computed time that one pool of all workers would need for the jobs.
    pub(super) fn ideal(&self) -> Duration {
        self.time_on(self.masters * self.workers)
    }

    fn time_on(&self, workers: usize) -> Duration {
        let rounds = (self.jobs as usize).div_ceil(workers.max(1));
        self.job.saturating_mul(u32::try_from(rounds).unwrap_or(u32::MAX))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// The defaults of the command line, with ports from 9101.
    fn options() -> Options {
        Options { masters: 2, workers: 3, jobs: 200, job_ms: 100, port: Some(9101), ..Options::default() }
    }

    /// The plan for the defaults of the command line.
    pub(crate) fn plan() -> Plan {
        let mut plan = Plan::new(&options()).unwrap();
        plan.choose_ports().unwrap();
        plan
    }

    #[test]
    fn kills_are_ordered_by_time() {
        let kill = vec!["m2@2".parse().unwrap(), "w1@500ms".parse().unwrap()];
        let limit = Some(Duration::from_secs(60));
        let plan = Plan::new(&Options { kill, limit, jobs: 60, ..options() }).unwrap();
        assert_eq!(plan.kills, [(Duration::from_millis(500), NodeIndex(2)), (Duration::from_secs(2), NodeIndex(1))]);
        assert_eq!((plan.limit, plan.capacity), (Some(Duration::from_secs(60)), 6));
    }

    #[test]
    fn nodes_have_names_and_homes() {
        let plan = plan();
        let names: Vec<String> = plan.all().map(|who| plan.name(who)).collect();
        assert_eq!(names.join(" "), "m1 m2 w1 w2 w3 w4 w5 w6");
        let homes: Vec<String> = plan.workers().map(|who| plan.name(plan.home(who))).collect();
        assert_eq!(homes.join(" "), "m1 m1 m1 m2 m2 m2");
        assert_eq!(plan.workers_of(NodeIndex(1)).map(|who| plan.name(who)).collect::<Vec<_>>(), ["w4", "w5", "w6"]);
        assert!(plan.masters().all(|who| plan.is_master(who) && plan.home(who) == who));
        assert_eq!(plan.address(NodeIndex(1)).to_string(), "127.0.0.1:9102");
    }

    #[test]
    fn the_capacity_is_small_enough_for_the_jobs_to_saturate_it() {
        for (jobs, capacity) in [(1, 1), (19, 1), (60, 6), (200, 20), (50_000, 20)] {
            assert_eq!(Plan::new(&Options { jobs, ..options() }).unwrap().capacity, capacity);
        }
    }

    #[test]
    fn computed_times_are_rounded_up_to_whole_jobs() {
        assert_eq!((plan().alone(), plan().ideal()), (Duration::from_millis(6700), Duration::from_millis(3400)));
    }

    #[test]
    fn lending_is_tuned_only_for_the_threshold_rule() {
        for rule in [Rule::Slots, Rule::Threshold] {
            let words = Plan { rule, ..plan() }.options(NodeIndex(0), Path::new("state"));
            for option in ["--capacity", "--hold", "--keep", "--cooldown"] {
                assert_eq!(words.iter().any(|word| word == option), rule == Rule::Threshold, "{option}: {words:?}");
            }
        }
    }

    #[test]
    fn a_cluster_gives_up_a_silent_node_soon_and_the_tour_never() {
        let tour = Plan { ports: plan().ports, ..Plan::of_the_tour(Rule::Threshold) };
        for (plan, timeout, lease) in [(plan(), 2, 5), (tour, 30, 33)] {
            let line = |who| plan.options(who, Path::new("state")).join(" ");
            assert!(plan.all().all(|who| line(who).contains(&format!("--timeout {timeout} "))));
            assert!(plan.masters().all(|who| line(who).contains(&format!("--lease {lease} --forget-owner {lease} "))));
            assert_eq!(line(NodeIndex(0)).contains("--election 1 "), timeout == 30);
        }
    }

    #[test]
    fn free_ports_are_different_ones() {
        let mut plan = Plan::new(&Options { masters: 9, port: None, ..options() }).unwrap();
        plan.choose_ports().unwrap();
        let ports: mutirao_sorted::SortedSet<u16> = plan.ports.iter().copied().collect();
        assert!(ports.len() == 9 && ports.iter().all(|port| PORTS.contains(port)), "{ports:?}");
    }
}
