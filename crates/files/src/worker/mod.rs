//! Prepares a working directory with the inputs of each execution, and detects what the execution has written there.
//!
//! Inputs are copied from the store, so an execution cannot affect the next one. After an execution, its new and
//! modified files are removed, and the directory is kept as a *spare*. The next execution gets the spare that best
//! matches its inputs, and only the differences are copied. Where the kernel reports changes, an execution costs
//! nothing for the inputs that it leaves alone.
//!
//! A file's *stamp* is the metadata by which changes are detected.

mod databases;
mod input_tree;
mod outputs;
mod replacements;
mod restore;
#[cfg(all(test, unix))]
mod tests;
mod versions;
mod watch;

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use databases::DatabaseFiles;
pub use input_tree::InputTree;
use mutirao_auth::nonce;
use mutirao_os::{FileStamp, create_scratch_dir, nanoseconds_of, shows_changes};
use mutirao_wire::files::{PARAMS_FILE, STDIN_FILE};
pub use outputs::{RunOutputs, worker_entries};
pub use restore::EarlierChanges;
use watch::{ChangeMonitor, ChangeWatch, Suspects};

use crate::local::{self, remove_all, with_path};
use crate::store::ObjectStore;
use crate::{
    FileEntry, KeepaliveFn, KeepaliveReader, LARGE_BYTES, Object, ObjectHasher, ObjectSource, Tree, TreeNode, TreePath,
    for_each_chunk, sqlite,
};

/// The subdirectory of a run's directory that holds the job's files.
pub const FILES: &str = "files";

/// Spare directories that have been unused for this long are deleted.
const SPARE_TTL: Duration = Duration::from_secs(3600);

/// A spare that has been unused for this long gives up its watch if another directory needs the room.
const IDLE_AFTER: Duration = Duration::from_secs(10);

const MAX_SPARES: usize = 256;

/// The permissions of a directory whose own are unknown. The worker's umask must not show in what a job copies.
const DEFAULT_DIRECTORY_MODE: u32 = 0o755;

/// Scanning an entry takes about as long as copying this many bytes.
const SCAN_COST: u64 = 4096;

/// Creating and deleting an entry takes about as long as copying this many bytes.
const CREATION_COST: u64 = 8 * SCAN_COST;

/// The file that `$INPUT` points to: the input named `stdin`, or else the job's only input.
pub fn main_input(tree: &Tree, datasets: &[TreePath]) -> Option<TreePath> {
    let has_dataset = |top: &TreePath| datasets.iter().any(|dataset| dataset.first() == *top);
    let is_log = |name: &TreePath| matches!(sqlite::split_name(name), (main, suffix) if !suffix.is_empty() && tree.get(&main).is_some());
    let mut at_top = tree.iter().filter(|(it, _)| {
        it.depth() == 1 && !has_dataset(it) && it.top_level_name() != Some(PARAMS_FILE) && !is_log(it)
    });
    let only = if let (Some((only, _)), None) = (at_top.next(), at_top.next()) { Some(only.clone()) } else { None };
    [TreePath::parse(STDIN_FILE), only].into_iter().flatten().find(|it| matches!(tree.get(it), Some(TreeNode::File(_))))
}

/// An input that was placed in the directory of a run.
struct PlacedInput {
    node: TreeNode,
    stamp: FileStamp,
    /// The time of its creation, if the file system records that.
    created: Option<SystemTime>,
    /// Whether the file was written so shortly before the run that a change might not alter its stamp.
    is_racy: bool,
}

impl PlacedInput {
    /// Whether the input is untouched, as far as its stamp shows.
    fn is_unchanged(&self, found: &Metadata) -> bool {
        let now = FileStamp::of(found);
        match self.node {
            TreeNode::Directory(_) => found.is_dir() && (now.mode, now.owner) == (self.stamp.mode, self.stamp.owner),
            TreeNode::File(_) => found.is_file() && now == self.stamp,
            TreeNode::Link(_) => found.is_symlink() && now == self.stamp,
        }
    }
}

/// The working directory of a run, which is deleted on drop.
pub struct Checkout {
    /// The directory that holds [`FILES`] and, beside it, output that is too long for the result.
    root: PathBuf,
    /// The placed inputs by path. The empty path stands for [`FILES`] itself.
    placed: BTreeMap<TreePath, PlacedInput>,
    /// For each database that was placed with a log, its files and its content.
    databases: BTreeMap<TreePath, (DatabaseFiles, Object)>,
    /// The inputs of the latest run, and the outputs whose parent directories were created for it.
    inputs: InputTree,
    output_paths: Vec<TreePath>,
    /// Watches all of `placed`. Without it, the whole directory is scanned before and after each run.
    watch: Option<ChangeWatch>,
    /// The total number of entries that were scanned to reuse this directory while it had no `watch`. Once that has
    /// cost as much as creating a new, watched directory, this one is replaced.
    scanned: u64,
    /// The stamp that has changed last among the inputs.
    newest: Option<FileStamp>,
    /// The creation time of the input that was placed last.
    last_created: Option<SystemTime>,
    /// Whether [`Checkout::detect_replacements`] has succeeded for this run.
    detects_replacements: bool,
    /// Whether the read-only inputs lack write permission, apart from the `newly_read_only` ones.
    is_protected: bool,
    newly_read_only: Vec<TreePath>,
    /// Whether file stamps reveal every change on this file system.
    has_reliable_stamps: bool,
    /// The topmost paths that the run has created or changed. `None` until the outputs have been scanned.
    changed: Option<Vec<PathBuf>>,
    /// The total size of the inputs in bytes.
    pub bytes: u64,
    last_used: Instant,
    /// When the directory was given to the run.
    checked_out_at: SystemTime,
}

impl Drop for Checkout {
    fn drop(&mut self) {
        self.watch = None;
        if let Err(error) = remove_all(&self.root) {
            log::warn!("cannot delete the directory of a job, {}: {error}", self.root.display());
        }
    }
}

/// The directories of finished runs that a worker keeps for reuse.
#[derive(Default)]
pub struct SpareCheckouts {
    spares: Mutex<Vec<Checkout>>,
    monitor: ChangeMonitor,
}

impl SpareCheckouts {
    fn all(&self) -> MutexGuard<'_, Vec<Checkout>> {
        self.spares.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates a run's directory at `root` and fills it with `tree`, whose objects must be in the store. Also creates
    /// the parent directories of `outputs`.
    ///
    /// Fails with `StorageFull` if the disk is full. `InvalidData` means that corrupt objects were removed from the
    /// store; fetch them and retry.
    pub fn check_out(
        &self,
        tree: &InputTree,
        outputs: &[TreePath],
        store: &ObjectStore,
        root: &Path,
        keepalive: KeepaliveFn<'_>,
    ) -> io::Result<Checkout> {
        let spare = self.take_best(tree).and_then(|spare| spare.move_to(root).ok());
        let mut checkout = spare.map_or_else(|| Checkout::create(root), Ok)?;
        let without_links;
        let tree = if tree.has_links() && !local::supports_symlinks(root) {
            without_links = InputTree::from(tree.merged().without_links()?);
            &without_links
        } else {
            tree
        };
        let mut suspects = checkout.suspects(true);
        // Only a new directory can be watched, because files of a used one may still be open. Replace a used one once
        // its scans have cost as much as that.
        let mut watch = None;
        if checkout.watch.is_none() && tree.is_large() {
            checkout.scanned += tree.len() as u64;
            if checkout.scanned * SCAN_COST >= checkout.bytes + checkout.placed.len() as u64 * CREATION_COST {
                watch = self.new_watch(root, tree.len());
            }
        }
        if watch.is_some() || checkout.remove_stale(tree, outputs, &mut suspects).is_err() {
            drop(checkout);
            checkout = Checkout::create(root)?;
            checkout.watch = watch;
            checkout.record_input(TreePath::default(), TreeNode::DIRECTORY, &checkout.dir())?;
            suspects = full_scan();
        }
        let missing = checkout.missing(tree, &suspects);
        let size = |(_, node): &(_, &TreeNode)| if let TreeNode::File(file) = node { file.content.size } else { 0 };
        let bytes = missing.iter().map(size).fold(0, u64::saturating_add);
        if bytes > 0 && bytes > store.free_bytes() {
            self.trim(0);
            store.ensure_space(bytes)?;
        }
        checkout.add(&missing, store, keepalive)?;
        checkout.read_databases(missing.iter().map(|(name, _)| *name));
        for output in outputs {
            // If an input conflicts with this directory, the command will report the error itself.
            let _: io::Result<()> = checkout.add_directory(output.parent());
        }
        checkout.inputs = tree.clone();
        checkout.output_paths = outputs.to_vec();
        checkout.bytes = tree.bytes();
        checkout.checked_out_at = SystemTime::now();
        checkout.detects_replacements = false;
        Ok(checkout)
    }

    /// A watch for this many entries in `dir`. If there is no room, idle spares give up theirs, the oldest first.
    fn new_watch(&self, dir: &Path, entries: usize) -> Option<ChangeWatch> {
        while self.monitor.supports(dir, entries) {
            if let Some(watch) = self.monitor.watch(dir, entries) {
                return Some(watch);
            }
            // Bind it, so that it is dropped after the spares are unlocked.
            let _oldest = self
                .all()
                .iter_mut()
                .filter(|it| it.last_used.elapsed() > IDLE_AFTER)
                .find_map(|it| it.watch.take())?;
        }
        None
    }

    /// Takes the spare directory (one kept from a finished run) that saves the most copying. A large spare that has
    /// little in common with `tree` is left for other runs.
    fn take_best(&self, tree: &InputTree) -> Option<Checkout> {
        let cost_of = |is_counted: &dyn Fn(&TreePath, &TreeNode) -> bool| {
            let size = |node: &TreeNode| if let TreeNode::File(file) = node { file.content.size } else { 0 };
            let counted = tree.samples().filter(|(name, node, _)| is_counted(name, node));
            counted.map(|(_, node, count)| (4096 + size(node)).saturating_mul(*count)).fold(0, u64::saturating_add)
        };
        let all = cost_of(&|_, _| true);
        let mut spares = self.all();
        let mut best = None;
        for (at, spare) in spares.iter().enumerate().rev() {
            let common = cost_of(&|name, node| spare.placed.get(name).is_some_and(|it| it.node == *node));
            let is_worth_it = common.saturating_mul(8) >= spare.bytes || spare.bytes <= 4 * tree.bytes();
            if is_worth_it && best.is_none_or(|(most, _)| common > most) {
                best = Some((common, at));
                if common == all {
                    break;
                }
            }
        }
        best.map(|(_, at)| spares.remove(at))
    }

    /// Keeps the directory of a finished run as a spare, if it is reusable. `max_bytes` limits the size of all spares.
    pub fn recycle(&self, mut checkout: Checkout, max_bytes: u64) {
        let Some(changed) = checkout.changed.take().filter(|_| checkout.bytes < max_bytes) else { return };
        if changed.iter().try_for_each(|path| remove_all(path)).is_ok() {
            checkout.last_used = Instant::now();
            self.all().push(checkout);
            self.trim(max_bytes);
        }
    }

    /// Deletes expired spares, and then further ones until their total size is at most `max_bytes`.
    pub fn trim(&self, max_bytes: u64) {
        // Removed spares are dropped after the lock is released, because deleting them is slow.
        let mut removed = Vec::new();
        let mut spares = self.all();
        let mut bytes: u64 = spares.iter().map(|spare| spare.bytes.max(1)).sum();
        while spares
            .first()
            .is_some_and(|it| bytes > max_bytes || spares.len() > MAX_SPARES || it.last_used.elapsed() > SPARE_TTL)
        {
            bytes -= spares[0].bytes.max(1);
            removed.push(spares.remove(0));
        }
        drop(spares);
    }
}

impl Checkout {
    /// Takes ownership of a directory that has no inputs and may not exist.
    pub fn adopt(root: &Path) -> Checkout {
        Checkout {
            root: root.to_owned(),
            placed: BTreeMap::new(),
            databases: BTreeMap::new(),
            inputs: InputTree::default(),
            output_paths: Vec::new(),
            watch: None,
            scanned: 0,
            newest: None,
            last_created: None,
            detects_replacements: false,
            is_protected: false,
            newly_read_only: Vec::new(),
            has_reliable_stamps: false,
            changed: None,
            bytes: 0,
            last_used: Instant::now(),
            checked_out_at: SystemTime::now(),
        }
    }

    fn create(root: &Path) -> io::Result<Checkout> {
        let mut checkout = Checkout::adopt(root);
        let dir = checkout.dir();
        create_scratch_dir(&dir).map_err(with_path(&dir))?;
        checkout.has_reliable_stamps = shows_changes(&dir);
        checkout.record_input(TreePath::default(), TreeNode::DIRECTORY, &dir)?;
        Ok(checkout)
    }

    /// The directory that contains the job's files.
    pub fn dir(&self) -> PathBuf {
        self.root.join(FILES)
    }

    /// If `is_protected`, removes write permission from the inputs that are read-only on the client. Otherwise makes
    /// them writable again. The permissions persist when the directory is reused for another run.
    pub fn protect_read_only(&mut self, is_protected: bool) -> io::Result<()> {
        let dir = self.dir();
        let mut names = std::mem::take(&mut self.newly_read_only);
        if std::mem::replace(&mut self.is_protected, is_protected) != is_protected {
            names = self.placed.keys().cloned().collect();
        }
        for name in names {
            let Some(placed) = self.placed.get_mut(&name) else { continue };
            let TreeNode::File(entry) = placed.node else { continue };
            let mode = entry.mode | if is_protected { 0o400 } else { 0o600 };
            if entry.mode & 0o200 == 0 && placed.stamp.mode != mode {
                let file = File::open(dir.join(name.to_path()?))?;
                local::set_mode(&file, mode);
                placed.stamp = FileStamp::of(&file.metadata()?);
                placed.is_racy = true;
                self.newest = Some(placed.stamp);
            }
        }
        Ok(())
    }

    fn move_to(mut self, root: &Path) -> io::Result<Checkout> {
        fs::rename(&self.root, root)?;
        self.root = root.to_owned();
        Ok(self)
    }

    /// Records an input that was just created at `path`.
    fn record_input(&mut self, name: TreePath, node: TreeNode, path: &Path) -> io::Result<()> {
        if let Some(watch) = &mut self.watch {
            watch.add(&name, path, node.is_directory());
        }
        let found = path.symlink_metadata()?;
        let stamp = FileStamp::of(&found);
        let created = found.created().ok();
        self.newest = Some(stamp);
        self.last_created = created;
        if matches!(node, TreeNode::File(file) if file.mode & 0o200 == 0) {
            self.newly_read_only.push(name.clone());
        }
        let is_racy = matches!(node, TreeNode::File(_));
        self.placed.insert(name, PlacedInput { node, stamp, created, is_racy });
        Ok(())
    }

    fn forget_input(&mut self, name: &TreePath) {
        self.placed.remove(name);
        if let Some(watch) = &mut self.watch {
            watch.remove(name);
        }
    }

    /// The placed inputs at and below a path, except for the directory itself.
    fn placed_from<'a>(&'a self, top: &'a TreePath) -> impl Iterator<Item = &'a TreePath> {
        let following = self.placed.range(top..).map(|(name, _)| name);
        following.take_while(move |name| *name == top || name.is_below(top)).filter(|name| !name.is_empty())
    }

    /// The entries that may have changed since the last call with `forget`. Drops a watch that cannot tell.
    fn suspects(&mut self, forget: bool) -> Suspects {
        let top = TreePath::default();
        let is_same_dir =
            || self.placed.get(&top).map(|it| it.stamp.id) == FileStamp::at(self.dir()).ok().map(|it| it.id);
        match self.watch.as_ref().and_then(|watch| watch.suspects(forget)) {
            Some(suspects) if suspects.get(&top) != Some(&true) && is_same_dir() => suspects,
            _ => {
                self.watch = None;
                full_scan()
            }
        }
    }

    /// The suspects that are not below another one, in order. Each is in a directory that is still the placed one.
    fn topmost<'a>(&self, suspects: &'a Suspects) -> Vec<&'a TreePath> {
        let mut tops: Vec<&TreePath> = Vec::new();
        for name in suspects.keys() {
            // The worker's own removals leave suspects in directories that no longer exist.
            let has_parent = self.placed.get(&name.parent()).is_some_and(|it| it.node.is_directory());
            if (has_parent || name.is_empty()) && tops.last().is_none_or(|above| !name.is_below(above)) {
                tops.push(name);
            }
        }
        tops
    }

    /// The entries of `tree` that are not placed, each directory before its contents. `suspects` must cover those that
    /// are not the run's own.
    fn missing<'t>(&self, tree: &'t InputTree, suspects: &Suspects) -> Vec<(&'t TreePath, &'t TreeNode)> {
        let everything = full_scan();
        let tops = self.topmost(if tree.shares_tree_with(&self.inputs) { suspects } else { &everything });
        // The shared entries come last, so that their directories win over the implicit parents of the run's own.
        let wanted = tree.own().iter().chain(tops.into_iter().flat_map(|top| tree.shared_from(top)));
        Vec::from_iter(BTreeMap::from_iter(wanted.filter(|(name, _)| !self.placed.contains_key(name))))
    }

    /// Whether the directory itself is unchanged. If it has become a symlink, the files behind it must not be touched.
    fn is_intact(&self) -> bool {
        let own = self.placed.get(&TreePath::default());
        own.zip(self.dir().symlink_metadata().ok()).is_some_and(|(own, found)| own.is_unchanged(&found))
    }

    /// Removes everything that differs from `tree`, except for the parent directories of `outputs`. Adds the inputs
    /// that are no longer wanted to `suspects`.
    fn remove_stale(&mut self, tree: &InputTree, outputs: &[TreePath], suspects: &mut Suspects) -> io::Result<()> {
        if !self.is_intact() {
            return Err(ErrorKind::NotFound.into());
        }
        let is_wanted = |name: &TreePath, placed: &PlacedInput| {
            let above_output = || outputs.iter().any(|output| output.is_below(name)).then_some(&TreeNode::DIRECTORY);
            name.is_empty() || tree.get(name).or_else(above_output) == Some(&placed.node)
        };
        let mut check = |name: &TreePath| {
            if self.placed.get(name).is_some_and(|placed| !is_wanted(name, placed)) {
                suspects.entry(name.clone()).or_default();
            }
        };
        if tree.shares_tree_with(&self.inputs) {
            self.inputs.own().iter().for_each(|(name, _)| check(name));
            for output in &self.output_paths {
                let above = |dir: &TreePath| (!dir.is_empty()).then(|| dir.parent());
                std::iter::successors(above(output), above).for_each(|dir| check(&dir));
            }
        } else if self.watch.is_some() {
            self.placed.keys().for_each(check);
        }
        let dir = self.dir();
        for top in self.topmost(suspects) {
            let mut kept = Vec::new();
            walk_from(&dir, top, &mut |name, path, found| {
                // A watched input is not rehashed unless the next run touches it, so replace it if its stamp cannot
                // clear it. A directory that was replaced has lost its watch.
                let may_hide_change = |it: &PlacedInput| {
                    suspects.get(name) == Some(&true) && (!found.is_file() || it.is_racy || !self.has_reliable_stamps)
                };
                let is_right = |it: &PlacedInput| it.is_unchanged(found) && is_wanted(name, it) && !may_hide_change(it);
                if !self.placed.get(name).is_some_and(is_right) {
                    return remove_all(path).map(|()| false);
                }
                if let Some(placed) = self.placed.get_mut(name) {
                    placed.is_racy = placed.is_racy && !placed.stamp.settles_in().is_zero();
                }
                kept.push(name.clone());
                Ok(found.is_dir())
            })?;
            // Both lists are sorted.
            let mut kept = kept.iter().peekable();
            let gone = Vec::from_iter(self.placed_from(top).filter(|name| kept.next_if_eq(name).is_none()).cloned());
            gone.iter().for_each(|name| self.forget_input(name));
        }
        Ok(())
    }

    /// Creates a directory and its ancestors. They count as inputs, so they stay in a spare and are not outputs.
    fn add_directory(&mut self, name: TreePath) -> io::Result<()> {
        if !self.placed.contains_key(&name) {
            self.add_directory(name.parent())?;
            let path = local::prepare_path(&self.dir(), &name, true)?;
            local::set_directory_mode(&path, DEFAULT_DIRECTORY_MODE);
            self.record_input(name, TreeNode::DIRECTORY, &path)?;
        }
        Ok(())
    }

    /// Creates these entries. Each directory must come before its contents.
    fn add(
        &mut self,
        entries: &[(&TreePath, &TreeNode)],
        store: &ObjectStore,
        keepalive: KeepaliveFn<'_>,
    ) -> io::Result<()> {
        let dir = self.dir();
        let mut reader = store.reader();
        let mut damage = Ok(());
        // Files without a modification time are dated slightly before anything that the run writes.
        let now = nanoseconds_of(SystemTime::now() - Duration::from_secs(5));
        for (name, node) in entries {
            let path = dir.join(name.to_path()?);
            let made = match node {
                TreeNode::Directory(mode) => {
                    let mode = if **node == TreeNode::DIRECTORY { DEFAULT_DIRECTORY_MODE } else { mode | 0o700 };
                    fs::create_dir(&path).map(|()| local::set_directory_mode(&path, mode))
                }
                TreeNode::Link(text) => local::create_symlink(text, &path),
                TreeNode::File(file) => match reader.read(file.content, 0).and_then(|bytes| {
                    write_file(&path, file, store.checksum(file.content), now, &mut KeepaliveReader(bytes, keepalive))
                }) {
                    Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::NotFound) => {
                        store.invalidate(file.content)?;
                        damage = Err(io::Error::new(ErrorKind::InvalidData, format!("the input {name:?}: {error}")));
                        continue;
                    }
                    written => written,
                },
            };
            let recorded = made.and_then(|()| self.record_input((*name).clone(), (*node).clone(), &path));
            recorded.map_err(|error| match error.kind() {
                ErrorKind::AlreadyExists => io::Error::other(format!(
                    "the input {name:?} collides with another input on the worker, whose file system may ignore the \
                     case of names"
                )),
                // Another worker's file system may accept this name or size, so the error must not be permanent.
                ErrorKind::InvalidInput | ErrorKind::FileTooLarge => {
                    io::Error::other(format!("the input {name:?}: {error}"))
                }
                kind => io::Error::new(kind, format!("the worker cannot write the input {name:?}: {error}")),
            })?;
        }
        if self.has_reliable_stamps && !entries.is_empty() {
            self.await_stamps(entries)?;
        }
        damage
    }

    /// Waits until the file system's clock has passed the timestamps of the newly written inputs, so that any change by
    /// the run will alter them. Otherwise those inputs must be rehashed after the run. Does not wait if they are small
    /// enough to rehash quickly.
    fn await_stamps(&mut self, written: &[(&TreePath, &TreeNode)]) -> io::Result<()> {
        let racy = || written.iter().filter_map(|(name, _)| self.placed.get(name)).filter(|it| it.is_racy);
        if racy().map(|it| it.stamp.size + 4096).sum::<u64>() < 4 * LARGE_BYTES {
            return Ok(());
        }
        let newest = racy().map(|it| it.stamp.changed).max();
        let probe = self.root.join(nonce());
        // The coarsest file systems have a timestamp resolution of two seconds.
        let until = Instant::now() + Duration::from_secs(3);
        while Instant::now() < until {
            fs::write(&probe, "x")?;
            if Some(FileStamp::at(&probe)?.changed) > newest {
                for (name, _) in written {
                    self.placed.get_mut(name).into_iter().for_each(|it| it.is_racy = false);
                }
                break;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        fs::remove_file(probe)
    }
}

/// Copies an object to a new file and verifies the copy, because a worker's store is not fsynced and jobs can modify
/// it. Uses the CRC-32 `checksum` if there is one, which is much faster, and the hash otherwise.
pub(crate) fn write_file(
    path: &Path,
    entry: &FileEntry,
    checksum: Option<u32>,
    now: i64,
    bytes: &mut dyn Read,
) -> io::Result<()> {
    fill_file(File::create_new(path)?, path, entry, checksum, now, bytes)
}

/// Like [`write_file`], for the empty `file` at `path`.
fn fill_file(
    mut file: File,
    path: &Path,
    entry: &FileEntry,
    checksum: Option<u32>,
    now: i64,
    bytes: &mut dyn Read,
) -> io::Result<()> {
    let mut hasher = ObjectHasher::new();
    let mut crc = crc32fast::Hasher::new();
    for_each_chunk(bytes.chain(io::repeat(0)).take(entry.content.size), |chunk| {
        if checksum.is_some() {
            crc.update(chunk);
        } else {
            hasher.update(chunk);
        }
        file.write_all(chunk)
    })??;
    match checksum {
        None => entry.content.check(hasher.finish())?,
        Some(checksum) if checksum == crc.finalize() => {}
        Some(_) => return Err(io::Error::new(ErrorKind::InvalidData, "its cached copy is damaged")),
    }
    // Make the copy writable even if the input is read-only on the client. `protect_read_only` undoes this if the job's
    // changes will be merged back into the client's directory.
    local::set_mode(&file, entry.mode | 0o600);
    local::set_modified(&file, entry.modified.unwrap_or(now));
    // A process that another thread is spawning may have inherited the writable descriptor, and the file cannot be
    // executed until that is closed. To wait for that, lock the file, close it and lock it again: the inherited
    // descriptor holds the first lock until it is closed.
    if entry.is_executable() && file.lock().is_ok() {
        drop(file);
        File::open(path)?.lock_shared()?;
    }
    Ok(())
}

/// A callback that receives an entry's name, path and metadata, and returns whether to descend into it.
type VisitFn<'a> = &'a mut dyn FnMut(&TreePath, &Path, &Metadata) -> io::Result<bool>;

fn full_scan() -> Suspects {
    Suspects::from([(TreePath::default(), false)])
}

/// Visits the entry `top` of the run's directory `dir`, if it exists, and then its descendants as [`walk`] does.
fn walk_from(dir: &Path, top: &TreePath, visit: VisitFn<'_>) -> io::Result<()> {
    if top.is_empty() {
        return walk(dir, top, visit);
    }
    let path = dir.join(top.to_path()?);
    match path.symlink_metadata() {
        Ok(found) if visit(top, &path, &found)? => walk(&path, top, visit),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(with_path(&path)(error)),
        _ => Ok(()),
    }
}

/// Visits the entries below `dir`, whose tree path is `name`, in sorted order. Symlinks are not followed.
fn walk(dir: &Path, name: &TreePath, visit: VisitFn<'_>) -> io::Result<()> {
    mutirao_os::walk(dir, |below, found| {
        let name = below.iter().fold(name.clone(), |name, part| name.child(part));
        visit(&name, &dir.join(below), found)
    })
}
