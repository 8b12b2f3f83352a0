//! Lets a job's owner read its inputs and, while it runs, its working directory through the master.
//!
//! Workers need no open port: each keeps one idle ("parked") link to its master, on which it answers `LOOK` requests. A
//! job on a slot borrowed from another master of the cluster is reached through that master. Nothing is stored in
//! transit.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use mutirao_auth::Rights;
use mutirao_core::FileEvent;
use mutirao_files::link::{LinkAnswer, LinkPool, LinkRequest, TransferLink, TransferPeer, is_disconnect};
use mutirao_files::live::PeekQuery;
use mutirao_files::{KeepaliveFn, STALL_TIMEOUT};
use mutirao_transport::Certificates;
use mutirao_wire::files::{attempt_of, folder_of, is_optional};
use mutirao_wire::{Address, Attempt, JobId, JobRef, JobView, Json, Permission, ServerId};

use crate::Transfers;
use crate::disk::OBJECTS;
use crate::folders::DependencySpec;
use crate::grants::{TransferGrant, forbidden, to_io_error};
use crate::transfer_token::TransferToken;

/// The next hop for a `LOOK` request, which reads a running job's directory.
pub(crate) struct PeekRoute {
    pool: Arc<LinkPool>,
    /// The lender to connect to. `None` if the worker parks its link in the pool.
    lender: Option<(Address, Option<Certificates>)>,
    request: LinkRequest,
}

impl PeekRoute {
    pub(crate) fn send(self, keepalive: KeepaliveFn<'_>) -> io::Result<LinkAnswer> {
        let fields = &String::from_iter(self.request.ticket.iter().map(|ticket| format!("File-Ticket: {ticket}\r\n")));
        let connect =
            self.lender.as_ref().map(|(to, tls)| move |_| TransferLink::open(to, tls.as_ref(), STALL_TIMEOUT, fields));
        let peer = TransferPeer::new(&self.pool, connect.as_ref().map(|connect| connect as _), self.request, keepalive);
        TransferPeer { timeout: Duration::ZERO, ..peer }.peek().map_err(|error| {
            if is_disconnect(&error) || error.kind() == ErrorKind::InvalidInput {
                return io::Error::other("the worker of the job does not answer");
            }
            error
        })
    }
}

impl Transfers<'_> {
    /// Whether a job runs in a private directory.
    pub(crate) fn has_directory(&self, job: &JobId) -> bool {
        self.host.view().job_options(job).is_some_and(|options| {
            let needs_one = options.after.is_some() || options.checkpoint.is_some();
            options.files.as_ref().is_some_and(|set| needs_one || !is_optional(set.as_str()))
        })
    }

    /// Checks that the caller owns the requested job or is an admin, and returns the job's file set and state. Returns
    /// `None` if it has no private directory.
    fn authorise_job(&self, rights: &Rights, request: &LinkRequest) -> io::Result<Option<(String, JobView)>> {
        if rights.user().is_none() {
            rights.require(Permission::Read).map_err(to_io_error)?;
        }
        let view = self.host.view();
        let denied = || forbidden("only the job's owner or an administrator may view its files");
        let id = request.job_id.as_deref().and_then(JobId::new).ok_or_else(denied)?;
        let named = JobRef::Id(id.clone());
        if !rights.has_all_methods() && view.owner_of(&named) != rights.owner() {
            return Err(denied());
        }
        let (service, method) = view.method_of(&named).ok_or_else(denied)?;
        rights.require_method(service.as_str(), method.as_str()).map_err(to_io_error)?;
        let found = if self.has_directory(&id) { view.files_of(&id, self.now) } else { None };
        Ok(found.map(|(set, job)| (set.to_string(), job)))
    }

    pub(crate) fn grant_inspection(&mut self, rights: &Rights, request: &LinkRequest) -> io::Result<TransferGrant> {
        let Some((set, JobView { job_id: job, attempt, .. })) = self.authorise_job(rights, request)? else {
            // The job has no private directory, so answer with a placeholder set that has no inputs.
            return Ok(TransferGrant::Inspect { set: "_".to_owned(), dependency_spec: None, is_exact: true });
        };
        let Some((take, edited)) = self.host.view().after_of(&job).map(|it| (it.take.clone(), it.edited.clone()))
        else {
            return Ok(TransferGrant::Inspect { set, dependency_spec: None, is_exact: true });
        };
        self.notify_file_event(Attempt { job_id: job.clone(), attempt }, FileEvent::Inspected);
        let Some((version, is_exact)) = self.host.view().inspected() else {
            return Ok(TransferGrant::Inspect { set, dependency_spec: None, is_exact: false });
        };
        // Omit the job's parameters. If the job failed because of a file name clash, including them would make this
        // request fail in the same way.
        let dependency_spec =
            DependencySpec { tag: format!("inspected {job} {version}"), job, take, edited, params: Json::null() };
        Ok(TransferGrant::Inspect { set, dependency_spec: Some(dependency_spec), is_exact })
    }

    /// The pool of idle connections to the local worker that runs the attempt whose output folder is `folder`.
    fn pool_of(&mut self, folder: &str, borrower: Option<&str>) -> Option<Arc<LinkPool>> {
        let view = self.host.view();
        let attempt = attempt_of(folder)?;
        let worker = match borrower {
            Some(borrower) => view.slots()?.worker_of_guest(&ServerId::new(borrower)?, &attempt)?.clone(),
            None if view.speculating_worker(&attempt).is_some() => view.speculating_worker(&attempt)?.clone(),
            None => view.files_of(&attempt.job_id, self.now).filter(|(_, job)| folder_of(job) == folder)?.1.worker?,
        };
        Some(Arc::clone(self.files.worker_links.entry(worker).or_default()))
    }

    pub(crate) fn grant_parking(&mut self, token: TransferToken) -> io::Result<TransferGrant> {
        let pool = match token {
            TransferToken::Own(folder, None) => self.pool_of(&folder, None),
            TransferToken::Guest(folder, borrower, _) => self.pool_of(&folder, Some(&borrower)),
            _ => None,
        };
        pool.map(TransferGrant::Park).ok_or_else(|| forbidden("the job is not running here"))
    }

    pub(crate) fn grant_peek(&mut self, rights: &Rights, request: &LinkRequest) -> io::Result<TransferGrant> {
        if request.peek.borrower.is_some() {
            if !self.has_ticket(request, OBJECTS) && !rights.has_all_methods() {
                return Err(forbidden("only masters may set BORROWER in a request to view a job's files"));
            }
            return Ok(self.route_to_worker(request.peek.clone()));
        }
        let no_directory = || forbidden("the job has no private directory; only jobs with files get one");
        let (_, job) = self.authorise_job(rights, request)?.ok_or_else(no_directory)?;
        let mut peek = PeekQuery { folder: folder_of(&job), ..request.peek.clone() };
        let attempt = Attempt { job_id: job.job_id, attempt: job.attempt };
        let view = self.host.view();
        if !view.is_running(&attempt) {
            return Ok(TransferGrant::Nothing { wait: true });
        }
        let Some(lender) = view.slots().and_then(|slots| slots.lender_of(&attempt)) else {
            return Ok(self.route_to_worker(peek));
        };
        let member = view.masters(self.now).into_iter().find(|it| it.server_id.as_ref() == Some(lender));
        let at_neighbour =
            || io::Error::other("the job runs on a neighbour's worker; its files arrive when it ends or is cancelled");
        let address = member.ok_or_else(at_neighbour)?.address;
        peek.borrower = Some(view.identity().server_id.to_string());
        let request = LinkRequest { peek, ticket: self.ticket(OBJECTS, "*", Duration::ZERO), ..LinkRequest::default() };
        let tls = self.host.tls_to(&address);
        Ok(TransferGrant::Peek(Box::new(PeekRoute {
            pool: self.files.pool_to(&address),
            lender: Some((address, tls)),
            request,
        })))
    }

    fn route_to_worker(&mut self, peek: PeekQuery) -> TransferGrant {
        let Some(pool) = self.pool_of(&peek.folder, peek.borrower.as_deref()) else {
            return TransferGrant::Nothing { wait: true };
        };
        TransferGrant::Peek(Box::new(PeekRoute {
            pool,
            lender: None,
            request: LinkRequest { peek, ..LinkRequest::default() },
        }))
    }
}
