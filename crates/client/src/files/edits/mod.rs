//! Remembers which jobs of a command have changed the user's files, so that repeating the command neither applies an
//! edit twice nor leaves a stale result.
//!
//! Here "command" is short for a command line. An *input* is usually the set of values from which one job is made. The
//! jobs of a complete run are forgotten, unless it was an `--update`.
//!
//! ```text
//!   edit_log  stores what each job was sent and has changed;  history: compares that with the files as they are
//!   rule      decides whether a finished job is kept, run or refused;  report: tells the user
//!   uses      does the comparison for a job that was observed
//! ```
//!
//! These records are separate from job identities, because an identity must change with its inputs, and such a job
//! changes them itself. A repeated job's changes are taken back on the user's disk before the project is sent. The job
//! then starts from files that the user can see, and the merge needs no second kind of base. The price is that all
//! inputs are read first.

mod edit_log;
mod history;
mod report;
mod rule;
mod uses;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::SystemTime;

use mutirao_files::TreePath;
use mutirao_files::scan::PathPatterns;
use mutirao_os::{nanoseconds_of, wall_clock};
use mutirao_wire::batch::digest;
use mutirao_wire::{BatchName, JobId};

use self::edit_log::{EditJob, EditLog, EditLogLine, EditRun, FileEdit, SaveStage};
use self::history::{EditHistory, digest_of};
pub use self::report::RepeatRefusal;
use self::report::{RefusalCause, RepeatOutcome};
use self::rule::{FilesState, FinishedJob, Repetition, Verdict, decide};
use self::uses::EditUses;
use super::incidental::NamedPaths;
use super::inputs::InputFiles;
use super::merge::JobToMerge;
use super::saved::SavedOutputs;
use super::{SaveReport, format_names, format_paths, note};
use crate::batches::uses::OwnEdits;
use crate::batches::uses::inside::SentFiles;
use crate::batches::uses::outside::JobUses;
use crate::engine::record::RESUME_WINDOW;
use crate::engine::terminal::InheritedEnv;
use crate::json_lines::StoredPath;
use crate::project::Project;
use crate::user_files::undo::take_back;
use crate::user_files::{FileChange, FileVersion, UserFiles, canonical, canonical_parent, locked};

#[derive(Default)]
struct EditTrackerState {
    log: EditLog,
    history: EditHistory,
    uses: EditUses,
    /// The record of the current submission. Its id is empty until the run starts, and nothing is logged before then.
    run: EditRun,
    is_run_stored: bool,
    is_dry_run: bool,
    /// How often each input has occurred so far.
    counts: HashMap<u64, u32>,
    /// The digests of the values under which earlier jobs have edited files, by those of the normalised values.
    spellings: HashMap<u64, u64>,
    /// The verdicts that [`EditTracker::prepare`] has reached, by input.
    verdicts: HashMap<(u64, u32), Judgement>,
    /// The jobs that may edit files, by input number. Once accepted, they move to `accepted`, keyed by job id.
    unsent: HashMap<u64, EditJob>,
    accepted: HashMap<String, EditJob>,
    /// An earlier run that had some of this one's inputs.
    replaced_run: Option<String>,
    outcome: RepeatOutcome,
}

/// The verdict on a finished job, with its reasons.
struct Judgement {
    verdict: Verdict,
    files: FilesState,
    /// The job's own files that are not as it left them.
    changed_files: Vec<PathBuf>,
    /// What has changed for the job, as in a message.
    changes: BTreeSet<String>,
}

/// Tracks the in-place edits of one command in the current directory. The submitting and collecting threads share it.
pub(crate) struct EditTracker(Mutex<EditTrackerState>);

/// Describes a job that is about to be submitted, so that [`EditTracker::already_applied_by`] can decide whether to
/// skip it.
pub(crate) struct EditCandidate<'a> {
    pub number: u64,
    pub values: &'a str,
    /// The same values, read as paths.
    pub paths: Vec<PathBuf>,
    /// The job's shell command line.
    pub line: &'a str,
    pub project: Option<&'a Project>,
    /// The output paths at which the job may overwrite its own input files. With `--output .`, these are the job's
    /// input values, read as paths.
    pub targets: Vec<PathBuf>,
    pub own_inputs: Option<&'a InputFiles>,
    /// Whether the job also depends on something other than its inputs, such as another job.
    pub has_dependencies: bool,
    /// Whether it has a setup, which may read any of its inputs unobserved.
    pub has_setup: bool,
}

/// A job of a repeated command, as [`EditTracker::foresee`] has seen it.
pub(crate) struct ForeseenJob(EditJob, SentFiles, bool);

impl EditTracker {
    /// Loads the edits made by earlier runs of a command. `command` is a digest of what the jobs run, and `updated` is
    /// the batch being updated with `--update`, if any. With `again`, all recorded edits are forgotten.
    ///
    /// If the client was killed while saving a job's files, those changes are rolled back. That is skipped if `saved`
    /// is `None`, as in a dry run.
    pub(crate) fn open(
        command: u64,
        updated: Option<String>,
        again: bool,
        saved: Option<&SavedOutputs>,
    ) -> EditTracker {
        let mut log = EditLog::of(command);
        saved.into_iter().for_each(|saved| log.roll_back(saved));
        match saved {
            Some(_) if again => log.clear(),
            None if again => log.jobs.clear(),
            _ => {}
        }
        let edits_value = |job: &&EditJob| {
            job.edits().iter().any(|edit| job.targets.iter().any(|target| edit.path.starts_with(&target.0)))
        };
        let spellings = log.jobs.values().filter(edits_value).filter_map(|job| Some((job.normalised?, job.input.0)));
        EditTracker(Mutex::new(EditTrackerState {
            spellings: spellings.collect(),
            history: EditHistory::of(&log),
            uses: EditUses::of(&log),
            log,
            run: EditRun { updated, began: nanoseconds_of(SystemTime::now()), ..EditRun::default() },
            is_dry_run: saved.is_none(),
            ..EditTrackerState::default()
        }))
    }

    /// Loads a tracker for each command in the current directory that has jobs with unsaved files.
    ///
    /// Rolls back the jobs that a killed client was saving.
    pub(crate) fn unfinished(saved: &SavedOutputs) -> Vec<EditTracker> {
        let states = EditLog::all().map(|log| {
            let mut state = EditTrackerState { log, is_run_stored: true, ..EditTrackerState::default() };
            state.log.roll_back(saved);
            let awaited = state.log.jobs.values().filter(|job| !matches!(job.stage, SaveStage::Saved(..)));
            state.accepted = awaited.map(|job| (job.id.clone(), job.clone())).collect();
            state
        });
        states.filter(|state| !state.accepted.is_empty()).map(|state| EditTracker(Mutex::new(state))).collect()
    }

    /// Whether an earlier run has edited or merged files, and has not finished.
    pub(crate) fn is_unfinished(&self) -> bool {
        let EditTrackerState { log, history, .. } = &*locked(&self.0);
        log.jobs.values().any(|job| !job.edits().is_empty() && history.unfinished_runs.contains(&job.run))
    }

    /// The number of jobs that earlier runs have recorded, if the changes of some may have to be taken back.
    pub(crate) fn earlier_jobs(&self) -> Option<usize> {
        let is_unfinished = self.is_unfinished();
        let EditTrackerState { log, run, .. } = &*locked(&self.0);
        let has_edits = run.updated.is_some() && log.jobs.values().any(|job| !job.edits().is_empty());
        (is_unfinished || has_edits).then_some(log.jobs.len())
    }

    /// The versions of files between which the jobs of earlier runs have edited them.
    pub(crate) fn own_edits(&self) -> OwnEdits {
        locked(&self.0).uses.own_edits.clone()
    }

    /// Records the inputs and variables shared by all jobs.
    pub(crate) fn set_shared_inputs(
        &self,
        inputs: &InputFiles,
        inherited: Option<&InheritedEnv>,
        saved: &SavedOutputs,
    ) {
        let EditTrackerState { log, history, uses, run, .. } = &mut *locked(&self.0);
        run.files = uses.set_shared(inputs);
        run.inputs = history.snapshot(inputs, saved);
        let variables = inherited.map(|inherited| history.variables(inherited)).unwrap_or_default();
        run.variables = variables.iter().map(|(key, _)| *key).collect();
        run.inputs.extend(variables);
        history.set_shared(log, &run.inputs);
    }

    /// Describes the next job for [`EditTracker::prepare`].
    pub(crate) fn foresee(&self, candidate: &EditCandidate<'_>, saved: &SavedOutputs) -> ForeseenJob {
        let state = &mut *locked(&self.0);
        let (job, own) = state.describe(candidate, saved);
        state.history.add_named(&job);
        ForeseenJob(job, own, candidate.has_dependencies)
    }

    /// Decides about the finished jobs that these would replace, before anything is sent. Those that must run again on
    /// the old versions of their files have their changes taken back. Returns whether any file was changed, so that the
    /// inputs must be read again. `discarded` matches the outputs that are not merged. After a refusal, nothing was changed, unless it says that a file cannot be restored.
    pub(crate) fn prepare(
        &self,
        jobs: Vec<ForeseenJob>,
        discarded: &PathPatterns,
        saved: &mut SavedOutputs,
    ) -> Result<bool, RepeatRefusal> {
        let state = &mut *locked(&self.0);
        state.counts.clear();
        let mut judged = Vec::new();
        for ForeseenJob(new, own, has_dependencies) in jobs {
            let Some(earlier) = state.log.jobs.get(&new.input).cloned() else { continue };
            judged.extend(state.judge(&earlier, &new, &own, has_dependencies).map(|judgement| (earlier, judgement)));
        }
        // An update keeps the jobs that conflicted only if it finds the inputs that they were sent.
        let cwd = canonical(Path::new("."));
        let is_discarded = |path: PathBuf| {
            path.strip_prefix(&cwd)
                .ok()
                .and_then(TreePath::from_path)
                .is_some_and(|name| discarded.matches(&name, false))
        };
        for (earlier, judgement) in &mut judged {
            if state.run.updated.is_some()
                && state.history.unfinished_runs.contains(&earlier.run)
                && judgement.verdict == Verdict::Keep
                && earlier.edited_paths().any(is_discarded)
            {
                judgement.verdict = Verdict::RunOnOldVersions;
            }
        }
        let mut runs = judged.iter().map(|(earlier, _)| &earlier.run);
        state.replaced_run = runs.find(|run| state.history.unfinished_runs.contains(*run)).cloned();
        let with = |verdict| Vec::from_iter(judged.iter().filter(|(_, judgement)| judgement.verdict == verdict));
        state.refusal(&with(Verdict::Refuse)).map_or(Ok(()), Err)?;
        let outdated = if state.is_dry_run { Vec::new() } else { with(Verdict::RunOnOldVersions) };
        let has_changed = !outdated.is_empty();
        if has_changed {
            state.take_back(&outdated, saved)?;
        }
        state.verdicts = judged.into_iter().map(|(earlier, judgement)| (earlier.input, judgement)).collect();
        Ok(has_changed)
    }

    /// The id of the unfinished run whose inputs [`EditTracker::prepare`] has found again.
    pub(crate) fn replaced_run(&self) -> Option<String> {
        locked(&self.0).replaced_run.clone()
    }

    /// Starts or resumes the run with this id.
    pub(crate) fn start(&self, run: &str, batch: Option<&BatchName>) {
        let own = &mut locked(&self.0).run;
        run.clone_into(&mut own.id);
        own.batch = batch.map(ToString::to_string);
    }

    /// The earlier job that is kept for this input, if there is one. Call it once for each input. Fails if the job can
    /// neither be kept nor run, which [`EditTracker::prepare`] tells in advance for the inputs that it was given.
    pub(crate) fn already_applied_by(
        &self,
        candidate: &EditCandidate<'_>,
        saved: &SavedOutputs,
    ) -> Result<Option<JobId>, RepeatRefusal> {
        let state = &mut *locked(&self.0);
        let (new, own) = state.describe(candidate, saved);
        let earlier = state.log.jobs.get(&new.input).cloned();
        let foreseen = state.verdicts.remove(&new.input);
        let is_late = foreseen.is_none();
        let judgement = foreseen.or_else(|| state.judge(earlier.as_ref()?, &new, &own, candidate.has_dependencies));
        let Some((earlier, judgement)) = earlier.zip(judgement) else {
            state.unsent.insert(candidate.number, new);
            return Ok(None);
        };
        let verdict = judgement.verdict;
        if verdict == Verdict::Refuse || (verdict == Verdict::RunOnOldVersions && is_late && !state.is_dry_run) {
            let paths = BTreeSet::from_iter(earlier.edits().iter().map(|edit| edit.path.0.clone()));
            return Err(RepeatRefusal { batch: state.batch_of(&earlier), paths, cause: RefusalCause::Late });
        }
        let outcome = &mut state.outcome;
        let is_continued = state.history.unfinished_runs.contains(&earlier.run) && verdict != Verdict::Run;
        if is_continued && !state.run.id.is_empty() && outcome.continued_runs.insert(earlier.run.clone()) {
            saved.files.continue_run(&earlier.run);
        }
        if verdict != Verdict::Keep {
            state.unsent.insert(candidate.number, new);
            return Ok(None);
        }
        earlier.edits().iter().for_each(|edit| saved.mark_current(&edit.path));
        outcome.kept.insert(earlier.id.clone());
        outcome.oldest = outcome.oldest.into_iter().chain(earlier.saved_at()).min();
        let id = JobId::new(&earlier.id);
        state.store(EditJob {
            id: earlier.id,
            stage: earlier.stage,
            uses: earlier.uses,
            only_overwrites: earlier.only_overwrites,
            ..new
        });
        Ok(id)
    }

    /// Records the job id for the input with this number. `is_detached` means that a later command will save its files.
    /// The unsaved outputs of an earlier job for that input are withdrawn, because they may be outdated.
    pub(crate) fn on_accepted(&self, number: u64, id: &JobId, is_detached: bool, saved: &SavedOutputs) {
        let state = &mut *locked(&self.0);
        let Some(job) = state.unsent.remove(&number).map(|job| EditJob { id: id.to_string(), ..job }) else { return };
        let replaced = state.log.jobs.get(&job.input).filter(|it| it.id != job.id && it.saved_at().is_none());
        replaced.iter().for_each(|earlier| saved.set_undone(&earlier.id, true));
        // A command that waits may be killed, and then leaves the job to a later one too.
        state.store(job.clone());
        if !is_detached {
            state.accepted.insert(id.to_string(), job);
        }
    }

    /// Whether this job from an earlier run is reused instead of being run again. If so, its files must not be saved a
    /// second time.
    pub(crate) fn is_skipped(&self, job: &JobId) -> bool {
        locked(&self.0).outcome.kept.contains(job.as_str())
    }

    /// Calls `save` to save a finished job's files through `saved`, which must be [that job's](SavedOutputs::for_job),
    /// and records the edits if one of the trackers in `all` is waiting for the job. `save` returns `None` if the job
    /// failed or was not merged, and otherwise the paths that the merge edited in place.
    pub(crate) fn record<'a>(
        all: impl IntoIterator<Item = &'a EditTracker>,
        &JobToMerge { id, line, outputs, .. }: &JobToMerge<'_>,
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
        let is_needed = job.own_files.is_some() && matches!(&stage, SaveStage::Saved(edits, _) if !edits.is_empty());
        // Without a report, the job counts as having used all its inputs.
        let report = if is_needed { outputs.observation().ok().flatten() } else { None };
        let state = &mut *locked(&edits.0);
        let since = state.log.runs.get(&job.run).map_or(0, |run| run.began);
        let only_overwrites = report.as_ref().is_some_and(uses::only_overwrites);
        let uses = report.map(|report| JobUses { since, report: uses::without_outputs(report) });
        state.store(EditJob { stage, uses, only_overwrites, ..job });
        Ok(merged)
    }

    /// Records that the run has submitted all its inputs and, unless it is detached, has seen every job finish.
    pub(crate) fn finish(&self) {
        let state = &mut *locked(&self.0);
        if state.is_run_stored {
            state.run.has_ended = true;
            state.log.add(EditLogLine::Run(state.run.clone()));
            state.log.compact();
        }
    }

    /// The messages for the user about this batch's skipped edits.
    pub(crate) fn report(&self, batch: &str) -> SaveReport {
        locked(&self.0).outcome.report(batch)
    }
}

impl EditTrackerState {
    /// The record for the next job, which has no id yet, and the inputs that only it gets.
    fn describe(&mut self, candidate: &EditCandidate<'_>, saved: &SavedOutputs) -> (EditJob, SentFiles) {
        let cwd = canonical(Path::new("."));
        let normalise = |path: &PathBuf| {
            let path = canonical_parent(path);
            path.strip_prefix(&cwd).unwrap_or(&path).as_os_str().as_encoded_bytes().to_vec()
        };
        let normalised = digest(candidate.paths.iter().map(normalise));
        let typed = digest([candidate.values]);
        // `./a` is the same input as `a`.
        let values = match self.spellings.get(&normalised) {
            Some(earlier) if !self.log.jobs.contains_key(&(typed, 0)) => *earlier,
            _ => typed,
        };
        let count = self.counts.entry(values).or_default();
        let input = (values, std::mem::replace(count, *count + 1));
        // A job may write through a symlink, or replace it.
        let links = candidate.targets.iter().filter(|path| path.is_symlink()).map(|path| canonical_parent(path));
        let own = candidate.own_inputs.map(SentFiles::of).unwrap_or_default();
        let job = EditJob {
            input,
            normalised: Some(normalised),
            id: String::new(),
            run: self.run.id.clone(),
            targets: candidate.targets.iter().map(|path| canonical(path)).chain(links).map(StoredPath).collect(),
            own_inputs: candidate.own_inputs.map(|own| self.history.snapshot(own, saved)).unwrap_or_default(),
            named: NamedPaths::of(candidate.line, candidate.project).read().map(digest_of).collect(),
            own_files: (!candidate.has_setup).then(|| own.entries.clone()),
            uses: None,
            stage: SaveStage::Awaited,
            only_overwrites: false,
            outdated_by: BTreeSet::new(),
            is_taken_back: false,
        };
        (job, own)
    }

    /// Applies the [rule](decide) to the `earlier` job, which `new` would replace. `None` if its files were not saved,
    /// or its run is complete and `new` does not update it.
    fn judge(
        &mut self,
        earlier: &EditJob,
        new: &EditJob,
        own: &SentFiles,
        has_dependencies: bool,
    ) -> Option<Judgement> {
        let is_recent = wall_clock().as_secs() < earlier.saved_at()? + RESUME_WINDOW.as_secs();
        let run = self.log.runs.get(&earlier.run);
        let repetition = match (self.history.unfinished_runs.contains(&earlier.run), &self.run.updated) {
            (true, None) => Repetition::Resume { is_long_lived: run.is_some_and(EditRun::is_long_lived) },
            (true, Some(_)) => Repetition::Update,
            (false, Some(batch)) if run?.updated.as_ref() == Some(batch) => Repetition::NextUpdate,
            (false, _) => return None,
        };
        let files = self.history.files_of(earlier, new);
        let inside = self.uses.changed_inside(earlier, run, own, &self.history);
        let outside = self.uses.changed_outside(earlier);
        let is_next_update = repetition == Repetition::NextUpdate;
        let mut changes = match inside {
            Some(changes) => changes,
            None if !is_next_update => self.history.changed_inputs(earlier, new),
            None if self.history.has_changed_since_update(earlier, new) => ["their inputs".to_owned()].into(),
            None => BTreeSet::new(),
        };
        if !is_next_update {
            changes.extend(earlier.outdated_by.iter().cloned());
            changes.extend(files.changed.first().map(|path| format_paths([path])));
        }
        changes.extend(outside);
        changes.extend(has_dependencies.then(|| "any of their dependencies".to_owned()));
        let job = FinishedJob {
            effect: files.effect,
            files: files.state,
            is_changed: !changes.is_empty() || earlier.is_taken_back,
            is_recent,
            only_overwrites: earlier.only_overwrites,
        };
        let verdict = decide(repetition, job);
        Some(Judgement { verdict, files: files.state, changed_files: files.changed, changes })
    }

    /// The batch of a job's run. Version 0.6 did not record it.
    fn batch_of(&self, job: &EditJob) -> String {
        let known = self.log.runs.get(&job.run).and_then(|run| run.batch.clone().or(run.updated.clone()));
        known.unwrap_or_else(|| "NAME".to_owned())
    }

    fn refusal(&self, refused: &[&(EditJob, Judgement)]) -> Option<RepeatRefusal> {
        let batch = self.batch_of(&refused.first()?.0);
        let edited = refused.iter().filter(|(_, judgement)| judgement.files == FilesState::EditedSince);
        let paths = BTreeSet::from_iter(edited.flat_map(|(_, judgement)| judgement.changed_files.iter().cloned()));
        if !paths.is_empty() {
            return Some(RepeatRefusal { batch, paths, cause: RefusalCause::Edited });
        }
        let paths = refused.iter().flat_map(|(job, _)| job.edited_paths()).collect();
        Some(RepeatRefusal { batch, paths, cause: RefusalCause::Old })
    }

    /// Takes back what these jobs have changed, apart from the files that are no longer as they left them. That counts
    /// as part of their run, so an undo of any later run that continues it ends at the original files.
    fn take_back(&mut self, jobs: &[&(EditJob, Judgement)], saved: &mut SavedOutputs) -> Result<(), RepeatRefusal> {
        jobs.iter().for_each(|(job, _)| self.log.add(EditLogLine::Job(EditJob { is_taken_back: true, ..job.clone() })));
        let first = &jobs[0].0;
        let batch = self.batch_of(first);
        let files = UserFiles::default();
        BatchName::new(batch.as_str()).iter().for_each(|batch| files.start_run(batch, &first.run, false));
        let ids = HashSet::<_>::from_iter(jobs.iter().map(|(job, _)| job.id.as_str()));
        let left_alone = HashSet::<_>::from_iter(jobs.iter().flat_map(|(_, judgement)| &judgement.changed_files));
        let edited = jobs.iter().flat_map(|(job, _)| job.edited_paths()).filter(|path| !left_alone.contains(path));
        let is_wanted = |change: &FileChange| {
            change.job.as_deref().is_some_and(|job| ids.contains(job)) && !left_alone.contains(&change.path.0)
        };
        let refuse = |paths| RepeatRefusal { batch: batch.clone(), paths, cause: RefusalCause::CannotRestore };
        let report = take_back(&files, &is_wanted, edited.collect()).map_err(refuse)?;
        saved.record_restored(&report);
        saved.start_afresh();
        if !report.failed.is_empty() {
            return Err(refuse(report.failed.into_iter().map(|(path, _)| path).collect()));
        }
        let changes = BTreeSet::from_iter(jobs.iter().flat_map(|(_, judgement)| &judgement.changes));
        if changes.is_empty() {
            return Ok(());
        }
        note(&format!(
            "{} of the finished jobs run again, to pick up changes to {}. Their earlier results were moved to the trash",
            jobs.len(),
            format_names(changes)
        ));
        Ok(())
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

/// A job's changes to files and symlinks. Empty if no later command needs them. `merged` lists the paths that merging
/// the job edited in place.
fn edits_of(job: &EditJob, merged: &[PathBuf], line: &str, saved: &SavedOutputs) -> Vec<FileEdit> {
    let merged: HashSet<&Path> = merged.iter().map(PathBuf::as_path).collect();
    let cwd = canonical(Path::new("."));
    let replaces_input = |edit: &FileEdit| {
        let is_overwritten = |name: TreePath| NamedPaths::of(line, None).is_only_overwritten(&name);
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
