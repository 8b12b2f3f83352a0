//! What both clients and nodes need of the operating system: clocks, the directory for state, and inherited signals.
//!
//! It uses `wire`. What only an event loop needs is in `runtime`, and process trees are in `service`.

mod clocks;
mod directories;
#[cfg(unix)]
mod signals;

pub use clocks::{now, wall_clock};
pub use directories::{create_dir, create_scratch_dir, state_directory, sync_dir};
#[cfg(unix)]
pub use signals::is_ignored;
