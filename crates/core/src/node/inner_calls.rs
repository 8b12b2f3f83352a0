//! Inner calls: a service calls another one while it serves a job or a call.
//!
//! The node that runs the service serves the call itself if it can. Otherwise a master routes it like that of a client,
//! and a worker sends it to its master, on their session. The worker names the order in which the call is nested, and
//! the master accepts it only while the worker has that order. Inner calls take no slot and are never redirected.

use mutirao_farm::calls::{CallKey, Candidate, Place};
use mutirao_state_machine::links::{LinkOwner, Reply};
use mutirao_state_machine::{LinkId, RunId};
use mutirao_wire::inner_call::InnerCall;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Body, Call, ErrorAnswer, ErrorCode, RequestId};
use mutirao_worker::Worker;

use super::Node;
use super::comm::stopping;
use super::subjects::Caller;

/// The link on which the services of this node get the answers to their calls, and withdraw them.
pub const SERVICES_LINK: LinkId = LinkOwner::Services.link(0);

/// A call that a run on this node asks for.
#[derive(Clone, Debug)]
pub struct ServiceCall {
    /// The run that asks.
    pub run: RunId,
    /// The `ID` of the answer on [`SERVICES_LINK`].
    pub id: RequestId,
    /// What it asks for.
    pub call: Call,
}

impl Node {
    /// Like [`Node::handle`], for the call of a service.
    pub(super) fn service_calls(&mut self, ServiceCall { run, id, call }: ServiceCall, now: Time) {
        self.settle(now);
        let now = self.begin_input(now);
        let reply = Reply { link: SERVICES_LINK, id: Some(id), turn: None };
        let origin = self.origin_of(run).cloned();
        let call = InnerCall::new(call, self.depth_of(run) + 1, origin);
        if self.own.stopped {
            self.comm.reply_error(&reply, stopping("CALL"));
        } else if let Some(worker) = &self.worker {
            let master = master_of(worker);
            self.caller().call_from_worker(reply, call, master, now);
        } else {
            self.caller().route_inner_call(reply, call, now);
        }
        self.settle(now);
    }

    /// In how many jobs and calls a run is nested.
    pub(super) fn depth_of(&self, run: RunId) -> u32 {
        let call = CallKey::of_run(run).or_else(|| CallKey::of_job(&self.origin_of(run)?.job_id));
        call.map_or(0, CallKey::depth)
    }

    /// The order of this worker's master that a run serves, itself or through inner calls.
    fn origin_of(&self, run: RunId) -> Option<&Attempt> {
        match CallKey::of_run(run) {
            Some(call) => self.calls.origin(call),
            None => self.worker.as_ref()?.order_of(run),
        }
    }
}

/// The master of a worker as a candidate for its inner calls.
fn master_of(worker: &Worker) -> Option<Candidate> {
    let (server_id, link) = worker.native_master()?;
    Some(Candidate { server_id: server_id.clone(), at: Place::Peer(link), idempotent: false })
}

impl Caller<'_> {
    /// Handles an inner call that a worker or a peer has sent to this master.
    pub(super) fn inner_call(&mut self, reply: Reply, mut call: InnerCall, now: Time) {
        if call.origin.take().is_some_and(|order| !self.farm.has_ordered(reply.link, &order)) {
            let detail = "a worker may call services only while it has a job or a call of this master";
            return self.comm.reply_error(&reply, ErrorAnswer::new("CALL", ErrorCode::Forbidden, detail));
        }
        self.route_inner_call(reply, call, now);
    }

    fn route_inner_call(&mut self, reply: Reply, call: InnerCall, now: Time) {
        let candidates = self.candidates(&call.clone().into_call());
        self.calls.begin_inner(reply, call, candidates, "no member of the cluster offers this method".to_owned(), now);
    }

    fn call_from_worker(&mut self, reply: Reply, call: InnerCall, master: Option<Candidate>, now: Time) {
        let is_here = self.own.offers.iter().any(|offer| offer.name == call.service && offer.has(&call.method));
        let here = Candidate { server_id: self.own.identity.server_id.clone(), at: Place::Here, idempotent: false };
        let candidates = if is_here { vec![here] } else { master.into_iter().collect() };
        let missing = "this worker does not offer the method, and is not connected to a master that takes calls";
        self.calls.begin_inner(reply, call, candidates, missing.to_owned(), now);
    }

    /// The request with which a call is passed on to a peer or to the master of this worker.
    pub(super) fn passed_on(&self, call: CallKey, request: Call) -> Body {
        match call.depth() {
            0 => Body::Call(Box::new(request)),
            depth => Body::InnerCall(Box::new(InnerCall::new(request, depth, self.calls.origin(call).cloned()))),
        }
    }
}

/// Whether a message of this worker's master answers an inner call.
pub(super) fn answers_inner_call(id: Option<&RequestId>, body: &Body) -> bool {
    matches!(body, Body::CallAnswer(_) | Body::Error(_) | Body::Redirect(_))
        && id.and_then(|id| CallKey::of_id(id.as_str())).is_some_and(|call| call.depth() > 0)
}
