//! Runs a node as a child process and captures its log. The child exits with its parent, even if the parent is killed.

use std::collections::VecDeque;
use std::env;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use mutirao_process::tree::{self, ProcessTree, TreeOptions};

use crate::plan::NodeIndex;
use crate::runner::{RunnerEvent, STOP_TIMEOUT};

/// Number of log lines to show if the node dies unexpectedly.
const LAST_LINES: usize = 12;

/// A handle to a node's process. Dropping it kills the process.
pub(super) struct NodeProcess {
    tree: ProcessTree,
    /// Receives the exit status before [`RunnerEvent::Exited`] is sent.
    status: Receiver<Option<ExitStatus>>,
    /// The most recent lines of the node's log.
    last_lines: VecDeque<String>,
    /// Whether the node was stopped or killed on purpose, so that its exit is expected.
    pub(super) is_stopping: bool,
}

impl NodeProcess {
    /// Starts a node.
    ///
    /// The node's log is written to the file `log` and sent to `sender` line by line, followed by
    /// [`RunnerEvent::Exited`].
    pub(super) fn start(
        node: NodeIndex,
        options: &[String],
        log: &Path,
        sender: Sender<RunnerEvent>,
    ) -> io::Result<NodeProcess> {
        let mut file = File::create(log)?;
        let mut command = Command::new(program()?);
        command.args(options);
        remove_node_variables(&mut command);
        let (errors, writer) = tree::pipe()?;
        let (tree, ending) =
            ProcessTree::spawn(&command, [None, None, Some(writer.into())], TreeOptions::with_grace(STOP_TIMEOUT))?;
        let (status_sender, status) = bounded(1);
        thread::Builder::new().name("log".to_owned()).spawn(move || {
            let mut errors = BufReader::new(errors);
            let mut line = Vec::new();
            while matches!(errors.read_until(b'\n', &mut line), Ok(1..)) {
                // A full disk must not stop the cluster.
                let _: io::Result<()> = file.write_all(&line);
                let text = String::from_utf8_lossy(&line).trim_end().to_owned();
                line.clear();
                // If the receiver is gone, continue writing the file.
                let _ = sender.send(RunnerEvent::Log { node, line: text });
            }
            let end = ending
                .wait()
                .inspect_err(|error| drop(sender.send(RunnerEvent::Log { node, line: error.to_string() })));
            let _ = status_sender.send(end.ok().and_then(|end| end.status));
            let _ = sender.send(RunnerEvent::Exited { node });
        })?;
        Ok(NodeProcess { tree, status, last_lines: VecDeque::new(), is_stopping: false })
    }

    pub(super) fn record_line(&mut self, line: &str) {
        if self.last_lines.len() >= LAST_LINES {
            self.last_lines.pop_front();
        }
        self.last_lines.push_back(line.to_owned());
    }

    /// Kills the node, like `kill -9`.
    pub(super) fn kill(&mut self) {
        self.is_stopping = true;
        self.tree.stop(Duration::ZERO);
    }

    /// Asks the node to shut down gracefully.
    pub(super) fn stop(&mut self) {
        self.is_stopping = true;
        self.tree.stop(STOP_TIMEOUT);
    }

    /// Consumes a node that has exited, and returns its exit status and last log lines.
    pub(super) fn reap(self) -> (Option<ExitStatus>, Vec<String>) {
        (self.status.try_recv().ok().flatten(), self.last_lines.into())
    }
}

/// Removes the environment variables that set node options, so that only the planned options apply.
pub(super) fn remove_node_variables(command: &mut Command) {
    for (name, _) in env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("NODE_")) {
        command.env_remove(name);
    }
    command.env_remove("P2P_REDIS_URL").env_remove("P2P_LOG_LEVEL");
}

/// Path of this program, even if its file has been replaced or deleted since it started.
pub(super) fn program() -> io::Result<PathBuf> {
    let path = env::current_exe()?;
    let running = PathBuf::from("/proc/self/exe");
    Ok(if cfg!(target_os = "linux") && !path.exists() { running } else { path })
}

pub(super) fn describe_exit(status: Option<ExitStatus>) -> String {
    let Some(status) = status else { return "unknown exit status".to_owned() };
    match status.code() {
        Some(code) => format!("exit code {code}"),
        // On Unix, this names the signal.
        None => status.to_string(),
    }
}
