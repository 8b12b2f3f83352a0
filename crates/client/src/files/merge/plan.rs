//! Plans the merge of one job: what to do with each path, and which conflicts prevent the merge. It modifies nothing.
//!
//! This is a three-way comparison between the *base* version that the job started from, the *new* version that it
//! produced, and the version *found* on disk now. A path is changed only if it still holds the base, or an earlier,
//! unedited output of the batch that `each --update` is updating, which the new output is meant to replace.
//! [Appends](super::appends) are the exception.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use mutirao_files::attached::OutputsSummary;
use mutirao_files::project::{ENVIRONMENT_MARKERS, PARENT, is_cache, is_environment, is_in_git, outermost};
use mutirao_files::scan::{is_ignore_file, repository_directories};
use mutirao_files::{FileEntry, Object, Tree, TreeNode, TreePath};
use mutirao_os::{FileStamp, current_metadata, is_write_protected, state_directory, user_id};
use mutirao_wire::observation::{OBSERVED_FIELD, Observation};
use mutirao_wire::setup::ANSWER;

use super::appends::{AppendCandidate, starts_with};
use super::report::MergeDifference;
use super::{JobToMerge, OutputMerge};
use crate::files::incidental::NamedPaths;
use crate::files::modes::ModePolicy;
use crate::files::saved::{EarlierOutput, SavedOutputs};
use crate::user_files::links::LinkBounds;
use crate::user_files::{FileVersion, canonical, canonical_parent, locked};

/// If several jobs write the same content to a file of at most this many bytes, and it contains a digit, it is assumed
/// to be a counter that each job incremented.
const MAX_COUNTER_BYTES: u64 = 256;

/// A file, link or directory to remove.
pub(super) struct PlannedRemoval {
    pub name: TreePath,
    pub path: PathBuf,
    pub found: FileVersion,
    pub base: FileVersion,
    pub stamp: Option<FileStamp>,
    /// Whether the same command wrote this file, so that removing it loses none of the user's data.
    pub is_own: bool,
}

/// A file, link or directory to put in place, after all removals.
pub(super) struct PlannedWrite {
    pub name: TreePath,
    pub path: PathBuf,
    pub node: TreeNode,
    /// The version on disk: nothing, a file to be replaced, or already the new version.
    pub found: FileVersion,
    pub base: FileVersion,
    pub stamp: Option<FileStamp>,
    /// The path's nearest ancestor directory that exists and that the merge does not remove.
    pub existing_dir: PathBuf,
    /// The journal's record of the file on disk, if it is an earlier output.
    pub earlier: Option<EarlierOutput>,
    /// The index of a removal whose file has the same content, and can be renamed instead of downloading it.
    pub rename_source: Option<usize>,
    /// Where a link may lead. `None` for files and directories.
    pub bounds: Option<LinkBounds>,
    /// The content to which the job has only appended. The file on disk then gets the job's part, and is not replaced.
    pub appends_to: Option<Object>,
    /// Whether the job's part is appended to a new, empty file, so that those of other jobs can join it.
    pub starts_file: bool,
}

impl PlannedWrite {
    /// Whether the new content is already on disk.
    pub(super) fn is_present(&self) -> bool {
        self.appends_to.is_none() && !self.starts_file && self.found.matches(FileVersion::of(&self.node))
    }
}

#[derive(Default)]
pub(super) struct MergePlan {
    /// The removals, with each directory before its entries.
    pub removals: Vec<PlannedRemoval>,
    /// The writes, with each directory before its entries.
    pub writes: Vec<PlannedWrite>,
    pub differences: Vec<(MergeDifference, PathBuf)>,
    pub append_candidates: Vec<AppendCandidate>,
}

/// A directory that the job writes to.
#[derive(Clone)]
struct TargetDirectory {
    path: PathBuf,
    /// The directory itself or, if it is new, its nearest existing ancestor.
    existing: PathBuf,
    /// The project or, if the directory is outside it, the target of the last link that was followed.
    root: PathBuf,
    is_protected: bool,
}

pub(super) struct MergePlanner<'a> {
    pub merge: &'a OutputMerge,
    pub job: &'a JobToMerge<'a>,
    pub saved: &'a SavedOutputs,
    pub named: &'a NamedPaths,
    pub summary: &'a OutputsSummary,
    pub modes: ModePolicy,
    pub observation: Option<Observation>,
    pub cwd: PathBuf,
    state: Option<PathBuf>,
    /// Where Git keeps the project's repository, which need not be named `.git`.
    repository: Vec<PathBuf>,
    /// Caches whether each directory is a software environment.
    environments: HashMap<TreePath, bool>,
    directories: HashMap<TreePath, TargetDirectory>,
    /// The removed paths in lower case, and their inodes. A case-insensitive file system may match them under other
    /// names.
    removed_lowercase: HashSet<String>,
    removed_ids: HashSet<(u64, u64)>,
    /// The user's links that the job has replaced. Everything at or below them is new.
    replaced_links: HashSet<TreePath>,
    pub plan: MergePlan,
}

impl<'a> MergePlanner<'a> {
    pub(super) fn new(
        merge: &'a OutputMerge,
        job: &'a JobToMerge<'a>,
        saved: &'a SavedOutputs,
        named: &'a NamedPaths,
        summary: &'a OutputsSummary,
        modes: ModePolicy,
    ) -> io::Result<MergePlanner<'a>> {
        let cwd = canonical(Path::new("."));
        let top = TargetDirectory {
            path: cwd.clone(),
            existing: cwd.clone(),
            root: cwd.clone(),
            is_protected: is_write_protected(&cwd),
        };
        Ok(MergePlanner {
            merge,
            job,
            saved,
            named,
            summary,
            modes,
            observation: job.outputs.observation()?,
            state: state_directory().ok().map(|state| canonical(&state)).filter(|state| !cwd.starts_with(state)),
            repository: repository_directories(&cwd).into_iter().filter(|dir| !cwd.starts_with(dir)).collect(),
            cwd,
            environments: HashMap::new(),
            directories: HashMap::from([(TreePath::default(), top)]),
            removed_lowercase: HashSet::new(),
            removed_ids: HashSet::new(),
            replaced_links: HashSet::new(),
            plan: MergePlan::default(),
        })
    }

    /// Plans the merge, after dropping caches, environments and `.git` from `outputs`. `deleted` lists the topmost
    /// inputs that the job deleted. Fails if a path is invalid on this system.
    pub(super) fn plan(mut self, outputs: &mut Tree, deleted: Vec<TreePath>) -> io::Result<MergePlan> {
        let has_new_index = outputs.file(".git/index").is_some();
        let replaced_links = self.replaced_links(outputs)?;
        self.replaced_links.extend(replaced_links.clone());
        self.drop_non_data(outputs)?;
        for link in replaced_links.iter().filter(|link| outputs.get(link).is_some()) {
            self.plan_removal(link)?;
        }
        for top in deleted {
            if !self.is_at_replaced_link(&top) {
                self.plan_tree_removal(&top)?;
            }
        }
        let parent = TreePath::default().child(PARENT.as_ref());
        // An observed command that writes to `..` succeeds only if that does not matter.
        let result = &self.job.outputs.result;
        let is_discarded = outputs.get(&parent).is_some()
            && result.member(OBSERVED_FIELD).is_some()
            && result.member(ANSWER).is_none()
            && self.job.is_ok;
        for (name, node) in outputs.iter() {
            if name.is_below(&parent) && is_discarded {
                continue;
            } else if name.parent() == parent {
                self.add_difference(MergeDifference::InParent, Path::new("..").join(name.last().to_path()?));
            } else if *name != parent {
                self.plan_write(name, node, outputs)?;
            }
        }
        if self.job.is_ok {
            self.check_databases(outputs);
            self.plan_log_removals(outputs);
        }
        // Sort again, because a directory that a file replaces was added after its entries.
        self.plan.removals.sort_by(|one, other| one.name.cmp(&other.name));
        self.check_removed_directories();
        self.find_renames();
        // Report a changed Git index only if files were removed too, as by `git mv`. A harmless `git status` also
        // rewrites the index.
        if has_new_index && !self.plan.removals.is_empty() {
            self.add_difference(MergeDifference::GitIndex, ".git/index".into());
        }
        Ok(self.plan)
    }

    pub(super) fn add_difference(&mut self, difference: MergeDifference, path: PathBuf) {
        let is_skipped = !self.job.is_ok && difference.is_obstacle();
        self.plan.differences.push((if is_skipped { MergeDifference::FromFailedJob } else { difference }, path));
    }

    pub(super) fn base(&self, name: &TreePath) -> FileVersion {
        let is_fetched = |version: &FileVersion| {
            name.to_path().is_ok_and(|path| FileVersion::at(&path).content() == version.content())
        };
        let fetched = self.base_from_dependency(name).filter(is_fetched);
        fetched.unwrap_or_else(|| locked(&self.merge.log).base(name, self.job.id.as_str()))
    }

    /// The version that another job wrote at this path, if this job did not see it.
    pub(super) fn concurrent_change(&self, name: &TreePath) -> Option<FileVersion> {
        locked(&self.merge.log).concurrent_change(name, self.job.id.as_str())
    }

    fn drop_non_data(&mut self, outputs: &mut Tree) -> io::Result<()> {
        let has_marker = |name: &&TreePath| {
            name.depth() > 1 && ENVIRONMENT_MARKERS.contains(&name.last().top_level_name().unwrap_or_default())
        };
        self.environments
            .extend(outputs.iter().map(|(name, _)| name).filter(has_marker).map(|name| (name.parent(), true)));
        let mut skipped = Vec::new();
        for (name, node) in outputs.iter() {
            let path = name.to_path()?;
            let target = if let TreeNode::Link(text) = node { TreeNode::target(name, text) } else { None };
            let is_directory = node.is_directory();
            if is_cache(&path) || self.is_in_environment(name, is_directory, !is_directory)? {
                skipped.push(name.clone());
            } else if is_in_git(&path) || target.is_some_and(|it| it.to_path().is_ok_and(|it| is_in_git(&it))) {
                if !is_directory {
                    self.add_difference(MergeDifference::InGit, path);
                }
                skipped.push(name.clone());
            }
        }
        for name in &skipped {
            outputs.remove(name);
        }
        // Drop input directories that are now empty: they were among the outputs only as parents of other entries.
        for name in Vec::from_iter(
            outputs.iter().filter(|(_, node)| **node == TreeNode::DIRECTORY).map(|(name, _)| name.clone()),
        )
        .iter()
        .rev()
        {
            if outputs.descendants(name).next().is_none()
                && self.base(name) == FileVersion::Directory
                && !self.is_at_replaced_link(name)
            {
                outputs.remove(name);
            }
        }
        Ok(())
    }

    /// Whether a path is a software environment or is inside one. With `reports`, the user is told about it.
    fn is_in_environment(&mut self, name: &TreePath, is_directory: bool, reports: bool) -> io::Result<bool> {
        let check = |dir: &TreePath| dir.to_path().is_ok_and(|dir| is_environment(&dir));
        let innermost = if is_directory { name.clone() } else { name.parent() };
        let environment = outermost(&innermost, |dir| *self.environments.entry(dir.clone()).or_insert_with_key(check));
        if let Some(dir) = &environment
            && reports
        {
            self.add_difference(MergeDifference::InEnvironment, dir.to_path()?);
        }
        Ok(environment.is_some())
    }

    /// Whether a canonical path is inside `.git` (possibly through a symlink) or the client's own state directory.
    fn is_off_limits(&self, path: &Path) -> bool {
        let within = path.strip_prefix(&self.cwd).unwrap_or(path);
        is_in_git(within) || self.state.as_ref().is_some_and(|state| path.starts_with(state))
    }

    fn is_in_repository(&self, path: &Path) -> bool {
        self.repository.iter().any(|dir| path.starts_with(dir))
    }

    /// Whether a guest would change which files neighbours get.
    fn is_guests_ignore_file(&self, path: &Path) -> bool {
        self.modes.is_guest && is_ignore_file(path)
    }

    /// Whether this path is a link that the job has replaced, or is below one.
    fn is_at_replaced_link(&self, name: &TreePath) -> bool {
        !self.replaced_links.is_empty() && outermost(name, |above| self.replaced_links.contains(above)).is_some()
    }

    /// Plans the removal of an input with all inputs below it.
    fn plan_tree_removal(&mut self, top: &TreePath) -> io::Result<()> {
        if self.is_behind_unfollowed_link(top) {
            self.add_difference(MergeDifference::Blocked, top.to_path()?);
            return Ok(());
        }
        let mut names = locked(&self.merge.log).sent_at_or_below(top);
        if names.is_empty() && self.base_from_dependency(top).is_some() {
            names.push(top.clone());
        }
        let mut skipped: Option<TreePath> = None;
        for name in names {
            if !skipped.as_ref().is_some_and(|dir| name.is_below(dir)) && !self.plan_removal(&name)? {
                skipped = Some(name);
            }
        }
        Ok(())
    }

    /// Plans the removal of one input. Returns whether the entries below it are to be removed too.
    fn plan_removal(&mut self, name: &TreePath) -> io::Result<bool> {
        let relative = name.to_path()?;
        let base = self.base(name);
        if self.is_in_environment(name, base == FileVersion::Directory, true)? {
            return Ok(false);
        }
        let path = canonical_parent(&relative);
        let stamp = stamp_at(&path);
        let found = FileVersion::at(&path);
        let is_link = matches!(found, FileVersion::Link(_)) && self.is_followed(name);
        let obstacle = match found {
            FileVersion::Absent => return Ok(false),
            _ if is_in_git(&relative) || self.is_in_repository(&path) => Some(MergeDifference::InGit),
            _ if self.is_guests_ignore_file(&path) => Some(MergeDifference::GuestsIgnoreFile),
            _ if self.concurrent_change(name).is_some_and(|theirs| theirs != FileVersion::Absent) => {
                Some(MergeDifference::Conflict)
            }
            _ if !found.matches(base) && !is_link && !is_cache(&relative) => Some(MergeDifference::Changed),
            _ if self.is_off_limits(&path) || path.parent().is_some_and(is_write_protected) => {
                Some(MergeDifference::Protected)
            }
            _ if self.is_ambiguous_outside(name, &path, found) => Some(MergeDifference::ReplacementUnknown),
            _ => None,
        };
        match obstacle {
            Some(obstacle) => self.add_difference(obstacle, relative),
            None => self.add_removal(name, path, found, base, stamp),
        }
        Ok(obstacle.is_none() && found == FileVersion::Directory)
    }

    pub(super) fn add_removal(
        &mut self,
        name: &TreePath,
        path: PathBuf,
        found: FileVersion,
        base: FileVersion,
        stamp: Option<FileStamp>,
    ) {
        self.removed_lowercase.insert(path.to_string_lossy().to_lowercase());
        self.removed_ids.extend(stamp.map(|stamp| stamp.id).filter(|id| *id != (0, 0)));
        let is_own = self.saved.earlier_output(&path, found).is_some_and(|it| it.is_same_command && !it.is_edited);
        self.plan.removals.push(PlannedRemoval { name: name.clone(), path, found, base, stamp, is_own });
    }

    /// Reports each directory to be removed that has entries which are not being removed.
    fn check_removed_directories(&mut self) {
        let removed: HashSet<&Path> = self.plan.removals.iter().map(|removal| removal.path.as_path()).collect();
        let keeps_entry = |dir: &&PlannedRemoval| {
            fs::read_dir(&dir.path)
                .is_ok_and(|entries| entries.flatten().any(|entry| !removed.contains(&*entry.path())))
        };
        let directories = self.plan.removals.iter().filter(|removal| removal.found == FileVersion::Directory);
        let kept = Vec::from_iter(directories.filter(keeps_entry).map(|dir| dir.path.clone()));
        kept.into_iter().for_each(|dir| self.add_difference(MergeDifference::NotSent, dir));
    }

    fn plan_write(&mut self, name: &TreePath, node: &TreeNode, outputs: &Tree) -> io::Result<()> {
        // If the parent directory was rejected, the reason has already been recorded.
        let Some(parent) = self.directories.get(&name.parent()).cloned() else { return Ok(()) };
        let base = self.base(name);
        let (path, stamp, found) = self.look_up(name, node, base, &parent)?;
        let earlier = found.content().and_then(|_| self.saved.earlier_output(&path, found));
        let existing_dir = match path.parent() {
            Some(dir) if dir != parent.path => dir.to_owned(),
            _ => parent.existing.clone(),
        };
        let is_dir_protected =
            if existing_dir == parent.existing { parent.is_protected } else { is_write_protected(&existing_dir) };
        let mut write = PlannedWrite {
            name: name.clone(),
            path,
            node: node.clone(),
            found,
            base,
            stamp,
            existing_dir,
            earlier,
            rename_source: None,
            bounds: None,
            appends_to: None,
            starts_file: false,
        };
        write.bounds = matches!(node, TreeNode::Link(_)).then(|| self.bounds_of(&write, &parent.root, outputs));
        let is_protected = || is_dir_protected || self.is_read_only(&write);
        let bases = self.append_bases(&write);
        if !bases.is_empty()
            && (self.job.is_ok || self.obstacle(&write).is_none())
            && !is_protected()
            && !self.is_off_limits(&write.path)
            && !self.is_guests_ignore_file(&write.path)
            && !self.is_ambiguous_outside(name, &write.path, found)
        {
            let splits_links = !write.is_present() && has_other_links(&write.path);
            let otherwise = self.obstacle(&write).or(splits_links.then_some(MergeDifference::HardLink));
            self.plan_append(write, otherwise, bases);
            return Ok(());
        }
        let obstacle = self.link_obstacle(&write).or_else(|| self.obstacle(&write)).or_else(|| {
            (self.is_off_limits(&write.path) || (!write.is_present() && is_protected()))
                .then_some(MergeDifference::Protected)
        });
        let obstacle = self.is_in_repository(&write.path).then_some(MergeDifference::InGit).or(obstacle);
        let is_forbidden = !write.is_present() && self.is_guests_ignore_file(&write.path);
        let obstacle = obstacle.or(is_forbidden.then_some(MergeDifference::GuestsIgnoreFile));
        if let Some(difference) = obstacle {
            self.add_difference(difference, name.to_path()?);
            if difference.is_obstacle() {
                return Ok(());
            }
        }
        if matches!(node, TreeNode::File(file) if self.modes.refuses(file, base)) {
            self.add_difference(MergeDifference::GuestMode, name.to_path()?);
        }
        let replaces_file = matches!((found, node), (FileVersion::File(..), TreeNode::File(_)));
        if found != FileVersion::Absent && !write.is_present() && !replaces_file {
            self.add_removal(name, write.path.clone(), found, base, stamp);
            write.found = FileVersion::Absent;
        } else if replaces_file && !write.is_present() && has_other_links(&write.path) {
            self.add_difference(MergeDifference::HardLink, name.to_path()?);
        }
        write.starts_file = self.starts_file(&write);
        if node.is_directory() {
            let is_new = !write.is_present();
            let existing = if is_new { write.existing_dir.clone() } else { write.path.clone() };
            let is_protected = !is_new && is_write_protected(&existing);
            let is_link = write.path != parent.path.join(name.last().to_path()?);
            let root = match write.path.starts_with(&self.cwd) {
                true => self.cwd.clone(),
                false if is_link => write.path.clone(),
                false => parent.root,
            };
            let directory = TargetDirectory { path: write.path.clone(), existing, root, is_protected };
            self.directories.insert(name.clone(), directory);
        }
        self.plan.writes.push(write);
        Ok(())
    }

    /// The canonical path of an output, and the stamp and version that will be there after the removals.
    fn look_up(
        &self,
        name: &TreePath,
        node: &TreeNode,
        base: FileVersion,
        parent: &TargetDirectory,
    ) -> io::Result<(PathBuf, Option<FileStamp>, FileVersion)> {
        let mut path = parent.path.join(name.last().to_path()?);
        let Some(stamp) = (parent.path == parent.existing).then(|| stamp_at(&path)).flatten() else {
            return Ok((path, None, FileVersion::Absent));
        };
        let is_removed = || {
            self.removed_ids.contains(&stamp.id)
                || self.removed_lowercase.contains(&path.to_string_lossy().to_lowercase())
        };
        if (base == FileVersion::Absent || self.replaced_links.contains(name)) && is_removed() {
            return Ok((path, None, FileVersion::Absent));
        }
        let has_kind_of_target = match node {
            TreeNode::Directory(_) => path.is_dir(),
            TreeNode::File(_) => path.is_file() && base != FileVersion::Absent,
            TreeNode::Link(_) => false,
        };
        if stamp.kind.is_symlink() && has_kind_of_target && self.is_followed(name) {
            path = canonical(&path);
        }
        let stamp = stamp_at(&path);
        let found = FileVersion::at(&path);
        Ok((path, stamp, found))
    }

    /// Checks that a planned write does not reach further outside the project than the job meant it to.
    fn link_obstacle(&self, write: &PlannedWrite) -> Option<MergeDifference> {
        match (&write.node, &write.bounds) {
            _ if write.is_present() => None,
            (TreeNode::Link(text), Some(bounds)) if !bounds.contain(&write.path, text) => {
                Some(MergeDifference::LinkOutside)
            }
            _ if write.found == FileVersion::Absent => None,
            _ => self
                .is_ambiguous_outside(&write.name, &write.path, write.found)
                .then_some(MergeDifference::ReplacementUnknown),
        }
    }

    /// Checks a planned write against the file on disk. Returns either a conflict that prevents the merge, or a lesser
    /// difference that is only reported. `None` if there is neither.
    fn obstacle(&self, write: &PlannedWrite) -> Option<MergeDifference> {
        let PlannedWrite { name, found, base, .. } = write;
        let new = FileVersion::of(&write.node);
        let is_new = *base == FileVersion::Absent && (*found == FileVersion::Absent || write.is_present());
        let is_passed_through = *found == FileVersion::Directory && write.is_present();
        if !self.job.is_ok && !is_new && !is_passed_through && !self.replaces_log(write) {
            return Some(MergeDifference::Changed);
        }
        match self.concurrent_change(name) {
            Some(theirs) if !theirs.matches(new) => return Some(MergeDifference::Conflict),
            Some(_) if write.is_present() => return self.classify_repetition(write),
            _ => {}
        }
        let is_own_attempt = || locked(&self.merge.log).was_written_by(name, self.job.id.as_str(), *found);
        if write.is_present() || found.matches(*base) || is_own_attempt() || self.is_at_replaced_link(name) {
            return None;
        }
        if *base != FileVersion::Absent {
            return Some(MergeDifference::Changed);
        }
        let is_newer =
            |file: &FileEntry| file.modified.zip(write.stamp).is_some_and(|(own, it)| it.modified_nanoseconds() > own);
        match (write.earlier.filter(|earlier| !earlier.is_edited), &write.node) {
            (Some(earlier), _) if earlier.is_same_batch && self.saved.is_update => None,
            _ if found.content().is_none() => Some(MergeDifference::Blocked),
            (_, TreeNode::Directory(_)) => Some(MergeDifference::Blocked),
            _ if self.saved.changed_since_start(&write.path) => Some(MergeDifference::Changed),
            (Some(_), TreeNode::File(file)) if is_newer(file) => Some(MergeDifference::Changed),
            (Some(earlier), _) if earlier.is_updated => None,
            (Some(_), _) if !self.named.is_appended(name) => {
                (!self.saved.is_of_named_batch(&write.path)).then_some(MergeDifference::EarlierResult)
            }
            _ => Some(MergeDifference::NotSent),
        }
    }

    /// Whether the write puts a log in place of an older one. A failed job may do that, because its log says why it has
    /// failed.
    fn replaces_log(&self, write: &PlannedWrite) -> bool {
        let (FileVersion::File(..), TreeNode::File(_), Ok(path)) = (write.found, &write.node, write.name.to_path())
        else {
            return false;
        };
        is_log(&path)
    }

    /// Decides what to report when another job has already written the same content to this path. Had the jobs run one
    /// after another, the change might have been applied twice, as with an append.
    fn classify_repetition(&self, write: &PlannedWrite) -> Option<MergeDifference> {
        let TreeNode::File(FileEntry { content, .. }) = write.node else { return None };
        if content.size == 0 || write.base.content() == Some(content) || self.named.is_only_overwritten(&write.name) {
            return None;
        }
        let is_counter = || {
            content.size <= MAX_COUNTER_BYTES
                && fs::read(&write.path).is_ok_and(|bytes| bytes.iter().any(u8::is_ascii_digit))
        };
        let grows_or_counts = |old| starts_with(&write.path, old) || is_counter();
        let is_cumulative = self.named.is_appended(&write.name) || write.base.content().is_some_and(grows_or_counts);
        Some(if is_cumulative { MergeDifference::Cumulative } else { MergeDifference::MaybeCumulative })
    }

    /// Whether the existing file is read-only for the user. The job may still have changed it, because a worker running
    /// as root ignores permissions.
    fn is_read_only(&self, write: &PlannedWrite) -> bool {
        let (FileVersion::File(..), TreeNode::File(file)) = (write.found, &write.node) else { return false };
        let is_writable = |mode: u32| mode & 0o200 != 0;
        let job_made_writable = match write.base.mode() {
            Some(sent) => {
                self.modes.keeps_read_only && !self.modes.is_guest && !is_writable(sent) && is_writable(file.mode)
            }
            // The file was not an input. If the job's own output is read-only, the existing file is expected to be
            // read-only too, and may be replaced.
            None => !is_writable(file.mode),
        };
        is_write_protected(&write.path)
            && !(job_made_writable && write.stamp.is_some_and(|stamp| stamp.owner.0 == user_id()))
    }

    /// Detects renames: a removed file is reused instead of downloading one with the same content.
    fn find_renames(&mut self) {
        let mut removed = HashMap::<Object, Vec<usize>>::new();
        for (index, removal) in self.plan.removals.iter().enumerate().rev() {
            if let FileVersion::File(content, _) = removal.found {
                removed.entry(content).or_default().push(index);
            }
        }
        for write in self.plan.writes.iter_mut().filter(|write| !write.is_present() && !write.starts_file) {
            if let TreeNode::File(file) = &write.node {
                write.rename_source = removed.get_mut(&file.content).and_then(Vec::pop);
            }
        }
    }
}

/// Whether this relative path is named like a log: `log`, `fit.log`, `log.3`, `log-a.txt`, `fit.err` or `logs/a.txt`.
fn is_log(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let extension = path.extension().unwrap_or_default().to_string_lossy().to_lowercase();
    let is_text = ["txt", "out"].contains(&&*extension) || extension.bytes().all(|byte| byte.is_ascii_digit());
    let is_named = name.split(['.', '-', '_']).any(|word| ["log", "stderr"].contains(&word));
    let is_among_logs = path.parent().is_some_and(|dir| dir.iter().any(|part| part == "log" || part == "logs"));
    ["log", "err", "stderr", "rout"].contains(&&*extension) || (is_text && (is_named || is_among_logs))
}

pub(super) fn stamp_at(path: &Path) -> Option<FileStamp> {
    current_metadata(path, Path::symlink_metadata).ok().map(|found| FileStamp::of(&found))
}

fn has_other_links(_path: &Path) -> bool {
    #[cfg(unix)]
    return _path.metadata().is_ok_and(|found| std::os::unix::fs::MetadataExt::nlink(&found) > 1);
    #[cfg(not(unix))]
    false
}
