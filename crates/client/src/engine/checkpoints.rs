//! Passes a job's checkpoint to the job that replaces it in a batch update. Also warns if a job never wrote its
//! checkpoint.

use std::sync::Arc;

use mutirao_wire::checkpoint::NEVER_SEEN;
use mutirao_wire::text::one_line;
use mutirao_wire::{Body, ErrorCode, JobId, JobRef, Json, RetryOptions, RetryRequest};
use serde::de::DeserializeOwned;

use super::{BatchRun, EngineEvent, Error, EventHandler, JobDraft};
use crate::failover::ask_about;
use crate::files::amend::{CheckpointInheritance, has_checkpoint};
use crate::waiting::record_of;

impl BatchRun {
    /// Lets `draft` resume from the checkpoint of the job that it replaces, if only limits have changed. `draft` must
    /// be the job that was compared last. If the master cannot copy the checkpoint, this retries the old job with the
    /// new limits instead, and returns its id.
    pub(super) fn inherit_checkpoint(&mut self, draft: &mut JobDraft) -> Result<Option<JobId>, Error> {
        let (Some(update), Some(_)) = (&mut self.update, &draft.options.checkpoint) else { return Ok(None) };
        let Some(earlier) = update.comparison.unfinished().cloned() else { return Ok(None) };
        let id = earlier.job_id;
        let job = JobRef::Id(id.clone());
        let mut holder = self.master.duplicate();
        holder.find_job(&job);
        let record =
            record_of(&mut holder, &id, Default::default()).ok_or_else(|| Error::KeptJobUnreadable(id.clone()))?;
        if record.options.checkpoint != draft.options.checkpoint {
            return Ok(None);
        }
        if update.warnings.may_pause() && !has_checkpoint(&holder, &id)? {
            update.warnings.before_removing(std::slice::from_ref(&id));
        }
        update.warnings.exempt(&id);
        if !earlier.status.is_ended()
            && let Err(error) = ask_about(&mut holder, &job, &Body::cancel(job.clone()))
            && !error.is_code(&ErrorCode::WrongState)
        {
            return Err(error.into());
        }
        if !has_checkpoint(&holder, &id)? {
            return Ok(None);
        }
        let inheritance =
            self.inheritance.take().map_or_else(|| CheckpointInheritance::open(&mut self.master).map(Arc::new), Ok)?;
        let set = self.inheritance.insert(inheritance).set_for_replacement(&self.master, &id)?;
        update.comparison.retain_unfinished(set.is_none());
        if set.is_some() {
            draft.options.files = set;
            draft.files = None;
            draft.inheritance.clone_from(&self.inheritance);
            return Ok(None);
        }
        let needs = &draft.options.needs;
        let slots = Some(needs.slots()).filter(|slots| *slots != record.options.needs.slots());
        let options = RetryOptions { cancelled: true, slots, memory: needs.memory(), timeout: draft.submit.timeout };
        let retry = RetryRequest { job: job.clone(), options, files: None, lab_only: draft.options.lab_only };
        ask_about(&mut holder, &job, &Body::Retry(Box::new(retry)))?;
        (self.plan.show)(EngineEvent::Explanation(&format!(
            "note: job {id} is resumed, not replaced, because a new job cannot use its checkpoint; only changes \
             to --job-timeout, \
             --memory or --slots apply. Use --again to start over"
        )));
        Ok(Some(id))
    }
}

/// Warns if a job never wrote its checkpoint.
#[derive(Default)]
pub struct CheckpointWarnings {
    /// Whether a checkpoint path that never appeared was reported. Once is enough, because it is usually wrong for all
    /// jobs.
    reported_missing_path: bool,
}

impl CheckpointWarnings {
    /// Shows the warnings about one job.
    pub fn report(&mut self, job: &JobId, result: Option<&Json>, show: EventHandler) {
        let Some(result) = result else { return };
        let warn = |text: String| show(EngineEvent::Explanation(&one_line(&format!("warning: job {job} {text}"))));
        if !self.reported_missing_path
            && let Some(paths) = result_field::<Vec<String>>(result, NEVER_SEEN)
        {
            self.reported_missing_path = true;
            warn(format!(
                "finished without ever writing its --checkpoint {}; check the path, unless the job saves only on \
                 SIGTERM",
                paths.join(", ")
            ));
        }
    }
}

pub(super) fn result_field<T: DeserializeOwned>(result: &Json, name: &str) -> Option<T> {
    // A substring check avoids parsing most results.
    if !result.as_str().contains(name) {
        return None;
    }
    serde_json::from_str(result.member(name)?.as_str()).ok()
}
