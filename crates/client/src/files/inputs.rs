//! The files and directories that jobs get: finds them, and uploads them to a master as one set.
//!
//! Links are followed, because what they point to is not on the worker. Whatever cannot be sent is an error before the
//! first byte is. A command that is killed during an upload continues it when it is run again.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{RecvTimeoutError, Sender, bounded};
use mutirao_auth::nonce;
use mutirao_os::{create_dir, state_directory};
use mutirao_transport::files::Remote;
use mutirao_transport::files::tree::{Item, Parcel, at, inside, walk};
use mutirao_wire::files::{FOR_ONE_JOB, MAX_TREE_ENTRIES, PARAMS_FILE, STDIN_FILE};
use mutirao_wire::text::{Decoder, to_utf8};
use mutirao_wire::{JobOptions, ServiceName};
use uuid::Uuid;

use super::{LARGE, is_dash, note, remote, showing};
use crate::connection::Connection;

/// How often a command tells the master that it still submits jobs with a set. The master waits for 24 hours.
const RENEW_HOLD: Duration = Duration::from_secs(3600);

/// Where the job finds an input whose path is relative and has several parts, such as `data/a.csv`.
#[derive(Clone, Copy, PartialEq)]
pub enum Naming {
    /// As `a.csv`. This is the rule of `node submit`.
    LastPart,
    /// As `data/a.csv`. This is the rule of `node each`, whose commands are written for the current directory.
    AsTyped,
}

/// The inputs of a command, by the paths under which its jobs find them.
#[derive(Default)]
pub struct Inputs {
    pub(super) items: BTreeMap<PathBuf, Item>,
    /// Whether a file `params.json` takes the place of `PARAMS`.
    gives_params: bool,
    /// Whether the job may go to a worker of version 0.1, which drops the executable bit.
    pub is_mode_optional: bool,
}

/// Keeps a set on its master even while no job uses it, until this is dropped. If the command is killed, the master
/// keeps the set for 24 hours.
#[must_use = "the set may be deleted between two jobs once this is dropped"]
pub struct Hold {
    pub(super) remote: Remote,
    pub(super) _renewing: Option<Sender<()>>,
}

impl Drop for Hold {
    fn drop(&mut self) {
        // A master that is away is not waited for.
        self.remote.is_known.set(false);
        let _: io::Result<()> = self.remote.hold(false);
    }
}

impl Inputs {
    /// Finds everything that these paths name. `-` is standard input, which is read to its end. Nothing is sent.
    pub fn find(paths: &[PathBuf], naming: Naming) -> io::Result<Inputs> {
        Inputs::find_in(Path::new(""), paths, naming)
    }

    /// Like [`Inputs::find`], for paths that are relative to `base`.
    pub(super) fn find_in(base: &Path, paths: &[PathBuf], naming: Naming) -> io::Result<Inputs> {
        let mut inputs = Inputs::default();
        for typed in paths {
            let path = &base.join(typed);
            if is_dash(path) || !path.is_dir() {
                let name = if is_dash(path) { STDIN_FILE.into() } else { name_of(typed, path, naming)? };
                inputs.gives_params |= name == Path::new(PARAMS_FILE);
                inputs.add(open(name, path).map_err(at(path))?)?;
                continue;
            }
            let name = name_of(typed, path, naming)?;
            if !name.as_os_str().is_empty() {
                inputs.add(member(&name, path).map_err(at(path))?)?;
            }
            walk(path, &name, &mut |name, path| inputs.add(member(name, path).map_err(at(path))?))?;
        }
        Ok(inputs)
    }

    /// Adds the file of `--params-file`.
    pub fn add_params(&mut self, path: &Path) -> io::Result<()> {
        self.gives_params = true;
        self.add(open(PARAMS_FILE.into(), path).and_then(in_utf8).map_err(at(path))?).map(drop)
    }

    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Returns whether the item is a directory. Two directories with one name are merged.
    fn add(&mut self, item: Item) -> io::Result<bool> {
        let is_dir = item.metadata.is_dir();
        let refusal = |detail: String| Err(at(&item.source)(io::Error::other(detail)));
        if self.items.len() >= MAX_TREE_ENTRIES {
            return refusal(format!("the inputs have more than {MAX_TREE_ENTRIES} files; send an archive instead"));
        }
        let is_same = |other: &Item| match (fs::canonicalize(&other.source), fs::canonicalize(&item.source)) {
            (Ok(one), Ok(another)) => one == another || (is_dir && other.metadata.is_dir()),
            _ => false,
        };
        match self.items.entry(item.name.clone()) {
            Entry::Vacant(place) => _ = place.insert(item),
            Entry::Occupied(other) if is_same(other.get()) => {}
            Entry::Occupied(_) => {
                return refusal(format!("expected a name that no other input has, not {:?}", item.name));
            }
        }
        Ok(is_dir)
    }

    /// Like [`Inputs::find`], for the many jobs of `each` and `--file`, which may come from standard input themselves.
    pub fn for_many(paths: &[PathBuf], naming: Naming) -> Result<Inputs, String> {
        if paths.iter().any(|path| is_dash(path)) {
            return Err("--input - is only for a single job; expected a file or a directory".to_owned());
        }
        Inputs::find(paths, naming).map_err(|error| format!("--input {error}"))
    }

    /// A text that changes when any input does, except below the directory `ignored`. `None` if one is a pipe.
    pub fn identity(&self, ignored: Option<&Path>) -> Option<String> {
        let ignored = ignored.and_then(|dir| std::path::absolute(dir).ok());
        let mut identity = Uuid::NAMESPACE_URL;
        for Item { name, source, metadata, copy } in self.items.values() {
            let source = std::path::absolute(source).ok();
            if source.as_ref().zip(ignored.as_ref()).is_some_and(|(source, dir)| source.starts_with(dir)) {
                continue;
            }
            if copy.is_some() && metadata.len() > 0 {
                return None;
            }
            // A directory counts as changed only through what is in it.
            let content = (copy.is_none() && metadata.is_file()).then(|| {
                #[cfg(unix)]
                let changed = std::os::unix::fs::MetadataExt::ctime_nsec(metadata);
                #[cfg(not(unix))]
                let changed = 0;
                (metadata.len(), metadata.modified().ok(), changed, metadata.permissions())
            });
            let state = format!("{:?}", (name, source, content));
            identity = Uuid::new_v5(&identity, state.as_bytes());
        }
        Some(identity.to_string())
    }

    /// Uploads the inputs of one job, and names them in its options. `master` stays with the one that has them.
    pub fn send(self, master: &mut Connection, options: &mut JobOptions) -> io::Result<()> {
        choose(master)?;
        let is_large = self.items.values().map(|item| item.metadata.len()).sum::<u64>() >= LARGE;
        let identity = self.identity(None).filter(|_| is_large);
        let record = identity.and_then(|identity| Record::open(&format!("{}{identity}", master.address())));
        let set = record.as_ref().map_or_else(new_set, |record| record.set.clone());
        self.upload(&remote(master, format!("/files/{set}")), &set, options)?;
        record.map_or(Ok(()), |record| fs::remove_file(record.path))
    }

    /// Uploads the inputs of many jobs, and names them in the options of these. `None` if there are no inputs.
    ///
    /// `master` stays with the one that has them, and the jobs must go there. With the same `run` and unchanged inputs
    /// the set is the same, and only what the master lacks is sent. Keep the result until the last job is accepted.
    pub fn share(mut self, run: &str, master: &mut Connection, options: &mut JobOptions) -> io::Result<Option<Hold>> {
        if self.is_empty() {
            return Ok(None);
        }
        choose(master)?;
        // Each of the jobs has parameters of its own.
        self.gives_params = false;
        let identity = format!("{run} {}", self.identity(None).unwrap_or_else(nonce));
        let set = Uuid::new_v5(&Uuid::NAMESPACE_URL, identity.as_bytes()).simple().to_string();
        let remote = remote(master, format!("/files/{set}"));
        // An older master holds nothing. Any other refusal is repeated by the upload.
        let _: io::Result<()> = remote.hold(true);
        self.upload(&remote, &set, options)?;
        let (renewing, ended) = bounded(0);
        let holder = remote.clone();
        thread::Builder::new().spawn(move || {
            while ended.recv_timeout(RENEW_HOLD) == Err(RecvTimeoutError::Timeout) {
                let _: io::Result<()> = holder.hold(true);
            }
        })?;
        Ok(Some(Hold { remote, _renewing: Some(renewing) }))
    }

    fn upload(self, remote: &Remote, set: &str, options: &mut JobOptions) -> io::Result<()> {
        options.files = ServiceName::new(set);
        if self.is_empty() {
            // A set exists only with a file.
            return remote.upload(STDIN_FILE, &mut io::empty(), false);
        }
        let mut parcel = Parcel::default();
        for item in self.items.into_values() {
            // In an archive, it is a file like any other.
            match item.name == Path::new(PARAMS_FILE) && !self.gives_params {
                true => parcel.packed.push(item),
                false => parcel.add(item),
            }
        }
        let has = remote.list()?;
        if has.max_bytes.is_none() && parcel.has_tree() {
            let detail = "the master is of an older version, which takes only plain files as inputs and no directories";
            return Err(io::Error::other(format!("{detail}; nothing was sent")));
        }
        if has.max_bytes.is_none() && parcel.has_executables() {
            note("the master is of an older version, so no input is executable on the worker");
        }
        let needs_modes = parcel.has_executables() && !self.is_mode_optional;
        options.tree = has.max_bytes.is_some() && (parcel.has_tree() || needs_modes);
        for mut part in parcel.into_parts(has.max_bytes, &[PARAMS_FILE, STDIN_FILE])? {
            let name = part.name.clone();
            showing(remote, &name, part.bytes).upload_missing(&has, &name, part.bytes, &mut part)?;
        }
        Ok(())
    }
}

/// Puts a decoded copy in the place of a text that is UTF-16 or has a byte order mark.
fn in_utf8(item: Item) -> io::Result<Item> {
    let mut file = item.copy.as_ref().map_or_else(|| File::open(&item.source), File::try_clone)?;
    let mut start = Vec::new();
    file.rewind()?;
    (&file).take(4).read_to_end(&mut start)?;
    if to_utf8(start.clone()) == start {
        return Ok(item);
    }
    let mut copy = tempfile::tempfile()?;
    file.rewind()?;
    io::copy(&mut Decoder::new(file), &mut copy)?;
    Ok(Item { metadata: copy.metadata()?, copy: Some(copy), ..item })
}

/// Picks one of several masters.
fn choose(master: &mut Connection) -> io::Result<()> {
    if master.masters().are_several() {
        master.connect().map_err(io::Error::other)?;
    }
    Ok(())
}

/// A random name for the set of one job. It has 32 characters, which leaves room for the name of a user.
fn new_set() -> String {
    format!("{}{FOR_ONE_JOB}", &nonce()[FOR_ONE_JOB.len()..])
}

/// The path under which a job finds an input. It is empty for `.`, whose content is then the job's directory.
fn name_of(typed: &Path, path: &Path, naming: Naming) -> io::Result<PathBuf> {
    let typed = inside(typed).filter(|name| naming == Naming::AsTyped || name.as_os_str().is_empty());
    let last = || Some(PathBuf::from(path.file_name()?));
    let real = || Some(PathBuf::from(fs::canonicalize(path).ok()?.file_name()?));
    typed.or_else(last).or_else(real).ok_or_else(|| at(path)(io::Error::other("expected a path that has a name")))
}

/// A directory, or something in one.
fn member(name: &Path, path: &Path) -> io::Result<Item> {
    let metadata = match path.metadata() {
        Err(error) if path.is_symlink() => return Err(io::Error::other(format!("this link leads nowhere: {error}"))),
        metadata => metadata?,
    };
    if metadata.is_file() {
        File::open(path)?;
    } else if !metadata.is_dir() {
        return Err(io::Error::other("expected a file or a directory; special files cannot be sent"));
    } else if path.is_symlink() {
        let target = fs::canonicalize(path)?;
        if path.ancestors().skip(1).any(|above| fs::canonicalize(above).is_ok_and(|above| above == target)) {
            return Err(io::Error::other("this link leads to a directory that contains it"));
        }
    }
    Ok(Item { name: name.to_owned(), source: path.to_owned(), metadata, copy: None })
}

/// An input that the user has named. A pipe is copied to a temporary file, so that its upload can be resumed.
fn open(name: PathBuf, path: &Path) -> io::Result<Item> {
    let source = path.to_owned();
    let mut pipe: Box<dyn io::Read> = match (!is_dash(path)).then(|| File::open(path)).transpose()? {
        // The files of /proc claim to be empty.
        Some(file) if file.metadata().is_ok_and(|it| it.is_file() && it.len() > 0) => {
            return Ok(Item { name, source, metadata: file.metadata()?, copy: None });
        }
        Some(other) => Box::new(other),
        None => Box::new(io::stdin().lock()),
    };
    let mut copy = tempfile::tempfile()?;
    match (io::copy(&mut pipe, &mut copy)?, path.metadata()) {
        (0, Ok(metadata)) if metadata.is_file() && !is_dash(path) => Ok(Item { name, source, metadata, copy: None }),
        _ => Ok(Item { name, source, metadata: copy.metadata()?, copy: Some(copy) }),
    }
}

/// Remembers the set of an upload until that has ended.
struct Record {
    path: PathBuf,
    set: String,
    _lock: File,
}

impl Record {
    /// `None` if it cannot be stored, or another command uploads the same files. The upload then begins anew.
    fn open(identity: &str) -> Option<Record> {
        let dir = state_directory().ok()?.join("uploads");
        let path = dir.join(Uuid::new_v5(&Uuid::NAMESPACE_URL, identity.as_bytes()).to_string());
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
