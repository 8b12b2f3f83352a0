//! The cluster check. It runs several copies of a student's program, injects faults on a seeded schedule, and judges
//! the answers to ELECT and REDIRECT.
//!
//! ```text
//!   schedule ── faults ──> testbed: processes, and a relay for each ordered pair ──> timeline
//!      ^                      │ probe asks each node                                    ^
//!      └── who leads ───── judge ── story and verdicts ─────────────────────────────────┴──> report
//! ```
//!
//! A *step* is a fault or its repair, and the time until the next one. The seed fixes the number of nodes and the order
//! of the steps. The victims depend on who leads, and the timing on the program. Times count from the start of the run.
//! A fault of the checked program is a verdict; an [`io::Error`] means that the check itself could not run.

mod bypass;
mod command;
mod judge;
mod output;
mod ports;
mod probe;
mod process;
mod report;
mod schedule;
mod testbed;
mod text;
mod timeline;

use std::io;
use std::time::Duration;

use crossbeam_channel::Receiver;

pub use self::command::StartCommand;
use self::judge::{Judge, StoryLine};
pub use self::report::ClusterReport;
use self::schedule::{Fault, Schedule};
use self::testbed::Testbed;
use self::text::Text;
use super::report::Language;

/// How often the processes and the judge's deadlines are looked at.
const TICK: Duration = Duration::from_millis(10);

/// The options of a cluster check.
#[derive(Clone)]
pub struct ClusterOptions {
    pub command: StartCommand,
    pub seed: u64,
    /// The time limit for an answer. Each property must hold within three times this after a fault.
    pub timeout: Duration,
    /// How long a node may take to listen on its port.
    pub start_limit: Duration,
    /// The time after which the run ends with what it has decided. With `None`, only its steps have limits.
    pub time_limit: Option<Duration>,
    pub language: Language,
}

/// Runs the check until its schedule ends, nothing is left to judge, or `stop` receives a message. `progress` gets the
/// heading and then each line of the story, with their newlines. All processes have ended when this returns.
pub fn run(options: &ClusterOptions, stop: &Receiver<()>, progress: &dyn Fn(&str)) -> io::Result<ClusterReport> {
    let mut schedule = Schedule::new(options.seed, options.timeout);
    let mut run = ClusterRun {
        testbed: Testbed::new(options, schedule.size())?,
        judge: Judge::new(schedule.size(), options.timeout),
        options,
        stop,
        progress,
    };
    progress(&format!("{}\n\n", report::heading(options, schedule.size())));
    let is_complete = loop {
        let Some(fault) = schedule.next(run.judge.conditions(), run.judge.roles()) else { break true };
        let is_partition = matches!(fault, Fault::Partition(_));
        if is_partition {
            run.testbed.bypass.scan();
        }
        if !run.judge.has_open_properties() || !run.step(&fault)? {
            break false;
        }
        if is_partition {
            run.testbed.bypass.scan();
        }
    };
    let results = run.judge.finish(is_complete, run.testbed.bypass.result);
    Ok(ClusterReport::new(options.clone(), results, run.testbed.finish()))
}

struct ClusterRun<'a> {
    testbed: Testbed,
    judge: Judge,
    options: &'a ClusterOptions,
    stop: &'a Receiver<()>,
    progress: &'a dyn Fn(&str),
}

impl ClusterRun<'_> {
    /// Injects a fault, and waits until the judge has decided about it. Returns whether the run can go on.
    fn step(&mut self, fault: &Fault) -> io::Result<bool> {
        let line = self.judge.begin(fault, self.testbed.now());
        self.testbed.timeline().begin_step(&line);
        (self.progress)(&line.row(self.options.language));
        self.testbed.apply(self.judge.conditions())?;
        while !self.judge.is_step_over() {
            let is_late = self.options.time_limit.is_some_and(|limit| self.testbed.now() > limit);
            if self.stop.recv_timeout(TICK).is_ok() || is_late {
                return Ok(false);
            }
            if let Some(breakdown) = self.testbed.watch_processes()? {
                let line = self.judge.break_down(breakdown, self.testbed.now());
                self.tell(&line);
                return Ok(false);
            }
            let mut lines = Vec::new();
            for answer in self.testbed.answers() {
                self.testbed.timeline().add_answer(&answer);
                lines.extend(self.judge.observe(answer));
            }
            if self.testbed.is_starting() {
                self.judge.restart_deadline(self.testbed.now());
            }
            lines.extend(self.judge.tick(self.testbed.bypass.result, self.testbed.now()));
            lines.iter().for_each(|line| self.tell(line));
        }
        Ok(true)
    }

    fn tell(&self, line: &StoryLine) {
        self.testbed.timeline().add_line(line);
        (self.progress)(&line.row(self.options.language));
    }
}

/// One of the copies of the program, by its index from 0. People see `n1` for the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Node(usize);

impl Node {
    fn all(size: usize) -> impl Iterator<Item = Node> {
        (0..size).map(Node)
    }

    /// Formats several nodes, as in `n1, n3`.
    fn list(nodes: &[Node]) -> String {
        Vec::from_iter(nodes.iter().map(Node::to_string)).join(", ")
    }
}

impl std::fmt::Display for Node {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "n{}", self.0 + 1)
    }
}
