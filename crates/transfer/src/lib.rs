//! Transfers the files of jobs between nodes, and decides who may read or write them, when they are sent, and how long
//! they are kept. The crate `files` has the formats and the object store.
//!
//! Threads transfer the files on their own connections, so the event loop sees none of the bytes, and no heartbeat,
//! assignment or result waits behind them. The event loop owns a [`TransferState`], and calls the methods of
//! [`Transfers`]. This crate reaches the event loop only through [`TransferHost`] and [`TransferMailbox`].
//!
//! A *set* is a file set, and a *link* is usually a connection for file transfers. *Plain files* are stored under their
//! names instead of as hashed objects, for curl and apps. A *hold* keeps a set while no job uses it. A
//! *ticket* is a signed, expiring permission to access certain files.
//!
//! ```text
//!   lib             settings and shared state;  host: the interface to the event loop
//!   instructions    adds file instructions to job assignments
//!   transfer_token  signed access rights for workers and other masters;  grants: authorises requests
//!   links           serves requests on a master;  relay: forwards them through a lender
//!   admission       chooses which large transfers run;  pacing: throttles the others
//!   forwarding      lets workers forward large inputs to each other
//!   server          serves HTTP requests for plain files on a master;  backup: streams a backup
//!   folders         reads a master's file sets, as objects or plain files;  disk: object storage
//!   replication     copies files to the master that holds a job's replica
//!   checkpoints     receives checkpoints, and makes an attempt wait for the previous attempt's
//!   cancelled       receives a cancelled job's files;  inspection: shows a job's directory and inputs
//!   amend           builds the file set for a job that is retried with newer inputs
//!   variables       stores inherited environment variables, and serves them to running attempts
//!   sweep           deletes unused files;  claims: protects a set while it is uploaded for a new job
//!   caches          frees space on a full disk
//!   locality        tells the core which large files jobs need and workers have
//!   lost            finds the jobs whose outputs are no longer stored
//!   worker          fetches the inputs before a run, and delivers the outputs after it
//!   apps            keeps the inputs of apps on every master, and gives each instance a copy
//! ```
//!
//! A job is OK only when the master has its outputs. Caches and other workers are then mere optimisations, and losing
//! them needs no recomputation. The price is that intermediate files cross the master's link once.

mod admission;
mod amend;
mod apps;
mod backup;
mod batches;
mod caches;
mod cancelled;
mod checkpoints;
mod claims;
mod disk;
mod fetched;
mod folders;
mod forwarding;
mod grants;
mod host;
mod inspection;
mod instructions;
mod links;
mod locality;
mod lost;
mod pacing;
mod relay;
mod replication;
mod server;
mod sweep;
mod transfer_token;
mod variables;
mod worker;

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

pub use caches::CacheMeter;
use mutirao_auth::nonce;
use mutirao_core::FileEvent;
use mutirao_files::datasets::DatasetCache;
use mutirao_files::link::LinkPool;
use mutirao_files::local::remove_all;
use mutirao_files::sets::PackedTree;
use mutirao_files::store::ObjectStore;
use mutirao_files::worker::SpareCheckouts;
use mutirao_files::{MemoCache, Object};
use mutirao_service::setup::SetupCache;
use mutirao_state_machine::grace_policy::GracePolicy;
use mutirao_state_machine::{Config, FilePush, RunId};
use mutirao_store::files::{DATASETS, FILES, FileStore, SETUPS, WORK};
use mutirao_store::{Cipher, DataDir};
use mutirao_wire::checkpoint::DEFAULT_MAX_STOP_WITHIN;
use mutirao_wire::doctor::DEFAULT_CACHE_BYTES;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Attempt, Durability, Role, ServerId, ServiceName};

pub use host::{TransferHandler, TransferHost, TransferMailbox, Transfers};
pub use server::DetachedStream;
pub use transfer_token::load_key;

/// The default for [`TransferConfig::max_file_bytes`].
pub const DEFAULT_MAX_BYTES: u64 = 1 << 30;

/// The log target, which transfers share with the event loop and the core.
const LOG: &str = "mutirao::node";

/// One hour. Used as the interval between searches for abandoned file sets, and as the margin for clock skew in the
/// lifetime of a file access ticket.
const HOUR: Duration = Duration::from_secs(3600);

/// The interval between sweeps. Released sets are deleted together, because each sweep scans all jobs with files.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

const MAX_PUSHES: usize = 8;

/// The settings of a node's transfers.
pub struct TransferConfig {
    /// The state directory. With `None`, files are kept in a temporary directory until the node ends.
    pub dir: Option<DataDir>,
    /// Whether stored files are encrypted.
    pub is_encrypted: bool,
    /// The size limit for one file.
    pub max_file_bytes: u64,
    /// The size limit for each of the caches of objects, datasets and setups.
    pub max_cache_bytes: u64,
    /// The port on which a worker forwards inputs to other workers. `None` disables forwarding.
    pub forward_port: Option<u16>,
    /// The longest time that a worker gives a command after SIGTERM. `None` selects the default.
    pub max_stop_within: Option<Duration>,
    /// How long transfers wait for an unresponsive master.
    pub grace_policy: GracePolicy,
}

/// The state that the file transfer threads share.
struct SharedFiles {
    store: ObjectStore,
    /// Stores the plain files of sets, and the holds that protect sets from deletion.
    sets: Arc<FileStore>,
    mailbox: Arc<dyn TransferMailbox>,
    /// How many links are being served.
    links: AtomicUsize,
    pacer: pacing::Pacer,
    tracker: std::sync::Mutex<forwarding::tracker::ForwardTracker>,
    /// On a master: all objects reachable from each root.
    closures: MemoCache<HashSet<Object>>,
    /// For each file tree, keyed by its root hash: a summary of its objects for the scheduler.
    contents: MemoCache<Vec<mutirao_core::InputContent>>,
    packed_trees: MemoCache<PackedTree>,
    layouts: MemoCache<folders::StoredLayout>,
    dependency_trees: MemoCache<folders::DependencyTree>,
    /// The input trees of jobs that take files from their dependencies (`TAKE`), keyed by root hash.
    input_trees: MemoCache<mutirao_files::Tree>,
    last_search: std::sync::Mutex<Option<lost::LostOutputSearch>>,
    /// Prevents several threads from importing the same plain files into the store at once.
    imports: MemoCache<()>,
    /// Serialises the replication of environment variables. Many jobs share them, and a master accepts only one upload
    /// of a file at a time.
    pushing_variables: std::sync::Mutex<()>,
    fetched_variables: variables::FetchedVariables,
    /// On a worker: the recently used input trees.
    trees: MemoCache<worker::RunInputs>,
    spares: SpareCheckouts,
    forwarder: Option<worker::Forwarder>,
    /// The rate of the worker's last large upload of outputs, in bytes per second, or 0.
    delivery_rate: AtomicU64,
    /// On a worker: how many more stopped guest jobs may keep their directories until their files are uploaded. The
    /// limit stops a borrower from filling the disk.
    stopped_guest_quota: AtomicUsize,
    /// How many threads are copying delivered outputs into the store.
    caching: AtomicUsize,
    datasets: DatasetCache,
    setups: Arc<SetupCache>,
    /// Whether state is encrypted at rest. If so, a worker does not keep the directories of finished runs for reuse,
    /// because they are unencrypted.
    is_encrypted: bool,
}

impl SharedFiles {
    fn notify(&self, attempt: &Attempt, event: FileEvent) {
        let attempt = attempt.clone();
        self.mailbox.notify(move |transfers| {
            transfers.files.savers.on_progress(&attempt, transfers.now);
            transfers.files.stopped.on_progress(&attempt, transfers.now);
            transfers.notify_file_event(attempt, event);
        });
    }

    fn forget_older_than(&self, age: Duration) {
        self.closures.evict_older_than(age);
        self.packed_trees.evict_older_than(age);
        self.input_trees.evict_older_than(age);
        self.imports.evict_older_than(age);
        self.trees.evict_older_than(age);
        // These two caches are kept longer, because their entries are expensive to rebuild.
        self.dependency_trees.evict_older_than(30 * age);
        self.layouts.evict_older_than(30 * age);
    }

    /// The size limit for spare run directories. Cached objects take priority, because a download costs more than a
    /// local copy.
    fn max_spare_bytes(&self) -> io::Result<u64> {
        if self.is_encrypted {
            return Ok(0);
        }
        Ok(self.store.cache_headroom()?.unwrap_or(0).min(self.store.free_bytes()))
    }

    fn trim_spares(&self) -> io::Result<()> {
        self.datasets.trim(0)?;
        if self.store.free_bytes() == 0 {
            (self.store.reclaim)(1);
        }
        self.setups.trim_home_caches();
        self.setups.leave_headroom();
        self.max_spare_bytes().map(|bytes| self.spares.trim(bytes))
    }
}

/// The state of all transfers of a node.
pub struct TransferState {
    shared: Arc<SharedFiles>,
    dir: Option<DataDir>,
    /// Holds the files of runs, and the store of a node without a state directory. Deleted when the node ends.
    scratch: PathBuf,
    /// The directory of the setups, if it is temporary too but could not be in `scratch`.
    outside_scratch: Option<PathBuf>,
    /// A random id that distinguishes this process from earlier ones.
    process_nonce: String,
    active_requests: usize,
    active_pushes: usize,
    pushes: VecDeque<FilePush>,
    /// The link pools for the masters to which this node connects for files.
    pools: BTreeMap<Address, Arc<LinkPool>>,
    relays: relay::RelayLinks,
    /// The sets that the next sweep deletes, unless they are in use then.
    released: Vec<ServiceName>,
    claims: claims::SetClaims,
    sweep_at: Time,
    search_at: Time,
    trim_at: Time,
    is_trimming: bool,
    runs: BTreeMap<RunId, worker::FileRunEntry>,
    prefetching: usize,
    savers: checkpoints::CheckpointSavers,
    stopped: cancelled::StoppedAttempts,
    /// On a master: the idle links that its workers keep open for `LOOK` requests.
    worker_links: BTreeMap<ServerId, Arc<LinkPool>>,
    /// On a worker: the masters to which a thread keeps an idle connection open, so that they can send `LOOK` requests
    /// to read a running job's directory.
    parked_at: Vec<Address>,
    /// How long transfers wait for an unresponsive master.
    grace_policy: GracePolicy,
    /// On a worker: how many runs may still save a checkpoint.
    saving: usize,
    max_stop_within: Duration,
    /// When to check the runs that wait for inputs.
    check_inputs_at: Time,
    apps: apps::AppFiles,
}

impl TransferState {
    /// Opens the stores, and deletes the run directories that an earlier process has left.
    pub fn new(settings: TransferConfig, config: &Config, mailbox: Arc<dyn TransferMailbox>) -> TransferState {
        let temporary = || std::env::temp_dir().join(format!("mutirao-{}", nonce()));
        let scratch = settings.dir.as_ref().map_or_else(temporary, |dir| dir.join(WORK));
        // The path must be absolute, because commands run in other directories.
        let scratch = std::path::absolute(&scratch).unwrap_or(scratch);
        // A node that was killed may have left the directory behind.
        let _ = remove_all(&scratch);
        let (dir, cipher) = match &settings.dir {
            Some(dir) => (dir.join(FILES), dir.cipher.clone()),
            None if settings.is_encrypted => (scratch.join(FILES), Cipher::temporary()),
            None => (scratch.join(FILES), Cipher::default()),
        };
        let is_master = config.role == Role::Master;
        let has_files = dir.exists();
        // If this master keeps its jobs in memory but finds a job log on disk, the stored files may belong to the jobs
        // in that log, and must not be deleted.
        let has_other_jobs = config.queue.durability == Durability::Memory
            && settings.dir.as_ref().is_some_and(|dir| dir.join("jobs").exists());
        let syncs = is_master && config.queue.durability == Durability::Fsync;
        let sets = Arc::new(FileStore::new(dir.clone(), cipher.clone(), settings.max_file_bytes, syncs));
        let for_needs = (Arc::clone(&sets), mailbox.clone());
        let needs = move |sets: &mut HashSet<String>| match is_master {
            true if has_other_jobs => Ok(()),
            true => sweep::retain_needed(sets, &for_needs.0, &*for_needs.1),
            false => {
                sets.clear();
                Ok(())
            }
        };
        let disk = disk::StateDisk(FileStore::new(dir, cipher, u64::MAX, syncs));
        // Datasets and the results of setups are plain text, so a worker with encrypted state keeps them only while it
        // runs.
        let is_kept = settings.dir.is_some() && !settings.is_encrypted;
        let plain: &Path = if is_kept { scratch.parent().unwrap_or(&scratch) } else { &scratch };
        let is_stored_worker = settings.dir.is_some() && !is_master;
        let outside = if is_stored_worker { scratch.parent().and_then(mutirao_os::place_without_spaces) } else { None };
        let outside_scratch = if is_kept { None } else { outside.clone() };
        outside_scratch.iter().for_each(|dir| drop(remove_all(dir)));
        let setups = outside.filter(|dir| !is_kept || caches::move_setups(plain, dir).is_ok());
        let setups = setups.unwrap_or_else(|| plain.join(SETUPS));
        let slots = config.worker.as_ref().map_or(0, |worker| worker.slots as usize);
        let mut store = ObjectStore::new(Box::new(disk), Box::new(needs), settings.max_cache_bytes);
        store.evict = is_master.then(|| sweep::evictor(mailbox.clone()));
        let shared = Arc::new_cyclic(|shared| {
            let caches = caches::CacheReclaimer::new(shared);
            let state = plain.to_owned();
            store.reclaim = match is_master {
                true => Box::new(move |bytes| caches::request_space(&state, bytes)),
                false => Box::new(move |bytes| caches.reclaim(bytes)),
            };
            SharedFiles {
                store,
                setups: Arc::new(SetupCache::new(
                    setups,
                    settings.max_cache_bytes,
                    Box::new(caches::CacheReclaimer::new(shared)),
                )),
                sets,
                mailbox: mailbox.clone(),
                links: AtomicUsize::new(0),
                pacer: pacing::Pacer::default(),
                tracker: Default::default(),
                closures: MemoCache::default(),
                contents: MemoCache::default(),
                packed_trees: MemoCache::default(),
                layouts: MemoCache::default(),
                dependency_trees: MemoCache::default(),
                input_trees: MemoCache::default(),
                last_search: Default::default(),
                imports: MemoCache::default(),
                pushing_variables: Default::default(),
                fetched_variables: Default::default(),
                trees: MemoCache::default(),
                spares: SpareCheckouts::default(),
                forwarder: settings.forward_port.map(worker::Forwarder::new),
                delivery_rate: AtomicU64::new(0),
                caching: AtomicUsize::new(0),
                stopped_guest_quota: AtomicUsize::new(2 * slots.max(8)),
                datasets: DatasetCache::new(plain.join(DATASETS), scratch.clone(), settings.max_cache_bytes, slots),
                is_encrypted: settings.is_encrypted,
            }
        });
        if !is_master {
            caches::serve_space_requests(plain.to_owned(), Arc::downgrade(&shared));
        }
        TransferState {
            shared,
            dir: settings.dir,
            scratch,
            outside_scratch,
            process_nonce: nonce(),
            active_requests: 0,
            active_pushes: 0,
            pushes: VecDeque::new(),
            pools: BTreeMap::new(),
            relays: relay::RelayLinks::default(),
            released: Vec::new(),
            claims: claims::SetClaims::default(),
            sweep_at: if is_master { Time::ZERO } else { Time::FAR },
            search_at: match (has_other_jobs, has_files) {
                (true, _) => Time::FAR,
                (false, true) => Time::ZERO,
                (false, false) => mutirao_os::now() + HOUR,
            },
            trim_at: if has_files { Time::ZERO } else { Time::FAR },
            is_trimming: false,
            runs: BTreeMap::new(),
            prefetching: 0,
            savers: checkpoints::CheckpointSavers::default(),
            stopped: cancelled::StoppedAttempts::default(),
            worker_links: BTreeMap::new(),
            parked_at: Vec::new(),
            grace_policy: settings.grace_policy,
            saving: 0,
            max_stop_within: settings.max_stop_within.unwrap_or(DEFAULT_MAX_STOP_WITHIN),
            check_inputs_at: Time::FAR,
            apps: apps::AppFiles::default(),
        }
    }

    /// Changes a worker's limits. `None` selects the default.
    pub fn set_limits(&mut self, max_cache_bytes: Option<u64>, max_stop_within: Option<Duration>) {
        for limit in
            [&self.shared.store.max_cache_bytes, &self.shared.datasets.max_bytes, &self.shared.setups.max_bytes]
        {
            limit.store(max_cache_bytes.unwrap_or(DEFAULT_CACHE_BYTES), std::sync::atomic::Ordering::Relaxed);
        }
        self.trim_at = Time::ZERO;
        self.max_stop_within = max_stop_within.unwrap_or(DEFAULT_MAX_STOP_WITHIN);
    }

    /// Queues a file set for replication. The core gets the result as [`mutirao_core::Input::FilesPushed`].
    pub fn queue_push(&mut self, push: FilePush) {
        self.pushes.push_back(push);
    }

    /// Lets the next sweep delete a file set, unless it is in use then.
    pub fn release(&mut self, set: ServiceName) {
        self.released.push(set);
    }

    fn pool_to(&mut self, master: &Address) -> Arc<LinkPool> {
        Arc::clone(self.pools.entry(master.clone()).or_default())
    }
}

impl Drop for TransferState {
    fn drop(&mut self) {
        self.shared.spares.trim(0);
        let _ = remove_all(&self.scratch);
        self.outside_scratch.iter().for_each(|dir| drop(remove_all(dir)));
    }
}

impl Transfers<'_> {
    /// Starts the replication pushes and deletions that the core has requested. Called at the end of each loop
    /// iteration.
    pub fn serve_files(&mut self) {
        while self.files.active_pushes < MAX_PUSHES
            && let Some(push) = self.files.pushes.pop_front()
        {
            self.push_set(push);
        }
        if self.files.relays.review_at <= self.now {
            self.review_relays();
        }
        if self.files.sweep_at <= self.now {
            if self.files.sweep_at == Time::ZERO && self.host.view().file_sets_in_use().next().is_some() {
                // On the first sweep after a start, also trim the object store immediately. Trimming detects whether
                // any outputs were lost while this master was down.
                self.files.trim_at = Time::ZERO;
            }
            self.files.sweep_at = self.now + SWEEP_INTERVAL;
            self.sync_app_inputs();
            self.sweep();
        }
        self.remove_unused_instance_dirs();
        if self.files.trim_at <= self.now && !self.files.is_trimming {
            self.trim();
        }
    }
}
