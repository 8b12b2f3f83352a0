//! A master lets the user of a job read its inputs and, while it runs, its directory.
//!
//! Workers need no open port: each parks one link at its master, and answers `LOOK` on it. A job on a slot of another
//! master of the cluster is reached through that master. Nothing is stored on the way.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use mutirao_auth::Rights;
use mutirao_core::{CoreInput, FileNews};
use mutirao_files::link::{Answer, Link, Peer, Pool, Request, is_cut};
use mutirao_files::live::Look;
use mutirao_files::{Pulse, STALLED};
use mutirao_os::wall_clock;
use mutirao_transport::Certificates;
use mutirao_wire::files::{attempt_of, folder_of, is_optional};
use mutirao_wire::{Address, Attempt, JobId, JobRef, JobView, Json, Permission, ServerId};

use super::disk::OBJECTS;
use super::folders::Inheritance;
use super::grants::{Grant, as_error, forbidden};
use super::passes::Pass;
use crate::event_loop::subjects::Transfers;

/// The next hop of a `LOOK`.
pub(super) struct Route {
    pool: Arc<Pool>,
    /// `None`: the worker parks its link in the pool.
    lender: Option<(Address, Option<Certificates>)>,
    request: Request,
}

impl Route {
    pub(super) fn ask(self, pulse: Pulse<'_>) -> io::Result<Answer> {
        let fields = &String::from_iter(self.request.ticket.iter().map(|ticket| format!("File-Ticket: {ticket}\r\n")));
        let dial = self.lender.as_ref().map(|(to, tls)| move |_| Link::open(to, tls.as_ref(), STALLED, fields));
        let peer = Peer::new(&self.pool, dial.as_ref().map(|dial| dial as _), self.request, pulse);
        Peer { patience: Duration::ZERO, ..peer }.look().map_err(|error| {
            if is_cut(&error) || error.kind() == ErrorKind::InvalidInput {
                return io::Error::other("the worker of the job does not answer; it may run an older version");
            }
            error
        })
    }
}

impl Transfers<'_> {
    /// Whether a job runs in a private directory.
    pub(super) fn has_directory(&self, job: &JobId) -> bool {
        self.core.view().job_options(job).is_some_and(|options| {
            let needs_one = options.after.is_some() || options.checkpoint.is_some();
            options.files.as_ref().is_some_and(|set| needs_one || !is_optional(set.as_str()))
        })
    }

    /// The set and the state of the job in a request, if the caller is its user or an admin. `None` if it has
    /// no private directory.
    fn own_job(&self, rights: &Rights, request: &Request) -> io::Result<Option<(String, JobView)>> {
        if rights.user().is_none() {
            rights.require(Permission::Read).map_err(as_error)?;
        }
        let view = self.core.view();
        let denied = || forbidden("only the user of a job or an admin may look into it");
        let id = request.job_id.as_deref().and_then(JobId::new).ok_or_else(denied)?;
        let named = JobRef::Id(id.clone());
        if !rights.has_all_methods() && view.owner_of(&named) != rights.owner() {
            return Err(denied());
        }
        let (service, method) = view.method_of(&named).ok_or_else(denied)?;
        rights.require_method(service.as_str(), method.as_str()).map_err(as_error)?;
        let found = if self.has_directory(&id) { view.files_of(&id, self.scheduler.now) } else { None };
        Ok(found.map(|(set, job)| (set.to_string(), job)))
    }

    pub(super) fn grant_inspecting(&mut self, rights: &Rights, request: &Request) -> io::Result<Grant> {
        let Some((set, JobView { job_id: job, attempt, .. })) = self.own_job(rights, request)? else {
            // A set with this name has no inputs.
            return Ok(Grant::Inspect { set: "_".to_owned(), inheritance: None, is_exact: true });
        };
        let Some(take) = self.core.view().after_of(&job).map(|after| after.take.clone()) else {
            return Ok(Grant::Inspect { set, inheritance: None, is_exact: true });
        };
        self.tell_core(CoreInput::Files(Box::new(Attempt { job_id: job.clone(), attempt }), FileNews::Inspected));
        let Some((version, is_exact)) = self.core.view().inspected() else {
            return Ok(Grant::Inspect { set, inheritance: None, is_exact: false });
        };
        // Without parameters, a clash of names that has failed the job does not fail this request too.
        let inheritance = Inheritance { tag: format!("inspected {job} {version}"), job, take, params: Json::null() };
        Ok(Grant::Inspect { set, inheritance: Some(inheritance), is_exact })
    }

    /// The links of the own worker that runs the attempt with this folder.
    fn pool_of(&mut self, folder: &str, borrower: Option<&str>) -> Option<Arc<Pool>> {
        let view = self.core.view();
        let attempt = attempt_of(folder)?;
        let worker = match borrower {
            Some(borrower) => view.slots()?.host_of(&ServerId::new(borrower)?, &attempt)?.clone(),
            None if view.speculating_worker(&attempt).is_some() => view.speculating_worker(&attempt)?.clone(),
            None => {
                view.files_of(&attempt.job_id, self.scheduler.now)
                    .filter(|(_, job)| folder_of(job) == folder)?
                    .1
                    .worker?
            }
        };
        Some(Arc::clone(self.files.to_workers.entry(worker).or_default()))
    }

    pub(super) fn grant_parking(&mut self, pass: Pass) -> io::Result<Grant> {
        let pool = match pass {
            Pass::Own(folder, None) => self.pool_of(&folder, None),
            Pass::Guest(folder, borrower, _) => self.pool_of(&folder, Some(&borrower)),
            _ => None,
        };
        pool.map(Grant::Park).ok_or_else(|| forbidden("the job of this pass does not run here"))
    }

    pub(super) fn grant_looking(&mut self, rights: &Rights, request: &Request) -> io::Result<Grant> {
        if request.look.borrower.is_some() {
            let both = request.ticket.as_ref().zip(self.access.authority.secret.as_ref());
            let is_master =
                both.is_some_and(|(ticket, secret)| secret.admits(ticket, OBJECTS, "*", false, wall_clock().as_secs()));
            if !is_master && !rights.has_all_methods() {
                return Err(forbidden("only masters may name a BORROWER"));
            }
            return Ok(self.route_to_worker(request.look.clone()));
        }
        let without = || forbidden("the job has no private directory; only jobs with files get one");
        let (_, job) = self.own_job(rights, request)?.ok_or_else(without)?;
        let mut look = Look { folder: folder_of(&job), ..request.look.clone() };
        let attempt = Attempt { job_id: job.job_id, attempt: job.attempt };
        let view = self.core.view();
        if !view.runs(&attempt) {
            return Ok(Grant::Nothing { wait: true });
        }
        let Some(lender) = view.slots().and_then(|slots| slots.lender_of(&attempt)) else {
            return Ok(self.route_to_worker(look));
        };
        let fellow = view.masters(self.scheduler.now).into_iter().find(|it| it.server_id.as_ref() == Some(lender));
        let away = || io::Error::other("the job runs at a neighbour; its files arrive when it ends or is cancelled");
        let address = fellow.ok_or_else(away)?.address;
        look.borrower = Some(view.identity().server_id.to_string());
        let request = Request { look, ticket: self.ticket(OBJECTS, "*", Duration::ZERO), ..Request::default() };
        let tls = self.tls_to(&address);
        Ok(Grant::Look(Box::new(Route { pool: self.files.pool_to(&address), lender: Some((address, tls)), request })))
    }

    fn route_to_worker(&mut self, look: Look) -> Grant {
        let Some(pool) = self.pool_of(&look.folder, look.borrower.as_deref()) else {
            return Grant::Nothing { wait: true };
        };
        Grant::Look(Box::new(Route { pool, lender: None, request: Request { look, ..Request::default() } }))
    }
}
