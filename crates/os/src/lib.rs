//! What both clients and nodes need of the operating system: clocks, the directory for state, and inherited signals.
//!
//! It uses `wire`. What only an event loop needs is in `runtime`, and process trees are in `process`.

mod clocks;
mod directories;
mod removal;
#[cfg(unix)]
mod signals;
mod versions;

pub use clocks::{now, wall_clock};
pub use directories::{create_dir, create_scratch_dir, is_on_network, state_directory, sync_dir};
pub use removal::remove_all;
#[cfg(unix)]
pub use signals::is_ignored;
pub use versions::{current_metadata, version_of};

/// Lets this process outlive the terminal in which it was started.
pub fn leave_terminal() {
    // This fails for the leader of a group, such as a service of systemd, which has no terminal.
    #[cfg(unix)]
    let _ = rustix::process::setsid();
}
