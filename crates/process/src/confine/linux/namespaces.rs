//! Gives the commands of a guard their own `/tmp`, `/dev/shm`, pseudo-terminals, process ids and loopback.
//!
//! ```text
//!   owner ──> a process that makes the namespaces, and waits ──> guard, as process 1 in them ──> command
//! ```
//!
//! They give a command things of its own; Landlock and the filter still protect the owner. The user keeps its id. Only
//! the guard's first thread has capabilities, which count only in there. It mounts the directories of each command.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, open, statvfs, statx};
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};
use rustix::process::{Signal, getegid, geteuid, set_parent_process_death_signal};
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, configure_capability_in_ambient_set, set_capabilities,
};

use super::caller::path_of;
use crate::confine::Cell;

/// The directories that a command has for itself, with their names in [`Cell::scratch`].
pub(super) const PRIVATE: [(&str, &str); 2] = [("/tmp", "tmp"), ("/dev/shm", "shm")];

/// The machine's own directories of [`PRIVATE`], which stay within reach below what is mounted on them.
static COVERED: OnceLock<Vec<OwnedFd>> = OnceLock::new();

static HAS_TERMINALS: OnceLock<bool> = OnceLock::new();

/// The mode of a directory that can be passed, but neither listed nor changed.
pub(super) const PASSAGE: u32 = 0o111;

const NONE: Option<&str> = None;

/// Makes the namespaces for the next child of this process, which must have no other thread.
pub(crate) fn make(has_network: bool) -> io::Result<()> {
    let user = geteuid().as_raw();
    let group = getegid().as_raw();
    let mut kinds = CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWPID;
    kinds.set(CloneFlags::CLONE_NEWNET, !has_network);
    unshare(kinds)?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
    fs::write("/proc/self/gid_map", format!("{group} {group} 1"))?;
    if !has_network {
        raise_loopback()?;
    }
    // To mount, and to measure directories that cannot be listed.
    let needed = CapabilitySet::SYS_ADMIN | CapabilitySet::DAC_READ_SEARCH;
    set_capabilities(None, CapabilitySets { inheritable: needed, ..capabilities(None)? })?;
    Ok(needed.iter().try_for_each(|one| configure_capability_in_ambient_set(one, true))?)
}

/// Asks through netlink, because safe code cannot make the usual `ioctl`.
fn raise_loopback() -> io::Result<()> {
    let flags = (libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16;
    let header = [&32_u32.to_ne_bytes()[..], &libc::RTM_NEWLINK.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8]].concat();
    // Any family, the first interface, its new flags, and which of them count.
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

/// Prepares the child of a process that has called [`make`].
pub(crate) fn move_in() -> io::Result<()> {
    if std::process::id() != 1 {
        return Err(io::Error::other("it has no namespaces of its own"));
    }
    set_parent_process_death_signal(Some(Signal::KILL))?;
    mount(Some("proc"), "/proc", Some("proc"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC, NONE)?;
    let cover = |(dir, _): &(&str, &str)| match fs::canonicalize(dir)? == Path::new(dir) {
        true => locate(dir.as_ref()),
        false => Err(io::Error::other(format!("{dir} is a link"))),
    };
    let covered = PRIVATE.iter().map(cover).collect::<io::Result<_>>()?;
    COVERED.get_or_init(|| covered);
    HAS_TERMINALS.get_or_init(|| mount_terminals().is_ok());
    Ok(())
}

/// The limit keeps commands from using up the pseudo-terminals of the machine.
fn mount_terminals() -> nix::Result<()> {
    let options = Some("newinstance,ptmxmode=0666,mode=0620,max=64");
    mount(Some("devpts"), "/dev/pts", Some("devpts"), MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC, options)?;
    mount(Some("/dev/pts/ptmx"), "/dev/ptmx", NONE, MsFlags::MS_BIND, NONE)
}

/// The paths of the private pseudo-terminals, if there are any.
pub(super) fn terminals() -> &'static [&'static str] {
    if HAS_TERMINALS.get() == Some(&true) { &["/dev/ptmx", "/dev/pts"] } else { &[] }
}

/// Whether this guard has namespaces.
pub(super) fn is_inside() -> bool {
    COVERED.get().is_some()
}

/// Where the guard finds what the owner has at this path. `None` if it is where the command would find it.
pub(super) fn covered(path: &Path) -> Option<PathBuf> {
    let below =
        |((dir, _), real): (&(&str, &str), _)| Some(Path::new(&path_of(real)).join(path.strip_prefix(dir).ok()?));
    PRIVATE.iter().zip(COVERED.get()?).find_map(below)
}

/// A path by which the guard reaches a file of the owner, also while a command runs.
pub(super) fn outside(path: &Path) -> PathBuf {
    covered(path).unwrap_or_else(|| path.to_owned())
}

fn locate(path: &Path) -> io::Result<OwnedFd> {
    Ok(open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?)
}

/// The id of the mount through which a file was opened.
pub(super) fn mount_of(file: impl AsFd) -> rustix::io::Result<u64> {
    Ok(statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID)?.stx_mnt_id)
}

/// The paths of a cell that its private directories would hide, each after those above it.
fn kept(cell: &Cell) -> Vec<&Path> {
    let all = cell.own.iter().chain(&cell.shared).chain(&cell.devices).map(PathBuf::as_path);
    let hidden = all.filter(|path| PRIVATE.iter().any(|(dir, _)| path.starts_with(dir)));
    Vec::from_iter(mutirao_sorted::SortedSet::from_iter(hidden))
}

/// Mounts the private directories, and in them what the command needs of the owner's. Returns the ids of the mounts on
/// which all files are its own. Call [`unmount_all`] afterwards, also after an error.
pub(super) fn mount_all(cell: &Cell) -> io::Result<Vec<u64>> {
    let mut own = Vec::new();
    for (dir, name) in PRIVATE {
        let source = outside(&cell.scratch).join(name);
        fs::create_dir(&source)?;
        own.push(bind(&source, dir.as_ref())?);
    }
    let mut passages = Vec::new();
    for path in kept(cell) {
        let source = outside(path);
        let Ok(found) = source.metadata() else { continue };
        if !path.exists() {
            passages.extend(path.ancestors().skip(1).take_while(|above| !above.exists()));
            path.parent().map(fs::create_dir_all).transpose()?;
            if found.is_dir() { fs::create_dir(path)? } else { drop(File::create(path)?) }
        }
        let id = bind(&source, path)?;
        if cell.own.iter().any(|dir| dir == path) {
            own.push(id);
        } else if !cell.devices.iter().any(|device| device == path) {
            // Landlock allows everything below a private directory. The kernel refuses to lift a restriction.
            let before = MsFlags::from_bits_truncate(statvfs(path)?.f_flag.bits()) & MsFlags::MS_NOEXEC;
            let read_only = MsFlags::MS_RDONLY | MsFlags::MS_NODEV | MsFlags::MS_NOSUID | before;
            mount(NONE, path, NONE, MsFlags::MS_REMOUNT | MsFlags::MS_BIND | read_only, NONE)?;
        }
    }
    // They stand for directories of the owner, which must not seem empty.
    passages.into_iter().try_for_each(|dir| fs::set_permissions(dir, Permissions::from_mode(PASSAGE)))?;
    Ok(own)
}

/// Other mounts below `source` would not be read-only. So this fails if it has any, and later ones are not passed on.
fn bind(source: &Path, target: &Path) -> io::Result<u64> {
    mount(Some(source), target, NONE, MsFlags::MS_BIND, NONE)
        .and_then(|()| mount(NONE, target, NONE, MsFlags::MS_PRIVATE, NONE))
        .map_err(|error| io::Error::other(format!("cannot mount {}: {}", target.display(), error.desc())))?;
    Ok(mount_of(locate(target)?)?)
}

pub(super) fn unmount_all() {
    for (dir, _) in PRIVATE {
        // The kernel refuses this for the machine's own mounts.
        while umount2(dir, MntFlags::MNT_DETACH).is_ok() {}
    }
}
