//! Checks that the copy of micromamba in a bundle can run on other machines. It asks `ldd`, so it works only on Linux.

use std::io;
use std::path::Path;
use std::process::Command;

use crate::SoftwareReporter;

/// The libraries that every machine with glibc has.
const COMMON_LIBRARIES: &str = "libc libm libdl librt libresolv libpthread libutil libgcc_s";

const ADVICE: &str = "set MAMBA_EXE to a self-contained build, such as conda-forge's";

/// The shared libraries that a program needs beyond the common ones, and whether each is found on this machine.
fn libraries(program: &Path) -> Vec<(String, bool)> {
    // Remove the loader's variables, because workers run the installer without them.
    let listed = Command::new("ldd").arg(program).env_remove("LD_LIBRARY_PATH").env_remove("LD_PRELOAD").output();
    uncommon(&String::from_utf8_lossy(&listed.map(|listed| listed.stdout).unwrap_or_default()))
}

fn uncommon(listing: &str) -> Vec<(String, bool)> {
    let is_common = |name: &str| COMMON_LIBRARIES.split(' ').any(|common| name.split('.').next() == Some(common));
    let needed = listing.lines().filter_map(|line| line.trim().split_once(" => "));
    let uncommon = needed.filter(|(name, _)| name.starts_with("lib") && !is_common(name));
    uncommon.map(|(name, location)| (name.to_owned(), location.starts_with('/'))).collect()
}

/// Whether a program needs only the C library, as far as `ldd` can tell.
pub(crate) fn is_self_contained(program: &Path) -> bool {
    libraries(program).is_empty()
}

/// Fails if the copied installer cannot run anywhere. Warns if it needs system libraries that workers may not have.
pub(crate) fn check(copy: &Path, reporter: SoftwareReporter) -> io::Result<()> {
    let libraries = libraries(copy);
    if let Some((name, _)) = libraries.iter().find(|(_, is_found)| !is_found) {
        return Err(io::Error::other(format!(
            "your micromamba needs {name}, which cannot be sent to workers; {ADVICE}"
        )));
    }
    if let Some((name, _)) = libraries.first() {
        (reporter.line)(&format!("warning: your micromamba runs only on workers that have {name}; {ADVICE}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn libraries_other_than_those_of_glibc_are_listed() {
        let listing = "\tlinux-vdso.so.1 (0x1)\n\tlibm.so.6 => /lib/libm.so.6 (0x2)\n\tlibmamba.so.2 => not found\n\
            \tlibcurl.so.4 => /lib/libcurl.so.4 (0x3)\n\t/lib64/ld-linux-x86-64.so.2 => /usr/lib64/ld.so (0x4)\n";
        assert_eq!(super::uncommon(listing), [("libmamba.so.2".into(), false), ("libcurl.so.4".into(), true)]);
    }
}
