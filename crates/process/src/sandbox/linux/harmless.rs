//! An allowlist of sandbox denials that are known not to affect a command's result. Any other denial is a violation, so
//! a denial that is missing from this list only causes the job to be rerun in its own lab.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::{env, fs};

use rustix::process::geteuid;

use super::caller::SyscallCaller;
use super::locked;
use crate::sandbox::SandboxSpec;

/// The account's home directory according to `/etc/passwd`, which Java uses instead of `HOME`.
static ACCOUNT_HOME: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
    let id = geteuid().as_raw().to_string();
    let table = fs::read_to_string("/etc/passwd").ok()?;
    let entry = table.lines().find(|line| line.split(':').nth(2) == Some(&id))?;
    entry.split(':').nth(5).map(PathBuf::from).filter(|home| home.parent().is_some())
});

/// Paths that programs try to read, including their contents, but do not need.
#[rustfmt::skip]
const OPTIONAL_READS: &[&str] = &[
    // Directory services. The command's own account is added to `/etc/passwd`.
    "/run/systemd/userdb", "/var/lib/sss/mc",
];

/// Paths that programs try to change or connect to, but do not need.
#[rustfmt::skip]
const OPTIONAL_WRITES: &[&str] = &[
    // Directory services, and the system log.
    "/run/nscd", "/run/systemd/userdb", "/var/lib/sss/pipes", "/run/nslcd", "/dev/log", "/run/systemd/journal",
];

/// Name prefixes of caches and scratch directories that programs do not need.
const OPTIONAL_NAMES: [&str; 3] = ["hsperfdata_", "joblib_memmapping_folder_", ".X11-unix"];

/// Paths that libraries probe at startup, as (library, path prefix, path suffix).
const PROBES: [(&str, &str, &str); 9] = [
    ("/libproc", "/proc", "environ"),
    ("/libjvm.", "/proc", "coredump_filter"),
    ("/libjulia", "/proc", "mem"),
    ("/libgromacs", "/sys/fs/cgroup", "cgroup.procs"),
    ("/libopen-pal", "/dev", "/dev"),
    ("/libomp", "/tmp", "/tmp"),
    ("/libomp", "/dev/shm", "/dev/shm"),
    ("/libiomp", "/tmp", "/tmp"),
    ("/libiomp", "/dev/shm", "/dev/shm"),
];

fn has_loaded(caller: &SyscallCaller<'_>, library: &str) -> bool {
    fs::read_to_string(caller.proc_path("maps")).is_ok_and(|maps| maps.contains(library))
}

/// Whether the calling program is known to work without this system call.
pub(super) fn has_fallback(caller: &SyscallCaller<'_>, number: libc::c_long, [first, second, ..]: [u64; 5]) -> bool {
    match number {
        // Open MPI tries one private page, and then chooses another kind of shared memory.
        libc::SYS_shmget => {
            first == 0 && second == rustix::param::page_size() as u64 && has_loaded(caller, "/libopen-pal")
        }
        // These programs fall back to polling.
        libc::SYS_inotify_init1 | libc::SYS_inotify_add_watch => matches!(&*caller.program(), "gpg-agent" | "tail"),
        // libuv falls back to epoll and threads.
        libc::SYS_io_uring_setup => {
            ["/libuv.", "/bin/node", "/libjulia", "/uvloop/"].iter().any(|it| has_loaded(caller, it))
        }
        // Go probes for this system call by sending signal 0.
        libc::SYS_pidfd_send_signal => second == 0,
        _ => false,
    }
}

/// Whether this `socket` call is one of the three TCP sockets that Java creates at startup, before it reads any file,
/// to see what the system supports.
pub(super) fn is_probing_sockets(caller: &SyscallCaller<'_>, family: i32) -> bool {
    let earlier = locked(&caller.state.violations).count_socket(caller.call.pid);
    [libc::AF_INET, libc::AF_INET6, libc::AF_INET].get(earlier) == Some(&family) && has_loaded(caller, "/libjvm.")
}

/// Whether this connection comes from hwloc, which looks for GPUs on the first ten X displays.
pub(super) fn is_probing_displays(caller: &SyscallCaller<'_>, port: u16) -> bool {
    (6000..6010).contains(&port) && has_loaded(caller, "/libhwloc")
}

/// Whether this is Java's font cache, or a directory that Java creates for it. Without it, Java asks fontconfig again.
fn is_font_cache(caller: &SyscallCaller<'_>, path: &Path) -> bool {
    let Some(cache) = ACCOUNT_HOME.as_ref().map(|home| home.join(".java/fonts")) else { return false };
    (path.starts_with(&cache) || cache.ancestors().take(3).any(|above| above == path))
        && has_loaded(caller, "/libfontmanager.")
}

/// Whether a command produces the same result without access to this canonical path.
pub(super) fn is_optional(caller: &SyscallCaller<'_>, path: &Path, writes: bool) -> bool {
    let sandbox = &caller.state.sandbox;
    let listed = if writes { OPTIONAL_WRITES } else { OPTIONAL_READS };
    let is_cache =
        |name: &str| OPTIONAL_NAMES.iter().any(|start| name.starts_with(start)) || (writes && name == "__pycache__");
    // Drivers try all GPUs, including those of other jobs.
    let is_other_gpu = |device: &Path| {
        let family = |path: &Path| path.file_name()?.as_encoded_bytes().first_chunk::<4>().copied();
        device.parent() == path.parent() && family(device) == family(path)
    };
    listed.iter().any(|known| path.starts_with(known))
        || path.iter().filter_map(|name| name.to_str()).any(is_cache)
        || sandbox.devices.iter().any(|device| is_other_gpu(device))
        || is_library_search(sandbox, path)
        // Listing the account's home directory is not harmless.
        || ((writes || ACCOUNT_HOME.as_deref() != Some(path)) && is_font_cache(caller, path))
        // After `os-release`, Python's `distro` scans `/etc` for legacy release files. pip does this on every start.
        || (path == Path::new("/etc") && locked(&caller.state.violations).os_release_reader == caller.call.pid && caller.program().starts_with("python"))
        // fontconfig does without its cache, be it the system's or that of a conda environment.
        || (writes && path.ancestors().any(|dir| dir.ends_with("var/cache/fontconfig")))
        // Julia touches a compiled module to mark it as used.
        || (writes && path.extension() == Some("ji".as_ref()))
        || PROBES.iter().any(|(library, start, end)| path.starts_with(start) && path.ends_with(end) && has_loaded(caller, library))
}

/// Whether this access is the dynamic loader searching the worker's `LD_LIBRARY_PATH`, as it does for every program.
/// Denying it is harmless for a guest job, which would not find this worker's libraries in its own lab either.
pub(super) fn is_library_search(sandbox: &SandboxSpec, path: &Path) -> bool {
    let is_library = path.file_name().is_some_and(|name| name.to_string_lossy().contains(".so"));
    let dir = if is_library && sandbox.is_guest { path.parent() } else { Some(path) };
    env::var_os("LD_LIBRARY_PATH").is_some_and(|list| env::split_paths(&list).any(|searched| Some(&*searched) == dir))
}
