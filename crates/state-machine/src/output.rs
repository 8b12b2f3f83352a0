//! [`Output`]: everything that a node asks of the event loop. An output is moved for every message, so large variants
//! are boxed.

use std::net::SocketAddr;
use std::time::Duration;

use mutirao_wire::credit::CreditTotals;
use mutirao_wire::gossip::Packet;
use mutirao_wire::{
    Address, Datagram, Event, JobId, JobOrder, MasterReport, Message, RequestSeq, ServiceName, SetName,
};

use crate::course_state::CourseState;
use crate::masters::ExpectedMaster;
use crate::processes::ProcessCommand;
use crate::value_record::ValueBatch;
use crate::{GroupWrite, GroupWriteSeq, JobWrite, LinkId, LogLevel, Run, RunId, WriteSeq};

/// An action that the event loop must perform for the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Output {
    /// Open a connection, then pass `Input::LinkOpened` or `Input::LinkRefused` with this id. Give up after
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
    /// Complete an `Input::Request`, with or without an answer. Ignored if the link has closed.
    Answer {
        /// The connection.
        link: LinkId,
        /// The request's sequence number. The session holds the answer back until all earlier requests are completed.
        seq: RequestSeq,
        /// The answer. `None`: the request has no answer.
        message: Option<Message>,
    },
    /// This request will be answered out of order, so the answers to later requests must not wait for it. Its own
    /// answer will carry the sequence number [`RequestSeq::ANY`].
    Postpone {
        /// The connection.
        link: LinkId,
        /// The request's sequence number.
        seq: RequestSeq,
    },
    /// Persist this change to a job, in the order of the sequence numbers, then pass `Input::Written` or
    /// `Input::WriteFailed`. Never used if
    /// [`QueueConfig::durability`](crate::QueueConfig::durability) is memory.
    Write {
        /// The sequence number of the write, starting at 1.
        seq: WriteSeq,
        /// The change to persist.
        write: Box<JobWrite>,
    },
    /// Persist this change to the group's Raft state, in the order of the sequence numbers, then pass
    /// `Input::GroupWritten`. The write never fails: it is retried for as long as the disk returns errors, see
    /// `Input::GroupTrouble`.
    WriteGroup {
        /// The sequence number of the write, starting at 1.
        seq: GroupWriteSeq,
        /// The change to persist.
        write: GroupWrite,
    },
    /// Start a run on this node, and pass `Input::Finished` when it ends.
    Start(Box<Run>),
    /// Stop this run: ask it to end, and kill it after two seconds. `Input::Finished` still follows.
    StopRun {
        /// The run.
        run: RunId,
    },
    /// Flow control: the clients that watch this run's output have acknowledged it up to `through`, so the run may
    /// print more.
    Taken {
        /// The run.
        run: RunId,
        /// All bytes before this offset are acknowledged. It is counted like `at` in `Input::Printed`.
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
    /// `Input::Reported`. An unsent report is dropped when the next one arrives.
    Report(Box<MasterReport>),
    /// A cluster event for the event loop to display. The core itself sends it to the links that subscribed with
    /// `EVENTS`.
    Event(Box<Event>),
    /// A line for the log.
    Log {
        /// The severity.
        level: LogLevel,
        /// The line.
        text: String,
    },
    /// The node has stopped and notified its peers. Flush any queued output, then exit.
    Stopped,
    /// Send this gossip datagram, on a best-effort basis. Emitted only if UDP is enabled.
    Packet(SocketAddr, Box<Packet>),
    /// Persist these shared values atomically, then pass `Input::ValuesStored`.
    StoreValues(ValueBatch),
    /// The client watching shared values on this link has fallen too far behind, and has been sent an error. Close the
    /// link, then pass `Input::LinkClosed`.
    DropWatcher(LinkId),
    /// Persist the state of the course protocol (generation 2026/2), then pass `Input::CourseStateStored`.
    StoreCourseState(Box<CourseState>),
    /// Save the lending credit in the background; nothing waits for it. Never used without `Startup::credit`.
    StoreCredit(Vec<CreditTotals>),
    /// Make a durable copy of the stored consensus group state, then pass `Input::GroupArchived`.
    ArchiveGroup,
    /// This master, restored from a backup, has caught up with its group. Its next start need not wait for the group
    /// again.
    CaughtUp,
    /// Store in the background which masters have answered at the configured addresses, for
    /// `Startup::expected_masters`.
    StoreExpectedMasters(Vec<(Address, ExpectedMaster)>),
    /// Carry out this command for the app instance process with this number.
    Process(u64, ProcessCommand),
    /// Copy the complete files of a set to another master, then pass `Input::FilesPushed`.
    PushFiles(Box<FilePush>),
    /// Delete this file set, unless `CoreView::file_sets_in_use` still lists it.
    ReleaseFiles(ServiceName),
    /// Find the large inputs of these jobs, then pass `Input::InputsFound`. Only used after `Input::Cached`.
    LookUpInputs(Vec<JobId>),
    /// Fetch the inputs of this job into the worker's cache, because it will probably start soon.
    Prefetch(Box<JobOrder>),
    /// Raise the time limit of this run, and its memory limit in bytes.
    RaiseLimits(RunId, Duration, Option<u64>),
}

/// A transfer of a file set to another master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FilePush {
    /// The file set to copy.
    pub set: SetName,
    /// The address of the receiving master.
    pub to: Address,
}
