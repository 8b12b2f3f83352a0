//! Admission control: decides whether this master accepts a new job, refuses it, or redirects the client to another
//! master.

use std::time::Duration;

use mutirao_peers::registry::ConnectedMaster;
use mutirao_state_machine::LinkId;
use mutirao_wire::cause::Cause;
use mutirao_wire::command::ImpliedNeeds;
use mutirao_wire::files::is_optional;
use mutirao_wire::needs::is_plain_job;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ErrorAnswer, ErrorCode, JobOptions, JobRef, Json, MAX_HOPS, Redirect, ServiceName, Submit};

use super::commands::SHELL;
use super::subjects::JobIntake;

/// How long a master must be saturated, with no borrowed workers, before it redirects submissions from clients that
/// allow it.
const REDIRECT_AFTER: Duration = Duration::from_secs(5);

/// The state that admission decisions need in addition to the state machines.
#[derive(Debug, Default)]
pub(super) struct IntakeState {
    /// Whether jobs are replicated unless they specify otherwise.
    pub(super) replicates_by_default: bool,
    /// When this master last had borrowed workers or slots.
    pub(super) last_borrowed: Option<Time>,
}

impl IntakeState {
    /// Applies the replication default to a job's options. `None` if they are unchanged.
    #[inline]
    pub(super) fn with_default_replication(&self, options: Option<&JobOptions>) -> Option<JobOptions> {
        let applies = self.replicates_by_default && options.is_none_or(|options| options.copies.is_none());
        applies.then(|| JobOptions { copies: Some(2), ..options.cloned().unwrap_or_default() })
    }
}

impl JobIntake<'_> {
    /// Returns the refusal or redirect for a submission, or `None` to accept it.
    #[inline]
    pub(super) fn check(
        &mut self,
        link: LinkId,
        submit: &Submit,
        options: Option<&JobOptions>,
        now: Time,
    ) -> Option<Body> {
        let mut error = options.and_then(|options| super::files::refusal(submit, options));
        if error.is_none() && options.is_some_and(|options| options.copies == Some(2)) {
            error = self.replication().replication_error(submit, now);
        }
        if let Some(error) = error.or_else(|| self.key_error(submit)) {
            return Some(Body::Error(Box::new(error)));
        }
        // Never redirect a job that belongs to a batch, has already uploaded its files here, or must run on local
        // workers.
        let has_inputs = options.and_then(|it| it.files.as_ref()).is_some_and(|set| !is_optional(set.as_str()));
        let is_pinned = has_inputs || options.is_some_and(|it| it.batch.is_some() || it.local);
        // Nor a job with dependencies or requirements, because the target is chosen by its load alone.
        let has_requirements = || !is_plain_job(submit.timeout, options) || ImpliedNeeds::of_job(submit, options).shell;
        let is_pinned = is_pinned || submit.follow && has_requirements();
        if self.availability().is_retiring() {
            return self.refuse_while_retiring(link, submit, is_pinned);
        }
        let long = |since: Time| since + REDIRECT_AFTER <= now;
        let is_overloaded =
            self.load.saturated_since().is_some_and(long) && self.intake_state.last_borrowed.is_none_or(long);
        if !is_overloaded || !submit.follow || is_pinned || submit.hops >= MAX_HOPS {
            return None;
        }
        let better = self.redirect_target(link, submit)?;
        let target = better.address.clone();
        let reason = format!("overloaded and without borrowed workers for more than {} s", REDIRECT_AFTER.as_secs());
        Some(Body::Redirect(Box::new(Redirect { task: "SUBMIT".to_owned(), target, hops: submit.hops + 1, reason })))
    }

    /// Without a secret, another account may take a key first, and its job's result must not pass for a command's.
    fn key_error(&self, submit: &Submit) -> Option<ErrorAnswer> {
        if self.own.protected || submit.service.as_str() != SHELL {
            return None;
        }
        let (_, service, _) = self.queue.class_of(self.queue.find(&JobRef::Key(submit.key.clone()?))?)?;
        (service.as_str() != SHELL).then(|| {
            let detail = format!("a job of the service {service} has this key; nothing was accepted. Use another key");
            ErrorAnswer::new("SUBMIT", ErrorCode::BadField, detail)
        })
    }

    /// The best other master for a job from the client on this link. A command stays with this master's account.
    fn redirect_target(&self, link: LinkId, submit: &Submit) -> Option<ConnectedMaster<'_>> {
        let targets = self.availability().redirect_targets(self.load, |at| self.outbox.can_reach(link, at));
        let is_command = submit.service.as_str() == SHELL;
        targets.into_iter().find(|master| !is_command || !self.outbox.links.is_other_account(master.link))
    }

    /// The refusal or redirect for a submission to a master that is drained or stopping. `None` if a job with that key
    /// already exists. `is_pinned` means that the job cannot be redirected.
    fn refuse_while_retiring(&self, link: LinkId, submit: &Submit, is_pinned: bool) -> Option<Body> {
        if submit.key.as_ref().is_some_and(|key| self.queue.find(&JobRef::Key(key.clone())).is_some()) {
            return None;
        }
        let advice = match self.redirect_target(link, submit) {
            Some(other) if submit.follow && !is_pinned && submit.hops < MAX_HOPS => {
                return Some(Body::Redirect(Box::new(self.availability().redirect_to(&other, "SUBMIT", submit.hops))));
            }
            Some(other) => {
                format!("submit it to {} at {}", other.presence.name, self.outbox.address_for(link, other.address)?)
            }
            None => "submit it again later".to_owned(),
        };
        let detail =
            format!("this master is {}, and has not accepted the job; {advice}", self.availability().state_name());
        Some(Body::Error(Box::new(
            ErrorAnswer::new("SUBMIT", ErrorCode::Stopping, detail).with_cause(Cause::NotAccepted),
        )))
    }
}

/// Converts a client's `{"TASK":"QUERY","USER":...}` into a job submission.
pub(super) fn query_job(user: &Json) -> Submit {
    let service = ServiceName::new("query").expect("a valid name");
    Submit::new(service, ServiceName::run(), Json::trusted(format!("{{\"USER\":{user}}}")))
}
