//! Prepares a node for startup by opening its state directory, stores and identity.
//!
//! The port is bound first, so that the state of another node on that port is never touched. The state is opened next,
//! since its location depends on the port. The steps are separate so that the command line can report on each.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mutirao_conventions::own_workers;
use mutirao_group::AgreementConfig;
use mutirao_loans::whole::LoanConfig;
use mutirao_runtime as runtime;
use mutirao_runtime::{
    BindError, Discovery, GroupAtRest, JobsAtRest, Listener, NodeLaunch, ProtocolConfig, RunError, Security, Settings,
    StorageConfig, Supervisor, Tls,
};
use mutirao_service::{ExecutorConfig, Redis};
use mutirao_state_machine::{Config, Identity, StoredGroup};
use mutirao_store as store;
use mutirao_store::group;
use mutirao_store::group::GroupStore;
use mutirao_store::jobs::{JobStore, Recovered};
use mutirao_store::{Owner, SealError, StateDir, StateError, Writer, default_base};
use mutirao_wire::needs::WorkerResources;
use mutirao_wire::software::ShellFeatures;
use mutirao_wire::time::age_text;
use mutirao_wire::{Address, AddressError, Dialect, DialectMemory, Durability, Role, ServerId, TargetError};
use uuid::Uuid;

/// The number of worker threads for calls, in addition to one per slot.
const CALL_THREADS: usize = 64;

/// An error that prevented a node from starting, or made it fail. Messages mention command-line options, for which the
/// builders have methods of the same names.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// Another process listens on the port, or connections still hold it.
    #[error("{0}; pick another --port, or {remedy}", remedy = port_remedy(.0))]
    PortTaken(BindError),
    /// The address cannot be used.
    #[error("{0}")]
    Bind(BindError),
    /// The address of a peer or master is not `host:port`.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The name of a method is not `SERVICE.METHOD`.
    #[error(transparent)]
    Target(#[from] TargetError),
    /// The stored state cannot be used. Nothing was changed.
    #[error(transparent)]
    State(#[from] StateError),
    /// The key of encrypted state is missing or wrong, or the state cannot be converted.
    #[error(transparent)]
    Seal(SealError),
    /// The UDP port for discovery cannot be used.
    #[error("discovery: {0}; pick another UDP port with --discovery PORT")]
    Discovery(BindError),
    /// The node would let unauthenticated remote clients run arbitrary commands.
    #[error(
        "anybody who reaches {0} could run any command as this user, because the node does not authenticate clients; \
         give it a secret, offer no commands, or listen on 127.0.0.1"
    )]
    OpenCommands(SocketAddr),
    /// The settings for security contradict each other.
    #[error("{0}")]
    Security(&'static str),
    /// A resource that was declared for a worker is not valid.
    #[error("--has: {0}")]
    Has(String),
    /// The file of a token cannot be read, or holds no token.
    #[error("{path}: {1}", path = .0.display())]
    TokenFile(std::path::PathBuf, String),
    /// The operating system's random number generator is unavailable.
    #[error("the operating system provides no random bytes, which are needed to create keys")]
    NoEntropy,
    /// A [`Member`](crate::Member) has reached no peer in time, or still lacks values.
    #[error("the member has not joined yet ({0}); it keeps trying, so call `join` again to wait longer")]
    NotJoined(String),
    /// The node failed: its settings contradict each other, or the operating system refused something.
    #[error(transparent)]
    Run(RunError),
}

impl From<RunError> for StartError {
    fn from(error: RunError) -> StartError {
        // The event loop loads the shared values itself, so its I/O errors may wrap state errors.
        let RunError::Io(error) = error else { return StartError::Run(error) };
        error.downcast().map_or_else(|error| StartError::Run(RunError::Io(error)), StartError::State)
    }
}

impl From<SealError> for StartError {
    fn from(error: SealError) -> StartError {
        match error {
            SealError::State(error) => StartError::State(error),
            error => StartError::Seal(error),
        }
    }
}

/// Where the state of a node is kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StatePlace {
    /// In memory only. Nothing is persisted.
    Memory,
    /// Under the default directory: `$XDG_STATE_HOME/mutirao`, or the equivalent of this system. A master on port 0
    /// stores nothing there, because it could not find its state again.
    Default,
    /// Under this directory.
    Under(PathBuf),
}

/// The complete settings of a node, including those for which the [`Master`](crate::Master) and
/// [`Worker`](crate::Worker) builders have no method.
pub struct Setup {
    /// The settings of the node itself. Port 0 of `bind` selects any free port.
    pub config: Config,
    /// The display name, 1 to 64 bytes. `None`: the first eight characters of the id.
    pub name: Option<String>,
    /// Where state is kept. Jobs that are kept in memory do not survive the end of the process.
    pub state: StatePlace,
    /// Whether stored state is discarded. Default false.
    pub fresh: bool,
    /// The known protocol dialects of peers. Empty by default, in which case they are detected.
    pub dialects: Vec<(Address, Dialect)>,
    /// The election and membership settings of a master's consensus group.
    pub agreement: AgreementConfig,
    /// Lending and borrowing of workers between masters.
    pub loans: LoanConfig,
    /// How long a master that is asked to stop may continue its jobs, before it hands over its workers. Default zero:
    /// it only hands over its leadership.
    pub stop_grace: Duration,
    /// The services of the node. A worker gets 64 threads more than it has slots, so that calls need not wait for jobs.
    pub services: ExecutorConfig,
    /// The UDP port on which a master answers discovery requests, or to which a worker sends them. None by default.
    pub discovery: Option<u16>,
    /// TLS for the connection to `config.supervisor`. `None`: plain TCP.
    pub tls: Option<Tls>,
    /// The access control and TLS settings. By default, anyone who can reach the node may use it, without TLS.
    pub security: Security,
    /// The Redis server through which nodes share cached results. None by default.
    pub redis: Option<Redis>,
    /// The settings that only the command line sets.
    #[doc(hidden)]
    pub protocols: ProtocolConfig,
}

/// The parts of a node that survive a restart.
pub struct PersistentState {
    dir: Option<StateDir>,
    pub identity: Identity,
    dialects: DialectMemory,
    writer: Option<Writer>,
}

impl Setup {
    /// Creates the settings for a node with these services, using the command line's defaults.
    #[doc(hidden)]
    pub fn new(config: Config, services: ExecutorConfig) -> Setup {
        Setup {
            config,
            name: None,
            state: StatePlace::Default,
            fresh: false,
            dialects: Vec::new(),
            agreement: AgreementConfig::default(),
            loans: LoanConfig::default(),
            stop_grace: Duration::ZERO,
            services,
            discovery: None,
            tls: None,
            security: Security::default(),
            redis: None,
            protocols: ProtocolConfig::default(),
        }
    }

    /// Validates the security settings. Call it before opening anything.
    #[doc(hidden)]
    pub fn check(&self) -> Result<(), StartError> {
        let Security { secret, token, certificates, .. } = &self.security;
        let bind = self.config.bind;
        let is_master = self.config.role == Role::Master;
        if token.is_some() && (is_master || secret.is_some()) {
            return Err(StartError::Security(
                "only a worker without the cluster secret can use a token; remove the token from this node's \
                 settings",
            ));
        }
        if is_master && certificates.as_ref().is_some_and(|own| own.has_authority() && !own.serves()) {
            return Err(StartError::Security("a master with --tls-ca needs --tls-cert and --tls-key, to serve TLS"));
        }
        if self.security.unseal && self.security.seal_key.is_none() {
            return Err(StartError::Security(
                "--unseal needs --seal-key-file, the key with which the state was encrypted",
            ));
        }
        if self.services.allow_exec && !bind.ip().to_canonical().is_loopback() && secret.is_none() && token.is_none() {
            return Err(StartError::OpenCommands(bind));
        }
        mutirao_service::check_devices(&self.protocols.resources).map_err(|error| StartError::Has(error.into()))
    }

    /// Performs all startup steps after binding the port.
    pub(super) fn open_all(self, listener: Listener) -> Result<NodeLaunch, StartError> {
        let mut dir = self.find_state(&listener)?;
        if let Some(dir) = &mut dir {
            let shutdown = listener.shutdown_handle().clone();
            dir.keep_marked(move |lost| {
                log::error!("{lost}; stopping this node");
                shutdown.force();
            })?;
        }
        let state = self.read_state(dir)?;
        self.open(listener, state)
    }

    /// Finds and locks the directory of the node's state, or creates it. `None` if nothing is stored.
    #[doc(hidden)]
    pub fn find_state(&self, listener: &Listener) -> Result<Option<StateDir>, StateError> {
        // Port 0 gets a different port at each start, so state stored by port would not be found again.
        let has_random_port = self.config.role == Role::Master && self.config.bind.port() == 0;
        let base = match &self.state {
            StatePlace::Under(base) => base.clone(),
            StatePlace::Default if !has_random_port => default_base()?,
            StatePlace::Default | StatePlace::Memory => {
                log::info!("state: nothing is stored, so the id and all jobs are lost when this process ends");
                return Ok(None);
            }
        };
        let owner = match (self.config.role, &self.name) {
            // Use the requested port: with port 0, the actual port changes at each start.
            (Role::Master, _) => Owner::Master(SocketAddr::new(listener.local_addr().ip(), self.config.bind.port())),
            // The port of a worker changes at each start, so its name identifies the state.
            (Role::Worker, Some(name)) => Owner::Worker(name),
            (Role::Worker, None) => Owner::NamelessWorker,
        };
        if base.starts_with("~") {
            log::warn!(
                "state: {} is in a directory that is really named ~, not in your home directory; move it to where you want it",
                base.display()
            );
        }
        if self.fresh {
            for aside in StateDir::set_aside(&base, owner)? {
                log::warn!(
                    "state: --fresh starts with empty state; the data that this node saved under an earlier \
                     address or machine name was not deleted, but moved to {}",
                    aside.display()
                );
            }
        }
        StateDir::find(&base, owner).map(Some)
    }

    /// Loads or creates the node's identity and related state, and logs whether it was found or created.
    #[doc(hidden)]
    pub fn read_state(&self, mut dir: Option<StateDir>) -> Result<PersistentState, StartError> {
        let key = self.security.seal_key.as_ref();
        let server_id = match &mut dir {
            Some(dir) => {
                dir.unlock(key, self.fresh)?;
                let server_id = load_or_create_id(dir, self.fresh)?;
                dir.use_key(key, self.security.unseal, &server_id)?;
                server_id
            }
            None => StateDir::ephemeral_identity(),
        };
        let claims = self.security.token.as_ref().and_then(|token| mutirao_auth::inspect(token).ok());
        let own_id = claims.and_then(|claims| own_workers::id_for(&server_id, &claims.machine_user?));
        let server_id = own_id.unwrap_or(server_id);
        let name = self.name.clone().unwrap_or_else(|| server_id.short().to_owned());
        let dialects = dir.as_ref().map(StateDir::dialects).unwrap_or_default();
        let writer = dir.as_ref().map(Writer::start).transpose()?;
        Ok(PersistentState { dir, identity: Identity { server_id, name }, dialects, writer })
    }

    /// Lowers the slots of a worker that runs commands to what the limits of this process on open files and processes
    /// allow. Returns a warning if it has. [`Setup::open`] does this too.
    #[doc(hidden)]
    pub fn limit_slots(&mut self) -> Option<String> {
        let worker = self.config.worker.as_mut()?;
        if !self.services.allow_exec {
            return None;
        }
        let wanted = worker.slots;
        let capacity = mutirao_process::limits::capacity_below(wanted.into())?;
        worker.slots = u32::try_from(capacity.commands).unwrap_or(wanted);
        Some(format!("this worker offers only {} of its {wanted} slots, because {}", worker.slots, capacity.advice))
    }

    /// Opens a master's stores and assembles the launch configuration.
    #[doc(hidden)]
    pub fn open(mut self, listener: Listener, state: PersistentState) -> Result<NodeLaunch, StartError> {
        if let Some(warning) = self.limit_slots() {
            log::warn!("{warning}");
        }
        let Setup { mut config, mut services, mut protocols, security, .. } = self;
        let PersistentState { dir, identity, mut dialects, writer } = state;
        let mut storage = storage_config(&security);
        storage.dir = dir.as_ref().map(StateDir::dir);
        protocols.no_udp = security.no_udp;
        for (address, dialect) in &self.dialects {
            dialects.tell(address, *dialect);
        }
        // Peers that have used protocol generation 2025/2 before probably still do. The `older` hint tells this master
        // to treat them and their workers accordingly.
        for (address, _) in dialects.known().filter(|(_, dialect)| *dialect == Dialect::Gen2025_2) {
            config.hints.entry(address.clone()).or_default().older = true;
        }
        // If command execution is disabled, any `shell` service is not the built-in one, but a custom program written
        // for this node's master. It may then run no matter who submitted the job.
        config.commands_for_anybody |= !services.allow_exec;
        if let Some(worker) = &config.worker {
            // In a lab, a running worker can get more slots. Threads start only when they are needed.
            let slots = if protocols.is_lab { mutirao_wire::MAX_SLOTS } else { worker.slots };
            services.threads = services.threads.max(slots as usize + CALL_THREADS).min(4096);
            if services.allow_exec {
                add_software(&mut protocols.resources, &services.services);
            }
        }
        if dir.is_none() {
            config.queue.durability = Durability::Memory;
        }
        let is_master = config.role == Role::Master;
        if let Some(dir) = &dir
            && is_master
            && security.secret.is_some()
        {
            group::mark_protected(&dir.dir())?;
        }
        // Open the group store first, because the job store may use up the remaining disk space.
        let group = is_master.then(|| open_group(dir.as_ref(), &identity.server_id)).transpose()?;
        let (group, stored_group) = group.unzip();
        let master_dir = if is_master { dir.as_ref() } else { None };
        let opened = master_dir.map(|dir| open_jobs(dir, config.queue.durability, &identity.server_id));
        let (jobs, recovered) = opened.transpose()?.unzip();
        storage.restore_history = jobs.as_ref().map(JobStore::restore_history).unwrap_or_default();
        let jobs = jobs.filter(|_| config.queue.durability != Durability::Memory);
        let (boot, stored) = recovered.map_or((1, Vec::new()), |found| (found.boot, found.jobs));
        let directory = dir.as_ref().map_or_else(|| ".".into(), |dir| dir.path().to_owned());
        let supervisor = config.supervisor.clone();
        let discovery = self.discovery.map(if is_master { Discovery::listen } else { Discovery::ask });
        let settings = Settings {
            dialects,
            writer: writer.zip(dir).map(|(writer, dir)| writer.hold(dir)),
            boot,
            stored,
            jobs: jobs.map(|store| Box::new(store) as Box<dyn JobsAtRest>),
            stored_group,
            group: group.map(|store| Box::new(store) as Box<dyn GroupAtRest>),
            agreement: self.agreement,
            loans: is_master.then_some(self.loans),
            stop_grace: self.stop_grace,
            entropy: runtime::entropy().ok_or(StartError::NoEntropy)?,
            services: Some(match self.redis {
                Some(redis) => Box::new(services.with_redis(redis)),
                None => Box::new(services),
            }),
            discovery: discovery.transpose().map_err(StartError::Discovery)?,
            supervisor: supervisor.map(|address| Supervisor { address, tls: self.tls, directory }),
            ..Settings::new(config, identity, seed())
        };
        Ok(NodeLaunch { listener, settings, security, storage, protocols, launcher: None })
    }
}

/// Adds to `resources` what a worker reports if it runs commands: its Python versions, its platform and the features of
/// its `shell` service.
pub fn add_software(resources: &mut WorkerResources, services: &[Box<dyn mutirao_service::Service>]) {
    // The executor adds a plain `shell` if none is configured.
    let plain = || ShellFeatures { conda: cfg!(unix), ..ShellFeatures::default() };
    resources.shell = Some(services.iter().find_map(|service| service.shell_features()).unwrap_or_else(plain));
    for name in [mutirao_service::platform::names(), mutirao_service::pythons::names()].iter().flatten() {
        // The name is skipped if `--has` already lists it, or if that list is full.
        let _: Result<(), _> = resources.named.add(name);
    }
}

/// Extracts the storage settings that library users set in [`Security`].
fn storage_config(security: &Security) -> StorageConfig {
    let defaults = StorageConfig::default();
    StorageConfig {
        replicas: security.copies.unwrap_or(defaults.replicas),
        max_file_bytes: security.max_file_bytes.unwrap_or(defaults.max_file_bytes),
        max_cache_bytes: security.max_cache_bytes.unwrap_or(defaults.max_cache_bytes),
        is_encrypted: security.seal_key.is_some(),
        ..defaults
    }
}

/// Binds the node's listening port.
pub fn listen(bind: SocketAddr) -> Result<Listener, StartError> {
    Listener::bind_for_node(bind).map_err(bind_error)
}

/// Like [`listen`], for a server that is not a node.
pub fn listen_as_server(bind: SocketAddr) -> Result<Listener, StartError> {
    Listener::bind(bind).map_err(bind_error)
}

fn bind_error(error: BindError) -> StartError {
    if error.is_port_taken() { StartError::PortTaken(error) } else { StartError::Bind(error) }
}

fn port_remedy(error: &BindError) -> &'static str {
    if matches!(error, BindError::Taken(_)) { "stop that process" } else { "try again in a minute" }
}

/// The stored id of a node, or a new one.
fn load_or_create_id(dir: &StateDir, fresh: bool) -> Result<ServerId, StateError> {
    if fresh && dir.age().is_some() {
        log::warn!("state: --fresh discards {}, {}", dir.path().display(), last_written_text(dir.path()));
        dir.discard()?;
    }
    let Some(server_id) = dir.identity()? else {
        let server_id = dir.create_identity()?;
        log::info!("state: new in {}", dir.path().display());
        return Ok(server_id);
    };
    log::info!("state: found in {}, {}", dir.path().display(), last_written_text(dir.path()));
    if let Some(before) = dir.moved_from() {
        log::info!(
            "state: the data directory was renamed from {}, since this node's address or machine name has \
             changed",
            before.display()
        );
    }
    Ok(server_id)
}

/// When a state directory was last used, as `written 3 h ago`.
pub fn last_written_text(dir: &Path) -> String {
    store::age(dir).map_or_else(|| "never written".to_owned(), |age| format!("written {} ago", age_text(age)))
}

/// Opens the stored group data of a master and logs what was found. Without a directory the data is kept in memory.
fn open_group(dir: Option<&StateDir>, master: &ServerId) -> Result<(GroupStore, StoredGroup), StateError> {
    let Some(dir) = dir else { return Ok(GroupStore::in_memory()) };
    let (store, found, rolled_back) = GroupStore::open_in(&dir.dir(), master)?;
    if let Some(text) = rolled_back {
        log::warn!("group: {text}");
    }
    log::debug!("group: {}", group::describe(&found));
    Ok((store, found))
}

/// Opens the stored jobs of a master and logs what was found.
fn open_jobs(dir: &StateDir, durability: Durability, master: &ServerId) -> Result<(JobStore, Recovered), StateError> {
    let (store, recovered) = JobStore::open_in(&dir.dir(), durability, master)?;
    for text in recovered.rolled_back.iter().chain(&recovered.left_alone) {
        log::warn!("jobs: {text}");
    }
    if store.restore_history().restored == recovered.boot {
        log::warn!(
            "state: restored from a backup; new job ids skip ahead to avoid reuse, and any newer copies \
             of this master's jobs are fetched from other masters"
        );
    }
    if durability == Durability::Memory {
        log::info!("jobs: kept in memory, lost when this process ends (--durability memory)");
        return Ok((store, recovered));
    }
    let Recovered { boot, jobs, bytes, segments, .. } = &recovered;
    let count = jobs.len();
    log::debug!("jobs: {count} found in {bytes} bytes of {segments} log files; this is start {boot} of this master");
    Ok((store, recovered))
}

/// A random seed from the operating system.
fn seed() -> u64 {
    let (high, low) = Uuid::new_v4().as_u64_pair();
    // A version 4 UUID has fixed bits in both halves. Rotating one half keeps them from overlapping.
    high ^ low.rotate_left(32)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn open(base: &tempfile::TempDir) -> StateDir {
        StateDir::open(base.path(), "127.0.0.1:9101".parse().unwrap()).unwrap()
    }

    #[test]
    fn a_node_keeps_its_id_until_fresh_discards_it() {
        let base = tempfile::tempdir().unwrap();
        let id = |fresh| load_or_create_id(&open(&base), fresh).unwrap();
        let first = id(false);
        assert_eq!(id(false), first);
        let second = id(true);
        assert_ne!(second, first);
        assert_eq!(id(false), second);
    }

    #[test]
    fn a_damaged_identity_stops_the_start_and_fresh_replaces_it() {
        let base = tempfile::tempdir().unwrap();
        let dir = open(&base);
        fs::write(dir.path().join("identity.json"), "half").unwrap();
        drop(dir);
        let error = load_or_create_id(&open(&base), false).unwrap_err();
        assert!(matches!(error, StateError::Damaged { .. }), "{error}");
        load_or_create_id(&open(&base), true).unwrap();
        load_or_create_id(&open(&base), false).unwrap();
    }

    #[test]
    fn seeds_differ() {
        assert_ne!(seed(), seed());
    }
}
