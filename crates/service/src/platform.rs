//! Detects this machine's platform and C library, which determine the binaries that it can run.

use std::env::consts::{ARCH, OS};
use std::sync::LazyLock;

use mutirao_wire::conda::GLIBC;

/// The minor version of the system's glibc. It comes from an external command, because this program may be statically
/// linked.
static GLIBC_MINOR: LazyLock<Option<u32>> = LazyLock::new(|| {
    // These commands print `glibc 2.36` and `ldd (GNU libc) 2.36`. With musl, they print nothing on standard output.
    let probes = [("getconf", "GNU_LIBC_VERSION"), ("/usr/bin/ldd", "--version")];
    probes.into_iter().find_map(|(program, argument)| {
        let answer = crate::pythons::output_of(program.as_ref(), &[argument])?;
        answer.lines().next()?.rsplit(' ').next()?.strip_prefix("2.")?.split('.').next()?.parse().ok()
    })
});

/// The platform capabilities that a worker advertises, such as `linux-x86_64` and `glibc-2-36`.
pub fn names() -> Vec<String> {
    let mut names = vec![format!("{OS}-{ARCH}")];
    if cfg!(target_os = "linux") {
        names.extend(GLIBC_MINOR.map(|minor| format!("{GLIBC}{minor}")));
    }
    names
}
