//! Types shared by all state machines: the [`StateMachine`] trait, a node's [`Input`] and [`Output`], its settings, the
//! stored records, and small collections.
//!
//! A *run* is one execution of a job or call on this node.
//!
//! Code belongs here if state machines in at least two crates need it. Like those crates, this one depends only on
//! `wire` and `conventions`, and uses no sockets, clocks, threads or randomness.

pub mod attempts;
pub mod balances;
pub mod config;
mod contract;
pub mod free_gpus;
pub mod free_resources;
pub mod grace_policy;
pub mod histogram;
pub mod links;
pub mod masters;
pub mod paged_index;
mod record;
pub mod refusals;
pub mod requests;
pub mod ring_map;
pub mod ring_set;
pub mod rng;
pub mod time_requirement;
pub mod unacked_output;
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
    GroupWrite, JobEnd, JobNumber, JobSpec, JobWrite, LogTicket, Membership, RestoreHistory, StoredGroup, StoredJob,
    StoredState,
};
pub use worker_timing::lost_after;

/// With up to this many masters, every peer and every group member gets regular heartbeats. Larger clusters send fewer.
pub const FULL_MESH_LIMIT: usize = 8;

/// Maximum number of workers per master: ten times the size of the largest classroom or office.
pub const MAX_WORKERS: usize = 20_000;

/// The group name of nodes started with the library's `Member` builder. These nodes never create a consensus group and
/// run no jobs, so requests are not redirected to them.
pub const MEMBERS_GROUP: &str = "members";

/// The workers of a master, as shown to users.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FarmView {
    /// The number of this master's own workers that are connected to it.
    pub local: u64,
    /// The number of this master's own workers that are lent to other masters.
    pub lent: u64,
    /// The number of workers borrowed from other masters.
    pub borrowed: u64,
    /// The workers currently at this master, ordered by id. A long list is truncated.
    pub workers: Vec<WorkerView>,
}

/// Identifies a connection. Ids are never reused, so a late event for a closed connection cannot affect another one.
///
/// Inbound connections have even ids, and outbound connections odd ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId(pub u64);

impl LinkId {
    /// A virtual link for the requests that this node sends to its own group. No real connection has this id.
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
    /// `--name`: the display name, 1 to 64 bytes. Default: the first eight characters of the id.
    pub name: String,
}

/// An event that the event loop passes to the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Input {
    /// A connection was established. On an outbound connection, the core sends first. On an accepted one, the peer
    /// sends first, and this input precedes its first message.
    LinkOpened {
        /// The connection.
        link: LinkId,
        /// The local address.
        local: SocketAddr,
        /// The remote address.
        remote: SocketAddr,
    },
    /// An outbound connection attempt failed: refused, unreachable, unresolved or timed out. The core retries later.
    LinkRefused {
        /// The connection.
        link: LinkId,
        /// The human-readable reason.
        reason: String,
    },
    /// An established connection was closed by the other side or failed. Not sent for connections that the core closed.
    /// The core opens a new one if it needs one.
    LinkClosed {
        /// The connection.
        link: LinkId,
        /// The human-readable reason.
        reason: String,
    },
    /// A message without a request sequence number arrived, for example on an outbound link. Numbered requests arrive
    /// as `Input::Request`.
    Message {
        /// The connection.
        link: LinkId,
        /// The message.
        message: Message,
    },
    /// A request arrived. It must be completed by exactly one [`Output::Answer`] with the same sequence number
    /// (`turn`), possibly much later.
    Request {
        /// The connection.
        link: LinkId,
        /// The request's sequence number, which the answer must carry.
        turn: Turn,
        /// The message.
        message: Message,
    },
    /// A line that is not a valid answer arrived on an outbound link. The core logs it.
    Stray {
        /// The connection.
        link: LinkId,
        /// The beginning of the line, for the log.
        line: String,
        /// Why the line is invalid, if it resembles an answer.
        wrong: Option<&'static str>,
    },
    /// A line on an inbound link is being ignored or refused. The core logs some of these lines.
    Ignored {
        /// The connection.
        link: LinkId,
        /// The sequence number with which to send `refusal`, as in [`Input::Request`].
        turn: Option<Turn>,
        /// Why the line is ignored.
        why: &'static str,
        /// The beginning of the line, for the log.
        line: String,
        /// The refusal to send if the line is a request to borrow workers. The core adds the id of this master.
        refusal: Option<Box<Message>>,
    },
    /// The event loop has answered some heartbeats itself, as a fast path for those that carry no fields. The core only
    /// counts them.
    HeartbeatsAnswered {
        /// The number of heartbeats answered.
        count: u64,
    },
    /// A datagram arrived.
    Datagram {
        /// The sender's address, which may be forged.
        from: SocketAddr,
        /// The decoded datagram.
        datagram: Datagram,
    },
    /// Every job store write up to the sequence number `through` is as durable as configured, except those that were
    /// reported as failed.
    Written {
        /// The last durable write.
        through: Ticket,
    },
    /// All job store writes from `from` to `through` failed. The core rejects any new jobs that they were to store, and
    /// retries the other writes later.
    WriteFailed {
        /// The first failed write.
        from: Ticket,
        /// The last failed write.
        through: Ticket,
        /// The human-readable reason.
        reason: String,
    },
    /// Every [`Output::WriteGroup`] up to the sequence number `through` is durable.
    GroupWritten {
        /// The last durable write.
        through: LogTicket,
    },
    /// The group's state cannot be written to disk. The event loop keeps retrying and reports no write as durable
    /// meanwhile, so this node neither votes nor acknowledges entries. Sent once when the failure begins and once when
    /// it ends.
    GroupTrouble {
        /// The human-readable reason. `None`: the disk works again.
        reason: Option<String>,
    },
    /// A run on this node has finished, timed out or been stopped. Sent once for each [`Output::Start`].
    Finished {
        /// The run.
        run: RunId,
        /// How the run ended.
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
        /// The offset of `data` in the run's output. `None` unless the clients that watch the output acknowledge what
        /// they receive ([`Watch::Bytes`]).
        at: Option<u64>,
    },
    /// A client that watches the output of jobs has fallen behind, or has caught up.
    Reader {
        /// The connection.
        link: LinkId,
        /// Whether the client has fallen behind.
        slow: bool,
    },
    /// The services that this node itself can run. Sent at the start and on each change.
    Offers(Vec<ServiceOffer>),
    /// A new measurement of CPU and memory.
    LoadSample(LoadSample),
    /// The result of delivering an [`Output::Report`]. The core logs a change between results, and sends the next
    /// report on schedule. Not sent for a report that a newer one replaced before delivery.
    Reported(Result<(), String>),
    /// An operator command.
    Command(Command),
    /// A timer tick: `Node::deadline` may have passed.
    Tick,
}

/// A single sample of this machine's CPU and memory use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LoadSample {
    /// CPU use of the whole machine since the last sample.
    pub cpu: Permille,
    /// Memory use of the whole machine.
    pub memory: Permille,
}

/// An operator's command to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Command {
    /// Shut down: notify the peers, then emit [`Output::Stopped`]. A worker first waits up to [`WorkerConfig::grace`]
    /// for its running jobs, and a master hands over its leadership. A second `Stop` stops the node immediately.
    Stop,
}

/// An action that the event loop must perform for the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Output {
    /// Open a connection, then pass [`Input::LinkOpened`] or [`Input::LinkRefused`] with this id. Give up after
    /// `within`.
    Open {
        /// The id for the new connection.
        link: LinkId,
        /// The address to connect to.
        address: Address,
        /// The connection timeout.
        within: Duration,
    },
    /// Send a message. Ignored if the link is gone.
    Send {
        /// The connection.
        link: LinkId,
        /// The message.
        message: Message,
    },
    /// Flush and close this connection. Pass no more inputs for it.
    Close {
        /// The connection.
        link: LinkId,
    },
    /// Complete an [`Input::Request`], with or without an answer. Ignored if the link has closed.
    Answer {
        /// The connection.
        link: LinkId,
        /// The request's sequence number. The session holds the answer back until all earlier requests are completed.
        turn: Turn,
        /// The answer. `None`: the request has no answer.
        message: Option<Message>,
    },
    /// This request will be answered out of order, so the answers to later requests must not wait for it. Its own
    /// answer will carry the sequence number [`Turn::ANY`].
    Postpone {
        /// The connection.
        link: LinkId,
        /// The request's sequence number.
        turn: Turn,
    },
    /// Persist this change to a job, in the order of the sequence numbers, then pass [`Input::Written`] or
    /// [`Input::WriteFailed`]. Never used if [`QueueConfig::durability`] is memory.
    Write {
        /// The sequence number of the write, starting at 1.
        ticket: Ticket,
        /// The change to persist.
        write: Box<JobWrite>,
    },
    /// Persist this change to the group's Raft state, in the order of the sequence numbers, then pass
    /// [`Input::GroupWritten`]. The write never fails: it is retried for as long as the disk returns errors, see
    /// [`Input::GroupTrouble`].
    WriteGroup {
        /// The sequence number of the write, starting at 1.
        ticket: LogTicket,
        /// The change to persist.
        write: GroupWrite,
    },
    /// Start a run on this node, and pass [`Input::Finished`] when it ends.
    Start(Box<Run>),
    /// Stop this run: ask it to end, and kill it after two seconds. [`Input::Finished`] still follows.
    StopRun {
        /// The run.
        run: RunId,
    },
    /// Flow control: the clients that watch this run's output have acknowledged it up to `through`, so the run may
    /// print more.
    Taken {
        /// The run.
        run: RunId,
        /// All bytes before this offset are acknowledged. It is counted like `at` in [`Input::Printed`].
        through: u64,
    },
    /// Send a datagram.
    Datagram {
        /// The destination. `None` sends to all discovery listeners (broadcast, multicast and this machine).
        to: Option<SocketAddr>,
        /// The datagram to send.
        datagram: Datagram,
    },
    /// Add this machine's metrics to the report, send it to the course's report server (`--supervisor`), then pass
    /// [`Input::Reported`]. An unsent report is dropped when the next one arrives.
    Report(Box<MasterReport>),
    /// A cluster event for the event loop to display. The core itself sends it to the links that subscribed with
    /// `EVENTS`.
    Event(Event),
    /// A line for the log.
    Log {
        /// The severity.
        level: LogLevel,
        /// The line.
        text: String,
    },
    /// The node has stopped and notified its peers. Flush any queued output, then exit.
    Stopped,
}

/// The sequence number of a write to the job store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Ticket(pub u64);

/// Identifies one execution of a service method on this node. Ids are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RunId(pub u64);

/// A request to run a service method on this node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Run {
    /// The id of the run.
    pub run: RunId,
    /// The service.
    pub service: ServiceName,
    /// The method of the service.
    pub method: ServiceName,
    /// The parameters.
    pub params: Json,
    /// The run is stopped after this time, and counts as failed.
    pub timeout: Duration,
    /// The job and attempt, which let the service detect duplicate work. `None` for a call.
    pub attempt: Option<Attempt>,
    /// Whether and how to report the run's output with [`Input::Printed`].
    pub output: Watch,
    /// Where the attempt's inputs and outputs are, if it has any.
    pub files: Option<std::sync::Arc<mutirao_wire::files::FileInstructions>>,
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

/// The severity of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LogLevel {
    /// A problem that needs attention.
    Warn,
    /// Information about normal operation.
    Info,
    /// Detail for troubleshooting.
    Debug,
}
