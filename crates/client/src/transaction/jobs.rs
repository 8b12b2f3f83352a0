//! Decides whether each job of a [`Transaction`] is kept, run or refused, completes its inputs, and records where its
//! files go before it is submitted.

use std::io;
use std::path::PathBuf;

use mutirao_files::TreePath;
use mutirao_wire::JobId;
use uuid::Uuid;

use super::Transaction;
use crate::engine::JobDraft;
use crate::engine::naming::name_in_job;
use crate::engine::saving::folder_of;
use crate::files::edits::EditCandidate;
use crate::files::incidental::{IncidentalFiles, output_directories};
use crate::files::inputs::InputFiles;
use crate::files::saved::OutputKind;

/// The files that one job names. Paths are relative to the current directory.
#[derive(Default)]
pub struct JobFiles {
    /// The number of the job's input.
    pub number: u64,
    /// The input's values, which identify the job when the command is repeated.
    pub values: String,
    /// The same values, read as paths.
    pub paths: Vec<PathBuf>,
    /// The job's shell command line.
    pub line: String,
    /// The paths of `--output`.
    pub outputs: Vec<PathBuf>,
    /// Those that the job is meant to rewrite, because they are also named as its inputs.
    pub in_place: Vec<PathBuf>,
    /// Whether the job also reads something whose changes the client cannot see, such as another job's outputs.
    pub has_dependencies: bool,
}

/// What becomes of a job. See [`Transaction::decide`].
pub enum Decision<'a> {
    /// This earlier job stays in its place, because its edits are already applied.
    Keep(JobId),
    Run(Box<JobToRun<'a>>),
}

/// A job that is to be submitted once it is [complete](JobToRun::complete).
pub struct JobToRun<'a> {
    transaction: &'a Transaction,
    job: &'a JobFiles,
    own: Option<InputFiles>,
    incidental: IncidentalFiles,
}

impl<Stage> Transaction<Stage> {
    /// Describes the job to the record of edits. `None` if it cannot edit any of the user's files.
    pub(super) fn edit_candidate<'a>(
        &'a self,
        job: &'a JobFiles,
        own: Option<&'a InputFiles>,
    ) -> Option<EditCandidate<'a>> {
        let is_in_project = |path: &&PathBuf| TreePath::from_path(path).is_some_and(|name| !name.is_empty());
        let is_input = |path: &&PathBuf| job.in_place.contains(path) || own.is_some_and(|own| own.has(path));
        let targets = if self.merges() && !job.paths.is_empty() {
            Vec::from_iter(job.paths.iter().filter(is_in_project).cloned())
        } else {
            Vec::from_iter(job.outputs.iter().filter(is_input).cloned())
        };
        (self.merges() || !targets.is_empty()).then(|| EditCandidate {
            number: job.number,
            values: &job.values,
            paths: job.paths.clone(),
            line: &job.line,
            project: self.project(),
            targets,
            own_inputs: own,
            has_dependencies: job.has_dependencies,
            has_setup: self.run.has_setup,
        })
    }
}

impl Transaction {
    /// Decides about the next job, once. `own` has the inputs that only it gets. An error in reading them matters only
    /// if the job has to run, because an earlier job may have renamed or deleted them.
    pub fn decide<'a>(
        &'a self,
        job: &'a JobFiles,
        mut own: io::Result<Option<InputFiles>>,
    ) -> io::Result<Decision<'a>> {
        let mut incidental = IncidentalFiles::default();
        if let Ok(Some(own)) = &mut own {
            incidental = own.exclude_saved_outputs(&self.saved);
            self.merges.iter().for_each(|merge| merge.add_inputs(own));
        }
        if let Some(edits) = self.edits.first()
            && let Some(candidate) = self.edit_candidate(job, own.as_ref().ok().and_then(Option::as_ref))
            && let Some(kept) = edits.already_applied_by(&candidate, &self.saved).map_err(io::Error::other)?
        {
            return Ok(Decision::Keep(kept));
        }
        Ok(Decision::Run(Box::new(JobToRun { transaction: self, job, own: own?, incidental })))
    }

    /// Adds what has been merged so far to the `shared` inputs, so that the next job sees the changes of those before
    /// it, which must all have been applied. Returns whether the inputs have changed.
    pub fn forward_changes(&self, shared: &mut InputFiles) -> io::Result<bool> {
        self.merges.first().map_or(Ok(false), |merge| merge.forward(shared))
    }

    /// Records that a master has accepted the job for the input with this number, which has these named `outputs`.
    pub fn on_accepted(&self, number: u64, id: &JobId, outputs: &[PathBuf]) {
        self.edits.iter().for_each(|edits| edits.on_accepted(number, id, self.run.is_detached, &self.saved));
        self.merges.iter().for_each(|merge| merge.on_accepted(id));
        if self.run.is_detached && !self.is_skipped(id) {
            self.saved.postpone(id, outputs);
            self.merges.iter().for_each(|merge| merge.postpone(id));
        }
    }

    /// Records that this job of the batch stays in place of the one that was prepared last, which has these named
    /// `outputs`.
    pub fn on_kept(&self, id: &JobId, outputs: &[PathBuf]) {
        // An update keeps only jobs that had the current versions of the files.
        if !self.run.is_update {
            self.merges.iter().for_each(|merge| merge.keep(id));
        }
        if !self.is_skipped(id) {
            self.saved.expect_kept(id, outputs);
            if self.run.is_update {
                self.merges.iter().for_each(|merge| merge.take_over(id));
            }
        }
    }

    /// Removes the folders of jobs that new ones have replaced.
    pub fn on_replaced(&self, jobs: &[JobId]) {
        let Some(dir) = self.folders_in() else { return };
        for job in jobs {
            // A folder that stays is reported with the results.
            let _: io::Result<()> = self.saved.remove_folder(&folder_of(dir, job));
        }
    }

    /// Whether this job is kept because its edits are already applied, so that its files are not saved again.
    pub fn is_skipped(&self, job: &JobId) -> bool {
        self.edits.iter().any(|edits| edits.is_skipped(job))
    }
}

impl JobToRun<'_> {
    /// Gives the draft its own inputs and their digest, and records the destinations of its outputs. The draft's
    /// parameters must be final. `shared` are the paths that all jobs get. Returns the suffix of the job's key.
    pub fn complete(self, draft: &mut JobDraft, shared: &[PathBuf]) -> io::Result<String> {
        let JobToRun { transaction, job, own, incidental } = self;
        let Transaction { run, saved, .. } = transaction;
        draft.files = own;
        draft.outputs.clone_from(&job.outputs);
        let key_suffix = identify(draft, job, run.is_update);

        let is_rewritten = |path: &&PathBuf| job.in_place.contains(path) && path.is_file();
        let outputs = job.outputs.iter().filter(|path| !is_rewritten(path)).map(|path| name_in_job(path));
        let outputs = Vec::from_iter(outputs.chain(run.merges.then(TreePath::default)));
        let named = [&*transaction.incidental, &incidental].map(|it| it.named(&draft.submit.params, &outputs, saved));
        if named.iter().any(|files| !files.is_empty()) {
            let own = draft.files.get_or_insert_default();
            own.add_named(named.into_iter().flatten().collect())?;
            if run.is_update {
                draft.content = own.digest();
                transaction.merges.iter().for_each(|merge| merge.add_inputs(own));
            }
        }
        // These are not in the digests, which must not change when a directory has been created since the last run.
        let directories = transaction.missing_directories(job, shared);
        if !directories.is_empty() {
            draft.files.get_or_insert_default().add_directories(directories)?;
        }
        if !run.is_dry_run {
            for path in &job.outputs {
                saved.expect_output(path, !transaction.is_resumed && job.in_place.contains(path));
            }
            let key = format!("{}-{key_suffix}", saved.files.run_id().unwrap_or_default());
            saved.expect_job(&key, &job.outputs, OutputKind::Named);
        }
        Ok(key_suffix)
    }
}

impl Transaction {
    /// The directories that a merged job needs for its outputs, and that none of the `shared` paths provides.
    fn missing_directories(&self, job: &JobFiles, shared: &[PathBuf]) -> Vec<TreePath> {
        let shared = Vec::from_iter(shared.iter().filter_map(|path| TreePath::from_path(path)));
        if !self.merges() || shared.iter().any(TreePath::is_empty) {
            return Vec::new();
        }
        let mut directories = output_directories(&job.line, &self.saved);
        directories.retain(|dir| !shared.iter().any(|sent| dir == sent || dir.is_below(sent)));
        directories
    }
}

/// Sets the digest of the draft's own inputs, and returns the suffix of its key.
fn identify(draft: &mut JobDraft, job: &JobFiles, is_update: bool) -> String {
    // An interrupted run may already have replaced a file that is edited in place with its output, and a changed digest
    // would make the job process it a second time.
    let is_in_place = draft.files.as_ref().is_some_and(|own| job.outputs.iter().any(|path| own.has(path)));
    let own = if is_update || !is_in_place { draft.files.as_mut() } else { None };
    draft.content = own.as_ref().map(|own| own.digest()).unwrap_or_default();
    if is_update {
        return job.number.to_string();
    }
    // The hash keeps another input at the same position from matching a job of an interrupted run.
    let root = own.map(|own| own.root().to_string()).unwrap_or_default();
    let take = draft.options.after.as_ref().map(|after| after.take.concat()).unwrap_or_default();
    let work = format!("{}{root}{take}", draft.submit.params);
    format!("{}-{:x}", job.number, Uuid::new_v5(&Uuid::NAMESPACE_URL, work.as_bytes()).as_u64_pair().1)
}
