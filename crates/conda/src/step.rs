//! Runs the programs that make an environment, and reports how far they are.

use std::io;
use std::process::{Command, Output, Stdio};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{RecvTimeoutError, bounded};
use mutirao_wire::text::printable;
use serde_json::Value;

const LOOK_EVERY: Duration = Duration::from_millis(250);

/// How the caller tells its user what is happening.
#[derive(Clone, Copy)]
pub struct Reporter {
    /// Gets a whole line.
    pub line: fn(&str),
    /// Gets the name of a step when that begins. The result is dropped at its end.
    pub step: fn(&str) -> StepDisplay<'_>,
}

/// It is called several times a second during a step, with a function that measures its download, if it has one.
pub type StepDisplay<'a> = Box<dyn Fn(&dyn Fn() -> Option<Download>) + 'a>;

/// How far a download is.
pub struct Download {
    /// The bytes that have arrived.
    pub bytes: u64,
    /// The bytes of all packages, or 0 if their sizes are not known.
    pub total: u64,
}

impl Reporter {
    /// Runs a program, and returns its output. The error has the program's own words.
    pub(super) fn run(self, what: &str, command: &mut Command) -> io::Result<String> {
        self.run_measuring(what, command, &|| None)
    }

    /// Like [`Reporter::run`], for a program that downloads.
    pub(super) fn run_measuring(
        self,
        what: &str,
        command: &mut Command,
        measure: &(dyn Fn() -> Option<Download> + Sync),
    ) -> io::Result<String> {
        let output = thread::scope(|scope| {
            let (_running, ended) = bounded::<()>(0);
            scope.spawn(move || {
                let show = (self.step)(what);
                while ended.recv_timeout(LOOK_EVERY) == Err(RecvTimeoutError::Timeout) {
                    show(measure);
                }
            });
            command.stdin(Stdio::null()).output()
        });
        match output {
            Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            Ok(output) => Err(io::Error::other(format!("{what} has failed:\n{}", complaint(&output)))),
            Err(error) => Err(io::Error::other(format!("cannot run {}: {error}", command.get_program().display()))),
        }
    }
}

/// What a failed program has said. micromamba has that in its JSON, and pip explains conflicts on standard output.
fn complaint(output: &Output) -> String {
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
