//! Runs the programs that build an environment, and reports their progress.

use std::collections::BTreeSet;
use std::io;
use std::process::{Command, Output, Stdio};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{RecvTimeoutError, bounded};
use mutirao_wire::text::printable;
use serde_json::Value;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// The maximum number of names in a message.
const MAX_LISTED: usize = 10;

/// The callbacks through which the caller shows progress to the user.
#[derive(Clone, Copy)]
pub struct SoftwareReporter {
    /// Shows a complete line.
    pub line: fn(&str),
    /// Called with a step's name when it starts. The returned display is dropped when the step ends.
    pub step: fn(&str) -> StepDisplay<'_>,
}

/// Updates the progress display of a step, several times a second. Its argument measures the step's download, if there
/// is one.
pub type StepDisplay<'a> = Box<dyn Fn(&dyn Fn() -> Option<DownloadProgress>) + 'a>;

/// The progress of a download.
pub struct DownloadProgress {
    /// The bytes that have arrived.
    pub bytes: u64,
    /// The bytes of all packages, or 0 if their sizes are not known.
    pub total: u64,
}

impl SoftwareReporter {
    /// Runs a program, and returns its output. The error includes the program's own message.
    pub(crate) fn run(self, what: &str, command: &mut Command) -> io::Result<String> {
        self.run_with_progress(what, command, &|| None)
    }

    /// Like [`SoftwareReporter::run`], for a program that downloads.
    pub(crate) fn run_with_progress(
        self,
        what: &str,
        command: &mut Command,
        measure: &(dyn Fn() -> Option<DownloadProgress> + Sync),
    ) -> io::Result<String> {
        match self.during(what, measure, || command.stdin(Stdio::null()).output()) {
            Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            Ok(output) => Err(io::Error::other(format!("{what} failed:\n{}", error_output(&output)))),
            Err(error) => Err(io::Error::other(format!("cannot run {}: {error}", command.get_program().display()))),
        }
    }

    /// Shows a step's progress while `work` runs.
    pub(crate) fn during<T>(
        self,
        what: &str,
        measure: &(dyn Fn() -> Option<DownloadProgress> + Sync),
        work: impl FnOnce() -> T,
    ) -> T {
        thread::scope(|scope| {
            let (_running, ended) = bounded::<()>(0);
            scope.spawn(move || {
                let show = (self.step)(what);
                while ended.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    show(measure);
                }
            });
            work()
        })
    }
}

/// The first few of these names, for a message.
pub(crate) fn listed(names: &BTreeSet<String>) -> String {
    let list = Vec::from_iter(names.iter().take(MAX_LISTED).map(|name| printable(name))).join(", ");
    if names.len() > MAX_LISTED { format!("{list} and {} more", names.len() - MAX_LISTED) } else { list }
}

/// The error message of a failed program. micromamba puts it in its JSON, and pip explains conflicts on standard
/// output.
fn error_output(output: &Output) -> String {
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    if let Ok(answer) = serde_json::from_str::<Value>(&text) {
        let entries = answer["log_history"].as_array().or(answer["solver_problems"].as_array());
        let messages = entries.into_iter().flatten().filter_map(|entry| entry["message"].as_str().or(entry.as_str()));
        text = messages.map(|message| format!("{message}\n")).collect();
    }
    text += &String::from_utf8_lossy(&output.stderr);
    if text.trim().is_empty() {
        return output.status.to_string();
    }
    Vec::from_iter(text.trim().lines().map(printable)).join("\n")
}
