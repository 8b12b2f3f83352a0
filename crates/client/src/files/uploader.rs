//! Sends input files to one master. Only missing content is sent, so a repeated command resumes where an earlier one
//! stopped.
//!
//! An *object* is the content of a file or the listing of a directory, named by its hash. A *root* is the listing of a
//! top directory.

use std::io::{self, ErrorKind, Read};
use std::time::Duration;

use mutirao_auth::nonce;
use mutirao_files::link::{LinkPool, LinkRequest, TransferPeer};
use mutirao_files::local::{LocalObjects, with_path};
use mutirao_files::store::Folder;
use mutirao_files::{Object, ObjectSource, refused};
use mutirao_wire::files::SINGLE_USE_SUFFIX;

use super::inputs::InputFiles;
use super::{TransferMeter, open_link, transfer_error};
use crate::connection::Connection;

/// Inputs of up to this many bytes are sent without first asking whether the master lacks them. That saves a round
/// trip.
const EAGER_UPLOAD_BYTES: u64 = 16 << 10;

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
    /// Whether an upload has been tried.
    has_begun: bool,
    pool: LinkPool,
}

impl InputUploader {
    /// Creates an uploader, after choosing a master if there are several.
    pub(super) fn new(master: &mut Connection) -> io::Result<InputUploader> {
        if master.masters().has_multiple() {
            master.connect().map_err(io::Error::other)?;
        }
        Ok(InputUploader { master: master.duplicate(), has_begun: false, pool: LinkPool::default() })
    }

    /// Creates the sets in one request, and holds the one named `hold`. `base` has the files of the sets' bases, in
    /// case the master has lost some.
    pub(super) fn upload(
        &mut self,
        sets: Vec<NewSet<'_>>,
        hold: Option<&str>,
        base: Option<&InputFiles>,
    ) -> io::Result<()> {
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
        if !self.has_begun {
            // A failure at the first contact probably means a wrong address, so it is not retried.
            peer.timeout = Duration::ZERO;
            self.has_begun = true;
        }
        let sent = peer.put(folders, &eager, &mut InputSources(&inputs), &|bytes| meter.begin("inputs", bytes));
        let Err(error) = sent else { return Ok(()) };
        // A file that was edited during the upload causes one of these errors, and is the better explanation.
        if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::Other | ErrorKind::NotFound) {
            InputSources(&inputs).check_unchanged()?;
        }
        Err(transfer_error("the inputs", &self.master)(error))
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
