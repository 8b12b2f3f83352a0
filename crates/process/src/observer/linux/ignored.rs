//! Decides which paths a report leaves out: the system's directories, and the job's software.
//!
//! People also keep files of their own in `/etc` and `/usr`. Entries there that no list has are therefore reported, and
//! the client asks its package manager whose they are.

use std::cell::OnceCell;
use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use mutirao_os::observed::names_in;

#[rustfmt::skip]
const SYSTEM: &[&str] = &[
    "/usr", "/lib", "/proc", "/etc", "/sys", "/dev", "/bin", "/sbin", "/lib64", "/lib32", "/libx32", "/boot", "/run",
    "/snap", "/nix", "/gnu", "/var/run", "/var/cache", "/var/lib/dpkg", "/var/lib/sss", "/var/lib/texmf",
];

/// The directories among the system's in which people keep data.
const EXCEPTIONS: [&str; 2] = ["/dev/shm", "/run/media"];

// In these lists, a final `*` stands for any text.

/// The entries of `/etc` that describe a machine, or that most programs read.
const SETTINGS: &str = "ld.so* ld-* nsswitch.conf passwd group shadow gshadow subuid subgid localtime timezone locale* \
    hosts hostname host.conf resolv.conf gai.conf networks services protocols machine-id mtab fstab alternatives ssl pki \
    ca-certificates* crypto-policies gcrypt gnutls ssh krb5* pam.* security selinux sudo* fonts profile profile.d bash* \
    zsh shells environment default sysconfig os-release lsb-release inputrc terminfo papersize mailcap mime.types texmf \
    python* perl java* R slurm* munge OpenCL nvidia*";

/// The entries of `/usr` and `/usr/local` that hold software.
const SOFTWARE: &str = "lib bin sbin lib64 lib32 libx32 libexec include games man cuda* texlive cargo rustup go";

/// The entries of a `share` that programs search for what other programs have installed.
const SEARCHED: &str = "perl* man fonts locale* texmf ca-certificates pkgconfig icons mime applications zsh";

pub(super) struct IgnoredPaths {
    /// The entries of `/usr/share`, which count as installed software.
    shared: OnceCell<HashSet<OsString>>,
    software: Vec<PathBuf>,
    /// The directories that are observed although they are below the system's.
    exceptions: Vec<PathBuf>,
}

impl IgnoredPaths {
    /// `own` are the job's directories, which may be anywhere, such as `/usr/src/app`.
    pub(super) fn new<'a>(software: Vec<PathBuf>, own: impl Iterator<Item = &'a Path>) -> IgnoredPaths {
        let own = own.filter(|dir| SYSTEM.iter().any(|top| is_within(dir, top.as_ref()) && *dir != Path::new(top)));
        let exceptions = own.map(Path::to_owned).chain(EXCEPTIONS.map(PathBuf::from)).collect();
        IgnoredPaths { shared: OnceCell::new(), software, exceptions }
    }

    /// Whether a path among the system's directories may be one of the user's own.
    fn may_be_users(&self, path: &Path) -> bool {
        let mut parts = path.as_os_str().as_bytes().split(|byte| *byte == b'/').skip(1);
        let parts: [&[u8]; 4] = std::array::from_fn(|_| parts.next().unwrap_or_default());
        let is_unlisted = |list: &str, name: &[u8]| {
            let is_match =
                |entry: &[u8]| entry.strip_suffix(b"*").map_or(entry == name, |start| name.starts_with(start));
            !list.as_bytes().split(|byte| *byte == b' ').any(is_match)
        };
        let installed = || names_in("/usr/share".as_ref(), false).into_iter().flatten().collect();
        match parts {
            [b"etc", b"", ..]
            | [b"usr", b"", ..]
            | [b"usr", b"local" | b"share" | b"src", b"", _]
            | [b"usr", b"local", b"share" | b"etc", b""] => false,
            [b"etc", name, ..] => is_unlisted(SETTINGS, name),
            [b"usr", b"share", name, _] => {
                is_unlisted(SEARCHED, name) && !self.shared.get_or_init(installed).contains(OsStr::from_bytes(name))
            }
            [b"usr", b"local", b"share", name] => is_unlisted(SEARCHED, name),
            [b"usr", b"local", name, _] | [b"usr", name, ..] => is_unlisted(SOFTWARE, name),
            _ => false,
        }
    }

    /// Whether an absolute path without `.`, `..` and double slashes is left out.
    pub(super) fn contains(&self, path: &Path) -> bool {
        if SYSTEM.iter().any(|top| is_within(path, top.as_ref()))
            && !self.exceptions.iter().any(|dir| is_within(path, dir))
            && !self.may_be_users(path)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_may_be_a_users_own_among_the_systems_directories_is_reported() {
        let ignored = IgnoredPaths::new(Vec::new(), std::iter::empty());
        for path in ["/etc/fit.conf", "/usr/local/share/data/a", "/usr/local/etc/a", "/usr/data", "/usr/share/nobody/a"]
        {
            assert!(!ignored.contains(path.as_ref()), "{path}");
        }
        for path in ["/etc", "/etc/ld.so.cache", "/usr/local/share", "/usr/local/lib/a", "/usr/lib64/a", "/proc/1"] {
            assert!(ignored.contains(path.as_ref()), "{path}");
        }
    }
}
