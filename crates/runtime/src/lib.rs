//! Runs a node: event loop, connections, clock and threads around the state machines of `core`.
//!
//! One thread runs the event loop: it reads sockets, passes the decoded messages to the core, carries out the core's
//! outputs, and writes to sockets. It never blocks. Other threads measure the machine, look up names, write files,
//! run services and send reports to the supervisor.
//!
//! ```text
//!   lib          the public interface: Listener, Settings, Watcher, run, start
//!   launch       everything that a node starts with: NodeLaunch, its storage and ProtocolConfig
//!   event_loop   waits, reads, fires timers, drives the core, writes; messages from other threads
//!   sockets      accepts, opens, reads, writes and closes TCP connections, with or without TLS
//!   access       authenticates connections and checks permissions
//!   expiry       metrics of tokens and certificates that expire soon
//!   web          HTTP connections, and the requests to other nodes that they cause
//!   dashboard    collects the state of the cluster for its viewers; the port of a supervisor
//!   datagrams    discovery of masters, and gossip
//!   disk         interfaces to the threads that store jobs, the group, history and values
//!   work         runs services and app instances, and collects their output
//!   supervisor   sends a master's reports, on a thread of its own
//!   hook         runs the command of `--on-event`
//!   metrics      Prometheus metrics
//!   host         measures this machine
//!   limits       all limits, with their reasons
//!   os           differences between operating systems
//! ```

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

use mutirao_group::{AgreementConfig, GroupStanding};
use mutirao_loans::whole::LoanConfig;
use mutirao_state_machine::{Config, ConfigError, FarmView, Identity, StoredGroup, StoredJob};
use mutirao_store::Writer;
use mutirao_wire::{DialectMemory, Event, LoadAnswer, NodeEntry};
use ring::rand::{SecureRandom, SystemRandom};

mod access;
mod dashboard;
mod datagrams;
mod disk;
mod event_loop;
pub mod expiry;
pub mod hook;
mod host;
mod launch;
mod limits;
pub mod metrics;
pub mod os;
mod security;
mod sockets;
mod supervisor;
mod web;
mod work;

#[cfg(test)]
mod tests;

pub use access::NeighbourLogin;
pub use dashboard::class;
pub use datagrams::discovery::Discovery;
pub use disk::stores::{GroupAtRest, GroupLog, GroupNote, Jobs, JobsAtRest, StoreNote, TellGroup, TellStored};
pub use event_loop::in_process;
pub use host::lending_policy;
pub use launch::{NodeLaunch, ProtocolConfig, StorageConfig};
pub use mutirao_service::{Services, ServicesAtRest};
pub use os::PollAlarm;
pub use security::Security;
pub use sockets::listener;
pub use sockets::listener::Listener;
pub use supervisor::{ReportOptions, Supervisor, Tls, TlsError};
pub use work::instances;

/// The log target of the event loop and the core. It begins with the library's name, so that one filter covers all
/// targets.
const LOG: &str = "mutirao::node";

/// The settings with which a node is started.
pub struct Settings {
    /// The settings of the core. `bind` and `supervisor` are replaced by the addresses of the listener and of the
    /// supervisor below.
    pub config: Config,
    /// The identity of this node.
    pub identity: Identity,
    /// Seed for the core's random numbers (jitter).
    pub seed: u64,
    /// The known dialects of peers.
    pub dialects: DialectMemory,
    /// Stores newly learnt dialects; `None` with `--ephemeral`.
    pub writer: Option<Writer>,
    /// The boot number: how many times this node has started with this identity, including this start. It is never
    /// reused, and is 1 if nothing is stored.
    pub boot: u32,
    /// The stored jobs of earlier runs, in the order of their numbers.
    pub stored: Vec<StoredJob>,
    /// Stores jobs. `None` if the core keeps them in memory.
    pub jobs: Option<Box<dyn JobsAtRest>>,
    /// The stored state of the node's group. `None` for a worker, or if nothing was loaded.
    pub stored_group: Option<StoredGroup>,
    /// Stores the state of the group. `None` if the node takes part in no group.
    pub group: Option<Box<dyn GroupAtRest>>,
    /// Settings of the consensus between the masters of the group.
    pub agreement: AgreementConfig,
    /// Settings for lending and borrowing workers. `None` for a worker, or a master that does neither.
    pub loans: Option<LoanConfig>,
    /// How long a master that is asked to stop may continue its jobs. With zero, it only hands over its leadership.
    pub stop_grace: Duration,
    /// Unpredictable bytes from the operating system, from which the group's keys and challenges are derived.
    /// [`Settings::new`] draws them.
    pub entropy: [u8; 32],
    /// Runs services. `None` if this node runs none.
    pub services: Option<Box<dyn ServicesAtRest>>,
    /// Answers discovery (master) or asks for masters (worker). `None` for neither.
    pub discovery: Option<Discovery>,
    /// The supervisor that receives a master's reports. `None` for a worker, or if there is no supervisor.
    pub supervisor: Option<Supervisor>,
}

impl Settings {
    /// Settings for a node that stores nothing, runs no services and uses no discovery.
    ///
    /// # Panics
    ///
    /// If the operating system has no random bytes.
    pub fn new(config: Config, identity: Identity, seed: u64) -> Settings {
        Settings {
            config,
            identity,
            seed,
            dialects: DialectMemory::default(),
            writer: None,
            boot: 1,
            stored: Vec::new(),
            jobs: None,
            stored_group: None,
            group: None,
            agreement: AgreementConfig::default(),
            loans: None,
            stop_grace: Duration::ZERO,
            entropy: entropy().expect("the operating system has random bytes"),
            services: None,
            discovery: None,
            supervisor: None,
        }
    }
}

/// Stops a node from any thread, even one that is still starting.
#[derive(Clone, Debug, Default)]
pub struct ShutdownHandle(Arc<OnceLock<event_loop::mailbox::Stopper>>);

impl ShutdownHandle {
    fn set(&self, stopper: event_loop::mailbox::Stopper) {
        self.0.set(stopper).expect("a listener serves one node");
    }

    /// Stops the node immediately, without notifying its peers. Blocks until the event loop has been set up.
    pub fn force(&self) {
        let stopper = self.0.wait();
        stopper.stop();
        stopper.stop();
    }
}

/// Random bytes from the operating system, for keys; `None` if it has none.
pub fn entropy() -> Option<[u8; 32]> {
    let mut bytes = [0; 32];
    SystemRandom::new().fill(&mut bytes).ok()?;
    Some(bytes)
}

/// A random number from the operating system. Its two highest bits are fixed.
fn random() -> u64 {
    uuid::Uuid::new_v4().as_u64_pair().1
}

/// An observer of the node's state and events. It is called on the event loop, so it must never block.
pub trait Watcher {
    /// Reports the registry, as `NODES` returns it, and the load of this node. Called every interval; the first call
    /// comes after at most a second.
    ///
    /// `group` is this node's role in its consensus group, or `None` if it takes no part in consensus.
    fn registry(&mut self, identity: &Identity, load: &LoadAnswer, group: Option<GroupStanding>, nodes: &[NodeEntry]);
    /// Reports the workers of a master before each registry report. Does nothing by default.
    fn farm(&mut self, _farm: FarmView) {}
    /// Called in each loop iteration, before the events, once the node has begun to use consensus features.
    #[doc(hidden)]
    fn agreement_is_used(&mut self) {}
    /// Like `agreement_is_used`, but also called if somebody has only asked who leads, or the leader has changed.
    #[doc(hidden)]
    fn leader_is_of_interest(&mut self) {}
    /// Called before each `registry` on a master, with the reason why no other master lends workers for the waiting
    /// jobs. `None` if there are no such jobs.
    #[doc(hidden)]
    fn unassisted_reason(&mut self, _why: Option<String>) {}
    /// Called before `registry` if the registry is empty, with the peers that were left out of it because they answer
    /// with this node's own id.
    #[doc(hidden)]
    fn duplicate_ids(&mut self, _addresses: Vec<mutirao_wire::Address>) {}
    /// Whether the watcher displays live state, and so also wants the registry right after the start and after each
    /// change.
    #[doc(hidden)]
    fn is_live(&self) -> bool {
        false
    }
    /// Replaces [`Watcher::event`] for a lost quorum and, if the watcher is live, for all other events except job
    /// completions. `entry` adds the names of the nodes.
    #[doc(hidden)]
    fn named_event(&mut self, event: &Event, _entry: mutirao_wire::HistoryEntry) {
        self.event(event);
    }
    /// Reports an event.
    fn event(&mut self, event: &Event);
}

/// Lets a closure act as a watcher that receives only events.
impl<F: FnMut(&Event)> Watcher for F {
    fn registry(&mut self, _: &Identity, _: &LoadAnswer, _: Option<GroupStanding>, _: &[NodeEntry]) {}

    fn event(&mut self, event: &Event) {
        self(event);
    }
}

/// Why the node cannot listen. Nothing was started.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Another process uses the port. Choose another port, or stop that process.
    #[error("port taken: another process listens on {0}")]
    Taken(SocketAddr),
    /// The address does not belong to this machine or is not allowed, or only connections hold the port. In that case,
    /// the error's kind is `AddrInUse`, and a later attempt may succeed.
    #[error("cannot listen on {0}: {1}")]
    Other(SocketAddr, io::Error),
}

impl BindError {
    /// Whether the port is in use, by a listener or by connections.
    #[doc(hidden)]
    pub fn is_port_taken(&self) -> bool {
        match self {
            BindError::Taken(_) => true,
            BindError::Other(_, error) => error.kind() == io::ErrorKind::AddrInUse,
        }
    }
}

/// An error that stopped a node.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The settings contradict each other.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The stored group state is inconsistent.
    #[error(
        "the stored state of the group cannot be used: {0}; start once with --fresh to discard it and join as a new member"
    )]
    Group(String),
    /// The operating system refused something that the event loop needs.
    #[error("event loop: {0}")]
    Io(#[from] io::Error),
}

/// How a node ended after a request to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The node notified its peers and sent pending answers, as far as possible within 800 ms. A worker had its grace
    /// period before that.
    Graceful,
    /// The node received a second stop request and exited immediately.
    Forced,
}

/// Runs a node until SIGINT, SIGTERM, SIGHUP or Ctrl-C tells it to stop. A second signal ends it at once.
///
/// # Errors
/// [`RunError::Config`] if the settings contradict each other, [`RunError::Group`] if the stored state of the group
/// does, [`RunError::Io`] if the operating system refuses something that the event loop needs. In all cases the node
/// has ended.
pub fn run(listener: Listener, settings: Settings, watcher: &mut dyn Watcher) -> Result<Stop, RunError> {
    NodeLaunch::new(listener, settings).run(watcher)
}

/// Runs a node on its own thread until [`Running::stop`] is called. It does not handle signals. For tests, benchmarks
/// and programs that embed a node.
///
/// # Errors
/// The same errors as [`run`]. Errors after startup are returned by [`Running::join`].
pub fn start(
    listener: Listener,
    settings: Settings,
    watcher: impl Watcher + Send + 'static,
) -> Result<Running, RunError> {
    NodeLaunch::new(listener, settings).start(watcher)
}

/// A node on its own thread. Dropping this asks the node to stop and does not wait.
pub struct Running {
    address: SocketAddr,
    mailbox: event_loop::mailbox::MailboxSender,
    thread: Option<JoinHandle<Result<Stop, RunError>>>,
}

impl Running {
    /// The address on which the node listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Asks the node to stop, as a signal would: the first time gracefully, the second time at once.
    pub fn stop(&self) {
        self.mailbox.stopper().stop();
    }

    /// Waits until the node has ended. If its thread panicked, this panics too.
    ///
    /// # Errors
    /// The same errors as [`run`].
    pub fn join(mut self) -> Result<Stop, RunError> {
        let thread = self.thread.take().expect("only join takes the thread, and it takes self");
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.thread.is_some() {
            self.stop();
        }
    }
}
