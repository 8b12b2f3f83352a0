//! Reverts logged changes. It needs no master, and can be repeated after an interruption.
//!
//! A path is restored only if it is missing or still has the content that the invocation left. Its current content goes
//! to the trash like any replaced file, so an undo can itself be undone. All removals happen before any restoration,
//! because a renamed file exists only under its new name, and a case-insensitive file system may treat both names as
//! the same.
//!
//! What jobs have appended is [cut out](super::appends) instead, so that the lines of others stay. The files
//! of a database are restored together or not at all.
//!
//! Each invocation has one undo log. A run spans several invocations if it was resumed.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use mutirao_files::local::set_mode;
use mutirao_files::sqlite;

use super::appends::{AppendedParts, InPlaceFailure, PartState};
use super::directory::DirEntry;
use super::log::{FileChange, LoggedAction, UndoLog, UndoLogHeader, UndoLogLine};
use super::{
    DirListingCache, FileVersion, OldVersionPolicy, UserFiles, canonical, databases, delay_exit, links, locked,
    partial, trash,
};

/// The batch or job whose changes are reverted.
#[derive(Clone, Copy)]
pub enum UndoTarget<'a> {
    /// A batch's name, and how many of its latest runs in this directory to revert.
    Batch(&'a str, usize),
    Job(&'a str),
}

/// The reason why an undo could not start. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum UndoError {
    /// This directory has no log of the target. Contains another directory that has one, if any.
    #[error("there is no record of it in this directory")]
    NoRecord(Option<PathBuf>),
    #[error("another command is still saving these files; stop that command first")]
    Running,
    #[error("cannot read the undo log: {0}")]
    Log(#[from] io::Error),
}

/// A path that has its earlier version again.
pub struct RestoredPath {
    pub path: PathBuf,
    pub version: FileVersion,
    /// Whether the restored version is an output saved by this program.
    pub is_output: bool,
}

/// The results of an undo, including the paths that it could not revert.
#[derive(Default)]
pub struct UndoReport {
    pub restored: Vec<RestoredPath>,
    /// The files and symlinks that were removed because they did not exist before the run.
    pub removed: Vec<PathBuf>,
    /// The paths that were edited since, and are left as they are.
    pub edited: Vec<PathBuf>,
    /// The paths whose earlier versions are no longer kept.
    pub lost: Vec<PathBuf>,
    pub failed: Vec<(PathBuf, io::Error)>,
    /// Whether the jobs wrote to the user's directory themselves, which no log covers.
    pub ran_in_shared_directory: bool,
    /// Whether the batch has earlier runs in this directory.
    pub has_earlier_runs: bool,
    /// The ids of the target's runs, or the id of its job.
    pub targets: Vec<String>,
}

impl UndoReport {
    /// Whether every path is as it was before.
    pub fn is_complete(&self) -> bool {
        self.edited.is_empty() && self.lost.is_empty() && self.failed.is_empty() && !self.ran_in_shared_directory
    }
}

/// Reverts the changes that invocations in `directory` made for the target. With `is_redo`, reverts an earlier undo
/// instead.
pub fn undo(directory: &Path, target: UndoTarget<'_>, is_redo: bool) -> Result<UndoReport, UndoError> {
    let directory = canonical(directory);
    let logs = UndoLog::for_directory(&directory);
    let (batch, job) = match target {
        UndoTarget::Batch(name, _) => (Some(name.to_owned()), None),
        UndoTarget::Job(id) => (None, Some(id.to_owned())),
    };
    let (mut chosen, has_earlier_runs) = select_logs(&logs, target)?;
    let Some(latest) = chosen.last().map(|log| log.id()) else {
        let matches_target =
            |log: &UndoLog| select_logs(std::slice::from_ref(log), target).is_ok_and(|(it, _)| !it.is_empty());
        return Err(UndoError::NoRecord(
            UndoLog::all(&directory).into_iter().rfind(matches_target).map(|it| it.header.directory.0),
        ));
    };
    let runs = chosen.iter().filter_map(|log| log.header.action.run_id().cloned());
    let targets = job.clone().map_or_else(|| runs.collect(), |job| vec![job]);
    let is_reversal = |log: &&UndoLog| matches!(log.header.action, LoggedAction::Undo { .. } | LoggedAction::Redo);
    let reversals = Vec::from_iter(logs.iter().filter(is_reversal).filter(|log| log.id() > chosen[0].id()));
    let undo = LoggedAction::Undo { job: job.clone() };
    if is_redo {
        let is_own = |log: &&UndoLog| log.id() > latest && log.header.batch == batch && log.header.action == undo;
        chosen = reversals.iter().copied().filter(is_own).collect();
    }
    let is_running =
        |error: io::Error| if error.kind() == ErrorKind::WouldBlock { UndoError::Running } else { error.into() };
    let _locks = chosen.iter().map(|log| log.lock().map_err(is_running)).collect::<Result<Vec<_>, _>>()?;
    let mut changes = Vec::new();
    for log in &chosen {
        changes.extend(changes_to_revert(log, if is_redo { None } else { job.as_deref() })?);
    }
    // Also collect the changes made by earlier undos, which may have moved a needed file version to the trash.
    let mut moved = Vec::new();
    for log in reversals {
        moved.extend(log.changes()?);
    }
    let action = if is_redo { LoggedAction::Redo } else { undo };
    let files = UserFiles::with_header(UndoLogHeader {
        directory: directory.as_path().into(),
        batch,
        action,
        is_project: false,
    });
    let is_shared = |log: &&UndoLog| matches!(log.header.action, LoggedAction::Run { is_shared: true, .. });
    Ok(UndoReport {
        has_earlier_runs,
        targets,
        ran_in_shared_directory: chosen.iter().any(is_shared),
        ..revert(&files, &changes, &moved)
    })
}

/// The logs of the invocations that saved files in the current directory, oldest first.
fn saving_logs() -> impl Iterator<Item = UndoLog> {
    let logs = UndoLog::for_directory(&canonical(Path::new("."))).into_iter();
    logs.filter(|log| matches!(log.header.action, LoggedAction::Run { .. } | LoggedAction::Save))
}

/// The batches that can be undone in the current directory, oldest first, with repetitions.
pub fn logged_batches() -> Vec<String> {
    saving_logs().filter_map(|log| log.header.batch).collect()
}

/// The jobs that can be undone in the current directory, oldest first, with repetitions.
pub fn logged_jobs() -> Vec<String> {
    saving_logs().flat_map(|log| log.changes().unwrap_or_default()).filter_map(|change| change.job).collect()
}

/// What a later invocation is about.
#[derive(Clone, Copy)]
pub enum LogSubject<'a> {
    Batch(&'a str),
    Job(&'a str),
    /// Whatever has saved files last.
    Latest,
}

/// The root of the `--project` around the current directory in which the subject has run. `None` if it has not, or has
/// run in the current directory without that option since.
pub fn project_root_of(subject: LogSubject<'_>) -> Option<PathBuf> {
    let here = canonical(Path::new("."));
    let is_subject = |log: &&UndoLog| match subject {
        LogSubject::Batch(name) => log.header.batch.as_deref() == Some(name),
        LogSubject::Job(id) => log.changes().is_ok_and(|all| all.iter().any(|it| it.job.as_deref() == Some(id))),
        LogSubject::Latest => log.header.action.run_id().is_some(),
    };
    let latest_in = |directory: &Path| {
        let logs = UndoLog::for_directory(directory);
        let latest = logs.iter().rfind(is_subject)?;
        let is_project = logs.iter().any(|log| log.header.is_project && log.header.batch == latest.header.batch);
        (is_project || directory == here).then(|| (latest.id().to_owned(), is_project.then(|| directory.to_owned())))
    };
    mutirao_files::project::possible_roots(&here).into_iter().filter_map(latest_in).max()?.1
}

/// The other directories in which this batch has run, the latest first.
pub fn other_directories_of(batch: &str, directory: &Path) -> Vec<PathBuf> {
    let directory = canonical(directory);
    let mut seen = HashSet::from([directory.clone()]);
    let runs = UndoLog::all(&directory).into_iter().rev().filter(|log| is_run_of(log, batch));
    runs.map(|log| log.header.directory.0).filter(|other| seen.insert(other.clone())).collect()
}

/// Whether an invocation in this directory is still submitting or collecting a run of this batch.
pub fn is_running(batch: &str, directory: &Path) -> bool {
    let is_locked = |log: &UndoLog| log.lock().is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
    UndoLog::for_directory(&canonical(directory)).iter().any(|log| is_run_of(log, batch) && is_locked(log))
}

fn is_run_of(log: &UndoLog, batch: &str) -> bool {
    log.header.action.run_id().is_some() && log.header.batch.as_deref() == Some(batch)
}

/// The logs of the target's latest runs, oldest first, and whether it has earlier ones.
fn select_logs<'a>(logs: &'a [UndoLog], target: UndoTarget<'_>) -> io::Result<(Vec<&'a UndoLog>, bool)> {
    let logs = logs.iter().filter(|log| matches!(log.header.action, LoggedAction::Run { .. } | LoggedAction::Save));
    let mut chosen = Vec::new();
    // The ids of the runs that are chosen, and of those that they continue.
    let mut runs = HashSet::new();
    let mut count = 0;
    for log in logs.rev() {
        let id = log.header.action.run_id();
        let is_continued = id.is_some_and(|id| runs.contains(id));
        let (matches_target, wanted) = match target {
            UndoTarget::Batch(name, wanted) => (is_continued || log.header.batch.as_deref() == Some(name), wanted),
            UndoTarget::Job(job) => {
                (log.changes()?.iter().any(|change| change.job.as_deref() == Some(job)), usize::MAX)
            }
        };
        if !matches_target {
            continue;
        }
        if !is_continued && count >= wanted {
            chosen.reverse();
            return Ok((chosen, true));
        }
        count += usize::from(id.is_some() && !is_continued);
        runs.extend(id.cloned());
        runs.extend(
            log.lines()?.into_iter().filter_map(|it| if let UndoLogLine::Continues(id) = it { Some(id) } else { None }),
        );
        chosen.push(log);
    }
    chosen.reverse();
    Ok((chosen, false))
}

/// The changes in a log, or only those for a job. Also deletes the partial downloads that its invocation has left.
fn changes_to_revert(log: &UndoLog, job: Option<&str>) -> io::Result<Vec<FileChange>> {
    let mut changes = Vec::new();
    for line in log.lines()? {
        match line {
            UndoLogLine::Change(change) => changes.push(change),
            UndoLogLine::Downloads(dir) if job.is_none() => partial::remove_abandoned(&dir, Duration::ZERO),
            _ => {}
        }
    }
    // Filter by job only if the log has other jobs too. A single job's directories are created before the job has an
    // id, so the filter would drop those changes.
    if job.is_some() && changes.iter().any(|change| change.job.is_some() && change.job.as_deref() != job) {
        changes.retain(|change| change.job.as_deref() == job);
    }
    Ok(changes)
}

/// Reverts what a killed invocation has done for a job. `None` if that invocation still runs, or its log is gone.
pub fn roll_back_killed(log_id: &str, job: &str) -> Option<UndoReport> {
    let log = UndoLog::for_directory(&canonical(Path::new("."))).into_iter().find(|log| log.id() == log_id)?;
    let file = log.lock().ok()?;
    let mut changes = changes_to_revert(&log, None).ok()?;
    let files = UserFiles { job: Some(job.to_owned()), ..UserFiles::with_header(log.header.clone()) };
    let mut recorder = locked(&files.recorder);
    log_id.clone_into(&mut recorder.id);
    recorder.log = Some(file);
    let number_of = |change: &FileChange| change.kept.as_ref()?.file_name()?.to_str()?.split_once('-')?.0.parse().ok();
    recorder.count = changes.iter().filter_map(number_of).max().unwrap_or(0);
    drop(recorder);
    changes.retain(|change| change.job.as_deref() == Some(job));
    Some(revert(&files, &changes, &[]))
}

/// Reverts the wanted changes of earlier invocations in the directory of `files`, and logs that there. Each of the
/// `needed` paths must get the version from before its first wanted change. Otherwise nothing is changed, and the error
/// lists those that cannot.
pub(crate) fn take_back(
    files: &UserFiles,
    is_wanted: &dyn Fn(&FileChange) -> bool,
    mut needed: BTreeSet<PathBuf>,
) -> Result<UndoReport, BTreeSet<PathBuf>> {
    let directory = files.directory();
    let mut changes = Vec::new();
    let mut moved = Vec::new();
    for change in UndoLog::for_directory(&directory).iter().flat_map(UndoLog::changes).flatten() {
        if is_wanted(&change) {
            changes.push(change);
        } else if !changes.is_empty() {
            moved.push(change);
        }
    }
    let (reversals, ..) = plan_reversals(&changes, &moved);
    let histories = histories(&changes);
    needed.retain(|path| {
        let Some(history) = histories.get(path.as_path()) else { return true };
        let reached = reversals.get(path.as_path()).map_or_else(|| FileVersion::at(path), |it| it.change.old);
        if let Some(replacement) = history.iter().find(|change| change.in_place.is_none() && !creates_empty(change)) {
            return !replacement.old.matches(reached);
        }
        let known = AppendedParts::read(&directory, path);
        let mut parts = history.iter().filter_map(|change| change.appended());
        parts.any(|part| known.state_of_logged(part, reached) == PartState::Edited)
    });
    if needed.is_empty() { Ok(revert(files, &changes, &moved)) } else { Err(needed) }
}

impl UserFiles {
    /// Reverts the changes made through this job's handle. The caller must not hold [`delay_exit`].
    pub fn roll_back(&self) -> UndoReport {
        let report = revert(self, &self.changes(), &[]);
        locked(&self.done).clear();
        report
    }
}

/// The planned reversal of one path.
struct PathReversal<'a> {
    found: FileVersion,
    /// The earliest change to revert. Its old version is the one to restore.
    change: &'a FileChange,
}

/// The locations from which old versions can be restored, indexed by content.
#[derive(Default)]
struct VersionSources {
    /// The paths at which old versions were kept. These files can be moved.
    kept: HashMap<FileVersion, Vec<PathBuf>>,
    /// Files at their normal paths, outside the trash. A version that is restored from one of these is copied, not
    /// moved.
    in_use: HashMap<FileVersion, PathBuf>,
}

impl VersionSources {
    /// A path that holds this change's old version, preferably the one to which the change moved it.
    fn find(&mut self, change: &FileChange) -> Option<PathBuf> {
        let has_old_version = |candidate: &&Path| {
            trash::locate(candidate).is_ok_and(|entry| {
                FileVersion::at(&entry.path).matches(change.old) || change.old == FileVersion::Unknown && entry.exists()
            })
        };
        if let Some(own) = change.kept.as_deref().filter(has_old_version) {
            return Some(own.to_owned());
        }
        // For a directory, no other source will do, because another directory would have different files.
        change.old.content()?;
        let others = self.kept.get_mut(&change.old.without_mode())?;
        while others.pop_if(|candidate| !has_old_version(&candidate.as_path())).is_some() {}
        others.last().cloned()
    }
}

/// The reversals of `changes` whose old versions are available, and a report of the other paths.
fn plan_reversals<'a>(
    changes: &'a [FileChange],
    moved: &[FileChange],
) -> (BTreeMap<&'a Path, PathReversal<'a>>, VersionSources, UndoReport) {
    let mut report = UndoReport::default();
    let mut sources = VersionSources::default();
    for change in changes.iter().chain(moved) {
        sources.kept.entry(change.old.without_mode()).or_default().extend(change.kept.clone().map(|it| it.0));
    }
    let mut reversals = plan(changes, &mut sources, &mut report);
    reversals.retain(|path, PathReversal { found, change }| {
        let needs_source =
            !found.matches(change.old) && !matches!(change.old, FileVersion::Absent | FileVersion::Directory);
        let is_lost =
            needs_source && !sources.in_use.contains_key(&change.old.without_mode()) && sources.find(change).is_none();
        report.lost.extend(is_lost.then(|| path.to_path_buf()));
        !is_lost
    });
    keep_databases_whole(changes, &mut reversals, &mut report);
    (reversals, sources, report)
}

/// Drops the reversals of each database that is in use, or of which only some files could be restored.
fn keep_databases_whole(
    changes: &[FileChange],
    reversals: &mut BTreeMap<&Path, PathReversal<'_>>,
    report: &mut UndoReport,
) {
    let latest = HashMap::<&Path, _>::from_iter(changes.iter().map(|change| (&*change.path.0, change.new)));
    let has_log = |main: &Path| sqlite::LOGS.iter().any(|it| latest.contains_key(&*sqlite::member(main, it)));
    let paths = reversals.keys().copied().chain(report.edited.iter().map(PathBuf::as_path));
    let mut mains = BTreeSet::from_iter(paths.map(|path| sqlite::split(path).0));
    mains.retain(|main| sqlite::is_database(main) || (!main.exists() && latest.contains_key(&**main) && has_log(main)));
    for main in mains {
        let files = sqlite::SUFFIXES.map(|suffix| sqlite::member(&main, suffix));
        let [_, wal, journal, index] = &files;
        // Any reader changes the index.
        report.edited.retain(|path| path != index);
        report.lost.retain(|path| path != index);
        // A log that has gone since was folded into the main file.
        let is_folded = |log: &&PathBuf| {
            let was_left = latest.get(log.as_path()).is_some_and(|it| it.content().is_some_and(|it| it.size > 0));
            was_left && main.exists() && reversals.get(log.as_path()).is_some_and(|it| it.found == FileVersion::Absent)
        };
        let has_commits =
            sqlite::logs_of(&main).any(|(log, _)| !latest.contains_key(&*log)) || [wal, journal].iter().any(is_folded);
        let is_edited = has_commits || report.edited.iter().any(|path| files.contains(path));
        report.edited.retain(|path| !files.contains(path));
        if let Err(error) = databases::check_unused(&main) {
            report.failed.push((main, error));
        } else if is_edited {
            report.edited.push(main);
        } else if !report.lost.iter().any(|path| files.contains(path)) {
            continue;
        }
        for file in &files {
            reversals.remove(file.as_path());
        }
    }
}

/// Reverts `changes`. The changes in `moved` are not reverted, but the old versions that they kept may be used to
/// restore files.
fn revert(files: &UserFiles, changes: &[FileChange], moved: &[FileChange]) -> UndoReport {
    let _exit = delay_exit();
    let mut report = UndoReport::default();
    // Only the in-place changes before a path's first replacement and after its last one need a reversal of their own.
    let mut replacements = Vec::new();
    let mut earliest = Vec::new();
    for (path, history) in histories(changes) {
        let is_replacement = |change: &&FileChange| change.in_place.is_none();
        let (earlier, latest) = history.split_at(history.iter().rposition(is_replacement).map_or(0, |last| last + 1));
        if earlier.is_empty() && path.symlink_metadata().is_err() {
            report.lost.push(path.to_owned());
        } else if revert_in_place(files, path, latest, &mut report) {
            // A file that a job has started with its part stays for the lines of others.
            let has_lines = || path.metadata().is_ok_and(|found| found.len() > 0);
            if matches!(earlier, [first] if creates_empty(first)) && !latest.is_empty() && has_lines() {
                continue;
            }
            replacements.extend(earlier.iter().copied().cloned());
            earliest.push((path, earlier[..earlier.iter().position(is_replacement).unwrap_or(0)].to_vec()));
        }
    }
    let UndoReport { restored, removed, edited, lost, failed, .. } = revert_replacements(files, &replacements, moved);
    let stuck = HashSet::<&PathBuf>::from_iter(edited.iter().chain(&lost).chain(failed.iter().map(|(path, _)| path)));
    report.restored.extend(restored);
    for (path, changes) in earliest.iter().filter(|(path, _)| !stuck.contains(&path.to_path_buf())) {
        revert_in_place(files, path, changes, &mut report);
    }
    report.edited.extend(edited);
    report.lost.extend(lost);
    report.failed.extend(failed);
    // A path is reported once, with its last version.
    let mut seen = HashSet::<PathBuf>::from_iter(removed.clone());
    report.restored.reverse();
    report.restored.retain(|restored| seen.insert(restored.path.clone()));
    report.restored.sort_by(|one, other| one.path.cmp(&other.path));
    UndoReport { removed, ..report }
}

fn creates_empty(change: &FileChange) -> bool {
    change.old == FileVersion::Absent && matches!(change.new, FileVersion::File(content, _) if content.size == 0)
}

/// Returns whether the changes are reverted now.
fn revert_in_place(files: &UserFiles, path: &Path, changes: &[&FileChange], report: &mut UndoReport) -> bool {
    if changes.is_empty() || path.symlink_metadata().is_err() {
        return true;
    }
    let outcome = relocated(path).map_err(InPlaceFailure::Failed).and_then(|now| files.revert_in_place(&now, changes));
    let is_reverted = outcome.is_ok();
    let path = path.to_owned();
    match outcome {
        Ok(None) => {}
        Ok(Some(version)) => report.restored.push(RestoredPath { path, version, is_output: false }),
        Err(InPlaceFailure::Edited) => report.edited.push(path),
        Err(InPlaceFailure::Lost) => report.lost.push(path),
        Err(InPlaceFailure::Failed(error)) => report.failed.push((path, error)),
    }
    is_reverted
}

fn revert_replacements(files: &UserFiles, changes: &[FileChange], moved: &[FileChange]) -> UndoReport {
    // A reader of a database may leave an empty log where the old one belongs.
    for FileChange { path, .. } in changes.iter().filter(|change| change.new == FileVersion::Absent) {
        let is_empty = || path.symlink_metadata().is_ok_and(|found| found.is_file() && found.len() == 0);
        if sqlite::LOGS.contains(&sqlite::split(path).1) && is_empty() && databases::database_of(path).is_some() {
            let _: io::Result<PathBuf> = files.remove(path, FileVersion::at(path), OldVersionPolicy::Trash);
        }
    }
    let (reversals, mut sources, mut report) = plan_reversals(changes, moved);
    let mut blocked = HashSet::new();
    for (path, reversal) in reversals.iter().rev().filter(|(_, it)| !it.found.matches(it.change.old)) {
        match remove_current(files, path, reversal.found, &mut sources) {
            Ok(()) if reversal.change.old == FileVersion::Absent && reversal.found != FileVersion::Directory => {
                report.removed.push(path.to_path_buf());
            }
            Ok(()) => {}
            // The user has put files into a directory that the run has made.
            Err(error)
                if error.kind() == ErrorKind::DirectoryNotEmpty && reversal.change.old == FileVersion::Absent => {}
            Err(error) => {
                blocked.insert(*path);
                report.failed.push((path.to_path_buf(), error));
            }
        }
    }
    for (path, reversal) in
        reversals.iter().filter(|(path, it)| it.change.old != FileVersion::Absent && !blocked.contains(*path))
    {
        let FileChange { old: version, kept, .. } = reversal.change;
        match restore(files, path, reversal, &mut sources) {
            Ok(()) => {
                let is_output = kept.as_deref().is_some_and(trash::is_old_output);
                report.restored.push(RestoredPath { path: path.to_path_buf(), version: *version, is_output });
            }
            Err(error) => report.failed.push((path.to_path_buf(), error)),
        }
    }
    report
}

/// The changes of each path, in order.
fn histories(changes: &[FileChange]) -> BTreeMap<&Path, Vec<&FileChange>> {
    let mut histories = BTreeMap::<&Path, Vec<&FileChange>>::new();
    for change in changes {
        histories.entry(&change.path).or_default().push(change);
    }
    histories
}

/// Plans the undo: for each path, walks its changes backwards until it reaches a modification made by someone else.
fn plan<'a>(
    changes: &'a [FileChange],
    sources: &mut VersionSources,
    report: &mut UndoReport,
) -> BTreeMap<&'a Path, PathReversal<'a>> {
    let mut listings = DirListingCache::default();
    let mut non_directories = HashSet::new();
    let mut reversals = BTreeMap::new();
    for (path, history) in histories(changes) {
        let found = if path.ancestors().any(|ancestor| non_directories.contains(ancestor)) || relocated(path).is_err() {
            FileVersion::Absent
        } else if history.iter().any(|change| change.old == FileVersion::Absent || change.new == FileVersion::Absent) {
            listings.exact_version(path)
        } else {
            FileVersion::at(path)
        };
        if found != FileVersion::Directory {
            non_directories.insert(path);
        }
        if found.content().is_some() {
            sources.in_use.extend(relocated(path).map(|path| (found.without_mode(), path)));
        }
        let mut version = found;
        let mut earliest = None;
        for change in history.iter().rev() {
            // If the file is missing, restore it even though the log says otherwise. Nothing is overwritten, and the
            // invocation may have been killed just after moving the file to the trash.
            if change.new.matches(version) || (version == FileVersion::Absent && change.old != FileVersion::Absent) {
                version = change.old;
                if change.in_place.is_none() {
                    earliest = Some(*change);
                }
            }
        }
        let is_writable = |version: FileVersion| version.mode().map(|mode| mode & 0o200 != 0);
        let is_protected_since =
            (is_writable(history[history.len() - 1].new), is_writable(found)) == (Some(true), Some(false));
        match earliest {
            Some(change) if is_protected_since && !found.matches(change.old) => report.edited.push(path.to_owned()),
            // The user has deleted a file whose content the invocation had not changed.
            Some(change) if found == FileVersion::Absent && change.old.matches(history[history.len() - 1].new) => {}
            Some(change) if !is_reverted(path, found, change) => {
                _ = reversals.insert(path, PathReversal { found, change })
            }
            None if !history.iter().any(|change| change.old.matches(found)) => report.edited.push(path.to_owned()),
            _ => {}
        }
    }
    reversals
}

/// Whether a path, whose current version is `found`, is already as it was before this change.
fn is_reverted(path: &Path, found: FileVersion, change: &FileChange) -> bool {
    let has_time = || {
        mutirao_os::FileStamp::at(path)
            .is_ok_and(|it| change.modified.is_none_or(|old| old == it.modified_nanoseconds()))
    };
    found.matches(change.old) && (found.mode().is_none() || (wanted_mode(found, change) == found.mode() && has_time()))
}

/// The permissions to restore. A `chmod` by the user is kept if the content is unchanged.
fn wanted_mode(found: FileVersion, change: &FileChange) -> Option<u32> {
    if found.matches(change.old) && change.old == change.new { found.mode() } else { change.old.mode() }
}

/// The canonical path that a logged path has now. The user may have moved a directory and left a link in its place.
fn relocated(path: &Path) -> io::Result<PathBuf> {
    let (dir, name) = path.parent().zip(path.file_name()).ok_or(ErrorKind::InvalidFilename)?;
    Ok(links::follow(dir)?.join(name))
}

fn remove_current(files: &UserFiles, path: &Path, found: FileVersion, sources: &mut VersionSources) -> io::Result<()> {
    match found {
        FileVersion::Absent => Ok(()),
        FileVersion::Directory => files.remove_dir(&relocated(path)?),
        _ => {
            let kept = files.remove(&relocated(path)?, found, OldVersionPolicy::Trash)?;
            sources.kept.entry(found.without_mode()).or_default().push(kept);
            Ok(())
        }
    }
}

fn restore(
    files: &UserFiles,
    path: &Path,
    reversal: &PathReversal<'_>,
    sources: &mut VersionSources,
) -> io::Result<()> {
    let PathReversal { found, change } = *reversal;
    let content = change.old.without_mode();
    path.parent().map(|dir| files.create_dirs(dir)).transpose()?;
    let path = &relocated(path)?;
    if !found.matches(change.old) {
        match sources.find(change) {
            Some(kept) => files.move_in(&kept, path, change.old)?,
            None if change.old == FileVersion::Directory => {
                // FUSE may still find a removed directory under a different case, so try to create it instead of
                // checking first.
                files.create_dir(path).or_else(|error| if path.is_dir() { Ok(()) } else { Err(error) })?;
                // Keep the directory writable, because its files are restored later.
                DirEntry::at(path)?
                    .read()
                    .into_iter()
                    .zip(change.mode)
                    .for_each(|(dir, mode)| set_mode(&dir, mode | 0o700));
            }
            None => {
                let original = sources.in_use.get(&content).filter(|it| FileVersion::at(it).matches(content));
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

    /// The version that an undo would restore. `history` has a pair of characters (old and new content) for each
    /// change, followed by the current content. `-` means no file.
    fn wanted(history: &str) -> Result<Option<FileVersion>, &'static str> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let (changes, found) = history.rsplit_once(' ').unwrap();
        if found != "-" {
            std::fs::write(&path, found).unwrap();
        }
        let changes =
            Vec::from_iter(changes.split(' ').map(|it| FileChange::new(&path, version(&it[..1]), version(&it[1..]))));
        let mut report = UndoReport::default();
        let wanted =
            plan(&changes, &mut VersionSources::default(), &mut report).into_values().next().map(|it| it.change.old);
        if report.edited.is_empty() { Ok(wanted) } else { Err("edited") }
    }

    fn version(content: &str) -> FileVersion {
        if content == "-" { FileVersion::Absent } else { FileVersion::File(Object::of(content.as_bytes()), 0o644) }
    }

    #[test]
    fn a_path_is_reverted_only_as_far_as_the_last_outside_change() {
        assert_eq!(wanted("ab bc c"), Ok(Some(version("a"))));
        assert_eq!(wanted("ab xc c"), Ok(Some(version("x"))), "the user's edit between two commands stays");
        assert_eq!(wanted("-a a"), Ok(Some(FileVersion::Absent)));
        assert_eq!(wanted("ab x"), Err("edited"));
    }

    #[test]
    fn changes_that_a_kill_has_cut_short_do_not_end_the_history() {
        assert_eq!(wanted("ab a"), Ok(None), "it was logged, but not made");
        assert_eq!(wanted("ab -"), Ok(Some(version("a"))), "only the old file was moved");
        assert_eq!(wanted("ab -a ab b"), Ok(Some(version("a"))), "that was rolled back and repeated");
    }
}
