//! What both clients and nodes need of the operating system: clocks, the directory for state, file stamps, atomic
//! replacement of files, permissions, inherited signals, and the program's name.
//!
//! It uses `wire`. What only an event loop needs is in `runtime`, and process trees are in `process`.

mod clocks;
mod directories;
mod permissions;
mod program;
mod removal;
mod replacement;
#[cfg(unix)]
mod signals;
mod stamp;
pub mod surroundings;
mod versions;

pub use clocks::{now, wall_clock};
pub use directories::{
    create_dir, create_scratch_dir, disk_space, is_on_cluster_disk, is_on_network, local_directory, needs_ticket,
    state_directory, sync_dir,
};
pub use permissions::{copy_extended_attributes, is_write_protected, user_id};
pub use program::{PROGRAM, Program};
pub use removal::remove_all;
pub use replacement::{Commit, exchange, rename_new, replace, replace_private};
#[cfg(unix)]
pub use signals::is_ignored;
pub use stamp::{Stamp, nanoseconds_of, shows_changes};
pub use versions::{current_metadata, version_of};

/// Lets this process outlive the terminal in which it was started.
pub fn leave_terminal() {
    // This fails for the leader of a group, such as a service of systemd, which has no terminal.
    #[cfg(unix)]
    let _ = rustix::process::setsid();
}

/// The permissions that new files of this process do not get. 0 on Windows.
pub fn umask() -> u16 {
    // It can be read only by setting it.
    let mask = set_umask(0o077);
    set_umask(mask);
    mask
}

/// Sets these permissions, also for later children, and returns the previous ones. Does nothing on Windows.
pub fn set_umask(_mask: u16) -> u16 {
    #[cfg(unix)]
    return rustix::process::umask(rustix::fs::Mode::from_raw_mode(_mask as _)).as_raw_mode() as _;
    #[cfg(not(unix))]
    0
}
