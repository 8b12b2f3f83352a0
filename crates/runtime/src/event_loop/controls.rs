//! Lets another thread of the process control a running node: change its neighbours, serve `POST /lab`, or stop it.
//!
//! Changes take effect in the next loop iteration, and are ignored once the node has stopped.

use std::{io, thread};

use crossbeam_channel::{Sender, bounded};
use mutirao_core::Input;
use mutirao_http::Response;
use mutirao_loans::slots::NeighbourGrant;
use mutirao_state_machine::LinkId;
use mutirao_wire::cause::Cause;
use mutirao_wire::{Address, ErrorAnswer, ErrorCode};
use serde_json::Value;

use super::mailbox::MailboxSender;
use super::reactor::Reactor;
use crate::NeighbourLogin;

/// The maximum number of queued `POST /lab` requests, which anybody can send.
const MAX_WAITING: usize = 256;

/// An unauthenticated `POST /lab` request.
pub struct LabRequest {
    link: LinkId,
    /// The request body, a JSON object.
    pub body: Value,
    /// The ids of the revoked tokens.
    pub revoked: Vec<String>,
}

/// The channel for `POST /lab` requests. `None` if the node accepts none.
pub(crate) type LabRequests = Option<Sender<LabRequest>>;

/// A handle with which another thread controls the node.
#[derive(Clone)]
pub struct NodeControls(pub(super) MailboxSender);

impl NodeControls {
    /// Stops the node as SIGTERM does, unless it is stopping already.
    pub fn stop(&self) {
        self.0.run_on_loop(|reactor| {
            if !reactor.shutdown.has_begun() {
                reactor.stopper().stop();
            }
        });
    }

    /// Whether the loop is running and, on a worker, a master has accepted it. Blocks until the next loop iteration.
    pub fn is_ready(&self) -> bool {
        self.0.inspect(|node, _| node.config().worker.is_none() || node.native_master_link().is_some()) == Some(true)
    }

    /// Closes the connections to the neighbour at this address, and reconnects unless `terms` is `None`.
    pub fn set_neighbour(&self, address: Address, terms: Option<(NeighbourGrant, NeighbourLogin)>) {
        self.0.run_on_loop(move |reactor| {
            let (grant, login) = terms.unzip();
            reactor.gate().set_login(&address, login);
            reactor.pass_input(Input::ConnectNeighbour(Box::new((address, grant))));
        });
    }

    /// Returns a worker's current master and its number of running jobs. Blocks until the next loop iteration.
    pub fn worker_status(&self) -> Option<(Address, u64)> {
        self.0.inspect(|node, _| node.native_master_link().and(node.master_address().zip(node.running_jobs())))?
    }

    /// Adds a master for a worker to try while it has none. Has no effect on a master.
    pub fn add_master(&self, address: Address) {
        self.0.notify_core(Input::AddMaster(Box::new(address)));
    }

    /// Revokes the tokens with this id, and closes the connections that use them.
    pub fn revoke_token(&self, id: String) {
        self.0.run_on_loop(move |reactor| {
            if let Err(error) = reactor.gate().revoke(None, &id, None) {
                log::warn!(target: crate::LOG, "{}", error.detail);
            }
        });
    }

    /// Tells the core that a neighbour's access was revoked, so that it does not wait for a reconnection. The
    /// neighbour's jobs on this cluster are ended, and this cluster's jobs that were running there are restarted.
    pub fn revoke_neighbour(&self, name: String) {
        self.0.notify_core(Input::NeighbourRevoked(name));
    }

    /// Answers `POST /lab` on a new thread, one request at a time. Fails if the thread cannot be started.
    pub fn serve_lab(
        &self,
        answer: impl Fn(&LabRequest) -> Result<Value, (ErrorAnswer, Cause)> + Send + 'static,
    ) -> io::Result<()> {
        let (sender, requests) = bounded::<LabRequest>(MAX_WAITING);
        let mailbox = self.0.clone();
        mailbox.run_on_loop(|reactor| reactor.web.lab = Some(sender));
        let serve = move || {
            for request in requests {
                let response = match answer(&request) {
                    Ok(json) => Response::json(&json),
                    Err((error, cause)) => Response::from(error).with_cause(cause),
                };
                mailbox.run_on_loop(move |reactor| reactor.http().respond(request.link, response));
            }
        };
        thread::Builder::new().name("admission".into()).spawn(serve).map(drop)
    }
}

impl Reactor {
    pub(super) fn pass_to_lab(&mut self, link: LinkId, body: Value) {
        let revoked = self.access.authority.revoked.iter().map(|(id, _)| id.clone()).collect();
        let refusal = match self.web.lab.as_ref().map(|lab| lab.try_send(LabRequest { link, body, revoked })) {
            Some(Ok(())) => return,
            Some(Err(_)) => Response::error(ErrorCode::Busy, "too many requests are waiting; try again"),
            None => {
                Response::error(ErrorCode::WrongState, "only a master started with `mutirao up` accepts invitations")
            }
        };
        self.http().respond(link, refusal);
    }
}
