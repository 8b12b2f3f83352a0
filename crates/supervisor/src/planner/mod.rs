//! Decides when the supervisor starts, restarts and stops its processes. It knows no clock, file or process.
//!
//! Its driver carries out [`Planner::next_action`] until there is none, and passes the result of each action before it
//! asks for the next. It then sleeps until [`Planner::deadline`] or a signal.
//!
//! Work is done in rounds. A round begins with [`Action::Poll`], and reads the lab's files only if something may have
//! changed. After an error, a round starts no further node, and the next round tries again.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::Duration;
use std::{io, mem};

use mutirao_lab::home::POLL;
use mutirao_lab::roster::Role;
use mutirao_lab::watch::CALM_POLL;
use mutirao_wire::time::{Backoff, Time};

use crate::log_file::ErrorFilter;
use crate::readiness::startup_poll;

/// The minimum time between two starts of a node with the same revision.
const RESTARTS: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));

/// A node that has run for longer resets its backoff.
const STABLE_AFTER: Duration = Duration::from_secs(20);

/// The master is last, so that it gets the last results.
pub(crate) const STOP_ORDER: [Process; 3] = [Process::Standby, Process::Worker, Process::Master];

/// A process that the supervisor starts. The master and the worker are the *nodes*.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Process {
    Master,
    Worker,
    /// See [`crate::slurm::standby`].
    Standby,
}

impl Process {
    /// The name of its lock, and the stem of its other files.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Process::Master => "master",
            Process::Worker => "worker",
            Process::Standby => "standby",
        }
    }

    /// The process stops when this file is removed.
    pub(crate) fn wanted_file(self) -> String {
        format!("{}.wanted", self.name())
    }

    pub(crate) fn of(node: Role) -> Process {
        if node == Role::Master { Process::Master } else { Process::Worker }
    }
}

/// Why an action has failed. The planner retries it in a later round.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The system has not started a node. This counts as a start for the backoff.
    #[error("cannot start {program}: {source}")]
    Spawn { program: String, source: io::Error },
    /// A file of the lab cannot be read or written.
    #[error("{0}")]
    Files(Box<dyn std::error::Error>),
}

impl From<Box<dyn std::error::Error>> for Error {
    fn from(error: Box<dyn std::error::Error>) -> Error {
        Error::Files(error)
    }
}

/// What the files and locks say about one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeStatus {
    /// Whether the machine is configured to run it.
    pub(crate) is_wanted: bool,
    /// Whether a process holds its lock. An earlier supervisor may have started that one.
    pub(crate) is_running: bool,
    /// The [revision](crate::machine::Machine::revision) that it should have.
    pub(crate) revision: String,
}

/// The state of a machine that is up.
#[derive(Clone, Debug, Default)]
pub(crate) struct Observation {
    pub(crate) master: NodeStatus,
    pub(crate) worker: NodeStatus,
    /// Whether the master is running, and ready with its current revision.
    pub(crate) is_master_ready: bool,
    /// Whether the worker has reached the end of its [lifetime](crate::lifetime).
    pub(crate) has_worker_ended: bool,
    /// Why running nodes must keep their revision, in words for the owner.
    pub(crate) upgrade_blocker: Option<String>,
    pub(crate) is_standby_wanted: bool,
    pub(crate) is_standby_running: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum StopReason {
    /// Ctrl-C or SIGTERM, and whether the machine is also marked as down.
    Signal { is_down: bool },
    /// The machine is marked as down.
    Down,
    /// The only node of the machine has reached the end of its lifetime.
    WorkerEnded,
}

#[derive(Debug)]
pub(crate) enum Input {
    /// A child has exited. `failure` describes its status, unless it succeeded.
    Exited {
        process: Process,
        failure: Option<String>,
    },
    /// Whether the files may have changed since the last observation.
    Polled {
        has_changed: bool,
    },
    Observed(Observation),
    /// The child of [`Action::StartNode`] or [`Action::StartStandby`] exists.
    Started(Process),
    /// The last action has failed.
    Failed(Error),
    Stop(StopReason),
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Action {
    /// Answer with [`Input::Exited`] for each child that has exited, and then with [`Input::Polled`].
    Poll,
    /// Answer with [`Input::Observed`] or [`Input::Stop`].
    Observe,
    /// Write `NODE.wanted`, which a running node follows.
    Want {
        node: Role,
        revision: String,
    },
    /// Remove `NAME.wanted`, which tells the process to stop. Do not wait for it.
    Dismiss(Process),
    /// Write `NODE.waiting` instead of `NODE.wanted`.
    Postpone {
        node: Role,
        revision: String,
        reason: String,
    },
    StartNode {
        node: Role,
        revision: String,
    },
    StartStandby,
    /// Log the exit, and write `NODE.failed`.
    RecordFailure {
        node: Role,
        revision: String,
        status: String,
    },
    /// Note that this host uses the directory, if several hosts share the home directory.
    RecordHost,
    RotateLog,
    Log(String),
    /// Tell the worker not to wait for its jobs when it stops.
    Hurry,
    /// Cancel Slurm's allocations, and keep the agent from requesting others.
    ReleaseAllocations,
    /// Tell the process to stop, and wait until it has.
    Stop(Process),
    /// The last action.
    Exit,
}

/// What the planner remembers about a node.
#[derive(Default)]
struct Node {
    /// False also while a node of an earlier supervisor runs.
    has_child: bool,
    /// The revision and time of the last start by this supervisor.
    last_start: Option<(String, Time)>,
    /// How often in a row it has exited within [`STABLE_AFTER`].
    early_exits: u32,
    /// The status of a failed exit that is not recorded yet.
    failure: Option<String>,
}

impl Node {
    /// Whether only a change of the files can make it need attention.
    fn is_settled(&self) -> bool {
        self.has_child || self.last_start.is_none()
    }

    fn since_start(&self, now: Time) -> Duration {
        self.last_start.as_ref().map_or(Duration::MAX, |(_, time)| now.since(*time))
    }

    fn may_start(&self, revision: &str, now: Time) -> bool {
        let is_retry = self.last_start.as_ref().is_some_and(|(last, _)| last == revision);
        !self.has_child && (!is_retry || self.since_start(now) >= RESTARTS.pause(self.early_exits))
    }
}

#[derive(Default)]
pub(crate) struct Planner {
    is_in_foreground: bool,
    master: Node,
    worker: Node,
    has_standby_child: bool,
    /// The remaining actions of this round.
    actions: VecDeque<Action>,
    /// The node and revision of a start whose result is outstanding.
    starting: Option<(Role, String)>,
    /// The pause after this round. `None` between rounds.
    pause: Option<Duration>,
    next_round: Time,
    errors: ErrorFilter,
    is_stopping: bool,
}

impl Planner {
    /// The first round is due at once.
    pub(crate) fn new(is_in_foreground: bool) -> Planner {
        Planner { is_in_foreground, ..Planner::default() }
    }

    /// When the next round is due. It is valid once [`Planner::next_action`] has returned `None`.
    pub(crate) fn deadline(&self) -> Time {
        if self.is_stopping { Time::FAR } else { self.next_round }
    }

    pub(crate) fn handle(&mut self, input: Input, now: Time) {
        match input {
            Input::Failed(error) => self.fail(&error, now),
            _ if self.is_stopping => {}
            Input::Exited { process: Process::Master, failure } => self.exited(Role::Master, failure, now),
            Input::Exited { process: Process::Worker, failure } => self.exited(Role::Worker, failure, now),
            Input::Exited { process: Process::Standby, .. } => self.has_standby_child = false,
            Input::Polled { has_changed } => {
                if has_changed || !self.master.is_settled() || !self.worker.is_settled() {
                    self.errors.begin_round();
                    self.pause = Some(POLL);
                    self.actions.extend([Action::Observe, Action::RotateLog]);
                }
            }
            Input::Observed(observation) => self.plan(&observation, now),
            Input::Started(Process::Standby) => self.has_standby_child = true,
            Input::Started(_) => self.count_start(true, now),
            Input::Stop(reason) => self.stop(reason),
        }
        debug_assert!(self.master.failure.is_none() || !self.master.has_child);
        debug_assert!(self.worker.failure.is_none() || !self.worker.has_child);
    }

    /// What is to be done now. After `None`, nothing is due before the deadline.
    pub(crate) fn next_action(&mut self, now: Time) -> Option<Action> {
        if let Some(action) = self.actions.pop_front() {
            if let Action::StartNode { node, revision } = &action {
                self.starting = Some((*node, revision.clone()));
            }
            return Some(action);
        }
        if let Some(pause) = self.pause.take() {
            self.next_round = now + pause;
        }
        if now < self.deadline() {
            return None;
        }
        self.pause = Some(CALM_POLL);
        Some(Action::Poll)
    }

    fn node(&mut self, node: Role) -> &mut Node {
        if node == Role::Master { &mut self.master } else { &mut self.worker }
    }

    fn exited(&mut self, node: Role, failure: Option<String>, now: Time) {
        let node = self.node(node);
        node.has_child = false;
        node.early_exits = if node.since_start(now) > STABLE_AFTER { 0 } else { node.early_exits.saturating_add(1) };
        node.failure = failure;
    }

    fn count_start(&mut self, has_child: bool, now: Time) {
        let Some((node, revision)) = self.starting.take() else { return };
        let state = self.node(node);
        state.has_child = has_child;
        state.last_start = Some((revision, now));
        if has_child && node == Role::Master {
            // The worker waits for it.
            self.pause = Some(startup_poll(Duration::ZERO));
        }
    }

    fn plan(&mut self, observed: &Observation, now: Time) {
        let afterwards = mem::take(&mut self.actions);
        let mut pause = POLL;
        for (node, status) in [(Role::Master, &observed.master), (Role::Worker, &observed.worker)] {
            if let Some(reason) = observed.upgrade_blocker.clone()
                && status.is_running
            {
                self.actions.push_back(Action::Postpone { node, revision: status.revision.clone(), reason });
                // Each observation of a blocker costs the master a connection.
                pause += POLL * 2;
            } else if status.is_wanted {
                self.keep_running(node, status, observed, now);
            } else {
                self.dismiss(node);
            }
        }
        if self.master.has_child && !observed.is_master_ready && observed.upgrade_blocker.is_none() {
            pause = startup_poll(self.master.since_start(now));
        }
        self.pause = Some(pause);
        self.actions.push_back(Action::RecordHost);
        if !observed.is_standby_wanted {
            self.actions.push_back(Action::Dismiss(Process::Standby));
        } else if !self.has_standby_child && !observed.is_standby_running {
            self.actions.push_back(Action::StartStandby);
        }
        self.actions.extend(afterwards);
    }

    fn keep_running(&mut self, node: Role, status: &NodeStatus, observed: &Observation, now: Time) {
        let state = self.node(node);
        let may_start = !status.is_running && state.may_start(&status.revision, now);
        if let Some((status, (revision, _))) = state.failure.take().zip(state.last_start.clone()) {
            self.actions.push_back(Action::RecordFailure { node, revision, status });
        }
        // A worker that started before its own master would go to another one. Options that the master fails with are
        // rolled back, so they must not reach the worker either.
        if node == Role::Worker && observed.master.is_wanted && !observed.is_master_ready {
            return;
        }
        self.actions.push_back(Action::Want { node, revision: status.revision.clone() });
        if may_start && !(node == Role::Worker && observed.has_worker_ended) {
            self.actions.push_back(Action::StartNode { node, revision: status.revision.clone() });
        }
    }

    /// The machine may have become a login node, for example.
    fn dismiss(&mut self, node: Role) {
        self.actions.push_back(Action::Dismiss(Process::of(node)));
        let state = self.node(node);
        if !state.has_child {
            *state = Node::default();
        }
    }

    fn fail(&mut self, error: &Error, now: Time) {
        match error {
            Error::Spawn { .. } => self.count_start(false, now),
            Error::Files(_) => self.starting = None,
        }
        // A node that starts without its `.wanted` file would stop at once.
        self.actions.retain(|action| !matches!(action, Action::Want { .. } | Action::StartNode { .. }));
        if let Some(line) = self.errors.report(error) {
            self.actions.push_front(Action::Log(line));
        }
    }

    fn stop(&mut self, reason: StopReason) {
        self.is_stopping = true;
        self.errors.begin_round();
        self.actions.clear();
        // In the background, a signal means that the system is shutting down.
        if matches!(reason, StopReason::Signal { .. }) && !self.is_in_foreground {
            self.actions.push_back(Action::Hurry);
        }
        // Allocations outlast a reboot of their login node.
        if self.is_in_foreground || matches!(reason, StopReason::Down | StopReason::Signal { is_down: true }) {
            self.actions.push_back(Action::ReleaseAllocations);
        }
        self.actions.extend(STOP_ORDER.map(Action::Stop));
        self.actions.push_back(Action::Exit);
    }
}
