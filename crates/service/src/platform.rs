//! Names this machine's platform and C library, which decide what compiled programs it can run.

use std::env::consts::{ARCH, OS};
use std::sync::LazyLock;

use mutirao_wire::conda::GLIBC;

/// The minor version of the system's glibc. The system is asked, because this program may be linked statically.
static GLIBC_MINOR: LazyLock<Option<u32>> = LazyLock::new(|| {
    // They answer `glibc 2.36` and `ldd (GNU libc) 2.36`. Those of musl print nothing on standard output.
    let questions = [("getconf", "GNU_LIBC_VERSION"), ("/usr/bin/ldd", "--version")];
    questions.into_iter().find_map(|(program, argument)| {
        let answer = crate::pythons::output_of(program.as_ref(), &[argument])?;
        answer.lines().next()?.rsplit(' ').next()?.strip_prefix("2.")?.split('.').next()?.parse().ok()
    })
});

/// What a worker has because of that, such as `linux-x86_64` and `glibc-2-36`.
pub fn names() -> Vec<String> {
    let mut names = vec![format!("{OS}-{ARCH}")];
    if cfg!(target_os = "linux") {
        names.extend(GLIBC_MINOR.map(|minor| format!("{GLIBC}{minor}")));
    }
    names
}
