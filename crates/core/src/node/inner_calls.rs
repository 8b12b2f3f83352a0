//! Routes inner (nested) calls, which a service makes to another service while running a job or call.
//!
//! The node that runs the service serves the call itself if it can. Otherwise a master routes it like a client's call,
//! and a worker sends it to its master over their session. The worker names the attempt in which the call is nested,
//! and the master accepts the call only while the worker holds that attempt. Inner calls take no slot and are never
//! redirected. Services therefore need no address, token or certificate.

use mutirao_farm::calls::{CallCandidate, CallKey, CallRoute};
use mutirao_state_machine::links::{LinkOwner, Reply};
use mutirao_state_machine::{LinkId, RunId};
use mutirao_wire::inner_call::InnerCall;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Body, Call, ErrorAnswer, ErrorCode, RequestId};
use mutirao_worker::WorkerMachine;

use super::Node;
use super::outbox::stopping_error;
use super::subjects::CallHandler;

/// The virtual link on which this node's services receive answers to their calls, and cancel them.
pub const SERVICES_LINK: LinkId = LinkOwner::Services.link(0);

/// A call made by a service that is running on this node.
#[derive(Clone, Debug)]
pub struct ServiceCall {
    /// The run that makes the call.
    pub run: RunId,
    /// The `ID` of the answer on [`SERVICES_LINK`].
    pub id: RequestId,
    /// The requested call.
    pub call: Call,
}

impl Node {
    /// Like [`Node::handle`], for a call made by a local service.
    pub(super) fn on_service_call(&mut self, ServiceCall { run, id, call }: ServiceCall, now: Time) {
        self.settle(now);
        let now = self.begin_input(now);
        let reply = Reply { link: SERVICES_LINK, id: Some(id), seq: None };
        let origin = self.origin_of(run).cloned();
        let call = InnerCall::new(call, self.depth_of(run) + 1, origin);
        if self.own.stopped {
            self.outbox.reply_error(&reply, stopping_error("CALL"));
        } else if let Some(worker) = &self.worker {
            let master = master_candidate(worker);
            self.call_handler().call_from_worker(reply, call, master, now);
        } else {
            self.call_handler().route_inner_call(reply, call, now);
        }
        self.settle(now);
    }

    /// A run's nesting depth: the number of enclosing jobs and calls.
    pub(super) fn depth_of(&self, run: RunId) -> u32 {
        let call = CallKey::from_run_id(run).or_else(|| CallKey::from_job_id(&self.origin_of(run)?.job_id));
        call.map_or(0, CallKey::depth)
    }

    /// On a worker, the job attempt that `run` belongs to: the attempt that it executes, or the one whose nested calls
    /// led to it.
    fn origin_of(&self, run: RunId) -> Option<&Attempt> {
        match CallKey::from_run_id(run) {
            Some(call) => self.calls.origin(call),
            None => self.worker.as_ref()?.attempt_of(run),
        }
    }
}

/// A worker's master, as the target for nested calls that the worker cannot serve itself.
fn master_candidate(worker: &WorkerMachine) -> Option<CallCandidate> {
    let (server_id, link) = worker.native_master()?;
    Some(CallCandidate { server_id: server_id.clone(), route: CallRoute::Peer(link), idempotent: false })
}

impl CallHandler<'_> {
    /// Handles a nested call that a worker or peer has forwarded to this master.
    pub(super) fn on_inner_call(&mut self, reply: Reply, mut call: InnerCall, now: Time) {
        if call.origin.take().is_some_and(|attempt| !self.farm.has_assigned(reply.link, &attempt)) {
            let detail = "a worker may call services only while it is running a job or a call for this master";
            return self.outbox.reply_error(&reply, ErrorAnswer::new("CALL", ErrorCode::Forbidden, detail));
        }
        self.route_inner_call(reply, call, now);
    }

    fn route_inner_call(&mut self, reply: Reply, call: InnerCall, now: Time) {
        let candidates = self.candidates(&call.clone().into_call());
        self.calls.begin_inner(reply, call, candidates, "no member of the cluster offers this method".to_owned(), now);
    }

    fn call_from_worker(&mut self, reply: Reply, call: InnerCall, master: Option<CallCandidate>, now: Time) {
        let is_here = self.own.offers.iter().any(|offer| offer.name == call.service && offer.has(&call.method));
        let here = CallCandidate {
            server_id: self.own.identity.server_id.clone(),
            route: CallRoute::Local,
            idempotent: false,
        };
        let candidates = if is_here { vec![here] } else { master.into_iter().collect() };
        let missing = "this worker does not offer the method, and is not connected to a master that takes calls";
        self.calls.begin_inner(reply, call, candidates, missing.to_owned(), now);
    }

    /// Builds the request that forwards a call to a peer or to this worker's master.
    pub(super) fn forwarded_request(&self, call: CallKey, request: Call) -> Body {
        match call.depth() {
            0 => Body::Call(Box::new(request)),
            depth => Body::InnerCall(Box::new(InnerCall::new(request, depth, self.calls.origin(call).cloned()))),
        }
    }
}

/// Whether a message from this worker's master is the answer to a nested call.
pub(super) fn answers_inner_call(id: Option<&RequestId>, body: &Body) -> bool {
    matches!(body, Body::CallAnswer(_) | Body::Error(_) | Body::Redirect(_))
        && id.and_then(|id| CallKey::from_request_id(id.as_str())).is_some_and(|call| call.depth() > 0)
}
