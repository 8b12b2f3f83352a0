//! Tells the user's changes from those of a run's unobserved jobs, by the time and the name of what has changed.
//!
//! | What has changed since a kept job started | It is the jobs' work if |
//! |---|---|
//! | a new file that commands name, or one that they redirect to | a job that names it was running |
//! | an older file that one command names | that job was running, and all finished jobs do the same to theirs |
//! | an older file that several commands name | never |
//! | any other script in the jobs' directory | never |
//! | anything else in that directory, outside hidden folders | any job was running |
//!
//! All times are nanoseconds since 1970 on this machine's clock.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use mutirao_os::fingerprints::read_script;
use mutirao_os::{FileStamp, nanoseconds_of};

use super::own_outputs::own_outputs;
use super::{CommandPaths, path_key, version_of};
use crate::engine::record::SubmissionRecord;

const MILLISECOND: i64 = 1_000_000;

/// A job may have started this much earlier than its master knows.
const START_MARGIN: i64 = 1000 * MILLISECOND;

/// A job of the interrupted run that has started.
pub(super) struct EarlierJob {
    pub(super) paths: CommandPaths,
    /// The earliest time at which it has started, and the latest at which it has ended.
    pub(super) start: i64,
    pub(super) end: i64,
    /// Whether the resumed run would keep it.
    pub(super) is_kept: bool,
    pub(super) has_succeeded: bool,
}

pub(super) struct EarlierRun<'a> {
    pub(super) jobs: Vec<EarlierJob>,
    /// How much later than its `start` a job may have started.
    pub(super) uncertainty: i64,
    /// From this time on, jobs may have started that are not listed.
    pub(super) goes_on_from: Option<i64>,
    pub(super) record: &'a SubmissionRecord,
    /// The directories to which the client itself writes.
    pub(super) ignored: Vec<PathBuf>,
}

/// Converts a disk's timestamps to this machine's clock.
#[derive(Clone, Copy)]
struct DiskClock {
    lead: i64,
}

impl DiskClock {
    /// Errs towards earlier times by the precision of the clocks, so that no job seems to write after its end.
    fn of(dir: Option<&Path>) -> DiskClock {
        let Some(dir) = dir.filter(|dir| mutirao_os::is_on_network(dir)) else {
            return DiskClock { lead: 2 * MILLISECOND };
        };
        let lead = nanoseconds_of(mutirao_os::disk_time(dir)) - nanoseconds_of(SystemTime::now());
        DiskClock { lead: lead + 50 * MILLISECOND }
    }

    fn changed(self, stamp: &FileStamp) -> i64 {
        nanoseconds_of(stamp.last_change()).saturating_sub(self.lead)
    }
}

/// A file that commands name, or one that is gone.
struct NamedFile<'a> {
    jobs: Vec<&'a EarlierJob>,
    /// Whether it was there before the first of them was submitted.
    is_old: bool,
    has_changed: bool,
    /// The time of its last change. `None` if it is gone.
    time: Option<i64>,
}

impl EarlierJob {
    fn ran_at(&self, time: i64) -> bool {
        (self.start - START_MARGIN..=self.end).contains(&time)
    }
}

impl EarlierRun<'_> {
    /// A path whose change may have made a kept job's result stale.
    pub(super) fn find_edit(&self) -> Option<PathBuf> {
        let kept = || self.jobs.iter().filter(|job| job.is_kept);
        let since = self.record.checked.max(kept().map(|job| job.start).min()? + self.uncertainty);
        let dirs = BTreeSet::from_iter(kept().filter_map(|job| job.paths.dir.as_deref()));
        // Reading a file server's clock changes the directory, so this comes first.
        let tops =
            Vec::from_iter(dirs.iter().filter_map(|dir| Some((dir.to_path_buf(), FileStamp::current(dir).ok()?))));
        let clock = DiskClock::of(dirs.first().copied());
        let files = self.named_files(clock);
        self.edited_named_file(&files).or_else(|| self.changed_entry(tops, &files, clock, since))
    }

    fn named_files(&self, clock: DiskClock) -> HashMap<&Path, NamedFile<'_>> {
        let mut naming = HashMap::<&Path, Vec<_>>::new();
        for job in &self.jobs {
            job.paths.named.iter().for_each(|path| naming.entry(path).or_default().push(job));
        }
        let mut files = HashMap::new();
        for (path, jobs) in naming {
            let Some(before) = self.record.named.get(&path_key(path)) else { continue };
            let stamp = FileStamp::current(path).ok().filter(|stamp| stamp.kind.is_file());
            if before.is_some() || stamp.is_some() {
                let has_changed = *before != version_of(stamp);
                let time = stamp.map(|stamp| clock.changed(&stamp));
                files.insert(path, NamedFile { jobs, is_old: before.is_some(), has_changed, time });
            }
        }
        files
    }

    fn edited_named_file(&self, files: &HashMap<&Path, NamedFile<'_>>) -> Option<PathBuf> {
        // For each file that only this job names, whether it has changed while the job ran.
        let own_files = |job: &EarlierJob| {
            let own = job.paths.named.iter().filter_map(|path| files.get_key_value(path.as_path()));
            let changed = |file: &NamedFile<'_>| file.has_changed && file.time.is_none_or(|time| job.ran_at(time));
            Vec::from_iter(own.filter(|(_, file)| file.jobs.len() == 1).map(|(path, file)| (*path, changed(file))))
        };
        let all = Vec::from_iter(self.jobs.iter().map(|job| (job.has_succeeded, own_files(job))));
        // One job is no evidence, because the user may have edited its input while it ran.
        let is_output_place = |place: usize| {
            let changes = |own: &[(&Path, bool)]| own.get(place).is_some_and(|(_, has_changed)| *has_changed);
            let succeeded = || all.iter().filter(|(has_succeeded, _)| *has_succeeded);
            succeeded().next().is_some()
                && succeeded().all(|(_, own)| changes(own))
                && all.iter().filter(|(_, own)| changes(own)).count() > 1
        };
        let most = all.iter().map(|(_, own)| own.len()).max().unwrap_or(0);
        let output_places = Vec::from_iter((0..most).map(is_output_place));
        let outputs = all.iter().flat_map(|(_, own)| own.iter().zip(&output_places));
        let outputs =
            BTreeSet::from_iter(outputs.filter(|(own, is_output)| own.1 && **is_output).map(|(own, _)| own.0));

        let is_edited = |path: &Path, file: &NamedFile<'_>| {
            let is_later = |job: &&EarlierJob| file.time.is_none_or(|time| time >= job.start.max(self.record.checked));
            let is_written = !file.is_old || file.jobs.iter().any(|job| job.paths.written.contains(path));
            let is_by_job = |time| {
                self.goes_on_from.is_some_and(|from| time >= from) || file.jobs.iter().any(|job| job.ran_at(time))
            };
            file.has_changed
                && file.jobs.iter().any(|job| job.is_kept && is_later(job))
                && !(outputs.contains(path) || is_written && file.time.is_none_or(is_by_job))
        };
        files.iter().filter(|(path, file)| is_edited(path, file)).map(|(path, _)| path.to_path_buf()).min()
    }

    /// Searches the jobs' directories. It prefers a file to the directory, which changes with it.
    fn changed_entry(
        &self,
        mut waiting: Vec<(PathBuf, FileStamp)>,
        named: &HashMap<&Path, NamedFile<'_>>,
        clock: DiskClock,
        since: i64,
    ) -> Option<PathBuf> {
        waiting.iter().for_each(|(dir, _)| _ = mutirao_os::refresh_tree(dir, dir));
        let busy = self.busy_times();
        let is_idle_at = |time: i64| {
            let begun = busy.partition_point(|(start, _)| *start <= time);
            busy[..begun].last().is_none_or(|(_, end)| *end < time)
        };
        let ignored = self.ignored.iter().filter_map(|dir| dir.metadata().ok());
        let own = Vec::from_iter(own_outputs().into_iter().chain(ignored));
        let is_own = |stamp: &FileStamp| cfg!(unix) && own.iter().any(|it| FileStamp::of(it).id == stamp.id);
        let has_got_own = |dir: &FileStamp| {
            let mut created = own.iter().filter_map(|it| it.created().ok());
            created.any(|time| (nanoseconds_of(time) - nanoseconds_of(dir.last_change())).abs() <= 10 * MILLISECOND)
        };
        let mut changed_dir = None;
        while let Some((dir, stamp)) = waiting.pop() {
            for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
                let path = entry.path();
                let Ok(stamp) = FileStamp::at(&path) else { continue };
                if is_own(&stamp) {
                    continue;
                }
                let time = clock.changed(&stamp);
                if stamp.kind.is_file() && time > since {
                    if is_idle_at(time) || !named.contains_key(path.as_path()) && read_script(&path).is_some() {
                        return Some(path);
                    }
                } else if entry.file_type().is_ok_and(|kind| kind.is_dir())
                    && !entry.file_name().as_encoded_bytes().starts_with(b".")
                {
                    waiting.push((path, stamp));
                }
            }
            let time = clock.changed(&stamp);
            if time > since && is_idle_at(time) && !has_got_own(&stamp) {
                changed_dir.get_or_insert(dir);
            }
        }
        changed_dir
    }

    /// When the jobs have started, in order, each with the time until which it or an earlier one has run.
    fn busy_times(&self) -> Vec<(i64, i64)> {
        let spans = self.jobs.iter().map(|job| (job.start - START_MARGIN, job.end));
        let mut spans = Vec::from_iter(spans.chain(self.goes_on_from.map(|from| (from, i64::MAX))));
        spans.sort_unstable();
        let mut latest = i64::MIN;
        for (_, end) in &mut spans {
            latest = latest.max(*end);
            *end = latest;
        }
        spans
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::process::Command;
    use std::time::Duration;

    use mutirao_wire::command::CommandSpec;
    use serde_json::json;

    use super::*;

    /// The present time, well apart from all changes before and after it.
    fn moment() -> i64 {
        let pause = || std::thread::sleep(Duration::from_millis(15));
        pause();
        let now = nanoseconds_of(SystemTime::now());
        pause();
        now
    }

    /// What is found after two jobs of this command have run, and the user has done this `during` and `after` them.
    fn edit_found(command: &str, during: &str, after: &str) -> Option<String> {
        let dir = tempfile::tempdir().unwrap();
        let sh =
            |line: &str| assert!(Command::new("sh").args(["-c", line]).current_dir(&dir).status().unwrap().success());
        sh("mkdir sub .git; for name in a b a.old b.old all params lib.py sub/data; do echo old > $name; done");
        let lines = ["a", "b"].map(|input| command.replace("{}", input));
        let paths =
            lines.each_ref().map(|line| CommandPaths::of(&CommandSpec::from(json!({"line": line, "dir": dir.path()}))));
        let mut record = SubmissionRecord::in_memory();
        for path in paths.iter().flat_map(|paths| &paths.named) {
            record.add_named(path_key(path), || version_of(FileStamp::at(path).ok()));
        }
        let start = moment();
        sh(&format!("{}; {}; {during}", lines[0], lines[1]));
        let end = moment();
        sh(after);
        let jobs = paths.map(|paths| EarlierJob { paths, start, end, is_kept: true, has_succeeded: true });
        let run =
            EarlierRun { jobs: jobs.into(), uncertainty: 0, goes_on_from: None, record: &record, ignored: Vec::new() };
        run.find_edit().map(|path| path.strip_prefix(&dir).unwrap().display().to_string())
    }

    #[test]
    fn what_the_jobs_have_done_is_no_edit() {
        for command in ["cat {} >> all", "cp {} {}.old", "mv {} {}.new", "cp {} new", "cp {} sub/$$", "cat {} > {}.py"]
        {
            assert_eq!(edit_found(command, ":", "touch .git/index"), None, "{command}");
        }
    }

    #[test]
    fn an_edit_is_found_by_its_name_while_jobs_run_and_by_its_time_afterwards() {
        for (during, after, found) in [
            ("echo >> params", ":", "params"),
            ("echo >> a", ":", "a"),
            ("rm b", ":", "b"),
            ("echo >> lib.py", ":", "lib.py"),
            (":", "echo >> a.out", "a.out"),
            (":", "echo >> sub/data", "sub/data"),
            (":", "rm sub/data", "sub"),
        ] {
            let edit = edit_found("cat params {} > {}.out", during, after);
            assert_eq!(edit.as_deref(), Some(found), "{during}; {after}");
        }
    }
}
