//! Stores, as JSON lines, the edits that the jobs of one client command (such as a `mutirao each` line) have made to
//! the user's files. The last line about an input or a run wins.
//!
//! The line that marks a job as saved is its commit record. If it is missing, the next run of the command rolls that
//! job back.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use mutirao_os::{CommitMode, replace_private};
use mutirao_wire::changed_paths::Fingerprints;
use serde::{Deserialize, Serialize};

use crate::batches::uses::outside::JobUses;
use crate::engine::record::LONG_RESUME_WINDOW;
use crate::files::saved::SavedOutputs;
use crate::files::{journal, note};
use crate::json_lines::{self, Journal, StoredPath};
use crate::user_files::FileVersion;
use crate::user_files::undo::roll_back_killed;

/// The digests of the path and of the content of each input file.
pub(super) type InputSnapshot = Vec<(u64, u64)>;

/// One job's change to one path.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct FileEdit {
    pub path: StoredPath,
    pub from: FileVersion,
    pub to: FileVersion,
    /// Whether the job edited the file in place, as opposed to writing an ordinary output.
    pub is_in_place: bool,
}

#[derive(Clone, Deserialize, Serialize)]
pub(super) enum SaveStage {
    /// The job's files are not saved yet. A retry or a later download may still save them.
    Awaited,
    /// The command with this undo log is saving the job's files.
    Saving(String),
    /// The job's files were saved with these edits, at this time in Unix seconds.
    Saved(Vec<FileEdit>, u64),
}

/// The latest job that was submitted for one of the command's inputs (the set of values from which a job is made).
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct EditJob {
    /// Identifies the input across runs: the digest of its values, and the number of identical inputs before it.
    pub input: (u64, u32),
    /// The digest of the input's values as normalised paths.
    #[serde(default)]
    pub normalised: Option<u64>,
    pub id: String,
    pub run: String,
    /// The output paths at which the job may overwrite its own input files. With `--output .`, these are the job's
    /// input values, read as paths.
    pub targets: Vec<StoredPath>,
    /// The inputs that only this job has.
    pub own_inputs: InputSnapshot,
    /// The digests of the paths that the job's command line names and may read.
    pub named: Vec<u64>,
    /// The inputs that only this job has, by their paths. `None` if its uses are not to be compared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_files: Option<Fingerprints>,
    /// What the job has used, apart from the files that it has written in its directory. `None` if that is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uses: Option<JobUses>,
    pub stage: SaveStage,
    /// Whether the observer has seen it neither read, append to nor remove a file that it has changed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_overwrites: bool,
    /// What had changed when a run of release 0.7 kept the job, as in a message.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub outdated_by: BTreeSet<String>,
    /// Whether a later run has begun to undo these changes. Files may be missing if that run was killed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_taken_back: bool,
}

#[derive(Clone, Default, Deserialize, Serialize)]
pub(super) struct EditRun {
    pub id: String,
    #[serde(default)]
    pub batch: Option<String>,
    /// The batch that this run updates with `--update`. `None` without that option.
    pub updated: Option<String>,
    /// Whether the run has submitted all its jobs, and recorded which of them still have files to be saved.
    pub has_ended: bool,
    /// The inputs shared by all jobs.
    pub inputs: InputSnapshot,
    /// The same files, by their paths.
    #[serde(default)]
    pub files: Fingerprints,
    /// The keys of the variables among `inputs`.
    #[serde(default)]
    pub variables: HashSet<u64>,
    /// When the run began, in Unix nanoseconds.
    #[serde(default)]
    pub began: i64,
}

#[derive(Deserialize, Serialize)]
#[allow(clippy::large_enum_variant, reason = "nearly every line is a job")]
pub(super) enum EditLogLine {
    Job(EditJob),
    Run(EditRun),
}

/// The persistent log of one command's edits.
#[derive(Default)]
pub(super) struct EditLog {
    path: PathBuf,
    /// The log file, opened when the first line is appended. A shared lock is held on it while it is open.
    file: Option<Journal>,
    has_failed: bool,
    pub jobs: HashMap<(u64, u32), EditJob>,
    pub runs: HashMap<String, EditRun>,
}

impl EditJob {
    pub(super) fn edits(&self) -> &[FileEdit] {
        if let SaveStage::Saved(edits, _) = &self.stage { edits } else { &[] }
    }

    /// The paths that the job has edited in place.
    pub(super) fn edited_paths(&self) -> impl Iterator<Item = PathBuf> {
        self.edits().iter().filter(|edit| edit.is_in_place).map(|edit| edit.path.0.clone())
    }

    /// When the job's files were saved, in Unix seconds.
    pub(super) fn saved_at(&self) -> Option<u64> {
        if let SaveStage::Saved(_, time) = self.stage { Some(time) } else { None }
    }
}

impl EditRun {
    /// Whether the run was stopped, and the user has named its batch. A generated name ends with the start of the id.
    pub(super) fn is_long_lived(&self) -> bool {
        let short_id = self.id.get(..8).unwrap_or(&self.id);
        !self.has_ended && self.batch.as_ref().is_none_or(|batch| !batch.ends_with(short_id))
    }
}

impl EditLog {
    /// Loads the log of the command with this digest in the current directory.
    pub(super) fn of(command: u64) -> EditLog {
        // Do not warn about a missing state directory, because the user was already warned when the submission record
        // could not be opened.
        let without_state = EditLog { has_failed: true, ..EditLog::default() };
        directory().map_or(without_state, |dir| EditLog::read(dir.join(format!("{command:016x}"))))
    }

    /// Loads the logs of all commands in the current directory.
    pub(super) fn all() -> impl Iterator<Item = EditLog> {
        directory().and_then(fs::read_dir).into_iter().flatten().flatten().map(|entry| EditLog::read(entry.path()))
    }

    /// Forgets all jobs, and deletes the log file.
    pub(super) fn clear(&mut self) {
        self.jobs.clear();
        self.file = None;
        let _: io::Result<()> = fs::remove_file(&self.path);
    }

    /// Reads a log. One that has expired or is unreadable counts as empty.
    fn read(path: PathBuf) -> EditLog {
        let _: io::Result<bool> = json_lines::expire(&path, LONG_RESUME_WINDOW);
        let lines = File::open(&path).into_iter().flat_map(json_lines::read).map_while(Result::ok);
        let mut log = EditLog { path, ..EditLog::default() };
        lines.for_each(|line| log.apply(line));
        log
    }

    fn apply(&mut self, line: EditLogLine) {
        match line {
            EditLogLine::Job(EditJob { input, stage: SaveStage::Saved(edits, _), .. }) if edits.is_empty() => {
                _ = self.jobs.remove(&input)
            }
            EditLogLine::Job(job) => _ = self.jobs.insert(job.input, job),
            EditLogLine::Run(run) => _ = self.runs.insert(run.id.clone(), run),
        }
    }

    pub(super) fn add(&mut self, line: EditLogLine) {
        let file = self.file.take().map_or_else(|| Journal::open_shared(&self.path), Ok);
        match file.and_then(|mut file| file.append(&line).map(|()| file)) {
            Ok(file) => self.file = Some(file),
            Err(error) if !std::mem::replace(&mut self.has_failed, true) => {
                note(&format!(
                    "cannot record which files are edited, so repeating this command would edit them again: {error}"
                ));
            }
            Err(_) => {}
        }
        self.apply(line);
    }

    pub(super) fn unfinished_runs(&self) -> HashSet<String> {
        let is_open = |job: &&EditJob| {
            !matches!(job.stage, SaveStage::Saved(..)) || !self.runs.get(&job.run).is_some_and(|run| run.has_ended)
        };
        self.jobs.values().filter(is_open).map(|job| job.run.clone()).collect()
    }

    pub(super) fn roll_back(&mut self, saved: &SavedOutputs) {
        for job in Vec::from_iter(self.jobs.values().filter(|job| matches!(job.stage, SaveStage::Saving(_))).cloned()) {
            if let SaveStage::Saving(log) = &job.stage
                && let Some(report) = roll_back_killed(log, &job.id)
            {
                saved.record_restored(&report);
                if !report.is_complete() {
                    note(&format!(
                        "saving the files of job {} was interrupted, and some changes could not be \
                             undone; check the files that this job edits",
                        job.id
                    ));
                }
                self.add(EditLogLine::Job(EditJob { stage: SaveStage::Awaited, ..job }));
            }
        }
    }

    /// Drops the lines that no later command needs, unless another command is using the file.
    pub(super) fn compact(&mut self) {
        let Some(_locked) = self.file.take().filter(Journal::try_lock) else { return };
        let stored = EditLog::read(self.path.clone());
        let unfinished = stored.unfinished_runs();
        let EditLog { path, mut jobs, mut runs, .. } = stored;
        runs.retain(|id, run| unfinished.contains(id) || run.updated.is_some());
        jobs.retain(|_, job| runs.contains_key(&job.run));
        let used: HashSet<_> = jobs.values().map(|job| job.run.clone()).collect();
        let lines = runs
            .into_values()
            .filter(|run| used.contains(&run.id))
            .map(EditLogLine::Run)
            .chain(jobs.into_values().map(EditLogLine::Job));
        // If compaction fails, the original file remains and is still valid.
        let _: io::Result<()> = json_lines::lines(lines).and_then(|lines| match path.parent().zip(path.file_name()) {
            Some((dir, name)) if !lines.is_empty() => replace_private(dir, name, &lines, CommitMode::UNSYNCED),
            _ => fs::remove_file(&path),
        });
    }
}

fn directory() -> io::Result<PathBuf> {
    Ok(journal::location()?.with_extension("edits"))
}
