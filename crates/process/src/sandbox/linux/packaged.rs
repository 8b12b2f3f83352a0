//! Lets a sandboxed command read configuration files in `/etc` that are unchanged from their installed package, and are
//! therefore public.
//!
//! Files are compared with the digests recorded by dpkg or rpm. The command gets a copy of the exact bytes that were
//! checked, so it never sees a later edit. A directory can be listed if everything in it is public. On any error,
//! access is denied.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;

use data_encoding::HEXLOWER;
use memchr::memmem;
use ring::digest::{SHA256, digest};
use rustix::fs::OFlags;

use super::{locked, paths, system_info};

const MAX_BYTES: u64 = 4 << 20;

/// The maximum number of entries checked for one directory listing.
const MAX_ENTRIES: usize = 256;

/// Caches, by SHA-256, whether a file's contents come from a package.
static DIGEST_CACHE: Mutex<BTreeMap<String, bool>> = Mutex::new(BTreeMap::new());

/// Opens a canonical path in `/etc` for reading, if its contents are world-readable and unchanged from their package.
pub(super) fn open(real: &Path, flags: OFlags) -> Option<OwnedFd> {
    // Only paths below `/etc` qualify, and never `/etc` itself.
    if !real.parent()?.starts_with("/etc") {
        return None;
    }
    if real.is_dir() {
        return if is_public(real, &mut 0) { File::open(real).ok().map(OwnedFd::from) } else { None };
    }
    if flags.contains(OFlags::DIRECTORY) { None } else { system_info::memory_file(real, &read_if_packaged(real)?) }
}

fn is_public(path: &Path, checked: &mut usize) -> bool {
    *checked += 1;
    match path.canonicalize() {
        Ok(real) if paths::is_system_path(&real) => true,
        Ok(real) if *checked > MAX_ENTRIES || !is_world_readable(&real) => false,
        Ok(real) => match fs::read_dir(&real) {
            Ok(mut entries) => entries.all(|entry| entry.is_ok_and(|entry| is_public(&entry.path(), checked))),
            Err(_) => read_if_packaged(&real).is_some(),
        },
        Err(_) => false,
    }
}

fn is_world_readable(real: &Path) -> bool {
    real.starts_with("/etc") && real.ancestors().all(|it| it.metadata().is_ok_and(|it| it.mode() & libc::S_IROTH != 0))
}

/// Reads a file if it is world-readable and unchanged from its package.
fn read_if_packaged(real: &Path) -> Option<Vec<u8>> {
    if !is_world_readable(real) || !real.metadata().is_ok_and(|found| found.is_file() && found.len() <= MAX_BYTES) {
        return None;
    }
    let bytes = fs::read(real).ok()?;
    let sha256 = HEXLOWER.encode(digest(&SHA256, &bytes).as_ref());
    let is_packaged = *locked(&DIGEST_CACHE).entry(sha256).or_insert_with_key(|sha256| {
        bytes.is_empty() || dpkg_has("/var/lib/dpkg".as_ref(), real, &bytes) || rpm_has(real, sha256)
    });
    is_packaged.then_some(bytes)
}

/// Whether dpkg knows these contents. Its `status` file has the digests of conffiles. Some packages, such as PHP, copy
/// a template from `/usr/share` instead, so packages with a similar name are searched too. The digests of `ucf` are not
/// used, because they also cover generated passwords.
fn dpkg_has(database: &Path, real: &Path, bytes: &[u8]) -> bool {
    let md5 = format!("{:x}", md5::compute(bytes));
    let lists = |list: &Path| fs::read(list).is_ok_and(|list| memmem::find(&list, md5.as_bytes()).is_some());
    let hint = String::from_iter(real.to_string_lossy().chars().skip("/etc/".len()).take(3)).to_lowercase();
    let is_related = |name: &str| name.ends_with(".md5sums") && name.contains(&hint);
    let mut packages = fs::read_dir(database.join("info")).into_iter().flatten().flatten();
    lists(&database.join("status"))
        || packages.any(|it| is_related(&it.file_name().to_string_lossy()) && lists(&it.path()))
}

fn rpm_has(real: &Path, sha256: &str) -> bool {
    let mut rpm = Command::new("/usr/bin/rpm");
    rpm.args(["--query", "--queryformat", "[%{FILEDIGESTS} ]", "--file"]).arg(real).env_clear().current_dir("/");
    let Ok(mut child) = rpm.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn() else {
        return false;
    };
    let mut digests = String::new();
    let is_read = child.stdout.take().is_some_and(|mut output| output.read_to_string(&mut digests).is_ok());
    // This fails if the watchdog has reaped the process first.
    drop(child.wait());
    is_read && digests.split(' ').any(|known| known == sha256)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_conffile_and_a_copied_template_are_public_until_they_are_edited() {
        let database = tempfile::tempdir().unwrap();
        let database = database.path();
        fs::create_dir(database.join("info")).unwrap();
        fs::write(database.join("status"), format!("Conffiles:\n /etc/m2.conf {:x}\n", md5::compute("a"))).unwrap();
        fs::write(database.join("info/php8-common.md5sums"), format!("{:x}  usr/php.ini\n", md5::compute("b")))
            .unwrap();
        for (path, text) in [("/etc/m2.conf", "a"), ("/etc/php/8/php.ini", "b")] {
            assert!(dpkg_has(database, path.as_ref(), text.as_bytes()));
            assert!(!dpkg_has(database, path.as_ref(), format!("{text}password").as_bytes()));
        }
    }
}
