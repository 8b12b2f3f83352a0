//! Makes sure that this process dies with the guard, and then turns it into the command.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use super::program;
use crate::cli::exit;
use crate::cli::help::ProgramName;

/// First argument that starts a trampoline.
pub(super) const WORD: &str = "__elect-exec";

/// Arguments: `GUARD COMMAND ARG..`. GUARD is the process id of the guard.
pub(super) fn run(mut args: impl Iterator<Item = OsString>) -> u8 {
    let guard = args.next().and_then(|guard| guard.into_string().ok()?.parse::<i32>().ok());
    let (Some(guard), Some(command)) = (guard, args.next()) else {
        return exit::error(exit::USAGE, "this is an internal part of node elect, not a command");
    };
    if !die_with(guard) {
        // The guard is already gone.
        return exit::FAILURE;
    }
    let error = Command::new(&command).args(args).exec();
    eprintln!("{} elect: {}: {error}", ProgramName::called().as_str(), command.to_string_lossy());
    program::code(&error)
}

/// Asks the system to kill this process when its parent dies, even after `exec`. Returns whether the parent is still
/// alive. On systems without this feature, only `node elect` stops the command.
pub(in crate::cli) fn die_with(guard: i32) -> bool {
    #[cfg(any(target_os = "linux", target_os = "android", target_os = "freebsd"))]
    if let Err(error) = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL)) {
        log::debug!("cannot tie the command to its guard: {error}");
    }
    rustix::process::getppid().is_some_and(|parent| parent.as_raw_nonzero().get() == guard)
}
