//! Moves the files of jobs. Each transfer has a connection and a thread of its own, so the event loop sees none of the
//! bytes.
//!
//! ```text
//!   mod      the master's part: orders, pushes to other masters, and deleting sets
//!   server   serves one request for a file
//!   claims   keeps a set from being deleted while it is uploaded for a new job
//!   worker   fetches the inputs before a run, and delivers the outputs after it
//!   after    gives a job the outputs of the jobs that it has waited for
//!   cache    keeps the inputs of a batch on its worker
//!   apps     keeps the inputs of apps on every master, and gives each instance a copy
//! ```

mod after;
pub(crate) mod apps;
mod cache;
mod claims;
mod server;
mod worker;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io, mem};

use mutirao_auth::{Rights, nonce};
use mutirao_core::{CoreInput, FilePush};
use mutirao_os::wall_clock;
use mutirao_sorted::SortedMap;
use mutirao_state_machine::{Config, RunId};
use mutirao_store::Seal;
use mutirao_store::files::{FILES, FileStore, WORK};
use mutirao_transport::files::{Remote, tree};
use mutirao_wire::files::{FileOrder, INPUTS, OWNER, folder_of};
use mutirao_wire::slots::SlotMessage;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, Durability, JobOrder, JobStatus, Role, ServiceName, SetName};

use super::Storage;
use crate::event_loop::reactor::Reactor;

pub(crate) const DEFAULT_MAX_BYTES: u64 = 1 << 30;
pub(crate) const DEFAULT_CACHE_BYTES: u64 = 10 << 30;

/// A set that no job uses is deleted after this time. Until then its upload can be resumed.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);

/// How often such sets are searched for. Also how much longer than needed a ticket lasts, because clocks differ.
const HOUR: Duration = Duration::from_secs(3600);

/// Released sets are collected for this long, because each sweep looks at all jobs with files.
const SWEEP_PAUSE: Duration = Duration::from_secs(1);

/// How often a worker looks for inputs that it has kept for too long.
const TIDY_PAUSE: Duration = Duration::from_secs(60);

const MAX_PUSHES: usize = 8;

/// The state of all transfers of a node.
pub(super) struct Files {
    store: Arc<FileStore>,
    /// Holds the files of runs, and the store of a master without a state directory. Deleted when the node ends.
    scratch: PathBuf,
    serving: usize,
    pushing: usize,
    pub(super) pushes: VecDeque<FilePush>,
    /// The sets that the next sweep deletes, unless they are in use then.
    pub(super) released: Vec<ServiceName>,
    claims: claims::Claims,
    sweep_at: Time,
    search_at: Time,
    runs: SortedMap<RunId, worker::FileRun>,
    cache: Arc<cache::Cache>,
    tidy_at: Time,
    pub(super) apps: apps::AppFiles,
}

impl Files {
    pub(super) fn new(storage: &Storage, config: &Config) -> Files {
        let temporary = || std::env::temp_dir().join(format!("mutirao-{}", nonce()));
        let scratch = storage.dir.as_ref().map_or_else(temporary, |dir| dir.join(WORK));
        // Commands run in other directories.
        let scratch = std::path::absolute(&scratch).unwrap_or(scratch);
        // A node that was killed has left it behind.
        let _ = fs::remove_dir_all(&scratch);
        let (dir, seal) = match &storage.dir {
            Some(dir) => (dir.join(FILES), dir.seal.clone()),
            None if storage.is_sealed => (scratch.join(FILES), Seal::temporary()),
            None => (scratch.join(FILES), Seal::default()),
        };
        let max_bytes = storage.max_file_bytes;
        Files {
            store: Arc::new(FileStore::new(dir, seal, max_bytes, config.queue.durability == Durability::Fsync)),
            cache: Arc::new(cache::Cache::new(scratch.join("cache"), storage.max_cache_bytes)),
            tidy_at: Time::ZERO,
            apps: apps::AppFiles::default(),
            scratch,
            serving: 0,
            pushing: 0,
            pushes: VecDeque::new(),
            released: Vec::new(),
            claims: claims::Claims::default(),
            sweep_at: if config.role == Role::Master { Time::ZERO } else { Time::FAR },
            // With jobs in memory, stored sets may belong to a job log that this start has left alone.
            search_at: match (&storage.dir, config.queue.durability) {
                (Some(dir), Durability::Memory) if dir.join("jobs").exists() => Time::FAR,
                (Some(dir), _) if dir.join(FILES).exists() => Time::ZERO,
                _ => mutirao_os::now() + HOUR,
            },
            runs: SortedMap::new(),
        }
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.scratch);
    }
}

impl Reactor {
    /// Tells the worker that gets this order about the files of its job, if it has any.
    #[inline]
    pub(super) fn add_files(&self, body: &mut Body) {
        match body {
            Body::Job(order) => self.file_order(order).into_iter().for_each(|it| it.wrap(Arc::make_mut(order))),
            Body::Slots(message) => {
                if let SlotMessage::Run { order, .. } = &mut **message
                    && let Some(it) = self.file_order(order)
                {
                    it.wrap(order);
                }
            }
            _ => {}
        }
    }

    fn file_order(&self, order: &JobOrder) -> Option<FileOrder> {
        let (set, job) = self.core.view().files_of(&order.attempt.job_id, self.scheduler.now)?;
        // This master may store the copy of a guest job, whose files come from its borrower all the same.
        if job.status != JobStatus::Running {
            return None;
        }
        let folder = folder_of(&job);
        let ticket = self.ticket(set, &folder, order.timeout);
        let service = order.service.to_string();
        let max_bytes = self.files.store.max_bytes;
        let after = self.core.view().after_of(&job.job_id).is_some();
        Some(FileOrder { set: set.to_string(), folder, service, max_bytes, ticket, master: None, after })
    }

    fn ticket(&self, set: &SetName, folder: &str, time: Duration) -> Option<String> {
        let expires = (wall_clock() + time + HOUR).as_secs();
        self.access.authority.secret.as_ref().map(|secret| secret.ticket(set.as_str(), folder, expires))
    }

    /// Starts the pushes and deletions that the core has asked for. Called at the end of each turn.
    pub(super) fn serve_files(&mut self) {
        while self.files.pushing < MAX_PUSHES
            && let Some(FilePush { set, to }) = self.files.pushes.pop_front()
        {
            self.push_set(set, to);
        }
        if self.files.sweep_at <= self.scheduler.now {
            self.files.sweep_at = self.scheduler.now + SWEEP_PAUSE;
            self.tend_app_inputs();
            self.sweep();
        }
        self.remove_unused_copies();
        if self.files.tidy_at <= self.scheduler.now {
            self.files.tidy_at = self.scheduler.now + TIDY_PAUSE;
            self.tidy_cache();
        }
    }

    /// A set on another master, with a ticket for this folder.
    fn on_master(&self, to: &Address, set: &SetName, folder: &str) -> Remote {
        let is_open = to.socket().is_some_and(|socket| self.access.basic_rights(socket.ip(), false) == Rights::Open);
        let tls = self.access.certificates.clone().filter(|own| own.has_authority() && !is_open);
        Remote::of_node(to.clone(), tls, set.as_str(), self.ticket(set, folder, HOUR))
    }

    fn push_set(&mut self, set: SetName, to: Address) {
        let remote = self.on_master(&to, &set, "*");
        let store = Arc::clone(&self.files.store);
        let id = set.to_string();
        // The set of a batch may have the outputs of thousands of other jobs.
        let jobs = self.core.view().jobs_to_push(&set, &to, self.scheduler.now);
        let folders = Vec::from_iter([INPUTS, OWNER].map(String::from).into_iter().chain(jobs.iter().map(folder_of)));
        let push = move || {
            for folder in folders {
                let files = store.list(&id, &folder)?.files;
                if files.is_empty() {
                    continue;
                }
                let remote = remote.in_folder(&folder);
                let has = remote.list()?;
                for (name, bytes) in &files {
                    remote.upload_missing(&has, name, *bytes, &mut store.read(&id, &folder, name)?)?;
                }
            }
            Ok(())
        };
        self.files.pushing += 1;
        self.scheduler.in_background(push, move |reactor, result| {
            reactor.files.pushing -= 1;
            let push = Box::new(FilePush { set, to });
            reactor.pass_core_input(CoreInput::FilesPushed(push, result.map_err(|error| error.to_string())));
        });
    }

    /// Deletes the sets that were released or abandoned, except those that are in use or claimed. A hold protects a set
    /// until it counts as abandoned. One sweep runs at a time.
    fn sweep(&mut self) {
        self.files.claims.expire(self.scheduler.now);
        let released = mem::take(&mut self.files.released);
        let searches = self.files.search_at <= self.scheduler.now;
        if searches {
            self.files.search_at = self.scheduler.now + HOUR;
        } else if released.is_empty() {
            return;
        }
        let store = Arc::clone(&self.files.store);
        let next = mem::replace(&mut self.files.sweep_at, Time::FAR);
        let find = move || {
            let idle = if searches { store.idle_sets(ABANDONED_AFTER) } else { Vec::new() };
            let released = released.iter().map(ToString::to_string).filter(|set| store.has(set));
            Ok(released.map(|set| (set, false)).chain(idle.into_iter().map(|set| (set, true))).collect())
        };
        self.scheduler.in_background(find, move |reactor, found: io::Result<SortedMap<String, bool>>| {
            let mut unused = found.unwrap_or_default();
            let store = Arc::clone(&reactor.files.store);
            if !unused.is_empty() {
                reactor.core.view().file_sets_in_use().for_each(|set| _ = unused.remove(set.as_str()));
                unused.retain(|set, _| !reactor.may_serve_an_app(set));
            }
            let (deleting, deleted) = crossbeam_channel::bounded(0);
            let Files { claims, released, .. } = &mut reactor.files;
            unused.retain(|set, is_abandoned| {
                let is_free = claims.begin_deleting(set, &deleted);
                // The job of a claim may never come, so the next sweep looks again.
                if !is_free && !*is_abandoned {
                    released.extend(ServiceName::new(set));
                }
                is_free
            });
            let remove = move || {
                let due = unused.iter().filter(|(set, is_abandoned)| **is_abandoned || !store.is_held(set));
                for error in due.filter_map(|(set, _)| store.remove(set).err()) {
                    log::warn!(target: super::LOG, "cannot delete files that no job uses: {error}");
                }
                drop(deleting);
                Ok(())
            };
            reactor.scheduler.in_background(remove, move |reactor, _| {
                reactor.files.claims.end_deleting();
                reactor.files.sweep_at = next;
            });
        });
    }
}
