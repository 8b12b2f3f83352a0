//! The Landlock rules that determine which files a sandboxed command can open.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::{env, fs, io};

use landlock::{
    ABI, Access, AccessFs, CompatLevel, Compatible, Ruleset, RulesetAttr, RulesetCreated, RulesetCreatedAttr,
    RulesetError, RulesetStatus, Scope, path_beneath_rules,
};
use rustix::fs::fstat;

use super::namespaces::{self, PRIVATE_DIRS};
use crate::sandbox::{PROGRAM_DIRS, SandboxSpec};

/// The system files that programs need, by directory. `*` matches any suffix. All of `/etc` would include credentials,
/// and all of `/proc` other processes' command lines. `system_info` allows more of `/proc` and `/sys`, but only on
/// systems that let the broker read a command's memory.
const SYSTEM_FILES: [(&str, &str); 9] = [
    ("/etc", "ld.so.cache alternatives localtime timezone locale.alias os-release passwd group nsswitch.conf"),
    ("/etc", "hosts host.conf resolv.conf gai.conf services protocols mime.types magic fonts papersize OpenCL"),
    ("/etc", "ssl/certs ssl/openssl.cnf pki/ca-trust pki/tls/openssl.cnf crypto-policies ca-certificates"),
    ("/etc", "python* java* perl R texmf ImageMagick* matplotlibrc gitconfig octave* openmpi pmix* ucx libibverbs.d"),
    ("/etc", "profile profile.d bash.bashrc bashrc inputrc terminfo shells hostname debian_version lsb-release issue"),
    ("/etc", "ld.so.conf* ghostscript groff xml sgml gnutls mailcap magic.mime xattr.conf networks libnl* ncbi"),
    ("/var", "cache/fontconfig lib/texmf lib/ghostscript"),
    ("/proc", "cpuinfo meminfo stat loadavg uptime version filesystems sys/vm"),
    ("/sys", "devices/system/cpu devices/system/node kernel/mm/transparent_hugepage"),
];

/// The devices that every command may use. The watchdog has no controlling terminal, so `/dev/tty` can only be one that
/// the command created.
const DEVICES: [&str; 6] = ["/dev/tty", "/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom"];

static READABLE: LazyLock<Vec<PathBuf>> = LazyLock::new(|| {
    let mut paths = Vec::from(PROGRAM_DIRS.map(PathBuf::from));
    for (dir, name) in SYSTEM_FILES.iter().flat_map(|(dir, names)| names.split(' ').map(move |name| (dir, name))) {
        match name.strip_suffix('*') {
            Some(start) => {
                let all = fs::read_dir(dir).into_iter().flatten().flatten();
                paths.extend(all.filter(|it| it.file_name().to_string_lossy().starts_with(start)).map(|it| it.path()));
            }
            None => paths.push(Path::new(dir).join(name)),
        }
    }
    paths.iter().filter_map(|path| path.canonicalize().ok()).collect()
});

/// Whether every command can read this canonical path.
pub(super) fn is_system_path(real: &Path) -> bool {
    READABLE.iter().any(|dir| real.starts_with(dir))
}

fn devices() -> impl Iterator<Item = &'static str> {
    DEVICES.into_iter().chain(namespaces::terminals().iter().copied())
}

/// Predicts whether the [`rules`] and the mounts let a command open this file. `real` is its canonical path.
pub(super) fn allows(sandbox: &SandboxSpec, file: &OwnedFd, real: &Path, writes: bool) -> bool {
    let is_below = |dirs: &[PathBuf]| dirs.iter().any(|dir| real.starts_with(dir));
    if is_below(&sandbox.writable) || is_below(&sandbox.devices) || devices().any(|device| real.starts_with(device)) {
        true
    } else if is_below(&sandbox.shared) || is_system_path(real) {
        !writes
    } else if namespaces::shadowed(real).is_some() {
        !fstat(file).is_ok_and(|found| found.st_mode == libc::S_IFDIR | namespaces::TRAVERSE_ONLY)
    } else {
        // Allow pipes and in-memory files, which have no path in the file system.
        real.is_relative() || real.to_string_lossy().starts_with("/memfd:")
    }
}

/// The Landlock ABI version to request, or 0 without Landlock. Versions above 2 are not detected: a higher one is
/// requested, and the kernel enforces the part that it supports. Tests lower the version with `MUTIRAO_LANDLOCK_ABI`.
pub(super) fn landlock_abi() -> i32 {
    static VERSION: LazyLock<i32> = LazyLock::new(|| {
        let has =
            |right| Ruleset::default().set_compatibility(CompatLevel::HardRequirement).handle_access(right).is_ok();
        let found = if has(AccessFs::Refer) { 6 } else { has(AccessFs::ReadFile).into() };
        let requested = env::var("MUTIRAO_LANDLOCK_ABI").ok().and_then(|text| text.parse().ok()).unwrap_or(found);
        // Some RHEL 9 kernels report an ABI version but reject one of its features.
        (1..=requested.min(found)).rfind(|version| empty_rules(*version).is_ok()).unwrap_or(0)
    });
    *VERSION
}

fn empty_rules(version: i32) -> Result<RulesetCreated, RulesetError> {
    let rules = Ruleset::default().handle_access(AccessFs::from_all(ABI::from(version)))?;
    if version >= 6 { rules.scope(Scope::Signal)?.create() } else { rules.create() }
}

/// Builds the Landlock ruleset of a sandbox, skipping paths that do not exist.
pub(super) fn rules(sandbox: &SandboxSpec) -> Result<RulesetCreated, RulesetError> {
    let abi = ABI::from(landlock_abi());
    let all = AccessFs::from_all(abi);
    let read = AccessFs::from_read(abi);
    let private = if sandbox.has_namespaces { &PRIVATE_DIRS[..] } else { &[] };
    let own = sandbox.writable.iter().map(PathBuf::as_path).chain(private.iter().map(|(dir, _)| Path::new(dir)));
    empty_rules(landlock_abi())?
        .add_rules(path_beneath_rules(READABLE.iter().chain(&sandbox.shared), read))?
        .add_rules(path_beneath_rules(devices(), all))?
        .add_rules(path_beneath_rules(&sandbox.devices, AccessFs::from_file(abi)))?
        .add_rules(path_beneath_rules(own, all & !(AccessFs::MakeChar | AccessFs::MakeBlock)))
}

/// Applies the ruleset to this thread and its future children.
pub(super) fn enforce(rules: RulesetCreated) -> io::Result<()> {
    match rules.restrict_self().map_err(io::Error::other)?.ruleset {
        RulesetStatus::NotEnforced => {
            Err(io::Error::other("the kernel does not enforce Landlock, which the sandbox needs"))
        }
        _ => Ok(()),
    }
}
