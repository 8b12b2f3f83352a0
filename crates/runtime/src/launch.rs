//! The configuration for starting a node. [`Settings`] is public API and cannot gain fields, so further settings are in
//! separate structs, grouped by topic.

use std::thread;

use mutirao_loans::course;
use mutirao_loans::slots::SlotConfig;
use mutirao_state_machine::RestoreHistory;
use mutirao_store::DataDir;
use mutirao_wire::Address;

use crate::event_loop::reactor::Reactor;
use crate::work::instances::Launcher;
use crate::{Listener, NeighbourLogin, ReportOptions, RunError, Running, Security, Settings, Stop, Watcher};

/// The storage settings of a node. By default nothing survives the process.
#[derive(Clone, Debug)]
pub struct StorageConfig {
    /// The state directory. With `None`, nothing is persisted.
    pub dir: Option<DataDir>,
    /// The replication factor, 1 or 2, for jobs that do not specify one. The default is 1.
    pub replicas: u32,
    /// The maximum size of a job file that a master accepts. The default is 1 GiB.
    pub max_file_bytes: u64,
    /// The size of a worker's input cache in bytes. 0 disables the cache. The default is 10 GiB.
    pub max_cache_bytes: u64,
    /// Whether job files are encrypted when there is no state directory. A state directory has its own key.
    pub is_encrypted: bool,
    /// Whether and when the state directory was restored, as detected by the job store.
    pub restore_history: RestoreHistory,
}

impl Default for StorageConfig {
    fn default() -> StorageConfig {
        StorageConfig {
            dir: None,
            replicas: 1,
            max_file_bytes: mutirao_transfer::DEFAULT_MAX_BYTES,
            max_cache_bytes: mutirao_wire::doctor::DEFAULT_CACHE_BYTES,
            is_encrypted: false,
            restore_history: RestoreHistory::default(),
        }
    }
}

/// Settings for how a node communicates with others, beyond its own protocol over TCP.
#[derive(Clone, Debug, Default)]
pub struct ProtocolConfig {
    /// Whether gossip over UDP is disabled, so that a master opens no UDP port for it.
    pub no_udp: bool,
    /// Whether browsers on other machines are asked for a token even without TLS.
    pub is_insecure: bool,
    /// The identities used in generation 2026/2 of the course protocol, and the nodes that are known to use it.
    pub course: course::CourseSettings,
    /// The format of reports to the course's supervisor.
    pub reporting: ReportOptions,
    /// How a master lends and borrows slots.
    pub slots: SlotConfig,
    /// The credentials with which a master connects to the neighbours of [`ProtocolConfig::slots`]. Each of
    /// them needs a login.
    pub neighbour_logins: Vec<NeighbourLogin>,
    /// The resources that a worker reports to its master. A memory of 0 stands for all that the process may use.
    pub resources: mutirao_wire::needs::WorkerResources,
    /// Which GPUs the owner of a worker's machine allows it to use.
    pub gpu_policy: mutirao_service::gpus::GpuPolicy,
    /// Whether the node belongs to a lab, where each user has their own batch names.
    pub is_lab: bool,
    /// The node's tag. An empty string clears the tag from a previous start, and `None` keeps it.
    pub tag: Option<String>,
    /// The conditions under which a worker may be lent. With `None`, it may always be lent.
    pub lending_policy: Option<crate::lending_policy::LendingPolicy>,
    /// The master that a worker connects to when nobody answers its discovery.
    pub fallback: Option<Address>,
    /// The longest time that a job may take to stop on a worker. `None` for the default.
    pub max_stop_within: Option<std::time::Duration>,
    /// The port on which a worker forwards inputs to others, or 0 for any. `None` turns forwarding off.
    pub forward_port: Option<u16>,
    /// The shell command that a master runs on events. It must come from the owner of the machine.
    pub on_event: Option<String>,
}

/// A node that is ready to start.
#[must_use = "it does nothing until it is started"]
pub struct NodeLaunch {
    /// The settings that are part of the public API.
    pub settings: Settings,
    /// The port on which the node serves.
    pub listener: Listener,
    /// Who may use the node.
    pub security: Security,
    /// What the node stores, and where.
    pub storage: StorageConfig,
    /// How the node communicates with others.
    pub protocols: ProtocolConfig,
    /// How a worker starts the instances of apps. Without a launcher, the worker gets none. Only the command line
    /// has one, because the watchdog of an instance is a second process of that program.
    pub launcher: Option<Launcher>,
}

impl NodeLaunch {
    /// Configures a node without access control, and with default storage and protocol settings.
    pub fn new(listener: Listener, settings: Settings) -> NodeLaunch {
        NodeLaunch {
            settings,
            listener,
            security: Security::default(),
            storage: StorageConfig::default(),
            protocols: ProtocolConfig::default(),
            launcher: None,
        }
    }

    /// Runs the node on the current thread, like [`crate::run`].
    pub fn run(self, watcher: &mut dyn Watcher) -> Result<Stop, RunError> {
        let mut reactor = Reactor::new(self)?;
        reactor.poller.watch_signals()?;
        reactor.run(watcher)
    }

    /// Starts the node on a new thread, like [`crate::start`].
    pub fn start(self, mut watcher: impl Watcher + Send + 'static) -> Result<Running, RunError> {
        let address = self.listener.local_addr();
        let reactor = Reactor::new(self)?;
        let mailbox = reactor.scheduler.mailbox.clone();
        let thread = thread::Builder::new().name("node".into()).spawn(move || reactor.run(&mut watcher))?;
        Ok(Running { address, mailbox, thread: Some(thread) })
    }
}
