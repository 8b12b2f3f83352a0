//! A node of the cluster: a process and its log. It ends with the process that started it, even if that one is killed.
//!
//! Two mechanisms do this. Standard input is a pipe from the parent, and the node exits when the pipe closes. This
//! works on all systems. On Linux, the system also kills the node when its parent dies, even if the node is stopped at
//! that time.

use std::collections::VecDeque;
use std::env;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command, ExitStatus, Stdio};
use std::thread;

use crossbeam_channel::Sender;
use mutirao_command::exit;
use mutirao_service::tree::{Stop, Tree};

use crate::plan::NodeIndex;
use crate::runner::Note;

/// Number of log lines to show if the node dies unexpectedly.
const LAST_LINES: usize = 12;

/// A running or ended node. Dropping it kills the process.
pub(super) struct Child {
    tree: Tree,
    /// Closing this pipe ends the node.
    _rope: Option<ChildStdin>,
    /// The last lines of its log.
    last: VecDeque<String>,
    /// Whether the node was told to end or killed, so that its end is expected.
    pub(super) told: bool,
}

impl Child {
    /// Starts a node. Call this on a thread that lives as long as the node: the system kills the node when that thread
    /// ends.
    ///
    /// Its log is written to the file and sent to `tell` line by line, followed by [`Note::Ended`].
    pub(super) fn start(who: NodeIndex, options: &[String], log: &Path, tell: Sender<Note>) -> io::Result<Child> {
        let mut file = File::create(log)?;
        let mut command = Command::new(program()?);
        command.arg(WORD).arg(std::process::id().to_string()).args(options);
        remove_node_variables(&mut command);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut tree = Tree::spawn(&mut command)?;
        let (rope, _, errors) = tree.pipes();
        let errors = errors.ok_or_else(|| io::Error::other("the process has no standard error"))?;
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
            let _ = tell.send(Note::Ended { who });
        })?;
        Ok(Child { tree, _rope: rope, last: VecDeque::new(), told: false })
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
        self.tree.signal(Stop::Kill);
    }

    /// Asks the node to end.
    pub(super) fn ask_to_end(&mut self) {
        self.told = true;
        self.tree.signal(Stop::Gracefully);
    }

    /// Removes an ended node. Returns its exit status and the last lines of its log.
    pub(super) fn bury(self) -> (Option<ExitStatus>, Vec<String>) {
        (self.tree.end(), self.last.into())
    }
}

/// Makes sure that only the planned options apply.
pub(super) fn remove_node_variables(command: &mut Command) {
    for (name, _) in env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("NODE_")) {
        command.env_remove(name);
    }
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

/// First argument of a node in a cluster. The process id of the parent and the normal arguments follow.
const WORD: &str = "__cluster-node";

/// Removes the internal arguments of a cluster node and ties this process to its parent. Other command lines are
/// returned unchanged. `Err` if the parent is already gone or the arguments are invalid.
pub fn arguments(args: impl Iterator<Item = OsString>) -> Result<Vec<OsString>, u8> {
    let mut args: Vec<OsString> = args.collect();
    if args.get(1).is_none_or(|first| first != WORD) {
        return Ok(args);
    }
    let starter = args.get(2).and_then(|number| number.to_str()?.parse::<i32>().ok());
    args.drain(1..args.len().min(3));
    let Some(starter) = starter else {
        return Err(exit::error(exit::USAGE, "this is an internal part of node cluster, not a command"));
    };
    if tie(starter) { Ok(args) } else { Err(exit::FAILURE) }
}

fn tie(starter: i32) -> bool {
    let watch = || {
        // Ignore any input, until the pipe closes or fails.
        let _: io::Result<u64> = io::copy(&mut io::stdin().lock(), &mut io::sink());
        std::process::exit(i32::from(exit::FAILURE));
    };
    let watches = thread::Builder::new().name("starter".to_owned()).spawn(watch).is_ok();
    #[cfg(unix)]
    return watches && mutirao_elect::die_with(starter);
    #[cfg(not(unix))]
    return watches && starter != 0;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arguments_of(words: &[&str]) -> Option<Vec<String>> {
        let plain = |word: OsString| word.into_string().unwrap();
        let args = arguments(words.iter().map(OsString::from));
        args.ok().map(|args| args.into_iter().map(plain).collect())
    }

    #[test]
    fn what_is_no_node_of_a_cluster_is_left_alone() {
        for words in [&["node"][..], &["node", "worker", "--port", "1"], &["node", "x", WORD, "1"], &[]] {
            assert_eq!(arguments_of(words).unwrap(), words);
        }
    }

    #[test]
    fn without_a_starter_nothing_is_run() {
        assert_eq!(arguments_of(&["node", WORD]), None);
        assert_eq!(arguments_of(&["node", WORD, "x", "worker"]), None);
    }
}
