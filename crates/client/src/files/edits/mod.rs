//! Remembers which jobs of a command have edited the user's files in place, so that repeating the command does not
//! apply those edits again.
//!
//! Here a *command* is what the user typed, such as a `node each` line, and a *run* is one submission of its jobs. An
//! *input* is usually the set of values from which one job is made.
//!
//! Whether a repeated command skips an input whose job has already edited files:
//!
//! | situation | is the input skipped? |
//! |---|---|
//! | the earlier run was stopped or partly failed | yes |
//! | the earlier run completed | only by an `--update` of the same batch, if the job's other inputs are unchanged |
//! | the edited files have their original content again | no |
//!
//! After an unfinished run with `--output .`, a job that only wrote outputs is skipped too. This requires that no file
//! has changed, apart from files that only the failed jobs name.

mod edit_log;

use std::collections::{HashMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use mutirao_files::TreePath;
use mutirao_os::{PROGRAM, wall_clock};
use mutirao_wire::JobId;
use mutirao_wire::batch::digest;

use self::edit_log::{EditJob, EditLog, EditLogLine, EditRun, FileEdit, InputSnapshot, SaveStage};
use super::incidental::NamedPaths;
use super::inputs::InputFiles;
use super::saved::SavedOutputs;
use super::{SaveReport, format_paths};
use crate::engine::record::RESUME_WINDOW;
use crate::json_lines::StoredPath;
use crate::user_files::{DirListingCache, FileVersion, canonical, canonical_parent, locked};

/// The state that earlier runs had left when this command started.
#[derive(Default)]
struct EditHistory {
    unfinished_runs: HashSet<String>,
    /// The versions that jobs have left at each path.
    results: HashMap<PathBuf, Vec<FileVersion>>,
    /// The digests of the paths that jobs have edited.
    touched: HashSet<u64>,
    /// For each earlier run's id, how its shared inputs differ from the current ones.
    changes: HashMap<String, SnapshotDiff>,
    /// The digests of the paths on the command lines of jobs whose files were not saved, such as failed jobs.
    named_by_failed: HashSet<u64>,
    listings: DirListingCache,
}

/// The differences between two input snapshots, excluding the jobs' own edits.
#[derive(Default)]
struct SnapshotDiff {
    /// The digests of the paths that were modified or deleted.
    modified: HashSet<u64>,
    added: HashSet<u64>,
}

#[derive(Default)]
struct EditTrackerState {
    log: EditLog,
    history: EditHistory,
    /// The record of the current submission. Its id is empty until the run starts, and nothing is logged before then.
    run: EditRun,
    is_run_stored: bool,
    /// How often each input has occurred so far.
    counts: HashMap<u64, u32>,
    /// The jobs that may edit files, by input number. Once accepted, they move to `accepted`, keyed by job id.
    unsent: HashMap<u64, EditJob>,
    accepted: HashMap<String, EditJob>,
    /// `skipped` has the ids of earlier jobs whose edits are reused instead of running them again. `continued_runs` has
    /// the ids of the unfinished runs that those jobs belong to.
    skipped: HashSet<String>,
    continued_runs: HashSet<String>,
    /// Files to warn the user about. `maybe_outdated` has those edited by jobs that were skipped but may need to run
    /// again. `repeated` has those that will be edited a second time, because their jobs do run again.
    maybe_outdated: Vec<PathBuf>,
    repeated: Vec<PathBuf>,
}

/// Tracks the in-place edits of one command in the current directory. The submitting and collecting threads share it.
pub struct EditTracker(Mutex<EditTrackerState>);

/// Describes a job that is about to be submitted, so that [`EditTracker::already_applied_by`] can decide whether to
/// skip it.
pub struct EditCandidate<'a> {
    pub number: u64,
    pub values: &'a str,
    /// The job's shell command line.
    pub line: &'a str,
    /// The output paths at which the job may overwrite its own input files. With `--output .`, these are the job's
    /// input values, read as paths.
    pub targets: Vec<PathBuf>,
    pub own_inputs: Option<&'a InputFiles>,
    /// Whether the job also depends on something other than its inputs, such as another job.
    pub has_dependencies: bool,
}

impl EditTracker {
    /// Loads the edits made by earlier runs of a command. `command` is a digest of what the jobs run, and `updated` is
    /// the batch being updated with `--update`, if any. With `again`, all recorded edits are forgotten.
    ///
    /// If the client was killed while saving a job's files, those changes are rolled back. That is skipped if `saved`
    /// is `None`, as in a dry run.
    pub fn open(command: u64, updated: Option<String>, again: bool, saved: Option<&SavedOutputs>) -> EditTracker {
        let mut log = EditLog::of(command);
        saved.into_iter().for_each(|saved| log.roll_back(saved));
        match saved {
            Some(_) if again => log.clear(),
            None if again => log.jobs.clear(),
            _ => {}
        }
        let mut history = EditHistory { unfinished_runs: log.unfinished_runs(), ..EditHistory::default() };
        let failed = log.jobs.values().filter(|job| !matches!(job.stage, SaveStage::Saved(..)));
        history.named_by_failed = failed.flat_map(|job| job.named.iter().copied()).collect();
        let cwd = canonical(Path::new("."));
        for edit in log.jobs.values().flat_map(EditJob::edits) {
            history.results.entry(edit.path.0.clone()).or_default().push(edit.to);
            history
                .touched
                .extend(edit.path.strip_prefix(&cwd).ok().and_then(TreePath::from_path).map(|name| digest_of(&name)));
        }
        EditTracker(Mutex::new(EditTrackerState {
            log,
            history,
            run: EditRun { updated, ..EditRun::default() },
            ..EditTrackerState::default()
        }))
    }

    /// Loads a tracker for each command in the current directory that has jobs with unsaved files.
    pub fn with_unsaved_jobs() -> Vec<EditTracker> {
        let states = EditLog::all().map(|log| {
            let awaited = log.jobs.values().filter(|job| !matches!(job.stage, SaveStage::Saved(..)));
            let accepted = awaited.map(|job| (job.id.clone(), job.clone())).collect();
            EditTrackerState { log, accepted, is_run_stored: true, ..EditTrackerState::default() }
        });
        states.filter(|state| !state.accepted.is_empty()).map(|state| EditTracker(Mutex::new(state))).collect()
    }

    /// Whether an earlier run has edited or merged files, and has not finished.
    pub fn is_unfinished(&self) -> bool {
        let EditTrackerState { log, history, .. } = &*locked(&self.0);
        log.jobs.values().any(|job| !job.edits().is_empty() && history.unfinished_runs.contains(&job.run))
    }

    /// Records the inputs shared by all jobs.
    pub fn set_shared_inputs(&self, inputs: &InputFiles) {
        let EditTrackerState { log, history, run, .. } = &mut *locked(&self.0);
        run.inputs = snapshot(inputs);
        history.changes =
            log.runs.values().map(|it| (it.id.clone(), history.compare(&it.inputs, &run.inputs))).collect();
    }

    /// Starts or resumes the run with this id.
    pub fn start(&self, run: &str) {
        run.clone_into(&mut locked(&self.0).run.id);
    }

    /// The earlier job whose edits for this input must not be applied again, if there is one. Call it once for each
    /// input.
    pub fn already_applied_by(&self, candidate: EditCandidate<'_>, saved: &SavedOutputs) -> Option<JobId> {
        let state = &mut *locked(&self.0);
        let values = digest([candidate.values]);
        let count = state.counts.entry(values).or_default();
        let input = (values, std::mem::replace(count, *count + 1));
        // A job may write through a symlink, or replace it.
        let links = candidate.targets.iter().filter(|path| path.is_symlink()).map(|path| canonical_parent(path));
        let targets = candidate.targets.iter().map(|path| canonical(path)).chain(links).map(StoredPath).collect();
        let own_inputs = candidate.own_inputs.map(snapshot).unwrap_or_default();
        let named = NamedPaths::of(candidate.line).read().map(digest_of).collect();
        let new = EditJob {
            input,
            id: String::new(),
            run: state.run.id.clone(),
            targets,
            own_inputs,
            named,
            stage: SaveStage::Awaited,
        };
        let Some(earlier) =
            state.log.jobs.get(&input).cloned().filter(|it| state.is_applied(it, &new, candidate.has_dependencies))
        else {
            state.unsent.insert(candidate.number, new);
            return None;
        };
        earlier.edits().iter().for_each(|edit| saved.protect(&edit.path));
        state.skipped.insert(earlier.id.clone());
        let is_continued = state.history.unfinished_runs.contains(&earlier.run) && !state.run.id.is_empty();
        if is_continued && state.continued_runs.insert(earlier.run.clone()) {
            saved.files.continue_run(&earlier.run);
        }
        let id = JobId::new(&earlier.id);
        state.store(EditJob { id: earlier.id, stage: earlier.stage, ..new });
        id
    }

    /// Records the job id for the input with this number. `is_detached` means that a later command will save its files.
    pub fn on_accepted(&self, number: u64, id: &JobId, is_detached: bool) {
        let state = &mut *locked(&self.0);
        let Some(job) = state.unsent.remove(&number).map(|job| EditJob { id: id.to_string(), ..job }) else { return };
        if is_detached {
            state.store(job);
        } else {
            state.accepted.insert(id.to_string(), job);
        }
    }

    /// Whether this job from an earlier run is reused instead of being run again. If so, its files must not be saved a
    /// second time.
    pub fn is_skipped(&self, job: &JobId) -> bool {
        locked(&self.0).skipped.contains(job.as_str())
    }

    /// Calls `save` to save a finished job's files through `saved`, which must be [that job's](SavedOutputs::for_job),
    /// and records the edits if one of the trackers in `all` is waiting for the job. `save` returns `None` if the job
    /// failed or was not merged, and otherwise the paths that the merge edited in place.
    pub fn record<'a>(
        all: impl IntoIterator<Item = &'a EditTracker>,
        (id, line): (&JobId, &str),
        saved: &SavedOutputs,
        save: impl FnOnce() -> io::Result<Option<Vec<PathBuf>>>,
    ) -> io::Result<Option<Vec<PathBuf>>> {
        let take = |edits: &'a EditTracker| Some((edits, locked(&edits.0).accepted.remove(id.as_str())?));
        let Some((edits, job)) = all.into_iter().find_map(take) else { return save() };
        locked(&edits.0).store(EditJob { stage: SaveStage::Saving(saved.files.log_id()), ..job.clone() });
        let merged = save()?;
        let stage = merged.as_ref().map_or(SaveStage::Awaited, |merged| {
            SaveStage::Saved(edits_of(&job, merged, line, saved), wall_clock().as_secs())
        });
        locked(&edits.0).store(EditJob { stage, ..job });
        Ok(merged)
    }

    /// Records that the run has submitted all its inputs and, unless it is detached, has seen every job finish.
    pub fn finish(&self) {
        let state = &mut *locked(&self.0);
        if state.is_run_stored {
            state.run.has_ended = true;
            state.log.add(EditLogLine::Run(state.run.clone()));
            state.log.compact();
        }
    }

    /// The messages for the user about this batch's skipped and repeated edits.
    pub fn report(&self, batch: &str) -> SaveReport {
        let state = locked(&self.0);
        let mut report = SaveReport::default();
        let start_over = format!("To start over, type `{PROGRAM} batch undo {batch}` and repeat the command");
        if !state.skipped.is_empty() {
            let advice = if state.continued_runs.is_empty() { "" } else { &format!(". {start_over}") };
            report.notes.push(format!(
                "{} of the jobs were not run again, because their changes are in your files already; --again runs them \
                 anyway{advice}",
                state.skipped.len()
            ));
        }
        if !state.maybe_outdated.is_empty() {
            report.errors.push(format!(
                "{} may be outdated: jobs edited these files, but the files or the jobs' programs have changed \
                 since. {start_over}",
                format_paths(&state.maybe_outdated)
            ));
        }
        if !state.repeated.is_empty() {
            report.warnings.push(format!(
                "inputs have changed, so jobs run again on {}, which they had modified before. If that applies an \
                 edit twice, `{PROGRAM} batch undo {batch}` reverts it",
                format_paths(&state.repeated)
            ));
        }
        report
    }
}

impl EditTrackerState {
    /// Whether the `earlier` job's saved changes make the `new` job unnecessary, so that repeating a command does not
    /// edit a file twice. This is only considered if the earlier run is unfinished, or if both runs update the same
    /// batch. Also collects the files to warn about.
    fn is_applied(&mut self, earlier: &EditJob, new: &EditJob, has_dependencies: bool) -> bool {
        let SaveStage::Saved(edits, time) = &earlier.stage else { return false };
        let is_unfinished = self.history.unfinished_runs.contains(&earlier.run);
        let updated = self.log.runs.get(&earlier.run).and_then(|run| run.updated.as_ref());
        let is_update = self.run.updated.is_some();
        let updates_its_batch = is_update && updated == self.run.updated.as_ref();
        if !is_unfinished && !updates_its_batch {
            return false;
        }
        // Reuse a job's result only for `RESUME_WINDOW`, so that a command that is run daily runs in full the next day.
        // This rule does not apply to `--update`, which compares the inputs itself.
        let is_recent = !is_update && wall_clock().as_secs() < time + RESUME_WINDOW.as_secs();
        let own = self.history.compare(&earlier.own_inputs, &new.own_inputs);
        let in_place = Vec::from_iter(edits.iter().filter(|edit| edit.is_in_place));
        if in_place.is_empty() {
            let is_repair = |path: &u64| self.history.named_by_failed.contains(path) && !new.named.contains(path);
            let shared = self.history.changes.get(&earlier.run);
            return is_recent
                && !has_dependencies
                && own.paths().next().is_none()
                && shared.is_some_and(|changes| changes.paths().all(is_repair))
                && edits.iter().all(|edit| FileVersion::at(&edit.path).matches(edit.to));
        }
        let found = Vec::from_iter(in_place.iter().map(|edit| self.history.version_after(edit)));
        let mut both = in_place.iter().zip(&found);
        if both.clone().all(|(edit, found)| found.matches(edit.from)) {
            return false;
        }
        let paths = in_place.iter().map(|edit| edit.path.0.clone());
        if !both.all(|(edit, found)| self.history.results[&*edit.path].iter().any(|result| result.matches(*found))) {
            // A file was changed after the job had edited it. If the job ran recently, it is still skipped, and the
            // user is told. Otherwise the file counts as a new input.
            if is_recent {
                self.maybe_outdated.extend(paths);
            }
            return is_recent;
        }
        let mut changes = [&own].into_iter().chain(self.history.changes.get(&earlier.run));
        let edits_its_value = in_place.iter().any(|edit| new.targets.iter().any(|it| edit.path.starts_with(&it.0)));
        if is_unfinished {
            // A job that did not edit its own input may just have overwritten an old result. If its program has changed
            // since, that result may be outdated.
            let has_new_program = changes.any(|it| new.named.iter().any(|path| it.modified.contains(path)));
            if has_new_program && !edits_its_value {
                self.maybe_outdated.extend(paths);
            }
            return true;
        }
        // If each job edits its own input, a new shared file does not count as a change, because it is most likely the
        // input of a new job.
        let is_changed = has_dependencies
            || !own.added.is_empty()
            || changes.any(|it| !it.modified.is_empty() || (!it.added.is_empty() && !edits_its_value));
        if is_changed {
            self.repeated.extend(paths);
        }
        !is_changed
    }

    fn store(&mut self, job: EditJob) {
        if job.run.is_empty() {
            return;
        }
        if !std::mem::replace(&mut self.is_run_stored, true) {
            self.log.add(EditLogLine::Run(self.run.clone()));
        }
        self.log.add(EditLogLine::Job(job));
    }
}

impl SnapshotDiff {
    fn paths(&self) -> impl Iterator<Item = &u64> {
        self.modified.iter().chain(&self.added)
    }
}

impl EditHistory {
    /// The current version of the file that an edit changed. If the edit deleted the file, the name must match in case
    /// too, because a case-insensitive disk still finds a renamed file under its old name.
    fn version_after(&mut self, edit: &FileEdit) -> FileVersion {
        if edit.to == FileVersion::Absent {
            self.listings.exact_version(&edit.path)
        } else {
            FileVersion::at(&edit.path)
        }
    }

    fn compare(&self, old: &InputSnapshot, new: &InputSnapshot) -> SnapshotDiff {
        let untouched = |all: &InputSnapshot| {
            HashMap::<u64, u64>::from_iter(all.iter().copied().filter(|(path, _)| !self.touched.contains(path)))
        };
        let [old, new] = [old, new].map(untouched);
        SnapshotDiff {
            modified: old
                .iter()
                .filter(|(path, content)| new.get(path) != Some(content))
                .map(|(path, _)| *path)
                .collect(),
            added: new.keys().filter(|path| !old.contains_key(path)).copied().collect(),
        }
    }
}

/// A job's changes to files and symlinks. Empty if no later command needs them. `merged` lists the paths that merging
/// the job edited in place.
fn edits_of(job: &EditJob, merged: &[PathBuf], line: &str, saved: &SavedOutputs) -> Vec<FileEdit> {
    let merged: HashSet<&Path> = merged.iter().map(PathBuf::as_path).collect();
    let cwd = canonical(Path::new("."));
    let replaces_input = |edit: &FileEdit| {
        let is_overwritten = |name: TreePath| NamedPaths::of(line).is_only_overwritten(&name);
        saved.merging_command.is_none()
            && edit.from != FileVersion::Absent
            && job.targets.iter().any(|target| edit.path.starts_with(&target.0))
            && saved.earlier_output(&edit.path, edit.to).is_none()
            && !edit.path.strip_prefix(&cwd).ok().and_then(TreePath::from_path).is_some_and(is_overwritten)
    };
    let mut edits = HashMap::new();
    for change in saved.files.changes() {
        let first = FileEdit { path: change.path.clone(), from: change.old, to: change.new, is_in_place: false };
        edits.entry(change.path.0).or_insert(first).to = change.new;
    }
    let changes_content =
        |edit: &FileEdit| !edit.from.matches(edit.to) && edit.from.content().or(edit.to.content()).is_some();
    let classify =
        |edit: FileEdit| FileEdit { is_in_place: merged.contains(&*edit.path) || replaces_input(&edit), ..edit };
    let edits = Vec::from_iter(edits.into_values().filter(changes_content).map(classify));
    let may_be_resumed = saved.merging_command.is_some() && !saved.is_update;
    if may_be_resumed || edits.iter().any(|edit| edit.is_in_place) { edits } else { Vec::new() }
}

fn digest_of(name: &TreePath) -> u64 {
    digest([name.to_bytes()])
}

fn snapshot(inputs: &InputFiles) -> InputSnapshot {
    let tree = inputs.compared();
    let contents = tree.iter().filter_map(|(name, node)| Some((name, FileVersion::of(node).content()?)));
    contents.map(|(name, content)| (digest_of(name), digest([content.hash]))).collect()
}
