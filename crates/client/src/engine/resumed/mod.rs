//! Refuses to resume a run whose unobserved jobs may have used something that has been edited since.
//!
//! Nobody knows what such a job has read or written. The run's record has the versions of the files that its commands
//! name, and the master knows when each job ran. From these, `edits` tells the user's changes from those of the jobs.

mod edits;
mod own_outputs;

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mutirao_os::{FileStamp, nanoseconds_of};
use mutirao_wire::batch::digest;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::shell::{appended_paths, ignores_directory, possible_paths};
use mutirao_wire::{JobRecord, JobStatus, RecordsQuery, Submit, is_shell};

use self::edits::{EarlierJob, EarlierRun};
use super::record::SubmissionRecord;
use super::{BatchMode, BatchPlan, Error};
use crate::batches::KeepPolicy;
use crate::connection::Connection;
use crate::gather::matching;

/// How long a job that was stopped may go on writing.
const TIME_TO_STOP: Duration = Duration::from_secs(3);

/// What a command says about its files.
#[derive(Default)]
struct CommandPaths {
    /// The command's directory, if it is one on this machine.
    dir: Option<PathBuf>,
    /// Each word that may be the path of a file that was not sent, in order.
    named: Vec<PathBuf>,
    /// Those to which the shell redirects output.
    written: HashSet<PathBuf>,
}

impl CommandPaths {
    fn of(spec: &CommandSpec) -> CommandPaths {
        let line = spec.shell_line();
        if ignores_directory(&line) {
            return CommandPaths::default();
        }
        let dir = spec.dir.as_ref().map(PathBuf::from).filter(|dir| dir.is_absolute());
        let is_sent = |path: &Path| spec.project.as_ref().is_some_and(|project| path.starts_with(&project.root));
        let locate = |word: &String| {
            let path = PathBuf::from_iter(dir.as_deref().unwrap_or("".as_ref()).join(word).components());
            let is_system = ["/dev", "/proc", "/sys"].iter().any(|top| path.starts_with(top));
            (path.is_absolute() && !is_sent(&path) && (!is_system || path.starts_with("/dev/shm"))).then_some(path)
        };
        let mut all = possible_paths(&line, true);
        let read = HashSet::<String>::from_iter(possible_paths(&line, false));
        let appended = appended_paths(&line);
        let written = all.iter().filter(|word| !read.contains(*word)).chain(&appended).filter_map(locate).collect();
        all.extend(spec.setup.iter().flat_map(|setup| &setup.command).flat_map(|text| possible_paths(text, false)));
        let mut seen = HashSet::new();
        let named = all.iter().filter_map(locate).filter(|path| seen.insert(path.clone())).collect();
        CommandPaths { dir, named, written }
    }
}

fn path_key(path: &Path) -> u64 {
    digest([path.as_os_str().as_encoded_bytes()])
}

/// A number that changes with a file. `None` for anything but a file.
fn version_of(stamp: Option<FileStamp>) -> Option<u64> {
    stamp.filter(|stamp| stamp.kind.is_file()).map(|stamp| stamp.digest(true))
}

impl SubmissionRecord {
    /// Records the files that a job names, unless it is observed. Call it before the job is sent.
    pub(super) fn add_named_files(&mut self, job: &Submit) {
        if self.path().is_none() || !is_shell(&job.service, &job.method) {
            return;
        }
        let spec = CommandSpec::parse(&job.params);
        if !spec.observes() {
            for path in CommandPaths::of(&spec).named {
                self.add_named(path_key(&path), || version_of(FileStamp::current(&path).ok()));
            }
        }
    }
}

impl BatchPlan {
    /// Fails if this run would keep an unobserved job although the user may have changed what it has used.
    pub(super) fn check_resumed_jobs(&mut self, master: &Connection) -> Result<(), Error> {
        if !self.is_resumed() || self.record.named.is_empty() {
            return Ok(());
        }
        let batch = self.options.batch.clone().filter(|batch| self.batches.iter().all(|other| other == batch));
        let asked = SystemTime::now();
        let found = matching(master, &RecordsQuery { batch, ..RecordsQuery::default() })?.found;
        let answered = SystemTime::now();
        let is_own = |job: &&JobRecord| job.key.as_ref().is_some_and(|key| key.starts_with(&self.record.run));
        let records = Vec::from_iter(found.iter().map(|(_, job)| job).filter(is_own));
        let run = EarlierRun {
            jobs: records.iter().filter_map(|job| self.earlier_job(job, asked, answered)).collect(),
            uncertainty: nanoseconds_of(answered) - nanoseconds_of(asked),
            goes_on_from: records.iter().any(|job| !job.view.status.is_ended()).then(|| nanoseconds_of(asked)),
            record: &self.record,
            ignored: self.settings.output_dir.iter().cloned().chain(mutirao_os::state_directory()).collect(),
        };
        if let Some(path) = run.find_edit() {
            let here = std::env::current_dir().unwrap_or_default();
            let short = path.strip_prefix(here).ok().filter(|short| !short.as_os_str().is_empty());
            return Err(Error::EditedSinceInterruption(short.unwrap_or(&path).to_owned()));
        }
        self.record.mark_checked(nanoseconds_of(SystemTime::now()));
        Ok(())
    }

    /// Describes a job that has started. The master has measured its ages between `asked` and `answered`.
    fn earlier_job(&self, job: &JobRecord, asked: SystemTime, answered: SystemTime) -> Option<EarlierJob> {
        let status = job.view.status;
        // Of several attempts, only the last one has its times.
        let age = match job.view.attempt {
            0 => return None,
            1 => job.started.or(job.view.age)?,
            _ => job.view.age?,
        };
        let before = |time: SystemTime, age| time.checked_sub(age).map_or(0, nanoseconds_of);
        let end = match status {
            _ if !status.is_ended() => i64::MAX,
            JobStatus::Ok | JobStatus::Nok => before(answered + job.duration?, job.started?),
            _ => before(answered + job.duration? + TIME_TO_STOP, job.started?),
        };
        let paths = match &job.params {
            Some(params) => CommandPaths::of(&CommandSpec::parse(params)),
            // A master drops a long command once it has succeeded.
            None if self.settings.is_private => CommandPaths::default(),
            None => CommandPaths { dir: std::env::current_dir().ok(), ..CommandPaths::default() },
        };
        let is_kept = match status {
            JobStatus::Cancelled => false,
            JobStatus::Nok | JobStatus::Buried => self.mode != BatchMode::Continue(KeepPolicy::UnlessFailed),
            _ => true,
        };
        Some(EarlierJob { paths, start: before(asked, age), end, is_kept, has_succeeded: status == JobStatus::Ok })
    }
}
