//! The denials that are known not to change a result. All others count, so an omission here costs only a rerun.

use std::path::Path;
use std::{env, fs};

use super::caller::Caller;
use super::locked;
use crate::confine::Cell;

/// Programs read these paths, and what is below them, and work as well without.
#[rustfmt::skip]
const OPTIONAL_READS: &[&str] = &[
    // Directory services. The command's own account is added to `/etc/passwd`.
    "/run/systemd/userdb", "/var/lib/sss/mc",
];

/// The same for paths that they change or connect to.
#[rustfmt::skip]
const OPTIONAL_WRITES: &[&str] = &[
    "/var/cache/fontconfig",
    // Directory services, and the system log.
    "/run/nscd", "/run/systemd/userdb", "/var/lib/sss/pipes", "/run/nslcd", "/dev/log", "/run/systemd/journal",
];

/// Programs do without the caches and scratch directories whose names begin like this.
const OPTIONAL_NAMES: [&str; 3] = ["hsperfdata_", "joblib_memmapping_folder_", ".X11-unix"];

/// Libraries that probe the machine when they start: the library, and the start and the end of the path.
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

fn has_loaded(caller: &Caller<'_>, library: &str) -> bool {
    fs::read_to_string(caller.in_proc("maps")).is_ok_and(|maps| maps.contains(library))
}

/// Whether the caller works as well if this system call does not exist.
pub(super) fn has_fallback(caller: &Caller<'_>, number: libc::c_long, [first, second, ..]: [u64; 5]) -> bool {
    match number {
        // Open MPI tries one private page, and then chooses another kind of shared memory.
        libc::SYS_shmget => {
            first == 0 && second == rustix::param::page_size() as u64 && has_loaded(caller, "/libopen-pal")
        }
        // These poll instead.
        libc::SYS_inotify_init1 | libc::SYS_inotify_add_watch => matches!(&*caller.program(), "gpg-agent" | "tail"),
        // libuv falls back to epoll and threads.
        libc::SYS_io_uring_setup => {
            ["/libuv.", "/bin/node", "/libjulia", "/uvloop/"].iter().any(|it| has_loaded(caller, it))
        }
        // Go tests the call with the signal 0.
        libc::SYS_pidfd_send_signal => second == 0,
        _ => false,
    }
}

/// Before it reads any file, Java creates three TCP sockets to see what the system supports.
pub(super) fn is_probing_sockets(caller: &Caller<'_>, family: i32) -> bool {
    let earlier = locked(&caller.task.record).count_socket(caller.call.pid);
    [libc::AF_INET, libc::AF_INET6, libc::AF_INET].get(earlier) == Some(&family) && has_loaded(caller, "/libjvm.")
}

/// hwloc looks for GPUs on the first ten X displays.
pub(super) fn is_probing_displays(caller: &Caller<'_>, port: u16) -> bool {
    (6000..6010).contains(&port) && has_loaded(caller, "/libhwloc")
}

/// Whether a command gets the same result without reading or changing this path, which has no links.
pub(super) fn is_optional(caller: &Caller<'_>, path: &Path, writes: bool) -> bool {
    let cell = &caller.task.cell;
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
        || cell.devices.iter().any(|device| is_other_gpu(device))
        || is_library_search(cell, path)
        // After `os-release`, Python's `distro` looks for older files of that kind. pip does so at each start.
        || (path == Path::new("/etc") && locked(&caller.task.record).asker_of_release == caller.call.pid && caller.program().starts_with("python"))
        // Julia touches a compiled module to mark it as used.
        || (writes && path.extension() == Some("ji".as_ref()))
        || PROBES.iter().any(|(library, start, end)| path.starts_with(start) && path.ends_with(end) && has_loaded(caller, library))
}

/// The loader searches the worker's `LD_LIBRARY_PATH` for every program. A guest would not have those libraries in its
/// own lab either.
pub(super) fn is_library_search(cell: &Cell, path: &Path) -> bool {
    let is_library = path.file_name().is_some_and(|name| name.to_string_lossy().contains(".so"));
    let dir = if is_library && cell.is_guest { path.parent() } else { Some(path) };
    env::var_os("LD_LIBRARY_PATH").is_some_and(|list| env::split_paths(&list).any(|searched| Some(&*searched) == dir))
}
