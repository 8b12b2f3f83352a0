//! Uploads the inputs of jobs to a master. Only missing content is sent, so a repeated command resumes where an earlier
//! one stopped.
//!
//! A *hold* keeps a file set on its master while no job uses it. Older masters accept only *plain files*, which are
//! sent by name instead of as hashed objects.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use crossbeam_channel::{RecvTimeoutError, Sender, bounded};
use mutirao_auth::nonce;
use mutirao_files::link::{LinkPool, LinkRequest, TransferPeer};
use mutirao_files::local::{LocalObjects, with_path};
use mutirao_files::sets::{FolderKind, PackedTree, RemoteFolder};
use mutirao_files::store::Folder;
use mutirao_files::{MAX_ENTRIES, Object, ObjectSource, Tree, TreeNode, TreePath, listing, refused, too_large};
use mutirao_os::{create_dir, state_directory};
use mutirao_wire::files::{JOB_SET_SUFFIX_LEN, MAX_TREE_ENTRIES, SINGLE_USE_SUFFIX, STDIN_FILE};
use mutirao_wire::{JobOptions, ServiceName};

use super::inputs::InputFiles;
use super::{PROGRESS_THRESHOLD, TransferMeter, note, open_link, remote, transfer_error, with_progress};
use crate::connection::Connection;

/// How often the hold on a file set is renewed. The master lets a hold expire after 24 hours.
const HOLD_RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);

/// The delay before retrying a master whose storage was full.
const DISK_FULL_DELAY: Duration = Duration::from_secs(1);

/// Inputs of up to this many bytes are sent without first asking whether the master lacks them. That saves a round
/// trip.
const EAGER_UPLOAD_BYTES: u64 = 16 << 10;

/// The length of the name of a file set that many jobs share. Adding [`JOB_SET_SUFFIX_LEN`] characters and a user name
/// gives the longest name that a set may have.
const SHARED_SET_NAME_LEN: usize = 18;

/// Keeps a set on its master even while no job uses it, until this is dropped. If the command is killed, the master
/// keeps the set for 24 hours.
#[must_use = "the set may be deleted between two jobs once this is dropped"]
pub struct FileSetHold {
    pub(super) remote: RemoteFolder,
    pub(super) _renewing: Option<Sender<()>>,
}

impl FileSetHold {
    /// Starts a thread that renews an existing hold until the result is dropped.
    pub(crate) fn renewing(holder: RemoteFolder) -> io::Result<FileSetHold> {
        let (renewing, ended) = bounded(0);
        let hold = FileSetHold { remote: holder.clone(), _renewing: Some(renewing) };
        thread::Builder::new().spawn(move || {
            while ended.recv_timeout(HOLD_RENEWAL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let _: io::Result<()> = holder.hold(true);
            }
        })?;
        Ok(hold)
    }
}

impl Drop for FileSetHold {
    fn drop(&mut self) {
        // Do not retry if the master is unavailable.
        self.remote.is_known.set(false);
        let _: io::Result<()> = self.remote.hold(false);
    }
}

impl InputFiles {
    /// Uploads the inputs of one job, and names them in its options. `master` stays connected to the master that
    /// received them.
    pub fn send(mut self, master: &mut Connection, options: &mut JobOptions) -> io::Result<()> {
        if self.is_empty() {
            // Add an empty input, because services may expect at least one.
            self.add_empty(STDIN_FILE)?;
        }
        self.warn_about_unexpected_files();
        let root = self.root();
        let uploader = InputUploader::new(master)?;
        let mut set = new_set();
        options.tree = self.needs_tree();
        if !uploader.put(vec![(set.clone(), vec![root])], None, &[&self])? {
            let record = (self.bytes() >= PROGRESS_THRESHOLD)
                .then(|| PlainUploadRecord::open(&format!("{} {root}", master.address())))
                .flatten();
            set = record.as_ref().map_or(set, |record| record.set.clone());
            options.tree &= uploader.put_plain(&set, &self.scan.tree, &[&self])?;
            record.map_or(Ok(()), |record| fs::remove_file(record.path))?;
        }
        options.files = ServiceName::new(set);
        Ok(())
    }

    /// Uploads inputs that many jobs share, and records their set in `options`. Returns `None` if there are no inputs.
    ///
    /// `master` stays connected to the master that received the inputs, and the jobs must go there. Keep the result
    /// until the last job is accepted.
    pub fn share(
        self,
        run: &str,
        master: &mut Connection,
        options: &mut JobOptions,
    ) -> io::Result<Option<FileSetHold>> {
        (!self.is_empty()).then(|| SharedInputs::begin(self, run, master, options).map(|(_, hold)| hold)).transpose()
    }
}

/// The inputs of a batch whose jobs may also have inputs of their own.
pub struct SharedInputs {
    uploader: InputUploader,
    set: String,
    pub(crate) shared: InputFiles,
    /// The per-job inputs that have not been uploaded yet, each with its set name.
    unsent: Vec<(String, InputFiles)>,
    /// Whether the master accepts directories, if it is an earlier release that receives files by name. `None` for a
    /// current master.
    legacy_takes_dirs: Option<bool>,
    /// The sets that [`SharedInputs::add_paths`] has made, by their paths.
    with_paths: HashMap<Vec<TreePath>, Option<ServiceName>>,
}

impl SharedInputs {
    /// Like [`InputFiles::share`], but creates a set even if there are no inputs. The same `run` and unchanged inputs
    /// give the same set.
    pub fn begin(
        mut shared: InputFiles,
        run: &str,
        master: &mut Connection,
        options: &mut JobOptions,
    ) -> io::Result<(SharedInputs, FileSetHold)> {
        shared.warn_about_unexpected_files();
        let root = shared.root();
        let set = hex_digest(&format!("{run} {root}"), SHARED_SET_NAME_LEN);
        let uploader = InputUploader::new(master)?;
        let holder = remote(master, format!("/files/{set}"));
        let mut legacy_takes_dirs = None;
        if !uploader.put(vec![(set.clone(), vec![root])], Some(&set), &[&shared])? {
            // Ignore a refusal: version 0.1 does not support holds, and the upload below would report any other cause.
            let _: io::Result<()> = holder.hold(true);
            legacy_takes_dirs = Some(uploader.put_plain(&set, &shared.scan.tree, &[&shared])?);
        }
        options.files = ServiceName::new(&set);
        options.tree = shared.needs_tree() && legacy_takes_dirs != Some(false);
        let hold = FileSetHold::renewing(holder)?;
        Ok((
            SharedInputs { uploader, set, shared, unsent: Vec::new(), legacy_takes_dirs, with_paths: HashMap::new() },
            hold,
        ))
    }

    /// Sets one job's files to the shared inputs plus its `own`. Call [`SharedInputs::flush`] before the job is sent.
    pub fn add(&mut self, mut own: InputFiles, options: &mut JobOptions) -> io::Result<()> {
        let shared = &self.shared.scan.tree;
        let differs = |one: &TreeNode, other: &TreeNode| match (one, other) {
            (TreeNode::File(one), TreeNode::File(other)) => one.content != other.content,
            // A shared symlink is not a conflict, because the path of the job's own input may pass through it.
            (TreeNode::Link(_), _) => false,
            _ => one != other,
        };
        if let Some((name, _)) =
            own.scan.tree.iter().find(|(name, node)| shared.get(name).is_some_and(|it| differs(it, node)))
        {
            return Err(refused(format!("two inputs are named {name:?}; rename one of them")));
        }
        if shared.len() + own.scan.tree.len() > MAX_ENTRIES {
            return Err(listing::too_many_entries(MAX_ENTRIES));
        }
        own.warn_about_unexpected_files();
        let set = format!("{}-{}", self.set, hex_digest(&own.root().to_string(), JOB_SET_SUFFIX_LEN));
        options.files = ServiceName::new(&set);
        options.tree |= own.needs_tree() && self.legacy_takes_dirs != Some(false);
        self.unsent.push((set, own));
        Ok(())
    }

    /// Like [`SharedInputs::add`], for a job that needs copies of top-level shared inputs at nested paths, such as
    /// `a.csv` at `data/a.csv`. A path that conflicts with a shared input is skipped.
    pub(crate) fn add_paths(&mut self, mut paths: Vec<TreePath>, options: &mut JobOptions) -> io::Result<()> {
        let shared = &self.shared.scan.tree;
        paths.retain(|path| {
            matches!(shared.get(&path.first()), None | Some(TreeNode::Directory)) && shared.get(path).is_none()
        });
        if paths.is_empty() || self.legacy_takes_dirs == Some(false) {
            return Ok(());
        }
        options.tree = true;
        if let Some(set) = self.with_paths.get(&paths) {
            options.files.clone_from(set);
            return Ok(());
        }
        let mut own = InputFiles::default();
        for path in &paths {
            let top = path.last();
            for (name, node) in shared.get(&top).map(|node| (&top, node)).into_iter().chain(shared.descendants(&top)) {
                own.scan.tree.insert(path.parent().join(name), node.clone())?;
            }
        }
        self.add(own, options)?;
        self.with_paths.insert(paths, options.files.clone());
        Ok(())
    }

    /// Creates another shared set with these inputs, and with those below the root `own`, which the master must have.
    pub(crate) fn copy_with(&mut self, own: Option<Object>) -> io::Result<(String, FileSetHold)> {
        let set = hex_digest(&nonce(), SHARED_SET_NAME_LEN);
        // The last root may be sent unasked, and only the listing of the shared inputs is still in memory.
        let roots = own.into_iter().chain([self.shared.root()]).collect();
        if !self.uploader.put(vec![(set.clone(), roots)], Some(&set), &[&self.shared])? {
            return Err(io::Error::new(ErrorKind::Unsupported, "the master is too old to copy a file set"));
        }
        let hold = FileSetHold::renewing(remote(&self.uploader.master, format!("/files/{set}")))?;
        Ok((set, hold))
    }

    /// Whether enough inputs are pending that they should be flushed and their jobs submitted now.
    pub fn needs_flush(&self) -> bool {
        self.unsent.len() >= 256 || self.unsent.iter().map(|(_, own)| own.bytes()).sum::<u64>() >= PROGRESS_THRESHOLD
    }

    /// Uploads the per-job inputs added since the last flush. If the master's storage is full, this waits and retries.
    pub fn flush(&mut self) -> io::Result<()> {
        let mut unsent = std::mem::take(&mut self.unsent);
        let mut has_reported = false;
        loop {
            match self.send(&mut unsent) {
                Err(error) if error.kind() == ErrorKind::StorageFull => {
                    if !std::mem::replace(&mut has_reported, true) {
                        note(&format!("{error}; waiting for free disk space"));
                    }
                    thread::sleep(DISK_FULL_DELAY);
                }
                sent => return sent,
            }
        }
    }

    fn send(&mut self, unsent: &mut [(String, InputFiles)]) -> io::Result<()> {
        if self.legacy_takes_dirs.is_some() {
            return unsent.iter().try_for_each(|(set, own)| {
                let mut tree = self.shared.scan.tree.clone();
                tree.merge_missing(&own.scan.tree);
                self.uploader.put_plain(set, &tree, &[own, &self.shared]).map(drop)
            });
        }
        let shared = self.shared.root();
        let folders = Vec::from_iter(unsent.iter_mut().map(|(set, own)| (set.clone(), vec![shared, own.root()])));
        let all = Vec::from_iter(unsent.iter().map(|(_, own)| own).chain([&self.shared]));
        match folders.is_empty() || self.uploader.put(folders, None, &all)? {
            true => Ok(()),
            false => Err(io::Error::other(
                "the master was replaced by one of an earlier release during the upload; run the command again",
            )),
        }
    }
}

/// Uploads file sets to one master.
struct InputUploader {
    master: Connection,
    pool: LinkPool,
    /// Whether the master was contacted before. A first failure probably means a wrong address, so it is not retried.
    was_contacted: std::cell::Cell<bool>,
}

/// Reads objects from several sets of input files.
#[derive(Clone, Copy)]
struct InputSources<'a>(&'a [&'a InputFiles]);

impl InputSources<'_> {
    /// Fails if a file has changed since it was hashed.
    fn check_unchanged(self) -> io::Result<()> {
        let changed = self.0.iter().find_map(|inputs| inputs.scan.local.find_changed());
        changed.map_or(Ok(()), |path| {
            Err(with_path(path)(refused("the file changed while it was being sent; run the command again")))
        })
    }
}

impl ObjectSource for InputSources<'_> {
    fn read(&mut self, object: Object, from: u64) -> io::Result<Box<dyn Read + '_>> {
        let has = |local: &&LocalObjects| local.files.contains_key(&object) || local.listings.contains_key(&object);
        let all = || self.0.iter().map(|inputs| &inputs.scan.local);
        all().find(has).or_else(|| all().next()).ok_or(ErrorKind::NotFound)?.open(object, from)
    }
}

impl InputUploader {
    /// Creates an uploader, after choosing a master if there are several.
    fn new(master: &mut Connection) -> io::Result<InputUploader> {
        if master.masters().has_multiple() {
            master.connect().map_err(io::Error::other)?;
        }
        Ok(InputUploader { master: master.duplicate(), pool: LinkPool::default(), was_contacted: false.into() })
    }

    /// Uploads file sets, each given by its root objects. Returns false if the master is too old to support this.
    fn put(&self, sets: Vec<(String, Vec<Object>)>, hold: Option<&str>, inputs: &[&InputFiles]) -> io::Result<bool> {
        let mut first = Vec::from_iter(sets.iter().filter_map(|(_, roots)| roots.last().copied()));
        let new = &inputs[..sets.len()];
        if new.iter().map(|inputs| inputs.bytes()).sum::<u64>() <= EAGER_UPLOAD_BYTES {
            first.extend(new.iter().flat_map(|inputs| inputs.scan.local.files.keys()));
        }
        // Do not send a large listing eagerly, because the master probably has it from an earlier run.
        first.retain(|object| object.size <= EAGER_UPLOAD_BYTES);
        let folders = sets.into_iter().map(|(set, roots)| Folder { set, roots, ..Folder::default() }).collect();
        let meter = TransferMeter::default();
        let connect = |_| open_link(&self.master);
        let request = LinkRequest { hold: hold.map(str::to_owned), ..LinkRequest::default() };
        let mut peer = TransferPeer::new(&self.pool, Some(&connect), request, &|| Ok(()));
        let progress = |bytes| meter.add(bytes);
        peer.progress = &progress;
        if !self.was_contacted.replace(true) {
            peer.timeout = Duration::ZERO;
        }
        match peer.put(folders, &first, &mut InputSources(inputs), &|bytes| meter.begin("inputs", bytes)) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::Unsupported => Ok(false),
            Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::Other | ErrorKind::NotFound) => {
                InputSources(inputs).check_unchanged().and(Err(transfer_error("the inputs", &self.master)(error)))
            }
            Err(error) => Err(transfer_error("the inputs", &self.master)(error)),
        }
    }

    /// Uploads a tree as plain files. Returns whether the master supports directories.
    fn put_plain(&self, set: &str, tree: &Tree, inputs: &[&InputFiles]) -> io::Result<bool> {
        let remote = remote(&self.master, format!("/files/{set}"));
        let has = remote.list()?;
        let packed = PackedTree::new(tree, FolderKind::Inputs, has.max_bytes)?;
        match (has.max_bytes, packed.omitted.first()) {
            (None, Some(_)) => {
                let detail =
                    "the master runs an older version, which takes only plain files as inputs and no directories";
                return Err(io::Error::other(format!("{detail}; nothing was sent")));
            }
            (Some(_), Some(_)) if tree.len() > MAX_TREE_ENTRIES => {
                return Err(listing::too_many_entries(MAX_TREE_ENTRIES));
            }
            (Some(max_bytes), Some(name)) => {
                return Err(too_large(format!("the input {name:?}, packed for transfer,"), max_bytes));
            }
            (None, None) if packed.has_executables => note(
                "the master runs an older version, so no input is executable on the worker; run scripts \
                     through their interpreter, as in `sh run.sh`, or upgrade that master",
            ),
            _ => {}
        }
        let sent = packed.files.iter().try_for_each(|(name, file)| {
            with_progress(&remote, name, file.bytes).upload_missing(
                &has,
                name,
                file.bytes,
                &mut file.open(InputSources(inputs)),
            )
        });
        // An older master verifies no hashes, so check that no file has changed.
        InputSources(inputs).check_unchanged().and(sent).map(|()| has.max_bytes.is_some())
    }
}

/// The first `count` hexadecimal digits of the hash of `text`.
fn hex_digest(text: &str, count: usize) -> String {
    Object::of(text.as_bytes()).to_string()[..count].to_owned()
}

/// A random name for the set of one job. It has 32 characters, which leaves room for the name of a user.
fn new_set() -> String {
    format!("{}{SINGLE_USE_SUFFIX}", &nonce()[SINGLE_USE_SUFFIX.len()..])
}

/// A local file that remembers the name of the file set being uploaded to an older master, so that repeating the
/// command resumes the upload. It is kept until the upload completes.
struct PlainUploadRecord {
    path: PathBuf,
    set: String,
    _lock: File,
}

impl PlainUploadRecord {
    /// Opens and locks the record. `None` if it cannot be stored, or another command is uploading the same files; the
    /// upload then starts afresh.
    fn open(identity: &str) -> Option<PlainUploadRecord> {
        let dir = state_directory().ok()?.join("uploads");
        let path = dir.join(hex_digest(identity, 32));
        create_dir(&dir).ok()?;
        let mut file = File::options().create(true).read(true).append(true).open(&path).ok()?;
        file.try_lock().ok().filter(|()| path.exists())?;
        let mut set = io::read_to_string(&file).ok()?;
        if set.is_empty() {
            set = new_set();
            file.write_all(set.as_bytes()).ok()?;
        }
        ServiceName::new(&set).map(|_| PlainUploadRecord { path, set, _lock: file })
    }
}
