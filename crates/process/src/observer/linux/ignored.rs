//! Decides which paths a report leaves out: the system's directories, and the job's software.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

#[rustfmt::skip]
const SYSTEM: &[&str] = &[
    "/usr", "/lib", "/proc", "/etc", "/sys", "/dev", "/bin", "/sbin", "/lib64", "/lib32", "/libx32", "/boot", "/run",
    "/snap", "/nix", "/gnu", "/var/run", "/var/cache", "/var/lib/dpkg", "/var/lib/sss", "/var/lib/texmf",
];

/// The directories among the system's in which people keep data.
const EXCEPTIONS: [&str; 2] = ["/dev/shm", "/run/media"];

pub(super) struct IgnoredPaths {
    software: Vec<PathBuf>,
    /// The directories that are observed although they are below the system's.
    exceptions: Vec<PathBuf>,
}

impl IgnoredPaths {
    /// `own` are the job's directories, which may be anywhere, such as `/usr/src/app`.
    pub(super) fn new<'a>(software: Vec<PathBuf>, own: impl Iterator<Item = &'a Path>) -> IgnoredPaths {
        let own = own.filter(|dir| SYSTEM.iter().any(|top| is_within(dir, top.as_ref()) && *dir != Path::new(top)));
        IgnoredPaths { software, exceptions: own.map(Path::to_owned).chain(EXCEPTIONS.map(PathBuf::from)).collect() }
    }

    /// Whether an absolute path without `.`, `..` and double slashes is left out.
    pub(super) fn contains(&self, path: &Path) -> bool {
        if SYSTEM.iter().any(|top| is_within(path, top.as_ref()))
            && !self.exceptions.iter().any(|dir| is_within(path, dir))
        {
            return true;
        }
        // Python compares its bytecode with the source, whose use is what counts.
        self.software.iter().any(|dir| is_within(path, dir))
            || memchr::memmem::find(path.as_os_str().as_bytes(), b"/__pycache__").is_some()
    }
}

/// Like [`Path::starts_with`] for normalised paths, and much faster.
pub(super) fn is_within(path: &Path, dir: &Path) -> bool {
    let rest = path.as_os_str().as_bytes().strip_prefix(dir.as_os_str().as_bytes());
    rest.is_some_and(|rest| matches!(rest.first(), None | Some(b'/')))
}

/// Whether a file is shared memory or in a cache, which programs edit without changing any result.
pub(super) fn is_scratch(path: &Path) -> bool {
    path.parent() == Some("/dev/shm".as_ref()) || path.iter().any(|part| part == ".cache")
}

/// Whether a path is one of the dozens at which the dynamic loader looks for a library that is built for this processor.
/// `name` is its first component that does not exist.
pub(super) fn is_loader_probe(name: &OsStr, rest: &Path) -> bool {
    const KINDS: [&str; 8] = ["glibc-hwcaps", "tls", "haswell", "xeon_phi", "avx512_1", "x86_64", "aarch64", "atomics"];
    let is_kind = |name: &OsStr| KINDS.iter().any(|kind| name == *kind) || name.as_bytes().starts_with(b"x86-64-v");
    let is_library = |name: &OsStr| name.as_bytes().starts_with(b"lib") && name.to_string_lossy().contains(".so");
    is_kind(name) && rest.iter().all(|part| is_kind(part) || is_library(part))
}

/// Whether this is where Python keeps its standard library and its `site-packages`, such as `lib/python3.14`, or the
/// archive that it looks for beside that.
pub(super) fn is_python_library(path: &Path) -> bool {
    let name = path.file_name().map(OsStr::as_bytes).unwrap_or_default();
    let version = name.strip_prefix(b"python3").or_else(|| name.strip_prefix(b"pypy3"));
    version.is_some_and(|rest| matches!(rest, [b'.', b'0'..=b'9', ..] | [b'0'..=b'9', .., b'.', b'z', b'i', b'p']))
        && path.parent().and_then(Path::file_name).is_some_and(|parent| parent == "lib" || parent == "lib64")
}
