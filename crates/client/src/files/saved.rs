//! Decides what to do with an existing file at an output's path, based on what earlier invocations saved there.
//! [`UserFiles`] makes the changes and keeps the old versions.
//!
//! An identical file is left alone, and an edited one is set aside. A file gives way only to an output that takes its
//! place. One that the batch no longer has stays, as after a shell loop.
//!
//! The *journal* records the outputs that invocations have saved. To *set aside* a file is to rename it to a hidden
//! name in the same directory.
//!
//! The journal is in the state directory, so that `out/*` matches nothing but the outputs.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::SystemTime;

use mutirao_files::project::CONFLICTS_DIR;
use mutirao_files::{FileEntry, Object};
use mutirao_os::{FileStamp, PROGRAM, is_write_protected, nanoseconds_of};
use mutirao_wire::text::{bytes_text, counted};
use mutirao_wire::{BatchName, JobId};

use super::guests::GuestChanges;
pub(super) use super::journal::FileSource;
pub(crate) use super::journal::OutputKind;
use super::journal::{BatchCommand, JournalChange, JournalEntry, OutputStage, PostponedOutput, SaveJournal, digest_of};
use super::modes::directory_limit;
use super::naming::CommandNames;
use super::{format_paths, is_dash, note, warn};
use crate::user_files::links::LinkBounds;
use crate::user_files::undo::UndoReport;
use crate::user_files::{
    Destination, FileVersion, OldVersionPolicy, PartialFile, UserFiles, canonical, canonical_parent, check_writable,
    delay_exit, locked, trash,
};

/// An invocation's summary mentions the size of the trash once it reaches this many bytes.
const LARGE_TRASH_BYTES: u64 = 100_000_000;

/// The trash is measured only if the invocation added at least this many bytes to it, because measuring is slow.
const MEASURE_THRESHOLD: u64 = 1_000_000;

/// Tracks the outputs that one invocation saves, and those that earlier invocations saved. Clones share this state.
#[derive(Clone)]
pub(crate) struct SavedOutputs {
    pub files: UserFiles,
    batch: Option<String>,
    /// The canonical paths of the invocation's output directories.
    output_dirs: Arc<[PathBuf]>,
    pub(crate) is_update: bool,
    /// The digest of the command line, if it uses `--output .`. Except with `--update`, its jobs then receive earlier
    /// outputs as inputs, as they would if they ran locally.
    pub merging_command: Option<u64>,
    /// Whether an update's jobs get the batch's outputs too, as the calls of a program do.
    pub(crate) sends_outputs: bool,
    /// The run whose outputs are being saved, if another invocation has started it.
    pub earlier_run: Option<String>,
    /// The invocation's start time, in Unix nanoseconds.
    started_at: i64,
    state: Arc<Mutex<SavedOutputsState>>,
}

/// An output file that an earlier invocation saved, and that did not start out as one of the user's own files.
#[derive(Clone, Copy)]
pub(super) struct EarlierOutput {
    pub is_edited: bool,
    /// Whether the file was saved for this invocation's batch. Always true if this invocation has no batch.
    pub is_same_batch: bool,
    /// Whether the file was merged by an earlier run of the same command line.
    pub is_same_command: bool,
    /// Whether the file was saved for this invocation's batch, and the latest run of that batch is an update.
    pub is_updated: bool,
}

/// The state that the clones of a `SavedOutputs` share. All paths are canonical.
#[derive(Default)]
struct SavedOutputsState {
    journal: SaveJournal,
    /// The content of each input, and whether `--input` names that file itself.
    inputs: BTreeMap<PathBuf, (Object, bool)>,
    /// The paths that this `--update` has saved or found up to date. Empty for other invocations.
    current: HashSet<PathBuf>,
    /// Whether a job's outputs are left for later, so that `current` lacks some of the batch's.
    has_postponed: bool,
    /// The directory in which each job gets a folder.
    folders: Option<PathBuf>,
    /// The digest of the invocation's command, until the journal has it.
    unrecorded_command: Option<u64>,
    /// The paths that the commands of all jobs name.
    common_names: Arc<CommandNames>,
    set_aside: Vec<String>,
    /// What this invocation's jobs have written to each file of a directory that they share.
    claims: BTreeMap<PathBuf, Object>,
    /// The output files that this invocation overwrote with an older result.
    reverted: BTreeSet<PathBuf>,
    guests: GuestChanges,
}

impl Default for SavedOutputs {
    /// Creates a tracker for outputs that belong to no batch.
    fn default() -> SavedOutputs {
        SavedOutputs::new(None, [], false)
    }
}

impl SavedOutputs {
    /// Creates a tracker. `output_dirs` has the paths of `--output` up to any placeholder, and that of `--output-dir`.
    pub(crate) fn new(
        batch: Option<&BatchName>,
        output_dirs: impl IntoIterator<Item = PathBuf>,
        is_update: bool,
    ) -> SavedOutputs {
        SavedOutputs {
            files: UserFiles::new(batch),
            batch: batch.map(ToString::to_string),
            output_dirs: output_dirs.into_iter().map(|dir| canonical(&dir)).collect(),
            is_update,
            merging_command: None,
            sends_outputs: false,
            earlier_run: None,
            started_at: nanoseconds_of(SystemTime::now()),
            state: Arc::default(),
        }
    }

    /// Forgets the inputs, and treats the files as they are now as those from before the invocation.
    pub(super) fn start_afresh(&mut self) {
        self.started_at = nanoseconds_of(SystemTime::now());
        self.state().inputs.clear();
    }

    /// Says which command runs, before any inputs are scanned. `digest` identifies it without the inputs of `each`, and
    /// `common_names` has the paths that it names for all jobs.
    pub(crate) fn set_command(&self, digest: u64, common_names: CommandNames) {
        let mut state = self.state();
        state.unrecorded_command = Some(digest);
        state.common_names = Arc::new(common_names);
    }

    pub(super) fn common_names(&self) -> Arc<CommandNames> {
        Arc::clone(&self.state().common_names)
    }

    /// Records the command before its first job or output, so that a dry run or a refused command leaves no trace.
    fn record_command(&self) {
        let mut state = self.state();
        if let Some((digest, batch)) = state.unrecorded_command.take().zip(self.batch.clone())
            && self.may_overlap_inputs()
        {
            let command = BatchCommand { digest, is_update: self.is_update };
            state.journal.record(Path::new(""), JournalChange::Began(batch, command));
        }
    }

    /// The version of the batch's output at this canonical path that another command of the batch has left for this
    /// one. `None` if this command has created the file.
    pub(super) fn inherited_version(&self, path: &Path) -> Option<Object> {
        let SavedOutputsState { journal, unrecorded_command, .. } = &mut *self.state();
        let journal = journal.state();
        let entry = journal.entries.get(path)?;
        let last = journal.commands.get(self.batch.as_ref()?);
        let is_other_command = last.zip(*unrecorded_command).is_some_and(|(last, own)| last.digest != own);
        if is_other_command { entry.content } else { entry.inherited }
    }

    /// A clone that attributes its changes to one job, so that they can be undone separately.
    pub(crate) fn for_job(&self, job: &JobId) -> SavedOutputs {
        SavedOutputs { files: self.files.for_job(job), ..self.clone() }
    }

    fn state(&self) -> MutexGuard<'_, SavedOutputsState> {
        locked(&self.state)
    }

    fn entry(&self, path: &Path) -> Option<JournalEntry> {
        self.state().journal.state().entries.get(path).cloned()
    }

    fn output_dir_of(&self, path: &Path) -> &Path {
        let nearest = self.output_dirs.iter().filter(|dir| path.starts_with(dir)).max();
        nearest.or(self.output_dirs.first()).map_or(Path::new(""), PathBuf::as_path)
    }

    fn belongs_to_batch(&self, entry: &JournalEntry) -> bool {
        entry.source == FileSource::Written && self.batch.as_ref().is_some_and(|batch| entry.batches.contains(batch))
    }

    fn is_in_output_dirs(&self, entry: &JournalEntry) -> bool {
        self.output_dirs.iter().any(|dir| digest_of(dir) == entry.output_dir_digest)
    }

    /// Records a saved path in the journal. `batches` lists the other batches that have the same output.
    fn record(&self, path: &Path, content: Option<Object>, source: FileSource, mut batches: Vec<String>) {
        self.record_command();
        batches.extend(self.batch.clone().filter(|batch| !batches.contains(batch)));
        let entry = JournalEntry {
            content,
            source,
            batches,
            output_dir_digest: digest_of(self.output_dir_of(path)),
            command: self.merging_command,
            inherited: None,
        };
        self.state().journal.record(path, JournalChange::Set(entry));
        self.mark_current(path);
    }

    pub(super) fn mark_current(&self, path: &Path) {
        if self.is_update {
            self.state().current.insert(path.to_owned());
        }
    }

    /// Whether this update has saved the file at this canonical path, or has found it up to date.
    pub(super) fn is_current(&self, path: &Path) -> bool {
        self.state().current.contains(path)
    }

    /// Whether the inputs of the invocation may overlap with outputs.
    pub(super) fn may_overlap_inputs(&self) -> bool {
        self.is_update || !self.output_dirs.is_empty()
    }

    /// Whether the file at this canonical path is an unchanged output of this batch. Except with `--update`, only files
    /// in this invocation's own output directories count: the invocation may be a later pipeline step, which needs the
    /// earlier steps' outputs as inputs.
    pub(super) fn is_batch_output(&self, path: &Path, content: Option<Object>) -> bool {
        self.batch.is_some()
            && !self.sends_outputs
            && self.entry(path).is_some_and(|entry| {
                entry.content == content
                    && self.belongs_to_batch(&entry)
                    && (self.is_update || (self.merging_command.is_none() && self.is_in_output_dirs(&entry)))
            })
    }

    /// Whether the file at this canonical path was saved for the batch that this invocation names.
    pub(super) fn is_of_named_batch(&self, path: &Path) -> bool {
        self.entry(path).is_some_and(|entry| self.belongs_to_batch(&entry))
    }

    /// Whether this invocation uses `--update`, and the file is an earlier output of the batch being updated.
    pub(crate) fn is_updating(&self, path: &Path) -> bool {
        self.is_update && self.is_of_named_batch(&canonical(path))
    }

    /// Whether any invocation has saved an output at this canonical path.
    pub(super) fn has_saved(&self, path: &Path) -> bool {
        self.entry(path).is_some()
    }

    /// Records that a job has written this content to a shared directory. Returns false if another has written other
    /// content there.
    pub(super) fn claim(&self, path: &Path, content: Object) -> bool {
        *self.state().claims.entry(path.to_owned()).or_insert(content) == content
    }

    /// Whether any invocation has created this directory.
    pub(crate) fn has_created(&self, dir: &Path) -> bool {
        self.entry(&canonical(dir)).is_some_and(|entry| entry.source == FileSource::Written)
    }

    /// Records that the file at this canonical path is an input. `is_named` means that it was named explicitly, not
    /// just as part of a directory.
    pub(super) fn record_input(&self, path: PathBuf, content: Object, is_named: bool) {
        self.state().inputs.insert(path, (content, is_named));
    }

    /// Records in the journal which of the inputs at or below `output` are the user's own files, so that later edits
    /// are detected and `--update` never withholds them. `is_in_place` means that the job is meant to rewrite these files
    /// as they are now, so overwriting them loses none of the user's edits.
    pub(crate) fn expect_output(&self, output: &Path, is_in_place: bool) {
        let inputs = at_or_below(&self.state().inputs, &canonical(output));
        for (path, (content, is_named)) in inputs {
            let is_user_file = self.entry(&path).is_none_or(|entry| {
                let is_unchanged = entry.content == Some(content);
                let is_taken_over = is_unchanged && self.batch.is_some() && !self.belongs_to_batch(&entry);
                match entry.source {
                    FileSource::Written => is_in_place && (is_named || is_taken_over),
                    FileSource::Found => is_in_place || is_unchanged,
                    FileSource::Input => is_in_place && !is_unchanged,
                }
            });
            if is_user_file {
                self.record(&path, Some(content), FileSource::Input, Vec::new());
            }
        }
    }

    /// The journal's record of the file or link `found` at this canonical path. `None` if it is the user's own.
    pub(super) fn earlier_output(&self, path: &Path, found: FileVersion) -> Option<EarlierOutput> {
        let entry = self.entry(path).filter(|entry| entry.source == FileSource::Written && entry.content.is_some())?;
        Some(EarlierOutput {
            is_edited: entry.content != found.content(),
            is_same_batch: self.batch.is_none() || self.belongs_to_batch(&entry),
            is_same_command: entry.command.is_some() && entry.command == self.merging_command,
            is_updated: self.belongs_to_batch(&entry) && self.is_of_update(),
        })
    }

    /// Whether this invocation is an update, or collects the results of one.
    fn is_of_update(&self) -> bool {
        let was_update = |batch| self.state().journal.state().commands.get(batch).is_some_and(|it| it.is_update);
        self.is_update || self.merging_command.is_none() && self.batch.as_ref().is_some_and(was_update)
    }

    /// Whether the file at this canonical path has changed since the invocation started.
    pub(super) fn changed_since_start(&self, path: &Path) -> bool {
        FileStamp::current(path)
            .is_ok_and(|stamp| nanoseconds_of(stamp.last_change()) > on_clock_of(path, self.started_at))
    }

    /// Records new content for this canonical path in the journal, and then calls `change` to write it. In this order,
    /// a killed invocation never leaves an output that looks like one of the user's files.
    pub(super) fn put<T>(
        &self,
        path: &Path,
        content: Option<Object>,
        source: FileSource,
        is_new: bool,
        change: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        // An invocation that only saves new files need not read the journal.
        let before = if is_new { None } else { self.entry(path) };
        self.record(path, content, source, Vec::new());
        change()
            .inspect_err(|_| self.state().journal.record(path, before.map_or(JournalChange::Gone, JournalChange::Set)))
    }

    /// Creates a directory and any missing parents.
    pub(crate) fn make_dir(&self, dir: &Path) -> io::Result<()> {
        for made in self.files.create_dirs(dir)? {
            self.record(&made, None, FileSource::Written, Vec::new());
        }
        if self.is_update {
            self.mark_current(&canonical(dir));
        }
        Ok(())
    }

    /// Creates the directory at this canonical path, or else restricts it as the job's `mode` asks.
    pub(super) fn save_dir(&self, path: &Path, mode: u32) -> io::Result<()> {
        let exists = || path.symlink_metadata().is_ok_and(|found| found.is_dir());
        match (!exists()).then(|| self.files.create_dir_with_mode(path, mode)) {
            Some(Ok(())) => self.record(path, None, FileSource::Written, Vec::new()),
            // Another invocation may have created the directory first.
            Some(Err(error)) if !exists() => return Err(error),
            _ => {
                self.mark_current(path);
                self.files.restrict_dir(path, directory_limit(mode))?;
            }
        }
        Ok(())
    }

    /// Creates a symlink at this canonical path. It may replace another symlink, but nothing else.
    pub(super) fn save_link(&self, path: &Path, text: &[u8], bounds: &LinkBounds) -> io::Result<()> {
        let content = Object::of(text);
        let old = FileVersion::at(path);
        let is_own = old == FileVersion::Absent || self.earlier_output(path, old).is_some();
        if old == FileVersion::Link(content) {
            self.record_unchanged(path, content);
            return Ok(());
        }
        let _exit = delay_exit();
        self.put(
            path,
            Some(content),
            if is_own { FileSource::Written } else { FileSource::Found },
            old == FileVersion::Absent,
            || {
                if let FileVersion::Link(_) = old {
                    self.files.remove(path, old, OldVersionPolicy::Trash)?;
                }
                self.files.create_link(text, path, bounds)
            },
        )
    }

    /// Whether this output already exists at its destination. If so, its modification time is set as if it had been
    /// written, and `mode` computes its permissions from the current ones.
    pub(super) fn is_up_to_date(
        &self,
        destination: &Destination,
        file: &FileEntry,
        mode: impl FnOnce(u32) -> u32,
    ) -> bool {
        let path = &destination.path;
        let has_size = !destination.is_stream() && path.metadata().is_ok_and(|found| found.len() == file.content.size);
        let Some(found @ FileVersion::File(content, _)) = has_size.then(|| FileVersion::at(path)) else { return false };
        if content != file.content {
            return false;
        }
        let _: io::Result<()> = self.files.set_attributes(path, found, found.mode().map(mode), file.modified);
        self.record_unchanged(path, content);
        true
    }

    /// Records that the file at this canonical path already equals the output.
    pub(super) fn record_unchanged(&self, path: &Path, content: Object) {
        match self.entry(path) {
            Some(entry) if self.batch.is_none() => {
                self.state().journal.record(path, JournalChange::Set(JournalEntry { content: Some(content), ..entry }));
            }
            Some(entry) => self.record(path, Some(content), entry.source, entry.batches),
            None => self.record(path, Some(content), FileSource::Found, Vec::new()),
        }
    }

    /// Moves a complete file into place, as `> PATH` would. `written` is when the job wrote it, in Unix nanoseconds. An
    /// existing file that is not in the journal counts as edited by the user if it is newer than that.
    pub(super) fn install(&self, partial: PartialFile, written: Option<i64>) -> io::Result<()> {
        if partial.destination().is_stream() {
            return Ok(());
        }
        let path = &partial.destination().path.clone();
        let content = partial.content();
        let old = FileVersion::at(path);
        if old == FileVersion::Absent {
            let _exit = delay_exit();
            return self.put(path, Some(content), FileSource::Written, true, || {
                self.files.install(partial, old, OldVersionPolicy::Trash).map(drop)
            });
        }
        if old.content() == Some(content) {
            self.record_unchanged(path, content);
            return self.files.install(partial, old, OldVersionPolicy::Trash).map(drop);
        }
        check_writable(path)?;
        let found = FileStamp::at(path)?;
        let is_newer = |than: i64| found.modified_nanoseconds() > than;
        let entry = self.entry(path);
        let is_edited = match &entry {
            Some(entry) => entry.content != old.content(),
            // A file that is not in the journal may still be an output, saved from another directory or by an earlier
            // release. It counts as edited only if it was modified after this invocation started or the job wrote the
            // output. With `--update`, it always counts as edited.
            None => self.is_update || is_newer(on_clock_of(path, self.started_at.min(written.unwrap_or(i64::MAX)))),
        };
        let source = entry.as_ref().map(|entry| entry.source);
        let is_output = !is_edited && source == Some(FileSource::Written);
        let is_reverted = is_output
            && written.is_some_and(|written| written > i64::MIN && is_newer(written))
            && !(self.is_update && entry.is_some_and(|it| self.belongs_to_batch(&it)));
        let retention = if is_edited && found.size > 0 {
            OldVersionPolicy::Beside("edited")
        } else if is_output && !is_reverted {
            OldVersionPolicy::Output
        } else {
            OldVersionPolicy::Trash
        };
        let source = if source == Some(FileSource::Input) { FileSource::Input } else { FileSource::Written };
        let exit = delay_exit();
        let kept = self.put(path, Some(content), source, false, || self.files.install(partial, old, retention))?;
        drop(exit);
        self.state().reverted.extend(is_reverted.then(|| path.clone()));
        self.report_if_set_aside(path, kept, retention);
        Ok(())
    }

    /// Tells the user where their edited file was moved when an output replaced it.
    pub(super) fn report_if_set_aside(&self, path: &Path, kept: Option<PathBuf>, retention: OldVersionPolicy) {
        if let (Some(aside), OldVersionPolicy::Beside(_)) = (kept, retention) {
            self.state().set_aside.push(aside.display().to_string());
            note(&format!("an output replaces {path:?}; your version is set aside as {aside:?}"));
        }
    }

    /// Renames a file or directory to a hidden name beside it, and returns the new path.
    pub(crate) fn set_aside(&self, path: &Path, label: &'static str) -> io::Result<PathBuf> {
        let path = &canonical_parent(path);
        let aside = self.files.remove(path, FileVersion::at(path), OldVersionPolicy::Beside(label))?;
        self.state().set_aside.push(aside.display().to_string());
        Ok(aside)
    }

    /// Updates the journal after an undo, so that a restored file does not count as an edited output.
    pub(crate) fn record_restored(&self, report: &UndoReport) {
        for restored in &report.restored {
            let Some(entry) = self.entry(&restored.path) else { continue };
            let content = restored.version.content();
            let entry = JournalEntry { content, inherited: entry.inherited.and(content), ..entry };
            self.state().journal.record(
                &restored.path,
                if restored.is_output { JournalChange::Set(entry) } else { JournalChange::Gone },
            );
        }
    }

    /// Calls `add` to record a guest's changes for the [warning](SavedOutputs::take_guest_warning).
    pub(super) fn record_guest_changes(&self, add: impl FnOnce(&mut GuestChanges)) {
        add(&mut self.state().guests);
    }

    /// The warning about what guests have changed since the last call, if one is due.
    pub(crate) fn take_guest_warning(&self) -> Option<String> {
        let undo = self.files.undo_command().map(|command| format!("; `{PROGRAM} {command}` undoes the run"));
        std::mem::take(&mut self.state().guests).warning(&undo.unwrap_or_default())
    }

    /// Tells the user what guests changed, what the invocation reverted, and how large the trash has grown.
    /// Call this when the invocation finishes.
    pub(crate) fn report(&self) {
        self.files.free_space(false);
        self.take_guest_warning().iter().for_each(|text| warn(text));
        let undo = self.files.undo_command().map(|command| format!("; `{PROGRAM} {command}` brings them back"));
        let undo = undo.unwrap_or_else(|| format!("; `{PROGRAM} trash ls` shows where they are"));
        let reverted = std::mem::take(&mut self.state().reverted);
        if !reverted.is_empty() {
            note(&format!("older outputs have replaced the newer results in {}{undo}", format_paths(&reverted)));
        }
        if let size @ 1.. = self.files.trash_on_full_disks() {
            note(&format!(
                "the disk is short of space, and the trash holds {} of old versions on it; `{PROGRAM} trash empty` \
                 frees that space, but they can then no longer be restored",
                bytes_text(size)
            ));
        } else if self.files.trashed_bytes() >= MEASURE_THRESHOLD
            && let size @ LARGE_TRASH_BYTES.. = trash::size()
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

    /// Records the destinations of the job with this key. Call it before submitting the job.
    pub(crate) fn expect_job(&self, key: &str, paths: &[PathBuf], kind: OutputKind) {
        let key = Some(key.to_owned());
        self.record_unsaved(paths, &PostponedOutput { key, kind, stage: OutputStage::Expected, ..Default::default() });
    }

    /// Records the `--output` paths of an earlier job that this run keeps.
    pub(crate) fn expect_kept(&self, job: &JobId, paths: &[PathBuf]) {
        let stage = OutputStage::Expected;
        self.record_unsaved(paths, &PostponedOutput { job: job.to_string(), stage, ..Default::default() });
    }

    /// Records that each job of this run gets a folder in `dir`.
    pub(crate) fn expect_folders(&self, dir: &Path) {
        self.state().folders = Some(canonical(dir));
        let key = if self.is_update { None } else { self.files.run_id() };
        let kind = OutputKind::Folders;
        let stage = OutputStage::Expected;
        let batch = self.batch.clone();
        self.record_unsaved(&[dir.to_owned()], &PostponedOutput { key, kind, stage, batch, ..Default::default() });
    }

    /// Leaves the paths of a failed or detached job's `--output` as they are, and records them for a later invocation.
    pub(crate) fn postpone(&self, job: &JobId, paths: &[PathBuf]) {
        self.record_unsaved(paths, &PostponedOutput { job: job.to_string(), ..Default::default() });
        self.record_postponed();
    }

    /// Records that some outputs of the batch are unknown, because a job has failed or is collected later.
    pub(super) fn record_postponed(&self) {
        self.state().has_postponed = true;
    }

    /// Calls `save` for a job's `--output` paths. They count as unsaved unless it returns true.
    pub(crate) fn saving(
        &self,
        job: &JobId,
        paths: &[PathBuf],
        save: impl FnOnce() -> io::Result<bool>,
    ) -> io::Result<bool> {
        let stage = OutputStage::Saving;
        self.record_unsaved(paths, &PostponedOutput { job: job.to_string(), stage, ..Default::default() });
        // Resolve the paths first, because an output may be a symlink.
        let recorded = Vec::from_iter(paths.iter().filter(|path| !is_dash(path)).map(|path| canonical(path)));
        let is_saved = save()?;
        if is_saved {
            recorded.iter().for_each(|path| self.state().journal.record(path, JournalChange::Settled));
        }
        Ok(is_saved)
    }

    /// Records that nothing is left to save at this destination.
    pub(crate) fn settle(&self, typed: &Path, kind: OutputKind) {
        let path = self.unsaved_path(typed, kind);
        self.state().journal.record(&path, JournalChange::Settled);
    }

    /// Records whether the run or job with this id is undone. No later invocation saves the rest of an undone one.
    pub(crate) fn set_undone(&self, id: &str, is_undone: bool) {
        self.state().journal.record(Path::new(""), JournalChange::Undone(id.to_owned(), is_undone));
    }

    /// The path under which a destination is recorded. Several runs may share a directory, but an update replaces the
    /// earlier ones of its batch.
    fn unsaved_path(&self, typed: &Path, kind: OutputKind) -> PathBuf {
        let owner = match kind {
            OutputKind::Named => return canonical(typed),
            OutputKind::Folders if self.is_update => self.batch.clone(),
            _ => self.earlier_run.clone().or_else(|| self.files.run_id()),
        };
        canonical(typed).join(format!(".run-{}", owner.unwrap_or_default()))
    }

    fn record_unsaved(&self, paths: &[PathBuf], output: &PostponedOutput) {
        self.record_command();
        for typed in paths.iter().filter(|path| !is_dash(path)) {
            let path = self.unsaved_path(typed, output.kind);
            let output_dir = self.output_dir_of(&path).into();
            let unsaved =
                PostponedOutput { path: typed.into(), output_dir, run: self.files.run_id(), ..output.clone() };
            self.state().journal.record(&path, JournalChange::Unsaved(unsaved));
        }
    }

    /// Records that a retry has sent these versions of files, so that the outputs of its jobs may replace them.
    pub(super) fn accept_repaired(&self, files: impl Iterator<Item = (PathBuf, Object)>) {
        let journal = &mut self.state().journal;
        for (path, content) in files {
            let state = journal.state();
            let unsaved = path.ancestors().find_map(|top| Some((top, state.unsaved.get(top)?.clone())));
            if let (Some((top, unsaved)), Some(entry)) = (unsaved, state.entries.get(&path).cloned()) {
                let entry = JournalEntry { content: Some(content), source: FileSource::Input, ..entry };
                journal.record(&path, JournalChange::Set(entry));
                journal.record(top, JournalChange::Unsaved(unsaved));
            }
        }
    }

    /// Counts the files that earlier runs saved for the batch, and that it no longer has. Call it once an update has
    /// saved all its outputs. The folders of jobs are counted with the results.
    pub(crate) fn report_leftovers(&self) {
        let SavedOutputsState { journal, current, has_postponed, folders, .. } = &mut *self.state();
        if !self.is_update || *has_postponed {
            return;
        }
        let is_leftover = |(path, entry): &(&PathBuf, &JournalEntry)| {
            entry.content.is_some()
                && self.belongs_to_batch(entry)
                && self.is_in_output_dirs(entry)
                && !current.contains(*path)
                && !folders.as_ref().is_some_and(|dir| path.starts_with(dir))
                && !path.iter().any(|part| part == CONFLICTS_DIR)
                && path.symlink_metadata().is_ok()
        };
        let paths = Vec::from_iter(journal.state().entries.iter().filter(is_leftover).map(|(path, _)| path));
        if !paths.is_empty() {
            let count = counted(paths.len() as u64, "earlier output");
            note(&format!("left {count} in place that the batch no longer has: {}", format_paths(paths)));
        }
    }

    /// During an update, lets an unedited file or link of the batch give way to an output of another type.
    pub(crate) fn clear_path(&self, path: &Path, is_right_kind: fn(&fs::Metadata) -> bool) -> io::Result<()> {
        let is_in_the_way = |found: fs::Metadata| !is_right_kind(&found) && !found.is_dir();
        if self.is_update
            && path.symlink_metadata().is_ok_and(is_in_the_way)
            && self.is_of_named_batch(&canonical_parent(path))
        {
            self.remove_unedited(&canonical_parent(path))?;
        }
        Ok(())
    }

    /// Removes the folder of a job whose outputs are now saved elsewhere, because it has run again or was merged. A
    /// folder that is not in the journal is set aside instead.
    pub(crate) fn remove_folder(&self, folder: &Path) -> io::Result<()> {
        // The folder was saved by release 0.3.0 or from another directory, so there is no way to tell whether the user
        // edited it.
        if !self.has_created(folder) && folder.join("exit").exists() {
            let aside = self.set_aside(folder, "outdated")?;
            note(&format!("{folder:?} belongs to a job that another has replaced, and is set aside as {aside:?}"));
            return Ok(());
        }
        self.remove_unedited(&canonical(folder))
    }

    /// Moves the saved outputs at or below `top` to the trash, unless the user has edited, protected or sent them, or
    /// another batch has them too. Their journal entries stay, so that restored files are recognised as outputs.
    fn remove_unedited(&self, top: &Path) -> io::Result<()> {
        let SavedOutputsState { journal, inputs, current, .. } = &mut *self.state();
        for (path, entry) in at_or_below(&journal.state().entries, top).into_iter().rev() {
            let is_used = current.contains(&path)
                || inputs.contains_key(&path)
                || entry.batches.iter().any(|batch| Some(batch) != self.batch.as_ref());
            // Through a new symlink, the path leads to a copy that the user has made or moved.
            if is_used || entry.source != FileSource::Written || canonical_parent(&path) != path {
                continue;
            }
            match FileVersion::at(&path) {
                FileVersion::Directory if entry.content.is_none() => {
                    let is_empty = fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_none());
                    if is_empty && self.files.remove_dir(&path).is_ok() {
                        journal.record(&path, JournalChange::Gone);
                    }
                }
                found if found.content().is_none() || found.content() != entry.content => {}
                FileVersion::File(..) if is_write_protected(&path) => {}
                found => {
                    let failed = |error| io::Error::other(format!("cannot replace the old output {path:?}: {error}"));
                    self.files.remove(&path, found, OldVersionPolicy::Output).map_err(failed)?;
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

/// Converts a time in Unix nanoseconds from this machine's clock to the one that sets the timestamps of `file`.
fn on_clock_of(file: &Path, time: i64) -> i64 {
    let Some(dir) = file.parent().filter(|dir| mutirao_os::is_on_network(dir)) else { return time };
    time.saturating_add(nanoseconds_of(mutirao_os::disk_time(dir)) - nanoseconds_of(SystemTime::now()))
}
