//! Collects the paths below `~` that a command looked for in vain. Its home directory starts empty, so a program takes
//! its defaults where the user has a settings file. Only the submitter's machine can tell whether that is so.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;

use rustix::io::Errno;
use rustix::process::geteuid;

use super::caller::SyscallCaller;
use super::{harmless, locked};
use crate::sandbox::SandboxSpec;

/// The maximum number of paths that are kept, and that are reported, and the maximum length of one in bytes.
const MAX_KEPT: usize = 1000;
const MAX_REPORTED: usize = 64;
const MAX_PATH_BYTES: usize = 120;

/// Directories below `~` whose contents affect no result.
const CACHES: [&str; 6] = [".cache", ".fontconfig", ".java/fonts", ".nv", ".triton", ".local/state"];

/// The account's home directory according to `/etc/passwd`, which Java uses instead of `HOME`.
pub(super) static ACCOUNT_HOME: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
    let id = geteuid().as_raw().to_string();
    let table = std::fs::read_to_string("/etc/passwd").ok()?;
    let entry = table.lines().find(|line| line.split(':').nth(2) == Some(&id))?;
    entry.split(':').nth(5).map(PathBuf::from).filter(|home| home.parent().is_some())
});

/// Paths relative to the home directory. The two kinds are kept apart, because the home directory is also `TMPDIR`, and
/// the names of temporary files must not displace those of settings.
#[derive(Default)]
pub(super) struct HomeLookups {
    hidden: BTreeSet<PathBuf>,
    others: BTreeSet<PathBuf>,
}

fn is_hidden(path: &Path) -> bool {
    matches!(path.components().next(), Some(Component::Normal(name)) if name.as_encoded_bytes().starts_with(b"."))
}

impl HomeLookups {
    fn add(&mut self, path: &Path) {
        let paths = if is_hidden(path) { &mut self.hidden } else { &mut self.others };
        if paths.len() < MAX_KEPT {
            paths.extend(path.ancestors().find(|above| above.as_os_str().len() <= MAX_PATH_BYTES).map(Path::to_owned));
        }
    }

    /// Returns the paths below `~` that the command did not find. To keep the list short, many paths are replaced by
    /// their directories, and many hidden ones by the empty path, which means `~` itself.
    pub(super) fn report(&self, sandbox: &SandboxSpec) -> Vec<String> {
        // Programs look for their directory in order to create it. What they then look for in it is recorded too.
        let was_created = |path: &Path| sandbox.home.join(path).symlink_metadata().is_ok_and(|found| found.is_dir());
        let shortened = |paths: &BTreeSet<PathBuf>, depths: &[usize]| {
            let mut paths = BTreeSet::from_iter(paths.iter().filter(|path| !was_created(path)).cloned());
            for depth in depths {
                if paths.len() > MAX_REPORTED {
                    paths = paths.iter().map(|path| path.iter().take(*depth).collect()).collect();
                }
            }
            paths
        };
        let all = shortened(&self.hidden, &[3, 2, 1, 0]).into_iter().chain(shortened(&self.others, &[2, 1]));
        all.take(MAX_REPORTED).map(|path| path.display().to_string()).collect()
    }
}

/// Records a path, relative to `dir_fd`, if it is below `~` and does not exist.
pub(super) fn record(caller: &SyscallCaller<'_>, dir_fd: u64, path: &Path) {
    let sandbox = &caller.state.sandbox;
    // Other relative paths are skipped, because they are frequent, and a job without files works in its home directory.
    let start = if is_hidden(path) { std::fs::read_link(caller.fd_link(dir_fd)).ok() } else { None };
    let full_path = start.unwrap_or_default().join(path);
    let in_account_home = || {
        let below = full_path.strip_prefix(ACCOUNT_HOME.as_ref()?).ok()?;
        let is_granted = sandbox.writable.iter().chain(&sandbox.shared).any(|dir| full_path.starts_with(dir));
        (!is_granted && harmless::has_loaded(caller, "/libjvm.")).then_some(below)
    };
    if let Some(below) = full_path.strip_prefix(&sandbox.home).ok().or_else(in_account_home)
        && !below.as_os_str().is_empty()
        && !CACHES.iter().any(|cache| below.starts_with(cache))
        && matches!(caller.resolve(dir_fd, path, false), Err(Errno::NOENT))
        && !harmless::is_font_cache(caller, &full_path)
    {
        locked(&caller.state.home_lookups).add(below);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_number_of_lookups_hides_a_setting() {
        let home = tempfile::tempdir().unwrap();
        let sandbox = SandboxSpec { home: home.path().into(), ..SandboxSpec::default() };
        std::fs::create_dir(home.path().join(".made")).unwrap();
        let mut lookups = HomeLookups::default();
        (0..2 * MAX_KEPT).for_each(|nth| lookups.add(format!("tmp{nth}").as_ref()));
        [".made", ".made/rc"].iter().for_each(|path| lookups.add(path.as_ref()));
        assert_eq!(lookups.report(&sandbox)[..2], [".made/rc", "tmp0"]);
        (0..MAX_REPORTED).for_each(|nth| lookups.add(format!(".config/tool/{nth}").as_ref()));
        assert_eq!(lookups.report(&sandbox)[..2], [".config/tool", ".made/rc"]);
        (0..MAX_REPORTED).for_each(|nth| lookups.add(format!(".{nth}").as_ref()));
        assert_eq!(lookups.report(&sandbox)[0], "");
    }
}
