//! A node's support for the course's protocol generation 2026/2: cached answers, request retries, registered workers,
//! and persistent loans and epochs.
//!
//! A worker's *epoch* is a version number that rises as the worker is moved between masters, so that stale messages can
//! be recognised.
//!
//! Nodes are identified by their `node_id`, and loans by their `loan_id`. The message handlers are in `node/course`,
//! because each also involves the farm, the queue or the loans. The worker side is in `worker/course.rs`.
//!
//! After a change to the [`CourseState`], all outgoing messages are held back until it is persisted, so a node never
//! reports a state that a crash could undo. A failed write is retried every second. A master sends nothing meanwhile,
//! but a worker continues, because it can recover a lost epoch by trial and error.

mod dialect_probes;
mod replies;
mod requests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

pub use dialect_probes::DialectProbes;
use mutirao_state_machine::course_state::CourseState;
use mutirao_state_machine::requests::RequestTracker;
use mutirao_state_machine::rng::Rng;
use mutirao_state_machine::{Effect, LinkId, LogLevel, Outbox, Output, StateMachine};
use mutirao_wire::course::{Envelope, LoanState, Master, Party, Payload};
use mutirao_wire::time::{Time, micros};
use mutirao_wire::{Address, Attempt, Body, ServerId, quote};
pub use replies::{CourseRequester, DedupResult};
pub use requests::CourseRequestPurpose;
use uuid::Uuid;

/// How long a request waits for its answer.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of times that a request is sent.
pub const MAX_SENDS: u32 = 3;

/// The interval between heartbeats, and between performance reports.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// After this long without a message, three heartbeats are unanswered and the other end is considered lost.
pub const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(35);

/// How long a task may run.
pub const TASK_TIMEOUT: Duration = Duration::from_secs(30);

/// The interval at which deadlines are checked, while there are any. The shortest timeout is one second.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

const STORE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The operator's description of the classroom's nodes. All of it is optional.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CourseSettings {
    /// The masters listed in the manifests. An entry whose label equals this node's name describes this node.
    pub masters: Vec<Master>,
    /// The workers listed in the manifests. A native worker takes the identity whose label equals its name.
    pub workers: Vec<Party>,
    /// Additional addresses that use generation 2026/2.
    pub course_addresses: Vec<Address>,
    /// The collector to which a master sends its performance reports.
    pub collector: Option<Master>,
}

impl CourseSettings {
    pub fn master_at(&self, address: &Address) -> Option<&Master> {
        self.masters.iter().find(|master| master.address() == *address)
    }

    pub fn master_named(&self, label: &str) -> Option<&Master> {
        self.masters.iter().find(|master| master.party.node_label == label)
    }

    pub fn uses_course_protocol(&self, address: &Address) -> bool {
        self.course_addresses.contains(address) || self.master_at(address).is_some()
    }

    /// Returns a worker's identity: its manifest entry if it has one, or else the one that [`Party::worker`] derives.
    pub fn worker(&self, home: &Party, id: &ServerId, name: &str, choice: u8) -> Party {
        let party = home.worker(id, name, choice);
        self.workers.iter().find(|it| it.node_label == party.node_label).cloned().unwrap_or(party)
    }
}

/// Generates the ids and timestamps of outgoing envelopes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct EnvelopeStamper {
    rng: Rng,
    /// A reading of the wall clock, and when it was taken.
    pub wall_clock: (Duration, Time),
}

impl EnvelopeStamper {
    pub fn new(seed: u64) -> EnvelopeStamper {
        EnvelopeStamper { rng: Rng::new(seed), wall_clock: (Duration::ZERO, Time::ZERO) }
    }

    pub fn id(&mut self) -> Uuid {
        let bytes = Uuid::from_u64_pair(self.rng.next(), self.rng.next()).into_bytes();
        uuid::Builder::from_random_bytes(bytes).into_uuid()
    }

    /// Converts `now` to Unix time in milliseconds.
    pub fn unix_ms(&self, now: Time) -> u64 {
        micros(self.wall_clock.0 + now.since(self.wall_clock.1)) / 1000
    }

    /// Creates an envelope with a new `request_id`.
    pub fn stamp(&mut self, source: Party, destination: Party, payload: Payload, now: Time) -> Envelope {
        let message_id = self.id();
        let request_id = self.id();
        let timestamp_ms = self.unix_ms(now);
        Envelope { message_id, request_id, timestamp_ms, source, destination, payload, digest: Uuid::nil() }
    }
}

/// A worker that has registered on a link.
#[derive(Debug)]
pub struct CourseSession {
    pub party: Party,
    pub epoch: u64,
    /// The worker's loan, if it is borrowed.
    pub loan_id: Option<Uuid>,
    pub last_seen: Time,
    pub next_heartbeat: Time,
    pub heartbeats: u64,
    /// The worker's current attempt and its deadline.
    pub attempt: Option<(Attempt, Time)>,
    /// The worker gets no task before this time. Set when a job is taken back from it, so that other workers get that
    /// job first.
    pub backoff_until: Time,
    /// The command that tells the worker to move to another master, and when to resend it.
    pub move_command: Option<(Envelope, Time)>,
}

/// An incoming request that is waiting for a response from the farm or the queue.
#[derive(Debug)]
pub enum PendingCourseRequest {
    Task(CourseRequester),
    Submit(CourseRequester, String),
    /// The `task_ack` to send once the job's state is durable.
    Ack(CourseRequester, Box<Payload>),
    NoReply,
}

/// A peer that has answered in generation 2026/2.
#[derive(Debug)]
pub struct CoursePeer {
    pub party: Party,
    /// This node's local address on the connection to the peer.
    pub local_address: Address,
}

/// Notices from [`CourseProtocol`] to the rest of the node.
#[derive(Debug)]
pub enum CourseNotice {
    /// The node must run its timers, and call [`CourseProtocol::schedule_check`] if any remain.
    Check,
    /// The farm's or the queue's response to a pending request, or `None` if there will be none.
    Resumed(Box<PendingCourseRequest>, Option<Body>),
    /// The response to an outgoing request, or the reason why the request failed.
    Outcome(Box<CourseRequestPurpose>, Result<Box<Payload>, String>),
    /// This loan's `Committed` state is persisted, so its worker may now be sent to the borrower.
    Committed(Uuid),
}

/// The state machine for protocol generation 2026/2. See the module documentation.
#[derive(Debug)]
pub struct CourseProtocol {
    pub settings: CourseSettings,
    pub stamper: EnvelopeStamper,
    pub sessions: BTreeMap<LinkId, CourseSession>,
    pub peers: BTreeMap<Address, CoursePeer>,
    /// For each link whose first heartbeat is unanswered, when to probe for generation 2026/2. `None` disables probing.
    pub probes: Option<BTreeMap<LinkId, Time>>,
    pub dialect_probes: DialectProbes,
    /// For each loan, when this master's offer expires, or when to ask the lender about a borrowed worker that is not
    /// connected.
    pub loan_deadlines: BTreeMap<Uuid, Time>,
    /// For each open borrowed loan, when its worker went missing.
    pub missing_since: BTreeMap<Uuid, Time>,
    pub next_report: Time,
    /// Whether the last report was delivered.
    pub was_reported: Option<bool>,
    /// Whether the driver persists the state.
    pub is_durable: bool,
    /// Whether messages are still sent while the state cannot be persisted.
    pub sends_if_store_fails: bool,
    /// Whether the last write of the state failed.
    is_failing: bool,
    state: CourseState,
    /// The number of changes to the state so far. `storing` is the value of this counter for the write in progress, and
    /// `stored` its value for the last completed write.
    changes: u64,
    storing: Option<u64>,
    stored: u64,
    store_at: Time,
    /// Deferred effects, each with the number of the change that must be persisted first.
    held: VecDeque<(u64, Effect<CourseNotice>)>,
    replies: replies::ReplyCache,
    requests: RequestTracker<CourseRequestPurpose>,
    next_check: Option<Time>,
    out: Outbox<CourseNotice>,
}

impl CourseProtocol {
    pub fn new(settings: CourseSettings, state: CourseState, seed: u64) -> CourseProtocol {
        CourseProtocol {
            settings,
            stamper: EnvelopeStamper::new(seed),
            sessions: BTreeMap::new(),
            peers: BTreeMap::new(),
            probes: None,
            dialect_probes: DialectProbes::default(),
            loan_deadlines: BTreeMap::new(),
            missing_since: BTreeMap::new(),
            next_report: Time::ZERO,
            was_reported: None,
            is_durable: false,
            sends_if_store_fails: false,
            is_failing: false,
            replies: replies::ReplyCache::restored(&state),
            state,
            changes: 0,
            storing: None,
            stored: 0,
            store_at: Time::ZERO,
            held: VecDeque::new(),
            requests: RequestTracker::new(requests::POLICY),
            next_check: None,
            out: Outbox::default(),
        }
    }

    pub fn state(&self) -> &CourseState {
        &self.state
    }

    /// Returns the state for modification, and marks it as unsaved.
    pub fn edit(&mut self) -> &mut CourseState {
        self.changes += u64::from(self.is_durable);
        &mut self.state
    }

    /// Returns a copy of the state if it must be persisted now. Call [`CourseProtocol::on_stored`] afterwards.
    pub fn poll_unsaved_state(&mut self, now: Time) -> Option<CourseState> {
        (self.stored < self.changes && self.storing.is_none() && self.store_at <= now).then(|| {
            self.storing = Some(self.changes);
            self.state.clone()
        })
    }

    pub fn on_stored(&mut self, result: Result<(), String>, now: Time) {
        let Some(changes) = self.storing.take() else { return };
        self.is_failing = result.is_err();
        if let Err(why) = result {
            let outcome = if self.sends_if_store_fails {
                self.held.drain(..).for_each(|(_, effect)| self.out.push(effect));
                "this worker continues without saving its loans to disk"
            } else {
                "loan messages are delayed until the loans can be saved"
            };
            let text = format!("the loans of protocol 2026/2 cannot be stored: {why}; {outcome}");
            self.out.log_limited(LogLevel::Warn, "failures to store the loans of protocol 2026/2", text);
            self.store_at = now + STORE_RETRY_DELAY;
            return self.schedule_check(now);
        }
        self.stored = changes;
        let ready = self.held.partition_point(|(needed, _)| *needed <= changes);
        self.held.drain(..ready).for_each(|(_, effect)| self.out.push(effect));
    }

    /// Emits an effect once all changes so far are persisted.
    pub fn emit_after_persist(&mut self, effect: Effect<CourseNotice>) {
        let must_wait = self.stored < self.changes && !(self.is_failing && self.sends_if_store_fails);
        if must_wait { self.held.push_back((self.changes, effect)) } else { self.out.push(effect) }
    }

    /// Sends a message that is not a response to a request.
    pub fn send(&mut self, link: LinkId, envelope: Envelope) {
        self.emit_after_persist(trace("sent", &envelope));
        self.emit_after_persist(Effect::Output(Output::Send { link, message: envelope.into() }));
    }

    /// Resumes a pending request with the response from the farm or the queue, if any. Emits [`CourseNotice::Resumed`]
    /// after all earlier effects.
    pub fn resume(&mut self, pending: Box<PendingCourseRequest>, answer: Option<Body>) {
        self.out.notice(CourseNotice::Resumed(pending, answer));
    }

    /// The link on which this worker has registered.
    pub fn link_of(&self, worker: &ServerId) -> Option<LinkId> {
        let id: Uuid = worker.as_str().parse().ok()?;
        self.sessions.iter().find(|(_, session)| session.party.node_id == id).map(|(link, _)| *link)
    }

    pub fn schedule_check(&mut self, now: Time) {
        self.next_check.get_or_insert(now + CHECK_INTERVAL);
    }
}

/// Creates the log line that the course requires for each message. Routine messages are logged at debug level.
pub fn trace<N>(direction: &str, envelope: &Envelope) -> Effect<N> {
    use Payload::*;
    let Envelope { source, destination, request_id, payload, .. } = envelope;
    let level = match payload {
        Heartbeat { .. } | HeartbeatAck { .. } | Report(_) | GetStatus { .. } => LogLevel::Debug,
        Submit { .. } | TaskRequest { .. } | Assignment(_) | NoTask { .. } | Result(_) => LogLevel::Debug,
        Submitted { accepted: true, .. } | TaskAck { accepted: true, .. } => LogLevel::Debug,
        Status { loan_state: LoanState::Unknown, .. } => LogLevel::Debug,
        Error { .. } | Unreadable { .. } | Registered { accepted: false, .. } => LogLevel::Warn,
        _ => LogLevel::Info,
    };
    let content = match payload {
        Offer { loan, .. } | Committed { loan, .. } | Redirect { loan } | RegisterGuest { loan } => {
            format!("loan_id {}, worker {}, epoch {}", loan.loan_id, loan.worker, loan.assignment_epoch)
        }
        _ => quote(&payload.json(), 320),
    };
    let subject = format!("{} {direction}", payload.kind());
    let text =
        format!("{subject}: {source} of {} to {destination}, request_id {request_id}: {content}", source.group_label);
    match level {
        LogLevel::Debug => Effect::Output(Output::Log { level, text }),
        _ => Effect::LogLimited { level, subject, text },
    }
}

impl StateMachine for CourseProtocol {
    type Notice = CourseNotice;

    fn deadline(&self) -> Option<Time> {
        self.next_check
    }

    fn tick(&mut self, now: Time) {
        if self.next_check.take_if(|due| *due <= now).is_some() {
            self.requests.tick(now);
            self.forward_request_effects(now);
            self.out.notice(CourseNotice::Check);
            if self.stored < self.changes || self.purposes().next().is_some() {
                self.schedule_check(now);
            }
        }
    }

    fn compensate_for_suspend(&mut self, lost: Duration, now: Time) {
        self.sessions.values_mut().for_each(|session| session.last_seen = (session.last_seen + lost).min(now));
    }

    fn outbox(&mut self) -> Option<&mut Outbox<CourseNotice>> {
        Some(&mut self.out)
    }

    fn check_invariants(&self) {
        self.state.check_invariants();
        assert!(self.held.iter().all(|(needed, _)| *needed > self.stored), "nothing waits for a finished write");
    }
}
