//! Copies the files of jobs to the master that stores their copies. Only what it lacks travels.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use mutirao_auth::Rights;
use mutirao_core::{CoreInput, FilePush};
use mutirao_files::STALLED;
use mutirao_files::link::{HasPlainInputs, Link, Peer, Pool, Request};
use mutirao_files::sets::Remote;
use mutirao_files::store::Folder;
use mutirao_os::wall_clock;
use mutirao_transport::Certificates;
use mutirao_wire::Address;
use mutirao_wire::checkpoint::series_of;
use mutirao_wire::files::{INPUTS, OWNER, folder_of};
use mutirao_wire::terminal::VARIABLES_FILE;

use super::disk::OBJECTS;
use super::folders::{Held, Place};
use super::{HOUR, Shared};
use crate::event_loop::subjects::Transfers;

/// The way to another master of the cluster, for one set.
struct Backup {
    address: Address,
    tls: Option<Certificates>,
    pool: Arc<Pool>,
    /// For opening a link, and for the set.
    tickets: [Option<String>; 2],
    plain: Remote,
}

impl Transfers<'_> {
    /// A ticket that every master of the cluster accepts. `None` if the cluster is not protected.
    pub(super) fn ticket(&self, set: &str, folder: &str, time: Duration) -> Option<String> {
        let expires = (wall_clock() + time + HOUR).as_secs();
        self.access.authority.secret.as_ref().map(|secret| secret.ticket(set, folder, expires))
    }

    pub(super) fn tls_to(&self, master: &Address) -> Option<Certificates> {
        let is_open =
            master.socket().is_some_and(|socket| self.access.basic_rights(socket.ip(), false) == Rights::Open);
        self.access.certificates.clone().filter(|own| own.has_authority() && !is_open)
    }

    /// The plain files of a set on another master, with a ticket for this folder.
    pub(super) fn on_master(&self, to: &Address, set: &str, folder: &str) -> Remote {
        Remote::of_node(to.clone(), self.tls_to(to), set, self.ticket(set, folder, HOUR))
    }

    pub(super) fn push_set(&mut self, push: FilePush) {
        let set = push.set.as_str();
        let backup = Backup {
            address: push.to.clone(),
            tls: self.tls_to(&push.to),
            tickets: [OBJECTS, set].map(|set| self.ticket(set, "*", HOUR)),
            plain: self.on_master(&push.to, set, "*"),
            pool: self.files.pool_to(&push.to),
        };
        let view = self.core.view();
        let now = self.scheduler.now;
        let mut places = vec![Place::inputs(set), Place { folder: OWNER.to_owned(), ..Place::inputs(set) }];
        let mut series = Vec::new();
        // The set of a batch may have the outputs of thousands of other jobs.
        for job in view.jobs_to_push(&push.set, &push.to, now) {
            series.extend(self.status_with_checkpoint(&job.job_id).map(|_| series_of(&job.job_id)));
            places.push(Place {
                set: set.to_owned(),
                folder: folder_of(&job),
                result: view.result_of(&job.job_id, now),
            });
        }
        let variables = Vec::from_iter(view.variables_to_push(&push.set, &push.to).iter().map(|set| {
            let place = Place { folder: VARIABLES_FILE.to_owned(), ..Place::inputs(set.as_str()) };
            (self.on_master(&push.to, set.as_str(), "*"), place)
        }));
        let shared = Arc::clone(&self.files.shared);
        self.files.pushing += 1;
        self.on_thread(
            move || {
                for (remote, place) in variables {
                    let _turn = shared.pushing_variables.lock();
                    push_plain(&remote, &shared, place)?;
                }
                backup.push(&shared, places, &series)
            },
            move |transfers, result| {
                transfers.files.pushing -= 1;
                transfers.tell_core(CoreInput::FilesPushed(Box::new(push), result.map_err(|error| error.to_string())));
            },
        );
    }
}

impl Backup {
    /// `series`: those of checkpoints in the same set. A master of an earlier release gets none.
    fn push(&self, shared: &Shared, places: Vec<Place>, series: &[String]) -> io::Result<()> {
        let set = places[0].set.clone();
        let mut folders = Vec::new();
        for series in series {
            folders.extend(shared.store.checkpoints(&set, series)?.into_iter().next());
        }
        // These need to be sent as plain files only to a master of an earlier release.
        let mut others = Vec::new();
        for place in places {
            match shared.held(&place)? {
                Held::Plain(listing) if listing.files.is_empty() => {}
                Held::Plain(_) => push_plain(&self.plain, shared, place)?,
                Held::Attached(..) => others.push(place),
                Held::Roots(roots) => {
                    folders.push(Folder { set: place.set.clone(), folder: place.folder.clone(), roots });
                    others.push(place);
                }
            }
        }
        if folders.is_empty() && others.is_empty() {
            return Ok(());
        }
        let fields = self.tickets[0].as_ref().map(|ticket| format!("File-Ticket: {ticket}\r\n")).unwrap_or_default();
        let dial = |_| Link::open(&self.address, self.tls.as_ref(), STALLED, &fields);
        let about = Request { ticket: self.tickets[1].clone(), ..Request::default() };
        let peer = Peer { patience: Duration::ZERO, ..Peer::new(&self.pool, Some(&dial), about, &|| Ok(())) };
        let put = |folders: Vec<Folder>| match folders.is_empty() {
            true => dial(false).and_then(|mut link| link.confirm()),
            false => peer.put(folders, &[], &mut shared.store.reader(), &|_| {}),
        };
        match put(folders.clone()) {
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                others.into_iter().try_for_each(|it| push_plain(&self.plain, shared, it))
            }
            // That master got the inputs as plain files before its upgrade, and keeps them in that form.
            Err(error) if HasPlainInputs::is(&error) => {
                push_plain(&self.plain, shared, Place::inputs(&set))?;
                folders.retain(|it| it.folder != INPUTS);
                put(folders)
            }
            pushed => pushed,
        }
    }
}

fn push_plain(set: &Remote, shared: &Shared, place: Place) -> io::Result<()> {
    let remote = set.in_folder(&place.folder);
    let folder = shared.plain(place)?;
    if folder.listing.files.is_empty() {
        return Ok(());
    }
    let has = remote.list()?;
    let mut files = folder.listing.files.iter();
    files.try_for_each(|(name, bytes)| remote.upload_missing(&has, name, *bytes, &mut folder.open(name)?))
}
