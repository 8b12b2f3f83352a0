//! Keeps the nodes of one machine of a lab running. `src/cli/lab` has the commands, and [`mutirao_lab`] the members.

pub mod autostart;
pub mod clones;
pub mod lifetime;
pub mod local_disk;
pub mod machine;
pub mod protection;
pub mod slurm;
pub mod supervised;
pub mod supervisor;
pub mod variables;
pub mod waiting;

use std::ffi::OsString;
use std::time::Duration;

use mutirao_builders::setup::Setup;
use mutirao_core::Ends;
use mutirao_lab::Outcome;
use mutirao_runtime::inside::Controls;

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

fn lists(list: &str, name: &str) -> bool {
    list.split(' ').any(|word| word == name)
}
