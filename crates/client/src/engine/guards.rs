//! Stops a run whose batch name or key already stands for other work: another user's, another project's, an earlier
//! run of the same inputs, or another command. Each check comes before the first change that it guards against.

use std::path::PathBuf;
use std::time::Duration;

use mutirao_wire::batch::BatchQuery;
use mutirao_wire::command::{CommandSpec, without_terminal};
use mutirao_wire::{BatchName, Body, JobAnswer, JobId, JobRecord, JobRef, RecordsAnswer, RecordsQuery};

use super::{BatchRun, EngineEvent, Error, JobDraft};
use crate::batches::{BatchSummary, JobIdentity};
use crate::question::question;
use crate::user_files::canonical;
use crate::waiting::{record_of, status_query};

impl BatchRun {
    /// Fails if an update would replace uncollected jobs of another project. Asks if other users have jobs in the batch.
    pub(super) fn confirm_update(&self) -> Result<(), Error> {
        let (Some(update), Some(batch), true) = (&self.update, &self.plan.options.batch, self.plan.is_update()) else {
            return Ok(());
        };
        if let Some(directory) = self.other_project(&update.summary, batch)
            && update.summary.has_uncollected_jobs(batch)?
        {
            return Err(Error::OtherProject(batch.clone(), directory));
        }
        let Some(confirm) = self.plan.settings.confirm else { return Ok(()) };
        let others = update.summary.other_users().join(", ");
        if others.is_empty()
            || confirm(&format!("Update batch `{batch}`? That may cancel and remove jobs of {others}."))
        {
            Ok(())
        } else {
            Err(Error::Declined)
        }
    }

    /// The directory from which the batch was submitted, if that is another one on this machine. A job knows the root
    /// of its project; for other jobs, only this client's record tells.
    fn other_project(&self, summary: &BatchSummary, batch: &BatchName) -> Option<PathBuf> {
        // A library caller's working directory is meaningless.
        self.plan.settings.survey.as_ref()?;
        let newest = RecordsQuery { batch: Some(batch.clone()), newest: Some(1), ..RecordsQuery::default() };
        let mut holder = self.master.pinned_to(&summary.holders().next()?.address);
        let page = question::<RecordsAnswer>(&mut holder, Body::Records(Box::new(newest)), Duration::ZERO).ok();
        let project = page.and_then(|(_, page)| CommandSpec::parse(page.jobs.first()?.params.as_ref()?).project);
        let Some(root) = project.map(|project| PathBuf::from(project.root)) else {
            return self.changes.other_project();
        };
        let is_other = root.is_dir() && canonical(&root) != canonical(".".as_ref());
        is_other.then_some(root)
    }

    pub(super) fn warn_of_earlier_jobs(&self) {
        if self.plan.is_update() || self.plan.is_resumed() {
            return;
        }
        // Skip a batch that is named after this run: it is new, so no master can have jobs in it.
        for batch in self.plan.named_batches() {
            let Ok(summary) = BatchSummary::fetch(&self.master, Some(batch)) else { continue };
            summary.note(batch).iter().for_each(|note| (self.plan.show)(EngineEvent::Explanation(note)));
            if summary.holders().next().is_some() {
                (self.plan.show)(EngineEvent::AddsToBatch(batch));
            }
            if self.plan.settings.max_running.is_none() {
                self.note_throttle(batch, summary.throttle());
            }
        }
    }

    /// Lists the inputs of the batch that a new run adds to, if a user can be asked about repeating them.
    pub(super) fn find_earlier_inputs(&mut self) -> Result<(), Error> {
        if self.plan.settings.confirm.is_none() || self.plan.is_update() || self.plan.is_resumed() {
            return Ok(());
        }
        let is_default = |batch: &&BatchName| self.plan.options.batch.as_ref() == Some(*batch);
        // A token that may only submit cannot list the batch.
        if let Some(batch) = self.plan.named_batches().find(is_default)
            && let Ok(summary) = BatchSummary::fetch(&self.master, Some(batch))
        {
            let jobs = summary.jobs(&BatchQuery::first_page(batch))?;
            let identities = jobs.iter().filter_map(|(_, job)| JobIdentity::from_job(job));
            // An input has another digest if it comes from another source, but gives the same command.
            self.earlier_inputs = identities.flat_map(|it| [it.input, it.command]).collect();
        }
        Ok(())
    }

    /// Asks before the first job whose input the batch already has. Fails if the user declines.
    pub(super) fn confirm_repetition(&mut self, JobDraft { options, .. }: &JobDraft) -> Result<(), Error> {
        let (Some(confirm), Some(batch)) = (self.plan.settings.confirm, &self.plan.options.batch) else {
            return Ok(());
        };
        let identity = options.identity.as_ref().and_then(JobIdentity::from_name);
        let is_known = |it: JobIdentity| [it.input, it.command].iter().any(|it| self.earlier_inputs.contains(it));
        if options.batch.as_ref() != Some(batch) || !identity.is_some_and(is_known) {
            return Ok(());
        }
        self.earlier_inputs.clear();
        if confirm(&format!("Batch `{batch}` has jobs for these inputs already. Add a second row for each?")) {
            Ok(())
        } else {
            Err(Error::Repeated)
        }
    }

    /// Like [`BatchRun::admit`], for a job whose key the user has chosen. Fails if other work has that key, because the
    /// master would answer with its result.
    pub(super) fn admit_with_key(&mut self, draft: &mut JobDraft) -> Result<Option<JobId>, Error> {
        self.stores_identities = true;
        if let (Some(files), true) = (&draft.files, draft.content.is_empty()) {
            draft.content = files.digest();
        }
        let kept = self.admit(draft)?;
        // Errors are left to the submission.
        if let Some(key) = draft.submit.key.clone()
            && let Ok((_, JobAnswer { job, .. })) =
                question(&mut self.master, status_query(JobRef::Key(key), None), Duration::ZERO)
            && let Some(earlier) = record_of(&mut self.master, &job.job_id, RecordsQuery::default())
            && !is_same_work(&earlier, draft)
        {
            return Err(Error::KeyTaken(job.job_id));
        }
        Ok(kept)
    }
}

/// Whether an update would keep the `earlier` job for this one. Of a job without an identity, such as one of another
/// program, only the method and the parameters can be compared.
fn is_same_work(earlier: &JobRecord, JobDraft { submit, options, .. }: &JobDraft) -> bool {
    let work = |identity: &Option<_>| identity.as_ref().and_then(JobIdentity::from_name).map(JobIdentity::work_key);
    if let Some(earlier) = work(&earlier.options.identity) {
        return Some(earlier) == work(&options.identity);
    }
    earlier.view.service.as_ref() == Some(&submit.service)
        && earlier.view.method.as_ref() == Some(&submit.method)
        && earlier.params.as_ref().is_none_or(|params| without_terminal(params) == without_terminal(&submit.params))
}
