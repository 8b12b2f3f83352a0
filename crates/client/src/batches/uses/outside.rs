//! Compares the paths that jobs have used outside their private directories with the user's disk. For a job in a shared
//! directory, these are all.
//!
//! | The job has | It is outdated if the path |
//! |---|---|
//! | read, tested or missed the path | is not as the job found it |
//! | listed it | has other names, apart from [those of the batch](super::listings) |
//! | only appended to it | is gone, or has become shorter |
//! | written it in another way | is not as the job left it |
//!
//! A version that any job of the batch has left is no change. A file that only the worker has cannot be checked, so it
//! counts as changed, unless it is of a kind that [does not decide results](is_incidental).
//!
//! Everything is compared before the first new job starts, because that job's writes would hide changes from the others.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use mutirao_files::Object;
use mutirao_files::local::hash_file;
use mutirao_os::nanoseconds_of;
use mutirao_os::observed::{current_version, names_in};
use mutirao_wire::changed_paths::split;
use mutirao_wire::observation::{Observation, PathUse, Version, escape_path, is_module, names_digest, unescape_path};
use serde::{Deserialize, Serialize};

use super::incidental::is_incidental;
use super::listings::{DirectoryStates, OwnName};
use crate::outside::UserDisk;

/// What a job has used.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct JobUses {
    /// A time before the job started, in Unix nanoseconds.
    pub since: i64,
    pub report: Observation,
}

/// What the jobs of a batch have done to one path.
#[derive(Default)]
struct OwnWrites {
    /// Whether a job has left the version that is there now.
    is_current: bool,
    /// The change times of the files that they have left.
    times: HashSet<i64>,
    /// The change time of the latest file that a job has found there, and that none had left.
    foreign_at: i64,
}

/// What is known of each directory, and separately of its modules. `None` if it cannot be listed.
type ByListing<'a, T> = HashMap<(&'a str, bool), Option<T>>;

/// The user's disk, as it is when each path is first looked at.
pub(crate) struct OutsideFiles<'a> {
    disk: UserDisk,
    /// A file that has changed after this time, in Unix nanoseconds, is no change.
    pub(super) until: i64,
    now: HashMap<&'a str, Version>,
    writes: HashMap<&'a str, OwnWrites>,
    /// For each directory, the paths that jobs have created or removed, each with whether it was there at first, and
    /// with a time.
    own_names: HashMap<&'a str, HashMap<&'a str, (bool, i64)>>,
    /// The digest of each listed directory, and the earlier ones once they are needed.
    listings: ByListing<'a, (u64, Option<DirectoryStates>)>,
    /// The entry of each that somebody else has created last, and when.
    newest: ByListing<'a, (i64, PathBuf)>,
}

/// The version that a job has left at a path, if it has changed it.
fn left_by(used: &PathUse) -> Option<&Version> {
    used.after.as_ref().filter(|after| used.is_output() && **after != used.before)
}

pub(super) fn change_time(version: &Version) -> Option<i64> {
    if let Version::Stamp(_, _, changed) = version { Some(*changed) } else { None }
}

/// Whether an output is still there. Another link to it, or other permissions, do not matter.
pub(super) fn is_as_left(left: &Version, now: &Version) -> bool {
    match (left, now) {
        (Version::Stamp(size, time, _), Version::Stamp(size_now, time_now, _)) => (size, time) == (size_now, time_now),
        _ => left == now,
    }
}

fn last_component(path: &str) -> OsString {
    unescape_path(split(path).1).into()
}

impl<'a> OutsideFiles<'a> {
    /// `jobs` are the reports of the batch's jobs, also of failed ones. `former` are those of jobs that it no longer has.
    pub(crate) fn new(jobs: &[&'a Observation], former: &[&'a Observation]) -> OutsideFiles<'a> {
        let (now, writes, own_names, listings, newest) = Default::default();
        let mut files = OutsideFiles {
            disk: UserDisk::new(Path::new("."), true),
            until: i64::MAX,
            now,
            writes,
            own_names,
            listings,
            newest,
        };
        let all = || jobs.iter().map(|it| (*it, false)).chain(former.iter().map(|it| (*it, true)));
        for (report, is_former) in all() {
            for (path, left) in report.outside.iter().filter_map(|(path, used)| Some((path, left_by(used)?))) {
                // That a former job has once removed a file does not explain why it is missing now.
                let is_current = is_as_left(left, &files.version(path)) && !(is_former && left.is_missing());
                let writes = files.writes.entry(path).or_default();
                writes.is_current |= is_current;
                writes.times.extend(change_time(left));
            }
        }
        for (report, is_former) in all() {
            let times = || report.outside.values().filter_map(left_by).filter_map(change_time);
            let end = times().max().unwrap_or_default();
            for (path, used) in &report.outside {
                let Some((left, writes)) = left_by(used).zip(files.writes.get_mut(path.as_str())) else { continue };
                let foreign = change_time(&used.before).filter(|time| !writes.times.contains(time));
                writes.foreign_at = writes.foreign_at.max(foreign.unwrap_or_default());
                if used.before.is_missing() != left.is_missing() && (writes.is_current || !is_former) {
                    let first = (left.is_missing(), change_time(left).unwrap_or(end));
                    let known = files.own_names.entry(split(path).0).or_default().entry(path).or_insert(first);
                    *known = (known.0 && first.0, known.1.min(first.1));
                }
            }
        }
        files
    }

    /// Whether this report of a former job still explains what is at some path.
    pub(super) fn needs(&self, report: &Observation) -> bool {
        report.outside.iter().any(|(path, used)| {
            let Some((left, now)) = left_by(used).zip(self.now.get(path.as_str())) else { return false };
            let is_current = self.writes.get(path.as_str()).is_some_and(|writes| writes.is_current);
            is_current && !now.is_missing() && (used.before.is_missing() || is_as_left(left, now))
        })
    }

    /// For each job, oldest first, a path that has changed for it, named as in a message. A job that has read an output
    /// of an outdated one is outdated too.
    pub(crate) fn changes(&mut self, jobs: &[&'a JobUses]) -> Vec<Option<String>> {
        let mut outdated = HashSet::new();
        let judge = |job: &'a JobUses| {
            let reads_outdated = |(path, used): &(&'a String, &PathUse)| {
                !used.is_output() && used.read && outdated.contains(&(*path, change_time(&used.before)))
            };
            let mut uses = job.report.outside.iter();
            let changed = uses.clone().find_map(|(path, used)| self.change_of(path, used, job));
            let changed = changed.or_else(|| uses.find(reads_outdated).map(|(path, _)| unescape_path(path)))?;
            let outputs =
                job.report.outside.iter().filter_map(|(path, used)| Some((path, change_time(left_by(used)?)?)));
            outdated.extend(outputs.map(|(path, time)| (path, Some(time))));
            let relative = changed.strip_prefix(&self.disk.root).unwrap_or(&changed);
            Some(if relative.as_os_str().is_empty() { ".".to_owned() } else { relative.display().to_string() })
        };
        jobs.iter().copied().map(judge).collect()
    }

    fn version(&mut self, path: &'a str) -> Version {
        self.now.entry(path).or_insert_with(|| current_version(&unescape_path(path))).clone()
    }

    /// The path to name if this use is outdated.
    fn change_of(&mut self, path: &'a str, used: &PathUse, job: &JobUses) -> Option<PathBuf> {
        let now = self.version(path);
        let is_same = self.is_same(path, used, &now);
        let mut listings = [(used.names, false), (used.modules, true)].into_iter();
        if is_same && listings.all(|(digest, only_modules)| self.has_names(path, digest, only_modules, &job.report)) {
            return None;
        }
        let local = unescape_path(path);
        if change_time(&now) > Some(self.until) || is_incidental(&local, used, &now, job, &self.disk) {
            return None;
        }
        let new_entry = if is_same { self.new_entry(path, &local, used, job.since) } else { None };
        new_entry.or(Some(local))
    }

    fn is_same(&self, path: &str, used: &PathUse, now: &Version) -> bool {
        let own = self.writes.get(path).filter(|writes| writes.is_current);
        match (left_by(used), now) {
            (Some(_), _) if own.is_some() => true,
            (Some(Version::Stamp(left, ..)), Version::Stamp(size, ..)) if used.appended && !used.read => size >= left,
            (Some(_), _) => false,
            (None, _) if !used.is_input() => true,
            (None, _) if own.is_some_and(|own| own.foreign_at <= change_time(&used.before).unwrap_or(0)) => true,
            (None, Version::Stamp(size, _, changed)) => match &used.before {
                Version::Content(text, _) => Object::parse(text).is_some_and(|content| {
                    content.size == *size && hash_file(&unescape_path(path)).is_ok_and(|(now, _)| now == content)
                }),
                // The worker may have a copy, which has changed later than the original.
                before => is_as_left(before, now) && Some(*changed) <= change_time(before),
            },
            (None, _) => used.before == *now,
        }
    }

    /// Whether the job's listing of `dir` with this `digest`, if it has made one, would be the same today.
    fn has_names(&mut self, dir: &'a str, digest: Option<u64>, only_modules: bool, report: &Observation) -> bool {
        let Some(digest) = digest else { return true };
        let names = || names_in(&unescape_path(dir), only_modules).ok();
        let digest_now = || Some((names_digest(names()?.iter().map(|name| name.as_encoded_bytes())), None));
        let own = self.own_names.get(dir.trim_end_matches('/'));
        let Some((now, states)) = self.listings.entry((dir, only_modules)).or_insert_with(digest_now) else {
            // A job may have removed the directory itself.
            return self.writes.get(dir).is_some_and(|writes| writes.is_current);
        };
        let (Some(own), false) = (own, *now == digest) else { return *now == digest };
        let states = states.get_or_insert_with(|| {
            let own_name = |(path, (was_there, time)): (&&str, &(bool, i64))| {
                let born = unescape_path(path).symlink_metadata().and_then(|found| found.created()).map(nanoseconds_of);
                let time = born.into_iter().chain((*time > 0).then_some(*time)).min().unwrap_or_default();
                OwnName { name: last_component(path), was_there: *was_there, time }
            };
            let counts = |it: &OwnName| !only_modules || is_module(it.name.as_encoded_bytes(), || false);
            DirectoryStates::new(&names().unwrap_or_default(), own.iter().map(own_name).filter(counts).collect())
        });
        let is_own = |(path, used): &(&String, &PathUse)| {
            own.contains_key(path.as_str())
                && left_by(used).is_some_and(|it| it.is_missing() != used.before.is_missing())
        };
        states.contains(digest, report.outside.iter().filter(is_own).map(|(path, _)| last_component(path)))
    }

    /// An entry of a listed directory that is newer than the job, and that the batch has not written.
    fn new_entry(&mut self, dir: &'a str, local: &Path, used: &PathUse, since: i64) -> Option<PathBuf> {
        let only_modules = used.names.is_none();
        let writes = &self.writes;
        let newest = self.newest.entry((dir, only_modules)).or_insert_with(|| {
            let paths = names_in(local, only_modules).ok()?.into_iter().map(|name| local.join(name));
            let others = paths.filter(|path| !writes.contains_key(escape_path(path).as_str()));
            others.filter_map(|path| Some((nanoseconds_of(path.symlink_metadata().ok()?.created().ok()?), path))).max()
        });
        newest.as_ref().filter(|(born, _)| *born > since).map(|(_, path)| path.clone())
    }
}
