//! CALL runs a method at once, on one healthy instance. If that fails, another one is tried, but only if that is safe.
//!
//! ```text
//!   asker ── CALL ──> Calls ── try ──> here, a worker, a peer
//!                       │  <── ended ─── result: the asker has it
//!                       │  <── ended ─── error: the asker has it, or the next is tried if the method is idempotent
//!                       │  <── lost ──── the same
//!                       └ time-out: the asker learns which instance did not answer
//! ```
//!
//! The executor, the farm and the registry know who offers a service. The node collects the candidates and passes them
//! in. This state machine tracks the current calls, and the instances that failed recently.
//!
//! An *inner* call is one that a service makes. Its errors have `RETRY` whenever another attempt may succeed, because
//! whether that is safe is decided for the job or call in which it is nested.

mod breaker;
mod broadcast;
mod counts;

use breaker::Breakers;
use broadcast::Gathering;
use counts::Counts;
pub use counts::{Counted, Tally};
use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{LinkId, Outbox, Outcome, RunId, StateMachine};
use mutirao_wire::inner_call::{InnerCall, MAX_DEPTH};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{Address, Attempt, Body, Broadcast, Call, CallAnswer, ErrorAnswer, ErrorCode, JobId, ServerId};

use super::farm::WorkerKey;

/// Maximum number of calls at a time. Each holds its parameters in memory.
const MAX_CALLS: usize = 65_536;

/// Maximum number of instances that one call tries.
const MAX_TRIES: usize = 4;

/// The bits of a key above these hold the depth of its call.
const NUMBER_BITS: u32 = 56;

/// Identifies a current call, and tells its depth. Keys are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallKey(u64);

impl CallKey {
    fn nested(number: u64, depth: u32) -> CallKey {
        CallKey(number | (u64::from(depth) << NUMBER_BITS))
    }

    /// In how many jobs and calls this one is nested: 0 for that of a client.
    pub fn depth(self) -> u32 {
        (self.0 >> NUMBER_BITS) as u32
    }

    /// The run for this call on this node itself. It is odd; the runs of a worker's jobs are even.
    pub fn run(self) -> RunId {
        RunId(self.0 * 2 + 1)
    }

    /// The call of a run. `None`: the run is not a call.
    pub fn of_run(run: RunId) -> Option<CallKey> {
        (run.0 % 2 == 1).then_some(CallKey(run.0 / 2))
    }

    /// The job id with which workers get this call: `call-<n>`, or `call-<n>.<depth>` for an inner call.
    pub fn job_id(self) -> JobId {
        let id = match self.depth() {
            0 => format!("call-{}", self.0),
            depth => format!("call-{}.{depth}", self.0 % (1 << NUMBER_BITS)),
        };
        JobId::new(id).expect("short and without blanks")
    }

    /// The call with this job id.
    pub fn of_job(id: &JobId) -> Option<CallKey> {
        let rest = id.as_str().strip_prefix("call-")?;
        let (number, depth) = rest.split_once('.').unwrap_or((rest, "0"));
        Some(CallKey::nested(number.parse().ok()?, depth.parse().ok()?))
    }

    /// The `ID` with which a peer is asked: `c<n>`. The `ID`s of heartbeats are plain numbers.
    pub fn id(self) -> String {
        format!("c{}", self.0)
    }

    /// The call with this `ID`.
    pub fn of_id(id: &str) -> Option<CallKey> {
        id.strip_prefix('c')?.parse().ok().map(CallKey)
    }
}

/// An instance that can serve a call.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Candidate {
    pub server_id: ServerId,
    pub at: Place,
    /// The instance says that the method is idempotent, so it may run twice.
    pub idempotent: bool,
}

/// How an instance is reached.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Place {
    Here,
    Worker(WorkerKey),
    /// A native peer, on the registry's link to it. For an inner call at a worker: its master, on their session.
    Peer(LinkId),
    /// A master that only gossip knows, on a connection for this call alone.
    Distant(Box<Address>),
}

/// What [`Calls`] tells the rest of the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Notice {
    /// Send the call to this instance. The node reports the result with [`Calls::ended`], [`Calls::lost`] or
    /// [`Calls::refused`].
    Try { call: CallKey, at: Place, request: Call },
    /// Pass a broadcast on to this master. The node reports its answer with [`Calls::gathered`], and failures
    /// like those of a call.
    Pass { call: CallKey, at: Place, request: Broadcast },
    /// Stop the call, because nobody waits for it any more.
    Stop { call: CallKey, at: Place },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Pending {
    reply: Reply,
    request: Call,
    /// For an inner call at a worker: the order of its master in which it is nested.
    origin: Option<Attempt>,
    begun: Time,
    deadline: Time,
    /// The instance that has the call now.
    at: Candidate,
    /// The instances to try next, best first.
    next: Vec<Candidate>,
    tries: usize,
}

/// The current calls.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Calls {
    pending: SortedMap<CallKey, Box<Pending>>,
    agenda: SortedSet<(Time, CallKey)>,
    /// The calls by the links of their clients and instances, so that a closed link finds its calls quickly.
    on_links: SortedSet<(LinkId, CallKey)>,
    breakers: Breakers,
    counts: Counts,
    broadcasts: Vec<Gathering>,
    next: u64,
    out: Outbox<Notice>,
}

impl Calls {
    /// Starts a call. `candidates`: the instances that offer the method, best first. `missing`: explains why there are
    /// none.
    pub fn begin(&mut self, reply: Reply, request: Call, candidates: Vec<Candidate>, missing: String, now: Time) {
        self.admit(reply, request, 0, candidates, missing, now);
    }

    /// Like [`Calls::begin`], for the call of a service.
    pub fn begin_inner(
        &mut self,
        reply: Reply,
        mut request: InnerCall,
        candidates: Vec<Candidate>,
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

    /// The order of this worker's master in which an inner call is nested.
    pub fn origin(&self, call: CallKey) -> Option<&Attempt> {
        self.pending.get(&call)?.origin.as_ref()
    }

    /// Stops the call that came with the same link and `ID` as this request, and answers it.
    pub fn withdraw(&mut self, like: &Reply) {
        let range = (like.link, CallKey(0))..=(like.link, CallKey(u64::MAX));
        let found = self.on_links.range(range).find_map(|(_, call)| {
            let reply = &self.pending.get(call)?.reply;
            (reply.link == like.link && reply.id == like.id).then(|| (*call, reply.clone()))
        });
        if let Some((call, reply)) = found {
            self.give_up(call);
            let error = ErrorAnswer::new("CALL", ErrorCode::Failed, "stopped, because nobody waits for its result");
            self.out.error(reply, ErrorAnswer { retry: true, ..error });
        }
    }

    /// The answered calls of each method since the start.
    pub fn counts(&self) -> impl Iterator<Item = (&Counted, &Tally)> {
        self.counts.0.iter().map(|(counted, tally)| (counted, &**tally))
    }

    /// Starts a call, or answers why it cannot.
    fn admit(
        &mut self,
        reply: Reply,
        request: Call,
        depth: u32,
        candidates: Vec<Candidate>,
        missing: String,
        now: Time,
    ) -> Option<CallKey> {
        if self.pending.len() >= MAX_CALLS {
            let detail = format!("{MAX_CALLS} calls are under way; try again later");
            self.out.error(reply, ErrorAnswer::new("CALL", ErrorCode::Busy, detail));
            return None;
        }
        if candidates.is_empty() {
            self.out.error(reply, ErrorAnswer::new("CALL", ErrorCode::NoService, missing));
            return None;
        }
        // Instances that failed recently are tried last. If all did, they are still better than none.
        let (mut order, failing): (Vec<Candidate>, Vec<Candidate>) =
            candidates.into_iter().partition(|who| self.breakers.is_closed(&who.server_id, now));
        order.extend(failing);
        order.truncate(MAX_TRIES);
        let at = order.remove(0);
        let call = CallKey::nested(self.new_key().0, depth);
        let deadline = now + request.timeout;
        self.out.notice(Notice::Try { call, at: at.at.clone(), request: request.clone() });
        self.agenda.insert((deadline, call));
        self.on_links.insert((reply.link, call));
        if let Place::Peer(link) = at.at {
            self.on_links.insert((link, call));
        }
        let pending = Pending { reply, request, origin: None, begun: now, deadline, at, next: order, tries: 1 };
        self.pending.insert(call, Box::new(pending));
        Some(call)
    }

    /// Handles the answer of an instance. `by`: the instance that served the call, if it is not the one that was asked.
    pub fn ended(&mut self, call: CallKey, by: Option<ServerId>, outcome: Outcome, now: Time) {
        if matches!(outcome, Outcome::Failed { .. }) && self.time_out_if_due(call, now) {
            return;
        }
        let Some(pending) = self.pending.get(&call) else {
            return match outcome {
                Outcome::Ok(result) => self.part_ended(call, Ok(result)),
                Outcome::Failed { detail, .. } => self.part_ended(call, Err(&detail)),
            };
        };
        match outcome {
            Outcome::Ok(result) => {
                self.breakers.succeeded(&pending.at.server_id);
                let Some(pending) = self.conclude(call, false, now) else { return };
                let served_by = by.unwrap_or(pending.at.server_id);
                let answer = CallAnswer { result, served_by, reason: pending.request.ignored };
                self.out.answer(pending.reply, Body::CallAnswer(Box::new(answer)));
            }
            Outcome::Failed { detail, retry, .. } => {
                if retry {
                    self.breakers.failed(&pending.at.server_id, now);
                }
                if retry && pending.at.idempotent && self.try_next(call, now) {
                    return;
                }
                let Some(pending) = self.conclude(call, true, now) else { return };
                // A field that was ignored may be the cause.
                let ignored = pending.request.ignored.map(|ignored| format!("; {ignored}")).unwrap_or_default();
                let mut error = ErrorAnswer::new("CALL", ErrorCode::Failed, detail + &ignored);
                error.retry = retry && (pending.at.idempotent || call.depth() > 0);
                self.out.error(pending.reply, error);
            }
        }
    }

    /// Handles a refusal: the instance did not run the call, because it is full, is stopping or does not offer the
    /// method any more. So it is safe to try another one.
    pub fn refused(&mut self, call: CallKey, error: ErrorAnswer, now: Time) {
        let Some(pending) = self.pending.get(&call) else {
            return match error.code {
                ErrorCode::UnknownTask => self.part_ended(call, Err("not called: it is too old to know BROADCAST")),
                _ => self.part_ended(call, Err(&format!("not called: {}", error.detail))),
            };
        };
        self.breakers.failed(&pending.at.server_id, now);
        if self.try_next(call, now) {
            return;
        }
        let Some(pending) = self.conclude(call, true, now) else { return };
        self.out.error(pending.reply, ErrorAnswer { task: "CALL".to_owned(), ..error });
    }

    /// The instance is lost. The call may have been carried out.
    pub fn lost(&mut self, call: CallKey, reason: &str, now: Time) {
        if self.time_out_if_due(call, now) {
            return;
        }
        let Some(pending) = self.pending.get(&call) else {
            return self.part_ended(call, Err(&format!("lost during the call, which may have run: {reason}")));
        };
        self.breakers.failed(&pending.at.server_id, now);
        if pending.at.idempotent && self.try_next(call, now) {
            return;
        }
        let Some(pending) = self.conclude(call, true, now) else { return };
        let detail = format!("{} was lost while it served the call: {reason}", pending.at.server_id.tag());
        let mut error = ErrorAnswer::new("CALL", ErrorCode::Lost, detail);
        error.retry = pending.at.idempotent || call.depth() > 0;
        self.out.error(pending.reply, error);
    }

    /// Handles the end of a link. Calls that were sent on it are lost, and calls that came on it are stopped.
    pub fn link_gone(&mut self, link: LinkId, reason: &str, now: Time) {
        let range = (link, CallKey(0))..=(link, CallKey(u64::MAX));
        let mut keys = self.unlink_broadcasts(link);
        keys.extend(self.on_links.range(range).map(|(_, key)| *key));
        for key in keys {
            if self.pending.get(&key).is_some_and(|pending| pending.reply.link == link) {
                self.give_up(key);
            } else {
                self.lost(key, reason, now);
            }
        }
    }

    fn new_key(&mut self) -> CallKey {
        self.next += 1;
        CallKey(self.next - 1)
    }

    fn try_next(&mut self, call: CallKey, now: Time) -> bool {
        let Some(pending) = self.pending.get_mut(&call) else { return false };
        if pending.next.is_empty() || pending.deadline <= now {
            return false;
        }
        if let Place::Peer(link) = pending.at.at
            && link != pending.reply.link
        {
            self.on_links.remove(&(link, call));
        }
        pending.at = pending.next.remove(0);
        if let Place::Peer(link) = pending.at.at {
            self.on_links.insert((link, call));
        }
        pending.tries += 1;
        let mut request = pending.request.clone();
        request.timeout = pending.deadline.since(now);
        self.out.notice(Notice::Try { call, at: pending.at.at.clone(), request });
        true
    }

    /// Ends a call whose time is over, and returns whether it was. The instance gives up at the same deadline, rounded
    /// down to a millisecond, so its failure can arrive before the tick. The caller gets `TIMED_OUT` in either order.
    fn time_out_if_due(&mut self, call: CallKey, now: Time) -> bool {
        let due = now + std::time::Duration::from_millis(1);
        let Some(pending) = self.pending.get(&call).filter(|pending| pending.deadline <= due) else { return false };
        self.breakers.failed(&pending.at.server_id, now);
        let waited = Seconds(now.since(pending.begun));
        let detail = format!("no answer from {} within {waited} s", pending.at.server_id.tag());
        let Some(pending) = self.conclude(call, true, now) else { return false };
        self.out.notice(Notice::Stop { call, at: pending.at.at });
        let mut error = ErrorAnswer::new("CALL", ErrorCode::TimedOut, detail);
        error.retry |= call.depth() > 0;
        self.out.error(pending.reply, error);
        true
    }

    fn give_up(&mut self, call: CallKey) {
        if let Some(pending) = self.finish(call) {
            self.out.notice(Notice::Stop { call, at: pending.at.at });
        }
    }

    /// Removes and counts a call that is about to be answered.
    fn conclude(&mut self, call: CallKey, is_error: bool, now: Time) -> Option<Box<Pending>> {
        let pending = self.finish(call)?;
        let place = match pending.at.at {
            Place::Here => mutirao_wire::Place::Here,
            Place::Worker(_) => mutirao_wire::Place::Worker,
            Place::Peer(_) | Place::Distant(_) => mutirao_wire::Place::Peer,
        };
        self.counts.add(&pending.request, place, is_error, now.since(pending.begun));
        Some(pending)
    }

    fn finish(&mut self, call: CallKey) -> Option<Box<Pending>> {
        let pending = self.pending.remove(&call)?;
        self.agenda.remove(&(pending.deadline, call));
        self.on_links.remove(&(pending.reply.link, call));
        if let Place::Peer(link) = pending.at.at {
            self.on_links.remove(&(link, call));
        }
        Some(pending)
    }
}

impl StateMachine for Calls {
    type Notice = Notice;
    const RUNS_WHILE_STOPPING: bool = true;

    fn deadline(&self) -> Option<Time> {
        let broadcasts = self.broadcasts.iter().map(|gathering| gathering.deadline);
        broadcasts.chain(self.agenda.first().map(|(due, _)| *due)).min()
    }

    fn tick(&mut self, now: Time) {
        self.expire_broadcasts(now);
        while let Some(&(_, call)) = self.agenda.first().filter(|(due, _)| *due <= now) {
            if !self.time_out_if_due(call, now) {
                break;
            }
        }
    }

    fn check_invariants(&self) {
        assert_eq!(self.agenda.len(), self.pending.len(), "each call has its deadline once");
        assert!(self.on_links.len() <= 2 * self.pending.len(), "ended calls are removed from `on_links`");
        for (call, pending) in self.pending.iter().take(64) {
            assert!(self.agenda.contains(&(pending.deadline, *call)));
            assert!(pending.tries <= MAX_TRIES);
            assert!(self.on_links.contains(&(pending.reply.link, *call)));
        }
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>> {
        Some(&mut self.out)
    }
}

#[cfg(test)]
mod tests;
