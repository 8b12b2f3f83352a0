//! Opens for a confined command what Landlock has no rule for: the entries of its own processes in `/proc`, the parts of
//! `/proc` and `/sys` that describe the machine, and tables of names that know its user and its host.
//!
//! A rule binds to an inode, which `/proc` makes anew at any time, and it allows all that is below.

use std::io::{Seek, Write};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::{env, fs};

use rustix::fs::{CWD, MemfdFlags, Mode, OFlags, ResolveFlags, fstat, memfd_create, open, openat2};
use rustix::process::{getegid, geteuid};

use super::broker::check_member;
use super::caller::path_of;
use super::{namespaces, sessions};
use crate::confine::Cell;

const OF_MACHINE: &str = "cpuinfo meminfo stat loadavg uptime version filesystems vmstat swaps zoneinfo cgroups \
                          devices modules partitions diskstats pressure";

/// What tools such as `ps` read of any process. Links such as `/etc/mtab` lead here too when the broker follows them.
const OF_GUARD: &str = "stat statm status cmdline comm cgroup mounts mountinfo net";

fn lists(names: &str, name: &str) -> bool {
    names.split(' ').any(|known| known == name)
}

/// Opens the file at this path without links, if it is one of those.
pub(super) fn open_for(cell: &Cell, path: &Path, flags: OFlags) -> Option<OwnedFd> {
    if !path.starts_with("/proc") && !path.starts_with("/sys") {
        return None;
    }
    let names = Vec::from_iter(path.to_str()?.split('/').skip(1));
    if names == ["proc"] && !namespaces::is_inside() {
        return own_processes(cell);
    }
    // It is found first, so that its process cannot be replaced after the check.
    let file = openat2(CWD, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::NO_SYMLINKS).ok()?;
    let writes = flags.intersects(OFlags::RWMODE);
    let is_allowed = match (names[0], names.get(1).and_then(|id| id.parse().ok())) {
        ("proc", Some(id)) => is_of_command(cell, id, &names[2..], writes),
        // A worker that runs as root could read more.
        _ => !writes && describes_machine(cell, &names) && fstat(&file).ok()?.st_mode & libc::S_IROTH != 0,
    };
    let how = (flags & (OFlags::RWMODE | OFlags::DIRECTORY)) | OFlags::NONBLOCK | OFlags::CLOEXEC;
    if is_allowed { open(path_of(&file), how, Mode::empty()).ok() } else { None }
}

/// A directory that stands for `/proc` in a listing, and has only the command's processes.
fn own_processes(cell: &Cell) -> Option<OwnedFd> {
    let dir = cell.scratch.join("proc");
    fs::create_dir_all(&dir).ok()?;
    for ended in fs::read_dir(&dir).ok()?.flatten().filter(|link| !link.path().exists()) {
        fs::remove_file(ended.path()).ok()?;
    }
    for id in sessions::all().filter(|id| check_member(*id).is_ok()) {
        // This fails if an earlier listing has made the link.
        let _ = std::os::unix::fs::symlink(format!("/proc/{id}"), dir.join(id.to_string()));
    }
    fs::File::open(dir).ok().map(OwnedFd::from)
}

fn is_of_command(cell: &Cell, id: i32, names: &[&str], writes: bool) -> bool {
    let name = match names {
        ["task", _, name, ..] | [name, ..] => Some(*name),
        [] => None,
    };
    match name {
        Some("mem" | "pagemap") => false,
        Some("net") if !cell.has_own_loopback() => false,
        // Drivers of GPUs name their threads.
        _ if writes => name == Some("comm") && check_member(id).is_ok(),
        _ if id.unsigned_abs() == std::process::id() => name.is_none_or(|name| lists(OF_GUARD, name)),
        _ => check_member(id).is_ok(),
    }
}

fn describes_machine(cell: &Cell, names: &[&str]) -> bool {
    match names {
        ["proc"] => true,
        ["proc", "sys", "vm" | "fs" | "kernel" | "crypto", ..] | ["proc", "sys", "net", "core", ..] => true,
        ["proc", "sys", "net", ..] => cell.has_own_loopback(),
        ["proc", "driver", ..] => !cell.devices.is_empty(),
        ["proc", name, ..] => lists(OF_MACHINE, name),
        // The names and members of control groups would show the owner's programs.
        ["sys", "fs", "cgroup", .., name] => {
            let controller = name.split_once('.').map_or("", |(controller, _)| controller);
            lists("cpu cpuacct cpuset memory pids", controller) || *name == "cgroup.controllers"
        }
        ["sys", "kernel", "mm", ..] | ["sys"] => true,
        ["sys", name, ..] => lists("devices bus class block dev module", name),
        _ => false,
    }
}

/// A copy of `/etc/passwd`, `/etc/group` or `/etc/hosts` with the line that the command lacks, if it lacks one. It can
/// ask neither a directory service such as LDAP nor a name server.
pub(super) fn completed_table(cell: &Cell, path: &Path) -> Option<OwnedFd> {
    let with_id = |id: u32, rest: String| {
        let table = fs::read_to_string(path).ok()?;
        let is_known = table.lines().any(|line| line.split(':').nth(2) == Some(&id.to_string()));
        if is_known { None } else { Some(format!("{}:x:{id}:{rest}\n{table}", env::var("USER").ok()?)) }
    };
    let text = match path.to_str()? {
        "/etc/passwd" => {
            with_id(geteuid().as_raw(), format!("{}::{}:/bin/sh", getegid().as_raw(), cell.home.display()))?
        }
        "/etc/group" => with_id(getegid().as_raw(), String::new())?,
        "/etc/hosts" if cell.has_own_loopback() => {
            let host = fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
            format!("127.0.0.1 localhost\n::1 localhost\n127.0.0.1 {host}")
        }
        _ => return None,
    };
    copy_of(path, text.as_bytes())
}

/// A file in memory that stands for the one at `path`. Some programs ignore settings that everybody could change.
pub(super) fn copy_of(path: &Path, bytes: &[u8]) -> Option<OwnedFd> {
    let mut copy = fs::File::from(memfd_create("copy", MemfdFlags::CLOEXEC).ok()?);
    copy.write_all(bytes).and_then(|()| copy.rewind()).ok()?;
    if let Ok(original) = path.metadata() {
        copy.set_permissions(original.permissions()).ok()?;
        copy.set_modified(mutirao_os::Stamp::of(&original).modified).ok()?;
    }
    Some(copy.into())
}
