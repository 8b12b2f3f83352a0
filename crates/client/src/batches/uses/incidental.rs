//! Tells which differences between a job's view of an outside path and the user's do not make the job run again.
//!
//! | The path is | It counts |
//! |---|---|
//! | the system's, temporary, a history, a font or a credential | never |
//! | a cache | if the job has only read it, and the user's has changed since |
//! | on a disk that the user does not have, or cannot access | if the job has read or listed it, apart from the worker's settings |
//! | anything else, or in the user's directory | always |

use std::path::Path;

use mutirao_conventions::outside_paths::{PathKind, holds_variables, is_temporary_directory, kind_of, temporary_entry};
use mutirao_files::project::is_cache;
use mutirao_os::fingerprints::directory_id;
use mutirao_os::{FileStamp, nanoseconds_of};
use mutirao_wire::observation::{PathUse, Surroundings, Version, escape_path, unescape_path};

use super::outside::{JobUses, change_time, is_as_left};
use crate::outside::{UserDisk, is_systems};

/// Whether it does not matter that the user has the version `now` of a path that the job has `used`.
pub(super) fn is_incidental(path: &Path, used: &PathUse, now: &Version, job: &JobUses, disk: &UserDisk) -> bool {
    if is_cache(path) || used.before == Version::Special || is_systems(path, &disk.root) {
        return true;
    }
    let kind = match kind_of(path, disk.home.as_deref()) {
        PathKind::Credential if holds_variables(path) => PathKind::Other,
        kind => kind,
    };
    let works_in_home = disk.home.as_ref().is_some_and(|home| home.starts_with(&disk.root));
    if path.starts_with(&disk.root) && (kind == PathKind::Other || !works_in_home) {
        return false;
    }
    let Surroundings { home, returned, .. } = &job.report.surroundings;
    let is_below = |tops: &[String]| tops.iter().any(|top| path.starts_with(unescape_path(top)));
    let is_file = matches!(used.before, Version::Stamp(..) | Version::Content(..));
    // Packages that are installed on the worker count no more than its programs do.
    let has_data = is_file && used.read || used.names.is_some() && !path.ends_with("site-packages");
    let is_scratch = temporary_entry(path).is_some_and(|entry| !entry.is_dir())
        && (used.is_output() || now.is_missing() && !has_data);
    let is_workers_own = || kind_of(path, home.as_deref().map(unescape_path).as_deref()) != PathKind::Other;
    match kind {
        // The master has these outputs, and they are saved again.
        _ if used.is_output() && !has_data && is_below(returned) => true,
        PathKind::Temporary | PathKind::History | PathKind::Font | PathKind::Credential => true,
        PathKind::Cache => !has_data || used.is_output() || change_time(now) <= Some(job.since),
        _ if is_scratch || is_temporary_directory(path) => true,
        _ if is_relinked(path, used, now, job) => true,
        _ => (!has_data || is_workers_own()) && (*now == Version::Denied || is_on_other_disk(path, used, now, job)),
    }
}

/// Whether a file of a conda environment differs only in its change time, and no package was installed there since the
/// job. Environments share their files as hard links, so creating any other one changes that time.
fn is_relinked(path: &Path, used: &PathUse, now: &Version, job: &JobUses) -> bool {
    let packages = || path.ancestors().find_map(|dir| FileStamp::at(dir.join("conda-meta")).ok());
    matches!(now, Version::Stamp(..))
        && is_as_left(&used.before, now)
        && packages().is_some_and(|packages| nanoseconds_of(packages.last_change()) < job.since)
}

/// Whether it is certain that the job has not worked on the user's disk at this path.
fn is_on_other_disk(path: &Path, used: &PathUse, now: &Version, job: &JobUses) -> bool {
    let directories = &job.report.surroundings.directories;
    // Only a path that stands for one in a private directory has an id although it was no directory.
    if used.before != Version::Directory && directories.contains_key(&escape_path(path)) {
        return true;
    }
    let nearest = path.ancestors().find_map(|dir| Some((dir, *directories.get(&escape_path(dir))?)));
    // Removing or replacing a path changes its directory, so it has been as it is now since before the job.
    let is_as_before = |path: &Path| {
        let above = path.ancestors().skip(1).find_map(|dir| FileStamp::at(dir).ok());
        above.is_none_or(|above| nanoseconds_of(above.last_change()) < job.since)
    };
    match nearest.and_then(|(dir, theirs)| Some((dir, directory_id(dir)?.is_same(theirs)?))) {
        Some((dir, is_same)) => !is_same && is_as_before(dir),
        None => now.is_missing() && is_as_before(path),
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::fs;

    use super::*;

    fn job(since: i64) -> JobUses {
        JobUses { since, report: Default::default() }
    }

    #[test]
    fn a_path_that_the_user_cannot_access_counts_only_if_the_job_has_read_it() {
        let disk = UserDisk::new(Path::new("/none/study"), true);
        let is_ignored = |used| is_incidental("/none/w/bin/nm".as_ref(), &used, &Version::Denied, &job(0), &disk);
        assert!(is_ignored(PathUse { tested: true, ..PathUse::default() }));
        assert!(!is_ignored(PathUse { before: Version::Stamp(1, 1, 1), read: true, ..PathUse::default() }));
    }

    #[test]
    fn another_link_to_a_file_is_no_change_in_an_unchanged_conda_environment() {
        let dir = tempfile::tempdir().unwrap();
        let disk = UserDisk::new(&dir.path().join("study"), true);
        let used = PathUse { before: Version::Stamp(1, 1, 1), read: true, ..PathUse::default() };
        let is_ignored = |now, since| is_incidental(&dir.path().join("lib/a.so"), &used, &now, &job(since), &disk);
        assert!(!is_ignored(Version::Stamp(1, 1, 2), i64::MAX));
        fs::create_dir(dir.path().join("conda-meta")).unwrap();
        assert!(is_ignored(Version::Stamp(1, 1, 2), i64::MAX));
        assert!(!is_ignored(Version::Stamp(1, 2, 2), i64::MAX));
        assert!(!is_ignored(Version::Stamp(1, 1, 2), 0));
    }
}
