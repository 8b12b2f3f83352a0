//! Which files a confined command can open. Landlock enforces it.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::{env, fs, io};

use landlock::{
    ABI, Access, AccessFs, CompatLevel, Compatible, Ruleset, RulesetAttr, RulesetCreated, RulesetCreatedAttr,
    RulesetError, RulesetStatus, Scope, path_beneath_rules,
};

use super::namespaces::PRIVATE;
use crate::confine::{Cell, PROGRAMS};

/// What programs need to know about the system, by directory. `*` stands for any end of a name. All of `/etc` would
/// include credentials, and all of `/proc` the command lines of others. `facts` has more of `/proc` and `/sys`, but
/// some systems do not let the broker read the memory of a command.
const FACTS: [(&str, &str); 9] = [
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

const DEVICES: [&str; 5] = ["/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom"];

static READABLE: LazyLock<Vec<PathBuf>> = LazyLock::new(|| {
    let mut paths = Vec::from(PROGRAMS.map(PathBuf::from));
    for (dir, name) in FACTS.iter().flat_map(|(dir, names)| names.split(' ').map(move |name| (dir, name))) {
        match name.strip_suffix('*') {
            Some(start) => {
                let all = fs::read_dir(dir).into_iter().flatten().flatten();
                paths.extend(all.filter(|it| it.file_name().to_string_lossy().starts_with(start)).map(|it| it.path()));
            }
            None => paths.push(Path::new(dir).join(name)),
        }
    }
    paths.retain(|path| path.exists());
    paths
});

/// The version of Landlock that is asked for; 0 without Landlock. Of a version above 2, the kernel enforces what it
/// knows. Tests lower it with `MUTIRAO_LANDLOCK_ABI`.
pub(super) fn version() -> i32 {
    static VERSION: LazyLock<i32> = LazyLock::new(|| {
        let has =
            |right| Ruleset::default().set_compatibility(CompatLevel::HardRequirement).handle_access(right).is_ok();
        let found = if has(AccessFs::Refer) { 6 } else { has(AccessFs::ReadFile).into() };
        env::var("MUTIRAO_LANDLOCK_ABI").ok().and_then(|text| text.parse().ok()).unwrap_or(found).clamp(0, found)
    });
    *VERSION
}

/// Paths that do not exist are left out.
pub(super) fn rules(cell: &Cell) -> Result<RulesetCreated, RulesetError> {
    let abi = ABI::from(version());
    let all = AccessFs::from_all(abi);
    let read = AccessFs::from_read(abi);
    let mut rules = Ruleset::default().handle_access(all)?;
    if version() >= 6 {
        rules = rules.scope(Scope::Signal)?;
    }
    let private = if cell.has_namespaces { &PRIVATE[..] } else { &[] };
    let own = cell.own.iter().map(PathBuf::as_path).chain(private.iter().map(|(dir, _)| Path::new(dir)));
    rules
        .create()?
        .add_rules(path_beneath_rules(READABLE.iter().chain(&cell.shared), read))?
        .add_rules(path_beneath_rules(DEVICES, all))?
        .add_rules(path_beneath_rules(&cell.devices, AccessFs::from_file(abi)))?
        .add_rules(path_beneath_rules(own, all & !(AccessFs::MakeChar | AccessFs::MakeBlock)))
}

/// Restricts this thread, and all that it starts.
pub(super) fn enforce(rules: RulesetCreated) -> io::Result<()> {
    match rules.restrict_self().map_err(io::Error::other)?.ruleset {
        RulesetStatus::NotEnforced => Err(io::Error::other("the kernel does not enforce Landlock")),
        _ => Ok(()),
    }
}
