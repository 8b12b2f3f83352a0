//! Types shared by all state machines: the [`StateMachine`] trait, a node's [`Output`], its settings, the
//! stored records, and small collections.
//!
//! Code belongs here if state machines in at least two crates need it. Like those crates, this one depends only on
//! `wire` and `conventions`, and uses no sockets, clocks, threads or randomness.

pub mod attempts;
pub mod balances;
pub mod config;
mod contract;
pub mod course_state;
pub mod free_gpus;
pub mod free_resources;
pub mod grace_policy;
pub mod histogram;
pub mod links;
pub mod masters;
mod output;
pub mod paged_index;
pub mod processes;
mod record;
pub mod refusals;
pub mod requests;
pub mod ring_map;
pub mod ring_set;
pub mod rng;
pub mod time_requirement;
pub mod unacked_output;
pub mod value_record;
pub mod worker_timing;

use std::time::Duration;

pub use config::{Config, ConfigError, LoadConfig, PeerHint, QueueConfig, WorkerConfig};
pub use contract::{Effect, Outbox, StateMachine, Timer};
use mutirao_wire::cause::Cause;
use mutirao_wire::{Attempt, Json, Permille, ServerId, ServiceName, Watch, WorkerView};
pub use output::{FilePush, Output};
pub use record::{
    GroupWrite, GroupWriteSeq, JobEnd, JobNumber, JobSpec, JobWrite, Membership, RestoreHistory, StoredGroup,
    StoredJob, StoredState,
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

/// The sequence number of a write to the job store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct WriteSeq(pub u64);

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
    /// Whether and how to report the run's output with `Input::Printed`.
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
        /// The code for `detail`.
        cause: Cause,
    },
}

impl Outcome {
    /// The code of a failure, and [`Cause::Other`] for a success.
    pub fn cause(&self) -> Cause {
        match self {
            Outcome::Ok(_) => Cause::Other,
            Outcome::Failed { cause, .. } => *cause,
        }
    }

    /// Gives a failure this code. A success stays as it is.
    pub fn because(mut self, code: Cause) -> Outcome {
        if let Outcome::Failed { cause, .. } = &mut self {
            *cause = code;
        }
        self
    }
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
