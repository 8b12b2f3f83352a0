//! Appends a job's *part* to a file in place, so that a program that has the file open keeps working, and cuts it out
//! again. Whatever others have appended stays.
//!
//! A file's content does not show whose part it has, because jobs may append equal lines. So each such file has a
//! *ledger* of JSON lines in the state directory, which says where the parts are. Commands hold its lock while they
//! change the file. A part is recorded before it is written, so a reader must compare the ledger with the disk.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use mutirao_files::local::set_modified;
use mutirao_files::{Object, ObjectHasher};
use mutirao_os::{FileStamp, is_write_protected};
use serde::{Deserialize, Serialize};

use super::directory::{DirEntry, OpenOptions};
use super::log::{AppendedPart, FileChange, InPlaceChange, UndoLogLine};
use super::records::journal_of;
use super::{
    Destination, FileVersion, OldVersionPolicy, PartialFile, UserFiles, canonical, locked, open_for_change, trash,
};
use crate::json_lines::{self, Journal};

/// A part of up to this size is appended with one write, so that no other writer's lines get into it.
const MAX_WRITE_BYTES: u64 = 64 << 20;

#[derive(Deserialize, Serialize)]
enum LedgerLine {
    /// The part is about to be appended to a file with this content.
    Placed(AppendedPart, Object),
    /// These parts, in the order of the file, were cut out.
    Cut(Vec<AppendedPart>),
}

/// What has become of a job's part.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum PartState {
    /// It starts at this offset.
    Present(u64),
    /// It was cut out, or the file is missing or as it was before.
    Gone,
    /// The file was edited, and may have the part somewhere else.
    Edited,
}

/// The parts that jobs have appended to one file.
pub(crate) struct AppendedParts {
    path: PathBuf,
    /// The part of each job. `None` if it was cut out.
    parts: HashMap<String, Option<AppendedPart>>,
    /// The contents to which parts were appended.
    starts: HashSet<Object>,
}

impl AppendedParts {
    /// Reads the ledger of a canonical path, for commands in the current directory.
    pub(crate) fn of(path: &Path) -> AppendedParts {
        AppendedParts::read(&canonical(Path::new(".")), path)
    }

    /// The state and the content of one job's part in the file at a canonical path, whose version is `found`.
    pub(crate) fn find(path: &Path, job: &str, found: FileVersion) -> Option<(PartState, Object)> {
        let ledger = ledger_path(&canonical(Path::new(".")), path).and_then(fs::read).ok()?;
        let known = AppendedParts::replay_for(job, path, &ledger);
        let part = known.parts.get(job)?.as_ref()?;
        Some((known.look_for(part, found), part.content))
    }

    /// Like [`AppendedParts::replay`], but spares each new job of a large batch the parsing of all the others' lines.
    fn replay_for(job: &str, path: &Path, ledger: &[u8]) -> AppendedParts {
        let is_recorded = memchr::memmem::find(ledger, job.as_bytes()).is_some();
        AppendedParts::replay(path, if is_recorded { ledger } else { &[] })
    }

    pub(super) fn read(directory: &Path, path: &Path) -> AppendedParts {
        AppendedParts::replay(path, &ledger_path(directory, path).and_then(fs::read).unwrap_or_default())
    }

    fn replay(path: &Path, ledger: &[u8]) -> AppendedParts {
        let mut live = Vec::<AppendedPart>::new();
        let mut parts = HashMap::new();
        let mut starts = HashSet::new();
        for line in json_lines::read(ledger).map_while(Result::ok) {
            match line {
                LedgerLine::Placed(part, before) => {
                    // The file was shortened, or the write has not happened, if an earlier part reaches this far.
                    while live.pop_if(|earlier| earlier.end() > part.at).is_some() {}
                    parts.remove(&part.job);
                    starts.insert(before);
                    live.push(part);
                }
                LedgerLine::Cut(cut) => {
                    parts.extend(cut.iter().map(|part| (part.job.clone(), None)));
                    live.retain(|part| !parts.contains_key(&part.job));
                    let mut cut = cut.iter().peekable();
                    let mut shift = 0;
                    for part in &mut live {
                        while let Some(earlier) = cut.next_if(|earlier| earlier.at < part.at) {
                            shift += earlier.content.size;
                        }
                        part.at = part.at.saturating_sub(shift);
                    }
                }
            }
        }
        parts.extend(live.into_iter().map(|part| (part.job.clone(), Some(part))));
        AppendedParts { path: path.to_owned(), parts, starts }
    }

    /// The state of a job's part in the file, whose version is `found`. `None` if the ledger knows of none.
    pub(crate) fn state(&self, job: &str, found: FileVersion) -> Option<PartState> {
        Some(self.parts.get(job)?.as_ref().map_or(PartState::Gone, |part| self.look_for(part, found)))
    }

    /// Like [`AppendedParts::state`], for a part in an undo log, which outlasts a replacement of the file.
    pub(super) fn state_of_logged(&self, part: &AppendedPart, found: FileVersion) -> PartState {
        match self.parts.get(&part.job) {
            Some(None) => PartState::Gone,
            Some(Some(moved)) if moved.content == part.content => self.look_for(moved, found),
            _ => self.look_for(part, found),
        }
    }

    fn look_for(&self, part: &AppendedPart, found: FileVersion) -> PartState {
        let is_earlier = |content: Object| content.size <= part.at && self.starts.contains(&content);
        if File::open(&self.path).is_ok_and(|file| part.is_in(&file)) {
            PartState::Present(part.at)
        } else if found == FileVersion::Absent || found.content().is_some_and(is_earlier) {
            PartState::Gone
        } else {
            PartState::Edited
        }
    }
}

impl AppendedPart {
    fn end(&self) -> u64 {
        self.at + self.content.size
    }

    fn is_in(&self, file: &File) -> bool {
        hash_range(file, self.at, self.content.size).is_ok_and(|found| found == self.content)
    }
}

/// A locked ledger. `None` if the state directory cannot be written.
struct Ledger(Option<Journal>);

impl Ledger {
    /// Returns the ledger with its content.
    fn lock(directory: &Path, path: &Path) -> (Ledger, Vec<u8>) {
        let mut content = Vec::new();
        let mut open = |ledger: PathBuf| {
            // Each job of a batch may have a file of its own.
            static HAS_EXPIRED: AtomicBool = AtomicBool::new(false);
            if !ledger.exists() && !HAS_EXPIRED.swap(true, Ordering::Relaxed) {
                for other in ledger.parent().into_iter().flat_map(fs::read_dir).flatten().flatten() {
                    let _: io::Result<bool> = json_lines::expire(&other.path(), trash::LIFETIME);
                }
            }
            let mut journal = Journal::open(&ledger)?;
            // Some network file systems have no locks.
            let _: io::Result<()> = journal.0.lock();
            journal.0.read_to_end(&mut content).map(|_| journal)
        };
        (Ledger(ledger_path(directory, path).and_then(&mut open).ok()), content)
    }

    fn add(&mut self, line: &LedgerLine) -> io::Result<()> {
        self.0.as_mut().map_or(Ok(()), |journal| journal.append(line))
    }
}

impl UserFiles {
    /// Appends what the file `source` has after its first `from` bytes, as the part of this handle's job, unless an
    /// earlier command has done so. Returns the file's new version.
    pub(crate) fn append(&self, path: &Path, source: &Path, from: u64) -> io::Result<FileVersion> {
        let source = DirEntry::at(source)?.read()?;
        let content = hash_range(&source, from, source.metadata()?.len().saturating_sub(from))?;
        self.append_part(path, &source, &AppendedPart { job: self.job.clone().unwrap_or_default(), at: from, content })
    }

    /// Like [`UserFiles::install`], but appends the content to an empty file, so that it can be cut out again after
    /// other parts have joined it.
    pub(crate) fn install_as_part(
        &self,
        part: PartialFile,
        old: FileVersion,
        retention: OldVersionPolicy,
    ) -> io::Result<Option<PathBuf>> {
        let source = part.hidden().ok_or(ErrorKind::NotFound)?;
        let stamp = FileStamp::at(source)?;
        if stamp.mode & 0o200 == 0 {
            return self.install(part, old, retention);
        }
        let path = &part.destination().path;
        let mut empty = self.begin(Destination::at(path.clone(), "empty"), 0)?;
        empty.complete(None, |_, _| stamp.mode)?;
        let kept = self.install(empty, old, retention)?;
        self.append(path, source, 0)?;
        set_modified(&open_for_change(path)?.open(OpenOptions::new().write(true))?, stamp.modified_nanoseconds());
        Ok(kept)
    }

    /// Appends the part that is in `source`.
    fn append_part(&self, path: &Path, source: &File, part: &AppendedPart) -> io::Result<FileVersion> {
        let (mut ledger, recorded) = Ledger::lock(&self.directory(), path);
        let mut file = open_for_change(path)?.open(OpenOptions::new().read(true).append(true))?;
        let before = FileStamp::of(&file.metadata()?);
        let mut earlier = AppendedParts::replay_for(&part.job, path, &recorded);
        let mut written = 0;
        if let Some(earlier) = earlier.parts.remove(&part.job).flatten().filter(|it| it.content == part.content) {
            if earlier.is_in(&file) {
                return Ok(FileVersion::at(path));
            }
            // A killed command may have left the start of the part.
            let size = before.size.saturating_sub(earlier.at);
            if size < part.content.size && hash_range(&file, earlier.at, size)? == hash_range(source, part.at, size)? {
                written = size;
            }
        }
        let mut placed = AppendedPart { at: before.size - written, ..part.clone() };
        let mut hasher = ObjectHasher::new();
        io::copy(&mut range(&file, 0, placed.at)?, &mut hasher)?;
        let old = hasher.clone().finish();
        io::copy(&mut range(source, part.at, part.content.size)?, &mut hasher)?;
        let new = FileVersion::File(hasher.finish(), before.mode);
        let line = UndoLogLine::Change(FileChange {
            modified: Some(before.modified_nanoseconds()),
            job: self.job.clone(),
            in_place: Some(InPlaceChange::Append(placed.clone())),
            ..FileChange::new(path, FileVersion::File(old, before.mode), new)
        });
        locked(&self.recorder).append(&line)?;
        ledger.add(&LedgerLine::Placed(placed.clone(), old))?;
        if let Err(error) = write_whole(range(source, part.at + written, part.content.size - written)?, &file) {
            // On a full disk, the start of the part is taken back, unless somebody else has written since.
            let size = file.metadata()?.len().saturating_sub(placed.at).min(part.content.size);
            if hash_range(&file, placed.at, u64::MAX)? == hash_range(source, part.at, size)? {
                open_for_change(path)?.open(OpenOptions::new().write(true))?.set_len(placed.at)?;
            }
            return Err(error);
        }
        self.record_done(line);
        // Another writer may have got in first.
        let at = file.stream_position()?.saturating_sub(part.content.size);
        if std::mem::replace(&mut placed.at, at) != at {
            ledger.add(&LedgerLine::Placed(placed, old))?;
        }
        Ok(new)
    }

    /// Reverts these in-place changes of the file at `path`, oldest first: it cuts out the parts that were appended, and
    /// appends those that were cut. Returns the new version, or `None` if nothing was to do.
    pub(super) fn revert_in_place(
        &self,
        path: &Path,
        changes: &[&FileChange],
    ) -> Result<Option<FileVersion>, InPlaceFailure> {
        let (mut ledger, recorded) = Ledger::lock(&self.directory(), path);
        let known = AppendedParts::replay(path, &recorded);
        let found = FileVersion::at(path);
        let mut to_cut = Vec::new();
        for part in changes.iter().filter_map(|change| change.appended()) {
            match known.state_of_logged(part, found) {
                PartState::Present(at) => to_cut.push(AppendedPart { at, ..part.clone() }),
                PartState::Gone => {}
                PartState::Edited => return Err(InPlaceFailure::Edited),
            }
        }
        // An append that was logged and not made has the place of the next one.
        to_cut.reverse();
        to_cut.sort_by_key(|part| part.at);
        to_cut.dedup_by(|next, previous| next.at < previous.end());
        if is_write_protected(path) && !to_cut.is_empty() {
            return Err(InPlaceFailure::Edited);
        }
        if !to_cut.is_empty() {
            self.cut(path, &to_cut)?;
            ledger.add(&LedgerLine::Cut(to_cut))?;
        }
        drop(ledger);
        let appended = HashSet::<&str>::from_iter(changes.iter().filter_map(|it| Some(it.appended()?.job.as_str())));
        for change in changes.iter().rev() {
            let Some(InPlaceChange::Cut(parts)) = &change.in_place else { continue };
            for part in parts.iter().filter(|part| !appended.contains(part.job.as_str())) {
                let kept = change.kept.as_ref().and_then(|kept| trash::locate(kept).ok()?.read().ok());
                let in_kept = AppendedPart { at: part.at - parts[0].at, ..part.clone() };
                let kept = kept.filter(|kept| in_kept.is_in(kept)).ok_or(InPlaceFailure::Lost)?;
                self.append_part(path, &kept, &in_kept)?;
            }
        }
        let now = FileVersion::at(path);
        if now == found {
            return Ok(None);
        }
        if let Some(modified) = changes.iter().find(|change| change.old.matches(now)).and_then(|it| it.modified) {
            set_modified(&open_for_change(path)?.open(OpenOptions::new().write(true))?, modified);
        }
        Ok(Some(now))
    }

    /// Cuts out these parts, which are in the order of the file. The trash gets the end of the file, from the first one.
    fn cut(&self, path: &Path, parts: &[AppendedPart]) -> io::Result<()> {
        let start = parts[0].at;
        let file = open_for_change(path)?.open(OpenOptions::new().read(true).write(true))?;
        let before = FileStamp::of(&file.metadata()?);
        // The offset and size of what follows each part, in a file of this size.
        let gaps = |size: u64| {
            let ends = parts.iter().skip(1).map(|next| next.at).chain([size]);
            parts.iter().zip(ends).map(|(part, end)| (part.end(), end.saturating_sub(part.end())))
        };
        let mut hasher = ObjectHasher::new();
        for (at, size) in [(0, start)].into_iter().chain(gaps(before.size)) {
            io::copy(&mut range(&file, at, size)?, &mut hasher)?;
        }
        let [old, new] =
            [hash_range(&file, 0, before.size)?, hasher.finish()].map(|it| FileVersion::File(it, before.mode));
        let change =
            FileChange { in_place: Some(InPlaceChange::Cut(parts.to_vec())), ..FileChange::new(path, old, new) };
        let step = |entry: &DirEntry, kept: &DirEntry| {
            let mut kept = kept.open(OpenOptions::new().read(true).write(true).create_new(true))?;
            let appender = entry.open(OpenOptions::new().append(true))?;
            // The copy goes up to the present end, so that it has what a running program has just written.
            let size = start + io::copy(&mut range(&file, start, u64::MAX)?, &mut kept)?;
            file.set_len(start)?;
            gaps(size).try_for_each(|(at, size)| write_whole(range(&kept, at - start, size)?, &appender))
        };
        self.move_old_version(change, OldVersionPolicy::Trash, &step).map(drop)
    }

    pub(super) fn directory(&self) -> PathBuf {
        locked(&self.recorder).header.directory.0.clone()
    }
}

/// Why in-place changes were not reverted.
pub(super) enum InPlaceFailure {
    Edited,
    /// A part that was cut is no longer in the trash.
    Lost,
    Failed(io::Error),
}

impl From<io::Error> for InPlaceFailure {
    fn from(error: io::Error) -> InPlaceFailure {
        if error.kind() == ErrorKind::NotFound { InPlaceFailure::Lost } else { InPlaceFailure::Failed(error) }
    }
}

/// The name is that of the path below `directory`, so that a renamed project keeps its ledgers.
fn ledger_path(directory: &Path, path: &Path) -> io::Result<PathBuf> {
    let name = json_lines::name_for(path.strip_prefix(directory).unwrap_or(path));
    Ok(journal_of(directory)?.with_extension("appends").join(name))
}

/// At most `size` bytes of a file, from the offset `at`.
fn range(mut file: &File, at: u64, size: u64) -> io::Result<io::Take<&File>> {
    file.seek(SeekFrom::Start(at))?;
    Ok(file.take(size))
}

fn hash_range(file: &File, at: u64, size: u64) -> io::Result<Object> {
    let mut hasher = ObjectHasher::new();
    io::copy(&mut range(file, at, size)?, &mut hasher)?;
    Ok(hasher.finish())
}

fn write_whole(mut from: impl Read, mut to: &File) -> io::Result<()> {
    let mut bytes = Vec::new();
    while from.by_ref().take(MAX_WRITE_BYTES).read_to_end(&mut bytes)? > 0 {
        to.write_all(&bytes)?;
        bytes.clear();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The offsets of the parts of the jobs `a`, `b` and `c`, which each have two bytes.
    fn offsets(lines: &[LedgerLine]) -> [Option<u64>; 3] {
        let known = AppendedParts::replay(Path::new(""), &json_lines::lines(lines.iter()).unwrap());
        ["a", "b", "c"].map(|job| Some(known.parts.get(job)?.as_ref()?.at))
    }

    #[test]
    fn a_ledger_follows_parts_through_cuts_and_forgets_those_that_were_written_over() {
        let part = |job: &str, at| AppendedPart { job: job.to_owned(), at, content: Object::of(b"x\n") };
        let placed = |job, at| LedgerLine::Placed(part(job, at), Object::of(b""));
        let cut = LedgerLine::Cut(vec![part("b", 3)]);
        assert_eq!(offsets(&[placed("a", 1), placed("b", 3), placed("c", 9), cut]), [Some(1), None, Some(7)]);
        assert_eq!(offsets(&[placed("a", 1), placed("b", 3), placed("c", 3)]), [Some(1), None, Some(3)]);
        assert_eq!(offsets(&[placed("a", 1), placed("a", 8)]), [Some(8), None, None]);
    }
}
