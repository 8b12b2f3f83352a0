//! Re-executes this program the same way that it was started, which may be through the dynamic loader.
//!
//! After `ld.so PROGRAM`, the system reports the loader as the running executable. The loader hides its own arguments
//! from the program, but not from `/proc`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{self, Path};
use std::process::Command;
use std::{env, fs};

/// Builds the command that starts this program, without the program's own arguments. `running` is the executable that
/// the system reports.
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
