//! Gives a watchdog's commands their own `/tmp`, `/dev/shm`, pseudo-terminals, process ids and loopback.
//!
//! ```text
//!   parent ──> a process that creates the namespaces, and waits ──> watchdog, as their PID 1 ──> command
//! ```
//!
//! The namespaces only provide private resources; Landlock and the seccomp filter protect the machine owner. The user
//! id is unchanged. Only the watchdog's main thread has capabilities, valid only inside the namespaces, and it mounts
//! each command's directories. The namespaces belong to the watchdog, which reuses them, because making them takes
//! longer than a short command.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Once, OnceLock};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, open, statvfs, statx};
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};
use rustix::process::{Signal, getegid, geteuid, set_parent_process_death_signal};
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, configure_capability_in_ambient_set, set_capabilities,
};

use super::caller::fd_path;
use crate::sandbox::SandboxSpec;

/// The directories of which each command gets a private instance, with their names in [`SandboxSpec::scratch`].
pub(super) const PRIVATE_DIRS: [(&str, &str); 2] = [("/tmp", "tmp"), ("/dev/shm", "shm")];

/// Descriptors of the host's [`PRIVATE_DIRS`] directories, which keep them accessible after they are mounted over.
static SHADOWED: OnceLock<Vec<OwnedFd>> = OnceLock::new();

static HAS_TERMINALS: OnceLock<bool> = OnceLock::new();

/// The mode of a directory that can be traversed, but neither listed nor changed.
pub(super) const TRAVERSE_ONLY: u32 = 0o111;

/// The maximum number of private pseudo-terminals.
const MAX_TERMINALS: usize = 64;

/// Linux reuses only process ids from this number on.
const FIRST_REUSED_PID: u64 = 300;

const NONE: Option<&str> = None;

/// Creates the namespaces for the next child of this process, which must be single-threaded.
pub(crate) fn create(has_network: bool) -> io::Result<()> {
    let user = geteuid().as_raw();
    let group = getegid().as_raw();
    let mut kinds = CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWPID;
    kinds.set(CloneFlags::CLONE_NEWNET, !has_network);
    unshare(kinds)?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
    fs::write("/proc/self/gid_map", format!("{group} {group} 1"))?;
    if !has_network {
        bring_up_loopback()?;
    }
    // These capabilities are needed to mount, and to measure directories that cannot be listed.
    let needed = CapabilitySet::SYS_ADMIN | CapabilitySet::DAC_READ_SEARCH;
    set_capabilities(None, CapabilitySets { inheritable: needed, ..capabilities(None)? })?;
    Ok(needed.iter().try_for_each(|one| configure_capability_in_ambient_set(one, true))?)
}

/// Brings up the loopback interface through netlink, because safe code cannot make the usual `ioctl`.
fn bring_up_loopback() -> io::Result<()> {
    let flags = (libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16;
    let header = [&32_u32.to_ne_bytes()[..], &libc::RTM_NEWLINK.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8]].concat();
    // An `ifinfomsg`: any family, interface 1, the new flags, and the mask of flags to change.
    let link = [0, 1, libc::IFF_UP, libc::IFF_UP].map(i32::to_ne_bytes).concat();
    let socket = net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
    net::send(&socket, &[header, link].concat(), SendFlags::empty())?;
    let mut answer = [0; 20];
    net::recv(&socket, &mut answer, RecvFlags::empty())?;
    match i32::from_ne_bytes([answer[16], answer[17], answer[18], answer[19]]) {
        0 => Ok(()),
        error => Err(io::Error::from_raw_os_error(-error)),
    }
}

/// Prepares the child of a process that has called [`create`].
pub(crate) fn init_child() -> io::Result<()> {
    if std::process::id() != 1 {
        return Err(io::Error::other("the sandbox could not get its own Linux namespaces"));
    }
    set_parent_process_death_signal(Some(Signal::KILL))?;
    mount(Some("proc"), "/proc", Some("proc"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC, NONE)?;
    let open_host_dir = |(dir, _): &(&str, &str)| match fs::canonicalize(dir)? == Path::new(dir) {
        true => open_path(dir.as_ref()),
        false => Err(io::Error::other(format!(
            "the sandbox cannot give commands a private {dir}, because that path contains a symbolic link"
        ))),
    };
    let host_dirs = PRIVATE_DIRS.iter().map(open_host_dir).collect::<io::Result<_>>()?;
    SHADOWED.get_or_init(|| host_dirs);
    HAS_TERMINALS.get_or_init(|| mount_terminals().is_ok());
    Ok(())
}

/// Mounts a private `devpts`. Its `max` option stops commands from exhausting the machine's pseudo-terminals.
fn mount_terminals() -> nix::Result<()> {
    let options = format!("newinstance,ptmxmode=0666,mode=0620,max={MAX_TERMINALS}");
    mount(Some("devpts"), "/dev/pts", Some("devpts"), MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC, Some(&*options))?;
    mount(Some("/dev/pts/ptmx"), "/dev/ptmx", NONE, MsFlags::MS_BIND, NONE)
}

/// The paths of the private pseudo-terminals, if there are any.
pub(super) fn terminals() -> &'static [&'static str] {
    if HAS_TERMINALS.get() == Some(&true) { &["/dev/ptmx", "/dev/pts"] } else { &[] }
}

/// Whether all private pseudo-terminals are in use.
pub(super) fn lacks_terminals() -> bool {
    // The directory also contains `ptmx`.
    !terminals().is_empty() && fs::read_dir("/dev/pts").is_ok_and(|entries| entries.count() > MAX_TERMINALS)
}

/// Makes the next process id the one at `seed / 2^32` of their range. Otherwise every namespace would hand out the same
/// ids, which scripts use as random seeds and in file names.
pub(super) fn set_next_pid(seed: u32) {
    let set = || {
        let limit: u64 = fs::read_to_string("/proc/sys/kernel/pid_max")?.trim().parse().map_err(io::Error::other)?;
        let last = FIRST_REUSED_PID + ((limit.saturating_sub(FIRST_REUSED_PID) * u64::from(seed)) >> 32);
        fs::write("/proc/sys/kernel/ns_last_pid", last.to_string())
    };
    if let Err(error) = set() {
        static WARNING: Once = Once::new();
        // A watchdog has no logger, but shares its worker's standard error.
        WARNING.call_once(|| {
            eprintln!("warning: sandboxed jobs may get equal process ids: cannot set kernel.ns_last_pid: {error}");
        });
        // Each thread uses up an id, which makes equal ids unlikely.
        for _ in 0..seed >> 24 {
            let _: io::Result<_> = std::thread::Builder::new().spawn(|| {}).map(|thread| thread.join());
        }
    }
}

/// Whether this watchdog runs in its own namespaces.
pub(super) fn is_inside() -> bool {
    SHADOWED.get().is_some()
}

/// A path to the host file that a private mount shadows at `path`. `None` if the path is not shadowed.
pub(super) fn shadowed(path: &Path) -> Option<PathBuf> {
    let below =
        |((dir, _), real): (&(&str, &str), _)| Some(Path::new(&fd_path(real)).join(path.strip_prefix(dir).ok()?));
    PRIVATE_DIRS.iter().zip(SHADOWED.get()?).find_map(below)
}

/// A path through which the watchdog can reach a host file, even while a command's mounts are in place.
pub(super) fn host_path(path: &Path) -> PathBuf {
    shadowed(path).unwrap_or_else(|| path.to_owned())
}

/// The host path of the file that the command sees at `path` in its private `/tmp` or `/dev/shm`.
pub(super) fn backing_path(sandbox: &SandboxSpec, path: &Path) -> Option<PathBuf> {
    PRIVATE_DIRS.iter().find_map(|(dir, name)| Some(sandbox.scratch.join(name).join(path.strip_prefix(dir).ok()?)))
}

fn open_path(path: &Path) -> io::Result<OwnedFd> {
    Ok(open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?)
}

/// The id of the mount through which a file was opened.
pub(super) fn mount_id(file: impl AsFd) -> rustix::io::Result<u64> {
    Ok(statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID)?.stx_mnt_id)
}

/// The paths that the command may use, but that its private `/tmp` and `/dev/shm` would hide. Parents come first.
fn paths_to_bind(sandbox: &SandboxSpec) -> Vec<&Path> {
    let all = sandbox.writable.iter().chain(&sandbox.shared).chain(&sandbox.devices).map(PathBuf::as_path);
    let hidden = all.filter(|path| PRIVATE_DIRS.iter().any(|(dir, _)| path.starts_with(dir)));
    Vec::from_iter(std::collections::BTreeSet::from_iter(hidden))
}

/// Mounts the private directories, and binds the host paths that the command needs into them. Returns the ids of the
/// mounts that contain only the command's files. Call [`unmount_all`] afterwards, even after an error.
pub(super) fn mount_all(sandbox: &SandboxSpec) -> io::Result<Vec<u64>> {
    let mut own = Vec::new();
    for (dir, name) in PRIVATE_DIRS {
        let source = host_path(&sandbox.scratch).join(name);
        fs::create_dir(&source)?;
        own.push(bind(&source, dir.as_ref())?);
    }
    let mut parents = Vec::new();
    for path in paths_to_bind(sandbox) {
        let source = host_path(path);
        let Ok(found) = source.metadata() else { continue };
        if !path.exists() {
            parents.extend(path.ancestors().skip(1).take_while(|ancestor| !ancestor.exists()));
            path.parent().map(fs::create_dir_all).transpose()?;
            if found.is_dir() { fs::create_dir(path)? } else { drop(File::create(path)?) }
        }
        let id = bind(&source, path)?;
        if sandbox.writable.iter().any(|dir| dir == path) {
            own.push(id);
        } else if !sandbox.devices.iter().any(|device| device == path) {
            // Remount the path read-only, because Landlock allows writing anywhere in the private `/tmp` and
            // `/dev/shm`. Keep `noexec`, which the kernel refuses to clear.
            let before = MsFlags::from_bits_truncate(statvfs(path)?.f_flag.bits()) & MsFlags::MS_NOEXEC;
            let read_only = MsFlags::MS_RDONLY | MsFlags::MS_NODEV | MsFlags::MS_NOSUID | before;
            mount(NONE, path, NONE, MsFlags::MS_REMOUNT | MsFlags::MS_BIND | read_only, NONE)?;
        }
    }
    // The worker's links beside the job's directory lead to the user's named paths.
    if let Some(workspace) = sandbox.workspace.as_deref().filter(|dir| parents.contains(dir)) {
        for entry in fs::read_dir(host_path(workspace))?.flatten() {
            if let Ok(target) = fs::read_link(entry.path()) {
                std::os::unix::fs::symlink(target, workspace.join(entry.file_name()))?;
            }
        }
    }
    // The parents of the mount points have the names of host directories, but not their contents. Make listing them
    // fail, so that they do not seem to be empty.
    parents.into_iter().try_for_each(|dir| fs::set_permissions(dir, Permissions::from_mode(TRAVERSE_ONLY)))?;
    Ok(own)
}

/// Creates a private, non-recursive bind mount, because submounts would not be read-only. Fails if `source` has
/// submounts.
fn bind(source: &Path, target: &Path) -> io::Result<u64> {
    mount(Some(source), target, NONE, MsFlags::MS_BIND, NONE)
        .and_then(|()| mount(NONE, target, NONE, MsFlags::MS_PRIVATE, NONE))
        .map_err(|error| io::Error::other(format!("cannot mount {}: {}", target.display(), error.desc())))?;
    Ok(mount_id(open_path(target)?)?)
}

pub(super) fn unmount_all() {
    for (dir, _) in PRIVATE_DIRS {
        // The loop ends at the host's own mounts, which the kernel refuses to unmount.
        while umount2(dir, MntFlags::MNT_DETACH).is_ok() {}
    }
}
