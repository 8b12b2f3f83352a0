//! `node up`, `down`, `invite` and `join`: a protected cluster that needs no root and no files from its user.
//! `docs/labs.md` is the manual. [`mutirao_lab`] keeps the members and their credentials, and [`mutirao_supervisor`]
//! keeps the nodes running.
//!
//! ```text
//!   up, invite, join   the commands;  options: those of masters and workers that they take
//!   leave              undoes them;  routes: new addresses of masters
//!   circles            what these commands and `doctor` do about circles
//!   stored             lets all other commands find the lab;  login_node: keeps them from acting on the wrong one
//!   attendance         who is absent;  backup: what a backup and a restore do for a lab
//!   health             what `doctor` finds here;  revoked_jobs: the jobs of a revoked member
//! ```
//!
//! Errors are sentences for the user.

pub(super) mod attendance;
pub(super) mod backup;
pub(super) mod circles;
pub(super) mod health;
pub(super) mod invite;
pub(super) mod join;
pub(super) mod leave;
pub(super) mod login_node;
mod options;
mod revoked_jobs;
mod routes;
pub(super) mod stored;
pub(super) mod up;

use mutirao_lab::Outcome;
use mutirao_supervisor::Cli;

use super::output::command_output::CommandOutput;

pub(super) const CLI: Cli = Cli {
    option_variables: options::variables,
    parse_worker: options::parse_worker,
    apply_ends: super::node::ends::apply,
};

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
