//! The steps of a [`Transaction`] before its run has an id: reading the shared inputs, taking back outdated changes, and
//! finding the interrupted run to resume.

use std::io;
use std::marker::PhantomData;
use std::path::PathBuf;
use std::sync::Arc;

use mutirao_files::scan::PathPatterns;
use mutirao_wire::Json;
use uuid::Uuid;

use super::{JobFiles, Opened, RepeatRefusal, RunFiles, Transaction};
use crate::engine::BatchPlan;
use crate::engine::record::SubmissionRecord;
use crate::engine::saving::make_dir;
use crate::files::edits::EditTracker;
use crate::files::inputs::InputFiles;
use crate::files::merge::OutputMerge;
use crate::files::naming::CommandNames;
use crate::files::saved::SavedOutputs;

/// Gives a run's key for the digest of its shared inputs.
type KeyOf<'a> = dyn Fn(&str) -> String + 'a;

/// The texts under which the progress of a run may be recorded.
pub struct RunKeys<'a> {
    /// The start of the key of a record that identifies inputs by position.
    pub by_position: String,
    /// The keys that identify inputs by their values. A new run takes the last one.
    pub by_input: Vec<Box<KeyOf<'a>>>,
}

impl Transaction<Opened> {
    /// Opens the records of earlier runs, and rolls back what a killed one was saving. Read no input before this.
    pub fn open(run: RunFiles) -> Transaction<Opened> {
        let mut saved = SavedOutputs::new(run.batch.as_ref(), run.destinations.iter().cloned(), run.is_update);
        saved.merging_command = run.merges.then_some(run.command);
        if let Some(template) = &run.template {
            saved.set_command(run.command, CommandNames::of_template(template, run.project.as_ref()));
        }
        let updated = if run.is_update { run.batch.as_ref().map(ToString::to_string) } else { None };
        let open_edits = || EditTracker::open(run.command, updated, run.again, (!run.is_dry_run).then_some(&saved));
        Transaction {
            edits: Vec::from_iter(run.tracks_edits.then(open_edits).map(Arc::new)),
            merges: Vec::from_iter(run.merges.then(Arc::default)),
            expects_files: !run.destinations.is_empty(),
            saved,
            run: Arc::new(run),
            ..Transaction::default()
        }
    }

    /// Removes the batch's own outputs from the inputs that all jobs get.
    pub fn leave_out_outputs(&mut self, shared: &mut InputFiles) {
        self.incidental = Arc::new(shared.exclude_saved_outputs(&self.saved));
    }

    /// Puts back what [`Transaction::leave_out_outputs`] has removed, if a job without outputs names it in `params`.
    pub fn add_named(&self, shared: &mut InputFiles, params: &Json) -> io::Result<()> {
        shared.add_named(self.incidental.named(params, &[], &self.saved))
    }

    /// Gives the plan the inputs that all jobs get.
    pub fn share(&self, plan: &mut BatchPlan, shared: InputFiles) {
        let inherited = plan.settings.inherited.as_ref();
        self.edits.iter().for_each(|edits| edits.set_shared_inputs(&shared, inherited, &self.saved));
        plan.share(shared);
    }

    /// If the changes of earlier jobs may have to be taken back, the number of those jobs. The new ones must then be
    /// [examined](Transaction::examine).
    pub fn earlier_jobs(&self) -> Option<usize> {
        self.edits.first()?.earlier_jobs()
    }

    /// Decides about the finished jobs that `jobs` would replace, each with its own inputs. Returns whether the changes
    /// of some were taken back, so that the shared inputs must be read again.
    pub fn examine(
        &mut self,
        jobs: impl Iterator<Item = (JobFiles, Option<InputFiles>)>,
    ) -> Result<bool, RepeatRefusal> {
        let Some(edits) = self.edits.first() else { return Ok(false) };
        let foresee = |(job, mut own): (JobFiles, Option<InputFiles>)| {
            own.iter_mut().for_each(|own| _ = own.exclude_saved_outputs(&self.saved));
            Some(edits.foresee(&self.edit_candidate(&job, own.as_ref())?, &self.saved))
        };
        let jobs = jobs.filter_map(foresee).collect();
        edits.prepare(jobs, &PathPatterns::new(&self.run.discards).unwrap_or_default(), &mut self.saved)
    }

    /// Makes the plan resume the interrupted run that has one of the `keys`, if `accepts` its record. `outputs` are the
    /// paths that it may have saved among the shared inputs without a merge. `halts` means that a kept failure would
    /// stop the run at once.
    pub fn resume(
        &self,
        plan: &mut BatchPlan,
        keys: &RunKeys<'_>,
        outputs: Option<Vec<PathBuf>>,
        halts: bool,
        accepts: &mut dyn FnMut(&SubmissionRecord) -> bool,
    ) {
        let by_position = positional_key(plan, &keys.by_position);
        if plan.has_record(by_position.as_bytes()) {
            plan.resume_by_position(by_position.as_bytes());
            return;
        }
        // What the interrupted run has saved or merged does not count as changed inputs.
        if let Some((shared, outputs)) = plan.shared.as_ref().zip(outputs) {
            plan.content = shared.digest_without(outputs.into_iter());
        }
        let recorded = |key: &KeyOf<'_>, merge: Option<&OutputMerge>| {
            let originals = merge.zip(plan.shared.as_ref()).map(|(it, shared)| it.original_digests(&key(""), shared));
            let mut all = originals.into_iter().flatten().chain([plan.content.clone()]);
            all.find(|content| plan.has_record(key(content).as_bytes()))
        };
        let Some((newest, older)) = keys.by_input.split_last() else { return };
        let is_recorded = |key| recorded(key, self.merges().then(OutputMerge::default).as_ref()).is_some();
        let key = older.iter().map(Box::as_ref).find(|key| is_recorded(*key)).unwrap_or(newest);
        if let Some(content) = recorded(key, self.merges.first().map(Arc::as_ref)) {
            plan.content = content;
        }
        let reruns_failed = halts || self.edits.iter().any(|edits| edits.is_unfinished());
        plan.resume_by_input(key(&plan.content).as_bytes(), reruns_failed, accepts);
        // After an edit, this run takes the place of the stopped one, whose batch would otherwise stay incomplete.
        let replaced = self.edits.iter().find_map(|edits| edits.replaced_run()).filter(|run| *run != plan.record.run);
        plan.record.discarded_run = plan.record.discarded_run.take().or(replaced);
    }

    /// Starts or resumes the plan's run. `is_shared` means that its jobs write to the user's directory themselves. Fails
    /// if the directory for their folders cannot be made.
    pub fn begin(self, plan: &BatchPlan, is_shared: bool) -> io::Result<Transaction> {
        self.begin_with(plan, plan.shared.as_ref(), &plan.content, is_shared)
    }

    /// Like [`Transaction::begin`], with the `shared` inputs and their digest.
    pub(super) fn begin_with(
        self,
        plan: &BatchPlan,
        shared: Option<&InputFiles>,
        digest: &str,
        is_shared: bool,
    ) -> io::Result<Transaction> {
        let Transaction { run, saved, merges, edits, incidental, expects_files, pending, .. } = self;
        edits.iter().for_each(|edits| plan.uses.set_own_edits(edits.own_edits()));
        if !run.is_dry_run {
            let id = &plan.record.run;
            let batch = plan.options.batch.as_ref();
            if run.project.is_some() {
                saved.files.set_project();
            }
            // The undo log attributes only later changes to the run, such as the directory for the folders.
            batch.iter().for_each(|batch| saved.files.start_run(batch, id, is_shared));
            if expects_files {
                saved.set_undone(id, false);
            }
            if let Some(dir) = &run.folders_in {
                saved.expect_folders(dir);
                make_dir(dir, &saved)?;
            }
            for merge in &merges {
                merge.start(id, shared.unwrap_or(&InputFiles::default()), digest, &run.discards);
                run.project.iter().for_each(|project| merge.set_project(project));
            }
            edits.iter().for_each(|edits| edits.start(id, batch));
        }
        let is_resumed = plan.is_resumed();
        Ok(Transaction {
            run,
            saved,
            merges,
            edits,
            incidental,
            is_resumed,
            expects_files,
            pending,
            withheld: Arc::default(),
            agreed: Arc::default(),
            stage: PhantomData,
        })
    }
}

/// The key of a stored record that identifies inputs only by position.
fn positional_key(plan: &mut BatchPlan, start: &str) -> String {
    // Version 0.2.0 used a different placeholder for an empty set of files.
    let oldest = format!("{start} {}", Uuid::NAMESPACE_URL);
    if plan.shared.as_ref().is_none_or(InputFiles::is_empty) && plan.has_record(oldest.as_bytes()) {
        return oldest;
    }
    format!("{start} {}", plan.shared.as_mut().unwrap_or(&mut InputFiles::default()).root())
}
