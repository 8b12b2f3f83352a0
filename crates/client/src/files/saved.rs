//! Decides what happens to whatever is at the path of an output, from what earlier commands have saved there.
//! [`UserFiles`] carries that out, and keeps the old versions.
//!
//! An equal file stays, and one that was edited is set aside. A file is removed only if the client has written it
//! itself, for this batch, and its hash is unchanged.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::SystemTime;

use mutirao_files::{FileEntry, Object};
use mutirao_os::{PROGRAM, Stamp, is_write_protected, nanoseconds_of};
use mutirao_wire::batch::digest;
use mutirao_wire::text::bytes_text;
use mutirao_wire::{BatchName, JobId};

pub(super) use super::journal::Source;
pub use super::journal::Unsaved;
use super::journal::{Change, Entry, Journal};
use super::{is_dash, note, some_of};
use crate::user_files::undo::Report;
use crate::user_files::{
    Destination, Partial, Retention, UserFiles, Version, check_writable, delay_exit, locked, real, real_parent, trash,
};

/// From this many bytes, the summary of a command gives the size of the trash.
const LARGE_TRASH: u64 = 100_000_000;

/// A command that has added fewer bytes to the trash does not measure it, because that takes time.
const WORTH_MEASURING: u64 = 1_000_000;

/// What one command saves, and what it knows of earlier ones. Clones share that.
#[derive(Clone)]
pub struct Saved {
    pub files: UserFiles,
    batch: Option<String>,
    /// The real paths of its output directories.
    places: Arc<[PathBuf]>,
    pub(super) is_update: bool,
    /// With `--output .`, the digest of the command. Its jobs then see earlier outputs as a loop would, unless it is an
    /// update.
    pub merging_command: Option<u64>,
    /// In nanoseconds since 1970.
    began: i64,
    state: Arc<Mutex<State>>,
}

/// A file that an earlier command has saved, and that has never been the user's own.
#[derive(Clone, Copy)]
pub(super) struct EarlierOutput {
    pub is_edited: bool,
    /// Whether it was saved for this command's batch. Two commands without a batch count as having the same.
    pub is_of_batch: bool,
    /// Whether the same command has merged it.
    pub is_of_command: bool,
}

/// All paths are real ones.
#[derive(Default)]
struct State {
    journal: Journal,
    /// The content of each input, and whether `--input` names that file itself.
    inputs: BTreeMap<PathBuf, (Object, bool)>,
    /// The outputs of this update.
    current: HashSet<PathBuf>,
    /// Nothing at or below these is a leftover.
    spared: HashSet<PathBuf>,
    set_aside: Vec<String>,
    /// The files and links that an update has removed.
    removed: BTreeSet<PathBuf>,
    /// The outputs that were replaced by older ones.
    reverted: BTreeSet<PathBuf>,
}

impl Default for Saved {
    /// For outputs that belong to no batch.
    fn default() -> Saved {
        Saved::new(None, [], false)
    }
}

impl Saved {
    /// `places`: the paths of `--output` up to any placeholder, and that of `--output-dir`.
    pub fn new(batch: Option<&BatchName>, places: impl IntoIterator<Item = PathBuf>, is_update: bool) -> Saved {
        Saved {
            files: UserFiles::new(batch),
            batch: batch.map(ToString::to_string),
            places: places.into_iter().map(|place| real(&place)).collect(),
            is_update,
            merging_command: None,
            began: nanoseconds_of(SystemTime::now()),
            state: Arc::default(),
        }
    }

    /// The same for the files of one job, which can then be undone on their own.
    pub fn for_job(&self, job: &JobId) -> Saved {
        Saved { files: self.files.for_job(job), ..self.clone() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    fn entry(&self, path: &Path) -> Option<Entry> {
        self.state().journal.known().entries.get(path).cloned()
    }

    fn place_of(&self, path: &Path) -> &Path {
        let nearest = self.places.iter().filter(|place| path.starts_with(place)).max();
        nearest.or(self.places.first()).map_or(Path::new(""), PathBuf::as_path)
    }

    fn is_of_batch(&self, entry: &Entry) -> bool {
        entry.source == Source::Written && self.batch.as_ref().is_some_and(|batch| entry.batches.contains(batch))
    }

    fn is_in_places(&self, entry: &Entry) -> bool {
        self.places.iter().any(|place| digest_of(place) == entry.place)
    }

    /// `batches`: the others that have the same output.
    fn record(&self, path: &Path, content: Option<Object>, source: Source, mut batches: Vec<String>) {
        batches.extend(self.batch.clone().filter(|batch| !batches.contains(batch)));
        let entry =
            Entry { content, source, batches, place: digest_of(self.place_of(path)), command: self.merging_command };
        self.state().journal.record(path, Change::Is(entry));
        self.note_current(path);
    }

    pub(super) fn note_current(&self, path: &Path) {
        if self.is_update {
            self.state().current.insert(path.to_owned());
        }
    }

    /// Whether the inputs of the command may overlap with outputs.
    pub(super) fn concerns_inputs(&self) -> bool {
        self.is_update || !self.places.is_empty()
    }

    /// Whether the batch has saved this content at this real path. A command that adds to a batch may be a later step,
    /// so for it only its own output directories count.
    pub(super) fn is_own(&self, path: &Path, content: Option<Object>) -> bool {
        self.batch.is_some()
            && self.entry(path).is_some_and(|entry| {
                entry.content == content
                    && self.is_of_batch(&entry)
                    && (self.is_update || (self.merging_command.is_none() && self.is_in_places(&entry)))
            })
    }

    /// Whether this is an update of a batch that has created this file.
    pub fn updates(&self, path: &Path) -> bool {
        self.is_update && self.entry(&real(path)).is_some_and(|entry| self.is_of_batch(&entry))
    }

    /// Whether any command has created this directory.
    pub fn has_made(&self, dir: &Path) -> bool {
        self.entry(&real(dir)).is_some_and(|entry| entry.source == Source::Written)
    }

    /// Notes that the file with this real path is sent. `is_named`: not only as a part of a directory.
    pub(super) fn note_input(&self, path: PathBuf, content: Object, is_named: bool) {
        self.state().inputs.insert(path, (content, is_named));
    }

    /// Records the inputs that this output may replace, so that later edits show and no update deletes them.
    /// `is_in_place`: the job is meant to rewrite them as they are now, so earlier edits are not lost.
    pub fn expect(&self, output: &Path, is_in_place: bool) {
        let inputs = at_or_below(&self.state().inputs, &real(output));
        for (path, (content, is_named)) in inputs {
            let is_users = self.entry(&path).is_none_or(|entry| {
                let is_unchanged = entry.content == Some(content);
                let is_taken_over = is_unchanged && self.batch.is_some() && !self.is_of_batch(&entry);
                match entry.source {
                    Source::Written => is_in_place && (is_named || is_taken_over),
                    Source::Found => is_in_place || is_unchanged,
                    Source::Input => is_in_place && !is_unchanged,
                }
            });
            if is_users {
                self.record(&path, Some(content), Source::Input, Vec::new());
            }
        }
    }

    /// What is known of the file or link that is `found` at this real path. `None` if it is the user's.
    pub(super) fn earlier_output(&self, path: &Path, found: Version) -> Option<EarlierOutput> {
        let entry = self.entry(path).filter(|entry| entry.source == Source::Written && entry.content.is_some())?;
        Some(EarlierOutput {
            is_edited: entry.content != found.content(),
            is_of_batch: self.batch.is_none() || self.is_of_batch(&entry),
            is_of_command: entry.command.is_some() && entry.command == self.merging_command,
        })
    }

    /// Whether something at this real path has changed since the command began.
    pub(super) fn is_changed_meanwhile(&self, path: &Path) -> bool {
        Stamp::at(path).is_ok_and(|stamp| nanoseconds_of(stamp.last_change()) > self.began)
    }

    /// Records that this real path gets a new content, and lets `change` put it there. The record comes first, so
    /// that a killed command leaves no output that looks like a file of the user.
    pub(super) fn put<T>(
        &self,
        path: &Path,
        content: Option<Object>,
        source: Source,
        is_new: bool,
        change: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        // A command that only saves new files need not read the journal.
        let before = if is_new { None } else { self.entry(path) };
        self.record(path, content, source, Vec::new());
        change().inspect_err(|_| self.state().journal.record(path, before.map_or(Change::Gone, Change::Is)))
    }

    /// Creates a directory and those above it.
    pub fn make_dir(&self, dir: &Path) -> io::Result<()> {
        for made in self.files.create_dirs(dir)? {
            self.record(&made, None, Source::Written, Vec::new());
        }
        if self.is_update {
            self.note_current(&real(dir));
        }
        Ok(())
    }

    /// Creates a link. It replaces only another link.
    pub(super) fn save_link(&self, path: &Path, text: &[u8]) -> io::Result<()> {
        let path = &real_parent(path);
        let content = Object::of(text);
        let old = Version::at(path);
        let is_own = old == Version::Absent || self.earlier_output(path, old).is_some();
        if old == Version::Link(content) {
            self.note_equal(path, content);
            return Ok(());
        }
        let _exit = delay_exit();
        self.put(
            path,
            Some(content),
            if is_own { Source::Written } else { Source::Found },
            old == Version::Absent,
            || {
                if let Version::Link(_) = old {
                    self.files.remove(path, old, Retention::Trash)?;
                }
                self.files.create_link(text, path)
            },
        )
    }

    /// Whether this output is there already. It then gets its time, as if it had been written.
    pub(super) fn has(&self, destination: &Destination, file: &FileEntry) -> bool {
        let path = &destination.path;
        let has_size = !destination.is_stream() && path.metadata().is_ok_and(|found| found.len() == file.content.size);
        let Some(found @ Version::File(content, _)) = has_size.then(|| Version::at(path)) else { return false };
        if content != file.content {
            return false;
        }
        let _: io::Result<()> = self.files.set_attributes(path, found, None, file.modified);
        self.note_equal(path, content);
        true
    }

    /// Notes that this real path has an output already.
    pub(super) fn note_equal(&self, path: &Path, content: Object) {
        match self.entry(path) {
            Some(entry) if self.batch.is_none() => {
                self.state().journal.record(path, Change::Is(Entry { content: Some(content), ..entry }));
            }
            Some(entry) => self.record(path, Some(content), entry.source, entry.batches),
            None => self.record(path, Some(content), Source::Found, Vec::new()),
        }
    }

    /// Puts a complete file in its place, as `> PATH` would. `written`: when the job wrote it, in nanoseconds since
    /// 1970. A file that the client does not know counts as edited if it is newer.
    pub(super) fn install(&self, partial: Partial, written: Option<i64>) -> io::Result<()> {
        if partial.destination().is_stream() {
            return Ok(());
        }
        let path = &partial.destination().path.clone();
        let content = partial.content();
        let old = Version::at(path);
        if old == Version::Absent {
            let _exit = delay_exit();
            return self.put(path, Some(content), Source::Written, true, || {
                self.files.install(partial, old, Retention::Trash).map(drop)
            });
        }
        if old.content() == Some(content) {
            self.note_equal(path, content);
            return self.files.install(partial, old, Retention::Trash).map(drop);
        }
        check_writable(path)?;
        let found = Stamp::at(path)?;
        let is_newer = |than: i64| found.modified_nanoseconds() > than;
        let entry = self.entry(path);
        let is_edited = match &entry {
            Some(entry) => entry.content != old.content(),
            // It may have been saved from another directory, or by an earlier release.
            None => self.is_update || is_newer(self.began.min(written.unwrap_or(i64::MAX))),
        };
        let source = entry.as_ref().map(|entry| entry.source);
        let is_output = !is_edited && source == Some(Source::Written);
        let is_reverted = is_output
            && written.is_some_and(|written| written > i64::MIN && is_newer(written))
            && !(self.is_update && entry.is_some_and(|it| self.is_of_batch(&it)));
        let retention = if is_edited && found.size > 0 {
            Retention::Beside("edited")
        } else if is_output && !is_reverted {
            Retention::Output
        } else {
            Retention::Trash
        };
        let source = if source == Some(Source::Input) { Source::Input } else { Source::Written };
        let exit = delay_exit();
        let kept = self.put(path, Some(content), source, false, || self.files.install(partial, old, retention))?;
        drop(exit);
        self.state().reverted.extend(is_reverted.then(|| path.clone()));
        self.tell_if_set_aside(path, kept, retention);
        Ok(())
    }

    /// Tells the user where an edited file is that an output has replaced.
    pub(super) fn tell_if_set_aside(&self, path: &Path, kept: Option<PathBuf>, retention: Retention) {
        if let (Some(aside), Retention::Beside(_)) = (kept, retention) {
            self.state().set_aside.push(aside.display().to_string());
            note(&format!("an output replaces {path:?}; your version is set aside as {aside:?}"));
        }
    }

    /// Returns the new path of a file or directory.
    pub(crate) fn set_aside(&self, path: &Path, label: &'static str) -> io::Result<PathBuf> {
        let path = &real_parent(path);
        let aside = self.files.remove(path, Version::at(path), Retention::Beside(label))?;
        self.state().set_aside.push(aside.display().to_string());
        Ok(aside)
    }

    /// Updates the journal after an undo, so that a restored file does not count as an edited output.
    pub fn note_restored(&self, report: &Report) {
        for restored in &report.restored {
            let Some(entry) = self.entry(&restored.path) else { continue };
            let entry = Entry { content: restored.version.content(), ..entry };
            self.state()
                .journal
                .record(&restored.path, if restored.is_output { Change::Is(entry) } else { Change::Gone });
        }
    }

    /// Says what the command has removed or reverted, and how large the trash has become. Call it at its end.
    pub fn report(&self) {
        self.files.make_room(false);
        let undo = self.files.undo_command().map(|command| format!("; `{PROGRAM} {command}` brings them back"));
        let undo = undo.unwrap_or_else(|| format!("; `{PROGRAM} trash ls` shows where they are"));
        let removed = std::mem::take(&mut self.state().removed);
        let reverted = std::mem::take(&mut self.state().reverted);
        if !removed.is_empty() {
            note(&format!("removed files that are no longer outputs of the batch: {}{undo}", some_of(&removed)));
        }
        if !reverted.is_empty() {
            note(&format!("older outputs have replaced the newer results in {}{undo}", some_of(&reverted)));
        }
        if self.files.trashed_bytes() >= WORTH_MEASURING
            && let size @ LARGE_TRASH.. = trash::size()
        {
            note(&format!(
                "the trash holds {} of old versions; `{PROGRAM} trash empty` frees that space",
                bytes_text(size)
            ));
        }
    }

    /// The new paths of the files that were set aside since the last call.
    pub(crate) fn take_set_aside(&self) -> Vec<String> {
        std::mem::take(&mut self.state().set_aside)
    }

    /// Keeps what is at or below this path, although this command does not save it.
    pub fn spare(&self, path: &Path) {
        self.state().spared.insert(real(path));
    }

    /// Leaves the paths of a failed job's `--output` as they are, and records them for a retry.
    pub fn postpone(&self, job: &JobId, paths: &[PathBuf]) {
        for typed in paths.iter().filter(|path| !is_dash(path)) {
            let path = &real(typed);
            let unsaved = Unsaved { job: job.to_string(), path: typed.into(), place: self.place_of(path).into() };
            self.state().journal.record(path, Change::Unsaved(unsaved));
            self.spare(path);
        }
    }

    /// What was postponed and has not been written since, by the ids of the jobs.
    pub fn postponed() -> BTreeMap<String, Vec<Unsaved>> {
        let mut jobs = BTreeMap::<_, Vec<_>>::new();
        for unsaved in Journal::default().known().unsaved.values() {
            jobs.entry(unsaved.job.clone()).or_default().push(unsaved.clone());
        }
        jobs
    }

    /// Ends an update that has saved all its outputs. The error names a leftover that cannot be removed.
    pub fn remove_leftovers(&self) -> io::Result<()> {
        if self.is_update {
            self.remove(Path::new(""), &|entry| self.is_of_batch(entry) && self.is_in_places(entry))?;
        }
        Ok(())
    }

    /// Lets an update remove a leftover of another kind, such as a file where a directory is to be.
    pub fn make_way(&self, path: &Path, is_right_kind: fn(&fs::Metadata) -> bool) -> io::Result<()> {
        if self.is_update && path.symlink_metadata().is_ok_and(|found| !is_right_kind(&found)) {
            self.remove(&real_parent(path), &|entry| self.is_of_batch(entry))?;
        }
        Ok(())
    }

    /// Removes what was saved in the folder of a job that has left its batch. A folder without a record is set aside.
    pub fn remove_folder(&self, folder: &Path) -> io::Result<()> {
        // Release 0.3.0 or a command in another directory has saved it, so the user may have edited it.
        if !self.has_made(folder) && folder.join("exit").exists() {
            let aside = self.set_aside(folder, "outdated")?;
            note(&format!("{folder:?} is no longer a job of the batch, and is set aside as {aside:?}"));
            return Ok(());
        }
        self.remove(&real(folder), &|entry| entry.source == Source::Written)
    }

    /// The entry of a removed file stays until the next update, so that an undo makes that file an output again.
    fn remove(&self, top: &Path, is_meant: &dyn Fn(&Entry) -> bool) -> io::Result<()> {
        let State { journal, inputs, current, spared, removed, .. } = &mut *self.state();
        for (path, mut entry) in at_or_below(&journal.known().entries, top).into_iter().rev() {
            let is_used = current.contains(&path) || inputs.contains_key(&path);
            if is_used || !is_meant(&entry) || path.ancestors().any(|above| spared.contains(above)) {
                continue;
            }
            entry.batches.retain(|batch| Some(batch) != self.batch.as_ref());
            let stays =
                |why| note(&format!("{path:?} is no longer an output of the batch, but stays because it {why}"));
            match Version::at(&path) {
                // Behind a new link is a copy that the user has made or moved.
                _ if real_parent(&path) != path => {}
                Version::Absent => journal.record(&path, Change::Gone),
                _ if !entry.batches.is_empty() => journal.record(&path, Change::Is(entry)),
                Version::Directory if entry.content.is_none() => {
                    let is_empty = fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_none());
                    if is_empty && self.files.remove_dir(&path).is_ok() {
                        journal.record(&path, Change::Gone);
                    }
                }
                found if found.content().is_none() || found.content() != entry.content => stays("was edited"),
                Version::File(..) if is_write_protected(&path) => stays("is write-protected"),
                found => {
                    let failed = |error| io::Error::other(format!("cannot remove the old output {path:?}: {error}"));
                    self.files.remove(&path, found, Retention::Output).map_err(failed)?;
                    removed.insert(path);
                }
            }
        }
        Ok(())
    }
}

fn at_or_below<T: Clone>(all: &BTreeMap<PathBuf, T>, top: &Path) -> Vec<(PathBuf, T)> {
    let below = all.range(top.to_owned()..).take_while(|(path, _)| path.starts_with(top));
    below.map(|(path, value)| (path.clone(), value.clone())).collect()
}

fn digest_of(place: &Path) -> u64 {
    digest([place.as_os_str().as_encoded_bytes()])
}
