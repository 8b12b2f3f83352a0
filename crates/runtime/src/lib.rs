//! Runs a node: event loop, connections, clock and threads around the state machines of `core`.
//!
//! One thread runs the event loop: it reads sockets, passes the decoded messages to the core, carries out the core's
//! outputs, and writes to sockets. It never blocks. Other threads measure the machine, look up names, write files,
//! run services and send reports to the supervisor.
//!
//! ```text
//!   lib          the public interface: Listener, Settings, Watcher, run, start
//!   launch       all that a node starts with: Launch, Storage, Protocols
//!   event_loop   waits, reads, fires timers, drives the core, writes; messages from other threads
//!   sockets      accepts, dials, reads, writes and closes TCP connections, plain or through TLS
//!   access       authenticates connections and checks permissions
//!   expiry       metrics of tokens and certificates that expire soon
//!   web          HTTP connections, and the requests to other nodes that they cause
//!   dashboard    collects the state of the cluster for its viewers; the port of a supervisor
//!   datagrams    discovery of masters, and gossip
//!   disk         interfaces to the threads that store jobs, the group, history and values
//!   work         services, instances, and what they print
//!   files        moves the files of jobs, on threads of their own
//!   supervisor   sends a master's reports, on a thread of its own
//!   metrics      counts what happens, for Prometheus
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
pub mod files;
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
pub use datagrams::udp::Discovery;
pub use disk::stores::{GroupAtRest, GroupLog, GroupNote, Jobs, JobsAtRest, StoreNote, TellGroup, TellStored};
pub use event_loop::inside;
pub use host::terms;
pub use launch::{Launch, Protocols, Storage};
pub use mutirao_service::{Services, ServicesAtRest};
pub use os::Alarm;
pub use security::Security;
pub use sockets::listener;
pub use sockets::listener::Listener;
pub use supervisor::{Reporting, Supervisor, Tls, TlsError};
pub use work::instances;

/// The log target of the event loop and the core. It begins with the library's name, so that one filter covers all
/// targets.
const LOG: &str = "mutirao::node";

/// Everything that a node is started with.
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
    /// How often this node was started with this identity, including this start. Never the same twice; 1 if nothing
    /// is stored.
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
    /// How long a master that is told to stop may go on with its jobs. Zero: it only hands over its leadership.
    pub stop_grace: Duration,
    /// Unpredictable bytes from the operating system, from which the group's keys and challenges are derived.
    /// [`Settings::new`] draws them.
    pub entropy: [u8; 32],
    /// Runs services. `None` if this node runs none.
    pub services: Option<Box<dyn ServicesAtRest>>,
    /// Answers discovery (master) or asks for masters (worker). `None` for neither.
    pub discovery: Option<Discovery>,
    /// Receives the reports of a master. `None` for a worker, or if nobody does.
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
pub struct Brake(Arc<OnceLock<event_loop::mailbox::Stopper>>);

impl Brake {
    fn set(&self, stopper: event_loop::mailbox::Stopper) {
        self.0.set(stopper).expect("a listener serves one node");
    }

    /// Asks the node to stop at once, without goodbyes. Waits until its event loop has been set up.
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

/// A number from the operating system. Its two highest bits are fixed.
fn random() -> u64 {
    uuid::Uuid::new_v4().as_u64_pair().1
}

/// Displays what the node does. Called on the event loop, so it must never block.
pub trait Watcher {
    /// Shows the registry, as `NODES` returns it, and the load of this node. Called every interval, for the first
    /// time after one interval but at most a second.
    ///
    /// `group`: this node's role in its group; `None` if it takes no part in agreement.
    fn registry(&mut self, identity: &Identity, load: &LoadAnswer, group: Option<GroupStanding>, nodes: &[NodeEntry]);
    /// Shows the workers of a master, each time before its registry. Does nothing by default.
    fn farm(&mut self, _farm: FarmView) {}
    /// Says that somebody uses agreement. From then on it is called in each turn, before the events.
    #[doc(hidden)]
    fn agreement_is_used(&mut self) {}
    /// Says, before each registry, why jobs wait without help from other masters. `None` if none does.
    #[doc(hidden)]
    fn no_help(&mut self, _why: Option<String>) {}
    /// Says, before each empty registry, which peers it omits because they answer with this node's id.
    #[doc(hidden)]
    fn doubles(&mut self, _addresses: Vec<mutirao_wire::Address>) {}
    /// Whether it shows the present state, and so also wants the registry right after the start and after each change.
    #[doc(hidden)]
    fn is_live(&self) -> bool {
        false
    }
    /// Takes the place of [`Watcher::event`] for a live watcher, except for the ends of jobs. `entry` has the names.
    #[doc(hidden)]
    fn named_event(&mut self, event: &Event, _entry: mutirao_wire::HistoryEntry) {
        self.event(event);
    }
    /// Reports an event.
    fn event(&mut self, event: &Event);
}

/// A closure that gets each event.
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
    /// The address does not belong to this machine, or is not allowed.
    #[error("cannot listen on {0}: {1}")]
    Other(SocketAddr, io::Error),
}

/// Why a node ended without being told to.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The settings contradict each other.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The stored state of the group contradicts itself.
    #[error(
        "the stored state of the group cannot be used: {0}; start once with --fresh to discard it and join as a new member"
    )]
    Group(String),
    /// The operating system refused something that the event loop needs.
    #[error("event loop: {0}")]
    Io(#[from] io::Error),
}

/// How a node ended that was told to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The node said goodbye to its peers and wrote open answers, as far as possible within 800 ms. A worker had its
    /// grace period before that.
    Graceful,
    /// The node was told to stop twice and dropped everything.
    Forced,
}

/// Runs a node until SIGINT, SIGTERM, SIGHUP or Ctrl-C tells it to stop. A second signal ends it at once.
///
/// # Errors
/// [`RunError::Config`] if the settings contradict each other, [`RunError::Group`] if the stored state of the group
/// does, [`RunError::Io`] if the operating system refuses something that the event loop needs. In all cases the node
/// has ended.
pub fn run(listener: Listener, settings: Settings, watcher: &mut dyn Watcher) -> Result<Stop, RunError> {
    Launch::new(listener, settings).run(watcher)
}

/// Runs a node on its own thread until [`Running::stop`] is called. It does not handle signals. For tests, benchmarks
/// and programs that embed a node.
///
/// # Errors
/// As [`run`]. Later errors are returned by [`Running::join`].
pub fn start(
    listener: Listener,
    settings: Settings,
    watcher: impl Watcher + Send + 'static,
) -> Result<Running, RunError> {
    Launch::new(listener, settings).start(watcher)
}

/// A node on its own thread. Dropping this asks the node to stop and does not wait.
pub struct Running {
    address: SocketAddr,
    stopper: event_loop::mailbox::Stopper,
    post: event_loop::mailbox::Post,
    thread: Option<JoinHandle<Result<Stop, RunError>>>,
}

impl Running {
    /// The address on which it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Asks the node to stop, as a signal would: the first time gracefully, the second time at once.
    pub fn stop(&self) {
        self.stopper.stop();
    }

    /// Waits until the node has ended. If its thread panicked, this panics too.
    ///
    /// # Errors
    /// As [`run`].
    pub fn join(mut self) -> Result<Stop, RunError> {
        let thread = self.thread.take().expect("only join takes the thread, and it takes self");
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.thread.is_some() {
            self.stopper.stop();
        }
    }
}
