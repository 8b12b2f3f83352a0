//! Sends the inputs of jobs to a master. Only what it lacks travels, so a command that is run again goes on where an
//! earlier one has stopped.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use crossbeam_channel::{RecvTimeoutError, Sender, bounded};
use mutirao_auth::nonce;
use mutirao_files::link::{Peer, Pool, Request};
use mutirao_files::local::{Local, at};
use mutirao_files::sets::{Holding, Parcel, Remote};
use mutirao_files::store::Folder;
use mutirao_files::{MAX_ENTRIES, Name, Node, Object, Source, Tree, listing, refused, too_large};
use mutirao_os::{create_dir, state_directory};
use mutirao_wire::files::{FOR_ONE_JOB, MAX_TREE_ENTRIES, OWN_LETTERS, STDIN_FILE};
use mutirao_wire::{JobOptions, ServiceName};

use super::inputs::Inputs;
use super::{LARGE, Meter, failed, note, open_link, remote, showing};
use crate::connection::Connection;

/// How often a command tells the master that it still submits jobs with a set. The master waits for 24 hours.
const RENEW_HOLD: Duration = Duration::from_secs(3600);

/// The pause before a master that had no room is asked again.
const FULL_PAUSE: Duration = Duration::from_secs(1);

/// Inputs of this many bytes are sent without asking whether they are missing. That saves a round trip.
const SENT_AT_ONCE: u64 = 16 << 10;

/// The letters of the name of a set that many jobs share. With [`OWN_LETTERS`] and the name of a user, that is all that a
/// name may have.
const SHARED_LETTERS: usize = 18;

/// Keeps a set on its master even while no job uses it, until this is dropped. If the command is killed, the master
/// keeps the set for 24 hours.
#[must_use = "the set may be deleted between two jobs once this is dropped"]
pub struct Hold {
    pub(super) remote: Remote,
    pub(super) _renewing: Option<Sender<()>>,
}

impl Hold {
    /// Keeps a set that is on hold from expiring.
    pub(crate) fn renewing(holder: Remote) -> io::Result<Hold> {
        let (renewing, ended) = bounded(0);
        let hold = Hold { remote: holder.clone(), _renewing: Some(renewing) };
        thread::Builder::new().spawn(move || {
            while ended.recv_timeout(RENEW_HOLD) == Err(RecvTimeoutError::Timeout) {
                let _: io::Result<()> = holder.hold(true);
            }
        })?;
        Ok(hold)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        // A master that is away is not waited for.
        self.remote.is_known.set(false);
        let _: io::Result<()> = self.remote.hold(false);
    }
}

impl Inputs {
    /// Uploads the inputs of one job, and names them in its options. `master` stays with the one that has them.
    pub fn send(mut self, master: &mut Connection, options: &mut JobOptions) -> io::Result<()> {
        if self.is_empty() {
            // Services may count on an input.
            self.add_empty(STDIN_FILE)?;
        }
        self.tell_of_surprises();
        let root = self.root();
        let way = Way::to(master)?;
        let mut set = new_set();
        options.tree = self.needs_tree();
        if !way.put(vec![(set.clone(), vec![root])], None, &[&self])? {
            let record =
                (self.bytes() >= LARGE).then(|| Record::open(&format!("{} {root}", master.address()))).flatten();
            set = record.as_ref().map_or(set, |record| record.set.clone());
            options.tree &= way.put_plain(&set, &self.scan.tree, &[&self])?;
            record.map_or(Ok(()), |record| fs::remove_file(record.path))?;
        }
        options.files = ServiceName::new(set);
        Ok(())
    }

    /// Uploads the inputs of many jobs, and names them in the options of these. `None` if there are no inputs.
    ///
    /// `master` stays with the one that has them, and the jobs must go there. Keep the result until the last job is
    /// accepted.
    pub fn share(self, run: &str, master: &mut Connection, options: &mut JobOptions) -> io::Result<Option<Hold>> {
        (!self.is_empty()).then(|| Sharing::begin(self, run, master, options).map(|(_, hold)| hold)).transpose()
    }
}

/// The inputs of a batch whose jobs may also have inputs of their own.
pub struct Sharing {
    way: Way,
    set: String,
    pub(crate) shared: Inputs,
    /// The own inputs that are still to be sent, each with its set.
    unsent: Vec<(String, Inputs)>,
    /// `Some` for a master of an earlier release: whether it takes directories.
    older: Option<bool>,
    /// The sets that [`Sharing::add_paths`] has made, by their paths.
    with_paths: HashMap<Vec<Name>, Option<ServiceName>>,
}

impl Sharing {
    /// Like [`Inputs::share`], also without any input. With the same `run` and unchanged inputs the set is the same.
    pub fn begin(
        mut shared: Inputs,
        run: &str,
        master: &mut Connection,
        options: &mut JobOptions,
    ) -> io::Result<(Sharing, Hold)> {
        shared.tell_of_surprises();
        let root = shared.root();
        let set = letters(&format!("{run} {root}"), SHARED_LETTERS);
        let way = Way::to(master)?;
        let holder = remote(master, format!("/files/{set}"));
        let mut older = None;
        if !way.put(vec![(set.clone(), vec![root])], Some(&set), &[&shared])? {
            // Version 0.1 holds nothing. Any other refusal is repeated by the upload.
            let _: io::Result<()> = holder.hold(true);
            older = Some(way.put_plain(&set, &shared.scan.tree, &[&shared])?);
        }
        options.files = ServiceName::new(&set);
        options.tree = shared.needs_tree() && older != Some(false);
        let hold = Hold::renewing(holder)?;
        Ok((Sharing { way, set, shared, unsent: Vec::new(), older, with_paths: HashMap::new() }, hold))
    }

    /// Names the shared inputs and these in the options of one job. Call [`Sharing::flush`] before the job is sent.
    pub fn add(&mut self, mut own: Inputs, options: &mut JobOptions) -> io::Result<()> {
        let shared = &self.shared.scan.tree;
        let differs = |one: &Node, other: &Node| match (one, other) {
            (Node::File(one), Node::File(other)) => one.content != other.content,
            // The shared inputs may have a link where the path of this one leads through it.
            (Node::Link(_), _) => false,
            _ => one != other,
        };
        if let Some((name, _)) =
            own.scan.tree.iter().find(|(name, node)| shared.get(name).is_some_and(|it| differs(it, node)))
        {
            return Err(refused(format!("expected a name that no other input has, not {name:?}")));
        }
        if shared.len() + own.scan.tree.len() > MAX_ENTRIES {
            return Err(listing::too_many(MAX_ENTRIES));
        }
        own.tell_of_surprises();
        let set = format!("{}-{}", self.set, letters(&own.root().to_string(), OWN_LETTERS));
        options.files = ServiceName::new(&set);
        options.tree |= own.needs_tree() && self.older != Some(false);
        self.unsent.push((set, own));
        Ok(())
    }

    /// Like [`Sharing::add`], for a job that finds some of the shared inputs also under these longer paths. An input at
    /// the top that is in the way of such a path wins.
    pub(crate) fn add_paths(&mut self, mut paths: Vec<Name>, options: &mut JobOptions) -> io::Result<()> {
        let shared = &self.shared.scan.tree;
        paths.retain(|path| {
            matches!(shared.get(&path.first()), None | Some(Node::Directory)) && shared.get(path).is_none()
        });
        if paths.is_empty() || self.older == Some(false) {
            return Ok(());
        }
        options.tree = true;
        if let Some(set) = self.with_paths.get(&paths) {
            options.files.clone_from(set);
            return Ok(());
        }
        let mut own = Inputs::default();
        for path in &paths {
            let top = path.last();
            for (name, node) in shared.get(&top).map(|node| (&top, node)).into_iter().chain(shared.below(&top)) {
                own.scan.tree.insert(path.parent().join(name), node.clone())?;
            }
        }
        self.add(own, options)?;
        self.with_paths.insert(paths, options.files.clone());
        Ok(())
    }

    /// Whether so much waits to be sent that its jobs should start first.
    pub fn is_due(&self) -> bool {
        self.unsent.len() >= 256 || self.unsent.iter().map(|(_, own)| own.bytes()).sum::<u64>() >= LARGE
    }

    /// Uploads the inputs that were added. It waits while the master has no room, as a batch does at a full queue.
    pub fn flush(&mut self) -> io::Result<()> {
        let mut unsent = std::mem::take(&mut self.unsent);
        let mut has_told = false;
        loop {
            match self.send(&mut unsent) {
                Err(error) if error.kind() == ErrorKind::StorageFull => {
                    if !std::mem::replace(&mut has_told, true) {
                        note(&format!("{error}; waiting until there is room"));
                    }
                    thread::sleep(FULL_PAUSE);
                }
                sent => return sent,
            }
        }
    }

    fn send(&mut self, unsent: &mut [(String, Inputs)]) -> io::Result<()> {
        if self.older.is_some() {
            return unsent.iter().try_for_each(|(set, own)| {
                let mut tree = self.shared.scan.tree.clone();
                tree.underlay(&own.scan.tree);
                self.way.put_plain(set, &tree, &[own, &self.shared]).map(drop)
            });
        }
        let shared = self.shared.root();
        let folders = Vec::from_iter(unsent.iter_mut().map(|(set, own)| (set.clone(), vec![shared, own.root()])));
        let all = Vec::from_iter(unsent.iter().map(|(_, own)| own).chain([&self.shared]));
        match folders.is_empty() || self.way.put(folders, None, &all)? {
            true => Ok(()),
            false => Err(io::Error::other("the master was replaced by one of an earlier release")),
        }
    }
}

/// The way to the master that gets the inputs.
struct Way {
    master: Connection,
    pool: Pool,
    /// Whether it has answered. If not, its address is probably wrong, and nothing is repeated.
    is_known: std::cell::Cell<bool>,
}

/// The bytes of several inputs.
#[derive(Clone, Copy)]
struct Sources<'a>(&'a [&'a Inputs]);

impl Sources<'_> {
    /// Fails if a file is not as it was when it was hashed.
    fn check_unchanged(self) -> io::Result<()> {
        let changed = self.0.iter().find_map(|inputs| inputs.scan.local.changed());
        changed.map_or(Ok(()), |path| Err(at(path)(refused("it has changed while it was sent; run the command again"))))
    }
}

impl Source for Sources<'_> {
    fn read(&mut self, object: Object, from: u64) -> io::Result<Box<dyn Read + '_>> {
        let has = |local: &&Local| local.files.contains_key(&object) || local.listings.contains_key(&object);
        let all = || self.0.iter().map(|inputs| &inputs.scan.local);
        all().find(has).or_else(|| all().next()).ok_or(ErrorKind::NotFound)?.open(object, from)
    }
}

impl Way {
    /// Picks one of several masters.
    fn to(master: &mut Connection) -> io::Result<Way> {
        if master.masters().are_several() {
            master.connect().map_err(io::Error::other)?;
        }
        Ok(Way { master: master.another(), pool: Pool::default(), is_known: false.into() })
    }

    /// Uploads sets with their roots. Returns false if the master is of an earlier release.
    fn put(&self, sets: Vec<(String, Vec<Object>)>, hold: Option<&str>, inputs: &[&Inputs]) -> io::Result<bool> {
        let mut first = Vec::from_iter(sets.iter().filter_map(|(_, roots)| roots.last().copied()));
        let new = &inputs[..sets.len()];
        if new.iter().map(|inputs| inputs.bytes()).sum::<u64>() <= SENT_AT_ONCE {
            first.extend(new.iter().flat_map(|inputs| inputs.scan.local.files.keys()));
        }
        // A large listing is likely to be there from an earlier run.
        first.retain(|object| object.size <= SENT_AT_ONCE);
        let folders = sets.into_iter().map(|(set, roots)| Folder { set, roots, ..Folder::default() }).collect();
        let meter = Meter::default();
        let dial = |_| open_link(&self.master);
        let about = Request { hold: hold.map(str::to_owned), ..Request::default() };
        let mut peer = Peer::new(&self.pool, Some(&dial), about, &|| Ok(()));
        let progress = |bytes| meter.add(bytes);
        peer.progress = &progress;
        if !self.is_known.replace(true) {
            peer.patience = Duration::ZERO;
        }
        match peer.put(folders, &first, &mut Sources(inputs), &|bytes| meter.begin("inputs", bytes)) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::Unsupported => Ok(false),
            Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::Other | ErrorKind::NotFound) => {
                Sources(inputs).check_unchanged().and(Err(failed("the inputs", &self.master)(error)))
            }
            Err(error) => Err(failed("the inputs", &self.master)(error)),
        }
    }

    /// Uploads a tree as plain files. Returns whether the master takes directories.
    fn put_plain(&self, set: &str, tree: &Tree, inputs: &[&Inputs]) -> io::Result<bool> {
        let remote = remote(&self.master, format!("/files/{set}"));
        let has = remote.list()?;
        let parcel = Parcel::of(tree, Holding::Inputs, has.max_bytes)?;
        match (has.max_bytes, parcel.unfit.first()) {
            (None, Some(_)) => {
                let detail =
                    "the master is of an older version, which takes only plain files as inputs and no directories";
                return Err(io::Error::other(format!("{detail}; nothing was sent")));
            }
            (Some(_), Some(_)) if tree.len() > MAX_TREE_ENTRIES => return Err(listing::too_many(MAX_TREE_ENTRIES)),
            (Some(max_bytes), Some(name)) => return Err(too_large(format!("with its name, {name:?}"), max_bytes)),
            (None, None) if parcel.has_executables => {
                note("the master is of an older version, so no input is executable on the worker")
            }
            _ => {}
        }
        let sent = parcel.files.iter().try_for_each(|(name, file)| {
            showing(&remote, name, file.bytes).upload_missing(&has, name, file.bytes, &mut file.open(Sources(inputs)))
        });
        // Such a master checks no hashes.
        Sources(inputs).check_unchanged().and(sent).map(|()| has.max_bytes.is_some())
    }
}

/// So many hexadecimal digits that depend on a text.
fn letters(text: &str, count: usize) -> String {
    Object::of(text.as_bytes()).to_string()[..count].to_owned()
}

/// A random name for the set of one job. It has 32 characters, which leaves room for the name of a user.
fn new_set() -> String {
    format!("{}{FOR_ONE_JOB}", &nonce()[FOR_ONE_JOB.len()..])
}

/// Remembers the set of an upload of plain files until that has ended, so that the same command can resume it.
struct Record {
    path: PathBuf,
    set: String,
    _lock: File,
}

impl Record {
    /// `None` if it cannot be stored, or another command uploads the same files. The upload then begins anew.
    fn open(identity: &str) -> Option<Record> {
        let dir = state_directory().ok()?.join("uploads");
        let path = dir.join(letters(identity, 32));
        create_dir(&dir).ok()?;
        let mut file = File::options().create(true).read(true).append(true).open(&path).ok()?;
        file.try_lock().ok().filter(|()| path.exists())?;
        let mut set = io::read_to_string(&file).ok()?;
        if set.is_empty() {
            set = new_set();
            file.write_all(set.as_bytes()).ok()?;
        }
        ServiceName::new(&set).map(|_| Record { path, set, _lock: file })
    }
}
