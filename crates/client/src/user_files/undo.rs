//! Reverts logged changes. It needs no master, and can be repeated after an interruption.
//!
//! A path is restored only if it still has what the command left there, or nothing. What is there goes to the trash
//! like any replaced file, so an undo can be reverted too. All removals come before the first restoration, because a
//! renamed file is kept only under its new name, and because a disk may not tell the two names apart.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use mutirao_files::local::set_mode;

use super::log::{Action, Change, Header, Line, Log};
use super::{Listings, Retention, UserFiles, Version, delay_exit, locked, partial, real, trash};

/// Whose changes are reverted.
#[derive(Clone, Copy)]
pub enum Target<'a> {
    /// The name of a batch, and how many of its latest runs in this directory.
    Batch(&'a str, usize),
    Job(&'a str),
}

/// Why nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum UndoError {
    /// With another directory that has a log of the target, if there is one.
    #[error("there is no record of it in this directory")]
    NoRecord(Option<PathBuf>),
    #[error("a command that saves its files is still running; stop that first")]
    Running,
    #[error("cannot read the undo log: {0}")]
    Log(#[from] io::Error),
}

/// A path that has its earlier version again.
pub struct Restored {
    pub path: PathBuf,
    pub version: Version,
    /// Whether that version is one of our own outputs.
    pub is_output: bool,
}

/// What an undo has done, and what it could not do.
#[derive(Default)]
pub struct Report {
    pub restored: Vec<Restored>,
    /// The files and links that did not exist before.
    pub removed: Vec<PathBuf>,
    /// These were changed since, and stay as they are.
    pub edited: Vec<PathBuf>,
    /// Their earlier versions are no longer kept.
    pub lost: Vec<PathBuf>,
    pub failed: Vec<(PathBuf, io::Error)>,
    /// Whether the jobs wrote to the user's directory themselves, which no log covers.
    pub ran_in_shared_directory: bool,
    /// Whether the batch has earlier runs in this directory.
    pub has_earlier_runs: bool,
}

impl Report {
    /// Whether every path is as it was before.
    pub fn is_complete(&self) -> bool {
        self.edited.is_empty() && self.lost.is_empty() && self.failed.is_empty() && !self.ran_in_shared_directory
    }
}

/// Reverts the changes that commands in the current directory have made for the target. `is_redo`: reverts its undo.
pub fn undo(target: Target<'_>, is_redo: bool) -> Result<Report, UndoError> {
    let directory = real(Path::new("."));
    let logs = Log::all_of(&directory);
    let (batch, job) = match target {
        Target::Batch(name, _) => (Some(name.to_owned()), None),
        Target::Job(id) => (None, Some(id.to_owned())),
    };
    let (mut chosen, has_earlier_runs) = choose(&logs, target)?;
    let Some(latest) = chosen.last().map(|log| log.id()) else {
        let is_of_target = |log: &Log| choose(std::slice::from_ref(log), target).is_ok_and(|(it, _)| !it.is_empty());
        return Err(UndoError::NoRecord(
            Log::all(&directory).into_iter().rfind(is_of_target).map(|it| it.header.directory.0),
        ));
    };
    let is_reversal = |log: &&Log| matches!(log.header.action, Action::Undo { .. } | Action::Redo);
    let reversals = Vec::from_iter(logs.iter().filter(is_reversal).filter(|log| log.id() > chosen[0].id()));
    let undo = Action::Undo { job: job.clone() };
    if is_redo {
        let is_own = |log: &&Log| log.id() > latest && log.header.batch == batch && log.header.action == undo;
        chosen = reversals.iter().copied().filter(is_own).collect();
    }
    let is_running =
        |error: io::Error| if error.kind() == ErrorKind::WouldBlock { UndoError::Running } else { error.into() };
    let _locks = chosen.iter().map(|log| log.lock().map_err(is_running)).collect::<Result<Vec<File>, _>>()?;
    let mut changes = Vec::new();
    for log in &chosen {
        changes.extend(changes_to_revert(log, if is_redo { None } else { job.as_deref() })?);
    }
    // An earlier undo may have moved a version that is wanted now.
    let mut moved = Vec::new();
    for log in reversals {
        moved.extend(log.changes()?);
    }
    let action = if is_redo { Action::Redo } else { undo };
    let files = UserFiles::with_header(Header { directory: directory.as_path().into(), batch, action });
    let is_shared = |log: &&Log| matches!(log.header.action, Action::Run { is_shared: true, .. });
    Ok(Report {
        has_earlier_runs,
        ran_in_shared_directory: chosen.iter().any(is_shared),
        ..revert(&files, &changes, &moved)
    })
}

/// The logs of the target's latest runs, oldest first, and whether it has earlier ones.
fn choose<'a>(logs: &'a [Log], target: Target<'_>) -> io::Result<(Vec<&'a Log>, bool)> {
    let logs = logs.iter().filter(|log| matches!(log.header.action, Action::Run { .. } | Action::Save));
    let mut chosen = Vec::new();
    // The ids of the runs that are chosen, and of those that they continue.
    let mut runs = HashSet::new();
    let mut count = 0;
    for log in logs.rev() {
        let id = if let Action::Run { id, .. } = &log.header.action { Some(id) } else { None };
        let is_continued = id.is_some_and(|id| runs.contains(id));
        let (is_of_target, wanted) = match target {
            Target::Batch(name, wanted) => (is_continued || log.header.batch.as_deref() == Some(name), wanted),
            Target::Job(job) => (log.changes()?.iter().any(|change| change.job.as_deref() == Some(job)), usize::MAX),
        };
        if !is_of_target {
            continue;
        }
        if !is_continued && count >= wanted {
            chosen.reverse();
            return Ok((chosen, true));
        }
        count += usize::from(id.is_some() && !is_continued);
        runs.extend(id.cloned());
        runs.extend(
            log.lines()?.into_iter().filter_map(|it| if let Line::Continues(id) = it { Some(id) } else { None }),
        );
        chosen.push(log);
    }
    chosen.reverse();
    Ok((chosen, false))
}

/// The changes in a log, or only those for a job. Also deletes the partial downloads that its command has left.
fn changes_to_revert(log: &Log, job: Option<&str>) -> io::Result<Vec<Change>> {
    let mut changes = Vec::new();
    for line in log.lines()? {
        match line {
            Line::Change(change) => changes.push(change),
            Line::Downloads(dir) if job.is_none() => partial::remove_abandoned(&dir, Duration::ZERO),
            _ => {}
        }
    }
    // The directories for a single job are made before it has an id.
    if job.is_some() && changes.iter().any(|change| change.job.is_some() && change.job.as_deref() != job) {
        changes.retain(|change| change.job.as_deref() == job);
    }
    Ok(changes)
}

/// Reverts what a killed command has done for a job. `None` if that command still runs, or its log is gone.
pub fn roll_back_killed(log_id: &str, job: &str) -> Option<Report> {
    let log = Log::all_of(&real(Path::new("."))).into_iter().find(|log| log.id() == log_id)?;
    let file = log.lock().ok()?;
    let mut changes = changes_to_revert(&log, None).ok()?;
    let files = UserFiles { job: Some(job.to_owned()), ..UserFiles::with_header(log.header.clone()) };
    let mut recorder = locked(&files.recorder);
    log_id.clone_into(&mut recorder.id);
    recorder.log = Some(file);
    let number_of = |change: &Change| change.kept.as_ref()?.file_name()?.to_str()?.split_once('-')?.0.parse().ok();
    recorder.count = changes.iter().filter_map(number_of).max().unwrap_or(0);
    drop(recorder);
    changes.retain(|change| change.job.as_deref() == Some(job));
    Some(revert(&files, &changes, &[]))
}

impl UserFiles {
    /// Reverts what this handle of a job has changed. The caller must not hold [`delay_exit`].
    pub fn roll_back(&self) -> Report {
        let report = revert(self, &self.changes(), &[]);
        locked(&self.done).clear();
        report
    }
}

/// What must happen to one path.
struct Reversal<'a> {
    found: Version,
    /// The earliest change that is reverted. Its old version is wanted.
    change: &'a Change,
}

/// Where the wanted versions are, by their contents.
#[derive(Default)]
struct Sources {
    /// Places that had these versions. They can be moved.
    kept: HashMap<Version, Vec<PathBuf>>,
    /// Files in use, which can be copied.
    in_use: HashMap<Version, PathBuf>,
}

impl Sources {
    /// A place that has the old version of this change, preferably the one to which that moved it.
    fn find(&mut self, change: &Change) -> Option<PathBuf> {
        let has_it =
            |place: &&Path| Version::at(place).matches(change.old) || change.old == Version::Unknown && place.exists();
        if let Some(own) = change.kept.as_deref().filter(has_it) {
            return Some(own.to_owned());
        }
        // Any other directory would have other files.
        change.old.content()?;
        let others = self.kept.get_mut(&change.old.without_mode())?;
        while others.pop_if(|place| !has_it(&place.as_path())).is_some() {}
        others.last().cloned()
    }
}

/// `moved`: further changes that may have kept a wanted version.
fn revert(files: &UserFiles, changes: &[Change], moved: &[Change]) -> Report {
    let mut report = Report::default();
    let mut sources = Sources::default();
    for change in changes.iter().chain(moved) {
        sources.kept.entry(change.old.without_mode()).or_default().extend(change.kept.clone().map(|it| it.0));
    }
    let mut reversals = plan(changes, &mut sources, &mut report);
    reversals.retain(|path, Reversal { found, change }| {
        let needs_source = !found.matches(change.old) && !matches!(change.old, Version::Absent | Version::Directory);
        let is_lost =
            needs_source && !sources.in_use.contains_key(&change.old.without_mode()) && sources.find(change).is_none();
        report.lost.extend(is_lost.then(|| path.to_path_buf()));
        !is_lost
    });
    let _exit = delay_exit();
    let mut blocked = HashSet::new();
    for (path, reversal) in reversals.iter().rev().filter(|(_, it)| !it.found.matches(it.change.old)) {
        match take_away(files, path, reversal.found, &mut sources) {
            Ok(()) if reversal.change.old == Version::Absent && reversal.found != Version::Directory => {
                report.removed.push(path.to_path_buf());
            }
            Ok(()) => {}
            // The user has put files into a directory that the run has made.
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty && reversal.change.old == Version::Absent => {}
            Err(error) => {
                blocked.insert(*path);
                report.failed.push((path.to_path_buf(), error));
            }
        }
    }
    for (path, reversal) in
        reversals.iter().filter(|(path, it)| it.change.old != Version::Absent && !blocked.contains(*path))
    {
        let Change { old: version, kept, .. } = reversal.change;
        match restore(files, path, reversal, &mut sources) {
            Ok(()) => {
                let is_output = kept.as_deref().is_some_and(trash::is_of_output);
                report.restored.push(Restored { path: path.to_path_buf(), version: *version, is_output });
            }
            Err(error) => report.failed.push((path.to_path_buf(), error)),
        }
    }
    report
}

/// Compares each path with its changes, from the last one back to where somebody else has changed it.
fn plan<'a>(changes: &'a [Change], sources: &mut Sources, report: &mut Report) -> BTreeMap<&'a Path, Reversal<'a>> {
    let mut histories = BTreeMap::<&Path, Vec<&Change>>::new();
    for change in changes {
        histories.entry(&change.path).or_default().push(change);
    }
    let mut listings = Listings::default();
    let mut no_directories = HashSet::new();
    let mut reversals = BTreeMap::new();
    for (path, history) in histories {
        let found = if path.ancestors().any(|above| no_directories.contains(above)) {
            Version::Absent
        } else if history.iter().any(|change| change.old == Version::Absent || change.new == Version::Absent) {
            listings.exact_version(path)
        } else {
            Version::at(path)
        };
        if found != Version::Directory {
            no_directories.insert(path);
        }
        if found.content().is_some() {
            sources.in_use.insert(found.without_mode(), path.to_owned());
        }
        let mut version = found;
        let mut earliest = None;
        for change in history.iter().rev() {
            // Restoring a missing file loses nothing, and a killed command may have moved it away.
            if change.new.matches(version) || (version == Version::Absent && change.old != Version::Absent) {
                version = change.old;
                earliest = Some(*change);
            }
        }
        let is_writable = |version: Version| version.mode().map(|mode| mode & 0o200 != 0);
        let is_protected_since =
            (is_writable(history[history.len() - 1].new), is_writable(found)) == (Some(true), Some(false));
        match earliest {
            Some(change) if is_protected_since && !found.matches(change.old) => report.edited.push(path.to_owned()),
            // The user has deleted a file whose content the command had not changed.
            Some(change) if found == Version::Absent && change.old.matches(history[history.len() - 1].new) => {}
            Some(change) if !is_done(path, found, change) => _ = reversals.insert(path, Reversal { found, change }),
            None if !history.iter().any(|change| change.old.matches(found)) => report.edited.push(path.to_owned()),
            _ => {}
        }
    }
    reversals
}

/// Whether a path that is `found` needs nothing to be as before this change.
fn is_done(path: &Path, found: Version, change: &Change) -> bool {
    let has_time = || {
        mutirao_os::Stamp::at(path).is_ok_and(|it| change.modified.is_none_or(|old| old == it.modified_nanoseconds()))
    };
    found.matches(change.old) && (found.mode().is_none() || (wanted_mode(found, change) == found.mode() && has_time()))
}

/// A `chmod` by the user stays if the content does.
fn wanted_mode(found: Version, change: &Change) -> Option<u32> {
    if found.matches(change.old) && change.old == change.new { found.mode() } else { change.old.mode() }
}

fn take_away(files: &UserFiles, path: &Path, found: Version, sources: &mut Sources) -> io::Result<()> {
    match found {
        Version::Absent => Ok(()),
        Version::Directory => files.remove_dir(path),
        _ => {
            let kept = files.remove(path, found, Retention::Trash)?;
            sources.kept.entry(found.without_mode()).or_default().push(kept);
            Ok(())
        }
    }
}

fn restore(files: &UserFiles, path: &Path, reversal: &Reversal<'_>, sources: &mut Sources) -> io::Result<()> {
    let Reversal { found, change } = *reversal;
    let content = change.old.without_mode();
    if !found.matches(change.old) {
        path.parent().map(|dir| files.create_dirs(dir)).transpose()?;
        match sources.find(change) {
            Some(kept) => files.move_in(&kept, path, change.old)?,
            None if change.old == Version::Directory => {
                // FUSE may still find a removed directory under another spelling, so only creating it tells.
                files.create_dir(path).or_else(|error| if path.is_dir() { Ok(()) } else { Err(error) })?;
                // The files below it come later, so it must stay writable.
                File::open(path).into_iter().zip(change.mode).for_each(|(dir, mode)| set_mode(&dir, mode | 0o700));
            }
            None => {
                let original = sources.in_use.get(&content).filter(|it| Version::at(it).matches(content));
                files.copy_in(original.ok_or(ErrorKind::NotFound)?, path)?;
            }
        }
        sources.in_use.insert(content, path.to_owned());
    }
    files.set_attributes(path, change.old, wanted_mode(found, change), change.modified)
}

#[cfg(test)]
mod tests {
    use mutirao_files::Object;

    use super::*;

    /// The version that an undo wants for a path that has the last of these contents. `-` is no file, and each pair
    /// before that is a change.
    fn wanted(history: &str) -> Result<Option<Version>, &'static str> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let (changes, found) = history.rsplit_once(' ').unwrap();
        if found != "-" {
            std::fs::write(&path, found).unwrap();
        }
        let changes =
            Vec::from_iter(changes.split(' ').map(|it| Change::new(&path, version(&it[..1]), version(&it[1..]))));
        let mut report = Report::default();
        let wanted = plan(&changes, &mut Sources::default(), &mut report).into_values().next().map(|it| it.change.old);
        if report.edited.is_empty() { Ok(wanted) } else { Err("edited") }
    }

    fn version(content: &str) -> Version {
        if content == "-" { Version::Absent } else { Version::File(Object::of(content.as_bytes()), 0o644) }
    }

    #[test]
    fn a_path_goes_back_until_somebody_else_has_changed_it() {
        assert_eq!(wanted("ab bc c"), Ok(Some(version("a"))));
        assert_eq!(wanted("ab xc c"), Ok(Some(version("x"))), "the user's edit between two commands stays");
        assert_eq!(wanted("-a a"), Ok(Some(Version::Absent)));
        assert_eq!(wanted("ab x"), Err("edited"));
    }

    #[test]
    fn changes_that_a_kill_has_cut_short_do_not_end_the_history() {
        assert_eq!(wanted("ab a"), Ok(None), "it was logged, but not made");
        assert_eq!(wanted("ab -"), Ok(Some(version("a"))), "only the old file was moved");
        assert_eq!(wanted("ab -a ab b"), Ok(Some(version("a"))), "that was rolled back and repeated");
    }
}
