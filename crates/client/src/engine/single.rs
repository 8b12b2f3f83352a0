//! Runs a single job. Its SUBMIT request also waits for it to finish, so that no output is missed. That request returns
//! only when the job has finished, so the batch must be prepared before the job is sent.

use mutirao_wire::{Address, Body, JobRef, Submit};

use super::{BatchPlan, BatchRun, EngineEvent, Error, JobDraft};
use crate::ask::{self, AskError, NodeReply, RequestChannel, follow_redirects};
use crate::connection::Connection;
use crate::failover::switch_to_key_holder;
use crate::waiting::{JobWaiter, record_of};

impl BatchPlan {
    /// Uploads the job's inputs and prepares its batch. Returns the master to [`send`] it to. `has_own_key` means that
    /// the user chose the key, so a master may already have the job.
    pub(crate) fn prepare_one(mut self, draft: &mut JobDraft, has_own_key: bool) -> Result<Connection, Error> {
        let mut master = self.to.duplicate_interactive().with_greeting();
        if has_own_key
            && let Some(unavailable) = draft.submit.key.as_ref().and_then(|key| switch_to_key_holder(&mut master, key))
        {
            (self.show)(EngineEvent::KeyUnchecked(unavailable));
        }
        self.settings.total = Some(1);
        let mut run = BatchRun::find_batch(master, self)?;
        run.keep_private(&mut draft.options, draft.files.as_ref())?;
        run.confirm_update()?;
        if run.plan.is_update() {
            run.mark_open()?;
            run.fetch_earlier_jobs()?;
        } else if !has_own_key {
            run.warn_of_earlier_jobs();
        }
        let kept = if has_own_key { run.admit_with_key(draft)? } else { run.admit(draft)? };
        if let Some(id) = &kept {
            // Submit with the kept job's key, so that the master answers about that job instead of creating another.
            run.master.find_job(&JobRef::Id(id.clone()));
            let key = record_of(&mut run.master, id, Default::default()).and_then(|record| record.key);
            draft.submit.key = Some(key.ok_or_else(|| Error::KeptJobUnreadable(id.clone()))?);
        }
        if let Some(inputs) = draft.files.take() {
            inputs.send(&mut run.master, &mut draft.options)?;
        }
        if !run.variables.sets.is_empty() {
            run.master.connect().map_err(AskError::from)?;
            run.variables.sets.store_on(&run.master)?;
            if draft.submit.follow {
                run.master.refresh_masters();
                for other in run.master.masters().others(run.master.address()) {
                    // The job is not redirected to a master that is unavailable.
                    let _: std::io::Result<()> = run.variables.sets.store_on(&run.master.short_timeout_to(&other));
                }
            }
        }
        draft.keep_output();
        run.close(usize::from(kept.is_none()))?;
        Ok(run.master)
    }
}

/// Submits the job, follows redirects through `open`, and waits for it to finish if `waits` is set. After a redirect,
/// also returns the channel to the new master.
pub fn send(
    JobDraft { submit, options, .. }: &JobDraft,
    master: &mut dyn RequestChannel,
    open: &mut dyn FnMut(&Address) -> Box<dyn RequestChannel>,
    waiting: &mut JobWaiter<'_>,
    waits: bool,
) -> Result<(Option<Box<dyn RequestChannel>>, NodeReply), AskError> {
    follow_redirects(master, open, &mut |channel, hops| {
        if !waits {
            return ask::submit(channel, &Submit { hops, ..submit.clone() }, options, waiting.pause);
        }
        let submit = Submit { hops, wait: Some(waiting.wait()), output: waiting.output, ..submit.clone() };
        waiting.run(channel, Body::submit(submit, options.clone()))
    })
}
