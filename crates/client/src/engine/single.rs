//! Runs one job. Its SUBMIT is also the wait for its end, so that none of its output is missed. Therefore its batch is
//! made ready before the job is sent.

use mutirao_wire::{Address, Body, JobRef, Submit};

use super::{Draft, Error, Event, Plan, Run};
use crate::ask::{self, AskError, Conversation, Reply, follow};
use crate::connection::Connection;
use crate::failover::go_to_key;
use crate::waiting::{Waiting, record_of};

impl Plan {
    /// Uploads the inputs of the job, and makes room for it in its batch. Returns the master to [`send`] it to.
    /// `has_own_key`: the user has chosen its key, so that a master may have the job already.
    pub fn prepare_one(mut self, draft: &mut Draft, has_own_key: bool) -> Result<Connection, Error> {
        let mut master = self.to.twin();
        master.require(draft.options.newer_option(&draft.submit))?;
        if has_own_key && let Some(away) = draft.submit.key.as_ref().and_then(|key| go_to_key(&mut master, key)) {
            (self.show)(Event::KeyUnchecked(away));
        }
        self.total = Some(1);
        let mut run = Run::find_batch(master, self)?;
        if run.plan.is_update() {
            run.mark()?;
            run.fetch_earlier_jobs()?;
        } else if !has_own_key {
            run.tell_of_earlier_jobs();
        }
        let kept = run.admit(draft)?;
        if let Some(id) = &kept {
            // With the key of the kept job, the master answers about that one instead of making another.
            run.master.find(&JobRef::Id(id.clone()));
            let key = record_of(&mut run.master, id, Default::default()).and_then(|record| record.key);
            draft.submit.key = Some(key.ok_or_else(|| Error::KeptJobUnread(id.clone()))?);
        }
        if let Some(inputs) = draft.files.take() {
            inputs.send(&mut run.master, &mut draft.options)?;
        }
        draft.keep_output();
        run.close(usize::from(kept.is_none()))?;
        Ok(run.master)
    }
}

/// Submits the job, follows redirects through `open`, and waits for its end if it `waits`. Also returns the conversation
/// with the master that a redirect has led to.
pub fn send(
    Draft { submit, options, .. }: &Draft,
    master: &mut dyn Conversation,
    open: &mut dyn FnMut(&Address) -> Box<dyn Conversation>,
    waiting: &mut Waiting<'_>,
    waits: bool,
) -> Result<(Option<Box<dyn Conversation>>, Reply), AskError> {
    follow(master, open, &mut |talk, hops| {
        if !waits {
            return ask::submit(talk, &Submit { hops, ..submit.clone() }, options, waiting.pause);
        }
        let submit = Submit { hops, wait: Some(waiting.wait()), output: waiting.output, ..submit.clone() };
        waiting.run(talk, Body::submit(submit, options.clone()))
    })
}
