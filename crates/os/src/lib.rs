//! Operating system services for both clients and nodes: clocks, the state directory, file stamps, atomic file
//! replacement, walks, inotify, permissions, inherited signals, and the program's name.
//!
//! This crate depends on `primitives`. Code that only an event loop needs is in `runtime`, and process trees are in
//! `process`.

mod clocks;
mod directories;
pub mod fingerprints;
pub mod inotify;
mod network_disks;
pub mod observed;
mod permissions;
mod program;
mod removal;
mod replacement;
#[cfg(unix)]
mod signals;
mod spaces;
mod stamp;
mod versions;
mod walk;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use clocks::{now, wall_clock};
pub use directories::{
    MissingVariable, create_dir, create_scratch_dir, disk_space, filesystem_type, is_on_cluster_filesystem,
    is_on_network, is_on_nfs, local_directory, needs_ticket, no_state_directory, state_directory, sync_dir, sync_file,
    sync_file_data,
};
pub use network_disks::{MAX_REFRESHED, current_entry, current_metadata, disk_time, refresh_tree};
pub use permissions::{copy_extended_attributes, has_own_acl, is_write_protected, make_stdout_private, user_id};
pub use program::{InvokedName, PROGRAM};
pub use removal::remove_all;
pub use replacement::{CommitMode, replace, replace_private};
#[cfg(unix)]
pub use signals::is_ignored;
pub use spaces::{directory_without_spaces, place_without_spaces};
pub use stamp::{FileStamp, nanoseconds_of, shows_changes};
pub use versions::version_of;
pub use walk::{walk, walk_error};

/// Lets this process outlive the terminal in which it was started.
pub fn detach_from_terminal() {
    // This fails for a process group leader, such as a systemd service, which has no terminal anyway.
    #[cfg(unix)]
    let _ = rustix::process::setsid();
}

/// The process's umask, once it is known. It can be read only by setting it, which other threads would notice.
static UMASK: Mutex<Option<u16>> = Mutex::new(None);

/// The process's umask. 0 on Windows.
pub fn umask() -> u16 {
    *locked(&UMASK).get_or_insert_with(|| {
        let mask = replace_umask(0o077);
        replace_umask(mask);
        mask
    })
}

/// Sets the umask, which later children inherit, and returns the previous one. Does nothing on Windows.
pub fn set_umask(mask: u16) -> u16 {
    let mut known = locked(&UMASK);
    *known = cfg!(unix).then_some(mask);
    replace_umask(mask)
}

fn replace_umask(_mask: u16) -> u16 {
    #[cfg(unix)]
    return rustix::process::umask(rustix::fs::Mode::from_raw_mode(_mask as _)).as_raw_mode() as _;
    #[cfg(not(unix))]
    0
}

/// Locks a mutex, ignoring poisoning: a panic in one thread should not make all others fail too.
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
