//! Routes CALL requests, which run a method immediately on one healthy instance. A failed call is retried on another
//! instance only if that is safe.
//!
//! Here, an *instance* is a node that can serve a call: this node, a worker or a peer.
//!
//! ```text
//!   caller ─ CALL ─> router ── dispatch ──> this node, a worker or a peer
//!                       │  <── result ── returned to the caller
//!                       │  <── error ─── returned, or retried elsewhere if the method is idempotent
//!                       │  <── lost ──── handled like an error
//!                       └ timeout: the error names the instance that did not answer
//! ```
//!
//! The node collects candidate instances from the executor, the farm and the registry, and passes them in. This state
//! machine tracks the calls in progress and the instances that failed recently.
//!
//! An *inner* call is one made by a service. Its errors set `RETRY` whenever a retry might succeed, because the
//! enclosing job or call decides whether retrying is safe.

mod breaker;
mod broadcast;
mod counts;

use std::collections::{BTreeMap, BTreeSet};

use breaker::CircuitBreakers;
use broadcast::PendingBroadcast;
use counts::CallStatsTable;
pub use counts::{CallStats, CallStatsKey};
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{LinkId, Outbox, Outcome, RunId, StateMachine};
use mutirao_wire::inner_call::{InnerCall, MAX_DEPTH};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{Address, Attempt, Body, Broadcast, Call, CallAnswer, ErrorAnswer, ErrorCode, JobId, ServerId};

use super::farm::WorkerKey;

/// The maximum number of concurrent calls. Each one keeps its parameters in memory.
const MAX_CALLS: usize = 65_536;

/// Maximum number of instances that one call tries.
const MAX_TRIES: usize = 4;

/// The number of low bits in a call key that hold its sequence number. The bits above hold its nesting depth.
const NUMBER_BITS: u32 = 56;

/// Identifies a call in progress, and encodes its nesting depth. Keys are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallKey(u64);

impl CallKey {
    fn nested(number: u64, depth: u32) -> CallKey {
        CallKey(number | (u64::from(depth) << NUMBER_BITS))
    }

    /// The number of jobs and calls in which this call is nested; 0 for a client's call.
    pub fn depth(self) -> u32 {
        (self.0 >> NUMBER_BITS) as u32
    }

    /// The run id for executing this call on this node. It is odd, whereas a worker's jobs have even run ids.
    pub fn run_id(self) -> RunId {
        RunId(self.0 * 2 + 1)
    }

    /// The call that a run id refers to, or `None` if the run is a job.
    pub fn from_run_id(run: RunId) -> Option<CallKey> {
        (run.0 % 2 == 1).then_some(CallKey(run.0 / 2))
    }

    /// The job id under which this call is sent to a worker: `call-<n>`, or `call-<n>.<depth>` for a nested call.
    pub fn job_id(self) -> JobId {
        let id = match self.depth() {
            0 => format!("call-{}", self.0),
            depth => format!("call-{}.{depth}", self.0 % (1 << NUMBER_BITS)),
        };
        JobId::new(id).expect("short and without blanks")
    }

    /// The call with this job id.
    pub fn from_job_id(id: &JobId) -> Option<CallKey> {
        let rest = id.as_str().strip_prefix("call-")?;
        let (number, depth) = rest.split_once('.').unwrap_or((rest, "0"));
        Some(CallKey::nested(number.parse().ok()?, depth.parse().ok()?))
    }

    /// The request `ID` for forwarding this call to a peer: `c<n>`. The prefix distinguishes it from the numeric `ID`s
    /// of heartbeats.
    pub fn request_id(self) -> String {
        format!("c{}", self.0)
    }

    /// The call with this `ID`.
    pub fn from_request_id(id: &str) -> Option<CallKey> {
        id.strip_prefix('c')?.parse().ok().map(CallKey)
    }
}

/// An instance that can serve a call.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CallCandidate {
    pub server_id: ServerId,
    pub route: CallRoute,
    /// Whether the instance declares the method idempotent, so that it is safe to run twice.
    pub idempotent: bool,
}

/// How an instance is reached.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CallRoute {
    Local,
    Worker(WorkerKey),
    /// A native peer, reached over the registry's link. A worker also uses this to send its services' calls to its
    /// master.
    Peer(LinkId),
    /// A master that is known only through gossip, reached over a connection opened for this call.
    Distant(Box<Address>),
}

/// Requests from [`CallRouter`] to the rest of the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CallNotice {
    /// Send the call to this instance. The node reports the result with [`CallRouter::on_result`],
    /// [`CallRouter::on_lost`] or [`CallRouter::on_refusal`].
    Dispatch { call: CallKey, route: CallRoute, request: Call },
    /// Forward a broadcast to this master. The node reports the answer with [`CallRouter::on_peer_results`], and
    /// failures as for a call.
    Forward { call: CallKey, route: CallRoute, request: Broadcast },
    /// Stop the call, because the caller is no longer waiting.
    Stop { call: CallKey, route: CallRoute },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PendingCall {
    reply: Reply,
    request: Call,
    /// For a call made by a service on a worker, the job attempt from which it was made.
    origin: Option<Attempt>,
    started: Time,
    deadline: Time,
    /// The instance that is currently serving the call.
    current: CallCandidate,
    /// The instances to try next, best first.
    fallbacks: Vec<CallCandidate>,
    tries: usize,
}

/// The state machine that routes calls and broadcasts, and tracks those in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CallRouter {
    pending: BTreeMap<CallKey, Box<PendingCall>>,
    deadlines: BTreeSet<(Time, CallKey)>,
    /// An index of calls by client link and instance link, for cleaning up when a link closes.
    by_link: BTreeSet<(LinkId, CallKey)>,
    breakers: CircuitBreakers,
    counts: CallStatsTable,
    broadcasts: Vec<PendingBroadcast>,
    next: u64,
    out: Outbox<CallNotice>,
}

impl CallRouter {
    /// Starts a call. `candidates` are the instances that offer the method, best first, and `missing` is the error
    /// message if there are none.
    pub fn begin(&mut self, reply: Reply, request: Call, candidates: Vec<CallCandidate>, missing: String, now: Time) {
        self.admit(reply, request, 0, candidates, missing, now);
    }

    /// Like [`CallRouter::begin`], for a nested call made by a service.
    pub fn begin_inner(
        &mut self,
        reply: Reply,
        mut request: InnerCall,
        candidates: Vec<CallCandidate>,
        missing: String,
        now: Time,
    ) {
        let refusal = match (request.service.as_str(), request.method.as_str()) {
            ("shell", _) | ("system", "invalidate") => "services may not call this method".to_owned(),
            _ if request.depth > MAX_DEPTH => {
                format!("calls are nested more than {MAX_DEPTH} deep, so services probably call each other without end")
            }
            _ => {
                let origin = request.origin.take();
                let depth = request.depth.max(1);
                let call = self.admit(reply, request.into_call(), depth, candidates, missing, now);
                if let Some(pending) = call.and_then(|call| self.pending.get_mut(&call)) {
                    pending.origin = origin;
                }
                return;
            }
        };
        self.out.error(reply, ErrorAnswer { retry: false, ..ErrorAnswer::new("CALL", ErrorCode::Failed, refusal) });
    }

    /// For a call made by a service on this worker, the job attempt from which it was made. That attempt was assigned
    /// by the worker's master.
    pub fn origin(&self, call: CallKey) -> Option<&Attempt> {
        self.pending.get(&call)?.origin.as_ref()
    }

    /// Cancels and answers the pending call that has the same link and `ID` as this request.
    pub fn cancel(&mut self, request_reply: &Reply) {
        let range = (request_reply.link, CallKey(0))..=(request_reply.link, CallKey(u64::MAX));
        let found = self.by_link.range(range).find_map(|(_, call)| {
            let reply = &self.pending.get(call)?.reply;
            (reply.link == request_reply.link && reply.id == request_reply.id).then(|| (*call, reply.clone()))
        });
        if let Some((call, reply)) = found {
            self.abandon(call);
            let error = ErrorAnswer::new(
                "CALL",
                ErrorCode::Failed,
                "the call was stopped, because its result is no longer needed",
            );
            self.out.error(reply, ErrorAnswer { retry: true, ..error });
        }
    }

    /// Per-method statistics of the calls answered since startup.
    pub fn counts(&self) -> impl Iterator<Item = (&CallStatsKey, &CallStats)> {
        self.counts.0.iter().map(|(counted, stats)| (counted, &**stats))
    }

    /// Starts a call, or answers with an error if it cannot be started.
    fn admit(
        &mut self,
        reply: Reply,
        request: Call,
        depth: u32,
        candidates: Vec<CallCandidate>,
        missing: String,
        now: Time,
    ) -> Option<CallKey> {
        if self.pending.len() >= MAX_CALLS {
            let detail = format!("{MAX_CALLS} calls are in progress; try again later");
            self.out.error(reply, ErrorAnswer::new("CALL", ErrorCode::Busy, detail));
            return None;
        }
        if candidates.is_empty() {
            self.out.error(reply, ErrorAnswer::new("CALL", ErrorCode::NoService, missing));
            return None;
        }
        // Try recently failed instances last, but keep them as a fallback.
        let (mut order, failing): (Vec<CallCandidate>, Vec<CallCandidate>) =
            candidates.into_iter().partition(|instance| self.breakers.is_closed(&instance.server_id, now));
        order.extend(failing);
        order.truncate(MAX_TRIES);
        let current = order.remove(0);
        let call = CallKey::nested(self.new_key().0, depth);
        let deadline = now + request.timeout;
        self.out.notice(CallNotice::Dispatch { call, route: current.route.clone(), request: request.clone() });
        self.deadlines.insert((deadline, call));
        self.by_link.insert((reply.link, call));
        if let CallRoute::Peer(link) = current.route {
            self.by_link.insert((link, call));
        }
        let pending =
            PendingCall { reply, request, origin: None, started: now, deadline, current, fallbacks: order, tries: 1 };
        self.pending.insert(call, Box::new(pending));
        Some(call)
    }

    /// Handles an instance's answer. If the call was forwarded, `by` is the instance that actually served it.
    pub fn on_result(&mut self, call: CallKey, by: Option<ServerId>, outcome: Outcome, now: Time) {
        if matches!(outcome, Outcome::Failed { .. }) && self.time_out_if_due(call, now) {
            return;
        }
        let Some(pending) = self.pending.get(&call) else {
            return match outcome {
                Outcome::Ok(result) => self.on_part_ended(call, Ok(result)),
                Outcome::Failed { detail, .. } => self.on_part_ended(call, Err(&detail)),
            };
        };
        match outcome {
            Outcome::Ok(result) => {
                self.breakers.record_success(&pending.current.server_id);
                let Some(pending) = self.complete(call, false, now) else { return };
                let served_by = by.unwrap_or(pending.current.server_id);
                let answer = CallAnswer { result, served_by, reason: pending.request.ignored };
                self.out.answer(pending.reply, Body::CallAnswer(Box::new(answer)));
            }
            Outcome::Failed { detail, retry, .. } => {
                if retry {
                    self.breakers.record_failure(&pending.current.server_id, now);
                }
                if retry && pending.current.idempotent && self.try_next(call, now) {
                    return;
                }
                let Some(pending) = self.complete(call, true, now) else { return };
                // Mention any ignored request fields, since they may explain the failure.
                let ignored = pending.request.ignored.map(|ignored| format!("; {ignored}")).unwrap_or_default();
                let mut error = ErrorAnswer::new("CALL", ErrorCode::Failed, detail + &ignored);
                error.retry = retry && (pending.current.idempotent || call.depth() > 0);
                self.out.error(pending.reply, error);
            }
        }
    }

    /// Handles a refusal: the instance did not run the call, because it is full, is stopping or does not offer the
    /// method any more. So it is safe to try another one.
    pub fn on_refusal(&mut self, call: CallKey, error: ErrorAnswer, now: Time) {
        let Some(pending) = self.pending.get(&call) else {
            return self.on_part_ended(call, Err(&format!("not called: {}", error.detail)));
        };
        self.breakers.record_failure(&pending.current.server_id, now);
        if self.try_next(call, now) {
            return;
        }
        let Some(pending) = self.complete(call, true, now) else { return };
        self.out.error(pending.reply, ErrorAnswer { task: "CALL".to_owned(), ..error });
    }

    /// Handles the loss of the instance that was serving a call. The call may have been executed.
    pub fn on_lost(&mut self, call: CallKey, reason: &str, now: Time) {
        if self.time_out_if_due(call, now) {
            return;
        }
        let Some(pending) = self.pending.get(&call) else {
            return self
                .on_part_ended(call, Err(&format!("the node was lost during the call, which may have run: {reason}")));
        };
        self.breakers.record_failure(&pending.current.server_id, now);
        if pending.current.idempotent && self.try_next(call, now) {
            return;
        }
        let Some(pending) = self.complete(call, true, now) else { return };
        let detail = format!("{} was lost while it was serving the call: {reason}", pending.current.server_id.tag());
        let mut error = ErrorAnswer::new("CALL", ErrorCode::Lost, detail);
        error.retry = pending.current.idempotent || call.depth() > 0;
        self.out.error(pending.reply, error);
    }

    /// Handles a closed link. Calls forwarded over it are treated as lost, and calls received on it are stopped.
    pub fn on_link_closed(&mut self, link: LinkId, reason: &str, now: Time) {
        let range = (link, CallKey(0))..=(link, CallKey(u64::MAX));
        let mut keys = self.unlink_broadcasts(link);
        keys.extend(self.by_link.range(range).map(|(_, key)| *key));
        for key in keys {
            if self.pending.get(&key).is_some_and(|pending| pending.reply.link == link) {
                self.abandon(key);
            } else {
                self.on_lost(key, reason, now);
            }
        }
    }

    fn new_key(&mut self) -> CallKey {
        self.next += 1;
        CallKey(self.next - 1)
    }

    fn try_next(&mut self, call: CallKey, now: Time) -> bool {
        let Some(pending) = self.pending.get_mut(&call) else { return false };
        if pending.fallbacks.is_empty() || pending.deadline <= now {
            return false;
        }
        if let CallRoute::Peer(link) = pending.current.route
            && link != pending.reply.link
        {
            self.by_link.remove(&(link, call));
        }
        pending.current = pending.fallbacks.remove(0);
        if let CallRoute::Peer(link) = pending.current.route {
            self.by_link.insert((link, call));
        }
        pending.tries += 1;
        let mut request = pending.request.clone();
        request.timeout = pending.deadline.since(now);
        self.out.notice(CallNotice::Dispatch { call, route: pending.current.route.clone(), request });
        true
    }

    /// Fails a call with `TIMED_OUT` if its deadline has passed, and returns whether it has. The serving node has the
    /// same deadline, rounded down to a millisecond, so its error can arrive before this node's timer fires. Checking
    /// here gives the caller `TIMED_OUT` in both cases.
    fn time_out_if_due(&mut self, call: CallKey, now: Time) -> bool {
        let due = now + std::time::Duration::from_millis(1);
        let Some(pending) = self.pending.get(&call).filter(|pending| pending.deadline <= due) else { return false };
        self.breakers.record_failure(&pending.current.server_id, now);
        let waited = Seconds(now.since(pending.started));
        let detail = format!("no answer from {} within {waited} s", pending.current.server_id.tag());
        let Some(pending) = self.complete(call, true, now) else { return false };
        self.out.notice(CallNotice::Stop { call, route: pending.current.route });
        let mut error = ErrorAnswer::new("CALL", ErrorCode::TimedOut, detail);
        error.retry |= call.depth() > 0;
        self.out.error(pending.reply, error);
        true
    }

    fn abandon(&mut self, call: CallKey) {
        if let Some(pending) = self.remove(call) {
            self.out.notice(CallNotice::Stop { call, route: pending.current.route });
        }
    }

    /// Removes a call that is about to be answered, and records it in the statistics.
    fn complete(&mut self, call: CallKey, is_error: bool, now: Time) -> Option<Box<PendingCall>> {
        let pending = self.remove(call)?;
        let place = match pending.current.route {
            CallRoute::Local => mutirao_wire::Place::Here,
            CallRoute::Worker(_) => mutirao_wire::Place::Worker,
            CallRoute::Peer(_) | CallRoute::Distant(_) => mutirao_wire::Place::Peer,
        };
        self.counts.add(&pending.request, place, is_error, now.since(pending.started));
        Some(pending)
    }

    fn remove(&mut self, call: CallKey) -> Option<Box<PendingCall>> {
        let pending = self.pending.remove(&call)?;
        self.deadlines.remove(&(pending.deadline, call));
        self.by_link.remove(&(pending.reply.link, call));
        if let CallRoute::Peer(link) = pending.current.route {
            self.by_link.remove(&(link, call));
        }
        Some(pending)
    }
}

impl StateMachine for CallRouter {
    type Notice = CallNotice;
    const RUNS_WHILE_STOPPING: bool = true;

    fn deadline(&self) -> Option<Time> {
        let broadcasts = self.broadcasts.iter().map(|pending| pending.deadline);
        broadcasts.chain(self.deadlines.first().map(|(due, _)| *due)).min()
    }

    fn tick(&mut self, now: Time) {
        self.expire_broadcasts(now);
        while let Some(&(_, call)) = self.deadlines.first().filter(|(due, _)| *due <= now) {
            if !self.time_out_if_due(call, now) {
                break;
            }
        }
    }

    fn check_invariants(&self) {
        assert_eq!(self.deadlines.len(), self.pending.len(), "each call has its deadline once");
        assert!(self.by_link.len() <= 2 * self.pending.len(), "ended calls are removed from `on_links`");
        for (call, pending) in self.pending.iter().take(64) {
            assert!(self.deadlines.contains(&(pending.deadline, *call)));
            assert!(pending.tries <= MAX_TRIES);
            assert!(self.by_link.contains(&(pending.reply.link, *call)));
        }
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>> {
        Some(&mut self.out)
    }
}

#[cfg(test)]
mod tests;
