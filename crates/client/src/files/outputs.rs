//! Lists and fetches the outputs of a finished job. The master is queried lazily, and tiny outputs are embedded in the
//! job's result. If the master is lost, the outputs are fetched from one that has a replica.
//!
//! Unless the job has succeeded, its outputs include its newest checkpoint, even before it has finished.
//!
//! Once all files of the job are saved through one handle, its master gets a [receipt](super::receipts).

use std::cell::{OnceCell, RefCell};
use std::collections::HashSet;
use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mutirao_files::attached::{self, OutputsSummary};
pub use mutirao_files::link::LinkPool;
use mutirao_files::link::{LinkRequest, ObjectSink, Receipt, TransferPeer, disconnect_error};
use mutirao_files::local::{LocalObjects, supports_symlinks, with_path};
use mutirao_files::project::{CONFLICTS_DIR, PARENT, is_cache, is_in_git, outermost};
use mutirao_files::scan::is_ignore_file;
use mutirao_files::{FileEntry, MAX_ENTRIES, Object, Tree, TreeNode, TreePath, listing, refused};
use mutirao_os::FileStamp;
use mutirao_wire::checkpoint::{CheckpointNotes, MAX_NOTES_BYTES, NOTES_FILE, PRINTED_FILE};
use mutirao_wire::observation::{OBSERVED_FIELD, OBSERVED_FILE, Observation};
use mutirao_wire::setup::is_from_neighbour;
use mutirao_wire::{Address, JobId, JobRef, Json};

use super::databases::{IncomingLogs, add_logs};
use super::modes::{ModePolicy, directory_limit};
use super::receipts::ReceiptSender;
use super::saved::{FileSource, SavedOutputs};
use super::sinks::{FileSink, OnFileComplete, StreamSink};
use super::{TransferMeter, open_link, transfer_error};
use crate::connection::Connection;
use crate::engine::saving::save_directory;
use crate::failover::JobLocation;
use crate::user_files::links::{self, LinkBounds};
use crate::user_files::{
    Destination, FileVersion, OldVersionPolicy, UserFiles, canonical, canonical_parent, delay_exit, narrowed,
};

/// Where the contents of a job's outputs are stored.
enum OutputStorage {
    InResult(LocalObjects),
    InStore,
}

/// The output files of one job, listed and fetched on demand.
pub struct JobOutputs {
    master: Connection,
    job: JobId,
    /// The job's result, or `null` if it has none.
    pub result: Json,
    pool: Arc<LinkPool>,
    /// Whether this fetches the job's inputs instead of its outputs.
    fetches_inputs: bool,
    listing: OnceCell<io::Result<(Tree, OutputStorage)>>,
    pub(crate) receipts: Arc<ReceiptSender>,
    /// The contents that are still to be saved before a receipt is due. `None` until the first is saved.
    unsaved: RefCell<Option<HashSet<Object>>>,
}

impl JobOutputs {
    /// Creates a handle for a job that `master` has just reported. `pool` has the transfer connections to that master.
    pub fn new(master: &Connection, job: &JobId, result: Option<&Json>, pool: Arc<LinkPool>) -> JobOutputs {
        let result = result.cloned().unwrap_or_else(Json::null);
        JobOutputs {
            master: master.duplicate(),
            job: job.clone(),
            result,
            pool,
            fetches_inputs: false,
            listing: OnceCell::new(),
            receipts: Arc::default(),
            unsaved: RefCell::default(),
        }
    }

    /// Creates a handle that fetches these inputs of a job as if they were its outputs.
    pub(super) fn for_inputs(master: &Connection, job: &JobId, tree: Tree) -> JobOutputs {
        let listing = OnceCell::from(Ok((tree, OutputStorage::InStore)));
        JobOutputs { fetches_inputs: true, listing, ..JobOutputs::new(master, job, None, Arc::default()) }
    }

    fn with_peer<T>(
        &self,
        request: LinkRequest,
        meter: &TransferMeter,
        work: impl FnOnce(&TransferPeer<'_>) -> io::Result<T>,
    ) -> io::Result<T> {
        let connect = |has_failed: bool| {
            let mut master = self.master.duplicate();
            if has_failed {
                master.switch_to(
                    &relocate(&self.master, &self.job).ok_or_else(|| disconnect_error("the master does not answer"))?,
                );
            }
            let mut link = open_link(&master)?;
            link.is_reusable = master.address() == self.master.address();
            Ok(link)
        };
        let request = LinkRequest { job_id: Some(self.job.to_string()), inputs: self.fetches_inputs, ..request };
        let peer = TransferPeer {
            progress: &|bytes| meter.add(bytes),
            ..TransferPeer::new(&self.pool, Some(&connect), request, &|| Ok(()))
        };
        work(&peer)
            .map_err(transfer_error(if self.fetches_inputs { "the inputs" } else { "the outputs" }, &self.master))
    }

    fn listing(&self) -> io::Result<&(Tree, OutputStorage)> {
        self.listing
            .get_or_init(|| self.find_checked())
            .as_ref()
            .map_err(|error| io::Error::new(error.kind(), error.to_string()))
    }

    /// Lists the outputs. Fails if the result mentions files that the master no longer has.
    fn find_checked(&self) -> io::Result<(Tree, OutputStorage)> {
        let found = self.find();
        let is_empty =
            found.as_ref().map_or_else(|error| error.kind() == ErrorKind::NotFound, |(tree, _)| tree.is_empty());
        if is_empty && attached::has_output_files(&self.result) {
            return Err(io::Error::other("the master no longer has the outputs of the job; run it again"));
        }
        found
    }

    fn find(&self) -> io::Result<(Tree, OutputStorage)> {
        if let Some((tree, local)) =
            OutputsSummary::from_result(&self.result).map_or(Ok(None), OutputsSummary::outputs)?
        {
            return Ok((tree, OutputStorage::InResult(local)));
        }
        let request = LinkRequest { stopped: Some(true), ..LinkRequest::default() };
        self.with_peer(request, &TransferMeter::default(), |peer| {
            let answer = peer.newest_roots()?;
            let read = |root: &Object| listing::read(*root, MAX_ENTRIES, &mut |level| peer.load_listings(level));
            let mut tree = answer.roots.first().map(read).transpose()?.unwrap_or_default();
            if let Some(checkpoint) = answer.checkpoint.as_ref().map(read).transpose()? {
                tree = with_checkpoint(&tree, checkpoint, peer)?;
            }
            Ok((tree, OutputStorage::InStore))
        })
    }

    /// The tree of all outputs. Fails with `NotFound` if the job had no files, or its master has forgotten it.
    pub fn tree(&self) -> io::Result<&Tree> {
        self.listing().map(|(tree, _)| tree)
    }

    /// An output that the worker added, such as the complete `stdout`, as opposed to a file of that name written by the
    /// job.
    pub fn internal_output(&self, plain: &str) -> io::Result<Option<FileEntry>> {
        let tree = self.tree()?;
        Ok(match attached::internal_output(tree, &self.result, plain).and_then(|name| tree.get(&name)) {
            Some(TreeNode::File(file)) => Some(*file),
            _ => None,
        })
    }

    /// What the job has used. `None` if it was not observed. Only a large report is fetched from the master.
    pub fn observation(&self) -> io::Result<Option<Observation>> {
        let Some(member) = self.result.member(OBSERVED_FIELD) else { return Ok(None) };
        if member.as_str() != "true" {
            return Ok(Some(serde_json::from_str(member.as_str())?));
        }
        let Some(file) = self.internal_output(OBSERVED_FILE)? else {
            return Ok(Some(Observation { is_incomplete: true, ..Observation::default() }));
        };
        let mut text = Vec::new();
        self.copy(&file, &mut text)?;
        Ok(Some(serde_json::from_slice(&text)?))
    }

    /// Whether this local file may have been an input of the job. Only the name is compared, because the file may have
    /// been edited since.
    pub fn had_as_input(&self, path: &Path) -> bool {
        let last = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let request = LinkRequest { input: Some(last), ..LinkRequest::default() };
        self.with_peer(request, &TransferMeter::default(), |peer| peer.roots()).map_or(true, |answer| answer.is_input)
    }

    fn fetch(&self, sink: &mut dyn ObjectSink, bytes: u64) -> io::Result<()> {
        let local = match &self.listing()?.1 {
            OutputStorage::InStore => {
                let meter = TransferMeter::default();
                meter.begin("outputs", bytes);
                return self.with_peer(LinkRequest::default(), &meter, |peer| peer.get(sink));
            }
            OutputStorage::InResult(local) => local,
        };
        while let wanted = sink.wanted()?
            && !wanted.is_empty()
        {
            for part @ (object, from) in wanted {
                sink.receive(part, &mut local.open(object, from)?)?;
            }
        }
        Ok(())
    }

    /// Writes the content of one output file to `out`.
    pub fn copy(&self, file: &FileEntry, out: &mut dyn Write) -> io::Result<()> {
        let mut sink = StreamSink::new(file.content, out);
        self.fetch(&mut sink, 0)?;
        sink.end().inspect(|()| self.on_saved([file.content]))
    }

    /// The contents of the files that the job itself has written, without the caches of tools.
    pub(crate) fn own_contents(&self) -> io::Result<HashSet<Object>> {
        let internal = self.made_by_worker()?;
        let is_own = |name: &TreePath| !internal.contains(name) && !name.to_path().is_ok_and(|path| is_cache(&path));
        Ok(self.tree()?.files().filter(|(name, _)| is_own(name)).map(|(_, file)| file.content).collect())
    }

    /// Records that the user has these contents, and sends the receipt if they are the last ones.
    fn on_saved(&self, contents: impl IntoIterator<Item = Object>) {
        let mut unsaved = self.unsaved.borrow_mut();
        let has_no_files = || OutputsSummary::from_result(&self.result).is_some_and(|summary| summary.count == 0);
        if self.fetches_inputs || unsaved.as_ref().map_or_else(has_no_files, HashSet::is_empty) {
            return;
        }
        let Some(mut left) = unsaved.take().or_else(|| self.own_contents().ok()) else { return };
        contents.into_iter().for_each(|content| _ = left.remove(&content));
        if unsaved.insert(left).is_empty() {
            let receipt = Receipt { job_id: self.job.to_string(), has_result: self.result.as_str() != "null" };
            self.receipts.send(receipt, &self.master, &self.pool);
        }
    }

    /// Records that a merge has written these of the job's outputs. After a success, it has also accounted for the rest.
    pub(super) fn on_merged<'n>(&self, written: impl Iterator<Item = &'n TreePath>, is_ok: bool) {
        let written = HashSet::<_>::from_iter(written);
        let files = self.tree().into_iter().flat_map(Tree::files).filter(|(name, _)| is_ok || written.contains(name));
        self.on_saved(files.map(|(_, file)| file.content));
    }

    /// Saves output files under paths that the user has named. A failure does not stop the other files, and the error
    /// names the file.
    pub(crate) fn save(&self, files: Vec<(PathBuf, FileEntry)>, saved: &SavedOutputs) -> io::Result<()> {
        let mut outcome = Ok(());
        let mut destinations = Vec::new();
        for (path, file) in files {
            let destination = Destination::of(&path, &file.content.to_string()).map_err(with_path(&path));
            outcome = outcome.and(destination.map(|destination| destinations.push((destination, file))));
        }
        add_logs(&mut destinations, self.tree()?);
        outcome.and(self.save_at(destinations, saved))
    }

    /// Creates the directories above `path`, where the output `name` is to be saved, and restricts them as the job has.
    pub(crate) fn prepare_parents(&self, name: &TreePath, path: &Path, saved: &SavedOutputs) -> io::Result<()> {
        let Some(dir) = path.parent() else { return Ok(()) };
        saved.make_dir(dir).map_err(with_path(path))?;
        if TreePath::from_path(path).as_ref() != Some(name) {
            return Ok(());
        }
        for dir in dir.ancestors() {
            if let Some(TreeNode::Directory(mode)) = TreePath::from_path(dir).and_then(|it| self.tree().ok()?.get(&it))
                && *mode != 0o777
            {
                saved.files.restrict_dir(&links::follow(dir)?, directory_limit(*mode)).map_err(with_path(dir))?;
            }
        }
        Ok(())
    }

    /// Saves the output `name` in place of the user's symlink `path`, if the job got that link's target as an input and
    /// has replaced it. Returns whether it did. Fails if the link leaves the current directory, and the worker has not
    /// reported what the job did.
    pub(crate) fn save_over_link(&self, name: &TreePath, path: &Path, saved: &SavedOutputs) -> io::Result<bool> {
        let link = &canonical_parent(path);
        let (Some(node), true) = (self.tree()?.get(name), link.is_symlink()) else { return Ok(false) };
        let is_outside = || !canonical(path).starts_with(canonical(Path::new("."))) && path.is_file();
        match OutputsSummary::from_result(&self.result).and_then(|summary| summary.is_replaced(name, node)) {
            Some(true) => {}
            None if is_outside() && self.had_as_input(path) => {
                return Err(io::Error::other(unknown_replacement(&format!("{path:?}"))));
            }
            _ => return Ok(false),
        }
        let old = FileVersion::at(link);
        let TreeNode::File(file) = node else {
            saved.files.remove(link, old, OldVersionPolicy::Trash)?;
            return save_directory(self, name, link, saved).map(|()| true);
        };
        let limit = FileStamp::at(link).map_or(0o600, |target| target.mode);
        let destination = Destination::at(link.clone(), &file.content.to_string());
        self.download(vec![(destination, *file)], &saved.files, &mut |mut partial, file| {
            partial.complete(file.modified, |_, _| narrowed(file.mode, limit))?;
            let _exit = delay_exit();
            saved.put(link, Some(file.content), FileSource::Input, false, || {
                saved.files.remove(link, old, OldVersionPolicy::Trash)?;
                saved.files.install(partial, FileVersion::Absent, OldVersionPolicy::Trash).map(drop)
            })
        })?;
        self.on_saved([file.content]);
        Ok(true)
    }

    fn save_at(&self, files: Vec<(Destination, FileEntry)>, saved: &SavedOutputs) -> io::Result<()> {
        let modes = ModePolicy { keeps_read_only: false, is_guest: is_from_neighbour(&self.result) != Some(false) };
        let summary = OutputsSummary::from_result(&self.result).unwrap_or_default();
        let here = OnceCell::new();
        let mode = |path: &Path, file: &FileEntry, old: Option<u32>, present| {
            // Only the input's own path is the file whose permissions the job has changed.
            let name = || TreePath::from_path(path.strip_prefix(here.get_or_init(|| canonical(Path::new(".")))).ok()?);
            let has_new_mode = old.is_some() && name().is_some_and(|name| summary.has_new_mode(&name));
            modes.saved(file, has_new_mode, old, present)
        };
        let contents = Vec::from_iter(files.iter().map(|(_, file)| file.content));
        let logs = IncomingLogs::among(&files);
        let missing = files.into_iter().filter(|(destination, file)| {
            !logs.stale(&destination.path).is_empty()
                || !saved.is_up_to_date(destination, file, |old| mode(&destination.path, file, Some(old), old))
        });
        self.download(missing.collect(), &saved.files, &mut |mut partial, file| {
            let path = partial.destination().path.clone();
            partial.complete(file.modified, |old, present| mode(&path, file, old, present))?;
            logs.check(&path, file, saved)?;
            logs.remove_stale(&path, saved)?;
            saved.install(partial, file.modified)
        })?;
        self.on_saved(contents);
        Ok(())
    }

    /// Downloads output files to hidden temporary files, and passes each to `finish`.
    pub(super) fn download(
        &self,
        files: Vec<(Destination, FileEntry)>,
        user_files: &UserFiles,
        finish: OnFileComplete<'_>,
    ) -> io::Result<()> {
        let mut saver = FileSink::new(files, user_files, finish);
        loop {
            let bytes = saver.bytes();
            let fetched = self.fetch(&mut saver, bytes);
            if fetched.is_err() || !saver.retry_after_evicting() {
                return fetched.and(saver.end());
            }
        }
    }

    /// Saves all outputs except `skipped` in the subdirectory `within` of `dir`. The subdirectory is created only if
    /// there is something to save. Nothing is written outside `dir`.
    pub(crate) fn save_all(
        &self,
        dir: &Path,
        within: &TreePath,
        skipped: &[TreePath],
        saved: &SavedOutputs,
    ) -> io::Result<()> {
        let dir = &links::follow(dir)?;
        let mut tree = self.tree()?.clone();
        skipped.iter().for_each(|name| _ = tree.remove(name));
        if tree.has_links() && !supports_symlinks(dir) {
            tree = tree.without_links()?;
        }
        if !tree.is_empty() && !within.is_empty() {
            prepare_path(dir, within, &TreeNode::DIRECTORY, saved)?;
        }
        let entries = || tree.iter().map(|(name, node)| (within.join(name), node));
        self.record_if_guest(dir, saved, entries());
        self.save_entries(dir, saved, entries())
    }

    /// Saves the contents of the output directory `name` in `dir`. Symlinks become copies, because they may point
    /// outside it.
    pub(crate) fn save_below(&self, name: &TreePath, dir: &Path, saved: &SavedOutputs) -> io::Result<()> {
        self.save_part(&self.tree()?.without_links()?, name, dir, saved)
    }

    /// The outputs that the worker itself has made, such as long streams, or the long answer of a resident command.
    pub(crate) fn made_by_worker(&self) -> io::Result<Vec<TreePath>> {
        let tree = self.tree()?;
        let mut names = attached::internal_outputs(tree, &self.result);
        if self.result.value().get(mutirao_wire::setup::ANSWER).is_some_and(serde_json::Value::is_null) {
            names.extend(attached::internal_output(tree, &self.result, mutirao_wire::files::OUTPUT_FILE));
        }
        Ok(names)
    }

    /// Like [`JobOutputs::save_below`], for a `tree` of the job's files that has no links.
    pub(crate) fn save_part(&self, tree: &Tree, name: &TreePath, dir: &Path, saved: &SavedOutputs) -> io::Result<()> {
        saved.clear_path(dir, fs::Metadata::is_dir)?;
        saved.make_dir(dir).map_err(with_path(dir))?;
        let dir = &links::follow(dir)?;
        if let Some(TreeNode::Directory(mode)) = tree.get(name) {
            saved.files.restrict_dir(dir, directory_limit(*mode))?;
        }
        let entries = || tree.descendants(name).map(|(below, node)| (below.relative_to(name), node));
        self.record_if_guest(dir, saved, entries());
        self.save_entries(dir, saved, entries())
    }

    /// Records what a guest's outputs are about to do to a canonical directory. The command has named that directory,
    /// so changes in it are expected, unless it contains the whole project.
    fn record_if_guest<'t>(
        &self,
        dir: &Path,
        saved: &SavedOutputs,
        entries: impl Iterator<Item = (TreePath, &'t TreeNode)>,
    ) {
        if is_from_neighbour(&self.result) != Some(true) {
            return;
        }
        let has_project = canonical(Path::new(".")).starts_with(dir);
        for (relative, node) in entries.filter_map(|(name, node)| Some((name.to_path().ok()?, node))) {
            let path = dir.join(relative);
            // Saving fails where a link is in the way, so nothing behind one is read.
            if path.symlink_metadata().is_err() {
                saved.record_guest_changes(|changes| changes.add_new(&path, dir));
            } else if has_project
                && canonical_parent(&path) == path
                && let found = FileVersion::at(&path)
                && !found.matches(FileVersion::of(node))
                && saved.earlier_output(&path, found).is_none_or(|earlier| earlier.is_edited)
            {
                saved.record_guest_changes(|changes| _ = changes.changed.insert(path));
            }
        }
    }

    /// Whether saving this output in `dir` would let a guest change which files neighbours get.
    fn is_guests_ignore_file(&self, dir: &Path, name: &TreePath) -> bool {
        let Ok(relative) = name.to_path() else { return false };
        is_ignore_file(&relative)
            && is_from_neighbour(&self.result) == Some(true)
            && !dir.join(relative).iter().any(|part| part == CONFLICTS_DIR)
    }

    /// Saves entries in the canonical directory `dir`, without following any symlink in it.
    pub(super) fn save_entries<'t>(
        &self,
        dir: &Path,
        saved: &SavedOutputs,
        entries: impl Iterator<Item = (TreePath, &'t TreeNode)>,
    ) -> io::Result<()> {
        let mut outcome = Ok(());
        let mut in_lower_case = HashSet::new();
        // If two names differ only in case, save the second one last. The first file then exists, and shows whether the
        // disk is case-insensitive.
        let (first, last): (Vec<_>, Vec<_>) =
            entries.partition(|(name, _)| in_lower_case.insert(name.to_string().to_lowercase()));
        for (round, may_clash) in [(first, false)].into_iter().chain(last.into_iter().map(|entry| (vec![entry], true)))
        {
            let mut files = Vec::new();
            for (name, node) in round {
                let placed = match node {
                    _ if is_in_users_repository(dir, &name, saved) => match name.to_path() {
                        Ok(path) if node.is_directory() || is_cache(&path) => Ok(()),
                        _ => Err(io::Error::other(format!(
                            "{name:?} would change your Git repository, because it is inside .git"
                        ))),
                    },
                    _ if self.is_guests_ignore_file(dir, &name) => Err(io::Error::other(format!(
                        "a job at a neighbour may not write {name:?}, which decides what neighbours get"
                    ))),
                    _ if may_clash && has_case_clash(dir, &name) => Err(io::Error::other(format!(
                        "{name:?} differs from another name only in case, which this file system ignores"
                    ))),
                    TreeNode::File(file) => prepare_path(dir, &name, node, saved)
                        .map(|path| files.push((Destination::at(path, &file.content.to_string()), *file))),
                    _ => prepare_path(dir, &name, node, saved).map(drop),
                };
                outcome =
                    outcome.and(placed.map_err(|error| io::Error::other(format!("an output is not saved: {error}"))));
            }
            outcome = outcome.and(self.save_at(files, saved));
        }
        outcome
    }
}

/// The message for symlinks that a job may have replaced or written through.
pub(super) fn unknown_replacement(names: &str) -> String {
    format!(
        "jobs changed {names}, which is outside this directory, behind a symbolic link. Their worker cannot tell \
         whether they replaced the link or wrote through it, so nothing was changed there. Give that worker \
         a local disk, or send a copy instead of the link"
    )
}

/// Finds a reachable master that has this job's outputs.
fn relocate(master: &Connection, job: &JobId) -> Option<Address> {
    let mut connection = master.duplicate();
    let is_available = match connection.masters().has_multiple() {
        true => {
            matches!(connection.find_job(&JobRef::Id(job.clone())), JobLocation::Found(view) if view.status.is_ended())
        }
        false => connection.connect().is_ok(),
    };
    is_available.then(|| connection.address().clone())
}

/// Whether this name matches an existing file only because the file system is case-insensitive.
pub(super) fn has_case_clash(dir: &Path, name: &TreePath) -> bool {
    let Ok(relative) = name.to_path() else { return false };
    let is_listed = |path: &Path| {
        let entries = fs::read_dir(dir.join(path.parent().unwrap_or(path))).into_iter().flatten().flatten();
        entries.map(|entry| entry.file_name()).any(|listed| Some(&*listed) == path.file_name())
    };
    dir.join(&relative).is_file() && !relative.ancestors().take(name.depth()).all(is_listed)
}

/// Whether an output's name points into the user's own `.git` in `dir`, as opposed to one that was saved as
/// an output.
fn is_in_users_repository(dir: &Path, name: &TreePath, saved: &SavedOutputs) -> bool {
    let is_in_a_git = |name: &TreePath| name.to_path().is_ok_and(|path| is_in_git(&path));
    let git = is_in_a_git(name).then(|| outermost(name, is_in_a_git)?.to_path().ok()).flatten();
    git.is_some_and(|git| dir.join(&git).exists() && !saved.has_created(&dir.join(git)))
}

/// Creates a directory or symlink, or clears the path for a file. Returns the path below `dir`, which must be canonical.
/// Fails if a symlink or special file is in the way.
pub(super) fn prepare_path(dir: &Path, name: &TreePath, node: &TreeNode, saved: &SavedOutputs) -> io::Result<PathBuf> {
    let relative = name.to_path()?;
    let mut path = dir.to_owned();
    let mut parts = relative.iter().peekable();
    while let Some(part) = parts.next() {
        path.push(part);
        let node = if parts.peek().is_some() { &TreeNode::DIRECTORY } else { node };
        let (is_right_kind, expected): (fn(&fs::Metadata) -> bool, _) = match node {
            TreeNode::Directory(_) => (fs::Metadata::is_dir, "a directory"),
            TreeNode::File(_) => (fs::Metadata::is_file, "a file"),
            TreeNode::Link(_) => (fs::Metadata::is_symlink, "a link"),
        };
        if parts.peek().is_none() {
            saved.clear_path(&path, is_right_kind)?;
        }
        match (path.symlink_metadata(), node) {
            (Ok(found), _) if !is_right_kind(&found) => {
                let what = if found.is_symlink() { "a link" } else { "something else" };
                return Err(refused(format!(
                    "{path:?} is {what}; expected {expected}, or nothing at that path; move it away"
                )));
            }
            (Ok(_), TreeNode::Directory(_)) if parts.peek().is_some() => {}
            (_, TreeNode::Directory(mode)) => saved.save_dir(&path, *mode).map_err(with_path(&path))?,
            (_, TreeNode::Link(text)) => {
                saved.save_link(&path, text, &LinkBounds::within(dir)).map_err(with_path(&path))?
            }
            (_, TreeNode::File(_)) => {}
        }
    }
    Ok(path)
}

/// Adds a job's checkpoint to the `outputs` of its failed attempt. The checkpoint wins at the paths that the job names,
/// where the attempt may have left half-written files. Elsewhere the outputs are newer, such as the end of a log.
fn with_checkpoint(outputs: &Tree, mut checkpoint: Tree, peer: &TransferPeer<'_>) -> io::Result<Tree> {
    let notes = checkpoint.file(NOTES_FILE).map(|file| file.content).filter(|content| content.size <= MAX_NOTES_BYTES);
    let text = peer.load_listings(notes.as_slice())?.into_values().next().unwrap_or_default();
    let notes: CheckpointNotes = serde_json::from_slice(&text).unwrap_or_default();
    checkpoint.remove(&TreePath::default().child(NOTES_FILE.as_ref()));
    let beside = TreePath::default().child(PARENT.as_ref());
    checkpoint.remove(&beside.child(PRINTED_FILE.as_ref()));
    if checkpoint.descendants(&beside).next().is_none() {
        checkpoint.remove(&beside);
    }
    let named = Vec::from_iter(notes.paths.iter().filter_map(|path| listing::unescape(path)));
    let targets = Vec::from_iter(named.iter().filter_map(|path| checkpoint.resolve(path)));
    let mut tree = if named.is_empty() { checkpoint.clone() } else { Tree::default() };
    for (name, node) in named.iter().chain(&targets).flat_map(|path| checkpoint.subtree(path)) {
        tree.insert(name.clone(), node.clone())?;
    }
    tree.merge_missing(outputs);
    tree.merge_missing(&checkpoint);
    Ok(tree)
}
