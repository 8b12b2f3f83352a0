//! Sends input files to one master, in the newest [`UploadFormat`] that it accepts. Only missing content is sent, so a
//! repeated command resumes where an earlier one stopped.
//!
//! An *object* is the content of a file or the listing of a directory, named by its hash. A *root* is the listing of a
//! top directory. Older masters know no objects, and take *plain files*, which are sent by name.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::path::PathBuf;
use std::time::Duration;

use mutirao_auth::nonce;
use mutirao_files::link::{LinkPool, LinkRequest, TransferPeer};
use mutirao_files::local::{LocalObjects, with_path};
use mutirao_files::sets::{FolderKind, PackedTree};
use mutirao_files::store::Folder;
use mutirao_files::{Object, ObjectSource, Tree, listing, refused, too_large};
use mutirao_os::{create_dir, state_directory};
use mutirao_wire::ServiceName;
use mutirao_wire::files::{MAX_TREE_ENTRIES, SINGLE_USE_SUFFIX};

use super::inputs::InputFiles;
use super::{PROGRESS_THRESHOLD, TransferMeter, note, open_link, remote_set, transfer_error, with_progress};
use crate::connection::Connection;

/// Inputs of up to this many bytes are sent without first asking whether the master lacks them. That saves a round
/// trip.
const EAGER_UPLOAD_BYTES: u64 = 16 << 10;

/// The form in which a master takes inputs.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum UploadFormat {
    /// Nothing has been sent yet.
    Unknown,
    /// Assumed from the first upload on, unless the master refuses that.
    Objects,
    /// Plain files, with directories and permissions packed into further files.
    PackedFiles,
    /// Plain files without directories or permissions.
    FlatFiles,
}

/// A file set that is to be created from objects.
pub(super) struct NewSet<'a> {
    name: &'a str,
    /// The root of further files for the set, which an earlier upload has sent.
    base: Option<Object>,
    /// The root of `inputs`.
    root: Object,
    inputs: &'a InputFiles,
}

impl<'a> NewSet<'a> {
    pub(super) fn new(name: &'a str, base: Option<Object>, inputs: &'a mut InputFiles) -> NewSet<'a> {
        NewSet { name, base, root: inputs.root(), inputs }
    }
}

/// Uploads file sets to one master.
pub(super) struct InputUploader {
    pub(super) master: Connection,
    /// The format in which the first set was sent.
    pub(super) format: UploadFormat,
    pool: LinkPool,
}

impl InputUploader {
    /// Creates an uploader, after choosing a master if there are several.
    pub(super) fn new(master: &mut Connection) -> io::Result<InputUploader> {
        if master.masters().has_multiple() {
            master.connect().map_err(io::Error::other)?;
        }
        Ok(InputUploader { master: master.duplicate(), format: UploadFormat::Unknown, pool: LinkPool::default() })
    }

    /// Whether a job with these inputs needs the option `tree`, so that its worker recreates more than flat files.
    pub(super) fn sends_tree(&self, inputs: &InputFiles) -> bool {
        inputs.needs_tree() && self.format != UploadFormat::FlatFiles
    }

    /// Creates the sets in one request, and holds the one named `hold`. `base` has the files of the sets' bases, in
    /// case the master has lost some. Returns false if the master knows no objects.
    pub(super) fn try_objects(
        &mut self,
        sets: Vec<NewSet<'_>>,
        hold: Option<&str>,
        base: Option<&InputFiles>,
    ) -> io::Result<bool> {
        let mut eager = Vec::from_iter(sets.iter().map(|set| set.root));
        if sets.iter().map(|set| set.inputs.bytes()).sum::<u64>() <= EAGER_UPLOAD_BYTES {
            eager.extend(sets.iter().flat_map(|set| set.inputs.scan.local.files.keys()));
        }
        // Do not send a large listing eagerly, because the master probably has it from an earlier run.
        eager.retain(|object| object.size <= EAGER_UPLOAD_BYTES);
        let inputs = Vec::from_iter(sets.iter().map(|set| set.inputs).chain(base));
        let folders = Vec::from_iter(sets.iter().map(|set| {
            let roots = set.base.into_iter().chain([set.root]).collect();
            Folder { set: set.name.to_owned(), roots, ..Folder::default() }
        }));
        let meter = TransferMeter::default();
        let connect = |_| open_link(&self.master);
        let request = LinkRequest { hold: hold.map(str::to_owned), ..LinkRequest::default() };
        let mut peer = TransferPeer::new(&self.pool, Some(&connect), request, &|| Ok(()));
        let progress = |bytes| meter.add(bytes);
        peer.progress = &progress;
        if self.format == UploadFormat::Unknown {
            // A failure at the first contact probably means a wrong address, so it is not retried.
            peer.timeout = Duration::ZERO;
            self.format = UploadFormat::Objects;
        }
        let error = match peer.put(folders, &eager, &mut InputSources(&inputs), &|bytes| meter.begin("inputs", bytes)) {
            Ok(()) => return Ok(true),
            Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(false),
            Err(error) => error,
        };
        // A file that was edited during the upload causes one of these errors, and is the better explanation.
        if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::Other | ErrorKind::NotFound) {
            InputSources(&inputs).check_unchanged()?;
        }
        Err(transfer_error("the inputs", &self.master)(error))
    }

    /// Uploads the inputs of a single job as plain files, and returns the name of their set. That is `set`, unless the
    /// upload is large enough to be recorded, so that it can be resumed.
    pub(super) fn put_plain_resumably(&mut self, set: String, inputs: &mut InputFiles) -> io::Result<String> {
        let identity = format!("{} {}", self.master.address(), inputs.root());
        let record = if inputs.bytes() >= PROGRESS_THRESHOLD { PlainUploadRecord::open(&identity) } else { None };
        let set = record.as_ref().map_or(set, |record| record.set.clone());
        self.put_plain(&set, &inputs.scan.tree, &[inputs])?;
        record.map_or(Ok(()), |record| fs::remove_file(record.path)).map(|()| set)
    }

    /// Uploads a tree as plain files, which are read from `inputs`.
    pub(super) fn put_plain(&mut self, set: &str, tree: &Tree, inputs: &[&InputFiles]) -> io::Result<()> {
        let remote = remote_set(&self.master, set);
        let has = remote.list()?;
        if self.format == UploadFormat::Objects {
            // The release that added directories also began to report its limit.
            self.format = if has.max_bytes.is_some() { UploadFormat::PackedFiles } else { UploadFormat::FlatFiles };
        }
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
            let mut content = file.open(InputSources(inputs));
            with_progress(&remote, name, file.bytes).upload_missing(&has, name, file.bytes, &mut content)
        });
        // An older master verifies no hashes, so check that no file has changed.
        InputSources(inputs).check_unchanged().and(sent)
    }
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

/// The first `count` hexadecimal digits of the hash of `text`.
pub(super) fn hex_digest(text: &str, count: usize) -> String {
    Object::of(text.as_bytes()).to_string()[..count].to_owned()
}

/// A random name for the set of one job. It has 32 characters, which leaves room for the name of a user.
pub(super) fn single_use_name() -> String {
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
            set = single_use_name();
            file.write_all(set.as_bytes()).ok()?;
        }
        ServiceName::new(&set).map(|_| PlainUploadRecord { path, set, _lock: file })
    }
}
