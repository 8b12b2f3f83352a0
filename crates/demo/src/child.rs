//! A node of the cluster: a process and its log. It ends with the process that started it, even if that one is killed.

use std::collections::VecDeque;
use std::env;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use mutirao_process::tree::{self, Rules, Tree};

use crate::plan::NodeIndex;
use crate::runner::{END, Note};

/// Number of log lines to show if the node dies unexpectedly.
const LAST_LINES: usize = 12;

/// A running or ended node. Dropping it kills the process.
pub(super) struct Child {
    tree: Tree,
    /// Has the exit status once [`Note::Ended`] was sent.
    status: Receiver<Option<ExitStatus>>,
    /// The last lines of its log.
    last: VecDeque<String>,
    /// Whether the node was told to end or killed, so that its end is expected.
    pub(super) told: bool,
}

impl Child {
    /// Starts a node.
    ///
    /// Its log is written to the file and sent to `tell` line by line, followed by [`Note::Ended`].
    pub(super) fn start(who: NodeIndex, options: &[String], log: &Path, tell: Sender<Note>) -> io::Result<Child> {
        let mut file = File::create(log)?;
        let mut command = Command::new(program()?);
        command.args(options);
        remove_node_variables(&mut command);
        let (errors, writer) = tree::pipe()?;
        let (tree, ending) = Tree::spawn(&command, [None, None, Some(writer.into())], Rules::with_grace(END))?;
        let (tell_status, status) = bounded(1);
        thread::Builder::new().name("log".to_owned()).spawn(move || {
            let mut errors = BufReader::new(errors);
            let mut line = Vec::new();
            while matches!(errors.read_until(b'\n', &mut line), Ok(1..)) {
                // A full disk must not stop the cluster.
                let _: io::Result<()> = file.write_all(&line);
                let text = String::from_utf8_lossy(&line).trim_end().to_owned();
                line.clear();
                // If the receiver is gone, continue writing the file.
                let _ = tell.send(Note::Log { who, line: text });
            }
            let end = ending.wait().inspect_err(|error| drop(tell.send(Note::Log { who, line: error.to_string() })));
            let _ = tell_status.send(end.ok().and_then(|end| end.status));
            let _ = tell.send(Note::Ended { who });
        })?;
        Ok(Child { tree, status, last: VecDeque::new(), told: false })
    }

    /// Remembers a line of its log.
    pub(super) fn logged(&mut self, line: &str) {
        if self.last.len() >= LAST_LINES {
            self.last.pop_front();
        }
        self.last.push_back(line.to_owned());
    }

    /// Kills the node, like `kill -9`.
    pub(super) fn kill(&mut self) {
        self.told = true;
        self.tree.stop(Duration::ZERO);
    }

    /// Asks the node to end.
    pub(super) fn ask_to_end(&mut self) {
        self.told = true;
        self.tree.stop(END);
    }

    /// Removes an ended node. Returns its exit status and the last lines of its log.
    pub(super) fn bury(self) -> (Option<ExitStatus>, Vec<String>) {
        (self.status.try_recv().ok().flatten(), self.last.into())
    }
}

/// Makes sure that only the planned options apply.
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

/// Describes how a process ended.
pub(super) fn how(status: Option<ExitStatus>) -> String {
    let Some(status) = status else { return "unknown exit status".to_owned() };
    match status.code() {
        Some(code) => format!("exit code {code}"),
        // On Unix, this names the signal.
        None => status.to_string(),
    }
}
