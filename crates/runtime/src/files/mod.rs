//! Moves the files of jobs, with the crate `files`. Threads do that, on connections of their own, so the event loop sees
//! none of the bytes, and no heartbeat, order or result waits behind them. What must run on the event loop is a method of
//! [`Transfers`], and `event_loop/transfers.rs` has the ways between it and the threads.
//!
//! ```text
//!   mod       the state, and what orders say about files
//!   passes    signed rights for workers and partners;  grants: what a request may do
//!   links     a master serves the requests of a link;  relay: a lender passes them on
//!   admission  which large transfers run now;  pacing: makes the others wait
//!   forwarding  workers pass large inputs on to each other
//!   server    a master serves one request for plain files
//!   folders   what a master has in its sets, in both forms;  disk: where objects are stored
//!   copies    copies files to the master that has the copy of a job
//!   checkpoints   a master takes them, and lets an attempt wait for that of the one before
//!   cancelled  a master takes the files of a cancelled job;  inspection: shows a job's directory and inputs
//!   amend     makes the set for a job that is retried with newer inputs
//!   variables  stores inherited environment variables, and gives them to running attempts
//!   sweep     deletes files;  claims: keeps a set from that while it is uploaded for a new job
//!   caches    makes room on a full disk
//!   locality  tells the core which large files jobs need and workers have
//!   lost      finds the jobs whose outputs are no longer stored
//!   worker    fetches the inputs before a run, and delivers the outputs after it
//!   apps      keeps the inputs of apps on every master, and gives each instance a copy
//! ```

mod admission;
mod amend;
pub(crate) mod apps;
mod batches;
mod caches;
mod cancelled;
mod checkpoints;
mod claims;
mod copies;
mod disk;
mod fetched;
mod folders;
mod forwarding;
mod grants;
mod inspection;
mod links;
mod locality;
mod lost;
mod pacing;
pub(crate) mod passes;
mod relay;
pub(crate) mod server;
mod sweep;
mod variables;
mod worker;

use std::collections::{HashSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use mutirao_auth::{Secret, nonce};
use mutirao_core::{CoreInput, FileNews, FilePush};
use mutirao_files::after::Layout;
use mutirao_files::datasets::Datasets;
use mutirao_files::link::Pool;
use mutirao_files::local::remove_all;
use mutirao_files::sets::Parcel;
use mutirao_files::store::{Pin, Store};
use mutirao_files::worker::Spares;
use mutirao_files::{Object, Recent};
use mutirao_os::wall_clock;
use mutirao_service::setup::Setups;
use mutirao_sorted::SortedMap;
use mutirao_state_machine::patience::Patience;
use mutirao_state_machine::{Config, LinkId, RunId};
use mutirao_store::files::{DATASETS, FILES, FileStore, SETUPS, WORK};
use mutirao_store::{Dir, Seal};
use mutirao_transport::Certificates;
use mutirao_wire::checkpoint::DEFAULT_MAX_STOP_WITHIN;
use mutirao_wire::command::{may_have_datasets, may_have_setup};
use mutirao_wire::files::{FileOrder, INPUTS, attempt_of, folder_of};
use mutirao_wire::slots::{Side, SlotMessage};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Attempt, Body, Durability, JobOrder, JobStatus, Role, ServerId, ServiceName};
use passes::Pass;

use super::{Protocols, Storage};
use crate::event_loop::mailbox::Post;
use crate::event_loop::subjects::Transfers;

pub(crate) const DEFAULT_MAX_BYTES: u64 = 1 << 30;
pub(crate) const DEFAULT_CACHE_BYTES: u64 = 10 << 30;

/// How often abandoned sets are searched for. Also how much longer than needed a ticket lasts, because clocks differ.
const HOUR: Duration = Duration::from_secs(3600);

/// Released sets are collected for this long, because each sweep looks at all jobs with files.
const SWEEP_PAUSE: Duration = Duration::from_secs(1);

const MAX_PUSHES: usize = 8;

/// What the threads for files share.
struct Shared {
    store: Store,
    /// The plain files of sets, and their holds.
    sets: Arc<FileStore>,
    post: Post,
    /// How many links are being served.
    links: AtomicUsize,
    pacer: pacing::Pacer,
    tracker: std::sync::Mutex<forwarding::tracker::Tracker>,
    /// On a master, by root: all objects that it stands for.
    closures: Recent<HashSet<Object>>,
    /// The same, summarised for the scheduler.
    contents: Recent<Vec<mutirao_core::Content>>,
    parcels: Recent<Parcel>,
    layouts: Recent<(Layout, Pin)>,
    inherited: Recent<folders::Inherited>,
    /// The inputs of jobs with `TAKE`, by root.
    input_trees: Recent<mutirao_files::Tree>,
    last_search: std::sync::Mutex<Option<lost::Search>>,
    /// Lets one thread at a time put the same plain files into the store.
    imports: Recent<()>,
    /// Many jobs share their variables, and a master takes only one upload of a file at a time.
    pushing_variables: std::sync::Mutex<()>,
    /// On a worker.
    trees: Recent<worker::Inputs>,
    spares: Spares,
    forwarder: Option<worker::Forwarder>,
    /// The bytes per second of its last large delivery, or 0.
    delivery_rate: AtomicU64,
    /// How many more stopped guests may keep their directories for an upload.
    room_for_stopped: AtomicUsize,
    /// How many threads are copying delivered outputs into the store.
    caching: AtomicUsize,
    datasets: Datasets,
    setups: Arc<Setups>,
    /// A sealed worker keeps no spares, because they are plain text.
    is_sealed: bool,
}

impl Shared {
    fn tell(&self, attempt: &Attempt, news: FileNews) {
        let attempt = attempt.clone();
        self.post.tell_transfers(move |transfers| {
            transfers.files.savers.sends(&attempt, transfers.scheduler.now);
            transfers.files.stopped.sends(&attempt, transfers.scheduler.now);
            transfers.tell_core(CoreInput::Files(Box::new(attempt), news));
        });
    }

    fn forget_older_than(&self, age: Duration) {
        self.closures.forget_older_than(age);
        self.parcels.forget_older_than(age);
        self.input_trees.forget_older_than(age);
        self.imports.forget_older_than(age);
        self.trees.forget_older_than(age);
        // These take longer to make again.
        self.inherited.forget_older_than(30 * age);
        self.layouts.forget_older_than(30 * age);
    }

    /// The most bytes of spare directories. Objects come first, because a transfer costs more than a copy.
    fn room_for_spares(&self) -> io::Result<u64> {
        if self.is_sealed {
            return Ok(0);
        }
        Ok(self.store.left_of_limit()?.unwrap_or(0).min(self.store.room()))
    }

    fn trim_spares(&self) -> io::Result<()> {
        self.datasets.trim(0)?;
        if self.store.room() == 0 {
            (self.store.reclaim)(1);
        }
        self.setups.leave_headroom();
        self.room_for_spares().map(|bytes| self.spares.trim(bytes))
    }
}

/// The state of all transfers of a node.
pub(super) struct Files {
    shared: Arc<Shared>,
    dir: Option<Dir>,
    /// Holds the files of runs, and the store of a node without a state directory. Deleted when the node ends.
    scratch: PathBuf,
    /// Tells this process from earlier ones.
    process: String,
    serving: usize,
    pushing: usize,
    pub(super) pushes: VecDeque<FilePush>,
    /// The links to the masters that this node calls for files.
    pools: SortedMap<Address, Arc<Pool>>,
    relays: relay::Relays,
    /// The sets that the next sweep deletes, unless they are in use then.
    pub(super) released: Vec<ServiceName>,
    claims: claims::Claims,
    sweep_at: Time,
    search_at: Time,
    trim_at: Time,
    is_trimming: bool,
    runs: SortedMap<RunId, worker::FileRun>,
    prefetching: usize,
    savers: checkpoints::Savers,
    stopped: cancelled::Stopped,
    /// On a master: the links that its workers have parked for `LOOK`.
    to_workers: SortedMap<ServerId, Arc<Pool>>,
    /// On a worker: the masters at which a thread parks such a link.
    showing_to: Vec<Address>,
    /// How long transfers wait for a silent master.
    pub(super) patience: Patience,
    /// On a worker: how many runs may still save a checkpoint.
    saving: usize,
    max_stop_within: Duration,
    /// When the runs that wait for inputs are looked at.
    look_at: Time,
    pub(super) apps: apps::AppFiles,
}

impl Files {
    pub(super) fn new(storage: &Storage, config: &Config, protocols: &Protocols, post: &Post) -> Files {
        let temporary = || std::env::temp_dir().join(format!("mutirao-{}", nonce()));
        let scratch = storage.dir.as_ref().map_or_else(temporary, |dir| dir.join(WORK));
        // Commands run in other directories.
        let scratch = std::path::absolute(&scratch).unwrap_or(scratch);
        // A node that was killed has left it behind.
        let _ = remove_all(&scratch);
        let (dir, seal) = match &storage.dir {
            Some(dir) => (dir.join(FILES), dir.seal.clone()),
            None if storage.is_sealed => (scratch.join(FILES), Seal::temporary()),
            None => (scratch.join(FILES), Seal::default()),
        };
        let is_master = config.role == Role::Master;
        let has_files = dir.exists();
        // With jobs in memory, stored files may belong to a job log that this start has left alone.
        let has_other_jobs = config.queue.durability == Durability::Memory
            && storage.dir.as_ref().is_some_and(|dir| dir.join("jobs").exists());
        let syncs = is_master && config.queue.durability == Durability::Fsync;
        let sets = Arc::new(FileStore::new(dir.clone(), seal.clone(), storage.max_file_bytes, syncs));
        let for_needs = (Arc::clone(&sets), post.clone());
        let needs = move |sets: &mut HashSet<String>| match is_master {
            true if has_other_jobs => Ok(()),
            true => sweep::keep_needed(sets, &for_needs.0, &for_needs.1),
            false => {
                sets.clear();
                Ok(())
            }
        };
        let disk = disk::StateDisk(FileStore::new(dir, seal, u64::MAX, syncs));
        // Datasets and what a setup makes are plain text, so a sealed worker keeps them only while it runs.
        let is_kept = storage.dir.is_some() && !storage.is_sealed;
        let plain: &Path = if is_kept { scratch.parent().unwrap_or(&scratch) } else { &scratch };
        let setups = plain.join(SETUPS);
        let slots = config.worker.as_ref().map_or(0, |worker| worker.slots as usize);
        let mut store = Store::new(Box::new(disk), Box::new(needs), storage.max_cache_bytes);
        store.evict = is_master.then(|| sweep::evictor(post.clone()));
        let shared = Arc::new_cyclic(|shared| {
            let caches = caches::Caches::of(shared);
            let state = plain.to_owned();
            store.reclaim = match is_master {
                true => Box::new(move |bytes| caches::ask_worker(&state, bytes)),
                false => Box::new(move |bytes| caches.reclaim(bytes)),
            };
            Shared {
                store,
                setups: Arc::new(Setups::new(setups, storage.max_cache_bytes, Box::new(caches::Caches::of(shared)))),
                sets,
                post: post.clone(),
                links: AtomicUsize::new(0),
                pacer: pacing::Pacer::default(),
                tracker: Default::default(),
                closures: Recent::default(),
                contents: Recent::default(),
                parcels: Recent::default(),
                layouts: Recent::default(),
                inherited: Recent::default(),
                input_trees: Recent::default(),
                last_search: Default::default(),
                imports: Recent::default(),
                pushing_variables: Default::default(),
                trees: Recent::default(),
                spares: Spares::default(),
                forwarder: protocols.forward_port.map(worker::Forwarder::new),
                delivery_rate: AtomicU64::new(0),
                caching: AtomicUsize::new(0),
                room_for_stopped: AtomicUsize::new(2 * slots.max(8)),
                datasets: Datasets::new(plain.join(DATASETS), scratch.clone(), storage.max_cache_bytes, slots),
                is_sealed: storage.is_sealed,
            }
        });
        if !is_master {
            caches::serve_master(plain.to_owned(), Arc::downgrade(&shared));
        }
        Files {
            shared,
            dir: storage.dir.clone(),
            scratch,
            process: nonce(),
            serving: 0,
            pushing: 0,
            pushes: VecDeque::new(),
            pools: SortedMap::new(),
            relays: relay::Relays::default(),
            released: Vec::new(),
            claims: claims::Claims::default(),
            sweep_at: if is_master { Time::ZERO } else { Time::FAR },
            search_at: match (has_other_jobs, has_files) {
                (true, _) => Time::FAR,
                (false, true) => Time::ZERO,
                (false, false) => mutirao_os::now() + HOUR,
            },
            trim_at: if has_files { Time::ZERO } else { Time::FAR },
            is_trimming: false,
            runs: SortedMap::new(),
            prefetching: 0,
            savers: checkpoints::Savers::default(),
            stopped: cancelled::Stopped::default(),
            to_workers: SortedMap::new(),
            showing_to: Vec::new(),
            patience: Patience::Strict,
            saving: 0,
            max_stop_within: protocols.max_stop_within.unwrap_or(DEFAULT_MAX_STOP_WITHIN),
            look_at: Time::FAR,
            apps: apps::AppFiles::default(),
        }
    }

    /// Changes the limits of a worker. `None` stands for the default.
    pub(super) fn set_limits(&mut self, max_cache_bytes: Option<u64>, max_stop_within: Option<Duration>) {
        for limit in
            [&self.shared.store.max_cache_bytes, &self.shared.datasets.max_bytes, &self.shared.setups.max_bytes]
        {
            limit.store(max_cache_bytes.unwrap_or(DEFAULT_CACHE_BYTES), std::sync::atomic::Ordering::Relaxed);
        }
        self.trim_at = Time::ZERO;
        self.max_stop_within = max_stop_within.unwrap_or(DEFAULT_MAX_STOP_WITHIN);
    }

    fn pool_to(&mut self, master: &Address) -> Arc<Pool> {
        Arc::clone(self.pools.entry(master.clone()).or_default())
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        self.shared.spares.trim(0);
        let _ = remove_all(&self.scratch);
    }
}

impl Transfers<'_> {
    /// Tells the worker or the lender that gets this message about the files of its job, if it has any.
    #[inline]
    pub(super) fn add_files(&mut self, link: LinkId, body: &mut Body) {
        match body {
            Body::Job(order) => match self.file_order(order, None) {
                Some(files) => files.wrap(Arc::make_mut(order)),
                None if FileOrder::may_be_in(&order.service, &order.params) => self.pass_guest_on(Arc::make_mut(order)),
                None => {}
            },
            Body::JobStop(stop) => self.expect_files_of(&stop.attempt, link),
            Body::Slots(message) => match &mut **message {
                SlotMessage::Stop { attempt, .. } => self.expect_files_of(attempt, link),
                SlotMessage::Run { order, .. } => match self.file_order(order, Some(link)) {
                    Some(files) => files.wrap(order),
                    // Only a client can have written that.
                    None => _ = FileOrder::change(order, |_| false),
                },
                SlotMessage::Hello(hello) if hello.side == Side::Lender => {
                    hello.files = Some(Pass::Parking(link.0, self.files.process.clone()).sign(self.pass_key()));
                }
                // A neighbour gets a link for files before it needs one.
                SlotMessage::Hello(_) => _ = self.pass_key(),
                _ => {}
            },
            _ => {}
        }
    }

    fn pass_key(&mut self) -> &Secret {
        self.access.passes.get_or_insert_with(|| passes::new_key(self.files.dir.as_ref()))
    }

    /// `to_lender`: the link on which the order goes to a lender.
    #[inline]
    fn file_order(&mut self, order: &JobOrder, to_lender: Option<LinkId>) -> Option<FileOrder> {
        let view = self.core.view();
        let (set, mut job) = view.files_of(&order.attempt.job_id, self.scheduler.now)?;
        // This master may store the copy of a guest job, whose files come from its borrower all the same.
        if job.status != JobStatus::Running {
            return None;
        }
        let options = view.job_options(&job.job_id)?;
        let mut time_after_term = options.time_after_term();
        if let Some(worker) = view.speculating_worker(&order.attempt) {
            job.attempt = order.attempt.attempt;
            job.worker = Some(worker.clone());
            // It saves nothing, and a job may be waiting for its slot.
            time_after_term = time_after_term.and(Some(Duration::ZERO));
        }
        let mut files = FileOrder {
            set: set.to_string(),
            folder: folder_of(&job),
            service: order.service.to_string(),
            max_bytes: self.files.shared.sets.max_bytes,
            after: view.after_of(&job.job_id).is_some(),
            next: view.has_own_inputs(&job.job_id),
            preparing: [mutirao_wire::setup::NEED, mutirao_wire::conda::NEED]
                .iter()
                .any(|name| options.needs.has_name(name)),
            traffic: true,
            checkpoint: options.checkpoint.clone(),
            stop_within_ms: time_after_term.map(|time| time.as_millis() as u64),
            owner: (may_have_setup(&order.params) || may_have_datasets(&order.params))
                .then(|| options.owner.clone().unwrap_or_default()),
            ..FileOrder::default()
        };
        let has_directory = files.has_directory();
        if files.checkpoint.is_some() {
            self.files.savers.ordered(&order.attempt);
        } else if has_directory && !files.after {
            let roots = self.files.shared.store.roots_at_once(&files.set, INPUTS);
            if to_lender.is_some() && order.params.as_str().len() < mutirao_wire::MAX_JSON_BYTES / 2 {
                files.listing = roots.as_ref().and_then(|all| self.files.shared.store.listing_at_once(*all.last()?));
            }
            files.roots = roots.map(|roots| roots.iter().map(ToString::to_string).collect());
        }
        let route = to_lender.and_then(|link| view.slots()?.routes_to_lenders().find(|route| route.link == link));
        let lender = route.filter(|route| route.pass.is_some()).map(|route| route.partner.to_string());
        if lender.is_some() {
            self.files.relays.review_at = Time::ZERO;
            if has_directory {
                self.files.relays.note_job(self.scheduler.now);
            }
        }
        let is_protected = self.access.authority.secret.is_some();
        let key = self.pass_key();
        let expires = (wall_clock() + order.timeout + HOUR).as_secs();
        files.ticket = is_protected.then(|| key.ticket(&files.set, &files.folder, expires));
        // The workers of a lender of an earlier release come here for plain files.
        files.pass =
            (to_lender.is_none() || lender.is_some()).then(|| Pass::Own(files.folder.clone(), lender).sign(key));
        Some(files)
    }

    /// Lets the worker of a guest exchange its files with this master. If the order is no guest's, what it says about
    /// files is from a client, and is removed.
    fn pass_guest_on(&mut self, order: &mut JobOrder) {
        let attempt = order.attempt.clone();
        let key = self.pass_key().clone();
        let slots = self.core.view().slots();
        let is_guest = |files: &FileOrder| {
            let borrower = files.scope.as_deref().and_then(ServerId::new);
            borrower.zip(slots).is_some_and(|(borrower, slots)| slots.is_guest_of(&borrower, &attempt))
        };
        let with_own_pass = |files: &mut FileOrder| {
            let theirs = files.pass.take().filter(|_| attempt_of(&files.folder).as_ref() == Some(&attempt));
            let both = theirs.zip(files.scope.clone());
            files.pass = both.map(|(theirs, borrower)| Pass::Guest(files.folder.clone(), borrower, theirs).sign(&key));
            is_guest(files)
        };
        if !FileOrder::change(order, with_own_pass) {
            // Without a pass, the worker goes to the borrower itself.
            FileOrder::change(order, |files| {
                files.pass = None;
                is_guest(files)
            });
        }
    }

    /// The certificates for a transfer, unless this link to the same master does without them.
    fn tls_like(&self, link: Option<LinkId>) -> Option<Certificates> {
        let is_plain = link.is_some_and(|link| self.sockets.connections.is_plain(link));
        if is_plain { None } else { self.access.certificates.clone() }
    }

    /// Starts the pushes and deletions that the core has asked for. Called at the end of each turn.
    pub(super) fn serve_files(&mut self) {
        while self.files.pushing < MAX_PUSHES
            && let Some(push) = self.files.pushes.pop_front()
        {
            self.push_set(push);
        }
        if self.files.relays.review_at <= self.scheduler.now {
            self.review_relays();
        }
        if self.files.sweep_at <= self.scheduler.now {
            if self.files.sweep_at == Time::ZERO && self.core.view().file_sets_in_use().next().is_some() {
                // A trim also finds out whether the store has lost outputs while this master was down.
                self.files.trim_at = Time::ZERO;
            }
            self.files.sweep_at = self.scheduler.now + SWEEP_PAUSE;
            self.tend_app_inputs();
            self.sweep();
        }
        self.remove_unused_copies();
        if self.files.trim_at <= self.scheduler.now && !self.files.is_trimming {
            self.trim();
        }
    }
}
