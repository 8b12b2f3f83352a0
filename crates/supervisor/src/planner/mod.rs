//! Decides when the supervisor starts, restarts and stops its processes. It uses no clock, file or process itself.
//!
//! The driver executes [`SupervisorPlanner::next_action`] until it returns `None`, reporting each action's result
//! before asking for the next. It then sleeps until [`SupervisorPlanner::deadline`] or a signal.
//!
//! A node's *revision* is a hash of the configuration that it should run with. The planner works in rounds. Each round
//! starts with [`SupervisorAction::Poll`], and only reads the lab's files if something may have changed. After an
//! error, no more nodes are started until the next round.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::Duration;
use std::{io, mem};

use mutirao_lab::home::POLL_INTERVAL;
use mutirao_lab::roster::MemberRole;
use mutirao_lab::watch::IDLE_POLL_INTERVAL;
use mutirao_wire::time::{Backoff, Time};

use crate::log_file::ErrorFilter;
use crate::readiness::startup_poll_interval;

/// The minimum time between two starts of a node whose configuration has not changed.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));

/// A node's restart backoff is reset once it has run for this long.
const STABLE_AFTER: Duration = Duration::from_secs(20);

/// The master stops last, so that it receives the final results.
pub(crate) const STOP_ORDER: [ManagedProcess; 3] =
    [ManagedProcess::Standby, ManagedProcess::Worker, ManagedProcess::Master];

/// A process that the supervisor starts. The master and the worker are the *nodes*.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ManagedProcess {
    Master,
    Worker,
    /// A small process that restarts a crashed supervisor on a Slurm login node. See [`crate::slurm::standby`].
    Standby,
}

impl ManagedProcess {
    /// The name of the process's lock, which is also the stem of its other files.
    pub(crate) fn name(self) -> &'static str {
        match self {
            ManagedProcess::Master => "master",
            ManagedProcess::Worker => "worker",
            ManagedProcess::Standby => "standby",
        }
    }

    /// The name of the file whose removal tells the process to stop.
    pub(crate) fn wanted_file(self) -> String {
        format!("{}.wanted", self.name())
    }

    pub(crate) fn from_role(node: MemberRole) -> ManagedProcess {
        if node == MemberRole::Master { ManagedProcess::Master } else { ManagedProcess::Worker }
    }
}

/// An error from executing an action. The planner retries in a later round.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ActionError {
    /// A node could not be spawned. This counts as a start for the backoff.
    #[error("cannot start {program}: {source}")]
    Spawn { program: String, source: io::Error },
    /// A file in the lab directory could not be read or written.
    #[error("{0}")]
    Files(Box<dyn std::error::Error>),
}

impl From<Box<dyn std::error::Error>> for ActionError {
    fn from(error: Box<dyn std::error::Error>) -> ActionError {
        ActionError::Files(error)
    }
}

/// The state of one node, as read from its files and locks.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeStatus {
    /// Whether the machine is configured to run the node.
    pub(crate) is_wanted: bool,
    /// Whether a process holds the node's lock. A previous supervisor may have started that process.
    pub(crate) is_running: bool,
    /// The [revision](crate::machine::MachineConfig::revision) that the node should have.
    pub(crate) revision: String,
}

/// The state of a machine that is up.
#[derive(Clone, Debug, Default)]
pub(crate) struct MachineStatus {
    pub(crate) master: NodeStatus,
    pub(crate) worker: NodeStatus,
    /// Whether the master is running and has reported that it is ready with its current configuration.
    pub(crate) is_master_ready: bool,
    /// Whether the worker has reached the end of its [lifetime](crate::lifetime).
    pub(crate) has_worker_ended: bool,
    pub(crate) is_standby_wanted: bool,
    pub(crate) is_standby_running: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum StopReason {
    /// Ctrl-C or SIGTERM was received. `is_down` is true if the machine is also marked as down.
    Signal { is_down: bool },
    /// The machine is marked as down.
    Down,
    /// The only node of the machine has reached the end of its lifetime.
    WorkerEnded,
}

#[derive(Debug)]
pub(crate) enum SupervisorInput {
    /// A child has exited. `failure` describes its status, unless it succeeded.
    Exited {
        process: ManagedProcess,
        failure: Option<String>,
    },
    /// The result of a poll: whether the files may have changed since the last observation.
    Polled {
        has_changed: bool,
    },
    Observed(MachineStatus),
    /// The child process requested by [`SupervisorAction::StartNode`] or [`SupervisorAction::StartStandby`] was
    /// spawned.
    Started(ManagedProcess),
    /// The last action failed.
    Failed(ActionError),
    Stop(StopReason),
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum SupervisorAction {
    /// Poll children and files. Report [`SupervisorInput::Exited`] for each child that has exited, then
    /// [`SupervisorInput::Polled`].
    Poll,
    /// Read the machine's status, and report [`SupervisorInput::Observed`] or [`SupervisorInput::Stop`].
    Observe,
    /// Write the revision to `NODE.wanted`, which a running node watches.
    SetRevision {
        node: MemberRole,
        revision: String,
    },
    /// Remove `NAME.wanted`, which tells the process to stop. Do not wait for it.
    RequestStop(ManagedProcess),
    StartNode {
        node: MemberRole,
        revision: String,
    },
    StartStandby,
    /// Log the exit, and write `NODE.failed`.
    RecordFailure {
        node: MemberRole,
        revision: String,
        status: String,
    },
    /// Record which host uses the lab directory, if several hosts share the home directory.
    RecordHost,
    RotateLog,
    Log(String),
    /// Tell the worker not to wait for its jobs when it stops.
    SkipDrain,
    /// Cancel all Slurm allocations, and stop the Slurm agent from requesting more.
    ReleaseAllocations,
    /// Tell the process to stop, and wait for it to exit.
    Stop(ManagedProcess),
    /// Exit the supervisor. No action follows.
    Exit,
}

/// The planner's state for one node.
#[derive(Default)]
struct NodeTracker {
    /// Whether the node runs as a child of this supervisor. False for a node started by a previous one.
    has_child: bool,
    /// The revision and time of the last start by this supervisor.
    last_start: Option<(String, Time)>,
    /// How many times in a row the node has exited within [`STABLE_AFTER`].
    early_exits: u32,
    /// The exit status of a failure that has not been recorded yet.
    failure: Option<String>,
}

impl NodeTracker {
    /// Whether the node need not be checked until the lab's files change. True if it runs as this supervisor's child,
    /// whose exit is reported anyway, or if this supervisor has never started it.
    fn is_settled(&self) -> bool {
        self.has_child || self.last_start.is_none()
    }

    fn since_start(&self, now: Time) -> Duration {
        self.last_start.as_ref().map_or(Duration::MAX, |(_, time)| now.since(*time))
    }

    fn may_start(&self, revision: &str, now: Time) -> bool {
        let is_retry = self.last_start.as_ref().is_some_and(|(last, _)| last == revision);
        !self.has_child && (!is_retry || self.since_start(now) >= RESTART_BACKOFF.delay(self.early_exits))
    }
}

#[derive(Default)]
pub(crate) struct SupervisorPlanner {
    is_in_foreground: bool,
    master: NodeTracker,
    worker: NodeTracker,
    has_standby_child: bool,
    /// The remaining actions of this round.
    actions: VecDeque<SupervisorAction>,
    /// The node and revision being started, until the driver reports the result.
    starting: Option<(MemberRole, String)>,
    /// How long to sleep after the current round of polling and actions. `None` between rounds.
    delay: Option<Duration>,
    next_round: Time,
    errors: ErrorFilter,
    is_stopping: bool,
}

impl SupervisorPlanner {
    /// Creates a planner whose first round is due immediately.
    pub(crate) fn new(is_in_foreground: bool) -> SupervisorPlanner {
        SupervisorPlanner { is_in_foreground, ..SupervisorPlanner::default() }
    }

    /// When the next round is due. It is valid once [`SupervisorPlanner::next_action`] has returned `None`.
    pub(crate) fn deadline(&self) -> Time {
        if self.is_stopping { Time::FAR } else { self.next_round }
    }

    pub(crate) fn handle(&mut self, input: SupervisorInput, now: Time) {
        match input {
            SupervisorInput::Failed(error) => self.fail(&error, now),
            _ if self.is_stopping => {}
            SupervisorInput::Exited { process: ManagedProcess::Master, failure } => {
                self.on_exit(MemberRole::Master, failure, now)
            }
            SupervisorInput::Exited { process: ManagedProcess::Worker, failure } => {
                self.on_exit(MemberRole::Worker, failure, now)
            }
            SupervisorInput::Exited { process: ManagedProcess::Standby, .. } => self.has_standby_child = false,
            SupervisorInput::Polled { has_changed } => {
                if has_changed || !self.master.is_settled() || !self.worker.is_settled() {
                    self.errors.begin_round();
                    self.delay = Some(POLL_INTERVAL);
                    self.actions.extend([SupervisorAction::Observe, SupervisorAction::RotateLog]);
                }
            }
            SupervisorInput::Observed(observation) => self.plan(&observation, now),
            SupervisorInput::Started(ManagedProcess::Standby) => self.has_standby_child = true,
            SupervisorInput::Started(_) => self.record_start(true, now),
            SupervisorInput::Stop(reason) => self.stop(reason),
        }
        debug_assert!(self.master.failure.is_none() || !self.master.has_child);
        debug_assert!(self.worker.failure.is_none() || !self.worker.has_child);
    }

    /// Returns the next action. After `None`, nothing is due before the deadline.
    pub(crate) fn next_action(&mut self, now: Time) -> Option<SupervisorAction> {
        if let Some(action) = self.actions.pop_front() {
            if let SupervisorAction::StartNode { node, revision } = &action {
                self.starting = Some((*node, revision.clone()));
            }
            return Some(action);
        }
        if let Some(delay) = self.delay.take() {
            self.next_round = now + delay;
        }
        if now < self.deadline() {
            return None;
        }
        self.delay = Some(IDLE_POLL_INTERVAL);
        Some(SupervisorAction::Poll)
    }

    fn node(&mut self, node: MemberRole) -> &mut NodeTracker {
        if node == MemberRole::Master { &mut self.master } else { &mut self.worker }
    }

    fn on_exit(&mut self, node: MemberRole, failure: Option<String>, now: Time) {
        let node = self.node(node);
        node.has_child = false;
        node.early_exits = if node.since_start(now) > STABLE_AFTER { 0 } else { node.early_exits.saturating_add(1) };
        node.failure = failure;
    }

    fn record_start(&mut self, has_child: bool, now: Time) {
        let Some((node, revision)) = self.starting.take() else { return };
        let state = self.node(node);
        state.has_child = has_child;
        state.last_start = Some((revision, now));
        if has_child && node == MemberRole::Master {
            // Poll quickly, because the worker cannot start until the master is ready.
            self.delay = Some(startup_poll_interval(Duration::ZERO));
        }
    }

    fn plan(&mut self, observed: &MachineStatus, now: Time) {
        let afterwards = mem::take(&mut self.actions);
        let mut delay = POLL_INTERVAL;
        for (node, status) in [(MemberRole::Master, &observed.master), (MemberRole::Worker, &observed.worker)] {
            if status.is_wanted {
                self.keep_running(node, status, observed, now);
            } else {
                self.request_stop(node);
            }
        }
        if self.master.has_child && !observed.is_master_ready {
            delay = startup_poll_interval(self.master.since_start(now));
        }
        self.delay = Some(delay);
        self.actions.push_back(SupervisorAction::RecordHost);
        if !observed.is_standby_wanted {
            self.actions.push_back(SupervisorAction::RequestStop(ManagedProcess::Standby));
        } else if !self.has_standby_child && !observed.is_standby_running {
            self.actions.push_back(SupervisorAction::StartStandby);
        }
        self.actions.extend(afterwards);
    }

    fn keep_running(&mut self, node: MemberRole, status: &NodeStatus, observed: &MachineStatus, now: Time) {
        let state = self.node(node);
        let may_start = !status.is_running && state.may_start(&status.revision, now);
        if let Some((status, (revision, _))) = state.failure.take().zip(state.last_start.clone()) {
            self.actions.push_back(SupervisorAction::RecordFailure { node, revision, status });
        }
        // Do not start or reconfigure the worker until the local master is ready, or it would connect to another
        // master. Also, new options are rolled back if they make the master fail, so they must not reach the worker
        // before then.
        if node == MemberRole::Worker && observed.master.is_wanted && !observed.is_master_ready {
            return;
        }
        self.actions.push_back(SupervisorAction::SetRevision { node, revision: status.revision.clone() });
        if may_start && !(node == MemberRole::Worker && observed.has_worker_ended) {
            self.actions.push_back(SupervisorAction::StartNode { node, revision: status.revision.clone() });
        }
    }

    /// Stops a node that is no longer configured, for example because the machine has become a login node.
    fn request_stop(&mut self, node: MemberRole) {
        self.actions.push_back(SupervisorAction::RequestStop(ManagedProcess::from_role(node)));
        let state = self.node(node);
        if !state.has_child {
            *state = NodeTracker::default();
        }
    }

    fn fail(&mut self, error: &ActionError, now: Time) {
        match error {
            ActionError::Spawn { .. } => self.record_start(false, now),
            ActionError::Files(_) => self.starting = None,
        }
        // Drop this round's pending starts. Writing a node's `.wanted` file may be what failed, and a node without that
        // file would stop immediately.
        self.actions.retain(|action| {
            !matches!(action, SupervisorAction::SetRevision { .. } | SupervisorAction::StartNode { .. })
        });
        if let Some(line) = self.errors.report(error) {
            self.actions.push_front(SupervisorAction::Log(line));
        }
    }

    fn stop(&mut self, reason: StopReason) {
        self.is_stopping = true;
        self.errors.begin_round();
        self.actions.clear();
        // In the background, a signal means that the system is shutting down.
        if matches!(reason, StopReason::Signal { .. }) && !self.is_in_foreground {
            self.actions.push_back(SupervisorAction::SkipDrain);
        }
        // Keep the allocations on a system shutdown, so that they survive a reboot of the login node.
        if self.is_in_foreground || matches!(reason, StopReason::Down | StopReason::Signal { is_down: true }) {
            self.actions.push_back(SupervisorAction::ReleaseAllocations);
        }
        self.actions.extend(STOP_ORDER.map(SupervisorAction::Stop));
        self.actions.push_back(SupervisorAction::Exit);
    }
}
