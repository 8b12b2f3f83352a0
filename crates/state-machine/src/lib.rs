//! What all state machines share: the trait [`StateMachine`], the [`Input`] and [`Output`] of a node, its settings, the
//! stored records, and small collections.
//!
//! Something belongs here if machines of two crates need it. Like them, this crate uses only `wire`, and knows no
//! socket, clock, thread or source of randomness.

pub mod attempts;
pub mod balances;
pub mod config;
mod contract;
pub mod histogram;
pub mod links;
pub mod masters;
pub mod pages;
pub mod patience;
mod record;
pub mod refusals;
pub mod requests;
pub mod ring_map;
pub mod ring_set;
pub mod rng;
pub mod room;
pub mod unread;
pub mod worker_timing;

use std::net::SocketAddr;
use std::time::Duration;

pub use config::{Config, ConfigError, LoadConfig, PeerHint, QueueConfig, WorkerConfig};
pub use contract::{Effect, Outbox, StateMachine, Timer};
use mutirao_wire::{
    Address, Attempt, Datagram, Event, Json, MasterReport, Message, Permille, ServerId, ServiceName, ServiceOffer,
    Stream, Turn, Watch, WorkerView,
};
pub use record::{
    GroupWrite, JobEnd, JobNumber, JobSpec, JobWrite, Lineage, LogTicket, Membership, StoredGroup, StoredJob,
    StoredState,
};
pub use worker_timing::lost_after;

/// Up to this many masters, every peer and every member of a group gets regular heartbeats.
pub const FEW_MASTERS: usize = 8;

/// Maximum number of workers of one master. This is ten times what the largest classroom or office has.
pub const MAX_WORKERS: usize = 20_000;

/// The group that the library's `Member` names without ever founding it. It runs no jobs, so it gets no redirects.
pub const MEMBERS_GROUP: &str = "members";

/// The workers of a master, as shown to users.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FarmView {
    /// Own workers that are connected here.
    pub local: u64,
    /// Own workers that are lent to other masters.
    pub lent: u64,
    /// Workers of other masters that are here.
    pub borrowed: u64,
    /// The workers that are here, ordered by id. Cut off after the first ones if there are many.
    pub workers: Vec<WorkerView>,
}

/// A connection. Ids are never reused, so a late event of a closed connection cannot reach another one.
///
/// Ids of accepted connections are even. Ids of connections that this node opened are odd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId(pub u64);

impl LinkId {
    /// Stands for this node itself when it sends a request to its own group. No real connection has this id.
    #[doc(hidden)]
    pub const OWN: LinkId = links::LinkOwner::Node.link(0);

    /// Whether this node opened the connection.
    pub const fn is_outbound(self) -> bool {
        self.0 % 2 == 1
    }
}

/// The identity of this node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Identity {
    /// The durable id, a UUID v4.
    pub server_id: ServerId,
    /// `--name`: for people, 1 to 64 bytes. Default: the first eight characters of the id.
    pub name: String,
}

/// Something that happened to a node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Input {
    /// A connection was established. If this node opened it, the core speaks next. If it was accepted, the other side
    /// speaks next, and this input comes before its first message.
    LinkOpened {
        /// The connection.
        link: LinkId,
        /// The address of this end.
        local: SocketAddr,
        /// The address of the other end.
        remote: SocketAddr,
    },
    /// A connection that the core asked for could not be made: refused, unreachable, unknown name or timeout. The core
    /// tries again later.
    LinkRefused {
        /// The connection.
        link: LinkId,
        /// The reason, for people.
        reason: String,
    },
    /// An established connection was closed by the other side or failed. Not sent for connections that the core closed.
    /// The core opens a new one if it needs one.
    LinkClosed {
        /// The connection.
        link: LinkId,
        /// The reason, for people.
        reason: String,
    },
    /// A message arrived on a link whose session does not count requests, such as one that this node opened.
    Message {
        /// The connection.
        link: LinkId,
        /// The message.
        message: Message,
    },
    /// A message arrived whose turn must be given back by one [`Output::Answer`], which may come much later.
    Request {
        /// The connection.
        link: LinkId,
        /// The turn of the answer.
        turn: Turn,
        /// The message.
        message: Message,
    },
    /// On a link that this node opened, a line arrived that is not a valid answer. The core logs it.
    Stray {
        /// The connection.
        link: LinkId,
        /// The beginning of the line, for the log.
        line: String,
        /// What is wrong with the line, if it is an answer at all.
        wrong: Option<&'static str>,
    },
    /// On an accepted link, a line arrived that gets no answer, or only a refusal. The core logs some of these lines.
    Ignored {
        /// The connection.
        link: LinkId,
        /// The turn of the refusal, as in [`Input::Request`].
        turn: Option<Turn>,
        /// What is wrong with the line.
        why: &'static str,
        /// The beginning of the line, for the log.
        line: String,
        /// The refusal to send if the line is a request for workers. The core adds the id of this master.
        refusal: Option<Box<Message>>,
    },
    /// The event loop answered bare heartbeats by itself. The core only counts them.
    HeartbeatsAnswered {
        /// How many heartbeats.
        count: u64,
    },
    /// A datagram arrived.
    Datagram {
        /// The sender's address, which may be forged.
        from: SocketAddr,
        /// Its content.
        datagram: Datagram,
    },
    /// Every write up to this ticket is as durable as configured, except those that were reported as failed.
    Written {
        /// The last durable write.
        through: Ticket,
    },
    /// The writes from `from` to `through` failed together, and none of them is stored. The core rejects the jobs that
    /// were to be accepted with them, and repeats the other writes later.
    WriteFailed {
        /// The first failed write.
        from: Ticket,
        /// The last failed write.
        through: Ticket,
        /// The reason, for people.
        reason: String,
    },
    /// Every [`Output::WriteGroup`] up to this ticket is durable.
    GroupWritten {
        /// The last durable write.
        through: LogTicket,
    },
    /// The disk refuses to store the state of the group. The event loop keeps trying, and reports no write as durable
    /// meanwhile, so this node neither votes nor acknowledges. Sent once when the trouble begins, and once when it
    /// ends.
    GroupTrouble {
        /// The reason, for people. `None`: the disk works again.
        reason: Option<String>,
    },
    /// A run on this node has ended by itself, by its timeout, or because it was stopped. Sent once for each
    /// [`Output::Start`].
    Finished {
        /// The run.
        run: RunId,
        /// Its outcome.
        outcome: Outcome,
    },
    /// A run on this node printed something. Sent only for runs with [`Run::output`] set.
    Printed {
        /// The run.
        run: RunId,
        /// Standard output or standard error.
        stream: Stream,
        /// The bytes, at most [`mutirao_wire::MAX_OUTPUT_BYTES`].
        data: Vec<u8>,
        /// How many bytes the run had printed before, if its readers acknowledge output ([`Watch::Bytes`]).
        at: Option<u64>,
    },
    /// A client that watches the output of jobs has fallen behind, or has caught up.
    Reader {
        /// The connection.
        link: LinkId,
        /// Whether it has fallen behind.
        slow: bool,
    },
    /// The services that this node itself can run. Sent at the start and on each change.
    Offers(Vec<ServiceOffer>),
    /// A new measurement of CPU and memory.
    LoadSample(LoadSample),
    /// Whether an [`Output::Report`] was delivered, or the reason why not. The core logs changes, and sends the next
    /// report at its usual time. Not sent for a report that a newer one replaced.
    Reported(Result<(), String>),
    /// A command of the operator.
    Command(Command),
    /// The time of `Node::deadline` may have come.
    Tick,
}

/// One measurement of this machine, not averaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LoadSample {
    /// CPU use of the whole machine since the last sample.
    pub cpu: Permille,
    /// Memory use of the whole machine.
    pub memory: Permille,
}

/// A command of the operator of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Command {
    /// Stop: say goodbye to the peers, then emit [`Output::Stopped`]. A worker first finishes its running jobs, for at
    /// most [`WorkerConfig::grace`], and a master hands over its leadership. A second `Stop` ends it at once.
    Stop,
}

/// Something that the event loop must do for the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Output {
    /// Open a connection, then pass [`Input::LinkOpened`] or [`Input::LinkRefused`] with this id. Give up after
    /// `within`.
    Open {
        /// The id for the new connection.
        link: LinkId,
        /// The address to call.
        address: Address,
        /// The time limit for the attempt.
        within: Duration,
    },
    /// Send a message. Ignored if the link is gone.
    Send {
        /// The connection.
        link: LinkId,
        /// The message.
        message: Message,
    },
    /// Close this connection after everything sent before is written. Pass no more inputs for it.
    Close {
        /// The connection.
        link: LinkId,
    },
    /// Give back the turn of an [`Input::Request`]. Ignored if the link is gone.
    Answer {
        /// The connection.
        link: LinkId,
        /// The turn. The session keeps the answer until all earlier turns are given back.
        turn: Turn,
        /// The answer. `None`: the request has no answer.
        message: Option<Message>,
    },
    /// The answer of this turn comes later. Do not let later answers wait for it. It will be given back as
    /// [`Turn::ANY`].
    Postpone {
        /// The connection.
        link: LinkId,
        /// The turn.
        turn: Turn,
    },
    /// Make this durable, in the order of the tickets, then pass [`Input::Written`] or [`Input::WriteFailed`]. Never
    /// used if [`QueueConfig::durability`] is memory.
    Write {
        /// The number of the write: 1, 2, 3 ...
        ticket: Ticket,
        /// The content.
        write: Box<JobWrite>,
    },
    /// Make this durable, in the order of the tickets, then pass [`Input::GroupWritten`]. The write never fails, but
    /// takes as long as the disk refuses it, see [`Input::GroupTrouble`].
    WriteGroup {
        /// The number of the write: 1, 2, 3 ...
        ticket: LogTicket,
        /// The content.
        write: GroupWrite,
    },
    /// Run this on this node, then pass [`Input::Finished`].
    Start(Box<Run>),
    /// Stop this run: ask it to end, and kill it after two seconds. [`Input::Finished`] still follows.
    StopRun {
        /// The run.
        run: RunId,
    },
    /// The readers of this run have taken its output up to this byte, so it may print more.
    Taken {
        /// The run.
        run: RunId,
        /// All bytes before this one, counted like `at` of [`Input::Printed`].
        through: u64,
    },
    /// Send a datagram.
    Datagram {
        /// The receiver. `None`: everybody who listens for discovery (broadcast, multicast and this machine).
        to: Option<SocketAddr>,
        /// Its content.
        datagram: Datagram,
    },
    /// Send this report, with measurements of the machine added, to the supervisor, then pass [`Input::Reported`]. Drop
    /// it if the next report comes before it is sent.
    Report(Box<MasterReport>),
    /// An event for people and programs. The event loop shows it. The core itself sends it to the links that asked for
    /// `EVENTS`.
    Event(Event),
    /// A line for the log.
    Log {
        /// The importance of the line.
        level: LogLevel,
        /// The line.
        text: String,
    },
    /// The node has stopped and its goodbyes are sent. Write out what is queued, then exit.
    Stopped,
}

/// The number of a write to the job store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Ticket(pub u64);

/// One run of a service on this node. Ids are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RunId(pub u64);

/// Something to run on this node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Run {
    /// Its id.
    pub run: RunId,
    /// The service.
    pub service: ServiceName,
    /// The method of the service.
    pub method: ServiceName,
    /// The parameters.
    pub params: Json,
    /// The run is stopped after this time, and counts as failed.
    pub timeout: Duration,
    /// The job and attempt, with which the service can detect repeated work. `None`: a call.
    pub attempt: Option<Attempt>,
    /// Whether [`Input::Printed`] is wanted, and in which form.
    pub output: Watch,
}

/// How a run or an attempt ended.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// Success, with the result.
    Ok(Json),
    /// Failure.
    Failed {
        /// The reason in one sentence. For a crash, the exit reason and the end of standard error.
        detail: String,
        /// Further details from the service.
        result: Option<Json>,
        /// Whether another attempt may succeed.
        retry: bool,
    },
}

/// The importance of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LogLevel {
    /// Somebody should act.
    Warn,
    /// Worth knowing in normal operation.
    Info,
    /// Useful when looking for a fault.
    Debug,
}
