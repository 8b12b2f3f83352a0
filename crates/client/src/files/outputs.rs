//! The outputs of a job that has ended. Nothing is asked of its master until it is needed, and tiny outputs are in the
//! result. If the master is lost, one with a copy takes its place.
//!
//! Unless a job is OK, its newest checkpoint is among them, also before it has ended.

use std::cell::OnceCell;
use std::collections::{HashMap, HashSet};
use std::fs;
use std::io::{self, ErrorKind, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mutirao_files::attached::{self, Attached};
pub use mutirao_files::link::Pool;
use mutirao_files::link::{Peer, Request, Sink, cut};
use mutirao_files::local::{Local, Origin, at, takes_links};
use mutirao_files::project::{is_in_git, outermost};
use mutirao_files::sets::{Holding, Remote, Unpacker};
use mutirao_files::{FileEntry, MAX_ENTRIES, Name, Node, Object, Tree, listing, refused};
use mutirao_wire::files::is_reserved;
use mutirao_wire::{Address, JobId, JobRef, Json};

use super::incidental::is_cache;
use super::saved::Saved;
use super::saving::{Finish, Saver, Streaming, executable};
use super::{Meter, failed, open_link, remote, showing};
use crate::connection::Connection;
use crate::failover::Search;
use crate::user_files::{Destination, UserFiles};

/// Where the bytes of the outputs are.
enum Bytes {
    InResult(Local),
    InStore,
    /// With the names of those that are still on the master, and those that were unpacked from archives. The former are
    /// not named by their content.
    Plain(Box<Remote>, HashMap<Object, String>, Local),
}

/// See the module.
pub struct JobOutputs {
    master: Connection,
    job: JobId,
    /// `null` if the job has none.
    pub result: Json,
    pool: Arc<Pool>,
    /// Whether it stands for the inputs of the job instead.
    inputs: bool,
    found: OnceCell<io::Result<(Tree, Bytes)>>,
}

impl JobOutputs {
    /// `master` has just answered about this job. `pool`: the links to it.
    pub fn new(master: &Connection, job: &JobId, result: Option<&Json>, pool: Arc<Pool>) -> JobOutputs {
        let result = result.cloned().unwrap_or_else(Json::null);
        JobOutputs { master: master.another(), job: job.clone(), result, pool, inputs: false, found: OnceCell::new() }
    }

    /// Saves these inputs of a job as if they were its outputs.
    pub(super) fn of_inputs(master: &Connection, job: &JobId, tree: Tree) -> JobOutputs {
        let found = OnceCell::from(Ok((tree, Bytes::InStore)));
        JobOutputs { inputs: true, found, ..JobOutputs::new(master, job, None, Arc::default()) }
    }

    fn with_peer<T>(
        &self,
        about: Request,
        meter: &Meter,
        work: impl FnOnce(&Peer<'_>) -> io::Result<T>,
    ) -> io::Result<T> {
        let dial = |has_failed: bool| {
            let mut master = self.master.another();
            if has_failed {
                master.move_to(&relocate(&self.master, &self.job).ok_or_else(|| cut("it does not answer"))?);
            }
            let mut link = open_link(&master)?;
            link.is_reusable = master.address() == self.master.address();
            Ok(link)
        };
        let about = Request { job_id: Some(self.job.to_string()), inputs: self.inputs, ..about };
        let peer =
            Peer { progress: &|bytes| meter.add(bytes), ..Peer::new(&self.pool, Some(&dial), about, &|| Ok(())) };
        work(&peer).map_err(failed(if self.inputs { "the inputs" } else { "the outputs" }, &self.master))
    }

    fn found(&self) -> io::Result<&(Tree, Bytes)> {
        self.found
            .get_or_init(|| self.find_promised())
            .as_ref()
            .map_err(|error| io::Error::new(error.kind(), error.to_string()))
    }

    /// Fails if the result tells of files that the master does not have.
    fn find_promised(&self) -> io::Result<(Tree, Bytes)> {
        let found = self.find();
        let is_empty =
            found.as_ref().map_or_else(|error| error.kind() == ErrorKind::NotFound, |(tree, _)| tree.is_empty());
        if is_empty && attached::has_written(&self.result) {
            return Err(io::Error::other("the master no longer has the outputs of the job; run it again"));
        }
        found
    }

    fn find(&self) -> io::Result<(Tree, Bytes)> {
        if let Some((tree, local)) = Attached::of(&self.result).map_or(Ok(None), Attached::outputs)? {
            return Ok((tree, Bytes::InResult(local)));
        }
        let about = Request { stopped: Some(true), ..Request::default() };
        let in_store = self.with_peer(about, &Meter::default(), |peer| {
            let answer = peer.newest_roots()?;
            let read = |root: &Object| listing::read(*root, MAX_ENTRIES, &mut |level| peer.load(level));
            let mut tree = answer.roots.first().map(read).transpose()?.unwrap_or_default();
            if let Some(mut checkpoint) = answer.checkpoint.as_ref().map(read).transpose()? {
                checkpoint.remove(&Name::default().child(mutirao_wire::checkpoint::NOTES_FILE.as_ref()));
                // What a failed attempt has left in its place may be half-written.
                checkpoint.underlay(&tree);
                tree = checkpoint;
            }
            Ok(Some(tree).filter(|_| !answer.plain))
        });
        match in_store {
            Ok(Some(tree)) => Ok((tree, Bytes::InStore)),
            Err(error) if error.kind() != ErrorKind::Unsupported => Err(error),
            _ => self.find_plain(),
        }
    }

    fn find_plain(&self) -> io::Result<(Tree, Bytes)> {
        let mut remote = remote(&self.master, format!("/results/{}", self.job));
        let master = self.master.another();
        let job = self.job.clone();
        remote.relocate = Some(Arc::new(move || relocate(&master, &job)));
        remote.is_known.set(true);
        let listing = remote.list()?;
        let mut unpacker = Unpacker::new(Holding::Outputs);
        let mut names = HashMap::new();
        let mut unpacked = Local::default();
        let mut spool = None;
        for (name, size) in Unpacker::in_order(&listing) {
            if !is_reserved(&name) {
                // A download is continued only if this is the same.
                let identity = format!("{} {:?} {} {name}", self.job, listing.version, self.result);
                let object = Object { size, ..Object::of(identity.as_bytes()) };
                unpacker.add(&name, size, &mut io::empty(), &mut |_, _| Ok(object))?;
                names.insert(object, name);
                continue;
            }
            let file = spool.take().map_or_else(|| tempfile::tempfile().map(Arc::new), Ok)?;
            let mut file = Arc::clone(spool.insert(file));
            let mut keep = |size, bytes: &mut dyn io::Read| {
                let start = file.stream_position()?;
                io::copy(bytes, &mut file)?;
                let object = Object { size, ..Object::of(&start.to_le_bytes()) };
                unpacked.files.insert(object, Origin::Copy(Arc::clone(&file), start));
                Ok(object)
            };
            showing(&remote, &name, size).read(&name, 0, |bytes| unpacker.add(&name, size, bytes, &mut keep))?;
        }
        Ok((unpacker.tree, Bytes::Plain(Box::new(remote), names, unpacked)))
    }

    /// All of them. Fails with `NotFound` if the job had no files, or its master has forgotten it.
    pub fn tree(&self) -> io::Result<&Tree> {
        self.found().map(|(tree, _)| tree)
    }

    /// The output with this plain name that is not the job's own file, such as all that it has printed on `stdout`.
    pub fn ours(&self, plain: &str) -> io::Result<Option<FileEntry>> {
        let tree = self.tree()?;
        Ok(match attached::ours(tree, &self.result, plain).and_then(|name| tree.get(&name)) {
            Some(Node::File(file)) => Some(*file),
            _ => None,
        })
    }

    /// Whether this file of the user may have been an input of the job. Only its name counts, because it may have been
    /// edited since.
    pub fn had_as_input(&self, path: &Path) -> bool {
        let last = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let about = Request { input: Some(last), ..Request::default() };
        self.with_peer(about, &Meter::default(), |peer| peer.roots()).map_or(true, |answer| answer.is_input)
    }

    /// Whether the hashes of the outputs are those of their contents.
    pub(super) fn has_hashes(&self) -> io::Result<bool> {
        self.found().map(|(_, bytes)| !matches!(bytes, Bytes::Plain(..)))
    }

    fn fetch(&self, sink: &mut dyn Sink, bytes: u64) -> io::Result<()> {
        let (remote, local) = match &self.found()?.1 {
            Bytes::InStore => {
                let meter = Meter::default();
                meter.begin("outputs", bytes);
                return self.with_peer(Request::default(), &meter, |peer| peer.get(sink));
            }
            Bytes::InResult(local) => (None, local),
            Bytes::Plain(remote, names, local) => (Some((remote, names)), local),
        };
        while let wanted = sink.wanted()?
            && !wanted.is_empty()
        {
            for part @ (object, from) in wanted {
                match remote.and_then(|(remote, names)| Some((remote, names.get(&object)?))) {
                    Some((remote, name)) => {
                        showing(remote, name, object.size).read(name, from, |bytes| sink.take(part, bytes))?
                    }
                    None => sink.take(part, &mut local.open(object, from)?)?,
                }
            }
        }
        Ok(())
    }

    /// Writes the content of one of them.
    pub fn copy(&self, file: &FileEntry, out: &mut dyn Write) -> io::Result<()> {
        let mut sink = Streaming::new(file.content, self.has_hashes()?, out);
        self.fetch(&mut sink, 0)?;
        sink.end()
    }

    /// Saves some of them under these paths. One that cannot be saved keeps no others back; the error names it.
    pub fn save(&self, files: Vec<(PathBuf, FileEntry)>, saved: &Saved) -> io::Result<()> {
        let has_hashes = self.has_hashes()?;
        let files = files.into_iter().map(|(path, file)| (Destination::of(&path, &file.content.to_string()), file));
        let missing = files.filter(|(destination, file)| !has_hashes || !saved.has(destination, file));
        self.download(missing.collect(), &saved.files, &mut |mut partial, file| {
            let of_new = |present| if file.is_executable() { executable(present) } else { present };
            partial.complete(file.modified, |inherited, present| inherited.unwrap_or_else(|| of_new(present)))?;
            saved.install(partial, file.modified)
        })
    }

    /// Writes some of them to hidden files, and passes each to `finish`.
    pub(super) fn download(
        &self,
        files: Vec<(Destination, FileEntry)>,
        user_files: &UserFiles,
        finish: Finish<'_>,
    ) -> io::Result<()> {
        let mut saver = Saver::new(files, self.has_hashes()?, user_files, finish);
        loop {
            let bytes = saver.bytes();
            let fetched = self.fetch(&mut saver, bytes);
            if fetched.is_err() || !saver.retry_after_evicting() {
                return fetched.and(saver.end());
            }
        }
    }

    /// Saves all but `skipped` in the directory `within` of `dir`, which is created if there are any. Nothing is written
    /// outside `dir`.
    pub fn save_all(&self, dir: &Path, within: &Name, skipped: &[Name], saved: &Saved) -> io::Result<()> {
        let mut tree = self.tree()?.clone();
        skipped.iter().for_each(|name| _ = tree.remove(name));
        if tree.has_links() && !takes_links(dir) {
            tree = tree.without_links()?;
        }
        if !tree.is_empty() && !within.is_empty() {
            place(dir, within, &Node::Directory, saved)?;
        }
        self.save_entries(dir, saved, tree.iter().map(|(name, node)| (within.join(name), node)))
    }

    /// Saves what is below one of its directories in `dir`. Links become copies, because they may lead out of it.
    pub fn save_below(&self, name: &Name, dir: &Path, saved: &Saved) -> io::Result<()> {
        saved.make_way(dir, fs::Metadata::is_dir)?;
        saved.make_dir(dir).map_err(at(dir))?;
        let tree = self.tree()?.without_links()?;
        self.save_entries(dir, saved, tree.below(name).map(|(below, node)| (below.within(name), node)))
    }

    pub(super) fn save_entries<'t>(
        &self,
        dir: &Path,
        saved: &Saved,
        entries: impl Iterator<Item = (Name, &'t Node)>,
    ) -> io::Result<()> {
        let mut outcome = Ok(());
        let mut in_lower_case = HashSet::new();
        // A name that differs from an earlier one only in case comes last, when the disk shows whether it tells them apart.
        let (first, last): (Vec<_>, Vec<_>) =
            entries.partition(|(name, _)| in_lower_case.insert(name.to_string().to_lowercase()));
        for (round, is_doubtful) in
            [(first, false)].into_iter().chain(last.into_iter().map(|entry| (vec![entry], true)))
        {
            let mut files = Vec::new();
            for (name, node) in round {
                let placed = match node {
                    _ if is_in_users_repository(dir, &name, saved) => match name.to_path() {
                        Ok(path) if *node == Node::Directory || is_cache(&path) => Ok(()),
                        _ => Err(io::Error::other(format!("{name:?} would change your Git repository"))),
                    },
                    _ if is_doubtful && is_mistaken(dir, &name) => {
                        Err(io::Error::other(format!("this disk cannot tell {name:?} from a name in another case")))
                    }
                    Node::File(file) => place(dir, &name, node, saved).map(|path| files.push((path, *file))),
                    _ => place(dir, &name, node, saved).map(drop),
                };
                outcome =
                    outcome.and(placed.map_err(|error| io::Error::other(format!("an output is not saved: {error}"))));
            }
            outcome = outcome.and(self.save(files, saved));
        }
        outcome
    }
}

/// A master that is there and has the outputs of this job.
fn relocate(master: &Connection, job: &JobId) -> Option<Address> {
    let mut talk = master.another();
    let is_there = match talk.masters().are_several() {
        true => matches!(talk.find(&JobRef::Id(job.clone())), Search::Found(view) if view.status.is_ended()),
        false => talk.connect().is_ok(),
    };
    is_there.then(|| talk.address().clone())
}

/// Whether the disk finds something under this name although it has no entry with exactly that name.
pub(super) fn is_mistaken(dir: &Path, name: &Name) -> bool {
    let Ok(relative) = name.to_path() else { return false };
    let is_listed = |path: &Path| {
        let entries = fs::read_dir(dir.join(path.parent().unwrap_or(path))).into_iter().flatten().flatten();
        entries.map(|entry| entry.file_name()).any(|listed| Some(&*listed) == path.file_name())
    };
    dir.join(&relative).is_file() && !relative.ancestors().take(name.depth()).all(is_listed)
}

/// Whether a name leads into a `.git` in `dir` that is not a saved output.
fn is_in_users_repository(dir: &Path, name: &Name, saved: &Saved) -> bool {
    let is_in_a_git = |name: &Name| name.to_path().is_ok_and(|path| is_in_git(&path));
    let git = is_in_a_git(name).then(|| outermost(name, is_in_a_git)?.to_path().ok()).flatten();
    git.is_some_and(|git| dir.join(&git).is_dir() && !saved.has_made(&dir.join(git)))
}

/// Creates a directory or a link, or makes room for a file. Returns its path. Fails if a link or a special file is in
/// the way, because that could lead anywhere.
pub(super) fn place(dir: &Path, name: &Name, node: &Node, saved: &Saved) -> io::Result<PathBuf> {
    let relative = name.to_path()?;
    let mut path = dir.to_owned();
    let mut parts = relative.iter().peekable();
    while let Some(part) = parts.next() {
        path.push(part);
        let node = if parts.peek().is_some() { &Node::Directory } else { node };
        let (is_right_kind, expected): (fn(&fs::Metadata) -> bool, _) = match node {
            Node::Directory => (fs::Metadata::is_dir, "a directory"),
            Node::File(_) => (fs::Metadata::is_file, "a file"),
            Node::Link(_) => (fs::Metadata::is_symlink, "a link"),
        };
        if parts.peek().is_none() {
            saved.make_way(&path, is_right_kind)?;
        }
        match (path.symlink_metadata(), node) {
            (Ok(found), _) if !is_right_kind(&found) => {
                let what = if found.is_symlink() { "a link" } else { "something else" };
                return Err(refused(format!("{path:?} is {what}; expected {expected}, or nothing")));
            }
            (Ok(_), Node::Directory) if parts.peek().is_some() => {}
            (_, Node::Directory) => saved.make_dir(&path).map_err(at(&path))?,
            (_, Node::Link(text)) => saved.save_link(&path, text).map_err(at(&path))?,
            (_, Node::File(_)) => {}
        }
    }
    Ok(path)
}
