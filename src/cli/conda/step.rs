//! Shows the long steps of an environment on standard error: in place on a terminal, and otherwise as a line now and then.

use std::io;
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{RecvTimeoutError, bounded};
use indicatif::{ProgressBar, ProgressFinish};
use mutirao_wire::text::printable;
use serde_json::Value;

/// Whether this command sends a bundle. Its transfers are then steps too.
pub(crate) static SENDS_BUNDLE: AtomicBool = AtomicBool::new(false);

/// The seconds before the first line about a step, and between further ones.
const FIRST_LINE: u64 = 1;
const NEXT_LINE: u64 = 10;

const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The progress of one step where there is no terminal.
pub(crate) struct Lines {
    start: Instant,
    /// In seconds from the start.
    due: AtomicU64,
}

impl Lines {
    pub(crate) fn begin() -> Lines {
        Lines { start: Instant::now(), due: FIRST_LINE.into() }
    }

    /// Prints the text if a line is due.
    pub(crate) fn tell(&self, text: impl FnOnce() -> String) {
        let seconds = self.start.elapsed().as_secs();
        if seconds >= self.due.load(Ordering::Relaxed) {
            self.due.store(seconds + NEXT_LINE, Ordering::Relaxed);
            eprintln!("{} ({seconds} s)", text());
        }
    }
}

/// Runs a program, and returns its output. The error has the program's own words.
pub(super) fn run(what: &str, command: &mut Command) -> io::Result<String> {
    run_showing(what, command, &String::new)
}

/// Like [`run`]. `detail` says how far the program is.
pub(super) fn run_showing(
    what: &str,
    command: &mut Command,
    detail: &(dyn Fn() -> String + Sync),
) -> io::Result<String> {
    let output = thread::scope(|scope| {
        let (_running, ended) = bounded::<()>(0);
        scope.spawn(move || {
            let lines = Lines::begin();
            let bar = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
            let text = || format!("conda: {what}{}", detail());
            while ended.recv_timeout(LOOK_EVERY) == Err(RecvTimeoutError::Timeout) {
                if bar.is_hidden() {
                    lines.tell(text);
                } else {
                    bar.set_message(text());
                    bar.tick();
                }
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
