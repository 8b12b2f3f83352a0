//! The location of a user's state, private directories, and detection of network file systems.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

use mutirao_primitives::fingerprint::MountKind;

/// A required environment variable is not set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is not set")]
pub struct MissingVariable(pub &'static str);

/// The directory for this user's state: `$XDG_STATE_HOME/mutirao` or `~/.local/state/mutirao` on Unix,
/// `~/Library/Application Support/mutirao` on macOS, `%LOCALAPPDATA%\mutirao` on Windows. It need not exist.
///
/// The error is the name of the environment variable that is missing.
pub fn state_directory() -> Result<PathBuf, MissingVariable> {
    base_from(env::consts::OS, |name| env::var_os(name).map(PathBuf::from))
}

/// The message for a node that cannot start because [`state_directory`] lacks the variable `missing`.
pub fn no_state_directory(missing: &str) -> String {
    format!(
        "no place for state: {missing} is not set; choose a directory with --data-dir, or store nothing with --ephemeral"
    )
}

fn base_from(system: &str, var: impl Fn(&'static str) -> Option<PathBuf>) -> Result<PathBuf, MissingVariable> {
    // The XDG specification says to ignore relative paths. An empty variable counts as not set.
    let absolute = |name| var(name).filter(|path| path.has_root());
    let need = |missing| absolute(missing).ok_or(MissingVariable(missing));
    let base = match system {
        "windows" => need("LOCALAPPDATA")?,
        "macos" => need("HOME")?.join("Library").join("Application Support"),
        _ => match absolute("XDG_STATE_HOME") {
            Some(base) => base,
            None => need("HOME")?.join(".local").join("state"),
        },
    };
    Ok(base.join("mutirao"))
}

/// Whether the path is on a network file system. It need not exist. Always false except on Linux and macOS.
pub fn is_on_network(path: &Path) -> bool {
    mount_kind(path) != MountKind::Local
}

/// The file system magic numbers of NFS and SMB2.
const NFS: u32 = 0x6969;
const SMB2: u32 = 0xfe534d42;

/// Like [`is_on_network`], for NFS alone. Other network file systems keep their caches coherent, or for a second only.
pub fn is_on_nfs(path: &Path) -> bool {
    filesystem_type(path) == NFS
}

/// The file system magic numbers of Weka, GFS2, OCFS2, PanFS and OrangeFS.
const CLUSTER_FILESYSTEMS: [u32; 5] = [0x18031977, 0x1161970, 0x7461636f, 0xaad7aaea, 0x20030528];

/// The file system magic numbers of OpenAFS and the kernel's AFS.
const AFS: [u32; 2] = [0x5346414f, 0x6b414653];

/// Whether the path is on a cluster file system that releases up to 0.4.0 mistook for a local one.
pub fn is_on_cluster_filesystem(path: &Path) -> bool {
    CLUSTER_FILESYSTEMS.contains(&filesystem_type(path))
}

/// Whether access to this path needs a Kerberos ticket or an AFS token, which expires.
pub fn needs_ticket(path: &Path) -> bool {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    AFS.contains(&filesystem_type(path)) || path.canonicalize().is_ok_and(|path| has_kerberos(&mounts, &path))
}

fn has_kerberos(mounts: &str, path: &Path) -> bool {
    let mounts = mounts.lines().filter_map(|line| line.split_once(' ')?.1.split_once(' '));
    let innermost = mounts.filter(|(dir, _)| path.starts_with(dir)).max_by_key(|(dir, _)| dir.len());
    innermost.is_some_and(|(_, options)| options.contains("sec=krb5"))
}

pub(crate) fn mount_kind(path: &Path) -> MountKind {
    match filesystem_type(path) {
        found if CLUSTER_FILESYSTEMS.contains(&found) || AFS.contains(&found) => MountKind::Network,
        // Also Ceph, Lustre, GPFS and BeeGFS.
        NFS | 0xc36400 | 0xbd00bd0 | 0x47504653 | 0x19830326 => MountKind::Network,
        // Also CIFS, and FUSE for GlusterFS and sshfs.
        SMB2 | 0xff534d42 | 0x65735546 => MountKind::Opaque,
        _ => MountKind::Local,
    }
}

/// The magic number of the file system that holds `path` or its nearest existing parent, as in `statfs(2)`.
#[cfg(target_os = "linux")]
pub fn filesystem_type(path: &Path) -> u32 {
    path.ancestors().find_map(|dir| rustix::fs::statfs(dir).ok()).map_or(0, |system| system.f_type as u32)
}

/// Linux's magic number for the file system that holds `path` or its nearest existing parent, if that is NFS or SMB.
/// Otherwise 0.
#[cfg(target_os = "macos")]
pub fn filesystem_type(path: &Path) -> u32 {
    let Some(system) = path.ancestors().find_map(|dir| rustix::fs::statfs(dir).ok()) else { return 0 };
    match system.f_fstypename.map(|letter| letter as u8) {
        [b'n', b'f', b's', 0, ..] => NFS,
        [b's', b'm', b'b', b'f', b's', 0, ..] => SMB2,
        _ => 0,
    }
}

/// Always 0, because this system does not name its file systems in a known way.
#[cfg(not(any(target_os = "linux", target_os = "macos")))]
pub fn filesystem_type(_path: &Path) -> u32 {
    0
}

/// Finds or creates a private directory for this user, on a local disk that is not mounted `noexec`.
#[cfg(target_os = "linux")]
pub fn local_directory() -> Option<PathBuf> {
    use rustix::fs::{StatVfsMountFlags, statvfs};

    let user = rustix::process::geteuid().as_raw();
    let runs_programs = |base: &Path| statvfs(base).is_ok_and(|disk| !disk.f_flag.contains(StatVfsMountFlags::NOEXEC));
    let bases = ["/var/tmp", "/scratch", "/tmp"].map(Path::new).into_iter();
    let mut dirs = bases
        .filter(|base| runs_programs(base) && !is_on_network(base))
        .map(|base| base.join(format!("mutirao-of-{user}")));
    dirs.find(|dir| create_private_dir(dir))
}

/// Creates `dir` if it is missing. Returns whether it is this user's alone, because another could have taken the name.
pub(crate) fn create_private_dir(dir: &Path) -> bool {
    let is_private = |it: crate::FileStamp| it.kind.is_dir() && it.owner.0 == crate::user_id() && it.mode & 0o077 == 0;
    create_scratch_dir(dir).is_ok()
        && dir.symlink_metadata().is_ok_and(|found| is_private(crate::FileStamp::of(&found)))
}

/// Always `None`: local disks can only be identified on Linux.
#[cfg(not(target_os = "linux"))]
pub fn local_directory() -> Option<PathBuf> {
    None
}

/// The free bytes available to this user on the disk of `dir`, and the disk's total size. `None` except on Unix.
pub fn disk_space(_dir: &Path) -> Option<(u64, u64)> {
    #[cfg(unix)]
    return rustix::fs::statvfs(_dir)
        .ok()
        .map(|disk| (disk.f_bavail.saturating_mul(disk.f_frsize), disk.f_blocks.saturating_mul(disk.f_frsize)));
    #[cfg(not(unix))]
    None
}

/// Makes a file's content and metadata durable.
pub fn sync_file(file: &fs::File) -> io::Result<()> {
    or_plain_sync(file, file.sync_all())
}

/// Like [`sync_file`], but may leave out metadata that is not needed to read the file.
pub fn sync_file_data(file: &fs::File) -> io::Result<()> {
    or_plain_sync(file, file.sync_data())
}

/// On macOS, the standard library asks for `F_FULLFSYNC`, which SMB shares and others refuse. Only such a refusal is
/// followed by a plain `fsync`, because a second sync may hide that the first has lost data.
fn or_plain_sync(_file: &fs::File, full: io::Result<()>) -> io::Result<()> {
    #[cfg(unix)]
    {
        use rustix::io::Errno;
        let refusals = [Errno::NOTSUP, Errno::OPNOTSUPP, Errno::NOTTY, Errno::INVAL];
        if full.as_ref().err().and_then(Errno::from_io_error).is_some_and(|error| refusals.contains(&error)) {
            return Ok(rustix::fs::fsync(_file)?);
        }
    }
    full
}

/// Makes renames in `dir` durable.
#[cfg(unix)]
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    sync_file(&fs::File::open(dir)?)
}

/// Does nothing: other systems cannot open a directory as a file, and their file systems journal renames.
#[cfg(not(unix))]
pub fn sync_dir(_dir: &Path) -> io::Result<()> {
    Ok(())
}

/// Creates `dir` and its parents durably. On Unix, only the owner can enter the created directories.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    let dir = std::path::absolute(dir)?;
    let missing = dir.ancestors().take_while(|path| !path.exists()).count();
    create_scratch_dir(&dir)?;
    // Sync the parent of each new directory, since it holds the entry. An unreadable parent cannot be synced.
    dir.ancestors().skip(1).take(missing).try_for_each(|parent| match sync_dir(parent) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        result => result,
    })
}

/// Like [`create_dir`], but without syncing, so a power cut may lose the directory.
pub fn create_scratch_dir(dir: &Path) -> io::Result<()> {
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.create(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_directory_depends_on_the_system() {
        let vars = |pairs: &'static [(&str, &str)]| {
            move |name: &str| pairs.iter().find(|pair| pair.0 == name).map(|pair| PathBuf::from(pair.1))
        };
        let linux = |pairs| base_from("linux", vars(pairs));
        assert_eq!(linux(&[("HOME", "/h")]).unwrap(), Path::new("/h/.local/state/mutirao"));
        assert_eq!(linux(&[("HOME", "/h"), ("XDG_STATE_HOME", "/s")]).unwrap(), Path::new("/s/mutirao"));
        assert_eq!(linux(&[("HOME", "/h"), ("XDG_STATE_HOME", "s")]).unwrap(), Path::new("/h/.local/state/mutirao"));
        let mac = base_from("macos", vars(&[("HOME", "/h")])).unwrap();
        assert_eq!(mac, Path::new("/h/Library/Application Support/mutirao"));
        assert_eq!(base_from("windows", vars(&[])), Err(MissingVariable("LOCALAPPDATA")));
    }

    #[cfg(unix)]
    #[test]
    fn a_refused_full_sync_becomes_a_plain_one_and_a_failed_one_stays_an_error() {
        use rustix::io::Errno;
        let file = tempfile::tempfile().unwrap();
        let succeeds_after = |error: Errno| or_plain_sync(&file, Err(error.into())).is_ok();
        assert_eq!([Errno::NOTSUP, Errno::IO, Errno::NOSPC].map(succeeds_after), [true, false, false]);
    }

    #[test]
    fn the_innermost_mount_decides_whether_kerberos_is_needed() {
        let mounts = "auto /home autofs rw 0 0\nnas:/a /home nfs4 rw,sec=krb5p 0 0\n/dev/sdb /home/local ext4 rw 0 0";
        let found = ["/home/a", "/home/local/a", "/homes"].map(|path| has_kerberos(mounts, path.as_ref()));
        assert_eq!(found, [true, false, false]);
    }
}
