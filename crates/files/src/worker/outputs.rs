//! Finds the outputs of a run: the entries of its directory that are new, or whose content, mtime or mode has changed.

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mutirao_os::{FileStamp, has_own_acl};
use mutirao_wire::checkpoint::PRINTED_FILE;
use mutirao_wire::files::OUTPUT_FILE;

use super::{Checkout, PlacedInput, walk, walk_from};
use crate::attached::{DELETED_FILE, INTERNAL_OUTPUTS, Replacements, hidden_name};
use crate::local::{LocalObjects, ObjectOrigin, hash_file, prepare_path};
use crate::project::{PARENT, is_environment, outermost};
use crate::{FileEntry, MAX_ENTRIES, Tree, TreeNode, TreePath, too_large};

/// The entries that the worker itself keeps beside the directory of a run, apart from [`INTERNAL_OUTPUTS`].
const WORKER_ENTRIES: [&str; 4] = [super::FILES, "setup-inputs", "unpacked", PRINTED_FILE];

/// The entries beside the directory of a run that no checkpoint carries.
pub fn worker_entries() -> impl Iterator<Item = &'static str> {
    WORKER_ENTRIES.into_iter().chain(INTERNAL_OUTPUTS).filter(|name| ![OUTPUT_FILE, PRINTED_FILE].contains(name))
}

/// The files that a run has written.
#[derive(Default)]
pub struct RunOutputs {
    pub tree: Tree,
    /// The locations of the output files, valid as long as the [`Checkout`] exists.
    pub local: LocalObjects,
    /// The names of special files, of escaping symlinks, and of files in subdirectories that cannot be sent. They do
    /// not fail the job, because programs leave many unwanted files in directories.
    pub left_behind: Vec<String>,
    /// Error messages for top-level files that cannot be uploaded. Such files fail the job.
    pub refusals: Vec<String>,
    /// The deleted inputs, excluding the contents of deleted directories. Only [`Checkout::changes`] fills this in.
    pub deleted: Vec<TreePath>,
    /// The first directory that the run has opened to others or closed to its owner, which the client does not repeat.
    /// Only [`Checkout::changes`] sets this.
    pub directory_with_mode: Option<TreePath>,
    /// The input files whose permissions the run has changed.
    pub with_new_mode: Vec<TreePath>,
    /// How the run has changed its inputs. `None` without [`Checkout::detect_replacements`], or if that could not tell.
    pub replacements: Option<Replacements>,
    /// The files that are too large or unreadable, each with its error message.
    lost: Vec<(TreePath, String)>,
    /// The master's file size limit.
    max_bytes: u64,
}

impl Checkout {
    /// Finds the outputs in the whole directory.
    pub fn outputs(&mut self, max_bytes: u64) -> io::Result<RunOutputs> {
        self.scan_outputs(max_bytes, false)
    }

    /// Like [`Checkout::outputs`], but for a client that will merge the changes into its own copy of the inputs. Also
    /// lists deleted inputs, and preserves symlinks to inputs.
    pub fn changes(&mut self, max_bytes: u64) -> io::Result<RunOutputs> {
        self.scan_outputs(max_bytes, true)
    }

    fn scan_outputs(&mut self, max_bytes: u64, is_merged: bool) -> io::Result<RunOutputs> {
        let mut outputs = RunOutputs { max_bytes, ..RunOutputs::default() };
        let dir = self.dir();
        if !dir.symlink_metadata().is_ok_and(|it| it.is_dir()) {
            return Ok(outputs);
        }
        let mut changed: Vec<PathBuf> = Vec::new();
        self.collect_parent_writes(&mut outputs)?;
        let suspects = self.suspects(false);
        let tops = self.topmost(&suspects);
        let mut unseen = BTreeSet::new();
        if is_merged {
            unseen.extend(tops.iter().flat_map(|top| self.placed_from(top)));
        }
        let mut replacements = Replacements::default();
        let mut visit = |name: &TreePath, path: &Path, found: &Metadata| {
            unseen.remove(name);
            // A replaced directory is an output with all that it contains, because the client may have to recreate it.
            let is_in_replaced = replacements.directories.last().is_some_and(|dir| name.is_below(dir));
            let mut placed = if is_in_replaced { None } else { self.placed.get(name) };
            let is_replaced =
                if self.detects_replacements { placed.and_then(|it| it.is_replaced_by(found)) } else { None };
            if is_replaced == Some(true) && found.is_dir() {
                replacements.directories.push(name.clone());
                placed = None;
            }
            let mode = FileStamp::of(found).directory_mode();
            let is_widened = placed.is_some_and(|it| it.node.is_directory() && mode & !it.stamp.directory_mode() != 0);
            if is_merged && found.is_dir() && (is_widened || mode & 0o700 != 0o700) {
                outputs.directory_with_mode.get_or_insert_with(|| name.clone());
            }
            let needs_rehash = |it: &PlacedInput| found.is_file() && (it.is_racy || !self.has_reliable_stamps);
            let is_untouched = placed.is_some_and(|it| it.is_unchanged(found));
            if is_untouched && !placed.is_some_and(needs_rehash) {
                return Ok(found.is_dir());
            }
            let is_output = outputs.add(name, path, found, placed);
            if let Some(is_replaced) = is_replaced
                && is_output
                && found.is_file()
            {
                let list = if is_replaced { &mut replacements.files } else { &mut replacements.written_into };
                list.push(name.clone());
            }
            if (is_output || !is_untouched) && changed.last().is_none_or(|above| !path.starts_with(above)) {
                changed.push(path.to_owned());
            }
            let is_entered = found.is_dir() && (!is_output || outputs.tree.get(name).is_some());
            Ok(is_entered)
        };
        tops.iter().try_for_each(|top| walk_from(&dir, top, &mut visit))?;
        outputs.replacements = self.detects_replacements.then_some(replacements);
        outputs.deleted = unseen.iter().copied().filter(|name| !unseen.contains(&name.parent())).cloned().collect();
        self.settle_databases(&mut outputs)?;
        if is_merged {
            // The client never merges package environments such as `.venv` back, so do not report their symlinks to an
            // interpreter as left behind.
            let is_installed = |above: &TreePath| above.to_path().is_ok_and(|path| is_environment(&dir.join(path)));
            outputs
                .left_behind
                .retain(|left| TreePath::parse(left).is_none_or(|left| outermost(&left, is_installed).is_none()));
        } else {
            outputs.replace_dangling_links(&dir);
        }
        let beside = fs::read_dir(&self.root)?.flatten().filter(|entry| entry.file_name() != super::FILES);
        changed.extend(beside.map(|entry| entry.path()));
        self.changed = self.is_intact().then_some(changed);
        Ok(outputs)
    }

    /// Moves files that the run has written to `..` into [`PARENT`], so that they are delivered as outputs.
    fn collect_parent_writes(&self, outputs: &mut RunOutputs) -> io::Result<()> {
        let entries = Vec::from_iter(fs::read_dir(&self.root)?.flatten());
        for entry in entries
            .iter()
            .filter(|it| !WORKER_ENTRIES.iter().chain(&INTERNAL_OUTPUTS).any(|internal| it.file_name() == *internal))
        {
            let parent = prepare_path(&self.dir(), &TreePath::default().child(PARENT.as_ref()), true);
            if parent.and_then(|parent| fs::rename(entry.path(), parent.join(entry.file_name()))).is_err() {
                outputs.left_behind.push(format!("../{}", entry.file_name().display()));
            }
        }
        Ok(())
    }

    /// The entries of `../..`, as seen from the job's directory, that have changed during the run, except those for
    /// which `is_known` holds. All runs share that directory, so another run may have made the changes.
    pub fn stray_writes(&self, is_known: fn(&str) -> bool) -> Vec<String> {
        // File timestamps may lag behind the system clock by one kernel tick.
        let began = self.checked_out_at - Duration::from_millis(10);
        let is_new = |found: &Metadata| FileStamp::of(found).last_change() >= began;
        let has_changed = |entry: &fs::DirEntry| {
            let mut has_new = entry.metadata().is_ok_and(|found| is_new(&found));
            let _: io::Result<()> = walk(&entry.path(), &TreePath::default(), &mut |_, _, found| {
                has_new |= is_new(found);
                Ok(found.is_dir() && !has_new)
            });
            has_new
        };
        let entries = self.root.parent().and_then(|dir| fs::read_dir(dir).ok()).into_iter().flatten().flatten();
        let stray_writes =
            entries.filter(|entry| !is_known(&entry.file_name().to_string_lossy()) && has_changed(entry));
        stray_writes.map(|entry| format!("../../{}", entry.file_name().display())).collect()
    }

    /// Whether this path is an input and still exists.
    pub fn has_input(&self, name: &TreePath) -> bool {
        self.placed.contains_key(name) && name.to_path().is_ok_and(|path| self.dir().join(path).exists())
    }

    /// The files that the run got at these paths.
    pub fn inputs_at<'n>(&self, names: impl Iterator<Item = &'n TreePath>) -> Vec<(TreePath, FileEntry)> {
        let input = |name: &TreePath| match self.placed.get(name)?.node {
            TreeNode::File(file) => Some((name.clone(), file)),
            _ => None,
        };
        names.filter_map(input).collect()
    }

    /// Waits until any further write to an input is certain to change its stamp.
    pub fn wait_for_stable_stamps(&self) {
        std::thread::sleep(self.newest.map(|stamp| stamp.settles_in()).unwrap_or_default());
    }

    /// Whether the run has written at or below this path, even without changing the content. Requires
    /// [`Checkout::wait_for_stable_stamps`] before the run and [`Checkout::outputs`] after it.
    pub fn is_touched(&self, name: &TreePath) -> bool {
        let path = name.to_path().map(|path| self.dir().join(path));
        path.is_ok_and(|path| self.changed.iter().flatten().any(|changed| changed.starts_with(&path)))
    }

    /// Adds the list of deleted inputs as an output file, for when it does not fit into the result.
    pub fn add_deleted(&mut self, outputs: &mut RunOutputs, list: &str) -> io::Result<()> {
        let path = self.root.join(DELETED_FILE);
        fs::write(&path, list)?;
        outputs.add_file(&hidden_name(DELETED_FILE), &path, &path.symlink_metadata()?, None);
        self.changed.iter_mut().for_each(|changed| changed.push(path.clone()));
        Ok(())
    }

    /// Adds a worker-generated output such as `stdout`, if it exists. The worker writes these beside the job's
    /// directory.
    pub fn add_internal(&mut self, outputs: &mut RunOutputs, plain: &str) {
        let path = self.root.join(plain);
        let Ok(found) = path.symlink_metadata() else { return };
        let name = TreePath::parse(plain)
            .filter(|name| outputs.tree.get(name).is_none())
            .unwrap_or_else(|| hidden_name(plain));
        if found.is_file() {
            outputs.add_file(&name, &path, &found, None);
            // Unless the job has written the file, only the client's umask decides its permissions.
            if plain != OUTPUT_FILE
                && let Some(TreeNode::File(file)) = outputs.tree.remove(&name)
            {
                let _: io::Result<()> = outputs.tree.insert(name, TreeNode::File(FileEntry { mode: 0o666, ..file }));
            }
        }
        self.changed.iter_mut().for_each(|changed| changed.push(path.clone()));
    }
}

impl RunOutputs {
    /// The reason why this output cannot be uploaded, if the run has written it.
    pub fn loss_reason(&self, name: &TreePath) -> Option<String> {
        if let Some((_, why)) = self.lost.iter().find(|(lost, _)| lost == name) {
            return Some(why.clone());
        }
        let mut left = self.left_behind.iter().filter_map(|left| TreePath::parse(left.trim_end_matches('/')));
        left.any(|left| *name == left || name.is_below(&left)).then(|| {
            format!(
                "the output {name:?} is lost: it is not a regular file, or the job has more than {MAX_ENTRIES} outputs"
            )
        })
    }

    /// Reports unsendable top-level files as left on the worker, instead of failing the job.
    pub fn leave_refused_behind(&mut self) {
        self.refusals.clear();
        self.left_behind
            .extend(self.lost.iter().filter(|(name, _)| name.depth() == 1).map(|(name, _)| name.to_string()));
    }

    /// Adds a possibly modified entry, unless it still equals the input that was `placed` there. Returns whether it
    /// differs, even if it cannot be sent.
    fn add(&mut self, name: &TreePath, path: &Path, found: &Metadata, placed: Option<&PlacedInput>) -> bool {
        let is_reserved = name.depth() == 1 && INTERNAL_OUTPUTS.iter().any(|internal| hidden_name(internal) == *name);
        let node = match found.file_type() {
            _ if is_reserved || self.tree.len() + INTERNAL_OUTPUTS.len() >= MAX_ENTRIES => None,
            kind if kind.is_file() => return self.add_file(name, path, found, placed),
            kind if kind.is_dir() => {
                can_enter(path).then(|| TreeNode::Directory(sent_mode(path, FileStamp::of(found).directory_mode())))
            }
            _ => fs::read_link(path).ok().map(|text| TreeNode::Link(text.into_os_string().into_encoded_bytes())),
        };
        let is_same = |it: &PlacedInput| match &node {
            Some(TreeNode::Directory(mode)) => it.node.is_directory() && *mode == it.stamp.directory_mode(),
            other => other.as_ref() == Some(&it.node),
        };
        if placed.is_some_and(is_same) {
            return false;
        }
        if node.is_none_or(|node| self.tree.insert(name.clone(), node).is_err()) {
            self.left_behind.push(format!("{name}{}", if found.is_dir() { "/" } else { "" }));
        }
        true
    }

    pub(super) fn add_file(
        &mut self,
        name: &TreePath,
        path: &Path,
        found: &Metadata,
        placed: Option<&PlacedInput>,
    ) -> bool {
        let now = FileStamp::of(found);
        let before = placed.filter(|it| it.stamp.size_and_time() == now.size_and_time() && it.stamp.mode == now.mode);
        let is_allowed = |size| if size > self.max_bytes { Err(too_large("it", self.max_bytes)) } else { Ok(()) };
        let hashed = is_allowed(if before.is_some() { 0 } else { now.size }).and_then(|()| hash_file(path));
        if let (Ok((content, _)), Some(PlacedInput { node: TreeNode::File(input), .. })) = (&hashed, before)
            && input.content == *content
        {
            return false;
        }
        let added = hashed.and_then(|(content, stamp)| {
            is_allowed(content.size)?;
            self.local.files.insert(content, ObjectOrigin::Path(path.to_owned(), stamp));
            let mode = sent_mode(path, stamp.mode);
            if placed.is_some_and(|it| it.stamp.kind.is_file() && it.stamp.mode != mode) {
                self.with_new_mode.push(name.clone());
            }
            self.tree.insert(name.clone(), TreeNode::File(FileEntry { mode, ..FileEntry::from_stamp(content, stamp) }))
        });
        if let Err(error) = added {
            let why = format!("the output {name:?} is lost: {error}");
            if name.depth() == 1 {
                self.refusals.push(why.clone())
            } else {
                self.left_behind.push(name.to_string())
            }
            self.lost.push((name.clone(), why));
        }
        true
    }

    /// Replaces symlinks whose target is not an output, because they would dangle at the client. A symlink to a file in
    /// the directory becomes a copy of that file, and any other is left behind.
    fn replace_dangling_links(&mut self, dir: &Path) {
        let is_dangling = |(name, node): &(&TreePath, &TreeNode)| {
            matches!(node, TreeNode::Link(_)) && self.tree.resolve(name).is_none()
        };
        for name in Vec::from_iter(self.tree.iter().filter(is_dangling).map(|(name, _)| name.clone())) {
            self.tree.remove(&name);
            let real = name.to_path().and_then(|path| fs::canonicalize(dir.join(path))).ok();
            let real = real.filter(|real| fs::canonicalize(dir).is_ok_and(|dir| real.starts_with(dir)));
            match real.and_then(|real| Some((real.metadata().ok().filter(Metadata::is_file)?, real))) {
                Some((found, real)) => _ = self.add_file(&name, &real, &found, None),
                None => self.left_behind.push(name.to_string()),
            }
        }
    }
}

/// The permissions with which an output is sent. An access control list is not sent, and without it the mode could let
/// in somebody whom the list keeps out.
fn sent_mode(path: &Path, mode: u32) -> u32 {
    if mode & 0o077 != 0 && has_own_acl(path) { mode & 0o700 } else { mode }
}

/// Whether a directory can be listed and traversed.
fn can_enter(dir: &Path) -> bool {
    fs::read_dir(dir)
        .is_ok_and(|mut entries| entries.next().is_none_or(|first| first.and_then(|it| it.metadata()).is_ok()))
}
