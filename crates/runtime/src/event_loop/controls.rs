//! What another thread of the process can change in a running node: its neighbours, who answers `POST /lab`, and its end.
//!
//! The changes take effect in the next turn of the loop, and do nothing once the node has ended.

use std::{io, thread};

use crossbeam_channel::{Sender, bounded};
use mutirao_core::CoreInput;
use mutirao_http::Response;
use mutirao_loans::slots::Grant;
use mutirao_state_machine::LinkId;
use mutirao_wire::cause::Cause;
use mutirao_wire::{Address, ErrorAnswer, ErrorCode};
use serde_json::Value;

use super::mailbox::Post;
use super::reactor::Reactor;
use crate::NeighbourLogin;

/// The most requests that wait for their answer. Anybody can send them.
const MAX_WAITING: usize = 256;

/// A request of `POST /lab`, whose sender nobody has checked.
pub struct LabRequest {
    link: LinkId,
    /// A JSON object.
    pub body: Value,
    /// The ids of the tokens that this node refuses.
    pub revoked: Vec<String>,
}

/// Where such requests go. `None` if the node takes none.
pub(crate) type LabRequests = Option<Sender<LabRequest>>;

/// The handle of the other thread.
#[derive(Clone)]
pub struct Controls(pub(super) Post);

impl Controls {
    /// Stops the node as SIGTERM does, unless it is stopping already.
    pub fn stop(&self) {
        self.0.run_on_loop(|reactor| {
            if !reactor.shutdown.has_begun() {
                reactor.stopper().stop();
            }
        });
    }

    /// Whether the loop runs and, for a worker, a master has accepted it. Waits for the next turn.
    pub fn is_ready(&self) -> bool {
        self.0.look(|node, _| node.config().worker.is_none() || node.native_master_link().is_some()) == Some(true)
    }

    /// Ends the connections to the neighbour at this address, and calls it anew unless `terms` is `None`.
    pub fn set_neighbour(&self, address: Address, terms: Option<(Grant, NeighbourLogin)>) {
        self.0.run_on_loop(move |reactor| {
            let (grant, login) = terms.unzip();
            reactor.gate().set_login(&address, login);
            reactor.pass_core_input(CoreInput::CallNeighbour(Box::new((address, grant))));
        });
    }

    /// The master that a worker is connected to, and how many jobs it runs. Waits for the next turn.
    pub fn serving(&self) -> Option<(Address, u64)> {
        self.0.look(|node, _| node.native_master_link().and(node.master_address().zip(node.running_jobs())))?
    }

    /// Gives a worker a further master to try when it has none. A master ignores this.
    pub fn add_master(&self, address: Address) {
        self.0.run_on_loop(move |reactor| reactor.pass_core_input(CoreInput::AddMaster(Box::new(address))));
    }

    /// Refuses the tokens with this id from now on, and ends their connections.
    pub fn revoke_token(&self, id: String) {
        self.0.run_on_loop(move |reactor| {
            if let Err(error) = reactor.gate().revoke(None, &id, None) {
                log::warn!(target: crate::LOG, "{}", error.detail);
            }
        });
    }

    /// Stops waiting for a neighbour that is revoked. Its jobs here end, and those that it ran start again.
    pub fn revoke_neighbour(&self, name: String) {
        self.0.run_on_loop(move |reactor| reactor.pass_core_input(CoreInput::NeighbourRevoked(name)));
    }

    /// Answers `POST /lab` on a new thread, one request after the other. Fails if the system has no thread.
    pub fn serve_lab(
        &self,
        answer: impl Fn(&LabRequest) -> Result<Value, (ErrorAnswer, Cause)> + Send + 'static,
    ) -> io::Result<()> {
        let (sender, requests) = bounded::<LabRequest>(MAX_WAITING);
        let post = self.0.clone();
        post.run_on_loop(|reactor| reactor.web.lab = Some(sender));
        let serve = move || {
            for request in requests {
                let response = match answer(&request) {
                    Ok(json) => Response::json(&json),
                    Err((error, cause)) => Response::from(error).because(cause),
                };
                post.run_on_loop(move |reactor| reactor.http().respond(request.link, response));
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
            Some(Err(_)) => Response::error(ErrorCode::Busy, "too many requests wait; try again"),
            None => {
                Response::error(ErrorCode::WrongState, "only a master that `node up` has started takes invitations")
            }
        };
        self.http().respond(link, refusal);
    }
}
