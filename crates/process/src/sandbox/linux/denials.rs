//! Detects when a sandboxed command tries to access the machine owner's data. The sandbox denies such access, but the
//! command might hide the error and produce a wrong result.
//!
//! The broker sees each file that is opened, and records the first such path in [`SandboxSpec::scratch`]. The job then
//! fails. Any other denied path is only a [`SandboxViolation`]. This module only reports denials, and enforces nothing.
//!
//! A *private directory* is the command's own `/tmp` or `/dev/shm`, which is mounted over the host's.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use super::caller::SyscallCaller;
use super::harmless;
use super::namespaces::{self, PRIVATE_DIRS};
use crate::sandbox::{PROGRAM_DIRS, SandboxSpec, SandboxViolation};

/// The file that records the denied path.
const DENIED: &str = "denied";

/// The file that lists the paths whose denial is ignored for this command, one per line.
const IGNORED: &str = "excused";

/// The file that lists the host paths which the command looked for, but which its private `/tmp` or `/dev/shm` hides.
const MISSED: &str = "missed";

/// The maximum number of bytes read from a list of paths.
const MAX_LIST_BYTES: u64 = 1 << 16;

/// The system directories, apart from those that contain programs.
const SYSTEM_DIRS: [&str; 8] = ["/etc", "/proc", "/sys", "/dev", "/run", "/var", "/boot", "/snap"];

/// The parts of the system directories in which users keep data.
const USER_DATA_DIRS: [&str; 3] = ["/var/tmp", "/dev/shm", "/run/media"];

fn is_system_path(path: &Path) -> bool {
    let is_below = |dirs: &[&str]| dirs.iter().any(|dir| path.starts_with(dir));
    (is_below(&PROGRAM_DIRS) || is_below(&SYSTEM_DIRS)) && !is_below(&USER_DATA_DIRS)
}

fn is_ignored(sandbox: &SandboxSpec, path: &Path) -> bool {
    read_list(&namespaces::host_path(&sandbox.scratch).join(IGNORED)).any(|ignored| ignored.starts_with(path))
}

/// Records that the command was denied read or write access to this path. System files that the user account cannot
/// access anyway are ignored, because that would also fail outside the sandbox.
pub(super) fn record_violation(caller: &SyscallCaller<'_>, path: &Path, writes: bool) {
    let real = namespaces::host_path(path);
    let counts = match writes {
        true if !is_system_path(path) => true,
        true => real.ancestors().take(2).any(|changed| access(changed, Access::WRITE_OK).is_ok()),
        false => access(&real, Access::READ_OK).is_ok() && !is_ignored(&caller.state.sandbox, path),
    };
    if counts && !harmless::is_optional(caller, path, writes) {
        caller.state.record_violation(SandboxViolation::File(path.display().to_string()));
    }
}

/// Whether this path is the machine owner's data: inaccessible to the command, but probably needed for its result.
fn is_owner_data(sandbox: &SandboxSpec, path: &Path) -> bool {
    let is_system = is_system_path(path) || sandbox.devices.iter().any(|device| device.parent() == path.parent());
    let granted = || sandbox.writable.iter().chain(&sandbox.shared);
    // Do not count the ancestors of the command's own directories as the owner's data, because many tools search the
    // ancestors of their working directory.
    let is_searched = sandbox.writable.iter().any(|dir| dir.starts_with(path))
        || PRIVATE_DIRS.iter().any(|(dir, _)| path == Path::new(dir));
    let is_optional = |name: &OsStr| {
        let name = name.to_string_lossy();
        name.starts_with('.') || name.starts_with("hsperfdata_") || name.split('.').skip(1).any(|part| part == "so")
    };
    // A component such as `.cache` marks a path as optional. Skip the components that the path has in common with the
    // command's own directories, which may themselves be below such a name.
    let mut own_part = path.ancestors().take_while(|ancestor| !granted().any(|dir| dir.starts_with(ancestor)));
    path.is_absolute()
        && !is_system
        && !is_searched
        && !granted().any(|dir| path.starts_with(dir))
        && !own_part.any(|ancestor| ancestor.file_name().is_some_and(is_optional))
        && !is_ignored(sandbox, path)
        && !harmless::is_library_search(sandbox, path)
}

/// Records a denied attempt to open `path`, if that is the machine owner's data. Call it only for a path that exists or
/// is in an inaccessible directory.
pub(super) fn record_denied(sandbox: &SandboxSpec, path: &Path) {
    if is_owner_data(sandbox, path) {
        let file = namespaces::host_path(&sandbox.scratch).join(DENIED);
        if !file.exists() {
            // The worker may read the file at any time. A full disk leaves an empty one, which still counts.
            let next = file.with_extension("next");
            let _: io::Result<()> = fs::write(&next, path.to_string_lossy().as_bytes());
            let _: io::Result<()> = fs::rename(next, file);
        }
    }
}

/// Ignores denials of this path and its ancestors, for example because the command has a private file of that name.
pub(in crate::sandbox) fn ignore_path(sandbox: &SandboxSpec, path: &Path) {
    add_to_list(IGNORED, sandbox, path);
}

/// Records that the command looked up a host path, as with `test -e`, that its private `/tmp` or `/dev/shm` hides. This
/// counts as denied access, unless the command later creates a file of that name.
pub(super) fn record_missed(caller: &SyscallCaller<'_>, path: &Path) {
    if !is_owner_data(&caller.state.sandbox, path) || !add_to_list(MISSED, &caller.state.sandbox, path) {
        record_violation(caller, path, false);
    }
}

/// Appends a path to a list file. Returns whether the list now contains it.
fn add_to_list(list: &str, sandbox: &SandboxSpec, path: &Path) -> bool {
    let list = namespaces::host_path(&sandbox.scratch).join(list);
    let has_space = list.metadata().map_or(0, |found| found.len()) < MAX_LIST_BYTES;
    let append = || writeln!(File::options().append(true).create(true).open(&list)?, "{}", path.display());
    path.is_absolute() && (read_list(&list).any(|known| known == path) || (has_space && append().is_ok()))
}

/// Ignores denials of the directories listed in a system or shared `.pth` file. Python scans the directories of the
/// owner's editable packages at every start, whatever it imports.
pub(super) fn ignore_search_path(sandbox: &SandboxSpec, file: &Path) {
    if file.parent().is_some_and(|dir| dir.ends_with("site-packages") || dir.ends_with("dist-packages")) {
        // Read the host's file, because the command could have put anything at the same path in its private `/tmp`.
        read_list(&namespaces::host_path(file)).for_each(|dir| ignore_path(sandbox, &dir));
    }
}

fn read_list(file: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let lines = File::open(file).into_iter().flat_map(|file| BufReader::new(file.take(MAX_LIST_BYTES)).lines());
    lines.map_while(Result::ok).map(PathBuf::from)
}

/// A path with the machine owner's data to which the command was denied access. Call this only where `/tmp` is the
/// host's, and not the command's private mount.
pub(in crate::sandbox) fn denied_path(sandbox: &SandboxSpec) -> Option<PathBuf> {
    let was_created =
        |path: &Path| namespaces::backing_path(sandbox, path).is_some_and(|own| own.symlink_metadata().is_ok());
    lasting_denied_path(sandbox).or_else(|| {
        read_list(&sandbox.scratch.join(MISSED)).find(|path| !was_created(path) && is_owner_data(sandbox, path))
    })
}

/// Like [`denied_path`], but without a path that the command has only looked up, and may still create.
pub(in crate::sandbox) fn lasting_denied_path(sandbox: &SandboxSpec) -> Option<PathBuf> {
    fs::read_to_string(sandbox.scratch.join(DENIED)).ok().map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_data_counts_as_denied_but_probed_paths_do_not() {
        let writable = vec!["/home/o/.state/work".into()];
        let sandbox = SandboxSpec { writable, shared: vec!["/data/open".into()], ..SandboxSpec::default() };
        for path in ["/home/o/a.csv", "/data", "/data/closed", "/tmp/a", "/dev/shm/a", "/var/tmp/a", "/opt/a.sorted"] {
            assert!(is_owner_data(&sandbox, path.as_ref()), "{path}");
        }
        let lookups = ["/", "/home/o", "/home/o/.config/a", "/etc/shadow", "/tmp", "/opt/libz.so.1", "pipe:[1]"];
        for path in lookups.into_iter().chain(["/data/open/a", "/home/o/.state/work/a"]) {
            assert!(!is_owner_data(&sandbox, path.as_ref()), "{path}");
        }
    }

    #[test]
    fn the_directory_of_an_editable_package_does_not_count_but_its_files_do() {
        let scratch = tempfile::tempdir().unwrap();
        let sandbox = SandboxSpec { scratch: scratch.path().into(), ..SandboxSpec::default() };
        let list = scratch.path().join("site-packages/own.pth");
        fs::create_dir(list.parent().unwrap()).unwrap();
        fs::write(&list, "import os\n/home/o/project\n").unwrap();
        ignore_search_path(&sandbox, &list);
        for path in ["/home/o/project", "/home/o/project/a.csv"] {
            record_denied(&sandbox, path.as_ref());
        }
        assert_eq!(sandbox.denied_path().unwrap(), "/home/o/project/a.csv");
    }
}
