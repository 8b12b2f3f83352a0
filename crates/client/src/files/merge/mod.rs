//! Merges the changes that each job made in its private directory into the current directory, for `each --output .`.
//!
//! A successful job is merged completely or not at all. For a failed job, only new files and logs are merged. The files of a job
//! that cannot be merged go to [`CONFLICTS_DIR`]. Results are untrusted: nothing is changed in `.git`, and nothing
//! outside the project except through the user's own symlinks.
//!
//! The *project* is the current directory, to which a command with `--project` has changed. A *local loop* is a shell
//! loop that would run the same commands in the project, one after another.
//!
//! ```text
//!   plan     decides what to do with each path, and finds conflicts;  commit: applies the plan
//!   appends  which files have only grown;  databases: the files of one are merged together
//!   symlinks  which links are followed, and which are replaced;  modes: the permissions of merged files
//!   log      what the run has sent and changed;  forwarded: what each job has got of those before it
//!   times    keeps outputs older than later edits
//!   report   how the result differs from that of a local loop
//! ```
//!
//! A merge removes before it writes, and a renamed file moves through the trash. A disk that ignores case then needs no
//! special rule, and a rename needs neither a download nor a copy.

mod appends;
mod commit;
mod databases;
mod dependencies;
mod forwarded;
mod log;
mod plan;
mod report;
mod symlinks;
mod times;

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use mutirao_files::attached::{DELETED_FILE, OutputsSummary, hidden_name};
use mutirao_files::listing::unescape;
use mutirao_files::project::CONFLICTS_DIR;
use mutirao_files::{Tree, TreeNode, TreePath};
use mutirao_wire::JobId;
use mutirao_wire::batch::digest;
use mutirao_wire::places::OUTSIDE_DIR;
use mutirao_wire::setup::is_from_neighbour;

use self::appends::FirstLines;
use self::commit::{MergeAbort, MergeCommit};
use self::log::MergeLog;
use self::plan::{MergePlan, MergePlanner};
use self::report::{MergeDifference, MergeDifferences};
use self::times::LaterEdits;
use super::SaveReport;
use super::incidental::NamedPaths;
use super::inputs::InputFiles;
use super::modes::ModePolicy;
use super::outputs::JobOutputs;
use super::saved::SavedOutputs;
use crate::engine::saving::{folder_of, left_behind_message};
use crate::project::Project;
use crate::user_files::{FileVersion, canonical, locked};

/// The merge state of one run, shared by the submitting and collecting threads.
#[derive(Default)]
pub(crate) struct OutputMerge {
    /// The prefix of the log's name, which identifies the command.
    prefix: OnceLock<String>,
    /// The merge log. It is unlocked during downloads, so that they do not delay submissions.
    log: Mutex<MergeLog>,
    differences: Mutex<MergeDifferences>,
    edits: Mutex<LaterEdits>,
    first_lines: Mutex<FirstLines>,
    /// The logs of the other unfinished runs, once they are needed.
    others: Mutex<Option<Vec<MergeLog>>>,
}

/// A finished job whose changes are to be merged.
pub(crate) struct JobToMerge<'a> {
    pub id: &'a JobId,
    pub is_ok: bool,
    /// The job's shell command line.
    pub line: &'a str,
    pub outputs: &'a JobOutputs,
}

impl OutputMerge {
    /// The merges of the interrupted and failed runs in this canonical directory.
    pub(super) fn load_unfinished(directory: &Path) -> impl Iterator<Item = OutputMerge> + use<> {
        MergeLog::of(directory).map(|log| OutputMerge { log: Mutex::new(log), ..OutputMerge::default() })
    }

    /// A merge without a stored log, for the calls of a program that have got these `inputs`. For `discards`, see
    /// [`OutputMerge::start`].
    pub(crate) fn of_calls(inputs: &InputFiles, discards: &[String]) -> OutputMerge {
        let mut log = MergeLog::default();
        log.record_discards(discards);
        log.record_sent(inputs, String::new());
        OutputMerge { log: Mutex::new(log), ..OutputMerge::default() }
    }

    /// Looks for interrupted runs of this `command` whose own jobs made the only changes to `inputs`, and returns the
    /// digests that the inputs had before those changes. Call this before [`OutputMerge::start`], because it also names
    /// the log so that a later command can find this run.
    pub(crate) fn original_digests(&self, command: &str, inputs: &InputFiles) -> Vec<String> {
        let prefix = self.prefix.get_or_init(|| format!("{:016x}-", digest([command])));
        MergeLog::all(prefix).filter_map(|log| log.original_digest(inputs)).collect()
    }

    /// Starts or continues the run with this id. `shared` are the inputs of all jobs, which `digest` identifies.
    /// Outputs that match the valid [patterns](mutirao_files::scan::PathPatterns) in `discards` are left out.
    pub(crate) fn start(&self, run: &str, shared: &InputFiles, digest: &str, discards: &[String]) {
        let mut log = locked(&self.log);
        let name = self.prefix.get().cloned().unwrap_or_default() + run;
        *log = MergeLog::start(&name).inspect_err(log::warn_unrecorded).unwrap_or_default();
        log.record_discards(discards);
        log.record_sent(shared, digest.to_owned());
        log.record_run(run);
    }

    /// Records that the jobs start in a directory of this project, whose root must be the current directory.
    pub(crate) fn set_project(&self, project: &Project) {
        locked(&self.log).record_project(project);
    }

    /// Records one job's inputs. If this run's own jobs have edited them, `own` is given the digest from before the
    /// edits, so that the job does not look new and run again.
    pub(crate) fn add_inputs(&self, own: &mut InputFiles) {
        own.original_digest = locked(&self.log).original_digest(own);
        locked(&self.log).record_sent(own, own.digest());
    }

    /// Adds the changes that were merged since the last call to the `shared` inputs of the next job. Every earlier job
    /// must have been accepted. Returns whether there were any.
    pub(crate) fn forward(&self, shared: &mut InputFiles) -> io::Result<bool> {
        let mut log = locked(&self.log);
        let names = std::mem::take(&mut log.unforwarded);
        names.iter().try_for_each(|name| shared.read_again(name))?;
        log.record_forwarded(&names, shared);
        shared.edited_by_run = log.edited.iter().cloned().collect();
        Ok(!names.is_empty())
    }

    /// Records that this job has got what was [forwarded](OutputMerge::forward) so far.
    pub(crate) fn on_accepted(&self, job: &JobId) {
        locked(&self.log).record_accepted(job.as_str());
    }

    /// Records a job that was submitted before the run was resumed.
    pub(crate) fn keep(&self, job: &JobId) {
        locked(&self.log).record_kept(job.as_str());
    }

    /// Leaves a job for a later command to merge.
    pub(crate) fn postpone(&self, job: &JobId) {
        locked(&self.log).record_end(job.as_str(), false);
    }

    /// Takes over a job that an update keeps, so that only this run merges it.
    pub(crate) fn take_over(&self, job: &JobId) {
        self.postpone(job);
        let is_other = |log: &MergeLog| log.run != self.run();
        let mut others = locked(&self.others);
        for other in others.get_or_insert_with(|| MergeLog::all("").filter(is_other).collect()) {
            other.record_end(job.as_str(), true);
        }
    }

    /// Records that nothing is left to save of this job.
    pub(crate) fn settle(&self, job: &JobId) {
        locked(&self.log).record_end(job.as_str(), true);
    }

    /// The id of the run, unless release 0.6.0 has started it.
    pub(super) fn run(&self) -> Option<String> {
        locked(&self.log).run.clone()
    }

    /// Whether this job is still to be merged. Without `is_own`, which means that the run has submitted the job, only a
    /// failed or postponed one is.
    pub(super) fn awaits(&self, job: &JobId, is_own: bool) -> bool {
        let log = locked(&self.log);
        log.failed.contains(job.as_str()) || (is_own && !log.settled.contains(job.as_str()))
    }

    /// Records that these jobs are retried with `inputs` in place of those named `tops`.
    pub(super) fn amend(&self, jobs: &[&JobId], tops: &[String], inputs: &InputFiles) {
        let jobs = jobs.iter().map(ToString::to_string).collect();
        locked(&self.log).record_amended(jobs, tops.to_vec(), inputs);
    }

    /// Whether jobs were not merged because they wrote the same files, which a later command might discard.
    pub(crate) fn has_conflicts(&self) -> bool {
        locked(&self.differences).has_conflicts()
    }

    /// Closes the log of a run that will not be resumed.
    pub(crate) fn finish(&self) {
        locked(&self.log).finish();
    }

    /// Merges a job through `saved`, which must be [that job's](SavedOutputs::for_job). Returns the paths that it has
    /// edited in place, or `None` if it has failed or cannot be merged; the [report](OutputMerge::report) then says
    /// why. After an error, the project has none of its changes.
    pub(crate) fn apply(&self, job: &JobToMerge<'_>, saved: &SavedOutputs) -> io::Result<Option<Vec<PathBuf>>> {
        let JobToMerge { id, is_ok, outputs, .. } = *job;
        if !is_ok {
            locked(&self.log).record_end(id.as_str(), false);
            saved.record_postponed();
        }
        let mut tree = match outputs.tree() {
            Err(error) if error.kind() == ErrorKind::NotFound && !is_ok => return Ok(None),
            tree => tree?.clone(),
        };
        for name in outputs.made_by_worker()?.into_iter().chain(TreePath::parse(OUTSIDE_DIR)) {
            tree.remove(&name);
        }
        let attached = OutputsSummary::from_result(&outputs.result).unwrap_or_default();
        let mut deleted = self.deleted_by(job, &attached, &mut tree)?;
        let discarded = locked(&self.log).discarded.clone();
        deleted.retain(|name| !discarded.matches(name, name.to_path().is_ok_and(|path| path.is_dir())));
        discarded.remove_from(&mut tree);
        if !is_ok {
            databases::drop_logs(&mut tree);
        }
        locked(&self.log).remove_superseded(&mut tree);
        let named = &NamedPaths::of(job.line, locked(&self.log).project.as_ref());
        let origin = is_from_neighbour(&outputs.result);
        let modes = ModePolicy { keeps_read_only: attached.modes_kept, is_guest: origin != Some(false) };
        let mut plan =
            MergePlanner::new(self, job, saved, named, &attached, modes)?.plan(&mut tree, deleted.clone())?;
        let candidates = plan.possible_appends();
        let downloads = MergeCommit { plan: &plan, saved, named, modes, is_ok }.download(outputs, candidates)?;
        plan.confirm_appends(&downloads, self, job);
        self.backdate(id.as_str(), &mut plan);
        let plan = &plan;
        let lost = left_behind_message(outputs);
        let mut obstacles = Vec::from_iter(plan.differences.iter().filter(|(it, _)| it.is_obstacle()).cloned());
        let mut edited = None;
        if obstacles.is_empty() && (lost.is_none() || !is_ok) {
            match (MergeCommit { plan, saved, named, modes, is_ok })
                .run(outputs, downloads, || self.log_changes(id, plan))
            {
                Ok(paths) => edited = Some(paths),
                Err(MergeAbort::Obstacle(difference, path)) => obstacles.push((difference, path)),
                Err(MergeAbort::Failed(error)) => return Err(error),
            }
        }
        if edited.is_some() {
            self.log_appends(id, plan, saved);
            self.record_merged(plan, &attached);
            self.supersede(id.as_str(), &attached, plan, &deleted);
            outputs.on_merged(plan.writes.iter().map(|write| &write.name), is_ok);
            if !discarded.is_empty() {
                remove_conflict_folder(id, saved);
            }
            if modes.is_guest {
                record_guest_changes(plan, named, saved, origin.is_none());
            }
        } else if is_ok {
            obstacles.into_iter().for_each(|(difference, path)| self.add_difference(difference, path));
            self.reject(job, &tree, saved)?;
        }
        lost.map_or(Ok(if is_ok { edited } else { None }), |text| Err(io::Error::other(text)))
    }

    /// The topmost inputs that a job has deleted. A long list arrives as a file among its `outputs`.
    fn deleted_by(
        &self,
        job: &JobToMerge<'_>,
        attached: &OutputsSummary,
        outputs: &mut Tree,
    ) -> io::Result<Vec<TreePath>> {
        let list = outputs.remove(&hidden_name(DELETED_FILE));
        match (attached.deleted(), list) {
            _ if !job.is_ok => Ok(Vec::new()),
            (Some(names), _) => Ok(names),
            (None, Some(TreeNode::File(file))) => {
                let mut text = Vec::new();
                job.outputs.copy(&file, &mut text)?;
                let names: Option<_> = String::from_utf8_lossy(&text).lines().map(unescape).collect();
                names.ok_or_else(|| {
                    io::Error::other(
                        "the job's list of deleted files is damaged, so its changes cannot be merged; run the \
                     job again",
                    )
                })
            }
            (None, _) => {
                self.add_difference(MergeDifference::DeletionsUnknown, job.id.as_str().into());
                Ok(Vec::new())
            }
        }
    }

    /// Logs the changes before they are made, so that a killed client leaves none unrecorded.
    fn log_changes(&self, job: &JobId, plan: &MergePlan) {
        let mut log = locked(&self.log);
        for removal in &plan.removals {
            log.record_change(&removal.name, job.as_str(), FileVersion::Absent);
        }
        let replacements = plan.writes.iter().filter(|write| write.appends_to.is_none());
        for write in replacements.filter(|write| !write.is_present() || !write.node.is_directory()) {
            log.record_change(&write.name, job.as_str(), FileVersion::of(&write.node));
        }
        // The job may have restricted the permissions of a directory that exists.
        let is_real = |name: &TreePath| name.to_path().is_ok_and(|path| !path.is_symlink());
        let directories = plan.writes.iter().filter(|write| write.node.is_directory() && is_real(&write.name));
        log.unforwarded.extend(directories.map(|write| write.name.clone()));
    }

    /// Logs the appends, whose outcome is known only afterwards. A killed client's are in their files' ledgers.
    fn log_appends(&self, job: &JobId, plan: &MergePlan, saved: &SavedOutputs) {
        let versions = HashMap::<_, _>::from_iter(saved.files.changes().into_iter().map(|it| (it.path.0, it.new)));
        for write in plan.writes.iter().filter(|write| write.appends_to.is_some()) {
            if let Some(version) = versions.get(&write.path) {
                locked(&self.log).record_change(&write.name, job.as_str(), *version);
            }
        }
    }

    /// Records the differences to report for a merged job.
    fn record_merged(&self, plan: &MergePlan, attached: &OutputsSummary) {
        let mut is_trashed = Vec::from_iter(plan.removals.iter().map(|it| it.found.mode().is_some() && !it.is_own));
        plan.writes.iter().filter_map(|write| write.rename_source).for_each(|index| is_trashed[index] = false);
        let trashed = plan.removals.iter().zip(is_trashed).filter(|(_, is_trashed)| *is_trashed);
        trashed.for_each(|(removal, _)| self.add_difference(MergeDifference::Trashed, removal.path.clone()));
        plan.differences.iter().for_each(|(difference, path)| self.add_difference(*difference, path.clone()));
        let with_mode = attached.directory_with_mode.as_deref().and_then(unescape).and_then(|it| it.to_path().ok());
        let is_skipped = |dir: &PathBuf| plan.differences.iter().any(|(_, skipped)| dir.starts_with(skipped));
        with_mode
            .filter(|dir| !is_skipped(dir))
            .into_iter()
            .for_each(|dir| self.add_difference(MergeDifference::DirectoryMode, dir));
    }

    /// Saves the files of a job that cannot be merged in its folder of [`CONFLICTS_DIR`].
    fn reject(&self, job: &JobToMerge<'_>, outputs: &Tree, saved: &SavedOutputs) -> io::Result<()> {
        let mut differences = locked(&self.differences);
        differences.rejected += 1;
        differences.has_kept_files |= !outputs.is_empty();
        drop(differences);
        let folder =
            TreePath::from_path(&folder_of(Path::new(CONFLICTS_DIR), job.id)).ok_or(ErrorKind::InvalidFilename)?;
        job.outputs.save_entries(
            &canonical(Path::new(".")),
            saved,
            outputs.iter().map(|(name, node)| (folder.join(name), node)),
        )
    }

    fn add_difference(&self, difference: MergeDifference, path: PathBuf) {
        locked(&self.differences).add(difference, path);
    }

    /// Reports how the merged result differs from running the commands in a local loop. `batch` is the name of the
    /// run's batch.
    pub(crate) fn report(&self, batch: &str) -> SaveReport {
        locked(&self.differences).report(batch)
    }

    /// Like [`OutputMerge::report`], for the call that was applied last.
    pub(crate) fn take_report(&self, batch: &str) -> SaveReport {
        std::mem::take(&mut *locked(&self.differences)).report_of_call(batch)
    }
}

/// Removes the files that an earlier command saved for a job that it could not merge.
fn remove_conflict_folder(job: &JobId, saved: &SavedOutputs) {
    let folder = canonical(&folder_of(Path::new(CONFLICTS_DIR), job));
    if folder.is_dir() {
        // A folder that stays does no harm.
        let _: io::Result<()> = saved.remove_folder(&folder);
        let _: Option<io::Result<()>> = folder.parent().map(|all| saved.files.remove_dir(all));
    }
}

/// Records the changes of a merged guest that its command does not lead the user to expect. `is_uncertain` means that
/// the job may also have run in the lab.
fn record_guest_changes(plan: &MergePlan, named: &NamedPaths, saved: &SavedOutputs, is_uncertain: bool) {
    let project = canonical(Path::new("."));
    let removed = plan.removals.iter().filter(|it| !it.is_own && it.found != FileVersion::Directory);
    let rewritten = plan.writes.iter().filter(|write| {
        let is_own = write.earlier.is_some_and(|it| !it.is_edited && (it.is_same_command || it.is_same_batch));
        let has_new_mode = || matches!(write.node, TreeNode::File(file) if write.base.mode().is_some_and(|it| (it ^ file.mode) & 0o177 != 0));
        write.found.content().is_some() && !is_own && (!write.is_present() || has_new_mode())
    });
    let changed = removed.map(|it| (&it.name, &it.path)).chain(rewritten.map(|it| (&it.name, &it.path)));
    saved.record_guest_changes(|changes| {
        let before = changes.len();
        changes.changed.extend(changed.filter(|(name, _)| !named.covers(name)).map(|(_, path)| path.clone()));
        for write in plan.writes.iter().filter(|it| it.found == FileVersion::Absent && it.base == FileVersion::Absent) {
            changes.add_new(&write.path, &project);
        }
        changes.is_uncertain |= is_uncertain && changes.len() > before;
    });
}
