//! Fingerprints directories, files and programs, so that a client and a worker can compare their environments. All
//! functions are read-only, and return `None` for anything missing or unreadable.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::{env, fs};

use mutirao_primitives::fingerprint::{DirectoryId, checksum};

use crate::directories::mount_kind;
use crate::{FileStamp, nanoseconds_of};

/// Larger programs are compared by size, because a directory on the `PATH` may have thousands.
const MAX_COMPARED_PROGRAM_BYTES: u64 = 16 << 10;

const SCRIPT_EXTENSIONS: [&str; 11] = ["sh", "bash", "py", "r", "pl", "rb", "jl", "js", "m", "slurm", "sbatch"];

const MAX_SCRIPT_BYTES: u64 = 1 << 20;

fn host() -> String {
    #[cfg(unix)]
    return rustix::system::uname().nodename().to_string_lossy().into_owned();
    #[cfg(not(unix))]
    env::var("COMPUTERNAME").unwrap_or_default()
}

/// A checksum of the boot id, which changes at each reboot. Uses the host name if the system has no boot id.
pub fn boot_id() -> u32 {
    static BOOT: LazyLock<u32> =
        LazyLock::new(|| checksum(fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_else(|_| host())));
    *BOOT
}

/// The id of a directory. Symbolic links are followed.
pub fn directory_id(path: &Path) -> Option<DirectoryId> {
    let metadata = path.metadata().ok()?;
    let (device, inode) = FileStamp::of(&metadata).id;
    Some(DirectoryId {
        boot: boot_id(),
        device: checksum(device.to_string()),
        inode: checksum(inode.to_string()),
        origin: checksum(format!("{} {}", host(), metadata.created().map_or(0, nanoseconds_of))),
        mount: mount_kind(path),
    })
}

/// The text of a file, if it is a script.
pub fn read_script(path: &Path) -> Option<String> {
    // Only read regular files, because reading a pipe would consume its data.
    path.metadata().ok().filter(|found| found.is_file() && found.len() <= MAX_SCRIPT_BYTES)?;
    let has_extension =
        path.extension().is_some_and(|own| SCRIPT_EXTENSIONS.iter().any(|it| own.eq_ignore_ascii_case(it)));
    let mut start = [0; 2];
    File::open(path).ok()?.read_exact(&mut start).ok()?;
    if !has_extension && start != *b"#!" {
        return None;
    }
    Some(String::from_utf8_lossy(&fs::read(path).ok()?).into_owned())
}

/// Finds a program in `search_path`, and returns its canonical directory. The program itself is not resolved, because a
/// venv's Python is a symbolic link to the system's.
pub fn directory_of_program(name: &str, search_path: &OsStr) -> Option<PathBuf> {
    find_program(name, search_path)?.parent()?.canonicalize().ok()
}

/// The path of the program that a shell would run for `name`. Relative directories are skipped.
pub fn find_program(name: &str, search_path: &OsStr) -> Option<PathBuf> {
    env::split_paths(search_path).filter(|dir| dir.is_absolute()).map(|dir| dir.join(name)).find(|it| is_program(it))
}

fn is_program(path: &Path) -> bool {
    FileStamp::at(path).is_ok_and(|stamp| stamp.kind.is_file() && stamp.mode & 0o111 != 0)
}

/// The names of the programs in a directory.
pub fn programs_in(dir: &Path) -> impl Iterator<Item = String> + use<> {
    let programs = fs::read_dir(dir).into_iter().flatten().flatten().filter(|entry| is_program(&entry.path()));
    programs.filter_map(|entry| entry.file_name().into_string().ok())
}

/// Whether a directory holds the operating system's programs, whose versions are expected to differ between machines.
pub fn is_system_directory(dir: &Path) -> bool {
    ["/bin", "/sbin", "/usr/bin", "/usr/sbin"].iter().any(|system| dir == Path::new(system))
}

/// A checksum of a small program's content, or of a large one's size. It is equal for two
/// installations that were made at different times.
pub fn program_version(path: &Path) -> Option<u32> {
    let size = FileStamp::at(path).ok()?.size;
    let content = if size <= MAX_COMPARED_PROGRAM_BYTES { fs::read(path).ok() } else { None };
    Some(checksum(content.map_or_else(|| size.to_string(), |bytes| String::from_utf8_lossy(&bytes).into_owned())))
}
