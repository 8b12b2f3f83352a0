//! Decides what happens to whatever is at the path of an output, from what earlier commands have saved there.
//!
//! An equal file stays, and one that was edited is set aside. A file is deleted only if the client has written it
//! itself, for this batch, and its hash is unchanged.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use mutirao_files::local::{hash_file, set_modified};
use mutirao_files::{FileEntry, Object};
use mutirao_os::{Stamp, nanoseconds_of};
use mutirao_wire::batch::digest;
use mutirao_wire::{BatchName, JobId};

pub use super::journal::Unsaved;
use super::journal::{Change, Entry, Journal, Source};
use super::{is_dash, note};

/// What one command saves, and what it knows of earlier ones.
pub struct Saved {
    batch: Option<String>,
    /// The real paths of its output directories.
    places: Vec<PathBuf>,
    pub(super) is_update: bool,
    /// Whether it has `--output .`. Its jobs then see earlier outputs as a loop would, unless it is an update.
    pub is_merge: bool,
    /// In nanoseconds since 1970.
    began: i64,
    state: Mutex<State>,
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
            batch: batch.map(ToString::to_string),
            places: places.into_iter().map(|place| real(&place)).collect(),
            is_update,
            is_merge: false,
            began: nanoseconds_of(SystemTime::now()),
            state: Mutex::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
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
        let entry = Entry { content, source, batches, place: digest_of(self.place_of(path)) };
        self.state().journal.record(path, Change::Is(entry));
        self.note_current(path);
    }

    fn note_current(&self, path: &Path) {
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
                    && (self.is_update || (!self.is_merge && self.is_in_places(&entry)))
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

    /// Records which content a merge may overwrite at this path: the one that was `sent`, or else an earlier output.
    pub(super) fn expect_merged(&self, path: &Path, sent: Option<Object>) {
        let path = &real(path);
        let is_output = self.entry(path).is_some_and(|entry| match sent {
            None => entry.source == Source::Written,
            Some(_) if self.batch.is_none() => entry.source == Source::Written && entry.content == sent,
            Some(_) => self.is_of_batch(&entry) && (self.is_update || entry.content == sent),
        });
        if !is_output {
            self.record(path, sent, if sent.is_some() { Source::Input } else { Source::Found }, Vec::new());
        }
    }

    /// Makes a saved file the user's own, so that an update sends it and never deletes it.
    pub(super) fn hand_over(&self, path: &Path, content: Object) {
        if self.batch.is_some() {
            self.record(&real(path), Some(content), Source::Input, Vec::new());
        }
    }

    /// Creates a directory and those above it.
    pub fn make_dir(&self, dir: &Path) -> io::Result<()> {
        let missing = Vec::from_iter(dir.ancestors().take_while(|above| !Path::new(".").join(above).exists()));
        fs::create_dir_all(dir)?;
        for made in missing {
            self.record(&real(made), None, Source::Written, Vec::new());
        }
        self.note_current(&real(dir));
        Ok(())
    }

    /// Notes a directory, or a link with this text, that is among the outputs.
    pub(super) fn note_placed(&self, path: &Path, link: Option<&[u8]>, is_new: bool) {
        let path = &real_parent(path);
        if is_new || (link.is_some() && self.entry(path).is_some_and(|entry| entry.source == Source::Written)) {
            self.record(path, link.map(Object::of), Source::Written, Vec::new());
        }
        self.note_current(path);
    }

    /// Whether this output is there already. It then gets its time, as if it had been written.
    pub(super) fn has(&self, path: &Path, file: &FileEntry) -> bool {
        let has_size = path.metadata().is_ok_and(|found| found.len() == file.content.size);
        let Some(Ok((content, stamp))) = has_size.then(|| hash_file(path)) else { return false };
        if content != file.content {
            return false;
        }
        if let Some(modified) = file.modified.filter(|modified| *modified != stamp.modified_nanoseconds())
            && let Ok(equal) = File::options().read(true).write(cfg!(windows)).open(path)
        {
            set_modified(&equal, modified);
        }
        self.note_equal(&real(path), content);
        true
    }

    fn note_equal(&self, path: &Path, content: Object) {
        match self.entry(path) {
            Some(entry) if self.batch.is_none() => {
                self.state().journal.record(path, Change::Is(Entry { content: Some(content), ..entry }));
            }
            Some(entry) => self.record(path, Some(content), entry.source, entry.batches),
            None => self.record(path, Some(content), Source::Found, Vec::new()),
        }
    }

    /// Call it just before a file gets this content. `written`: when the job wrote that, in nanoseconds since 1970.
    /// Fails if an edited file cannot be set aside.
    pub(super) fn before_replacing(&self, path: &Path, content: Object, written: Option<i64>) -> io::Result<()> {
        let path = &real(path);
        let mut source = Source::Written;
        if let Ok(found) = path.metadata() {
            let present = content_of(path).ok().flatten();
            if present == Some(content) {
                self.note_equal(path, content);
                return Ok(());
            }
            let entry = self.entry(path);
            let is_edited = match &entry {
                Some(entry) => entry.content != present,
                // It may have been saved from another directory, or by an earlier release.
                None => {
                    self.is_update
                        || Stamp::of(&found).modified_nanoseconds() > self.began.min(written.unwrap_or(i64::MAX))
                }
            };
            if is_edited && found.len() > 0 {
                let aside = self.set_aside(path, "edited")?;
                note(&format!("an output replaces {path:?}; your version is set aside as {aside:?}"));
            }
            if entry.is_some_and(|entry| entry.source == Source::Input) {
                source = Source::Input;
            }
        }
        self.record(path, Some(content), source, Vec::new());
        Ok(())
    }

    /// Returns the new path of a file. Its name is hidden, so that `cat out/*` does not read both versions.
    pub(crate) fn set_aside(&self, path: &Path, label: &str) -> io::Result<PathBuf> {
        // A name has at most 255 bytes, and a character up to 4.
        let name = String::from_iter(path.file_name().unwrap_or_default().to_string_lossy().chars().take(58));
        let mut names = (1..u32::MAX).map(|number| path.with_file_name(format!(".{name}.{label}-{number}")));
        let aside = names.find(|aside| aside.symlink_metadata().is_err()).ok_or(io::ErrorKind::AlreadyExists)?;
        fs::rename(path, &aside)?;
        self.state().set_aside.push(aside.display().to_string());
        Ok(aside)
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
            let count = self.remove(Path::new(""), &|entry| self.is_of_batch(entry) && self.is_in_places(entry))?;
            if count > 0 {
                note(&format!("removed saved files that are no longer outputs of the batch ({count})"));
            }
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
        self.remove(&real(folder), &|entry| entry.source == Source::Written).map(drop)
    }

    /// Returns the number of removed files and links.
    fn remove(&self, top: &Path, is_meant: &dyn Fn(&Entry) -> bool) -> io::Result<usize> {
        let State { journal, inputs, current, spared, .. } = &mut *self.state();
        let mut count = 0;
        for (path, mut entry) in at_or_below(&journal.known().entries, top).into_iter().rev() {
            let is_used = current.contains(&path) || inputs.contains_key(&path);
            if is_used || !is_meant(&entry) || path.ancestors().any(|above| spared.contains(above)) {
                continue;
            }
            entry.batches.retain(|batch| Some(batch) != self.batch.as_ref());
            match content_of(&path) {
                // Behind a new link is a copy that the user has made or moved.
                _ if real_parent(&path) != path => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => journal.record(&path, Change::Gone),
                _ if !entry.batches.is_empty() => journal.record(&path, Change::Is(entry)),
                Ok(None) if entry.content.is_none() => {
                    if fs::remove_dir(&path).is_ok() {
                        journal.record(&path, Change::Gone);
                    }
                }
                Ok(content) if content == entry.content => {
                    let failed = |error| io::Error::other(format!("cannot remove the old output {path:?}: {error}"));
                    fs::remove_file(&path).map_err(failed)?;
                    journal.record(&path, Change::Gone);
                    count += 1;
                }
                _ => note(&format!("{path:?} is no longer an output of the batch, but stays because it was edited")),
            }
        }
        Ok(count)
    }
}

fn at_or_below<T: Clone>(all: &BTreeMap<PathBuf, T>, top: &Path) -> Vec<(PathBuf, T)> {
    let below = all.range(top.to_owned()..).take_while(|(path, _)| path.starts_with(top));
    below.map(|(path, value)| (path.clone(), value.clone())).collect()
}

fn digest_of(place: &Path) -> u64 {
    digest([place.as_os_str().as_encoded_bytes()])
}

/// The absolute path without links. It need not exist.
pub(super) fn real(path: &Path) -> PathBuf {
    fs::canonicalize(Path::new(".").join(path)).unwrap_or_else(|_| real_parent(path))
}

/// Like [`real`], but a link at the end is not followed.
fn real_parent(path: &Path) -> PathBuf {
    path.parent().zip(path.file_name()).map_or_else(|| path.to_owned(), |(dir, last)| real(dir).join(last))
}

/// See [`Entry::content`].
pub(super) fn content_of(path: &Path) -> io::Result<Option<Object>> {
    Ok(match path.symlink_metadata()? {
        found if found.is_file() => Some(hash_file(path)?.0),
        found if found.is_symlink() => Some(Object::of(fs::read_link(path)?.as_os_str().as_encoded_bytes())),
        _ => None,
    })
}
