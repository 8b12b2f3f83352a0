//! `mutirao up`, `down`, `invite` and `join`: set up a secured cluster without root access or hand-written
//! configuration. See `docs/labs.md`. [`mutirao_lab`] manages the members and their credentials, and
//! [`mutirao_supervisor`] keeps the nodes running.
//!
//! ```text
//!   up, invite, join   the commands;  options: the master and worker options that they accept
//!   ssh                prints what `invite --ssh` has done
//!   leave              leaves the lab
//!   circles            the circle-related parts of these commands
//!   stored             lets all other commands find the lab
//!   revoked_jobs       the jobs of a revoked member
//! ```

mod circles;
pub(super) mod invite;
pub(super) mod join;
pub(super) mod leave;
pub(super) mod options;
mod revoked_jobs;
mod ssh;
pub(super) mod stored;
pub(super) mod up;

use std::fmt::Display;

use mutirao_cli_support::CommandError;
use mutirao_supervisor::CliHooks;

pub(super) const CLI: CliHooks = CliHooks {
    option_variables: options::variables,
    parse_worker: options::parse_worker,
    apply_lifetime: super::node::lifetime::apply,
};

/// What both sides are told when two labs become neighbours.
const WHEN_JOBS_LEAVE: &str = "Your jobs and their files go to a neighbour only if you submit them with --neighbours.";

/// An error in the command line, which a command finds before it changes anything.
fn refusal(cause: impl Display) -> CommandError {
    CommandError::usage(cause).before_any_change()
}
