//! Decides what the merge of one job does to each path, and what keeps it from being merged. It changes nothing.
//!
//! Three versions of a path count: the *base* that the job started from, the *new* one that it left, and the one that is
//! *found* on the disk now. A path is changed only if the base is found there, or an output that the job was not meant
//! to see.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use mutirao_files::project::{ENVIRONMENT_MARKERS, PARENT, is_environment, is_in_git, outermost};
use mutirao_files::{FileEntry, Name, Node, Object, Tree};
use mutirao_os::{Stamp, is_write_protected, state_directory, user_id};

use super::report::Difference;
use super::{Ended, Merge};
use crate::files::incidental::{NamedPaths, is_cache};
use crate::files::saved::{EarlierOutput, Saved};
use crate::files::saving::executable;
use crate::user_files::{Version, locked, real, real_parent};

/// Several jobs that rewrite a file of at most this many bytes in the same way are taken to count in it.
const MAX_COUNTER_BYTES: u64 = 256;

/// A file, link or directory to take away.
pub(super) struct Removal {
    pub name: Name,
    pub path: PathBuf,
    pub found: Version,
    pub base: Version,
    pub stamp: Option<Stamp>,
    /// Whether the same command has written it, so that nothing of the user's is lost.
    pub is_own: bool,
}

/// A file, link or directory to put in place, after all removals.
pub(super) struct Write {
    pub name: Name,
    pub path: PathBuf,
    pub node: Node,
    /// Either nothing, a file that is replaced, or the new version itself.
    pub found: Version,
    pub base: Version,
    pub stamp: Option<Stamp>,
    /// The path's nearest ancestor directory that exists and that the merge does not remove.
    pub existing_dir: PathBuf,
    /// What the client knows of the file that is found.
    pub earlier: Option<EarlierOutput>,
    /// The index of the removal whose file has the new content.
    pub renamed: Option<usize>,
}

impl Write {
    /// Whether its content is there already.
    pub(super) fn is_present(&self) -> bool {
        self.found.matches(Version::of(&self.node))
    }
}

#[derive(Default)]
pub(super) struct Plan {
    /// Each directory comes before its entries.
    pub removals: Vec<Removal>,
    /// Each directory comes before its entries.
    pub writes: Vec<Write>,
    pub differences: Vec<(Difference, PathBuf)>,
}

/// A directory that the job writes to.
#[derive(Clone)]
struct Directory {
    path: PathBuf,
    /// The directory itself, unless it is new.
    existing: PathBuf,
    is_protected: bool,
}

pub(super) struct Planner<'a> {
    merge: &'a Merge,
    job: &'a Ended<'a>,
    saved: &'a Saved,
    named: &'a NamedPaths,
    /// Whether read-only inputs were read-only for the job too.
    modes_kept: bool,
    here: PathBuf,
    state: Option<PathBuf>,
    /// Whether each directory is an environment.
    environments: HashMap<Name, bool>,
    directories: HashMap<Name, Directory>,
    /// The removed paths in lower case, and their inodes. A disk may find them under other names.
    removed_spellings: HashSet<String>,
    removed_ids: HashSet<(u64, u64)>,
    plan: Plan,
}

impl<'a> Planner<'a> {
    pub(super) fn new(
        merge: &'a Merge,
        job: &'a Ended<'a>,
        saved: &'a Saved,
        named: &'a NamedPaths,
        modes_kept: bool,
    ) -> Planner<'a> {
        let here = real(Path::new("."));
        let top = Directory { path: here.clone(), existing: here.clone(), is_protected: is_write_protected(&here) };
        Planner {
            merge,
            job,
            saved,
            named,
            modes_kept,
            state: state_directory().ok().map(|state| real(&state)).filter(|state| !here.starts_with(state)),
            here,
            environments: HashMap::new(),
            directories: HashMap::from([(Name::default(), top)]),
            removed_spellings: HashSet::new(),
            removed_ids: HashSet::new(),
            plan: Plan::default(),
        }
    }

    /// Removes from the outputs what is not data. `deleted`: the inputs that the job has deleted, without what was
    /// below them. Fails if this system cannot name a path.
    pub(super) fn plan(mut self, outputs: &mut Tree, deleted: Vec<Name>) -> io::Result<Plan> {
        let has_new_index = outputs.file(".git/index").is_some();
        self.leave_out_what_is_not_data(outputs)?;
        for top in deleted {
            self.remove_tree(&top)?;
        }
        let parent = Name::default().child(PARENT.as_ref());
        for (name, node) in outputs.iter() {
            if name.parent() == parent {
                self.note(Difference::InParent, Path::new("..").join(name.last().to_path()?));
            } else if *name != parent {
                self.write(name, node)?;
            }
        }
        // A directory that gives way to a file was added after its entries.
        self.plan.removals.sort_by(|one, other| one.name.cmp(&other.name));
        self.check_removed_directories();
        self.find_renames();
        // `git status` also rewrites the index, but removes no file.
        if has_new_index && !self.plan.removals.is_empty() {
            self.note(Difference::GitIndex, ".git/index".into());
        }
        Ok(self.plan)
    }

    fn note(&mut self, difference: Difference, path: PathBuf) {
        let is_skipped = !self.job.is_ok && difference.is_obstacle();
        self.plan.differences.push((if is_skipped { Difference::OfFailedJob } else { difference }, path));
    }

    fn base(&self, name: &Name) -> Version {
        locked(&self.merge.log).base(name, self.job.id.as_str())
    }

    /// What another job has put at a path without this one seeing it.
    fn rival(&self, name: &Name) -> Option<Version> {
        locked(&self.merge.log).rival(name, self.job.id.as_str())
    }

    fn leave_out_what_is_not_data(&mut self, outputs: &mut Tree) -> io::Result<()> {
        let has_marker =
            |name: &&Name| name.depth() > 1 && ENVIRONMENT_MARKERS.contains(&name.last().at_top().unwrap_or_default());
        self.environments
            .extend(outputs.iter().map(|(name, _)| name).filter(has_marker).map(|name| (name.parent(), true)));
        let mut skipped = Vec::new();
        for (name, node) in outputs.iter() {
            let path = name.to_path()?;
            let target = if let Node::Link(text) = node { Node::target(name, text) } else { None };
            let is_directory = *node == Node::Directory;
            if is_cache(&path) || self.is_in_environment(name, is_directory, !is_directory)? {
                skipped.push(name.clone());
            } else if is_in_git(&path) || target.is_some_and(|it| it.to_path().is_ok_and(|it| is_in_git(&it))) {
                if !is_directory {
                    self.note(Difference::InGit, path);
                }
                skipped.push(name.clone());
            }
        }
        for name in &skipped {
            outputs.remove(name);
        }
        // An input directory is among the outputs only for the sake of its entries.
        for name in
            Vec::from_iter(outputs.iter().filter(|(_, node)| **node == Node::Directory).map(|(name, _)| name.clone()))
                .iter()
                .rev()
        {
            if outputs.below(name).next().is_none() && self.base(name) == Version::Directory {
                outputs.remove(name);
            }
        }
        Ok(())
    }

    /// Whether a path is an environment or is in one. `tells`: the user is then told of it.
    fn is_in_environment(&mut self, name: &Name, is_directory: bool, tells: bool) -> io::Result<bool> {
        let look = |dir: &Name| dir.to_path().is_ok_and(|dir| is_environment(&dir));
        let innermost = if is_directory { name.clone() } else { name.parent() };
        let environment = outermost(&innermost, |dir| *self.environments.entry(dir.clone()).or_insert_with_key(look));
        if let Some(dir) = &environment
            && tells
        {
            self.note(Difference::InEnvironment, dir.to_path()?);
        }
        Ok(environment.is_some())
    }

    /// Whether a real path is in `.git`, to which a link may have led, or in the client's own state.
    fn is_off_limits(&self, path: &Path) -> bool {
        let within = path.strip_prefix(&self.here).unwrap_or(path);
        is_in_git(within) || self.state.as_ref().is_some_and(|state| path.starts_with(state))
    }

    /// Whether a link at this path is the user's, which the job saw as what it leads to, if at all.
    fn is_followed(&self, name: &Name) -> bool {
        let log = locked(&self.merge.log);
        !matches!(log.base(name, self.job.id.as_str()), Version::Link(_)) && !log.has_changed(name)
    }

    /// Plans the removal of an input with all inputs below it.
    fn remove_tree(&mut self, top: &Name) -> io::Result<()> {
        let is_foreign_link = |dir: &Name| dir.to_path().is_ok_and(|it| it.is_symlink()) && !self.is_followed(dir);
        if outermost(&top.parent(), is_foreign_link).is_some() {
            self.note(Difference::Blocked, top.to_path()?);
            return Ok(());
        }
        let names = locked(&self.merge.log).sent_at_or_below(top);
        let mut skipped: Option<Name> = None;
        for name in names {
            if !skipped.as_ref().is_some_and(|dir| name.is_below(dir)) && !self.remove(&name)? {
                skipped = Some(name);
            }
        }
        Ok(())
    }

    /// Returns whether the entries below it are to be removed too.
    fn remove(&mut self, name: &Name) -> io::Result<bool> {
        let relative = name.to_path()?;
        let base = self.base(name);
        if self.is_in_environment(name, base == Version::Directory, true)? {
            return Ok(false);
        }
        let path = real_parent(&relative);
        let stamp = stamp_at(&path);
        let found = Version::at(&path);
        let is_link = matches!(found, Version::Link(_)) && self.is_followed(name);
        let obstacle = match found {
            Version::Absent => return Ok(false),
            _ if is_in_git(&relative) => Some(Difference::InGit),
            _ if self.rival(name).is_some_and(|theirs| theirs != Version::Absent) => Some(Difference::Conflict),
            _ if !found.matches(base) && !is_link && !is_cache(&relative) => Some(Difference::Changed),
            _ if self.is_off_limits(&path) || path.parent().is_some_and(is_write_protected) => {
                Some(Difference::Protected)
            }
            _ => None,
        };
        match obstacle {
            Some(obstacle) => self.note(obstacle, relative),
            None => self.add_removal(name, path, found, base, stamp),
        }
        Ok(obstacle.is_none() && found == Version::Directory)
    }

    fn add_removal(&mut self, name: &Name, path: PathBuf, found: Version, base: Version, stamp: Option<Stamp>) {
        self.removed_spellings.insert(path.to_string_lossy().to_lowercase());
        self.removed_ids.extend(stamp.map(|stamp| stamp.id).filter(|id| *id != (0, 0)));
        let is_own = self.saved.earlier_output(&path, found).is_some_and(|it| it.is_of_command && !it.is_edited);
        self.plan.removals.push(Removal { name: name.clone(), path, found, base, stamp, is_own });
    }

    /// A directory goes only if all its entries do.
    fn check_removed_directories(&mut self) {
        let removed: HashSet<&Path> = self.plan.removals.iter().map(|removal| removal.path.as_path()).collect();
        let keeps_entry = |dir: &&Removal| {
            fs::read_dir(&dir.path)
                .is_ok_and(|entries| entries.flatten().any(|entry| !removed.contains(&*entry.path())))
        };
        let directories = self.plan.removals.iter().filter(|removal| removal.found == Version::Directory);
        let kept = Vec::from_iter(directories.filter(keeps_entry).map(|dir| dir.path.clone()));
        kept.into_iter().for_each(|dir| self.note(Difference::NotSent, dir));
    }

    fn write(&mut self, name: &Name, node: &Node) -> io::Result<()> {
        // What kept its directory out has been noted.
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
        let mut write = Write {
            name: name.clone(),
            path,
            node: node.clone(),
            found,
            base,
            stamp,
            existing_dir,
            earlier,
            renamed: None,
        };
        let is_protected = || is_dir_protected || self.is_read_only(&write);
        let obstacle = self.obstacle(&write).or_else(|| {
            (self.is_off_limits(&write.path) || (!write.is_present() && is_protected()))
                .then_some(Difference::Protected)
        });
        if let Some(difference) = obstacle {
            self.note(difference, name.to_path()?);
            if difference.is_obstacle() {
                return Ok(());
            }
        }
        let replaces_file = matches!((found, node), (Version::File(..), Node::File(_)));
        if found != Version::Absent && !write.is_present() && !replaces_file {
            self.add_removal(name, write.path.clone(), found, base, stamp);
            write.found = Version::Absent;
        } else if replaces_file && !write.is_present() && has_other_links(&write.path) {
            self.note(Difference::HardLink, name.to_path()?);
        }
        if *node == Node::Directory {
            let is_new = !write.is_present();
            let existing = if is_new { write.existing_dir.clone() } else { write.path.clone() };
            let is_protected = !is_new && is_write_protected(&existing);
            self.directories.insert(name.clone(), Directory { path: write.path.clone(), existing, is_protected });
        }
        self.plan.writes.push(write);
        Ok(())
    }

    /// The real path of an output, and what will be there after the removals.
    fn look_up(
        &self,
        name: &Name,
        node: &Node,
        base: Version,
        parent: &Directory,
    ) -> io::Result<(PathBuf, Option<Stamp>, Version)> {
        let mut path = parent.path.join(name.last().to_path()?);
        let Some(stamp) = (parent.path == parent.existing).then(|| stamp_at(&path)).flatten() else {
            return Ok((path, None, Version::Absent));
        };
        let is_removed = || {
            self.removed_ids.contains(&stamp.id)
                || self.removed_spellings.contains(&path.to_string_lossy().to_lowercase())
        };
        if base == Version::Absent && is_removed() {
            return Ok((path, None, Version::Absent));
        }
        let has_kind_of_target = match node {
            Node::Directory => path.is_dir(),
            Node::File(_) => path.is_file() && base != Version::Absent,
            Node::Link(_) => false,
        };
        if stamp.kind.is_symlink() && has_kind_of_target && self.is_followed(name) {
            path = real(&path);
        }
        let stamp = stamp_at(&path);
        let found = Version::at(&path);
        Ok((path, stamp, found))
    }

    /// Why the new version must not take the place of the found one, or what the user must be told if it does.
    fn obstacle(&self, write: &Write) -> Option<Difference> {
        let Write { name, found, base, .. } = write;
        let new = Version::of(&write.node);
        let is_new = *base == Version::Absent && (*found == Version::Absent || write.is_present());
        let is_passed_through = *found == Version::Directory && write.is_present();
        if !self.job.is_ok && !is_new && !is_passed_through {
            return Some(Difference::Changed);
        }
        match self.rival(name) {
            Some(theirs) if !theirs.matches(new) => return Some(Difference::Conflict),
            Some(_) if write.is_present() => return self.judge_repetition(write),
            _ => {}
        }
        let is_own_attempt = || locked(&self.merge.log).has_put(name, self.job.id.as_str(), *found);
        if write.is_present() || found.matches(*base) || is_own_attempt() {
            return None;
        }
        if *base != Version::Absent {
            return Some(Difference::Changed);
        }
        let is_newer =
            |file: &FileEntry| file.modified.zip(write.stamp).is_some_and(|(own, it)| it.modified_nanoseconds() > own);
        match (write.earlier.filter(|earlier| !earlier.is_edited), &write.node) {
            (Some(earlier), _) if earlier.is_of_batch && self.saved.is_update => None,
            _ if found.content().is_none() => Some(Difference::Blocked),
            (_, Node::Directory) => Some(Difference::Blocked),
            _ if self.saved.is_changed_meanwhile(&write.path) => Some(Difference::Changed),
            (Some(_), Node::File(file)) if is_newer(file) => Some(Difference::Changed),
            (Some(_), _) if !self.named.is_appended(name) => Some(Difference::EarlierResult),
            _ => Some(Difference::NotSent),
        }
    }

    /// Judges a job that has left the same version as another one. A loop may have applied that change twice.
    fn judge_repetition(&self, write: &Write) -> Option<Difference> {
        let Node::File(FileEntry { content, .. }) = write.node else { return None };
        if content.size == 0 || write.base.content() == Some(content) || self.named.is_only_overwritten(&write.name) {
            return None;
        }
        let is_counter = || {
            content.size <= MAX_COUNTER_BYTES
                && fs::read(&write.path).is_ok_and(|bytes| bytes.iter().any(u8::is_ascii_digit))
        };
        let grows_or_counts = |old| starts_with(&write.path, old) || is_counter();
        let is_cumulative = self.named.is_appended(&write.name) || write.base.content().is_some_and(grows_or_counts);
        Some(if is_cumulative { Difference::Cumulative } else { Difference::MaybeCumulative })
    }

    /// Whether the user may not write to the file that is found. A worker that runs as root ignores permissions.
    fn is_read_only(&self, write: &Write) -> bool {
        let (Version::File(..), Node::File(file)) = (write.found, &write.node) else { return false };
        let is_writable = |mode: u32| mode & 0o200 != 0;
        let is_lifted = match write.base.mode() {
            Some(sent) => self.modes_kept && !is_writable(sent) && is_writable(file.mode),
            // The job itself makes this output read-only.
            None => !is_writable(file.mode),
        };
        is_write_protected(&write.path) && !(is_lifted && write.stamp.is_some_and(|stamp| stamp.owner.0 == user_id()))
    }

    /// Lets a removed file take the place of a download with the same content.
    fn find_renames(&mut self) {
        let mut removed = HashMap::<Object, Vec<usize>>::new();
        for (index, removal) in self.plan.removals.iter().enumerate().rev() {
            if let Version::File(content, _) = removal.found {
                removed.entry(content).or_default().push(index);
            }
        }
        for write in self.plan.writes.iter_mut().filter(|write| !write.is_present()) {
            if let Node::File(file) = &write.node {
                write.renamed = removed.get_mut(&file.content).and_then(Vec::pop);
            }
        }
    }
}

/// The permissions of a merged file that has `present` so far. A job's `chmod` is repeated, but a new file gets no
/// permission that the umask here denies.
pub(super) fn merged_mode(file: &FileEntry, base: Version, present: u32, modes_kept: bool) -> u32 {
    match base.mode() {
        // Plain files from earlier releases have neither a time nor a mode.
        _ if file.modified.is_none() => present,
        Some(sent) if file.mode == sent | if modes_kept { 0o400 } else { 0o600 } => present,
        Some(_) => file.mode,
        None => executable(present) & file.mode,
    }
}

/// Whether a file is longer than `old`, and begins with it.
pub(super) fn starts_with(path: &Path, old: Object) -> bool {
    let start = |file: File| Ok(file.metadata()?.len() > old.size && Object::of_reader(file, old.size)? == old);
    File::open(path).and_then(start).unwrap_or(false)
}

pub(super) fn stamp_at(path: &Path) -> Option<Stamp> {
    path.symlink_metadata().ok().map(|found| Stamp::of(&found))
}

fn has_other_links(_path: &Path) -> bool {
    #[cfg(unix)]
    return _path.metadata().is_ok_and(|found| std::os::unix::fs::MetadataExt::nlink(&found) > 1);
    #[cfg(not(unix))]
    false
}
