//! Keeps this program within a limit of its address space, such as `ulimit -v`.
//!
//! The allocator of glibc reserves an arena of 64 MiB for each thread, up to eight for each core, until no thread can
//! start any more. Safe code can change that only through a variable that is read when the program starts.

use std::env;
use std::process::Command;

const ARENAS: &str = "MALLOC_ARENA_MAX";

/// Present if [`ARENAS`] was set by this program, and not by its user.
const OWN_CHOICE: &str = "MUTIRAO_FEW_ARENAS";

/// Starts this program anew with few arenas if its address space is limited. Call it before anything is read.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub fn restart_if_limited() {
    use std::os::unix::process::CommandExt;

    use rustix::process::{Resource, getrlimit};

    if getrlimit(Resource::As).current.is_none() || [ARENAS, OWN_CHOICE].iter().any(|it| env::var_os(it).is_some()) {
        return;
    }
    let mut words = env::args_os();
    if let Some((path, name)) = env::current_exe().ok().zip(words.next()) {
        // If this fails, the limit may still be high enough.
        let _ = crate::loader::command(&path).arg0(name).args(words).env(ARENAS, "2").env(OWN_CHOICE, "1").exec();
    }
}

/// Leaves a child its usual arenas, because programs with many busy threads are slow with few.
pub fn restore_for(command: &mut Command) {
    if env::var_os(OWN_CHOICE).is_some() {
        command.env_remove(ARENAS).env_remove(OWN_CHOICE);
    }
}
