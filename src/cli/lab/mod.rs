//! `node up`, `down`, `invite` and `join`: a protected cluster that needs no root and no files from its user.
//! `docs/labs.md` is the manual, and [`mutirao_lab`] keeps the members and their credentials.
//!
//! The nodes are an ordinary `node master` and `node worker`. The commands, the supervisor and the nodes of a machine
//! share only the files of one directory, so each of these processes can crash while the others go on.
//!
//! ```text
//!   up, invite, join   the commands;  options: those of masters and workers that they take
//!   leave              undoes them;  routes: new addresses of masters;  clones: machines from one disk image
//!   circles            what these commands and `doctor` do about circles
//!   stored             lets all other commands find the lab
//!   machine            what this machine is, and the command lines of its nodes
//!   supervisor         keeps the nodes running;  supervised: their side of that;  autostart: after a reboot
//!   lifetime           a worker that ends by itself
//!   attendance         who is absent;  backup: what a backup and a restore do for a lab
//!   reload             new options for a busy worker;  waiting: for which jobs;  health: what `doctor` finds here
//!   variables          those of jobs;  local_disk: their place if the home directory is on the network
//!   slurm              a login node, whose workers run in allocations
//! ```
//!
//! Errors are sentences for the user.

pub(super) mod attendance;
mod autostart;
pub(super) mod backup;
pub(super) mod circles;
mod clones;
pub(super) mod health;
pub(super) mod invite;
pub(super) mod join;
pub(super) mod leave;
pub(super) mod lifetime;
mod local_disk;
mod machine;
mod options;
mod reload;
mod revoked_jobs;
mod routes;
pub(super) mod slurm;
pub(super) mod stored;
pub(super) mod supervised;
mod supervisor;
pub(super) mod up;
mod variables;
mod waiting;

use mutirao_lab::Outcome;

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
