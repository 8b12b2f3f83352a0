//! Limits the number of malloc arenas, so that this program works under an address space limit such as `ulimit -v`.
//!
//! glibc reserves a 64 MiB arena per thread, up to eight per core, which can leave no address space for new threads.
//! Safe code can only change this through an environment variable that is read at startup.

use std::env;
use std::process::Command;

const ARENA_MAX_VAR: &str = "MALLOC_ARENA_MAX";

/// Set if [`ARENA_MAX_VAR`] was set by this program rather than by the user.
const MARKER_VAR: &str = "MUTIRAO_FEW_ARENAS";

/// Re-executes this program with fewer malloc arenas if its address space is limited. Call it before reading any input.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub fn restart_if_limited() {
    use std::os::unix::process::CommandExt;

    use rustix::process::{Resource, getrlimit};

    if getrlimit(Resource::As).current.is_none()
        || [ARENA_MAX_VAR, MARKER_VAR].iter().any(|it| env::var_os(it).is_some())
    {
        return;
    }
    let mut args = env::args_os();
    if let Some((path, name)) = env::current_exe().ok().zip(args.next()) {
        // If the `exec` fails, carry on: the limit may still be high enough.
        let _ = crate::loader::command(&path).arg0(name).args(args).env(ARENA_MAX_VAR, "2").env(MARKER_VAR, "1").exec();
    }
}

/// Restores the default number of arenas for a child, because programs with many busy threads are slow with few arenas.
pub fn restore_for(command: &mut Command) {
    if env::var_os(MARKER_VAR).is_some() {
        command.env_remove(ARENA_MAX_VAR).env_remove(MARKER_VAR);
    }
}
