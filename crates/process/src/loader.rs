//! Starts this program again in the way in which it was started.
//!
//! After `ld.so PROGRAM`, the system takes the dynamic loader for the running program. The loader hides its own
//! arguments from the program, but not from `/proc`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{self, Path};
use std::process::Command;
use std::{env, fs};

/// The command for this program, still without arguments of its own. `running`: what the system says is running.
pub(super) fn command(running: &Path) -> Command {
    let line = fs::read("/proc/self/cmdline").unwrap_or_default();
    let words = line.strip_suffix(b"\0").unwrap_or(&line).split(|byte| *byte == 0);
    let hidden = words.clone().count().saturating_sub(env::args_os().len());
    let mut command = Command::new(running);
    if let Some((program, options)) = Vec::from_iter(words.skip(1).take(hidden).map(OsStr::from_bytes)).split_last() {
        command.args(options).arg(path::absolute(program).unwrap_or_else(|_| program.into()));
    }
    command
}
