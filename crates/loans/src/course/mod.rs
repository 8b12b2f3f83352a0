//! What generation 2026/2 of the course adds to a node: cached answers, requests that are sent again, registered
//! workers, and a durable book of loans and epochs.
//!
//! Nodes are known by their `node_id`, and loans by their `loan_id`. The handlers are in `node/course`, because each of
//! them also involves the farm, the queue or the loans. A worker's side is in `worker/course.rs`.
//!
//! After a change of the [`Book`], everything that this machine sends is held back until the book is stored. So no node
//! tells of a state that a crash could undo. If storing fails, it is tried again every second. A master stays silent
//! meanwhile. A worker goes on, because it can find a lost epoch again by trying.

mod book;
mod exchanges;
mod replies;
mod trials;

use std::collections::VecDeque;
use std::time::Duration;

pub use book::Standing;
pub use book::{Book, Record, Seat};
pub use exchanges::Purpose;
use mutirao_sorted::SortedMap;
use mutirao_state_machine::requests::Requests;
use mutirao_state_machine::rng::Rng;
use mutirao_state_machine::{Effect, LinkId, LogLevel, Outbox, Output, StateMachine};
use mutirao_wire::course::{Envelope, LoanState, Master, Party, Payload};
use mutirao_wire::time::{Time, micros};
use mutirao_wire::{Address, Attempt, Body, ServerId, quote};
pub use replies::{Asker, Seen};
pub use trials::Trials;
use uuid::Uuid;

/// How long a request waits for its answer.
pub const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// How often a request is sent at most.
pub const SENDS: u32 = 3;

/// The time between two heartbeats, and between two reports.
pub const BEAT: Duration = Duration::from_secs(10);

/// After this silence, three heartbeats are unanswered and the other end is lost.
pub const SILENCE: Duration = Duration::from_secs(35);

/// How long a task may run.
pub const TASK_TIME: Duration = Duration::from_secs(30);

/// All deadlines are checked at this pace, while there are any. The shortest is a second.
const CHECK: Duration = Duration::from_millis(250);

const STORE_AGAIN: Duration = Duration::from_secs(1);

/// What the operator has said about the class. A node works without any of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Settings {
    /// The masters of all manifests. One whose label is the name of this node is this node.
    pub masters: Vec<Master>,
    /// The workers of all manifests. A native worker whose name is such a label has that identity.
    pub workers: Vec<Party>,
    /// Further addresses that speak this generation.
    pub speakers: Vec<Address>,
    /// Where a master sends its reports.
    pub collector: Option<Master>,
}

impl Settings {
    pub fn master_at(&self, address: &Address) -> Option<&Master> {
        self.masters.iter().find(|master| master.address() == *address)
    }

    pub fn master_named(&self, label: &str) -> Option<&Master> {
        self.masters.iter().find(|master| master.party.node_label == label)
    }

    pub fn speaks(&self, address: &Address) -> bool {
        self.speakers.contains(address) || self.master_at(address).is_some()
    }

    /// Like [`Party::worker`], unless a manifest lists the worker.
    pub fn worker(&self, home: &Party, id: &ServerId, name: &str, choice: u8) -> Party {
        let party = home.worker(id, name, choice);
        self.workers.iter().find(|it| it.node_label == party.node_label).cloned().unwrap_or(party)
    }
}

/// Gives envelopes their ids and times.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Stamper {
    rng: Rng,
    /// A reading of the wall clock, and when it was taken.
    pub wall: (Duration, Time),
}

impl Stamper {
    pub fn new(seed: u64) -> Stamper {
        Stamper { rng: Rng::new(seed), wall: (Duration::ZERO, Time::ZERO) }
    }

    pub fn id(&mut self) -> Uuid {
        let bytes = Uuid::from_u64_pair(self.rng.next(), self.rng.next()).into_bytes();
        uuid::Builder::from_random_bytes(bytes).into_uuid()
    }

    /// Milliseconds since 1970.
    pub fn unix_ms(&self, now: Time) -> u64 {
        micros(self.wall.0 + now.since(self.wall.1)) / 1000
    }

    /// A message with a new `request_id`.
    pub fn stamp(&mut self, source: Party, destination: Party, payload: Payload, now: Time) -> Envelope {
        let message_id = self.id();
        let request_id = self.id();
        let timestamp_ms = self.unix_ms(now);
        Envelope { message_id, request_id, timestamp_ms, source, destination, payload, digest: Uuid::nil() }
    }
}

/// A worker that has registered on a link.
#[derive(Debug)]
pub struct Session {
    pub party: Party,
    pub epoch: u64,
    /// The loan of a guest.
    pub loan_id: Option<Uuid>,
    pub heard: Time,
    pub next_beat: Time,
    pub beats: u64,
    /// Its attempt, and when that is overdue.
    pub attempt: Option<(Attempt, Time)>,
    /// It gets no task before this time, because it has spoilt one.
    pub rests_until: Time,
    /// An order to leave, and when to repeat it.
    pub order: Option<(Envelope, Time)>,
}

/// A request that waits for the farm or the queue.
#[derive(Debug)]
pub enum Pending {
    Task(Asker),
    Submit(Asker, String),
    /// The `task_ack` to send once the job's state is durable.
    Ack(Asker, Box<Payload>),
    Nobody,
}

/// A peer that has answered in this generation.
#[derive(Debug)]
pub struct Neighbour {
    pub party: Party,
    /// The address of this node on the way there.
    pub own: Address,
}

/// What [`Course`] tells the rest of the node.
#[derive(Debug)]
pub enum Notice {
    /// The node must run its timers, and call [`Course::check_later`] if any remain.
    Check,
    /// The farm or the queue has answered, or never will.
    Resumed(Box<Pending>, Option<Body>),
    /// A request to another node has its answer, or has failed for this reason.
    Outcome(Box<Purpose>, Result<Box<Payload>, String>),
    /// The commit of this loan is durable, so its worker may leave.
    Committed(Uuid),
}

/// See the documentation of the module.
#[derive(Debug)]
pub struct Course {
    pub settings: Settings,
    pub stamper: Stamper,
    pub sessions: SortedMap<LinkId, Session>,
    pub neighbours: SortedMap<Address, Neighbour>,
    /// When to try this generation on links whose first heartbeat has no answer. `None`: peers are never tried.
    pub probes: Option<SortedMap<LinkId, Time>>,
    pub trials: Trials,
    /// When an offer of this master expires, or when to ask the owner about a borrowed worker that is not here.
    pub loans_due: SortedMap<Uuid, Time>,
    /// Since when the worker of an open borrowed loan is not here.
    pub missed_since: SortedMap<Uuid, Time>,
    pub next_report: Time,
    /// Whether the last report was delivered.
    pub was_reported: Option<bool>,
    /// Whether the driver stores the book.
    pub is_durable: bool,
    /// Whether messages go out while storing fails.
    pub goes_on_unstored: bool,
    /// Whether the last try to store the book has failed.
    is_failing: bool,
    book: Book,
    /// How many changes of the book there were, how many are being stored, and how many are stored.
    changes: u64,
    storing: Option<u64>,
    stored: u64,
    store_at: Time,
    /// Effects, each with the change that must be stored first.
    held: VecDeque<(u64, Effect<Notice>)>,
    replies: replies::Replies,
    requests: Requests<Purpose>,
    next_check: Option<Time>,
    out: Outbox<Notice>,
}

impl Course {
    pub fn new(settings: Settings, book: Book, seed: u64) -> Course {
        Course {
            settings,
            stamper: Stamper::new(seed),
            sessions: SortedMap::new(),
            neighbours: SortedMap::new(),
            probes: None,
            trials: Trials::default(),
            loans_due: SortedMap::new(),
            missed_since: SortedMap::new(),
            next_report: Time::ZERO,
            was_reported: None,
            is_durable: false,
            goes_on_unstored: false,
            is_failing: false,
            replies: replies::Replies::restored(&book),
            book,
            changes: 0,
            storing: None,
            stored: 0,
            store_at: Time::ZERO,
            held: VecDeque::new(),
            requests: Requests::new(exchanges::POLICY),
            next_check: None,
            out: Outbox::default(),
        }
    }

    pub fn book(&self) -> &Book {
        &self.book
    }

    /// The book, for a change that must be stored.
    pub fn edit(&mut self) -> &mut Book {
        self.changes += u64::from(self.is_durable);
        &mut self.book
    }

    /// The book, if it must be stored now. Call [`Course::stored`] afterwards.
    pub fn poll_book(&mut self, now: Time) -> Option<Book> {
        (self.stored < self.changes && self.storing.is_none() && self.store_at <= now).then(|| {
            self.storing = Some(self.changes);
            self.book.clone()
        })
    }

    pub fn stored(&mut self, result: Result<(), String>, now: Time) {
        let Some(changes) = self.storing.take() else { return };
        self.is_failing = result.is_err();
        if let Err(why) = result {
            let outcome = if self.goes_on_unstored {
                self.held.drain(..).for_each(|(_, effect)| self.out.push(effect));
                "this worker goes on without that"
            } else {
                "its messages wait until they can"
            };
            let text = format!("the loans of 2026/2 cannot be stored: {why}; {outcome}");
            self.out.log_limited(LogLevel::Warn, "failures to store the loans of 2026/2", text);
            self.store_at = now + STORE_AGAIN;
            return self.check_later(now);
        }
        self.stored = changes;
        let ready = self.held.partition_point(|(needed, _)| *needed <= changes);
        self.held.drain(..ready).for_each(|(_, effect)| self.out.push(effect));
    }

    /// Has an effect carried out when all changes so far are stored.
    pub fn when_stored(&mut self, effect: Effect<Notice>) {
        let must_wait = self.stored < self.changes && !(self.is_failing && self.goes_on_unstored);
        if must_wait { self.held.push_back((self.changes, effect)) } else { self.out.push(effect) }
    }

    /// Sends a message that is no answer.
    pub fn send(&mut self, link: LinkId, envelope: Envelope) {
        self.when_stored(trace("sent", &envelope));
        self.when_stored(Effect::Output(Output::Send { link, message: envelope.into() }));
    }

    /// The farm or the queue has answered a request, or never will. [`Notice::Resumed`] follows, after earlier effects.
    pub fn resume(&mut self, pending: Box<Pending>, answer: Option<Body>) {
        self.out.notice(Notice::Resumed(pending, answer));
    }

    /// The link on which this worker has registered.
    pub fn link_of(&self, worker: &ServerId) -> Option<LinkId> {
        let id: Uuid = worker.as_str().parse().ok()?;
        self.sessions.iter().find(|(_, session)| session.party.node_id == id).map(|(link, _)| *link)
    }

    pub fn check_later(&mut self, now: Time) {
        self.next_check.get_or_insert(now + CHECK);
    }
}

/// The line of the log that the course requires for each message. Routine messages appear only in the debug log.
pub fn trace<N>(way: &str, envelope: &Envelope) -> Effect<N> {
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
    let subject = format!("{} {way}", payload.kind());
    let text =
        format!("{subject}: {source} of {} to {destination}, request_id {request_id}: {content}", source.group_label);
    match level {
        LogLevel::Debug => Effect::Output(Output::Log { level, text }),
        _ => Effect::LogLimited { level, subject, text },
    }
}

impl StateMachine for Course {
    type Notice = Notice;

    fn deadline(&self) -> Option<Time> {
        self.next_check
    }

    fn tick(&mut self, now: Time) {
        if self.next_check.take_if(|due| *due <= now).is_some() {
            self.requests.tick(now);
            self.carry_out_requests(now);
            self.out.notice(Notice::Check);
            if self.stored < self.changes || self.purposes().next().is_some() {
                self.check_later(now);
            }
        }
    }

    fn excuse(&mut self, lost: Duration, now: Time) {
        self.sessions.values_mut().for_each(|session| session.heard = (session.heard + lost).min(now));
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Notice>> {
        Some(&mut self.out)
    }

    fn check_invariants(&self) {
        self.book.check_invariants();
        assert!(self.held.iter().all(|(needed, _)| *needed > self.stored), "nothing waits for a finished write");
    }
}
