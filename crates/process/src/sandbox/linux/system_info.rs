//! Opens the files that Landlock rules cannot cover for a sandboxed command: its own entries in `/proc`, the parts of
//! `/proc` and `/sys` that describe the machine, and versions of files in `/etc` that list its user and host.
//!
//! A Landlock rule is bound to an inode, which `/proc` may recreate at any time, and it allows everything below it.

use std::io::{Seek, Write};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::{env, fs};

use rustix::fs::{CWD, MemfdFlags, Mode, OFlags, ResolveFlags, fstat, memfd_create, open, openat2};
use rustix::process::{getegid, geteuid};

use super::broker::check_member;
use super::caller::fd_path;
use super::{namespaces, sessions};
use crate::sandbox::SandboxSpec;

const MACHINE_ENTRIES: &str = "cpuinfo meminfo stat loadavg uptime version filesystems vmstat swaps zoneinfo cgroups \
                          devices modules partitions diskstats pressure";

/// The watchdog's `/proc` entries that are readable, because tools such as `ps` read them for every process. Links such
/// as `/etc/mtab` also resolve to them when the broker follows them.
const WATCHDOG_ENTRIES: &str = "stat statm status cmdline comm cgroup mounts mountinfo net";

fn list_contains(names: &str, name: &str) -> bool {
    names.split(' ').any(|known| known == name)
}

/// Opens a canonical path in `/proc` or `/sys`, if the command is allowed to access it.
pub(super) fn open_if_allowed(sandbox: &SandboxSpec, path: &Path, flags: OFlags) -> Option<OwnedFd> {
    if !path.starts_with("/proc") && !path.starts_with("/sys") {
        return None;
    }
    let names = Vec::from_iter(path.to_str()?.split('/').skip(1));
    if names == ["proc"] && !namespaces::is_inside() {
        return filtered_proc_dir(sandbox);
    }
    // Open the file before checking it, so that the pid cannot be reused in between.
    let file = openat2(CWD, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::NO_SYMLINKS).ok()?;
    let writes = flags.intersects(OFlags::RWMODE);
    let is_allowed = match (names[0], names.get(1).and_then(|id| id.parse().ok())) {
        ("proc", Some(id)) => allows_process_entry(sandbox, id, &names[2..], writes),
        // Require world-readable files, because a worker that runs as root could read more.
        _ => !writes && describes_machine(sandbox, &names) && fstat(&file).ok()?.st_mode & libc::S_IROTH != 0,
    };
    let how = (flags & (OFlags::RWMODE | OFlags::DIRECTORY)) | OFlags::NONBLOCK | OFlags::CLOEXEC;
    if is_allowed { open(fd_path(&file), how, Mode::empty()).ok() } else { None }
}

/// Opens a substitute for `/proc` that lists only the command's processes.
fn filtered_proc_dir(sandbox: &SandboxSpec) -> Option<OwnedFd> {
    let dir = sandbox.scratch.join("proc");
    fs::create_dir_all(&dir).ok()?;
    for ended in fs::read_dir(&dir).ok()?.flatten().filter(|link| !link.path().exists()) {
        fs::remove_file(ended.path()).ok()?;
    }
    for id in sessions::all_pids().filter(|id| check_member(*id).is_ok()) {
        // This fails if an earlier listing already created the symlink.
        let _ = std::os::unix::fs::symlink(format!("/proc/{id}"), dir.join(id.to_string()));
    }
    fs::File::open(dir).ok().map(OwnedFd::from)
}

fn allows_process_entry(sandbox: &SandboxSpec, id: i32, names: &[&str], writes: bool) -> bool {
    let name = match names {
        ["task", _, name, ..] | [name, ..] => Some(*name),
        [] => None,
    };
    match name {
        Some("mem" | "pagemap") => false,
        Some("net") if !sandbox.has_own_loopback() => false,
        // GPU drivers write `comm` to name their threads.
        _ if writes => name == Some("comm") && check_member(id).is_ok(),
        _ if id.unsigned_abs() == std::process::id() => name.is_none_or(|name| list_contains(WATCHDOG_ENTRIES, name)),
        _ => check_member(id).is_ok(),
    }
}

fn describes_machine(sandbox: &SandboxSpec, names: &[&str]) -> bool {
    match names {
        ["proc"] => true,
        ["proc", "sys", "vm" | "fs" | "kernel" | "crypto", ..] | ["proc", "sys", "net", "core", ..] => true,
        ["proc", "sys", "net", ..] => sandbox.has_own_loopback(),
        ["proc", "driver", ..] => !sandbox.devices.is_empty(),
        ["proc", name, ..] => list_contains(MACHINE_ENTRIES, name),
        // The names and members of cgroups would reveal what the machine owner is running.
        ["sys", "fs", "cgroup", .., name] => {
            let controller = name.split_once('.').map_or("", |(controller, _)| controller);
            list_contains("cpu cpuacct cpuset memory pids", controller) || *name == "cgroup.controllers"
        }
        ["sys", "kernel", "mm", ..] | ["sys"] => true,
        ["sys", name, ..] => list_contains("devices bus class block dev module", name),
        _ => false,
    }
}

/// A copy of `/etc/passwd`, `/etc/group` or `/etc/hosts` with the command's entry added, if that is missing. The
/// command cannot query DNS or a directory service such as LDAP.
pub(super) fn patched_etc_file(sandbox: &SandboxSpec, path: &Path) -> Option<OwnedFd> {
    let with_id = |id: u32, rest: String| {
        let table = fs::read_to_string(path).ok()?;
        let is_known = table.lines().any(|line| line.split(':').nth(2) == Some(&id.to_string()));
        if is_known { None } else { Some(format!("{}:x:{id}:{rest}\n{table}", env::var("USER").ok()?)) }
    };
    let text = match path.to_str()? {
        "/etc/passwd" => {
            with_id(geteuid().as_raw(), format!("{}::{}:/bin/sh", getegid().as_raw(), sandbox.home.display()))?
        }
        "/etc/group" => with_id(getegid().as_raw(), String::new())?,
        "/etc/hosts" if sandbox.has_own_loopback() => {
            let host = fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
            format!("127.0.0.1 localhost\n::1 localhost\n127.0.0.1 {host}")
        }
        _ => return None,
    };
    memory_file(path, text.as_bytes())
}

/// An in-memory substitute for the file at `path`. It keeps the permissions, because some programs ignore
/// world-writable configuration files.
pub(super) fn memory_file(path: &Path, bytes: &[u8]) -> Option<OwnedFd> {
    let mut copy = fs::File::from(memfd_create("copy", MemfdFlags::CLOEXEC).ok()?);
    copy.write_all(bytes).and_then(|()| copy.rewind()).ok()?;
    if let Ok(original) = path.metadata() {
        copy.set_permissions(original.permissions()).ok()?;
        copy.set_modified(mutirao_os::FileStamp::of(&original).modified).ok()?;
    }
    Some(copy.into())
}
