//! [`Input`]: everything that the event loop tells a node. An input is moved for every message, so large variants are
//! boxed.

use std::net::SocketAddr;
use std::time::Duration;

use mutirao_loans::slots::NeighbourGrant;
use mutirao_scheduler::InputContent;
#[cfg(doc)]
use mutirao_state_machine::Output;
use mutirao_state_machine::processes::ProcessEvent;
use mutirao_state_machine::{Command, FilePush, GroupWriteSeq, LinkId, LoadSample, Outcome, RunId, WriteSeq};
use mutirao_wire::course::Envelope;
use mutirao_wire::gossip::{Packet, WebServer};
use mutirao_wire::{
    Address, Attempt, AttemptProgress, Datagram, ErrorAnswer, Message, RequestId, RequestSeq, ServiceOffer, Stream,
};
use mutirao_worker::{LendingBlock, WorkerAdjustment};

use super::{FileEvent, LoginAnnouncement, ServiceCall};

/// An event that the event loop passes to the node.
#[derive(Clone, Debug)]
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
        /// Whether the host has answered that nothing listens at the address.
        is_port_closed: bool,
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
    /// (`seq`), possibly much later.
    Request {
        /// The connection.
        link: LinkId,
        /// The request's sequence number, which the answer must carry.
        seq: RequestSeq,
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
        seq: Option<RequestSeq>,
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
        through: WriteSeq,
    },
    /// All job store writes from `from` to `through` failed. The core rejects any new jobs that they were to store, and
    /// retries the other writes later.
    WriteFailed {
        /// The first failed write.
        from: WriteSeq,
        /// The last failed write.
        through: WriteSeq,
        /// The human-readable reason.
        reason: String,
    },
    /// Every [`Output::WriteGroup`] up to the sequence number `through` is durable.
    GroupWritten {
        /// The last durable write.
        through: GroupWriteSeq,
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
    /// A run on this node printed something. Sent only for runs with `Run::output` set.
    Printed {
        /// The run.
        run: RunId,
        /// Standard output or standard error.
        stream: Stream,
        /// The bytes, at most [`mutirao_wire::MAX_OUTPUT_BYTES`].
        data: Vec<u8>,
        /// The offset of `data` in the run's output. `None` unless the clients that watch the output acknowledge what
        /// they receive (`Watch::Bytes`).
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
    /// A timer tick: [`Core::deadline`](super::Core::deadline) may have passed.
    Tick,
    /// Signals that no further input is waiting. The core now does its deferred work: it assigns jobs, and requests the
    /// writes and transfers that it has collected. Pass it before [`Core::deadline`](super::Core::deadline).
    /// Extra ones do no harm.
    Settle,
    /// The time since 1970. A master needs it for fencing tokens, schedules and versions. The wall clock may jump.
    WallClock(Duration),
    /// A gossip datagram has arrived.
    Packet(Box<Packet>),
    /// Add a peer at this address, as if it had been configured.
    AddPeer(Box<Address>),
    /// Send this request to a master to which there is no link. It may be sent twice. The answer or error is delivered
    /// on the event loop's internal link.
    AskDistant(Box<(Address, Message)>),
    /// The healthy web servers that are registered with this node, to be announced to the cluster.
    WebServers(Vec<WebServer>),
    /// The result of [`Output::StoreValues`].
    ValuesStored(Result<(), String>),
    /// The link of a `WATCH` client, listed by `CoreView::watchers_behind`, is writable. The core sends that client
    /// its next change, if there is one.
    WatcherWritable(LinkId),
    /// The result of [`Output::StoreCourseState`].
    CourseStateStored(Result<(), String>),
    /// The result of [`Output::ArchiveGroup`].
    GroupArchived(Result<(), String>),
    /// Reports how the peer on this loopback port listens. `is_closed` is true if it is known to accept no connections
    /// from other machines.
    LocalPeer { port: u16, is_closed: bool },
    /// An unauthorised request in the course protocol (generation 2026/2) has arrived. The caller has already decided
    /// to refuse it, and the core only formats the refusal.
    Forbidden(Box<ForbiddenRequest>),
    /// A master from another cluster has authenticated on this inbound link. Pass this before its first message.
    Neighbour(LinkId, Box<NeighbourGrant>),
    /// The peer on this link must neither send nor get commands, because this node has no secret and the peer is not
    /// known to belong to its account. Pass this before the link's first message.
    OtherAccount(LinkId),
    /// An additional master for this worker to try while it is disconnected.
    AddMaster(Box<Address>),
    /// From now on, keep connecting to the neighbour at this address, and give it these permissions. `None` means stop
    /// connecting to it.
    ConnectNeighbour(Box<(Address, Option<NeighbourGrant>)>),
    /// A login node announces that it can start workers for this master.
    Announce(Box<LoginAnnouncement>),
    /// The token on this link is revoked. Pass it before the link is closed.
    Revoked(LinkId),
    /// The access of the neighbour with this name has been revoked.
    NeighbourRevoked(String),
    /// The neighbour at this address has revoked this master's token.
    RevokedByNeighbour(Box<Address>),
    /// A master has refused this worker's token as revoked, and there is no other token.
    OwnTokenRevoked,
    /// An event from the app instance process with this number.
    Process(u64, ProcessEvent),
    /// The output of a job's command so far.
    Progress(Box<AttemptProgress>),
    /// The command of this run has ended, and the next job may start while its outputs are delivered.
    ReleaseSlots(RunId),
    /// The machine's lending policy forbids lending this worker. `None` allows lending again.
    RestrictLending(Option<LendingBlock>),
    /// The users whose jobs are exempt from the machine's lending policy. With `None`, the policy applies only to other
    /// masters' jobs.
    Owners(Option<Vec<String>>),
    /// The number of cores that the machine's owner is not using, and that sandboxed guest jobs may use. `None` means
    /// all.
    FreeCores(Option<u32>),
    /// The owner of this machine changes its worker's settings.
    Adjust(Box<WorkerAdjustment>),
    /// Do not wait for running jobs during the current or next shutdown.
    SkipGracePeriod,
    /// A local service makes a call. Exactly one answer follows on [`super::SERVICES_LINK`].
    ServiceCall(Box<ServiceCall>),
    /// The result of [`Output::PushFiles`]. On success, the files are durable on the other master.
    FilesPushed(Box<FilePush>, Result<(), String>),
    /// An event concerning the files of one of this master's attempts.
    Files(Box<Attempt>, FileEvent),
    /// The worker that is running this attempt has these input files in its cache.
    Cached(Box<(Attempt, Vec<InputContent>)>),
    /// The answer to [`Output::LookUpInputs`]: the large input files of each job, in the order requested. It may
    /// stop early, but must cover at least the first job.
    InputsFound(Vec<Vec<InputContent>>),
}

/// An unauthorised request in the course protocol.
#[derive(Clone, Debug)]
pub struct ForbiddenRequest {
    /// The link on which the request arrived.
    pub link: LinkId,
    /// The request's sequence number on its link, as in [`Input::Request`].
    pub seq: Option<RequestSeq>,
    /// The request's `ID`, to be echoed in the refusal.
    pub id: Option<RequestId>,
    /// The envelope of the refused request.
    pub request: Envelope,
    /// The reason for the refusal.
    pub error: ErrorAnswer,
}
