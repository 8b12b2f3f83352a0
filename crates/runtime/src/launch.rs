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
    pub(crate) dir: Option<DataDir>,
    pub(crate) replicas: u32,
    pub(crate) max_file_bytes: u64,
    pub(crate) max_cache_bytes: u64,
    pub(crate) is_encrypted: bool,
    pub(crate) restore_history: RestoreHistory,
}

impl Default for StorageConfig {
    fn default() -> StorageConfig {
        StorageConfig {
            dir: None,
            replicas: 1,
            max_file_bytes: mutirao_transfer::DEFAULT_MAX_BYTES,
            max_cache_bytes: mutirao_transfer::DEFAULT_CACHE_BYTES,
            is_encrypted: false,
            restore_history: RestoreHistory::default(),
        }
    }
}

impl StorageConfig {
    /// Sets the state directory. With `None`, nothing is persisted.
    pub fn dir(self, dir: Option<DataDir>) -> StorageConfig {
        StorageConfig { dir, ..self }
    }

    /// Sets whether and when the state directory was restored, as detected by the job store.
    pub fn restore_history(self, restore_history: RestoreHistory) -> StorageConfig {
        StorageConfig { restore_history, ..self }
    }

    /// Sets the replication factor, 1 or 2, for jobs that do not specify one. The default is 1.
    pub fn replicas(self, replicas: u32) -> StorageConfig {
        StorageConfig { replicas, ..self }
    }

    /// Sets the maximum size of a job file that a master accepts. The default is 1 GiB.
    pub fn max_file_bytes(self, max_file_bytes: u64) -> StorageConfig {
        StorageConfig { max_file_bytes, ..self }
    }

    /// Sets the size of a worker's input cache in bytes. 0 disables the cache. The default is 10 GiB.
    pub fn max_cache_bytes(self, max_cache_bytes: u64) -> StorageConfig {
        StorageConfig { max_cache_bytes, ..self }
    }

    /// Sets whether job files are encrypted when there is no state directory. A state directory has its own key.
    pub fn encrypted(self, is_encrypted: bool) -> StorageConfig {
        StorageConfig { is_encrypted, ..self }
    }
}

/// Settings for how a node communicates with others, beyond its own protocol over TCP.
#[derive(Clone, Debug, Default)]
pub struct ProtocolConfig {
    pub(crate) no_udp: bool,
    pub(crate) course: course::CourseSettings,
    pub(crate) reporting: ReportOptions,
    pub(crate) slots: SlotConfig,
    pub(crate) neighbour_logins: Vec<NeighbourLogin>,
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

impl ProtocolConfig {
    /// Sets whether gossip over UDP is disabled, so that a master opens no UDP port for it.
    pub fn set_no_udp(&mut self, no_udp: bool) {
        self.no_udp = no_udp;
    }

    /// Sets the identities used in generation 2026/2.
    pub fn set_course(&mut self, course: course::CourseSettings) {
        self.course = course;
    }

    /// Sets the nodes that are known to use generation 2026/2 of the course protocol.
    pub fn set_course_peers(&mut self, peers: Vec<Address>) {
        self.course.course_addresses = peers;
    }

    /// Sets how a master lends and borrows slots.
    pub fn set_slots(&mut self, slots: SlotConfig) {
        self.slots = slots;
    }

    /// Sets the credentials with which a master connects to the neighbours of [`ProtocolConfig::set_slots`]. Each of
    /// them needs a login.
    pub fn set_neighbour_logins(&mut self, logins: Vec<NeighbourLogin>) {
        self.neighbour_logins = logins;
    }

    /// Sets the format of reports to the course's supervisor.
    pub fn set_reporting(&mut self, reporting: ReportOptions) {
        self.reporting = reporting;
    }
}

/// A node that is ready to start.
#[must_use = "it does nothing until it is started"]
pub struct NodeLaunch {
    /// The settings that are part of the public API.
    pub settings: Settings,
    pub(crate) listener: Listener,
    pub(crate) security: Security,
    pub(crate) storage: StorageConfig,
    pub(crate) protocols: ProtocolConfig,
    pub(crate) launcher: Option<Launcher>,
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

    /// Sets who may use the node.
    pub fn security(self, security: Security) -> NodeLaunch {
        NodeLaunch { security, ..self }
    }

    /// Sets what the node stores, and where.
    pub fn storage(self, storage: StorageConfig) -> NodeLaunch {
        NodeLaunch { storage, ..self }
    }

    /// Sets how the node communicates with others.
    pub fn protocols(self, protocols: ProtocolConfig) -> NodeLaunch {
        NodeLaunch { protocols, ..self }
    }

    /// Sets how a worker starts the instances of apps. Without a launcher, the worker gets none. Only the command line
    /// has one, because the watchdog of an instance is a second process of that program.
    pub fn launcher(self, launcher: Launcher) -> NodeLaunch {
        NodeLaunch { launcher: Some(launcher), ..self }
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
        let stopper = reactor.stopper();
        let mailbox = reactor.scheduler.mailbox.clone();
        let thread = thread::Builder::new().name("node".into()).spawn(move || reactor.run(&mut watcher))?;
        Ok(Running { address, stopper, mailbox, thread: Some(thread) })
    }
}
