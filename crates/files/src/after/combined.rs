//! Combines the changes of a job's dependencies into the state in which a shell would have left the directory, had it
//! run them one after another. That state replaces the job's own copies of the same paths.
//!
//! A dependency *follows* those that it has waited for, and its changes replace theirs. Of the others, several may
//! write one path only if each continues the version before it, appends to a common one, or writes the same content.
//! Anything else is a *clash*, after which the job gets no file at that path.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::{io, iter};

use mutirao_wire::batch::digest;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::files::{PARAMS_FILE, PARAMS_MARK};
use mutirao_wire::{Json, shell};

use super::{DependencyHeader, PieceReader, SummaryPiece};
use crate::project::is_in_git;
use crate::store::{ObjectStore, StoreWriter};
use crate::{FileEntry, KeepaliveFn, KeepaliveReader, Object, ObjectSource, Tree, TreeNode, TreePath};

/// A longer file is not taken for a number.
const MAX_NUMBER_BYTES: u64 = 64;

/// A dependency that has changed files.
struct Writer {
    job_id: String,
    batch: Option<String>,
    /// An index into [`DependencyChanges::followed`].
    follows: usize,
    params: String,
}

impl Writer {
    /// Whether the command appends to a file of this name, and whether it truncates one, as far as its text shows.
    fn redirections_to(&self, name: &TreePath) -> (bool, bool) {
        let spec = CommandSpec::parse(&Json::new(self.params.as_str()).unwrap_or_else(Json::null));
        let last = name.last().to_string();
        let is_named = |path: &str| path.rsplit('/').next() == Some(last.as_str());
        let appends = spec.texts().flat_map(shell::appended_paths).any(|path| is_named(&path));
        let truncates = shell::words_after(&shell::words(spec.texts()), ">").any(is_named);
        (appends, truncates)
    }
}

/// What one dependency has left at a path.
struct Version {
    /// An index into [`DependencyChanges::writers`].
    writer: usize,
    node: TreeNode,
    /// The content that the dependency found there.
    base: Option<Object>,
}

/// Collects the changes of dependencies, in input order.
#[derive(Default)]
pub(super) struct DependencyChanges {
    writers: Vec<Writer>,
    /// The distinct sets of jobs and batches that the writers follow. The jobs of a batch usually share one.
    followed: Vec<BTreeSet<String>>,
    followed_index: HashMap<BTreeSet<String>, usize>,
    versions: BTreeMap<TreePath, Vec<Version>>,
    /// For each path that was deleted or became a file, what the writers that did so follow.
    cleared: BTreeMap<TreePath, BTreeSet<usize>>,
    deleted: BTreeSet<TreePath>,
    seen: HashSet<String>,
}

/// The combined changes of all dependencies.
#[derive(Default)]
pub struct CombinedChanges {
    /// What is at each written path in the end. `None` after a clash, or if a later dependency has deleted it.
    pub(super) written: BTreeMap<TreePath, Option<TreeNode>>,
    pub(super) clashes: BTreeSet<TreePath>,
    /// The files that the commands only append to, such as a log.
    logs: BTreeSet<TreePath>,
    /// The paths at and below which no input survives.
    deleted: BTreeSet<TreePath>,
}

/// Identifies one version of an output in a job's `AFTER_EDITED`, or without a `content`, any version.
pub fn version_mark(name: &TreePath, content: Option<Object>) -> String {
    format!("{:016x}", digest([name.to_bytes(), content.map(|it| it.to_string()).unwrap_or_default().into_bytes()]))
}

/// Whether a file is longer than `start`, which is not empty, and begins with it.
fn extends(store: &ObjectStore, file: &FileEntry, start: Object) -> io::Result<bool> {
    let is_longer = start.size > 0 && file.content.size > start.size;
    Ok(is_longer && Object::from_reader(store.reader().read(file.content, 0)?, start.size)? == start)
}

/// A path and the directories above it.
fn at_and_above(name: &TreePath) -> impl Iterator<Item = TreePath> {
    iter::successors(Some(name.clone()), |name| Some(name.parent())).take_while(|name| !name.is_empty())
}

impl DependencyChanges {
    /// Adds a dependency, unless another name has referred to it already. `written` has the content that it found at
    /// each path.
    pub(super) fn add<'t>(
        &mut self,
        header: &DependencyHeader,
        written: impl Iterator<Item = (&'t TreePath, &'t TreeNode, Option<Object>)>,
        deleted: Vec<TreePath>,
    ) {
        if !self.seen.insert(header.job_id.clone()) {
            return;
        }
        let follows = *self.followed_index.entry(header.follows.clone()).or_insert(self.followed.len());
        if follows == self.followed.len() {
            self.followed.push(header.follows.clone());
        }
        let writer = self.writers.len();
        let params = header.params.clone();
        self.writers.push(Writer { job_id: header.job_id.clone(), batch: header.batch.clone(), follows, params });
        for (name, node, base) in written {
            self.versions.entry(name.clone()).or_default().push(Version { writer, node: node.clone(), base });
            if !node.is_directory() {
                self.cleared.entry(name.clone()).or_default().insert(follows);
            }
        }
        for name in deleted {
            self.cleared.entry(name.clone()).or_default().insert(follows);
            self.deleted.insert(name);
        }
    }

    /// Keeps a job's inputs from hiding anything at or below this path.
    pub(super) fn reserve(&mut self, name: TreePath) {
        self.deleted.insert(name);
    }

    /// Combines the changes. A file to which several dependencies have appended is assembled in the store.
    pub(super) fn combine(
        self,
        store: &ObjectStore,
        writer: &mut StoreWriter<'_>,
        keepalive: KeepaliveFn<'_>,
    ) -> io::Result<CombinedChanges> {
        let mut combined = CombinedChanges::default();
        for (name, versions) in &self.versions {
            let last = self.last_versions(name, versions);
            let files = Vec::from_iter(last.iter().filter_map(|version| match version.node {
                TreeNode::File(file) => Some((file, *version)),
                _ => None,
            }));
            let node = if files.is_empty() {
                (!last.is_empty()).then_some(TreeNode::DIRECTORY)
            } else {
                let file = self.join(name, &files, store, writer, keepalive)?;
                if file.is_none() {
                    combined.clashes.insert(name.clone());
                }
                let appends = |it: &Version| it.base.is_some() && self.writers[it.writer].redirections_to(name).0;
                if versions.iter().all(appends) {
                    combined.logs.insert(name.clone());
                }
                file.map(TreeNode::File)
            };
            combined.written.insert(name.clone(), node);
        }
        Ok(CombinedChanges { deleted: self.deleted, ..combined })
    }

    /// The versions of a path that no following dependency has replaced or deleted.
    fn last_versions<'v>(&self, name: &TreePath, versions: &'v [Version]) -> Vec<&'v Version> {
        let mut later = BTreeSet::from_iter(versions.iter().map(|version| self.writers[version.writer].follows));
        later.extend(at_and_above(name).filter_map(|path| self.cleared.get(&path)).flatten());
        let is_last = |version: &&Version| {
            let Writer { job_id, batch, follows, .. } = &self.writers[version.writer];
            let is_in = |names: &BTreeSet<String>| iter::once(job_id).chain(batch).any(|name| names.contains(name));
            !later.iter().any(|other| other != follows && is_in(&self.followed[*other]))
        };
        versions.iter().filter(is_last).collect()
    }

    /// Joins the versions of one file. `None` if they clash.
    fn join(
        &self,
        name: &TreePath,
        files: &[(FileEntry, &Version)],
        store: &ObjectStore,
        writer: &mut StoreWriter<'_>,
        keepalive: KeepaliveFn<'_>,
    ) -> io::Result<Option<FileEntry>> {
        let starts_with = |file: &FileEntry, start| keepalive().and_then(|()| extends(store, file, start));
        // A total that goes from `1` to `15` was not appended to.
        let is_number = |file: &FileEntry| {
            file.content.size <= MAX_NUMBER_BYTES
                && store
                    .reader()
                    .load(file.content)
                    .is_ok_and(|text| String::from_utf8_lossy(&text).trim_end().parse::<f64>().is_ok())
        };
        let mut joined = files[0].0;
        let mut appended = VecDeque::new();
        for (file, version) in &files[1..] {
            let is_whole = appended.is_empty();
            let (appends, truncates) = self.writers[version.writer].redirections_to(name);
            match version.base {
                Some(base) if base == file.content => {}
                Some(base) if is_whole && base == joined.content => joined = *file,
                Some(base)
                    if (appends || !truncates && !is_number(file))
                        && starts_with(file, base)?
                        && starts_with(&joined, base)? =>
                {
                    appended.push_back(SummaryPiece::Stored(file.content, base.size));
                    joined.modified = joined.modified.max(file.modified);
                }
                _ if is_whole && file.content == joined.content && !appends => {}
                _ => return Ok(None),
            }
        }
        if !appended.is_empty() {
            appended.push_front(SummaryPiece::Stored(joined.content, 0));
            let size = appended.iter().map(SummaryPiece::size).sum();
            joined.content =
                writer.add(size, &mut KeepaliveReader(PieceReader(appended, store.reader()), keepalive))?;
        }
        Ok(Some(joined))
    }
}

impl CombinedChanges {
    /// Identifies the effect of [`CombinedChanges::apply`].
    pub fn digest(&self) -> Object {
        Object::of(format!("{:?} {:?} {:?}", self.written, self.deleted, self.logs).as_bytes())
    }

    /// Returns a job's inputs without the versions that its dependencies have replaced or deleted. `None` if they have
    /// none. The job's repository and the file with its parameters always stay, and so does an input that is the user's
    /// edit of the very output that would replace it. `edited` has the [marks](version_mark) of such outputs.
    pub fn apply(&self, inputs: &Tree, edited: &[String], store: &ObjectStore) -> io::Result<Option<Tree>> {
        let has_params = inputs.file(PARAMS_MARK).is_some();
        let is_edited = |name: &TreePath, output: &FileEntry| {
            [Some(output.content), None].into_iter().any(|content| edited.contains(&version_mark(name, content)))
        };
        let mut changed = None;
        for (name, node) in inputs.iter() {
            let current = match self.written.get(name) {
                Some(Some(new)) if new == node || new.is_directory() && node.is_directory() => continue,
                Some(Some(TreeNode::File(new))) if is_edited(name, new) => continue,
                Some(new) => new.as_ref(),
                None if at_and_above(name).any(|path| self.deleted.contains(&path)) => None,
                None => continue,
            };
            // The job's copy of a log may have all that the dependencies have added, and more.
            if let (TreeNode::File(own), Some(TreeNode::File(new))) = (node, current)
                && self.logs.contains(name)
                && extends(store, own, new.content)?
            {
                continue;
            }
            let is_params = has_params && name.top_level_name() == Some(PARAMS_FILE);
            if is_params || name.to_path().is_ok_and(|path| is_in_git(&path)) {
                continue;
            }
            let tree: &mut Tree = changed.get_or_insert_with(|| inputs.clone());
            // The entry is gone already if a directory above it was removed.
            if tree.remove(name).is_some()
                && let Some(current) = current
            {
                tree.insert(name.clone(), current.clone())?;
            }
        }
        Ok(changed)
    }
}
