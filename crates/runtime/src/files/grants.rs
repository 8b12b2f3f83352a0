//! Decides on the event loop what a request on a link may do. Each request is decided anew, so a pass ends with its job
//! and a token with its revocation.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use mutirao_auth::Rights;
use mutirao_core::{CoreInput, FileNews};
use mutirao_files::link::{Action, Pool, Request, cut};
use mutirao_files::refused;
use mutirao_files::store::{Folder, Scope};
use mutirao_os::wall_clock;
use mutirao_wire::files::{INPUTS, OF_APP, attempt_of, folder_of, is_optional};
use mutirao_wire::slots::SPECULATIVE_STEP;
use mutirao_wire::spelling::spelled;
use mutirao_wire::{Attempt, ErrorAnswer, ErrorCode, JobId, Json, Permission, ServerId, ServiceName};

use super::amend::Amending;
use super::folders::{Inheritance, Place};
use super::inspection::Route;
use super::passes::Pass;
use super::relay::Upstream;
use crate::event_loop::subjects::Transfers;

/// What a request may do.
pub(super) enum Grant {
    /// Read the inputs of a job: those in this set, and what it gets from its predecessors. The attempt is the one that
    /// waits for them.
    Inputs(String, Option<Inheritance>, Option<Attempt>),
    /// Read the outputs of a job. The scope is that of the reader. With an id, also the checkpoints of that job.
    Outputs(Place, Scope, Option<JobId>),
    /// Get an answer that says only whether to ask again.
    Nothing {
        wait: bool,
    },
    Write(Writing),
    Amend(Amending),
    /// Store inherited environment variables in this set.
    StoreVariables(String),
    /// Read those of this set.
    FetchVariables(String),
    /// Leave the link in this pool, for requests to its worker.
    Park(Arc<Pool>),
    /// Read the directory of a running job.
    Look(Box<Route>),
    /// Read the inputs of a job, as its user. `is_exact`: its predecessors have not changed since it ran.
    Inspect {
        set: String,
        inheritance: Option<Inheritance>,
        is_exact: bool,
    },
    /// Read the inputs of the job that its worker will probably get next, which has these parameters.
    Next(String, Option<Inheritance>, Json),
    /// Report on a forwarded fetch, which may outlast the job of its pass.
    Report,
    /// Start its attempt.
    Start,
    /// Have the borrower of a guest decide.
    Relay(Upstream),
}

/// The right to record these folders.
pub(super) struct Writing {
    pub(super) scope: Scope,
    pub(super) folders: Vec<Folder>,
    pub(super) hold: Option<String>,
    /// The attempt whose outputs they are.
    pub(super) attempt: Option<Attempt>,
    /// Whether they are a checkpoint of the running attempt, which outranks all that are stored.
    pub(super) is_newest: bool,
}

pub(super) fn forbidden(detail: &str) -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, detail)
}

fn only_for_workers() -> io::Error {
    forbidden("only the workers of this master forward files to each other")
}

pub(super) fn as_error(error: ErrorAnswer) -> io::Error {
    let kind = match error.code {
        ErrorCode::NotFound => ErrorKind::NotFound,
        ErrorCode::Busy => ErrorKind::ResourceBusy,
        ErrorCode::Unauthorized | ErrorCode::Forbidden => ErrorKind::PermissionDenied,
        _ => ErrorKind::InvalidInput,
    };
    io::Error::new(kind, error.detail)
}

/// Clients that may see the same jobs may know of each other's files.
fn scope_of(rights: &Rights) -> Scope {
    match rights.user() {
        Some(user) => Scope::of(&format!("user {}", user.name())),
        None => Scope::of(&spelled("clients %", &[&rights.method_patterns()]).0),
    }
}

impl Transfers<'_> {
    /// `rights`: those with which the link was opened. If they are over, the link is cut, and its client shows a new token
    /// on the next one.
    pub(super) fn grant(&mut self, rights: &Rights, request: &Request) -> io::Result<Grant> {
        if let Some(pass) = request.pass.as_ref().filter(|_| request.action != Action::Amend) {
            return match Pass::read(pass, self.access.passes.as_ref()) {
                Some(Pass::Own(_, Some(_))) if request.action == Action::Source => Err(only_for_workers()),
                Some(Pass::Own(..) | Pass::Guest(..))
                    if request.action == Action::Source && request.fetch.is_some() =>
                {
                    Ok(Grant::Report)
                }
                Some(pass) if request.action == Action::Look => self.grant_parking(pass),
                Some(Pass::Own(folder, lender)) if request.action == Action::Put && request.stopped.is_some() => {
                    self.grant_to_stopped(&folder, lender, request)
                }
                Some(Pass::Own(folder, lender)) => self.grant_to_attempt(folder, lender, request),
                Some(Pass::Guest(folder, borrower, pass)) => self.grant_to_guest(&folder, &borrower, pass, request),
                _ => Err(forbidden("the pass is not from this master")),
            };
        }
        self.access.authority.recheck(rights, wall_clock().as_secs()).map_err(|error| cut(error.detail))?;
        if request.action == Action::Source {
            return Err(only_for_workers());
        }
        if request.action == Action::Put {
            return self.grant_writing(rights, request).map(Grant::Write);
        }
        if request.action == Action::Amend {
            return self.grant_amending(rights, request).map(Grant::Amend);
        }
        if request.action == Action::Variables {
            return self.grant_storing_variables(rights, request);
        }
        if request.action == Action::Look {
            return self.grant_looking(rights, request);
        }
        if request.inputs {
            return self.grant_inspecting(rights, request);
        }
        if rights.user().is_none() {
            rights.require(Permission::Read).map_err(as_error)?;
        }
        let job = request.job_id.as_deref().ok_or_else(|| refused("expected PASS or JOB_ID"))?;
        let view = self.core.view();
        let resumable = JobId::new(job).filter(|job| self.status_with_checkpoint(job).is_some());
        let (set, folder) = match (mutirao_http::outputs_of(view, rights, job, self.scheduler.now), &resumable) {
            // The caller has the rights, but the job has not ended, so it has nothing but its checkpoint.
            (Err(error), Some(job)) if error.code == ErrorCode::WrongState => {
                let (set, _) = view.files_of(job, self.scheduler.now).ok_or_else(|| as_error(error))?;
                (set.to_string(), "none".to_owned())
            }
            (Ok((_, folder)), _)
                if request.action == Action::Roots && request.stopped.is_some() && self.awaits_files(&folder) =>
            {
                return Ok(Grant::Nothing { wait: true });
            }
            (Ok(_), Some(job))
                if request.action == Action::Roots
                    && self.awaits_checkpoint(&Attempt { job_id: job.clone(), attempt: u32::MAX }) =>
            {
                return Ok(Grant::Nothing { wait: true });
            }
            (found, _) => found.map_err(as_error)?,
        };
        Ok(Grant::Outputs(Place { set, folder, result: None }, scope_of(rights), resumable))
    }

    /// The name under which a set is stored, if the sender of this request may write to it.
    pub(super) fn stored_set(
        &self,
        rights: &Rights,
        request: &Request,
        set: &str,
        is_copy: bool,
    ) -> io::Result<String> {
        let has_ticket = |set: &str| {
            let both = request.ticket.as_ref().zip(self.access.authority.secret.as_ref());
            both.is_some_and(|(ticket, secret)| secret.admits(ticket, set, "*", false, wall_clock().as_secs()))
        };
        let name = ServiceName::new(set).filter(|_| !set.starts_with(OF_APP) && (is_copy || !is_optional(set)));
        let name =
            name.ok_or_else(|| refused("expected a SET of 1 to 64 letters, digits, _ and -, without _ first"))?;
        match rights.user() {
            _ if is_copy && (rights.has_all_methods() || has_ticket(set)) => Ok(name),
            _ if is_copy => return Err(forbidden("only masters may name a FOLDER")),
            Some(user) => user.stored_set(set),
            None => rights.require(Permission::Submit).map(|()| name),
        }
        .map(|name| name.to_string())
        .map_err(as_error)
    }

    fn grant_writing(&self, rights: &Rights, request: &Request) -> io::Result<Writing> {
        let stored = |set: &str, is_copy: bool| self.stored_set(rights, request, set, is_copy);
        let mut folders = Vec::new();
        for Folder { set, folder, roots } in &request.folders {
            let is_copy = !folder.is_empty();
            if roots.len() > 8 || (is_copy && ServiceName::new(folder).is_none()) {
                return Err(refused("expected at most 8 ROOTS, and a FOLDER of letters, digits, _ and -"));
            }
            let folder = if is_copy { folder } else { INPUTS }.to_owned();
            folders.push(Folder { set: stored(set, is_copy)?, folder, roots: roots.clone() });
        }
        if folders.is_empty() {
            return Err(refused("expected FOLDERS"));
        }
        let hold = request.hold.as_deref().map(|set| stored(set, false)).transpose()?;
        let is_copy = request.folders.iter().all(|it| !it.folder.is_empty());
        Ok(Writing {
            scope: if is_copy { Scope::of("masters") } else { scope_of(rights) },
            folders,
            hold,
            attempt: None,
            is_newest: false,
        })
    }

    fn grant_to_attempt(&mut self, mut folder: String, lender: Option<String>, request: &Request) -> io::Result<Grant> {
        let over = || forbidden("the job of this pass has ended");
        let mut attempt = attempt_of(&folder).ok_or_else(over)?;
        let (set, mut job) = self.core.view().files_of(&attempt.job_id, self.scheduler.now).ok_or_else(over)?;
        // The job may have had further attempts since the one that was raced.
        let is_speculative = attempt.attempt.saturating_sub(job.attempt) > SPECULATIVE_STEP / 2;
        if is_speculative {
            job.worker = Some(self.core.view().speculating_worker(&attempt).ok_or_else(over)?.clone());
            if request.saving.is_some() {
                return Err(forbidden("a speculative attempt saves no checkpoints"));
            }
            if request.action == Action::Put {
                // Clients look there if it wins. The folder of the guest is named after another worker.
                folder = folder_of(&job);
                attempt.attempt = job.attempt;
            }
        }
        if request.action == Action::Put && request.saving.is_some() {
            return self.grant_saving(set.to_string(), attempt, lender, request);
        }
        // The master may have given up an attempt that has run out of time just before its worker sends what it has.
        if job.status.is_ended() && (request.action != Action::Put || folder != folder_of(&job)) {
            return Err(over());
        }
        if request.action == Action::Put {
            let [Folder { roots, .. }] = &request.folders[..] else { return Err(refused("expected one of FOLDERS")) };
            let folders = vec![Folder { set: set.to_string(), folder, roots: roots.iter().take(1).copied().collect() }];
            let scope = Scope::of(&spelled("workers %", &[&lender]).0);
            return Ok(Grant::Write(Writing { scope, folders, hold: None, attempt: Some(attempt), is_newest: false }));
        }
        if request.action == Action::Variables {
            return self.grant_fetching_variables(&attempt, lender.is_some());
        }
        if request.action == Action::Start {
            self.tell_core(CoreInput::Files(Box::new(attempt.clone()), FileNews::Starts));
            // After a restart the attempt may not be claimed yet. If it was taken back, its worker is told to stop.
            let not_now = || io::Error::new(ErrorKind::ResourceBusy, "the job does not run this attempt");
            return self.core.view().runs(&attempt).then_some(Grant::Start).ok_or_else(not_now);
        }
        if !request.next {
            if request.action == Action::Roots && !is_speculative && self.awaits_checkpoint(&attempt) {
                return Ok(Grant::Nothing { wait: true });
            }
            if request.action == Action::Roots && self.core.view().after_of(&attempt.job_id).is_some() {
                self.tell_core(CoreInput::Files(Box::new(attempt.clone()), FileNews::Inherits));
            }
            return self.inputs_of(&attempt.job_id.clone(), Some(attempt)).ok_or_else(over);
        }
        if request.action == Action::Roots {
            self.tell_core(CoreInput::Files(Box::new(attempt.clone()), FileNews::WantsNext));
        }
        let view = self.core.view();
        match view
            .promised_after(&attempt.job_id)
            .and_then(|next| self.inputs_of(&next, None).zip(view.params_of(&next)))
        {
            Some((Grant::Inputs(set, inheritance, _), params)) => Ok(Grant::Next(set, inheritance, params)),
            _ => Err(io::Error::new(ErrorKind::NotFound, "no job waits for this worker")),
        }
    }

    pub(super) fn inputs_of(&self, job: &JobId, attempt: Option<Attempt>) -> Option<Grant> {
        let view = self.core.view();
        let (set, _) = view.files_of(job, self.scheduler.now)?;
        let inheritance = match view.after_of(job) {
            Some(after) => {
                let tag = view.predecessors_tag(job)? + &spelled(" %", &[&after.methods]).0;
                Some(Inheritance { job: job.clone(), tag, take: after.take.clone(), params: view.params_of(job)? })
            }
            None => None,
        };
        Some(Grant::Inputs(set.to_string(), inheritance, attempt))
    }

    fn grant_to_guest(&mut self, folder: &str, borrower: &str, pass: String, request: &Request) -> io::Result<Grant> {
        let slots = self.core.view().slots();
        let guest = attempt_of(folder).zip(ServerId::new(borrower));
        // A guest sends its checkpoint and its files after it was stopped. They are only passed on, and its borrower decides.
        let is_saving = request.action == Action::Put && request.saving.or(request.stopped).is_some();
        let guest =
            guest.filter(|(attempt, id)| is_saving || slots.is_some_and(|slots| slots.is_guest_of(id, attempt)));
        let (_, borrower) = guest.ok_or_else(|| forbidden("the job of this pass does not run here any more"))?;
        let away = || io::Error::new(ErrorKind::ResourceBusy, "the master of the job is not connected");
        self.upstream(&borrower, pass).map(Grant::Relay).ok_or_else(away)
    }
}
