//! Remembers the variables, the directory and the named inputs of a batch's last run, in `inputs/BATCH` in the client's
//! state directory.
//!
//! A master knows only a digest of a job's variables. Without the record, the changed ones are just not named, and jobs
//! from before variables were passed [count as current](InputChanges::keeps_jobs_without_variables).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use mutirao_files::Object;
use mutirao_os::{FileStamp, create_scratch_dir, state_directory};
use mutirao_wire::{BatchName, Json};
use serde::{Deserialize, Serialize};

use super::BatchPlan;
use super::terminal::InheritedEnv;
use crate::batches::uses::MAX_NAMED;
use crate::batches::{BatchComparison, JobIdentity};
use crate::files::incidental::named_paths;
use crate::files::inputs::InputFiles;

/// The maximum number of named inputs that are recorded.
const MAX_RECORDED: usize = 20_000;

const MAX_AGE: Duration = Duration::from_secs(30 * 24 * 3600);

/// A fingerprint for each variable.
type Fingerprints = BTreeMap<String, u64>;

/// The inputs of one run.
#[derive(Clone, Default, Deserialize, Serialize)]
struct RecordedInputs {
    /// The inherited variables, each with `$` before its name.
    #[serde(default)]
    variables: Fingerprints,
    /// The digest of the variables of the first run that passed any, or an empty text after a run that passed none.
    /// Releases up to 0.7.0 recorded neither.
    first_digest: Option<String>,
    /// The working directory from which the run was submitted.
    directory: Option<String>,
    /// The files that the commands or options of an update name, by their absolute paths.
    #[serde(default)]
    named: BTreeMap<String, NamedInput>,
}

/// A file that a job has certainly depended on.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct NamedInput {
    pub content: Object,
    pub modified: Option<i64>,
    /// The digest of all inputs of such a job.
    pub job_files: u64,
}

/// Compares the inputs of this run with those recorded for the batch's previous run.
#[derive(Default)]
pub(super) struct InputChanges {
    path: Option<PathBuf>,
    previous: RecordedInputs,
    current: RecordedInputs,
}

fn differences(one: &Fingerprints, other: &Fingerprints) -> Vec<String> {
    let changed = one.keys().filter(|path| one.get(*path) != other.get(*path));
    changed.chain(other.keys().filter(|path| !one.contains_key(*path))).take(MAX_NAMED + 1).cloned().collect()
}

fn fingerprints_of(inherited: &InheritedEnv) -> Fingerprints {
    inherited.fingerprints.iter().map(|(name, number)| (format!("${name}"), *number)).collect()
}

fn record_path(batch: &str) -> Option<PathBuf> {
    Some(state_directory().ok()?.join("inputs").join(batch))
}

/// When jobs were last submitted to this batch from here, in Unix nanoseconds.
pub(super) fn last_run(batch: &str) -> Option<i64> {
    Some(FileStamp::at(&record_path(batch)?).ok()?.modified_nanoseconds())
}

/// The files that the last run of this batch has named, if that was an update.
pub(super) fn named_inputs(batch: &BatchName) -> BTreeMap<String, NamedInput> {
    load(batch).map(|(_, recorded)| recorded.named).unwrap_or_default()
}

/// The path of a batch's record, and the inputs that its last run stored there.
fn load(batch: &BatchName) -> Option<(PathBuf, RecordedInputs)> {
    let path = record_path(batch.as_str())?;
    let recorded = serde_json::from_slice(&fs::read(&path).unwrap_or_default()).unwrap_or_default();
    Some((path, recorded))
}

impl InputChanges {
    /// Replaces only the inherited variables in the batch's record, for a submission that does not use a [`BatchPlan`].
    /// Returns the names of some variables that have changed since the previous submission.
    pub(super) fn replace_variables(batch: &BatchName, inherited: &InheritedEnv) -> Vec<String> {
        let Some((path, mut current)) = load(batch) else { return Vec::new() };
        let before = std::mem::replace(&mut current.variables, fingerprints_of(inherited));
        let changed = if before.is_empty() { Vec::new() } else { differences(&current.variables, &before) };
        // If this fails, the next run just cannot say which variable changed.
        let _: io::Result<()> = InputChanges { path: Some(path), current, ..InputChanges::default() }.store();
        changed
    }

    pub(super) fn of(plan: &BatchPlan) -> InputChanges {
        let Some((path, previous)) = plan.named_batches().next().and_then(load) else { return InputChanges::default() };
        let current = RecordedInputs {
            variables: plan.settings.inherited.as_ref().map(fingerprints_of).unwrap_or_default(),
            first_digest: match &plan.settings.inherited {
                Some(inherited) => previous.first_digest.clone().or_else(|| Some(inherited.digest.clone())),
                None => Some(String::new()),
            },
            // Record the directory only for the command line. A library caller's working directory is meaningless.
            directory: plan
                .settings
                .survey
                .as_ref()
                .and_then(|_| std::env::current_dir().ok()?.to_str().map(str::to_owned)),
            ..RecordedInputs::default()
        };
        InputChanges { path: Some(path), previous, current }
    }

    /// Whether a job that ran without the terminal's variables stands for one with these. Such a job of an earlier
    /// release does until a variable changes, because running it again for no visible reason could repeat an edit.
    pub(super) fn keeps_jobs_without_variables(&self, inherited: &InheritedEnv) -> bool {
        self.previous.first_digest.as_ref().is_none_or(|first| *first == inherited.digest)
    }

    /// The previous run's directory, if it differs from this run's and still exists.
    pub(super) fn other_project(&self) -> Option<PathBuf> {
        let (before, now) = self.previous.directory.as_ref().zip(self.current.directory.as_ref())?;
        (before != now && Path::new(before).is_dir()).then(|| before.into())
    }

    /// Adds the changed variables to the comparison's report, if they may be why the next job replaces another.
    pub(super) fn add_variables(&self, job: JobIdentity, comparison: &mut BatchComparison) {
        let earlier = comparison.earlier_version(job.input).and_then(JobIdentity::from_job);
        let both_inherit = !self.current.variables.is_empty() && !self.previous.variables.is_empty();
        if both_inherit && earlier.is_some_and(|earlier| earlier.command != job.command) {
            comparison.report.changed.extend(differences(&self.current.variables, &self.previous.variables));
        }
    }

    /// Records only the directory of this run, whose submission may take as long as its jobs.
    pub(super) fn store_directory(&self) -> io::Result<()> {
        if self.current.directory.is_none() || self.current.directory == self.previous.directory {
            return Ok(());
        }
        let current = RecordedInputs { directory: self.current.directory.clone(), ..self.previous.clone() };
        InputChanges { path: self.path.clone(), current, ..InputChanges::default() }.store()
    }

    /// Records the input files that the next job's command names, or that are inputs by themselves.
    pub(super) fn add_named(
        &mut self,
        job: JobIdentity,
        params: &Json,
        shared: Option<&InputFiles>,
        own: Option<&InputFiles>,
    ) {
        if self.current.named.len() >= MAX_RECORDED || shared.or(own).is_none() {
            return;
        }
        let in_command = named_paths(params, false);
        let is_first = self.current.named.is_empty();
        let by_option = own.into_iter().chain(is_first.then_some(shared).flatten()).flat_map(InputFiles::named_entries);
        for name in in_command.iter().chain(by_option) {
            if let Some((path, file)) = shared.into_iter().chain(own).find_map(|inputs| inputs.local_file(name))
                && let Some(path) = path.to_str()
            {
                let input = NamedInput { content: file.content, modified: file.modified, job_files: job.files };
                self.current.named.insert(path.to_owned(), input);
            }
        }
    }

    /// Stores this run's record, and deletes expired ones.
    pub(super) fn store(&self) -> io::Result<()> {
        let is_empty =
            self.current.named.is_empty() && self.current.variables.is_empty() && self.current.directory.is_none();
        let (Some(path), false) = (&self.path, is_empty) else {
            return Ok(());
        };
        let dir = path.parent().unwrap_or(path);
        create_scratch_dir(dir)?;
        fs::write(path, serde_json::to_vec(&self.current)?)?;
        for entry in fs::read_dir(dir)?.flatten() {
            if entry.metadata()?.modified()?.elapsed().is_ok_and(|age| age > MAX_AGE) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }
}
