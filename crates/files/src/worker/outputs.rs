//! Finds the outputs of a run: everything in its directory that is new, or has another content, time or mode.

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use mutirao_auth::nonce;
use mutirao_os::Stamp;

use super::{Checkout, Placed, walk};
use crate::attached::{DELETED_FILE, OURS, aside};
use crate::local::{Local, Origin, hash_file, make_place};
use crate::project::{PARENT, is_environment, outermost};
use crate::{FileEntry, MAX_ENTRIES, Name, Node, Tree, too_large};

/// What the worker itself keeps beside the directory of a run, apart from [`OURS`].
const BESIDE: [&str; 4] = [super::FILES, "checkpoint", "setup-inputs", "unpacked"];

/// What a run has written.
#[derive(Default)]
pub struct Outputs {
    pub tree: Tree,
    /// Where the bytes are, as long as the [`Checkout`] exists.
    pub local: Local,
    /// The names of special files, of links that lead out, and of what is in a directory and cannot be sent. They do
    /// not fail the job, because programs leave much in directories that nobody wants.
    pub left_behind: Vec<String>,
    /// Why files at the top cannot be sent. They fail the job.
    pub refusals: Vec<String>,
    /// The inputs that are gone, without what was below them. Only [`Checkout::changes`] looks for them.
    pub deleted: Vec<Name>,
    /// The first directory whose permissions the run has set. Only [`Checkout::changes`] looks for it.
    pub directory_with_mode: Option<Name>,
    /// The files that are too large or unreadable, each with the sentence that says so.
    lost: Vec<(Name, String)>,
    /// The size of the largest file that the master takes.
    max_bytes: u64,
}

impl Checkout {
    /// Looks at everything in the directory.
    pub fn outputs(&mut self, max_bytes: u64) -> io::Result<Outputs> {
        self.survey(max_bytes, false)
    }

    /// Like [`Checkout::outputs`], for a client that has the inputs: it lists the deleted ones, and keeps links to them.
    pub fn changes(&mut self, max_bytes: u64) -> io::Result<Outputs> {
        self.survey(max_bytes, true)
    }

    fn survey(&mut self, max_bytes: u64, is_merged: bool) -> io::Result<Outputs> {
        let mut outputs = Outputs { max_bytes, ..Outputs::default() };
        let dir = self.dir();
        if !dir.symlink_metadata().is_ok_and(|it| it.is_dir()) {
            return Ok(outputs);
        }
        let mut changed: Vec<PathBuf> = Vec::new();
        let mut unseen = if is_merged { self.placed.keys().collect() } else { BTreeSet::new() };
        unseen.remove(&Name::default());
        self.adopt_parent(&mut outputs)?;
        walk(&dir, &Name::default(), &mut |name, path, found| {
            unseen.remove(name);
            let placed = self.placed.get(name);
            if is_merged && found.is_dir() && self.usual_mode(placed).is_some_and(|it| it != Stamp::of(found).mode) {
                outputs.directory_with_mode.get_or_insert_with(|| name.clone());
            }
            let is_doubtful = |it: &Placed| found.is_file() && (it.is_unsettled || !self.shows_changes);
            let is_untouched = placed.is_some_and(|it| it.is_as_placed(found));
            if is_untouched && !placed.is_some_and(is_doubtful) {
                return Ok(found.is_dir());
            }
            let is_output = outputs.add(name, path, found, placed);
            if (is_output || !is_untouched) && changed.last().is_none_or(|above| !path.starts_with(above)) {
                changed.push(path.to_owned());
            }
            let is_entered = found.is_dir() && (!is_output || outputs.tree.get(name).is_some());
            Ok(is_entered)
        })?;
        outputs.deleted = unseen.iter().copied().filter(|name| !unseen.contains(&name.parent())).cloned().collect();
        if is_merged {
            // Environments are never merged, so their links to an interpreter are not missed.
            let is_installed = |above: &Name| above.to_path().is_ok_and(|path| is_environment(&dir.join(path)));
            outputs
                .left_behind
                .retain(|left| Name::parse(left).is_none_or(|left| outermost(&left, is_installed).is_none()));
        } else {
            outputs.replace_loose_links(&dir);
        }
        let beside = fs::read_dir(&self.root)?.flatten().filter(|entry| entry.file_name() != super::FILES);
        changed.extend(beside.map(|entry| entry.path()));
        self.changed = self.is_intact().then_some(changed);
        Ok(outputs)
    }

    /// Moves what the run has written to `..` into [`PARENT`], so that it is delivered.
    fn adopt_parent(&self, outputs: &mut Outputs) -> io::Result<()> {
        let entries = Vec::from_iter(fs::read_dir(&self.root)?.flatten());
        for entry in entries.iter().filter(|it| !BESIDE.iter().chain(&OURS).any(|ours| it.file_name() == *ours)) {
            let parent = make_place(&self.dir(), &Name::default().child(PARENT.as_ref()), true);
            if parent.and_then(|parent| fs::rename(entry.path(), parent.join(entry.file_name()))).is_err() {
                outputs.left_behind.push(format!("../{}", entry.file_name().display()));
            }
        }
        Ok(())
    }

    /// The paths in `../..` that have changed during the run, apart from those for which `is_ours` holds. All runs share
    /// that directory, so another one may have written them.
    pub fn strays(&self, is_ours: fn(&str) -> bool) -> Vec<String> {
        // The clock of a disk may lag by one tick of the kernel.
        let began = self.provided - Duration::from_millis(10);
        let is_new = |found: &Metadata| Stamp::of(found).last_change() >= began;
        let has_changed = |entry: &fs::DirEntry| {
            let mut has_new = entry.metadata().is_ok_and(|found| is_new(&found));
            let _: io::Result<()> = walk(&entry.path(), &Name::default(), &mut |_, _, found| {
                has_new |= is_new(found);
                Ok(found.is_dir() && !has_new)
            });
            has_new
        };
        let entries = self.root.parent().and_then(|dir| fs::read_dir(dir).ok()).into_iter().flatten().flatten();
        let strays = entries.filter(|entry| !is_ours(&entry.file_name().to_string_lossy()) && has_changed(entry));
        strays.map(|entry| format!("../../{}", entry.file_name().display())).collect()
    }

    /// The permissions that a directory has unless the run has chosen others.
    fn usual_mode(&self, placed: Option<&Placed>) -> Option<u32> {
        // Asking for the umask would change it for a moment, also for other threads.
        static OF_NEW: OnceLock<Option<u32>> = OnceLock::new();
        let probe = || {
            let path = self.root.join(nonce());
            let mode = fs::create_dir(&path).and_then(|()| Stamp::at(&path)).ok()?.mode;
            fs::remove_dir(path).ok().and(Some(mode))
        };
        placed.filter(|it| it.node == Node::Directory).map(|it| it.stamp.mode).or_else(|| *OF_NEW.get_or_init(probe))
    }

    /// Whether an input has this name, and something is still there.
    pub fn has_input(&self, name: &Name) -> bool {
        self.placed.contains_key(name) && name.to_path().is_ok_and(|path| self.dir().join(path).exists())
    }

    /// Waits until every later write to an input shows in its stamp.
    pub fn settle(&self) {
        let newest = self.placed.values().map(|it| it.stamp).max_by_key(|stamp| stamp.changed);
        std::thread::sleep(newest.map(|stamp| stamp.settles_in()).unwrap_or_default());
    }

    /// Whether the run has written at or below this name, even if nothing is different. It needs [`Checkout::settle`]
    /// before the run, and [`Checkout::outputs`] after it.
    pub fn is_touched(&self, name: &Name) -> bool {
        let path = name.to_path().map(|path| self.dir().join(path));
        path.is_ok_and(|path| self.changed.iter().flatten().any(|changed| changed.starts_with(&path)))
    }

    /// Adds the list of deleted inputs to the outputs, for a result that has no room for it.
    pub fn add_deleted(&mut self, outputs: &mut Outputs, list: &str) -> io::Result<()> {
        let path = self.root.join(DELETED_FILE);
        fs::write(&path, list)?;
        outputs.add_file(&aside(DELETED_FILE), &path, &path.symlink_metadata()?, None);
        self.changed.iter_mut().for_each(|changed| changed.push(path.clone()));
        Ok(())
    }

    /// Adds one of our outputs that is beside the directory, if it is there.
    pub fn add_ours(&mut self, outputs: &mut Outputs, plain: &str) {
        let path = self.root.join(plain);
        let Ok(found) = path.symlink_metadata() else { return };
        let name = Name::parse(plain).filter(|name| outputs.tree.get(name).is_none()).unwrap_or_else(|| aside(plain));
        if found.is_file() {
            outputs.add_file(&name, &path, &found, None);
        }
        self.changed.iter_mut().for_each(|changed| changed.push(path.clone()));
    }
}

impl Outputs {
    /// Why the output with this name cannot be sent, if the run has written it.
    pub fn why_lost(&self, name: &Name) -> Option<String> {
        if let Some((_, why)) = self.lost.iter().find(|(lost, _)| lost == name) {
            return Some(why.clone());
        }
        let mut left = self.left_behind.iter().filter_map(|left| Name::parse(left.trim_end_matches('/')));
        left.any(|left| *name == left || name.is_below(&left)).then(|| {
            format!(
                "the output {name:?} is lost: it is no regular file, or the job has more than {MAX_ENTRIES} outputs"
            )
        })
    }

    /// Lets the files at the top that cannot be sent stay behind, without failing the job.
    pub fn leave_refused_behind(&mut self) {
        self.refusals.clear();
        self.left_behind
            .extend(self.lost.iter().filter(|(name, _)| name.depth() == 1).map(|(name, _)| name.to_string()));
    }

    /// Adds an entry that may have been touched, unless it is still the input that was `placed` there. Returns whether
    /// it is something else, also if that cannot be sent.
    fn add(&mut self, name: &Name, path: &Path, found: &Metadata, placed: Option<&Placed>) -> bool {
        let is_reserved = name.depth() == 1 && OURS.iter().any(|ours| aside(ours) == *name);
        let node = match found.file_type() {
            _ if is_reserved || self.tree.len() + OURS.len() >= MAX_ENTRIES => None,
            kind if kind.is_file() => return self.add_file(name, path, found, placed),
            kind if kind.is_dir() => can_enter(path).then_some(Node::Directory),
            _ => fs::read_link(path).ok().map(|text| Node::Link(text.into_os_string().into_encoded_bytes())),
        };
        if node.is_some() && node.as_ref() == placed.map(|it| &it.node) {
            return false;
        }
        if node.is_none_or(|node| self.tree.insert(name.clone(), node).is_err()) {
            self.left_behind.push(format!("{name}{}", if found.is_dir() { "/" } else { "" }));
        }
        true
    }

    fn add_file(&mut self, name: &Name, path: &Path, found: &Metadata, placed: Option<&Placed>) -> bool {
        let now = Stamp::of(found);
        let before = placed.filter(|it| it.stamp.size_and_time() == now.size_and_time() && it.stamp.mode == now.mode);
        let is_allowed = |size| if size > self.max_bytes { Err(too_large("it", self.max_bytes)) } else { Ok(()) };
        let hashed = is_allowed(if before.is_some() { 0 } else { now.size }).and_then(|()| hash_file(path));
        if let (Ok((content, _)), Some(Placed { node: Node::File(input), .. })) = (&hashed, before)
            && input.content == *content
        {
            return false;
        }
        let added = hashed.and_then(|(content, stamp)| {
            is_allowed(content.size)?;
            self.local.files.insert(content, Origin::Path(path.to_owned(), stamp));
            self.tree.insert(name.clone(), Node::File(FileEntry::stamped(content, stamp)))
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

    /// A link whose target is no output would lead nowhere at the client. One that leads to a file in the directory
    /// becomes a copy of that, and any other is left behind.
    fn replace_loose_links(&mut self, dir: &Path) {
        let is_loose =
            |(name, node): &(&Name, &Node)| matches!(node, Node::Link(_)) && self.tree.resolve(name).is_none();
        for name in Vec::from_iter(self.tree.iter().filter(is_loose).map(|(name, _)| name.clone())) {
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

/// Whether a directory can be listed, and its entries can be reached.
fn can_enter(dir: &Path) -> bool {
    fs::read_dir(dir)
        .is_ok_and(|mut entries| entries.next().is_none_or(|first| first.and_then(|it| it.metadata()).is_ok()))
}
