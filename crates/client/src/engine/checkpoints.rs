//! Hands the checkpoint of a job on to the one that replaces it in an update, and says what a checkpoint has not covered.

use std::sync::Arc;

use mutirao_wire::checkpoint::{INCOMPLETE, NEVER_SEEN, Unkept};
use mutirao_wire::text::one_line;
use mutirao_wire::{Body, ErrorCode, JobId, JobRef, Json, Retry, RetryOptions, literal};
use serde::de::DeserializeOwned;

use super::{Draft, Error, Event, Run, Show};
use crate::failover::ask_about;
use crate::files::amend::{Estate, has_checkpoint};
use crate::waiting::record_of;

impl Run {
    /// Gives the job that was compared last the checkpoint of the one that it replaces, if only limits have changed. Where
    /// the master cannot do that, the earlier job is retried instead, and returned.
    pub(super) fn inherit_checkpoint(&mut self, draft: &mut Draft) -> Result<Option<JobId>, Error> {
        let (Some(update), Some(_)) = (&mut self.update, &draft.options.checkpoint) else { return Ok(None) };
        let Some(earlier) = update.comparison.unfinished().cloned() else { return Ok(None) };
        let id = earlier.job_id;
        let job = JobRef::Id(id.clone());
        let mut holder = self.master.another();
        holder.find(&job);
        let record = record_of(&mut holder, &id, Default::default()).ok_or_else(|| Error::KeptJobUnread(id.clone()))?;
        if record.options.checkpoint != draft.options.checkpoint {
            return Ok(None);
        }
        if update.caution.may_pause() && !has_checkpoint(&holder, &id)? {
            update.caution.before_removing(std::slice::from_ref(&id));
        }
        update.caution.exempt(&id);
        if !earlier.status.is_ended()
            && let Err(error) = ask_about(&mut holder, &job, &Body::Cancel(job.clone()))
            && !error.is_code(&ErrorCode::WrongState)
        {
            return Err(error.into());
        }
        if !has_checkpoint(&holder, &id)? {
            return Ok(None);
        }
        let estate = self.estate.take().map_or_else(|| Estate::open(&mut self.master).map(Arc::new), Ok)?;
        let set = self.estate.insert(estate).set_for_heir(&self.master, &id)?;
        update.comparison.spare_unfinished(set.is_none());
        if set.is_some() {
            draft.options.files = set;
            draft.options.tree = record.options.tree;
            draft.files = None;
            draft.estate.clone_from(&self.estate);
            return Ok(None);
        }
        let needs = &draft.options.needs;
        let slots = Some(needs.slots()).filter(|slots| *slots != record.options.needs.slots());
        let options =
            literal!(RetryOptions { cancelled: true, slots, memory: needs.memory(), timeout: draft.submit.timeout });
        let retry = Retry { job: job.clone(), options, files: None, tree: false };
        ask_about(&mut holder, &job, &Body::Retry(Box::new(retry)))?;
        (self.plan.show)(Event::Explained(&format!(
            "note: the checkpoint of job {id} cannot pass to a new job, so it goes on itself, and takes only a new \
             --job-timeout, --memory or --slots; --again starts from nothing"
        )));
        Ok(Some(id))
    }
}

/// Warns of what the checkpoints of ended jobs have not covered.
#[derive(Default)]
pub struct Warnings {
    /// A wrong path is usually wrong for all jobs.
    has_named_unseen: bool,
}

impl Warnings {
    /// Shows the warnings about one job.
    pub fn tell(&mut self, job: &JobId, result: Option<&Json>, show: Show) {
        let Some(result) = result else { return };
        let warn = |text: String| show(Event::Explained(&one_line(&format!("warning: job {job} {text}"))));
        let unkept: Unkept = member(result, INCOMPLETE).unwrap_or_default();
        if !unkept.files.is_empty() || unkept.has_more {
            let more = if unkept.has_more { " and more" } else { "" };
            warn(format!(
                "went on from its checkpoint without these files of an earlier attempt, so they may be incomplete: {}{more}. \
                 To keep a file, name it with another --checkpoint, and close it after each write",
                unkept.files.join(", ")
            ));
        }
        let streams = [unkept.stdout.then_some("standard output"), unkept.stderr.then_some("standard error")];
        let streams = Vec::from_iter(streams.into_iter().flatten()).join(" and ");
        if !streams.is_empty() {
            warn(format!(
                "went on from its checkpoint without what an earlier attempt had printed, so its {streams} may be \
                 incomplete. To keep that, append it to a file, and name the file with another --checkpoint"
            ));
        }
        if !self.has_named_unseen
            && let Some(paths) = member::<Vec<String>>(result, NEVER_SEEN)
        {
            self.has_named_unseen = true;
            warn(format!("has ended, and its --checkpoint {} has never appeared; check the path", paths.join(", ")));
        }
    }
}

pub(super) fn member<T: DeserializeOwned>(result: &Json, name: &str) -> Option<T> {
    // Most results are not parsed at all.
    if !result.as_str().contains(name) {
        return None;
    }
    serde_json::from_str(result.member(name)?.as_str()).ok()
}
