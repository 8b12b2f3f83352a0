//! Authorises the requests on a file transfer link. This runs on the event loop. Each request is checked anew, so a
//! transfer token stops working when its job ends, and an access token when it is revoked.
//!
//! A *grant* is the result of this check: the one operation that the link's thread may then perform.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use mutirao_auth::Rights;
use mutirao_core::FileEvent;
use mutirao_files::link::{LinkAction, LinkPool, LinkRequest, MAX_RECEIPTS, disconnect_error};
use mutirao_files::refused;
use mutirao_files::store::{AccessScope, Folder};
use mutirao_os::wall_clock;
use mutirao_wire::files::{APP_SET_PREFIX, INPUTS, attempt_of, folder_of, is_optional};
use mutirao_wire::slots::SPECULATIVE_STEP;
use mutirao_wire::stable_text::format_stable;
use mutirao_wire::{Attempt, ErrorAnswer, ErrorCode, JobId, JobStatus, Json, Permission, ServerId, ServiceName};

use crate::Transfers;
use crate::amend::AmendGrant;
use crate::folders::{DependencySpec, FolderRef};
use crate::inspection::PeekRoute;
use crate::relay::BorrowerRoute;
use crate::transfer_token::TransferToken;

/// The operation that a request is authorised to perform.
pub(crate) enum TransferGrant {
    /// Read the inputs of a job: the files in the named file set, and those from its dependencies. The last field is
    /// the attempt that is waiting for these inputs, if any.
    Inputs(String, Option<DependencySpec>, Option<InputsReader>),
    /// Read a job's outputs within the reader's access scope, and also its checkpoints if a job id is given.
    Outputs(FolderRef, AccessScope, Option<JobId>),
    /// Transfer nothing. The answer only says whether the caller should retry.
    Nothing {
        wait: bool,
    },
    Write(WriteGrant),
    Amend(AmendGrant),
    /// Store inherited environment variables in this set.
    StoreVariables(String),
    /// Read the inherited environment variables in this set.
    FetchVariables {
        set: String,
        is_for_neighbour: bool,
    },
    /// Keep this connection open and idle in the given pool, so that the master can later use it to send requests to
    /// the worker.
    Park(Arc<LinkPool>),
    /// Read the directory of a running job.
    Peek(Box<PeekRoute>),
    /// Read the inputs of a job, for its owner or an administrator. `is_exact` means that the job's dependencies have
    /// not changed since it ran.
    Inspect {
        set: String,
        dependency_spec: Option<DependencySpec>,
        is_exact: bool,
    },
    /// Prefetch the inputs of the job that the worker will probably run next. Includes that job's parameters.
    Prefetch(String, Option<DependencySpec>, Json),
    /// Report the progress of a worker-to-worker download. This is allowed even after the job that the transfer token
    /// was issued for has ended.
    Report,
    /// Start the attempt that the transfer token names.
    Start,
    /// Forward the request to a guest job's own master, which authorises it.
    Relay(BorrowerRoute),
}

/// The attempt that fetches its inputs.
pub(crate) struct InputsReader {
    pub(crate) attempt: Attempt,
    pub(crate) is_at_neighbour: bool,
}

/// Permission to write these folders to the store.
pub(crate) struct WriteGrant {
    pub(crate) scope: AccessScope,
    pub(crate) folders: Vec<Folder>,
    pub(crate) hold: Option<String>,
    /// The attempt whose outputs the folders are.
    pub(crate) attempt: Option<Attempt>,
    /// Whether the folders are a checkpoint of the running attempt, and so count as newer than all stored checkpoints.
    pub(crate) is_newest: bool,
}

impl WriteGrant {
    /// A grant for a folder that an attempt has produced, on an own worker or on one of `lender`.
    pub(crate) fn for_attempt(attempt: Attempt, lender: Option<String>, folder: Folder) -> WriteGrant {
        let scope = AccessScope::of(&format_stable("workers %", &[&lender]).0);
        WriteGrant { scope, folders: vec![folder], hold: None, attempt: Some(attempt), is_newest: false }
    }
}

pub(crate) fn forbidden(detail: &str) -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, detail)
}

/// A refusal after which the other side tries again.
pub(crate) fn busy(detail: &str) -> io::Error {
    io::Error::new(ErrorKind::ResourceBusy, detail)
}

pub(crate) fn not_found(detail: &str) -> io::Error {
    io::Error::new(ErrorKind::NotFound, detail)
}

fn only_for_workers() -> io::Error {
    forbidden("only the workers of this master may forward files to each other")
}

pub(crate) fn to_io_error(error: ErrorAnswer) -> io::Error {
    let kind = match error.code {
        ErrorCode::NotFound => ErrorKind::NotFound,
        ErrorCode::Busy => ErrorKind::ResourceBusy,
        ErrorCode::Unauthorized | ErrorCode::Forbidden => ErrorKind::PermissionDenied,
        _ => ErrorKind::InvalidInput,
    };
    io::Error::new(kind, error.detail)
}

/// The access scope for a client's files. Clients that may see the same jobs share a scope.
fn scope_of(rights: &Rights) -> AccessScope {
    match rights.user() {
        Some(user) => AccessScope::of(&format!("user {}", user.name())),
        None => AccessScope::of(&format_stable("clients %", &[&rights.method_patterns()]).0),
    }
}

impl Transfers<'_> {
    /// Authorises a request. `rights` are those with which the link was opened. If they are no longer valid, the link
    /// is closed, and its client presents a new token on the next one.
    pub(crate) fn grant(&mut self, rights: &Rights, request: &LinkRequest) -> io::Result<TransferGrant> {
        if let Some(token) = request.token.as_ref().filter(|_| request.action != LinkAction::Amend) {
            return match TransferToken::verify(token, self.host.transfer_key().get()) {
                Some(TransferToken::Own(_, Some(_))) if request.action == LinkAction::Source => Err(only_for_workers()),
                Some(TransferToken::Own(..) | TransferToken::Guest(..))
                    if request.action == LinkAction::Source && request.fetch.is_some() =>
                {
                    Ok(TransferGrant::Report)
                }
                Some(token) if request.action == LinkAction::Look => self.grant_parking(token),
                Some(TransferToken::Own(folder, lender))
                    if request.action == LinkAction::Put && request.stopped.is_some() =>
                {
                    self.grant_stopped_upload(&folder, lender, request)
                }
                Some(TransferToken::Own(folder, lender)) => self.grant_to_attempt(folder, lender, request),
                Some(TransferToken::Guest(folder, borrower, token)) => {
                    self.grant_to_guest(&folder, &borrower, token, request)
                }
                _ => Err(forbidden("the file transfer token was not issued by this master")),
            };
        }
        self.host
            .authority()
            .recheck(rights, wall_clock().as_secs())
            .map_err(|error| disconnect_error(error.detail))?;
        match request.action {
            LinkAction::Source => Err(only_for_workers()),
            LinkAction::Put => self.grant_write(rights, request).map(TransferGrant::Write),
            LinkAction::Amend => self.grant_amendment(rights, request).map(TransferGrant::Amend),
            LinkAction::Variables => self.grant_store_variables(rights, request),
            LinkAction::Look => self.grant_peek(rights, request),
            LinkAction::Saved => self.record_receipts(rights, request),
            _ if request.inputs => self.grant_inspection(rights, request),
            _ => self.grant_outputs(rights, request),
        }
    }

    /// Passes a client's receipts to the core, except those for jobs whose outputs it may not read.
    fn record_receipts(&mut self, rights: &Rights, request: &LinkRequest) -> io::Result<TransferGrant> {
        if rights.user().is_none() {
            rights.require(Permission::Read).map_err(to_io_error)?;
        }
        if request.receipts.len() > MAX_RECEIPTS {
            return Err(refused(format!("expected at most {MAX_RECEIPTS} RECEIPTS in a file transfer request")));
        }
        for receipt in &request.receipts {
            let view = self.host.view();
            if mutirao_http::outputs_of(view, rights, &receipt.job_id, self.now).is_ok()
                && let Some((_, job)) = JobId::new(&receipt.job_id).and_then(|id| view.files_of(&id, self.now))
                && (receipt.has_result || job.status != JobStatus::Ok)
            {
                self.notify_file_event(Attempt { job_id: job.job_id, attempt: job.attempt }, FileEvent::Saved);
            }
        }
        Ok(TransferGrant::Nothing { wait: false })
    }

    /// Grants a client the outputs and checkpoints of the job that the request names.
    fn grant_outputs(&mut self, rights: &Rights, request: &LinkRequest) -> io::Result<TransferGrant> {
        if rights.user().is_none() {
            rights.require(Permission::Read).map_err(to_io_error)?;
        }
        let job = request
            .job_id
            .as_deref()
            .ok_or_else(|| refused("expected PASS or JOB_ID in a file transfer request, to identify the job"))?;
        let view = self.host.view();
        let resumable = JobId::new(job).filter(|job| self.status_with_checkpoint(job).is_some());
        let (set, folder) = match (mutirao_http::outputs_of(view, rights, job, self.now), &resumable) {
            // The caller is authorised, but the job has not finished, so only its checkpoint is available.
            (Err(error), Some(job)) if error.code == ErrorCode::WrongState => {
                let (set, _) = view.files_of(job, self.now).ok_or_else(|| to_io_error(error))?;
                (set.to_string(), "none".to_owned())
            }
            (Ok((_, folder)), _)
                if request.action == LinkAction::Roots && request.stopped.is_some() && self.awaits_files(&folder) =>
            {
                return Ok(TransferGrant::Nothing { wait: true });
            }
            (Ok(_), Some(job))
                if request.action == LinkAction::Roots
                    && self.awaits_checkpoint(&Attempt { job_id: job.clone(), attempt: u32::MAX }) =>
            {
                return Ok(TransferGrant::Nothing { wait: true });
            }
            (found, _) => found.map_err(to_io_error)?,
        };
        Ok(TransferGrant::Outputs(FolderRef { set, folder, result: None }, scope_of(rights), resumable))
    }

    /// Checks that the sender may write to a set, and returns the name under which the set is stored.
    pub(crate) fn stored_set(
        &self,
        rights: &Rights,
        request: &LinkRequest,
        set: &str,
        is_replica: bool,
    ) -> io::Result<String> {
        let name =
            ServiceName::new(set).filter(|_| !set.starts_with(APP_SET_PREFIX) && (is_replica || !is_optional(set)));
        let name =
            name.ok_or_else(|| refused("expected a SET of 1 to 64 letters, digits, _ and -, not starting with _"))?;
        match rights.user() {
            _ if is_replica && (rights.has_all_methods() || self.has_ticket(request, set)) => Ok(name),
            _ if is_replica => return Err(forbidden("only masters may set FOLDER in a file transfer request")),
            Some(user) => user.stored_set(set),
            None => rights.require(Permission::Submit).and(rights.require_files()).map(|()| name),
        }
        .map(|name| name.to_string())
        .map_err(to_io_error)
    }

    /// Whether the request has another master's ticket for all folders of `set`.
    pub(crate) fn has_ticket(&self, request: &LinkRequest, set: &str) -> bool {
        let both = request.ticket.as_ref().zip(self.host.authority().secret.as_ref());
        both.is_some_and(|(ticket, secret)| secret.ticket_allows(ticket, set, "*", false, wall_clock().as_secs()))
    }

    fn grant_write(&self, rights: &Rights, request: &LinkRequest) -> io::Result<WriteGrant> {
        let stored = |set: &str, is_replica: bool| self.stored_set(rights, request, set, is_replica);
        let mut folders = Vec::new();
        for Folder { set, folder, roots } in &request.folders {
            let is_replica = !folder.is_empty();
            if roots.len() > 8 || (is_replica && ServiceName::new(folder).is_none()) {
                return Err(refused("expected at most 8 ROOTS, and a FOLDER of letters, digits, _ and -"));
            }
            let folder = if is_replica { folder } else { INPUTS }.to_owned();
            folders.push(Folder { set: stored(set, is_replica)?, folder, roots: roots.clone() });
        }
        if folders.is_empty() {
            return Err(refused("expected FOLDERS"));
        }
        let hold = request.hold.as_deref().map(|set| stored(set, false)).transpose()?;
        let is_replica = request.folders.iter().all(|it| !it.folder.is_empty());
        Ok(WriteGrant {
            scope: if is_replica { AccessScope::of("masters") } else { scope_of(rights) },
            folders,
            hold,
            attempt: None,
            is_newest: false,
        })
    }

    fn grant_to_attempt(
        &mut self,
        mut folder: String,
        lender: Option<String>,
        request: &LinkRequest,
    ) -> io::Result<TransferGrant> {
        let ended = || forbidden("cannot transfer files for a job that has finished");
        let mut attempt = attempt_of(&folder).ok_or_else(ended)?;
        let (set, mut job) = self.host.view().files_of(&attempt.job_id, self.now).ok_or_else(ended)?;
        // A speculative attempt's number is the original's plus a multiple of `SPECULATIVE_STEP`. Compare with half a
        // step, because the job's own attempt number may have grown since.
        let is_speculative = attempt.attempt.saturating_sub(job.attempt) > SPECULATIVE_STEP / 2;
        if is_speculative {
            job.worker = Some(self.host.view().speculating_worker(&attempt).ok_or_else(ended)?.clone());
            if request.saving.is_some() {
                return Err(forbidden("only the original run of a slow job may save checkpoints, not its second copy"));
            }
            if request.action == LinkAction::Put {
                // Store the outputs in the folder that clients will read if the speculative attempt wins. If it ran on
                // a borrowed slot, the folder that it asked for is named after a different worker.
                folder = folder_of(&job);
                attempt.attempt = job.attempt;
            }
        }
        if request.action == LinkAction::Put && request.saving.is_some() {
            return self.grant_checkpoint_upload(set.to_string(), attempt, lender, request);
        }
        // Still accept the last attempt's upload: the master may have timed it out just before its worker sent the
        // outputs.
        if job.status.is_ended() && (request.action != LinkAction::Put || folder != folder_of(&job)) {
            return Err(ended());
        }
        if request.action == LinkAction::Put {
            let [Folder { roots, .. }] = &request.folders[..] else {
                return Err(refused("expected exactly one item in FOLDERS in an upload of a job's outputs"));
            };
            let folder = Folder { set: set.to_string(), folder, roots: roots.iter().take(1).copied().collect() };
            return Ok(TransferGrant::Write(WriteGrant::for_attempt(attempt, lender, folder)));
        }
        if request.action == LinkAction::Variables {
            return self.grant_fetch_variables(&attempt, lender.as_deref(), is_speculative);
        }
        if request.action == LinkAction::Start {
            self.notify_file_event(attempt.clone(), FileEvent::RequestsStart);
            // If the attempt is not running, answer with a temporary error, because after a restart the worker may not
            // have reclaimed it yet. If the attempt was revoked instead, the worker is told separately to stop it.
            let not_now = || {
                busy("cannot transfer the job's files now, because the master does not list this attempt as running")
            };
            return self.host.view().is_running(&attempt).then_some(TransferGrant::Start).ok_or_else(not_now);
        }
        if !request.next {
            if request.action == LinkAction::Roots && !is_speculative && self.awaits_checkpoint(&attempt) {
                return Ok(TransferGrant::Nothing { wait: true });
            }
            if request.action == LinkAction::Roots && self.host.view().after_of(&attempt.job_id).is_some() {
                self.notify_file_event(attempt.clone(), FileEvent::RequestsInputs);
                if let Some(why) = self.host.view().refused_inputs() {
                    return Err(refused(why.to_owned()));
                }
            }
            let is_at_neighbour = lender.is_some_and(|lender| self.is_neighbour(&lender) == Some(true));
            return self.inputs_of(&job.job_id, Some(InputsReader { attempt, is_at_neighbour })).ok_or_else(ended);
        }
        if request.action == LinkAction::Roots {
            self.notify_file_event(attempt.clone(), FileEvent::WantsPrefetch);
        }
        let view = self.host.view();
        match view
            .promised_after(&attempt.job_id)
            .and_then(|next| self.inputs_of(&next, None).zip(view.params_of(&next)))
        {
            Some((TransferGrant::Inputs(set, dependency_spec, _), params)) => {
                Ok(TransferGrant::Prefetch(set, dependency_spec, params))
            }
            _ => Err(not_found("no job is queued for this worker, so there are no inputs to prefetch")),
        }
    }

    pub(crate) fn inputs_of(&self, job: &JobId, reader: Option<InputsReader>) -> Option<TransferGrant> {
        let view = self.host.view();
        let (set, _) = view.files_of(job, self.now)?;
        let dependency_spec = match view.after_of(job) {
            Some(after) => {
                let tag = view.dependencies_tag(job)? + &format_stable(" %", &[&after.methods]).0;
                let take = after.take.clone();
                let edited = after.edited.clone();
                Some(DependencySpec { job: job.clone(), tag, take, edited, params: view.params_of(job)? })
            }
            None => None,
        };
        Some(TransferGrant::Inputs(set.to_string(), dependency_spec, reader))
    }

    fn grant_to_guest(
        &mut self,
        folder: &str,
        borrower: &str,
        token: String,
        request: &LinkRequest,
    ) -> io::Result<TransferGrant> {
        let slots = self.host.view().slots();
        let guest = attempt_of(folder).zip(ServerId::new(borrower));
        // A guest job uploads its checkpoint and files after being stopped. They are only relayed here, and the
        // borrower authorises them.
        let is_saving = request.action == LinkAction::Put && request.saving.or(request.stopped).is_some();
        let guest =
            guest.filter(|(attempt, id)| is_saving || slots.is_some_and(|slots| slots.is_guest_of(id, attempt)));
        let (_, borrower) =
            guest.ok_or_else(|| forbidden("cannot transfer files for a job that no longer runs here"))?;
        let not_connected =
            || busy("cannot transfer the job's files now, because the master that submitted it is not connected");
        self.upstream(&borrower, token).map(TransferGrant::Relay).ok_or_else(not_connected)
    }
}
