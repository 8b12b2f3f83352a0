//! Distributes the input files of apps. An app's inputs are a file set with a single archive, whose hash is part of the
//! set's name.
//!
//! The client uploads the set to every master that it can reach. Each master keeps the sets that its ledger refers to,
//! and fetches missing ones from other members. Workers download sets from their own master into their store. Each
//! instance gets a copy, which survives restarts in place.
//!
//! A *ticket* is a signed, expiring permission to access one set.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::mem;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Receiver;
use mutirao_auth::nonce;
use mutirao_files::sets::RemoteFolder;
use mutirao_files::worker::Checkout;
use mutirao_state_machine::processes::ProcessLaunch;
use mutirao_store::files::FileStore;
use mutirao_wire::apps::AppOrders;
use mutirao_wire::files::{APP_SET_PREFIX, INPUTS, archive_name};
use mutirao_wire::time::Time;
use mutirao_wire::{ServiceName, SetName};

use crate::worker::check_out_app_inputs;
use crate::{HOUR, TransferState, Transfers};

/// How long an app's file set is kept after the ledger last referred to it, because this master's copy of the ledger
/// may lag slightly.
const RETENTION: Duration = Duration::from_secs(5);

/// The connection timeout, and the delay before a worker reports a failed download.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const FAILURE_DELAY: Duration = Duration::from_millis(250);

/// An invalid folder name, used in tickets (signed access permissions) that must allow reading the inputs but no
/// writing.
const NO_FOLDER: &str = "-.";

/// The inputs of apps on one node.
#[derive(Default)]
pub(crate) struct AppFiles {
    /// On a master: the sets that are in use or were used recently.
    sets: BTreeMap<SetName, AppSetState>,
    is_fetching: bool,
    /// On a worker: the directories of instances, by their fencing tokens.
    instance_dirs: BTreeMap<u64, Checkout>,
}

#[derive(Default)]
struct AppSetState {
    last_used: Time,
    is_complete: bool,
    has_warned: bool,
}

/// The master's side.
impl Transfers<'_> {
    /// Adds access tickets to a worker's app assignments, so that it can download the inputs of its new instances.
    pub fn add_tickets(&self, answer: &mut AppOrders) {
        for order in &mut answer.orders {
            let set = order.spec.as_ref().and_then(|spec| ServiceName::new(spec.input.as_ref()?));
            // The ticket is long-lived because it is never reissued, however long the worker retries.
            order.ticket = set.and_then(|set| self.ticket(set.as_str(), NO_FOLDER, HOUR * 24 * 30));
        }
    }

    fn knows_leader(&self) -> bool {
        self.host.view().group_view().is_some_and(|group| group.leader.is_some())
    }

    /// Whether an app uses this file set. Also true if this master's ledger may be too far out of date to tell.
    pub(crate) fn may_be_used_by_app(&self, set: &str) -> bool {
        let view = self.host.view();
        let is_behind = || view.uptime(self.now) < RETENTION || !self.knows_leader();
        set.starts_with(APP_SET_PREFIX) && (is_behind() || view.app_inputs().any(|used| used == set))
    }

    /// Releases the sets that no app uses any more, and fetches those that this master lacks.
    pub(crate) fn sync_app_inputs(&mut self) {
        let used = Vec::from_iter(self.host.view().app_inputs().filter_map(ServiceName::new));
        let released = self.files.released.extract_if(.., |set| set.as_str().starts_with(APP_SET_PREFIX));
        for set in released.chain(used.iter().cloned()) {
            self.files.apps.sets.entry(set).or_default().last_used = self.now;
        }
        let mut sets = mem::take(&mut self.files.apps.sets);
        sets.retain(|set, it| {
            let is_kept = self.now < it.last_used + RETENTION || self.may_be_used_by_app(set.as_str());
            self.files.released.extend((!is_kept).then(|| set.clone()));
            is_kept
        });
        let missing = Vec::from_iter(used.into_iter().filter(|set| sets.get(set).is_some_and(|it| !it.is_complete)));
        self.files.apps.sets = sets;
        if !missing.is_empty() && !mem::replace(&mut self.files.apps.is_fetching, true) {
            self.fetch_sets(missing);
        }
    }

    fn fetch_sets(&mut self, sets: Vec<SetName>) {
        let members = self.host.view().other_member_addresses();
        let sources =
            |set: &SetName| Vec::from_iter(members.iter().map(|at| self.remote_folder(at, set.as_str(), NO_FOLDER)));
        let work = Vec::from_iter(sets.iter().map(|set| (set.clone(), sources(set))));
        let store = Arc::clone(&self.files.shared.sets);
        let fetch = move |(set, sources): (ServiceName, _)| (fetch_set(&store, set.as_str(), sources), set);
        let fetch_all = move || Ok(Vec::from_iter(work.into_iter().map(fetch)));
        self.spawn_blocking(fetch_all, |transfers, results| {
            transfers.files.apps.is_fetching = false;
            for (result, set) in results.unwrap_or_default() {
                let Some(stored) = transfers.files.apps.sets.get_mut(&set) else { continue };
                stored.is_complete = result.is_ok();
                if let Some(error) = result.err().filter(|_| !mem::replace(&mut stored.has_warned, true)) {
                    log::warn!(target: crate::LOG, "an app's files are missing; requesting them again: {error}");
                }
            }
        });
    }
}

/// Downloads a set unless it is already stored, trying each source in order. If all fail, returns the last error.
fn fetch_set(store: &FileStore, set: &str, sources: Vec<RemoteFolder>) -> io::Result<()> {
    let name = archive_name(1);
    let fetch = |mut remote: RemoteFolder| {
        remote.timeout = CONNECT_TIMEOUT;
        let bytes = remote
            .list()?
            .files
            .remove(&name)
            .ok_or_else(|| io::Error::other("no other master has the app's files"))?;
        let mut upload = store.write(set, INPUTS, &name, 0, Some(bytes))?;
        remote.read(&name, 0, |from| {
            mutirao_files::for_each_chunk(io::Read::take(from, bytes), |piece| upload.append(piece))?
        })?;
        upload.end().map(drop)
    };
    sources.into_iter().fold(store.read(set, INPUTS, &name).map(drop), |done, source| done.or_else(|_| fetch(source)))
}

/// The worker's side.
impl Transfers<'_> {
    /// Returns a background task that makes one attempt to fetch an instance's inputs into a directory. Dropping the
    /// sender of `stop` cancels it.
    pub fn fetch_for_instance(
        &mut self,
        launch: &ProcessLaunch,
        stop: Receiver<()>,
    ) -> impl FnOnce() -> io::Result<Checkout> + use<> {
        let set = launch.spec.input.clone().unwrap_or_default();
        let master = self.host.view().current_master().map(|(at, link)| (at.clone(), link));
        let remote = master
            .map(|(at, link)| RemoteFolder::for_node(at, self.host.tls_for_link(link), &set, launch.ticket.clone()));
        let shared = Arc::clone(&self.files.shared);
        self.files.mark_used(self.now);
        let path = self.files.scratch.join(nonce());
        move || {
            let provide = |mut remote: RemoteFolder| {
                remote.stop = stop.clone();
                remote.timeout = CONNECT_TIMEOUT;
                let listing = remote.list()?;
                if listing.files.is_empty() {
                    let kind = if listing.partial.is_empty() { ErrorKind::NotFound } else { ErrorKind::ResourceBusy };
                    return Err(io::Error::new(
                        kind,
                        "the master does not have the app's files; send them again with --update --input",
                    ));
                }
                check_out_app_inputs(&shared, &remote, &listing, &set, &path)
            };
            let inputs = remote.ok_or_else(|| io::Error::other("the worker has no master")).and_then(provide);
            if inputs.is_err() {
                let _ = stop.recv_timeout(FAILURE_DELAY);
            }
            inputs
        }
    }

    /// Deletes the directories of the instances that have left this worker.
    pub(crate) fn remove_unused_instance_dirs(&mut self) {
        let is_unused = |fence: &u64| !self.host.view().instance_runner().is_some_and(|keeper| keeper.is_live(*fence));
        for fence in Vec::from_iter(self.files.apps.instance_dirs.keys().copied().filter(is_unused)) {
            let dir = self.files.apps.instance_dirs.remove(&fence);
            let remove = move || {
                drop(dir);
                Ok(())
            };
            self.spawn_blocking(remove, |_, _| {});
        }
    }
}

impl TransferState {
    /// The directory with an instance's inputs, if they have been fetched and it still exists.
    pub fn instance_dir(&self, fence: u64) -> Option<PathBuf> {
        self.apps.instance_dirs.get(&fence).map(Checkout::dir).filter(|path| path.exists())
    }

    /// Keeps the directory of an instance until the instance leaves this worker.
    pub fn register_instance_dir(&mut self, fence: u64, directory: Checkout) {
        self.apps.instance_dirs.insert(fence, directory);
    }
}
