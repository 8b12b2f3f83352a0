//! Keeps the nodes of one machine of a lab running. `src/cli/lab` has the commands, and [`mutirao_lab`] the members.
//!
//! The commands, the supervisor and the nodes share only the files and locks of one directory, so each can crash or be
//! upgraded while the others continue. Processes of earlier releases read the same files.
//!
//! The supervisor writes the wanted [revision](machine::Machine::revision) of each node to `NODE.wanted`, and starts a
//! node whenever none holds `NODE.lock`. A node follows a new revision, or stops by itself. So no process ids are
//! stored, and a new supervisor takes over running nodes without disturbing their jobs. A failed node leaves
//! `NODE.failed`.
//!
//! ```text
//!   machine      what this machine is, and the command lines of its nodes;  protection: their credentials
//!   planner      decides when processes start and stop;  driver: carries that out;  rounds: the periodic tasks
//!   supervised   the side of a node;  watchdog: when it replaces a supervisor that has died
//!   readiness    how `up` waits for a node;  waiting: the jobs that postpone a restart
//!   launch       starts the supervisor;  autostart: after a reboot;  log_file: the common log
//!   lifetime     a worker that ends by itself;  clones: machines from one disk image
//!   variables    the environment of jobs;  local_disk: their place if the home directory is on the network
//!   slurm        a login node, whose workers run in allocations
//! ```
//!
//! An error that a caller acts on has a type. The others are messages for the user.

pub mod autostart;
pub mod clones;
mod driver;
pub mod launch;
pub mod lifetime;
pub mod local_disk;
mod log_file;
pub mod machine;
mod planner;
pub mod protection;
pub mod readiness;
mod rounds;
pub mod slurm;
pub mod supervised;
pub mod variables;
pub mod waiting;
mod watchdog;

use std::ffi::OsString;
use std::time::Duration;

use mutirao_builders::setup::Setup;
use mutirao_core::Ends;
use mutirao_lab::Outcome;
use mutirao_runtime::inside::Controls;

pub use self::driver::{run, shut_down};

/// The name of the lock that a running supervisor holds.
pub const SUPERVISOR: &str = "supervisor";

/// What this crate needs from the command line, which defines the options of nodes.
#[derive(Clone, Copy)]
pub struct Cli {
    /// The environment variables that set an option of a master or worker.
    pub option_variables: fn() -> Vec<OsString>,
    /// Parses the arguments of a worker, beginning with its subcommand. It ignores environment variables.
    pub parse_worker: fn(Vec<String>) -> Outcome<WorkerOptions>,
    /// Tells a running worker when to end, given how much of `--end-after` has passed.
    pub apply_ends: fn(Ends, Duration, &Controls),
}

/// The parsed command line of a worker.
pub struct WorkerOptions {
    pub setup: Setup,
    /// `None` if the worker never ends by itself.
    pub ends: Option<Ends>,
}
