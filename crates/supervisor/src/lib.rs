//! The supervisor, which keeps the nodes on a lab machine running. The commands are in `src/cli/lab`, and lab
//! membership is in [`mutirao_lab`].
//!
//! The commands, the supervisor and the nodes communicate only through files and locks in the lab directory, so each
//! can crash or be upgraded independently. During an upgrade, the processes that still run read the same files.
//!
//! The supervisor writes each node's desired [revision](machine::MachineConfig::revision) (a hash of its configuration)
//! to `NODE.wanted`, and starts the node whenever nothing holds `NODE.lock`. A node either applies a new revision or
//! exits. No process ids are stored, so a new supervisor adopts running nodes without disturbing their jobs. A node
//! that fails leaves `NODE.failed`.
//!
//! ```text
//!   machine      the machine's configuration and node command lines;  credential_options: their credentials
//!   change       how a command changes that configuration;  gpus: which GPUs the worker offers
//!   other_hosts  labs of other host names in the same home directory;  backup: saves and restores a master
//!   planner      decides when processes start and stop;  driver: does the I/O;  periodic: background tasks
//!   supervised   the node's side of supervision;  watchdog: when a node restarts a dead supervisor
//!   readiness    how `up` waits for a node;  waiting: the jobs that postpone a restart
//!   launch       starts the supervisor;  autostart: starts it after a reboot;  log_file: the shared log
//!   lifetime     workers with a limited lifetime;  clones: machines cloned from one disk image
//!   variables    the job environment;  local_disk: local storage if the home directory is on the network
//!   presence     asks a master which members are absent
//!   slurm        a login node, whose workers run in allocations
//!   ssh          adds and upgrades other machines
//! ```
//!
//! Errors that callers handle have their own types. All others are messages for the user.

mod autostart;
pub mod backup;
pub mod change;
pub mod clones;
pub mod credential_options;
mod driver;
pub mod gpus;
mod launch;
pub mod lifetime;
pub mod local_disk;
mod log_file;
pub mod machine;
pub mod other_hosts;
mod periodic;
mod planner;
pub mod presence;
mod readiness;
pub mod slurm;
pub mod ssh;
pub mod supervised;
pub mod variables;
pub mod waiting;
mod watchdog;

use std::ffi::OsString;
use std::time::Duration;

use mutirao_builders::setup::Setup;
use mutirao_core::LifetimeLimits;
use mutirao_lab::LabResult;
use mutirao_runtime::in_process::NodeControls;

pub use self::driver::{run, shut_down};

/// The name of the lock that a running supervisor holds.
pub const SUPERVISOR: &str = "supervisor";

/// Callbacks into the command line crate, which defines the options of nodes.
#[derive(Clone, Copy)]
pub struct CliHooks {
    /// The environment variables that set an option of a master or worker.
    pub option_variables: fn() -> Vec<OsString>,
    /// Parses the arguments of a worker, beginning with its subcommand. It ignores environment variables.
    pub parse_worker: fn(Vec<String>) -> LabResult<WorkerOptions>,
    /// Applies the lifetime limits to a running worker, given how much of `--end-after` has elapsed.
    pub apply_lifetime: fn(LifetimeLimits, Duration, &NodeControls),
}

/// The parsed command line of a worker.
pub struct WorkerOptions {
    pub setup: Setup,
    /// The worker's lifetime limits, or `None` if it runs indefinitely.
    pub lifetime: Option<LifetimeLimits>,
}
