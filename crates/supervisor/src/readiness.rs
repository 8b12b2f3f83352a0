//! How `node up` waits for a node. A node that is ready writes its revision to `NODE.ready`.

use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use mutirao_lab::Outcome;
use mutirao_lab::home::{Home, POLL};
use mutirao_lab::roster::Role;
use mutirao_wire::time::Time;

use crate::machine::Machine;
use crate::{lifetime, waiting};

/// How long a node may take to start, once the previous one has ended.
const START_WITHIN: Duration = Duration::from_secs(30);

/// How long `up` waits for running jobs to end, before it reports that a restart is postponed.
const SHORT_JOBS: Duration = Duration::from_secs(2);

/// The pause between two checks of a node that was started `age` ago and is not ready. Most are ready long before an
/// ordinary poll would notice.
pub(crate) fn startup_poll(age: Duration) -> Duration {
    if age < Duration::from_secs(1) { POLL / 8 } else { POLL }
}

/// Why a node is not ready. In both cases, the supervisor keeps trying.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum NotReady {
    /// It has exited with the new options. The log has its message.
    #[error("the {} does not start", .0.as_str())]
    Failed(Role),
    #[error(
        "the {} {} yet, and goes on trying; see {}",
        .node.as_str(),
        if *.node == Role::Worker { "has reached no master" } else { "is not ready" },
        .log.display()
    )]
    TimedOut { node: Role, log: PathBuf },
}

/// What the files say about a node.
#[derive(Clone, Copy)]
enum Status {
    /// It is ready, or has already reached the end of its lifetime.
    Done,
    Failed,
    /// It has announced that its restart waits for jobs.
    Postponed,
    /// The process with the previous revision is still running.
    Outdated,
    Starting,
}

struct Wait {
    node: Role,
    log: PathBuf,
    began: Time,
    deadline: Time,
}

impl Wait {
    fn new(node: Role, log: PathBuf, now: Time) -> Wait {
        Wait { node, log, began: now, deadline: now + START_WITHIN }
    }

    /// Returns the result, or `None` to keep waiting.
    fn handle(&mut self, status: Status, now: Time) -> Option<Result<(), NotReady>> {
        match status {
            Status::Done => Some(Ok(())),
            Status::Failed => Some(Err(NotReady::Failed(self.node))),
            Status::Postponed if now.since(self.began) > SHORT_JOBS => Some(Ok(())),
            Status::Postponed | Status::Outdated => {
                self.deadline = now + START_WITHIN;
                None
            }
            Status::Starting if now >= self.deadline => {
                Some(Err(NotReady::TimedOut { node: self.node, log: self.log.clone() }))
            }
            Status::Starting => None,
        }
    }
}

/// Waits until a node runs with the options of `machine`, or has announced for which jobs these wait.
///
/// Fails with [`NotReady`], with [`lifetime::NeverServed`], or because a file cannot be read.
pub fn wait(home: &Home, machine: &Machine, node: Role) -> Outcome<()> {
    let mut wait = Wait::new(node, home.path("log"), mutirao_os::now());
    loop {
        if let Some(result) = wait.handle(status(home, machine, node)?, mutirao_os::now()) {
            return Ok(result?);
        }
        thread::sleep(POLL / 4);
    }
}

fn status(home: &Home, machine: &Machine, node: Role) -> Outcome<Status> {
    let name = node.as_str();
    Ok(if is_ready(home, machine, node)? || lifetime::report(home)?.is_some() {
        Status::Done
    } else if home.read(&format!("{name}.failed"))? == machine.revision(home, node)? {
        Status::Failed
    } else if waiting::told(home, machine, node).is_some() {
        Status::Postponed
    } else if home.is_running(name) && home.path(&format!("{name}.ready")).exists() {
        Status::Outdated
    } else {
        Status::Starting
    })
}

/// Whether a node runs with the current options of its machine. A worker must also have found a master.
pub(crate) fn is_ready(home: &Home, machine: &Machine, node: Role) -> Outcome<bool> {
    let name = node.as_str();
    Ok(home.is_running(name) && home.read(&format!("{name}.ready"))? == machine.revision(home, node)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second in which the wait for a worker ends, and its result.
    fn end_of_wait(status: impl Fn(u64) -> Status) -> (u64, Result<(), NotReady>) {
        let mut wait = Wait::new(Role::Worker, "log".into(), Time::ZERO);
        let at = |second| Time::ZERO + Duration::from_secs(second);
        (0..1000).find_map(|second| Some((second, wait.handle(status(second), at(second))?))).unwrap()
    }

    #[test]
    fn the_timeout_counts_from_the_end_of_the_previous_process() {
        let (second, result) = end_of_wait(|second| if second <= 100 { Status::Outdated } else { Status::Starting });
        assert_eq!(second, 130);
        assert_eq!(
            result.unwrap_err().to_string(),
            "the worker has reached no master yet, and goes on trying; see log"
        );
    }

    #[test]
    fn only_short_jobs_are_awaited() {
        assert_eq!(end_of_wait(|_| Status::Postponed), (3, Ok(())));
        let fails_after_its_job = |second| if second < 2 { Status::Postponed } else { Status::Failed };
        assert_eq!(end_of_wait(fails_after_its_job), (2, Err(NotReady::Failed(Role::Worker))));
    }
}
