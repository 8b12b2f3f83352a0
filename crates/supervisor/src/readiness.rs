//! Lets `mutirao up` wait for a node to become ready. A node signals readiness by writing its revision to `NODE.ready`.
//!
//! The *revision* is a hash of the node's configuration.

use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use mutirao_lab::LabResult;
use mutirao_lab::home::{LabHome, POLL_INTERVAL};
use mutirao_lab::roster::MemberRole;
use mutirao_wire::time::Time;

use crate::machine::MachineConfig;
use crate::{lifetime, waiting};

/// How long a node may take to start after its previous process has exited.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// How long `up` waits for running jobs to end, before it reports that a restart is postponed.
const SHORT_JOB_WAIT: Duration = Duration::from_secs(2);

/// The polling interval for a node that was started `age` ago and is not ready yet. It is short at first, because most
/// nodes start in well under the normal interval.
pub(crate) fn startup_poll_interval(age: Duration) -> Duration {
    if age < Duration::from_secs(1) { POLL_INTERVAL / 8 } else { POLL_INTERVAL }
}

/// Why a node is not ready. In both cases, the supervisor keeps trying.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum NotReady {
    /// The node exited with the new options. Its error message is in the log.
    #[error("the {} failed to start", .0.as_str())]
    Failed(MemberRole),
    #[error(
        "the {} {} yet, and keeps trying; see {}",
        .node.as_str(),
        if *.node == MemberRole::Worker { "has not connected to a master" } else { "is not ready" },
        .log.display()
    )]
    TimedOut { node: MemberRole, log: PathBuf },
}

/// A node's startup progress, as read from its files.
#[derive(Clone, Copy)]
enum StartupStatus {
    /// The node is ready, or has already reached the end of its lifetime.
    Done,
    Failed,
    /// The node has reported that its restart is waiting for jobs.
    Postponed,
    /// The process with the previous revision is still running.
    Outdated,
    Starting,
}

struct StartupWait {
    node: MemberRole,
    log: PathBuf,
    started_at: Time,
    deadline: Time,
}

impl StartupWait {
    fn new(node: MemberRole, log: PathBuf, now: Time) -> StartupWait {
        StartupWait { node, log, started_at: now, deadline: now + START_TIMEOUT }
    }

    /// Returns the result, or `None` to keep waiting.
    fn handle(&mut self, status: StartupStatus, now: Time) -> Option<Result<(), NotReady>> {
        match status {
            StartupStatus::Done => Some(Ok(())),
            StartupStatus::Failed => Some(Err(NotReady::Failed(self.node))),
            StartupStatus::Postponed if now.since(self.started_at) > SHORT_JOB_WAIT => Some(Ok(())),
            StartupStatus::Postponed | StartupStatus::Outdated => {
                self.deadline = now + START_TIMEOUT;
                None
            }
            StartupStatus::Starting if now >= self.deadline => {
                Some(Err(NotReady::TimedOut { node: self.node, log: self.log.clone() }))
            }
            StartupStatus::Starting => None,
        }
    }
}

/// Waits until a node runs with the options of `machine`, or has reported which jobs are delaying its restart.
///
/// Fails with [`NotReady`], with [`lifetime::NeverServed`], or because a file cannot be read.
pub(crate) fn wait(home: &LabHome, machine: &MachineConfig, node: MemberRole) -> LabResult<()> {
    let mut wait = StartupWait::new(node, home.path("log"), mutirao_os::now());
    loop {
        if let Some(result) = wait.handle(status(home, machine, node)?, mutirao_os::now()) {
            return Ok(result?);
        }
        thread::sleep(POLL_INTERVAL / 4);
    }
}

fn status(home: &LabHome, machine: &MachineConfig, node: MemberRole) -> LabResult<StartupStatus> {
    let name = node.as_str();
    Ok(if is_ready(home, machine, node)? || lifetime::report(home)?.is_some() {
        StartupStatus::Done
    } else if home.read(&format!("{name}.failed"))? == machine.revision(home, node)? {
        StartupStatus::Failed
    } else if waiting::read_reason(home, machine, node).is_some() {
        StartupStatus::Postponed
    } else if home.is_running(name) && home.path(&format!("{name}.ready")).exists() {
        StartupStatus::Outdated
    } else {
        StartupStatus::Starting
    })
}

/// Whether a node is running with the machine's current options. A worker must also have connected to a master.
pub(crate) fn is_ready(home: &LabHome, machine: &MachineConfig, node: MemberRole) -> LabResult<bool> {
    let name = node.as_str();
    Ok(home.is_running(name) && home.read(&format!("{name}.ready"))? == machine.revision(home, node)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates waiting for a worker. Returns the elapsed seconds and the result.
    fn simulate_wait(status: impl Fn(u64) -> StartupStatus) -> (u64, Result<(), NotReady>) {
        let mut wait = StartupWait::new(MemberRole::Worker, "log".into(), Time::ZERO);
        let at = |second| Time::ZERO + Duration::from_secs(second);
        (0..1000).find_map(|second| Some((second, wait.handle(status(second), at(second))?))).unwrap()
    }

    #[test]
    fn the_timeout_counts_from_the_end_of_the_previous_process() {
        let (second, result) =
            simulate_wait(|second| if second <= 100 { StartupStatus::Outdated } else { StartupStatus::Starting });
        assert_eq!(second, 130);
        assert_eq!(
            result.unwrap_err().to_string(),
            "the worker has not connected to a master yet, and keeps trying; see log"
        );
    }

    #[test]
    fn only_short_jobs_are_awaited() {
        assert_eq!(simulate_wait(|_| StartupStatus::Postponed), (3, Ok(())));
        let fails_after_its_job = |second| if second < 2 { StartupStatus::Postponed } else { StartupStatus::Failed };
        assert_eq!(simulate_wait(fails_after_its_job), (2, Err(NotReady::Failed(MemberRole::Worker))));
    }
}
