//! `node up`, `down`, `invite` and `join`: a protected cluster that needs no root and no files from its user.
//! `docs/labs.md` is the manual, and `docs/protocol/joining.md` has the messages.
//!
//! The nodes are an ordinary `node master` and `node worker`. The commands, the supervisor and the nodes of a machine
//! share only the files of one directory, so each of these processes can crash while the others go on.
//!
//! ```text
//!   up, invite, join   the commands;  options: those of masters and workers that they take
//!   stored             lets all other commands find the lab
//!   home               the directory;  machine: what this machine is, and the command lines of its nodes
//!   roster             who belongs to the lab;  invitation: the text, and the open ones
//!   admission          answers POST /lab;  card: asks there, with a proof;  renewal: stores what it brings
//!   supervisor         keeps the nodes running;  supervised: their side of that;  autostart: after a reboot
//! ```
//!
//! Errors are sentences for the user.

mod admission;
mod autostart;
mod card;
mod home;
mod invitation;
pub(super) mod invite;
pub(super) mod join;
mod machine;
mod options;
mod proof;
mod renewal;
mod roster;
pub(super) mod stored;
pub(super) mod supervised;
mod supervisor;
pub(super) mod up;

use super::admin::cert::Outcome;
use super::output::command_output::CommandOutput;

/// Prints the report or the error of a command, and returns the exit code.
pub(super) fn finish(outcome: Outcome<impl Into<CommandOutput>>) -> u8 {
    match outcome.map_err(|error| error.downcast::<super::node::run::Failure>()) {
        Ok(report) => report.into().print(),
        Err(Ok(failure)) => super::exit::error(failure.exit_code(), format!("{failure}. Nothing was changed")),
        Err(Err(error)) => CommandOutput::error(error).print(),
    }
}

/// A mistake in the command line.
fn usage(text: impl Into<String>) -> super::node::run::Failure {
    super::node::run::Failure::Options(mutirao_cli_support::options::OptionError(text.into()))
}

/// Seconds since 1970.
fn now() -> u64 {
    mutirao_os::wall_clock().as_secs()
}
