//! `node up`, `down`, `invite` and `join`: set up a secured cluster without root access or hand-written configuration.
//! See `docs/labs.md`. [`mutirao_lab`] manages the members and their credentials, and [`mutirao_supervisor`] keeps the
//! nodes running.
//!
//! ```text
//!   up, invite, join   the commands;  options: the master and worker options that they accept
//!   ssh                prints what `invite --ssh` has done
//!   leave              leaves the lab;  routes: records a master's new address
//!   circles            the circle-related parts of these commands and of `doctor`
//!   stored             lets all other commands find the lab;  login_node: detects a lab on another login node
//!   presence           lists absent members;  backup: the lab-specific parts of backup and restore
//!   gpus               the GPU-related parts of `up`, `join` and `doctor`
//!   health             local checks for `doctor`;  revoked_jobs: the jobs of a revoked member
//! ```
//!
//! Errors are messages for the user.

pub(super) mod backup;
pub(super) mod circles;
pub(super) mod gpus;
pub(super) mod health;
pub(super) mod invite;
pub(super) mod join;
pub(super) mod leave;
pub(super) mod login_node;
pub(super) mod options;
pub(super) mod presence;
mod revoked_jobs;
mod routes;
mod ssh;
pub(super) mod stored;
pub(super) mod up;

use mutirao_lab::LabResult;
use mutirao_supervisor::CliHooks;

use super::output::command_output::CommandOutput;

pub(super) const CLI: CliHooks = CliHooks {
    option_variables: options::variables,
    parse_worker: options::parse_worker,
    apply_lifetime: super::node::lifetime::apply,
};

/// Prints the report or the error of a command, and returns the exit code.
pub(super) fn finish(outcome: LabResult<impl Into<CommandOutput>>) -> u8 {
    match outcome.map_err(|error| error.downcast::<super::node::run::NodeRunError>()) {
        Ok(report) => report.into().print(),
        Err(Ok(failure)) => super::exit::error(failure.exit_code(), format!("{failure}. Nothing was changed")),
        Err(Err(error)) => CommandOutput::error(error).print(),
    }
}

/// Creates a usage error.
fn usage(text: impl Into<String>) -> super::node::run::NodeRunError {
    super::node::run::NodeRunError::Options(mutirao_cli_support::options::OptionError(text.into()))
}
