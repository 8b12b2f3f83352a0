//! Finds the files to which a job has only appended. Its part then goes to the end of the user's file, if that too has
//! only grown since it was sent.
//!
//! The job's report tells an append from a rewrite. Without one, only the content does, so a new or empty file is never
//! appended to: anything that overwrites it looks like an append. In both cases the plan has *candidates*, which their
//! downloads confirm or refute.
//!
//! A *whole part* is all that a job's file has, because the job has found it missing or empty. The first one *starts* a
//! missing file, which is that job's output until another part joins it.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use mutirao_files::{Object, TreeNode, TreePath};
use mutirao_wire::observation::{PathUse, Version, escape_path};

use super::plan::{MergePlan, MergePlanner, PlannedWrite};
use super::report::MergeDifference;
use super::{JobToMerge, OutputMerge};
use crate::user_files::appends::{AppendedParts, PartState};
use crate::user_files::databases::database_of;
use crate::user_files::{FileVersion, PartialFile, locked};

/// A longer file is not taken for a number.
const MAX_NUMBER_BYTES: u64 = 64;

/// Lines that agree in so many bytes count as the same.
const MAX_LINE_BYTES: u64 = 4096;

/// A write that may be an append.
pub(super) struct AppendCandidate {
    /// The write's index in the plan.
    index: usize,
    /// The contents that the job may have started from, the longest first.
    bases: Vec<Object>,
    /// Whether the job's report or its command shows an append.
    is_evident: bool,
    /// Whether the part may depend on what the file had, so that it cannot follow another one.
    is_dependent: bool,
    /// What is to be reported if it is no append.
    otherwise: Option<MergeDifference>,
}

/// For the digest of each first line of a file's whole parts, the job that has written it.
pub(super) type FirstLines = HashMap<(TreePath, Object), String>;

impl MergePlanner<'_> {
    /// What the job has done with this path. `None` if its report does not say how the file was changed.
    fn use_of(&self, name: &TreePath) -> Option<&PathUse> {
        let complete = self.observation.as_ref().filter(|report| !report.is_incomplete)?;
        complete.inside.get(&escape_path(&name.to_path().ok()?)).filter(|used| used.is_output())
    }

    fn is_whole_part(&self, write: &PlannedWrite) -> bool {
        matches!(write.node, TreeNode::File(_))
            && self.use_of(&write.name).is_some_and(|used| !used.written && is_empty(&used.before))
            && database_of(&write.path).is_none()
    }

    /// Whether this write is to be appended to a new, empty file.
    pub(super) fn starts_file(&self, write: &PlannedWrite) -> bool {
        self.is_whole_part(write)
            && new_content(write).is_some_and(|content| content.size > 0)
            && self.is_alone(write)
            && !(write.is_present() && is_applied(write, self.job))
    }

    /// Whether a whole part has its file to itself. It replaces that of its earlier attempt, or of an outdated job.
    fn is_alone(&self, write: &PlannedWrite) -> bool {
        let PlannedWrite { name, path, found, .. } = write;
        let is_own = || {
            (write.is_present() || locked(&self.merge.log).was_written_by(name, self.job.id.as_str(), *found))
                && state_of_part(write, self.job).is_some_and(|(state, _)| state == PartState::Present(0))
        };
        let is_outdated = || {
            write.earlier.is_some_and(|it| !it.is_edited && (it.is_updated || it.is_same_batch && self.saved.is_update))
                && !self.saved.is_current(path)
                && self.concurrent_change(name).is_none()
        };
        write.base == FileVersion::Absent && (*found == FileVersion::Absent || is_own() || is_outdated())
    }

    /// Plans a write that may be an append to one of the `bases`.
    pub(super) fn plan_append(&mut self, write: PlannedWrite, otherwise: Option<MergeDifference>, bases: Vec<Object>) {
        let used = self.use_of(&write.name);
        // A test for the file, as in `[ -f x ] || echo header`, has another outcome only after the first part.
        let is_dependent = used.is_some_and(|used| used.read || used.tested && is_empty(&used.before));
        if !is_dependent && new_content(&write).is_some_and(|content| content.size == 0) {
            return;
        }
        self.plan.append_candidates.push(AppendCandidate {
            index: self.plan.writes.len(),
            bases,
            is_evident: used.is_some() || self.named.is_appended(&write.name),
            is_dependent,
            otherwise,
        });
        self.plan.writes.push(write);
    }

    /// The empty content, if this whole part can join the file on disk. A worker's report is no licence to change a
    /// file that was neither sent nor saved by a job.
    fn empty_base(&self, write: &PlannedWrite, mode: u32) -> Option<Object> {
        let is_known = write.base.mode().is_some() || self.saved.has_saved(&write.path);
        let keeps_mode = write.found.mode().is_some_and(|found| (found ^ mode) & 0o100 == 0);
        (is_known && keeps_mode && !self.is_alone(write)).then(|| Object::of(b""))
    }

    /// The contents to which this write may be an append. Empty if it is none.
    pub(super) fn append_bases(&self, write: &PlannedWrite) -> Vec<Object> {
        let (PlannedWrite { name, base, found, stamp, .. }, TreeNode::File(file)) = (write, &write.node) else {
            return Vec::new();
        };
        if self.is_whole_part(write) {
            return Vec::from_iter(self.empty_base(write, file.mode));
        }
        let from_dependency = self.base_from_dependency(name);
        let log = locked(&self.merge.log);
        let sent = base.content();
        let base = &from_dependency.unwrap_or(*base);
        let job = self.job.id.as_str();
        let keeps_mode = |sent| self.modes.merged(file, *base, *base, sent) == sent && !self.modes.refuses(file, *base);
        let is_possible = base.mode().is_some_and(keeps_mode)
            && stamp.is_some_and(|stamp| stamp.kind.is_file())
            && self.summary.is_replaced(name, &write.node) != Some(true)
            && !self.use_of(name).map_or_else(|| self.named.is_only_overwritten(name), |used| used.written)
            && database_of(&write.path).is_none()
            && !(write.is_present() && log.was_written_by(name, job, *found));
        let mut bases = if is_possible { log.possible_bases(name, job) } else { Vec::new() };
        if let (Some(got), true) = (from_dependency.and_then(|version| version.content()), is_possible) {
            // Any other file on disk is from before the dependency rewrote it.
            let is_continued = log.concurrent_change(name, job).is_some()
                || sent.is_some_and(|sent| sent == got || sent.size < got.size);
            bases = Vec::from_iter(is_continued.then_some(got));
        }
        bases.retain(|base| (1..file.content.size).contains(&base.size));
        bases.sort_by_key(|base| std::cmp::Reverse(base.size));
        bases
    }
}

impl MergePlan {
    /// The writes of the candidates.
    pub(super) fn possible_appends(&self) -> impl Iterator<Item = &PlannedWrite> {
        self.append_candidates.iter().map(|candidate| &self.writes[candidate.index])
    }

    /// Decides about the candidates, whose files are among the `downloads`. The appends of a job that has failed are
    /// dropped, because its retry appends again.
    pub(super) fn confirm_appends(
        &mut self,
        downloads: &HashMap<PathBuf, PartialFile>,
        merge: &OutputMerge,
        job: &JobToMerge<'_>,
    ) {
        for candidate in std::mem::take(&mut self.append_candidates) {
            let write = &mut self.writes[candidate.index];
            let new = downloads.get(&write.path).and_then(PartialFile::hidden);
            match new.map_or(Err(candidate.otherwise), |new| candidate.confirm(write, new, merge, job)) {
                Ok(base) => {
                    write.appends_to = Some(base);
                    write.rename_source = None;
                }
                Err(difference) => self.differences.extend(difference.zip(write.name.to_path().ok())),
            }
        }
        if !job.is_ok {
            let appended = self.writes.extract_if(.., |write| write.appends_to.is_some());
            let paths = appended.filter_map(|write| write.name.to_path().ok());
            self.differences.extend(paths.map(|path| (MergeDifference::FromFailedJob, path)));
        }
    }
}

impl AppendCandidate {
    /// The content to which the job's file `new` appends, or what is to be reported instead.
    fn confirm(
        &self,
        write: &PlannedWrite,
        new: &Path,
        merge: &OutputMerge,
        job: &JobToMerge<'_>,
    ) -> Result<Object, Option<MergeDifference>> {
        let base = self.bases.iter().copied().find(|base| starts_with(new, *base)).ok_or(self.otherwise)?;
        let is_unchanged = write.found.content() == Some(base);
        if base.size == 0 {
            let conflict = self.otherwise.filter(|it| it.is_obstacle()).unwrap_or(MergeDifference::Conflict);
            return match state_of_part(write, job) {
                _ if !job.is_ok => Ok(base),
                Some((PartState::Present(_), part)) if new_content(write) == Some(part) => Ok(base),
                Some((PartState::Edited, _)) => Err(Some(MergeDifference::Changed)),
                _ if self.is_dependent && !is_unchanged => Err(Some(conflict)),
                _ if merge.repeats_first_line(write, new, job) => Err(Some(MergeDifference::SameFirstLine)),
                _ => Ok(base),
            };
        }
        // What was sent is shorter than the base if a dependency that is not merged yet has appended too.
        let continues_sent = |sent: Object| {
            (1..base.size).contains(&sent.size) && starts_with(new, sent) && starts_with(&write.path, sent)
        };
        let has_only_grown = || starts_with(&write.path, base) || write.base.content().is_some_and(continues_sent);
        let is_merged = || state_of_part(write, job).is_some_and(|(state, _)| matches!(state, PartState::Present(_)));
        let fits = is_unchanged || has_only_grown() && (!self.is_dependent || is_merged());
        if fits && (self.is_evident || !is_number(new)) { Ok(base) } else { Err(self.otherwise) }
    }
}

impl OutputMerge {
    /// Whether the whole part in `new` begins like the file on disk, or like another job's. It remembers the line.
    fn repeats_first_line(&self, write: &PlannedWrite, new: &Path, job: &JobToMerge<'_>) -> bool {
        let Some(line) = first_line(new) else { return false };
        let mut known = locked(&self.first_lines);
        let first_writer = known.entry((write.name.clone(), line)).or_insert_with(|| job.id.to_string());
        first_writer != job.id.as_str() || first_line(&write.path) == Some(line)
    }
}

fn is_empty(version: &Version) -> bool {
    match version {
        Version::Missing | Version::Stamp(0, ..) => true,
        Version::Content(content, _) => *content == Object::of(b"").to_string(),
        _ => false,
    }
}

fn new_content(write: &PlannedWrite) -> Option<Object> {
    FileVersion::of(&write.node).content()
}

/// What has become of the part that an earlier merge of this job has appended, and its content.
fn state_of_part(write: &PlannedWrite, job: &JobToMerge<'_>) -> Option<(PartState, Object)> {
    AppendedParts::find(&write.path, job.id.as_str(), write.found)
}

/// Whether the file has this whole part from an earlier merge of the job.
fn is_applied(write: &PlannedWrite, job: &JobToMerge<'_>) -> bool {
    matches!(state_of_part(write, job), Some((PartState::Present(_), part)) if new_content(write) == Some(part))
}

/// The digest of a file's first line. `None` if it has none.
fn first_line(path: &Path) -> Option<Object> {
    let mut line = Vec::new();
    BufReader::new(File::open(path).ok()?.take(MAX_LINE_BYTES)).read_until(b'\n', &mut line).ok()?;
    (!line.is_empty()).then(|| Object::of(&line))
}

/// Whether a file begins with `start`, or has only that.
pub(super) fn starts_with(path: &Path, start: Object) -> bool {
    File::open(path).and_then(|file| Object::from_reader(file, start.size)).is_ok_and(|found| found == start)
}

/// Whether the file is one number. A total that goes from `1` to `15` was not appended to.
fn is_number(path: &Path) -> bool {
    path.metadata().is_ok_and(|found| found.len() <= MAX_NUMBER_BYTES)
        && fs::read_to_string(path).is_ok_and(|text| text.trim_end().parse::<f64>().is_ok())
}
