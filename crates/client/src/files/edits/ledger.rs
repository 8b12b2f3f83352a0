//! Stores the edits of one command as JSON lines, of which the last about an input or a run wins.
//!
//! The line that says that a job is saved is its commit record: without it, the next run of the command rolls that job
//! back.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;

use mutirao_os::{Commit, create_scratch_dir, replace_private};
use serde::{Deserialize, Serialize};

use crate::engine::record::LASTING;
use crate::files::saved::Saved;
use crate::files::{journal, note};
use crate::json_lines::{self, StoredPath};
use crate::user_files::Version;
use crate::user_files::undo::roll_back_killed;

/// The digests of the path and of the content of each input file.
pub(super) type Snapshot = Vec<(u64, u64)>;

/// What a job has done to one path.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Edit {
    pub path: StoredPath,
    pub from: Version,
    pub to: Version,
    /// False for the job's other outputs.
    pub is_in_place: bool,
}

#[derive(Clone, Deserialize, Serialize)]
pub(super) enum Stage {
    /// Its files are not saved. A retry or a later download may still do that.
    Awaited,
    /// The command with this undo log is saving them.
    Saving(String),
    /// With the time, in seconds since 1970.
    Saved(Vec<Edit>, u64),
}

/// The latest job for one input.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Job {
    /// The digest of its values, and how many equal inputs came before it.
    pub input: (u64, u32),
    pub id: String,
    pub run: String,
    /// The outputs that may replace its inputs. With `--output .`, its values as paths.
    pub targets: Vec<StoredPath>,
    /// The inputs that only this job has.
    pub own_inputs: Snapshot,
    /// The digests of the paths that its command line names and may read.
    pub named: Vec<u64>,
    pub stage: Stage,
}

#[derive(Clone, Default, Deserialize, Serialize)]
pub(super) struct Run {
    pub id: String,
    /// The name of its batch, if it is an update.
    pub updated: Option<String>,
    /// Whether it has submitted all its inputs, and has recorded which jobs are still awaited.
    pub has_ended: bool,
    /// The inputs of all jobs.
    pub inputs: Snapshot,
}

#[derive(Deserialize, Serialize)]
pub(super) enum Line {
    Job(Job),
    Run(Run),
}

/// The stored lines of one command.
#[derive(Default)]
pub(super) struct Ledger {
    path: PathBuf,
    /// It is opened for the first new line, and holds a shared lock.
    file: Option<File>,
    has_failed: bool,
    pub jobs: HashMap<(u64, u32), Job>,
    pub runs: HashMap<String, Run>,
}

impl Job {
    pub(super) fn edits(&self) -> &[Edit] {
        if let Stage::Saved(edits, _) = &self.stage { edits } else { &[] }
    }
}

impl Ledger {
    /// That of the command with this digest in the current directory.
    pub(super) fn of(command: u64) -> Ledger {
        // The record of the run has told the user that there is no state directory.
        let without_state = Ledger { has_failed: true, ..Ledger::default() };
        directory().map_or(without_state, |dir| Ledger::read(dir.join(format!("{command:016x}"))))
    }

    /// Those of all commands in the current directory.
    pub(super) fn all() -> impl Iterator<Item = Ledger> {
        directory().and_then(fs::read_dir).into_iter().flatten().flatten().map(|entry| Ledger::read(entry.path()))
    }

    /// Forgets all jobs for good.
    pub(super) fn clear(&mut self) {
        self.jobs.clear();
        self.file = None;
        let _: io::Result<()> = fs::remove_file(&self.path);
    }

    /// A ledger that has expired or cannot be read is empty.
    fn read(path: PathBuf) -> Ledger {
        if mutirao_os::Stamp::at(&path).is_ok_and(|stamp| stamp.modified.elapsed().is_ok_and(|age| age > LASTING)) {
            let _: io::Result<()> = fs::remove_file(&path);
        }
        let lines = File::open(&path).into_iter().flat_map(json_lines::read).map_while(Result::ok);
        let mut ledger = Ledger { path, ..Ledger::default() };
        lines.for_each(|line| ledger.apply(line));
        ledger
    }

    fn apply(&mut self, line: Line) {
        match line {
            Line::Job(Job { input, stage: Stage::Saved(edits, _), .. }) if edits.is_empty() => {
                _ = self.jobs.remove(&input)
            }
            Line::Job(job) => _ = self.jobs.insert(job.input, job),
            Line::Run(run) => _ = self.runs.insert(run.id.clone(), run),
        }
    }

    pub(super) fn add(&mut self, line: Line) {
        let open = || {
            self.path.parent().map_or(Ok(()), create_scratch_dir)?;
            let file = File::options().create(true).read(cfg!(unix)).append(true).open(&self.path)?;
            // Some network disks have no locks. Windows refuses this one, which would keep out all writers there.
            let _: io::Result<()> = file.lock_shared();
            Ok(file)
        };
        let file = self.file.take().map_or_else(open, Ok);
        match file.and_then(|mut file| file.write_all(&json_lines::line(&line)?).map(|()| file)) {
            Ok(file) => self.file = Some(file),
            Err(error) if !std::mem::replace(&mut self.has_failed, true) => {
                note(&format!(
                    "cannot record which files are edited, so repeating this command edits them again: {error}"
                ));
            }
            Err(_) => {}
        }
        self.apply(line);
    }

    pub(super) fn unfinished_runs(&self) -> HashSet<String> {
        let is_open = |job: &&Job| {
            !matches!(job.stage, Stage::Saved(..)) || !self.runs.get(&job.run).is_some_and(|run| run.has_ended)
        };
        self.jobs.values().filter(is_open).map(|job| job.run.clone()).collect()
    }

    pub(super) fn roll_back(&mut self, saved: &Saved) {
        for job in Vec::from_iter(self.jobs.values().filter(|job| matches!(job.stage, Stage::Saving(_))).cloned()) {
            if let Stage::Saving(log) = &job.stage
                && let Some(report) = roll_back_killed(log, &job.id)
            {
                saved.note_restored(&report);
                if !report.is_complete() {
                    note(&format!(
                        "job {} was interrupted while its files were saved, and some of them remain",
                        job.id
                    ));
                }
                self.add(Line::Job(Job { stage: Stage::Awaited, ..job }));
            }
        }
    }

    /// Drops the lines that no later command needs, unless another command is using the file.
    pub(super) fn compact(&mut self) {
        let Some(file) = self.file.take() else { return };
        if matches!(file.try_lock(), Err(fs::TryLockError::WouldBlock)) {
            return;
        }
        let stored = Ledger::read(self.path.clone());
        let unfinished = stored.unfinished_runs();
        let Ledger { path, mut jobs, mut runs, .. } = stored;
        runs.retain(|id, run| unfinished.contains(id) || run.updated.is_some());
        jobs.retain(|_, job| runs.contains_key(&job.run));
        let used: HashSet<_> = jobs.values().map(|job| job.run.clone()).collect();
        let lines = runs
            .into_values()
            .filter(|run| used.contains(&run.id))
            .map(Line::Run)
            .chain(jobs.into_values().map(Line::Job));
        // If this fails, the longer file stays, and means the same.
        let _: io::Result<()> =
            lines.map(|line| json_lines::line(&line)).collect::<io::Result<Vec<_>>>().and_then(|lines| {
                match path.parent().zip(path.file_name()) {
                    Some((dir, name)) if !lines.is_empty() => {
                        replace_private(dir, name, &lines.concat(), Commit::UNSYNCED)
                    }
                    _ => fs::remove_file(&path),
                }
            });
    }
}

fn directory() -> io::Result<PathBuf> {
    Ok(journal::location()?.with_extension("edits"))
}
