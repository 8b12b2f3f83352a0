//! Moves this process into the mount namespace of a view. The process must have a single thread, and stays in a user
//! namespace for good. Its children have no capabilities there, and no mount reaches the rest of the machine.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::OnceLock;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use rustix::fs::{Mode, OFlags, open};
use rustix::process::{chdir, getegid, geteuid, pivot_root};

use super::{StandInSpec, ViewSpec};

/// The mount namespace without any view, which this process may return to.
static PLAIN: OnceLock<File> = OnceLock::new();

/// The directories whose files `ssh` includes in its settings, and refuses unless root or the user owns them.
const SSH_SETTINGS: [&str; 2] = ["/etc/ssh/ssh_config.d", "/etc/crypto-policies/back-ends"];

const NONE: Option<&str> = None;

fn create_namespaces() -> io::Result<File> {
    let user = geteuid().as_raw();
    let group = getegid().as_raw();
    // Root needs no user namespace, in which it would lose its access to other accounts' files.
    let is_mapped = user != 0 || unshare(CloneFlags::CLONE_NEWNS).is_err();
    if is_mapped {
        unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS)?;
        fs::write("/proc/self/setgroups", "deny")?;
        fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
        fs::write("/proc/self/gid_map", format!("{group} {group} 1"))?;
    }
    // As a slave, the namespace still gets the machine's later mounts, such as those of an automounter.
    set_propagation("/".as_ref(), MsFlags::MS_REC | MsFlags::MS_SLAVE)?;
    if is_mapped {
        SSH_SETTINGS.iter().try_for_each(|dir| replace_with_own_copy(dir.as_ref()))?;
    }
    File::open("/proc/self/ns/mnt")
}

/// Covers a directory of files with a read-only copy. In a user namespace, root's files seem to belong to nobody.
fn replace_with_own_copy(dir: &Path) -> io::Result<()> {
    let read = |entry: io::Result<fs::DirEntry>| entry.and_then(|it| Ok((it.path(), fs::read(it.path())?)));
    // What cannot be copied in full stays as it is.
    let files: Vec<_> = fs::read_dir(dir).and_then(|entries| entries.map(read).collect()).unwrap_or_default();
    if files.is_empty() || mount(Some("tmpfs"), dir, Some("tmpfs"), MsFlags::empty(), Some("mode=755")).is_err() {
        return Ok(());
    }
    for (path, content) in files {
        File::options().write(true).create_new(true).mode(0o644).open(path)?.write_all(&content)?;
    }
    Ok(mount(NONE, dir, NONE, MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY, NONE)?)
}

/// Builds a view. Call [`leave`] afterwards, even after an error.
pub(crate) fn enter(view: &ViewSpec) -> io::Result<()> {
    if PLAIN.get().is_none() {
        let denied = |error| io::Error::other(format!("this account cannot mount in a user namespace ({error})"));
        let plain = create_namespaces().map_err(denied)?;
        PLAIN.get_or_init(|| plain);
    }
    unshare(CloneFlags::CLONE_NEWNS)?;
    view.stand_ins.iter().try_for_each(replace_directory)?;
    view.places.iter().try_for_each(|(path, source)| bind(source, path))?;
    show(view)
}

/// Replaces the main directory of the current view.
pub(crate) fn update(view: &ViewSpec) -> io::Result<()> {
    view.path.iter().try_for_each(|path| umount2(path, MntFlags::MNT_DETACH))?;
    show(view)
}

/// Leaves the current view, if there is one.
pub(crate) fn leave() -> io::Result<()> {
    PLAIN.get().map_or(Ok(()), |plain| Ok(setns(plain, CloneFlags::CLONE_NEWNS)?))
}

fn show(view: &ViewSpec) -> io::Result<()> {
    let Some(path) = &view.path else { return Ok(()) };
    let open_real = |name| open(path.join(name), OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    let kept = view.kept.iter().map(open_real).collect::<Result<Vec<_>, _>>()?;
    bind(&view.source, path)?;
    for (name, real) in view.kept.iter().zip(kept) {
        bind(format!("/proc/self/fd/{}", real.as_raw_fd()).as_ref(), &path.join(name))?;
    }
    Ok(())
}

/// Mounts the entries of `real` in `stand_in`, except for its `own`, and then puts it in place.
fn replace_directory(StandInSpec { dir: stand_in, real, own }: &StandInSpec) -> io::Result<()> {
    bind(stand_in, stand_in)?;
    // The stand-in may lie below one of the entries, whose mount would then copy all earlier ones.
    set_propagation(stand_in, MsFlags::MS_UNBINDABLE)?;
    for entry in fs::read_dir(stand_in)? {
        let entry = entry?;
        let source = real.join(entry.file_name());
        if !own.iter().any(|name| *name == entry.file_name()) && !entry.file_type()?.is_symlink() {
            match bind(&source, &entry.path()) {
                // The entry was deleted meanwhile, or is another account's FUSE mount.
                Err(Errno::ENOENT | Errno::EACCES) => {
                    fs::remove_dir(entry.path()).or_else(|_| fs::remove_file(entry.path()))?
                }
                bound => bound?,
            }
        }
    }
    set_propagation(stand_in, MsFlags::MS_PRIVATE)?;
    if real.parent().is_some() {
        return Ok(mount(Some(stand_in), real, NONE, MsFlags::MS_MOVE, NONE)?);
    }
    // After `chroot`, the command could not create user namespaces of its own, as containers do.
    chdir(stand_in)?;
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    Ok(chdir("/")?)
}

fn bind(source: &Path, target: &Path) -> nix::Result<()> {
    mount(Some(source), target, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)
}

fn set_propagation(path: &Path, kind: MsFlags) -> nix::Result<()> {
    mount(NONE, path, NONE, kind, NONE)
}
