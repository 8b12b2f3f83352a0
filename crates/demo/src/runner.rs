//! Runs a local cluster: starts the nodes, submits jobs, kills nodes as planned, collects the logs, and shuts
//! everything down.
//!
//! ```text
//!   start ── masters connected, workers registered ──> submit jobs ── all jobs ended, workers back ──> summary, end
//!      └ fails after 60 s                                └ also ends on --for, Ctrl-C, or death of the first master
//! ```
//!
//! The benchmark in `mutirao demo` submits the jobs twice. The first round is `LOCAL`, and measures the baseline time
//! without borrowing.

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crossbeam_channel::{Receiver, Sender, select, unbounded};
use mutirao_cli_support::{CliResult, CommandError, exit};
use mutirao_wire::WorkerState;
use mutirao_wire::log_text::without_counts;
use tempfile::TempDir;

use crate::child::{NodeProcess, describe_exit};
use crate::jobs::{self, DemoJobTotals};
use crate::merge::{NodeLogLine, ReorderBuffer, WINDOW_MS};
use crate::phases::{DemoPhase, PhaseTracker};
use crate::plan::{ClusterPlan, DemoLendingRule, NodeIndex};
use crate::polling::{self, MasterCounts, MasterState};

/// How long to wait for all masters to see each other and for all workers to register with their own master.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// How long nodes get to shut down gracefully.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// If the first master dies, the cluster continues for this long to show the reaction of the other nodes.
const FAILOVER_DISPLAY_TIME: Duration = Duration::from_secs(10);

/// Once everything else is done, how long to wait for orphaned workers to find a new master and for the last log lines
/// to arrive.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(5);

/// The minimum interval between printing job counts while the worker counts are unchanged.
const COUNTS_INTERVAL: Duration = Duration::from_secs(1);

/// How long the cluster stays quiet before the next wave of jobs.
const WAVE_DELAY: Duration = Duration::from_secs(7);

/// How often the main loop wakes up when no event arrives.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How many times to try starting the cluster if a chosen port is taken.
const MAX_START_ATTEMPTS: u32 = 5;

/// An event sent to the main loop by a background thread.
pub(super) enum RunnerEvent {
    /// A log line of a node.
    Log { node: NodeIndex, line: String },
    /// A node has exited. All its log lines have already been sent.
    Exited { node: NodeIndex },
    /// State of a master; `None` if it does not answer.
    MasterState { node: NodeIndex, state: Option<MasterState> },
    /// Number of accepted jobs, or why the jobs could not be submitted.
    Submitted(Result<u32, String>),
}

/// An event for a presenter to display.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum OutputItem {
    /// The nodes are being started, with their state in `dir`.
    Starting { dir: PathBuf },
    /// All masters see each other, and all workers have registered with their own master.
    Ready,
    /// The first master is about to get jobs that only its own workers may run.
    SubmittingLocal,
    /// The first master is about to get the jobs.
    Submitting,
    /// A log line of a node, with ids replaced by names.
    Log { node: NodeIndex, level: String, text: String },
    /// Current counts of a master.
    Counts { node: NodeIndex, counts: MasterCounts },
    /// The first master's response to `LOANS`, emitted when its number of borrowed workers changes.
    Borrows(String),
    /// The first log line that shows a loan phase, and the node that logged it.
    Phase { phase: DemoPhase, node: NodeIndex, text: String },
    /// A message that describes an action taken on the cluster, or a problem.
    Message(String),
    /// The run has finished, with this summary.
    Finished(Box<RunSummary>),
}

/// Result of a run.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct RunSummary {
    pub(super) succeeded: bool,
    /// Number of accepted jobs.
    pub(super) accepted: u32,
    /// Results of the jobs; `None` if their master does not answer.
    pub(super) totals: Option<DemoJobTotals>,
    /// The number of successful jobs that ran on borrowed workers.
    pub(super) on_borrowed: u64,
    /// Time from submitting the jobs until all had ended, or until the end of the run.
    pub(super) elapsed: Duration,
    /// The measured time for the same jobs without borrowing.
    pub(super) baseline: Option<Duration>,
    /// Time from submitting the jobs to the first sign of each phase.
    pub(super) phases: Vec<(DemoPhase, Duration)>,
    /// Time from saturation to the first job that a worker of another master finished.
    pub(super) first_help_delay: Option<Duration>,
    /// Running workers that are not at their own master.
    pub(super) away: Vec<String>,
    pub(super) running_nodes: usize,
    /// A description of each problem that occurred.
    pub(super) problems: Vec<String>,
}

/// Prints what happens in a cluster.
pub(super) trait Presenter {
    /// Prints an item. `at` is the time since the cluster started. Returning an error stops the cluster.
    fn show(&mut self, plan: &ClusterPlan, at: Duration, item: &OutputItem) -> io::Result<()>;
}

/// Why a cluster could not run.
enum ClusterError {
    PortTaken(String),
    /// Any other failure, with its message.
    Failed(String),
}

/// Runs a cluster to completion, or until `signals` receives a message. Returns exit code 0 if everything succeeded.
pub(super) fn run(mut plan: ClusterPlan, presenter: &mut dyn Presenter, signals: &Receiver<()>) -> CliResult {
    // Require an empty directory, or the stored jobs of an earlier run would be mixed with the new ones.
    let is_used = |dir: &&Path| fs::read_dir(dir).is_ok_and(|mut all| all.next().is_some());
    if let Some(dir) = plan.keep_dir.as_deref().filter(is_used).map(Path::display) {
        return Err(CommandError::usage(format!("{dir}: the directory is not empty; expected a new or empty one")));
    }
    for tries in 1.. {
        let outcome = plan.choose_ports().map_err(|error| ClusterError::Failed(error.to_string())).and_then(|()| {
            // Workers and jobs would otherwise go to whoever has the port, until the master has failed to take it.
            if let Some((master, port)) = plan.taken_port() {
                let name = plan.name(master);
                return Err(ClusterError::PortTaken(format!("{name}: port {port} is in use; choose another --port")));
            }
            let dir = ClusterDir::new(plan.keep_dir.as_deref()).map_err(ClusterError::Failed)?;
            ClusterRunner::new(&plan, dir.path.clone(), &mut *presenter).run(signals)
        });
        return match outcome {
            Ok(true) => Ok(exit::OK),
            Ok(false) => Ok(exit::FAILURE),
            Err(ClusterError::PortTaken(_)) if plan.can_retry_ports() && tries < MAX_START_ATTEMPTS => continue,
            Err(ClusterError::PortTaken(message)) => Err(CommandError::new(exit::PORT_TAKEN, message)),
            Err(ClusterError::Failed(message)) => Err(message.into()),
        };
    }
    Ok(exit::FAILURE)
}

/// Directory for the state and the logs. A temporary one is deleted on drop.
pub(super) struct ClusterDir {
    pub(super) path: PathBuf,
    _temporary: Option<TempDir>,
}

impl ClusterDir {
    /// Creates the directory `keep`, or else a temporary one. The error is a message for the user.
    pub(super) fn new(keep: Option<&Path>) -> Result<ClusterDir, String> {
        if let Some(path) = keep {
            let created = fs::create_dir_all(path).and_then(|()| path.canonicalize());
            let path = created.map_err(|error| format!("{}: {error}", path.display()))?;
            return Ok(ClusterDir { path, _temporary: None });
        }
        let mut builder = tempfile::Builder::new();
        #[cfg(unix)]
        builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
        let dir = builder.prefix("mutirao-cluster-").tempdir().map_err(|error| error.to_string())?;
        let path = dir.path().canonicalize().map_err(|error| format!("{}: {error}", dir.path().display()))?;
        Ok(ClusterDir { path, _temporary: Some(dir) })
    }
}

/// Milliseconds since 1970, like the timestamps in the logs.
fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

struct ClusterRunner<'a> {
    plan: &'a ClusterPlan,
    dir: PathBuf,
    presenter: &'a mut dyn Presenter,
    sender: Sender<RunnerEvent>,
    events: Receiver<RunnerEvent>,
    children: BTreeMap<NodeIndex, NodeProcess>,
    states: BTreeMap<NodeIndex, MasterState>,
    /// The last counts printed for each master, and when they were printed.
    printed_counts: BTreeMap<NodeIndex, (MasterCounts, Instant)>,
    /// Names of the nodes by id.
    names: BTreeMap<String, String>,
    phase_tracker: PhaseTracker,
    merge: ReorderBuffer<OutputItem>,
    /// Timestamp of the last log line of each node, for lines without one.
    last_timestamps: BTreeMap<NodeIndex, u64>,
    started_ms: u64,
    /// When the last round of jobs was submitted, as monotonic time and as milliseconds since 1970.
    submitted: Option<(Instant, u64)>,
    /// How many jobs have ended according to the log of the first master, and the timestamp of the last one.
    logged_ends: (u32, u64),
    /// The measured time of the baseline round, which runs without borrowing.
    baseline: Option<Duration>,
    /// The master that got the last wave, and when the cluster was last busy.
    wave: (NodeIndex, Instant),
    kills: VecDeque<(Duration, NodeIndex)>,
    accepted: Option<u32>,
    /// When the last job finished.
    all_ended: Option<Instant>,
    /// When the run's work was complete. The runner may then still wait for workers whose master died to find a new
    /// one.
    settled: Option<Instant>,
    /// When the first master, which holds the jobs, died.
    first_master_died: Option<Instant>,
    problems: Vec<String>,
    /// Whether standard output is closed.
    closed: bool,
}

impl<'a> ClusterRunner<'a> {
    fn new(plan: &'a ClusterPlan, dir: PathBuf, presenter: &'a mut dyn Presenter) -> ClusterRunner<'a> {
        let (sender, events) = unbounded();
        ClusterRunner {
            plan,
            dir,
            presenter,
            sender,
            events,
            children: BTreeMap::new(),
            states: BTreeMap::new(),
            printed_counts: BTreeMap::new(),
            names: BTreeMap::new(),
            phase_tracker: PhaseTracker::new(plan.rule),
            merge: ReorderBuffer::default(),
            last_timestamps: BTreeMap::new(),
            started_ms: now_ms(),
            submitted: None,
            logged_ends: (0, 0),
            baseline: None,
            wave: (NodeIndex(0), Instant::now()),
            kills: plan.kills.iter().copied().collect(),
            accepted: None,
            all_ended: None,
            settled: None,
            first_master_died: None,
            problems: Vec::new(),
            closed: false,
        }
    }

    /// Runs the cluster to completion. Returns whether everything succeeded.
    fn run(mut self, signals: &Receiver<()>) -> Result<bool, ClusterError> {
        self.push(OutputItem::Starting { dir: self.dir.clone() });
        for node in self.plan.nodes() {
            self.start(node)?;
        }
        let started = Instant::now();
        while !self.is_finished() {
            let event = select! {
                recv(self.events) -> event => event.ok(),
                recv(signals) -> _ => {
                    self.announce("interrupted");
                    if !self.plan.waves {
                        self.problems.push("interrupted before all jobs had finished".to_owned());
                    }
                    break;
                }
                default(POLL_INTERVAL) => None,
            };
            // Process all pending messages at once, so that the output is up to date.
            for event in event.into_iter().chain(self.events.clone().try_iter()) {
                self.handle(event)?;
            }
            if self.submitted.is_none() {
                let missing = self.not_ready();
                if missing.is_empty() {
                    self.push(OutputItem::Ready);
                    self.plan.masters().for_each(|master| self.print_counts(master));
                    self.submit_round()?;
                } else if started.elapsed() >= READY_TIMEOUT {
                    self.flush(true);
                    let missing = missing.join(", ");
                    return Err(ClusterError::Failed(format!(
                        "the cluster was not ready within {} s: {missing}",
                        READY_TIMEOUT.as_secs()
                    )));
                }
            }
            self.next_round()?;
            self.next_wave()?;
            self.kill_due_nodes();
            self.check_workers_home();
            self.flush(false);
        }
        let summary = self.summarise();
        self.handle_remaining()?;
        self.flush(true);
        self.shut_down(signals);
        let succeeded = if self.plan.waves { self.problems.is_empty() } else { summary.succeeded };
        self.push(OutputItem::Finished(Box::new(summary)));
        self.flush(true);
        Ok(succeeded)
    }

    fn start(&mut self, node: NodeIndex) -> Result<(), ClusterError> {
        let name = self.plan.name(node);
        let options = self.plan.options(node, &self.dir);
        let log = self.dir.join(format!("{name}.log"));
        let failed = |error: io::Error| ClusterError::Failed(format!("cannot start {name}: {error}"));
        let child = NodeProcess::start(node, &options, &log, self.sender.clone()).map_err(failed)?;
        self.children.insert(node, child);
        if self.plan.is_master(node) {
            polling::watch(node, self.plan.address(node), self.sender.clone()).map_err(failed)?;
        }
        Ok(())
    }

    fn handle(&mut self, event: RunnerEvent) -> Result<(), ClusterError> {
        match event {
            RunnerEvent::Log { node, line } => self.handle_log_line(node, &line),
            RunnerEvent::Exited { node } => return self.handle_exit(node),
            RunnerEvent::MasterState { node, state: Some(state) } => self.update_state(node, state),
            RunnerEvent::MasterState { node, state: None } => drop(self.states.remove(&node)),
            RunnerEvent::Submitted(Ok(accepted)) => self.accepted = Some(self.accepted.unwrap_or(0) + accepted),
            RunnerEvent::Submitted(Err(why)) => {
                self.accepted = Some(0);
                let message = format!("cannot submit the jobs: {why}");
                self.announce(&message);
                self.problems.push(message);
            }
        }
        Ok(())
    }

    fn handle_log_line(&mut self, node: NodeIndex, line: &str) {
        let NodeLogLine { at, level, text } = NodeLogLine::parse(line);
        // Debug logging is only enabled for the per-job messages, so skip all other debug lines.
        if level == "DEBUG" && !text.starts_with("JOB_ENDED") && !text.starts_with("attempt ") {
            return;
        }
        if let Some(child) = self.children.get_mut(&node) {
            child.record_line(line);
        }
        let at = at.or_else(|| self.last_timestamps.get(&node).copied()).unwrap_or_else(now_ms);
        self.last_timestamps.insert(node, at);
        if node == NodeIndex(0) && text.starts_with("JOB_ENDED") {
            self.logged_ends = (self.logged_ends.0.saturating_add(1), at);
        }
        let phase = if self.plan.is_master(node) { self.phase_tracker.on_log_line(node, &text, at) } else { None };
        // Strip the trailing worker counts from the log line, because more recent counts are printed separately.
        let text = without_counts(&text).to_owned();
        if let Some(phase) = phase {
            self.merge.push(at, node.0, OutputItem::Phase { phase, node, text: text.clone() });
        }
        self.merge.push(at, node.0, OutputItem::Log { node, level, text });
    }

    /// Handles a node's exit, whether expected or not.
    fn handle_exit(&mut self, node: NodeIndex) -> Result<(), ClusterError> {
        let Some(child) = self.children.remove(&node) else { return Ok(()) };
        self.states.remove(&node);
        self.phase_tracker.on_node_exit(node);
        let name = self.plan.name(node);
        let is_expected = child.is_stopping;
        let (status, last) = child.reap();
        if node == NodeIndex(0) {
            self.first_master_died = Some(Instant::now());
        }
        if is_expected {
            return Ok(());
        }
        if self.submitted.is_none() && status.and_then(|status| status.code()) == Some(i32::from(exit::PORT_TAKEN)) {
            return Err(ClusterError::PortTaken(format!(
                "{name}: {}",
                last.last().map_or("port taken", String::as_str)
            )));
        }
        let message = format!("{name} ended unexpectedly: {}", describe_exit(status));
        let mut text = format!("{message}; the end of its log:");
        for line in last.iter() {
            text += &format!("\n      {line}");
        }
        self.announce(&text);
        self.problems.push(message);
        Ok(())
    }

    fn update_state(&mut self, node: NodeIndex, state: MasterState) {
        if !self.children.contains_key(&node) {
            return;
        }
        self.names.entry(state.id.to_string()).or_insert_with(|| self.plan.name(node));
        for worker in &state.workers {
            if !self.names.contains_key(worker.worker.as_str())
                && let Some(known) = self.plan.workers().find(|known| self.plan.name(*known) == worker.name)
            {
                self.names.insert(worker.worker.to_string(), worker.name.clone());
                self.phase_tracker.set_home(worker.worker.as_str(), self.plan.home(known));
            }
        }
        let counts = state.counts;
        let moved =
            self.printed_counts.get(&node).is_none_or(|(before, _)| before.worker_counts() != counts.worker_counts());
        if node == NodeIndex(0) && moved && counts.borrowed > 0 {
            self.push(OutputItem::Borrows(state.loans.clone()));
        }
        self.states.insert(node, state);
        let waited = self.printed_counts.get(&node).is_some_and(|(_, when)| when.elapsed() >= COUNTS_INTERVAL);
        if self.submitted.is_some() && (moved || waited) {
            self.print_counts(node);
        }
        let jobs = self.plan.total_jobs();
        let have_ended = self.accepted == Some(jobs) && counts.done + counts.failed >= jobs.into();
        if node == NodeIndex(0) && self.all_ended.is_none() && have_ended {
            self.all_ended = Some(Instant::now());
            self.plan.masters().for_each(|master| self.print_counts(master));
        }
    }

    /// Prints the counts of a master if they have changed.
    fn print_counts(&mut self, node: NodeIndex) {
        let Some(counts) = self.states.get(&node).map(|state| state.counts) else { return };
        if self.printed_counts.get(&node).is_none_or(|(before, _)| *before != counts) {
            self.printed_counts.insert(node, (counts, Instant::now()));
            self.push(OutputItem::Counts { node, counts });
        }
    }

    /// Replaces node ids in `text` with node names.
    fn replace_ids(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for (id, name) in &self.names {
            if text.contains(id.as_str()) {
                text = text.replace(id.as_str(), name);
            }
            let short = format!("({})", id.get(..8).unwrap_or(id));
            if text.contains(&short) {
                text = text.replace(&short, &format!("({name})"));
            }
        }
        text
    }

    /// Describes each master that does not see all others yet, and each worker that is not at its own master. Empty
    /// when the cluster is ready.
    fn not_ready(&self) -> Vec<String> {
        let count = self.plan.masters().count();
        let master_problem = |master: NodeIndex| {
            let name = self.plan.name(master);
            let Some(MasterState { members, alive, .. }) = self.states.get(&master) else {
                return Some(format!("{name} does not answer"));
            };
            let others = count - 1;
            (*members != count || *alive < others).then(|| {
                format!("{name} sees {alive} of {others} other masters, and its group has {members} of {count} members")
            })
        };
        let away = self.plan.workers().filter(|worker| !self.is_home(*worker));
        let away = away.map(|worker| format!("{} has not registered", self.plan.name(worker)));
        self.plan.masters().filter_map(master_problem).chain(away).collect()
    }

    /// Whether a worker is registered with its own master only. If that master is dead, any other one counts.
    fn is_home(&self, worker: NodeIndex) -> bool {
        let name = self.plan.name(worker);
        let home = self.plan.home(worker);
        let is_alive = self.children.contains_key(&home);
        let mut registrations = 0;
        let mut is_correct = true;
        for (master, state) in &self.states {
            for present in state.workers.iter().filter(|present| present.name == name) {
                registrations += 1;
                let is_own = present.owner.is_none();
                is_correct &= present.status != WorkerState::Away && (!is_alive || (*master == home && is_own));
            }
        }
        registrations == 1 && is_correct
    }

    /// Running workers that are not at their own master: first those whose master is running, then those whose master
    /// is dead.
    fn away_workers(&self) -> (Vec<String>, Vec<String>) {
        let is_alive = |worker: &NodeIndex| self.children.contains_key(worker);
        let away = self.plan.workers().filter(is_alive).filter(|worker| !self.is_home(*worker));
        let (own, orphans): (Vec<NodeIndex>, Vec<NodeIndex>) =
            away.partition(|worker| is_alive(&self.plan.home(*worker)));
        let names = |workers: Vec<NodeIndex>| workers.into_iter().map(|worker| self.plan.name(worker)).collect();
        (names(own), names(orphans))
    }

    /// Whether a master still has a lent worker.
    fn is_lending(&self) -> bool {
        self.states.values().any(|state| state.counts.lent > 0)
    }

    /// Whether the baseline round, which runs without borrowing, is still in progress.
    fn is_baseline_round(&self) -> bool {
        self.plan.measures_baseline && self.baseline.is_none()
    }

    fn submit_round(&mut self) -> Result<(), ClusterError> {
        self.push(if self.is_baseline_round() { OutputItem::SubmittingLocal } else { OutputItem::Submitting });
        self.submitted = Some((Instant::now(), now_ms()));
        self.submit_to(NodeIndex(0))
    }

    /// Submits the jobs again once the baseline round has finished.
    fn next_round(&mut self) -> Result<(), ClusterError> {
        if !self.is_baseline_round() {
            return Ok(());
        }
        let Some(alone) = self.logged_time(self.plan.jobs) else { return Ok(()) };
        self.baseline = Some(alone);
        self.submit_round()
    }

    /// The duration of the last round according to the log, which is more precise than polling. Returns `None` until
    /// the log shows `jobs` finished jobs.
    fn logged_time(&self, jobs: u32) -> Option<Duration> {
        let (_, submitted_ms) = self.submitted?;
        let (ended, last_at) = self.logged_ends;
        (ended >= jobs).then(|| Duration::from_millis(last_at.saturating_sub(submitted_ms)))
    }

    /// Submits the jobs to the next master that answers, once the cluster has been quiet for a while.
    fn next_wave(&mut self) -> Result<(), ClusterError> {
        if !self.plan.waves || self.submitted.is_none() {
            return Ok(());
        }
        if self.is_lending() || self.states.values().any(|state| state.counts.pending > self.plan.capacity.into()) {
            self.wave.1 = Instant::now();
        }
        let next = self.states.keys().copied().min_by_key(|master| *master <= self.wave.0);
        next.filter(|_| self.wave.1.elapsed() >= WAVE_DELAY).map_or(Ok(()), |master| self.submit_to(master))
    }

    fn submit_to(&mut self, master: NodeIndex) -> Result<(), ClusterError> {
        let address = self.plan.address(master);
        let sender = self.sender.clone();
        let ClusterPlan { jobs, job_duration, waves, .. } = *self.plan;
        if waves {
            self.wave = (master, Instant::now());
            self.announce(&format!("{} gets {jobs} jobs", self.plan.name(master)));
        }
        let local = self.is_baseline_round();
        // Ignore a send error, because the main loop may already have ended.
        let submit =
            move || drop(sender.send(RunnerEvent::Submitted(jobs::submit_all(&address, jobs, job_duration, local))));
        let thread = thread::Builder::new().name("submit".to_owned()).spawn(submit);
        thread.map(drop).map_err(|error| ClusterError::Failed(format!("cannot start a thread for the jobs: {error}")))
    }

    fn kill_due_nodes(&mut self) {
        let Some((submitted, _)) = self.submitted else { return };
        while let Some((after, node)) = self.kills.front().copied().filter(|(after, _)| submitted.elapsed() >= *after) {
            self.kills.pop_front();
            let name = self.plan.name(node);
            let Some(child) = self.children.get_mut(&node) else { continue };
            child.kill();
            let message = match (self.plan.is_master(node), node == NodeIndex(0)) {
                (true, true) => "its jobs stay on its disk; its workers will find another master",
                (true, false) if self.plan.rule == DemoLendingRule::Slots => {
                    "jobs on its slots will be queued again; its workers will find another master"
                }
                (true, false) => "its lent workers stay until their lease ends; the others will find another master",
                (false, _) => "the interrupted job will be queued again",
            };
            self.announce(&format!(
                "killing {name}, {} after the jobs were submitted: {message}",
                super::format_seconds(after)
            ));
        }
    }

    fn check_workers_home(&mut self) {
        if self.submitted.is_none() || self.phase_tracker.seen_at(DemoPhase::Redirected).is_none() {
            return;
        }
        let (own, orphans) = self.away_workers();
        // Check `is_lending` too, because a worker that is moving between masters is not registered with either.
        if !own.is_empty() || !orphans.is_empty() || self.is_lending() {
            return self.phase_tracker.on_worker_away();
        }
        if let Some(phase) = self.phase_tracker.on_all_home(now_ms()) {
            let running_workers = self.plan.workers().filter(|worker| self.children.contains_key(worker)).count();
            let text = format!("all {running_workers} workers are with their own masters");
            let node = self.states.keys().next().copied().unwrap_or(NodeIndex(0));
            self.push(OutputItem::Phase { phase, node, text });
        }
    }

    fn is_finished(&mut self) -> bool {
        let Some((submitted, _)) = self.submitted else { return self.closed || !self.problems.is_empty() };
        if self.plan.waves {
            return self.closed || self.children.is_empty();
        }
        let (own, orphans) = self.away_workers();
        let done = self.all_ended.is_some() && own.is_empty() && !self.is_lending();
        self.settled = if done { self.settled.or_else(|| Some(Instant::now())) } else { None };
        // Also wait for the log to show the end of the loan, because log lines can lag behind the polled state.
        let is_loan_finished = !self.phase_tracker.is_loan_in_progress();
        let all = self
            .settled
            .is_some_and(|since| (orphans.is_empty() && is_loan_finished) || since.elapsed() >= ORPHAN_TIMEOUT);
        let limit = self.plan.limit.is_some_and(|limit| submitted.elapsed() >= limit);
        let first_master_died = self.first_master_died.is_some_and(|since| since.elapsed() >= FAILOVER_DISPLAY_TIME);
        let refused = self.accepted == Some(0);
        if all {
            self.report_skipped_kills();
        }
        all || limit || first_master_died || refused || self.closed || self.children.is_empty()
    }

    /// Reports the scheduled kills that were skipped because the run finished first.
    fn report_skipped_kills(&mut self) {
        for (after, node) in std::mem::take(&mut self.kills) {
            let name = self.plan.name(node);
            let after = super::format_seconds(after);
            self.announce(&format!(
                "not killing {name}: everything was done within {after} after the jobs were submitted"
            ));
        }
    }

    fn summarise(&mut self) -> RunSummary {
        let accepted = self.accepted.unwrap_or_default();
        let has_jobs = self.children.contains_key(&NodeIndex(0)) && self.submitted.is_some() && !self.plan.waves;
        let master = has_jobs.then(|| self.plan.address(NodeIndex(0)));
        let totals = master.and_then(|master| jobs::settled_totals(&master, self.all_ended.is_some()).ok());
        let (submitted, submitted_ms) = self.submitted.unwrap_or_else(|| (Instant::now(), now_ms()));
        let on_borrowed = totals.iter().flat_map(|totals| &totals.by_worker);
        let on_borrowed = on_borrowed
            .filter(|(worker, _)| self.phase_tracker.is_borrowed(worker, NodeIndex(0)))
            .map(|(_, count)| count);
        let on_borrowed = on_borrowed.sum();
        let after = |at: u64| Duration::from_millis(at.saturating_sub(submitted_ms));
        let phases = DemoPhase::for_rule(self.plan.rule)
            .iter()
            .filter_map(|phase| Some((*phase, after(self.phase_tracker.seen_at(*phase)?))));
        let phases = phases.collect();
        let (away, orphans) = self.away_workers();
        if !orphans.is_empty() {
            self.problems.push(format!("{} lost their master and have not found another one", orphans.join(", ")));
        }
        let jobs = self.plan.total_jobs();
        let polled =
            self.all_ended.map_or_else(|| submitted.elapsed(), |ended| ended.saturating_duration_since(submitted));
        let all_ok = totals.as_ref().is_some_and(|totals| totals.ok == u64::from(jobs) && totals.unfinished == 0);
        if self.children.is_empty() {
            self.problems.push("no node is running any more".to_owned());
        }
        RunSummary {
            succeeded: all_ok && away.is_empty() && self.problems.is_empty() && accepted == jobs,
            accepted,
            totals,
            on_borrowed,
            elapsed: self.logged_time(jobs).unwrap_or(polled),
            baseline: self.baseline,
            phases,
            first_help_delay: self
                .phase_tracker
                .between(DemoPhase::Saturated, DemoPhase::Working)
                .map(Duration::from_millis),
            away,
            running_nodes: self.children.len(),
            problems: self.problems.clone(),
        }
    }

    /// Processes log lines that are still on their way.
    fn handle_remaining(&mut self) -> Result<(), ClusterError> {
        let until = Instant::now() + Duration::from_millis(WINDOW_MS);
        while let Ok(event) = self.events.recv_deadline(until) {
            self.handle(event)?;
        }
        Ok(())
    }

    /// Asks every node to stop, and kills those that do not exit in time.
    fn shut_down(&mut self, signals: &Receiver<()>) {
        self.children.values_mut().for_each(NodeProcess::stop);
        let until = Instant::now() + STOP_TIMEOUT;
        while !self.children.is_empty() {
            let left = until.saturating_duration_since(Instant::now());
            select! {
                recv(self.events) -> event => {
                    if let Ok(RunnerEvent::Exited { node }) = event {
                        self.children.remove(&node);
                    }
                }
                recv(signals) -> _ => break,
                default(left) => break,
            }
        }
        // Dropping the remaining nodes kills them.
        self.children.clear();
    }

    fn announce(&mut self, text: &str) {
        self.push(OutputItem::Message(text.to_owned()));
    }

    fn push(&mut self, item: OutputItem) {
        self.merge.push(now_ms(), usize::MAX, item);
    }

    /// Prints the items whose delay has elapsed, or every item if `all` is set.
    fn flush(&mut self, all: bool) {
        let now = now_ms();
        while let Some((at, mut item)) = if all { self.merge.pop_any() } else { self.merge.pop_due(now) } {
            let at = Duration::from_millis(at.saturating_sub(self.started_ms));
            if let OutputItem::Log { text, .. } | OutputItem::Phase { text, .. } | OutputItem::Message(text) = &mut item
            {
                *text = self.replace_ids(text);
            }
            if !self.closed && self.presenter.show(self.plan, at, &item).is_err() {
                self.closed = true;
            }
        }
    }
}
