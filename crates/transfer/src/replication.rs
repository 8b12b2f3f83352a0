//! Replicates the files of jobs to the master that stores their replicas. Only missing files are sent.
//!
//! A *ticket* is a signed, expiring permission to access one file set. *Plain files* are sent by name over HTTP,
//! instead of as hashed objects.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mutirao_core::Input;
use mutirao_files::STALL_TIMEOUT;
use mutirao_files::link::{HasPlainInputs, LinkPool, LinkRequest, TransferLink, TransferPeer};
use mutirao_files::sets::RemoteFolder;
use mutirao_files::store::Folder;
use mutirao_os::wall_clock;
use mutirao_state_machine::FilePush;
use mutirao_transport::Certificates;
use mutirao_wire::Address;
use mutirao_wire::checkpoint::series_of;
use mutirao_wire::files::{INPUTS, OWNER, folder_of};
use mutirao_wire::terminal::VARIABLES_FILE;

use crate::disk::OBJECTS;
use crate::folders::{FolderRef, StoredFolder};
use crate::{HOUR, SharedFiles, Transfers};

/// The connection details and credentials for replicating one file set to another master.
struct ReplicaTarget {
    address: Address,
    tls: Option<Certificates>,
    pool: Arc<LinkPool>,
    /// Two signed access tickets: the first for opening a link, the second for writing the file set.
    tickets: [Option<String>; 2],
    plain: RemoteFolder,
}

impl Transfers<'_> {
    /// Signs a file access ticket that every master of the cluster accepts. Returns `None` if the cluster has no
    /// secret.
    pub(crate) fn ticket(&self, set: &str, folder: &str, time: Duration) -> Option<String> {
        let expires = (wall_clock() + time + HOUR).as_secs();
        self.host.authority().secret.as_ref().map(|secret| secret.ticket(set, folder, expires))
    }

    /// Returns a handle to a set's plain files on another master, with a ticket for `folder`.
    pub(crate) fn remote_folder(&self, to: &Address, set: &str, folder: &str) -> RemoteFolder {
        RemoteFolder::for_node(to.clone(), self.host.tls_to(to), set, self.ticket(set, folder, HOUR))
    }

    pub(crate) fn push_set(&mut self, push: FilePush) {
        let set = push.set.as_str();
        let target = ReplicaTarget {
            address: push.to.clone(),
            tls: self.host.tls_to(&push.to),
            tickets: [OBJECTS, set].map(|set| self.ticket(set, "*", HOUR)),
            plain: self.remote_folder(&push.to, set, "*"),
            pool: self.files.pool_to(&push.to),
        };
        let view = self.host.view();
        let now = self.now;
        let mut locations =
            vec![FolderRef::inputs(set), FolderRef { folder: OWNER.to_owned(), ..FolderRef::inputs(set) }];
        let mut series = Vec::new();
        // Push only these jobs' folders: a batch's set may hold the outputs of thousands of other jobs.
        for job in view.jobs_to_push(&push.set, &push.to, now) {
            series.extend(self.status_with_checkpoint(&job.job_id).map(|_| series_of(&job.job_id)));
            locations.push(FolderRef {
                set: set.to_owned(),
                folder: folder_of(&job),
                result: view.result_of(&job.job_id, now),
            });
        }
        let variables = Vec::from_iter(view.variables_to_push(&push.set, &push.to).iter().map(|set| {
            let location = FolderRef { folder: VARIABLES_FILE.to_owned(), ..FolderRef::inputs(set.as_str()) };
            (self.remote_folder(&push.to, set.as_str(), "*"), location)
        }));
        let shared = Arc::clone(&self.files.shared);
        self.files.active_pushes += 1;
        self.spawn_blocking(
            move || {
                for (remote, location) in variables {
                    let _lock = shared.pushing_variables.lock();
                    push_plain(&remote, &shared, location)?;
                }
                target.push(&shared, locations, &series)
            },
            move |transfers, result| {
                transfers.files.active_pushes -= 1;
                transfers
                    .host
                    .notify_core(Input::FilesPushed(Box::new(push), result.map_err(|error| error.to_string())));
            },
        );
    }
}

impl ReplicaTarget {
    /// Replicates these folders, which belong to one file set, and the newest checkpoint under each folder prefix in
    /// `series`.
    fn push(&self, shared: &SharedFiles, locations: Vec<FolderRef>, series: &[String]) -> io::Result<()> {
        let set = locations[0].set.clone();
        let mut folders = Vec::new();
        for series in series {
            folders.extend(shared.store.checkpoints(&set, series)?.into_iter().next());
        }
        for location in locations {
            match shared.stored_folder(&location)? {
                StoredFolder::Plain(listing) if listing.files.is_empty() => {}
                StoredFolder::Plain(_) => push_plain(&self.plain, shared, location)?,
                // These files are replicated with the result.
                StoredFolder::Attached(..) => {}
                StoredFolder::Roots(roots) => {
                    folders.push(Folder { set: location.set.clone(), folder: location.folder.clone(), roots });
                }
            }
        }
        if folders.is_empty() {
            return Ok(());
        }
        let fields = self.tickets[0].as_ref().map(|ticket| format!("File-Ticket: {ticket}\r\n")).unwrap_or_default();
        let connect = |_| TransferLink::open(&self.address, self.tls.as_ref(), STALL_TIMEOUT, &fields);
        let template = LinkRequest { ticket: self.tickets[1].clone(), ..LinkRequest::default() };
        let peer = TransferPeer {
            timeout: Duration::ZERO,
            ..TransferPeer::new(&self.pool, Some(&connect), template, &|| Ok(()))
        };
        let put = |folders| peer.put(folders, &[], &mut shared.store.reader(), &|_| {});
        match put(folders.clone()) {
            // The other master has stored the inputs as plain files, and keeps them in that form.
            Err(error) if HasPlainInputs::is(&error) => {
                push_plain(&self.plain, shared, FolderRef::inputs(&set))?;
                folders.retain(|it| it.folder != INPUTS);
                if folders.is_empty() { Ok(()) } else { put(folders) }
            }
            pushed => pushed,
        }
    }
}

fn push_plain(set: &RemoteFolder, shared: &SharedFiles, location: FolderRef) -> io::Result<()> {
    let remote = set.in_folder(&location.folder);
    let folder = shared.plain_folder(location)?;
    if folder.listing.files.is_empty() {
        return Ok(());
    }
    let existing = remote.list()?;
    let mut files = folder.listing.files.iter();
    files.try_for_each(|(name, bytes)| remote.upload_missing(&existing, name, *bytes, &mut folder.open(name)?))
}
