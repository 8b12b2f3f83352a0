//! Decides whether this master takes a new job, refuses it, or sends its client to another master.

use std::time::Duration;

use mutirao_state_machine::LinkId;
use mutirao_wire::cause::Cause;
use mutirao_wire::files::is_optional;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ErrorAnswer, ErrorCode, JobOptions, JobRef, Json, MAX_HOPS, Redirect, ServiceName, Submit};

use super::subjects::Intake;

/// After this time saturated and without borrowed workers, a node redirects clients that follow redirects.
const NO_HELP: Duration = Duration::from_secs(5);

/// What the decision needs besides the state of the machines.
#[derive(Debug, Default)]
pub(super) struct Reception {
    /// Whether jobs get two copies unless they say otherwise.
    pub(super) copies_by_default: bool,
    /// When a borrowed worker was here last.
    pub(super) helped: Option<Time>,
}

impl Reception {
    /// The options with the default number of copies. `None` if that changes nothing.
    #[inline]
    pub(super) fn with_copies(&self, options: Option<&JobOptions>) -> Option<JobOptions> {
        let applies = self.copies_by_default && options.is_none_or(|options| options.copies.is_none());
        applies.then(|| mutirao_wire::literal!(JobOptions { copies: Some(2), ..options.cloned().unwrap_or_default() }))
    }
}

impl Intake<'_> {
    /// The refusal or redirect for a job. `None`: this master takes it.
    #[inline]
    pub(super) fn check(
        &mut self,
        link: LinkId,
        submit: &Submit,
        options: Option<&JobOptions>,
        now: Time,
    ) -> Option<Body> {
        let mut error = options.and_then(|options| super::files::refusal(submit, options));
        let is_newer = || options.unwrap_or(&JobOptions::default()).newer_option(submit).is_some();
        if error.is_none() && options.is_some_and(|options| options.copies == Some(2)) {
            error = self.copier().cannot_copy(submit, is_newer(), now);
        }
        if let Some(error) = error {
            return Some(Body::Error(Box::new(error)));
        }
        // The jobs of a batch stay together, files are here already, and a local job is meant for the workers here.
        let has_inputs = options.and_then(|it| it.files.as_ref()).is_some_and(|set| !is_optional(set.as_str()));
        let stays = has_inputs || options.is_some_and(|it| it.batch.is_some() || it.local);
        // The other master might ignore a newer option.
        let stays = stays || submit.follow && is_newer();
        if self.availability().is_retiring() {
            return self.turn_away(link, submit, stays);
        }
        let long = |since: Time| since + NO_HELP <= now;
        let helpless = self.load.saturated_since().is_some_and(long) && self.reception.helped.is_none_or(long);
        if !helpless || !submit.follow || stays || submit.hops >= MAX_HOPS {
            return None;
        }
        let better = self.availability().better_master(self.load, |at| self.comm.can_reach(link, at))?;
        let target = better.address.clone();
        let reason = format!("saturated and without borrowed workers for more than {} s", NO_HELP.as_secs());
        Some(Body::Redirect(Box::new(Redirect { task: "SUBMIT".to_owned(), target, hops: submit.hops + 1, reason })))
    }

    /// The answer to a new job. `None`: its key is known, so it is no new job. `stays`: it cannot be redirected.
    fn turn_away(&self, link: LinkId, submit: &Submit, stays: bool) -> Option<Body> {
        if submit.key.as_ref().is_some_and(|key| self.queue.find(&JobRef::Key(key.clone())).is_some()) {
            return None;
        }
        let advice = match self.availability().better_master(self.load, |at| self.comm.can_reach(link, at)) {
            Some(other) if submit.follow && !stays && submit.hops < MAX_HOPS => {
                return Some(Body::Redirect(Box::new(self.availability().redirect_to(&other, "SUBMIT", submit.hops))));
            }
            Some(other) => {
                format!("submit it to {} at {}", other.presence.name, self.comm.address_for(link, other.address)?)
            }
            None => "submit it again later".to_owned(),
        };
        let detail =
            format!("this master is {}, and has not accepted the job; {advice}", self.availability().state_word());
        Some(Body::Error(Box::new(ErrorAnswer::new("SUBMIT", ErrorCode::Stopping, detail))).because(Cause::NotAccepted))
    }
}

/// The job for `{"TASK":"QUERY","USER":...}` of a client.
pub(super) fn query_job(user: &Json) -> Submit {
    let service = ServiceName::new("query").expect("a valid name");
    Submit::new(service, ServiceName::run(), Json::trusted(format!("{{\"USER\":{user}}}")))
}
