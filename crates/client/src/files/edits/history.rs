//! Compares the files as they are now with what the jobs of a command's earlier runs were sent and have left. This
//! gives the facts from which [`super::rule`] decides.
//!
//! Logs have only digests of the inputs' paths, so a file that no longer exists cannot be named.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};

use mutirao_files::{Object, TreePath};
use mutirao_wire::batch::digest;

use super::edit_log::{EditJob, EditLog, EditRun, FileEdit, InputSnapshot};
use super::rule::{FilesState, JobEffect};
use crate::engine::terminal::InheritedEnv;
use crate::files::inputs::InputFiles;
use crate::files::saved::SavedOutputs;
use crate::user_files::appends::{AppendedParts, PartState};
use crate::user_files::{DirListingCache, FileVersion, canonical};

/// How many changed inputs are remembered for the messages about one job.
const MAX_CHANGES: usize = 10;

/// The state that earlier runs had left when this command started.
#[derive(Default)]
pub(super) struct EditHistory {
    pub unfinished_runs: HashSet<String>,
    /// The versions that jobs have left at each path.
    results: HashMap<PathBuf, Vec<FileVersion>>,
    /// For the digest of each path that jobs have changed, the digests of its contents before and after.
    own_versions: HashMap<u64, Vec<Option<u64>>>,
    /// The digests of the paths that any job's command line names.
    named: HashSet<u64>,
    /// The paths and variables of the current inputs, by their digests. Empty if there is no earlier run.
    names: HashMap<u64, String>,
    /// The digests of the variables among them.
    variables: HashSet<u64>,
    /// The digests of the paths that have an unedited output of this command, such as the log of a failed job.
    outputs: HashSet<u64>,
    /// For each earlier run's id, how its shared inputs differ from the current ones.
    changes: HashMap<String, SnapshotDiff>,
    /// For each earlier run's id, some of those changes that no job names.
    unnamed_changes: HashMap<String, Vec<u64>>,
    has_earlier_jobs: bool,
    listings: DirListingCache,
    appended: HashMap<PathBuf, AppendedParts>,
}

/// The differences between two input snapshots, excluding the jobs' own changes.
#[derive(Default)]
struct SnapshotDiff {
    /// The digests of the paths that were modified or deleted.
    modified: BTreeSet<u64>,
    added: BTreeSet<u64>,
}

impl SnapshotDiff {
    fn paths(&self) -> impl Iterator<Item = u64> {
        self.modified.iter().chain(&self.added).copied()
    }
}

/// What has become of the files that a job has changed.
pub(super) struct JobFiles {
    pub effect: JobEffect,
    pub state: FilesState,
    /// The paths that are not as the job left them.
    pub changed: Vec<PathBuf>,
}

impl EditHistory {
    pub(super) fn of(log: &EditLog) -> EditHistory {
        let mut history = EditHistory {
            unfinished_runs: log.unfinished_runs(),
            named: log.jobs.values().flat_map(|job| job.named.iter().copied()).collect(),
            has_earlier_jobs: !log.jobs.is_empty(),
            ..EditHistory::default()
        };
        let cwd = canonical(Path::new("."));
        for edit in log.jobs.values().flat_map(EditJob::edits) {
            history.results.entry(edit.path.0.clone()).or_default().push(edit.to);
            if let Some(name) = edit.path.strip_prefix(&cwd).ok().and_then(TreePath::from_path) {
                let versions = [edit.from, edit.to].map(|version| version.content().map(content_digest));
                history.own_versions.entry(digest_of(&name)).or_default().extend(versions);
            }
        }
        history
    }

    /// Takes a snapshot of the current inputs of some jobs.
    pub(super) fn snapshot(&mut self, inputs: &InputFiles, saved: &SavedOutputs) -> InputSnapshot {
        let cwd = self.has_earlier_jobs.then(|| canonical(Path::new(".")));
        let mut snapshot = Vec::new();
        for (name, node) in inputs.compared().iter() {
            let version = FileVersion::of(node);
            let Some(content) = version.content() else { continue };
            let path = digest_of(name);
            snapshot.push((path, content_digest(content)));
            if let Some(cwd) = &cwd {
                let text = name.to_string();
                let earlier = saved.earlier_output(&cwd.join(&text), version);
                if earlier.is_some_and(|output| output.is_same_command && !output.is_edited) {
                    self.outputs.insert(path);
                }
                self.names.insert(path, crate::files::bundle::package_at(&text).unwrap_or(text));
            }
        }
        snapshot
    }

    /// The entries of a snapshot for the inherited variables.
    pub(super) fn variables(&mut self, inherited: &InheritedEnv) -> InputSnapshot {
        let entry = |(name, fingerprint): (&String, &u64)| {
            let name = format!("${name}");
            let key = digest([&name]);
            self.names.insert(key, name);
            self.variables.insert(key);
            (key, *fingerprint)
        };
        inherited.fingerprints.iter().map(entry).collect()
    }

    /// Compares the shared inputs of the earlier runs with the current ones.
    pub(super) fn set_shared(&mut self, log: &EditLog, current: &InputSnapshot) {
        self.changes = log.runs.values().map(|run| (run.id.clone(), self.compare(&run.inputs, current))).collect();
        self.unnamed_changes.clear();
    }

    /// Adds the paths that a job of the current run names. Call it before any job is examined.
    pub(super) fn add_named(&mut self, job: &EditJob) {
        self.named.extend(&job.named);
    }

    fn compare(&self, old: &InputSnapshot, new: &InputSnapshot) -> SnapshotDiff {
        let [old, new] = [old, new].map(|all| HashMap::<u64, u64>::from_iter(all.iter().copied()));
        let is_changed = |path: &u64| {
            let now = new.get(path).copied();
            let is_own = self.own_versions.get(path).is_some_and(|versions| versions.contains(&now));
            old.get(path).copied() != now && !is_own && !self.outputs.contains(path)
        };
        // Runs of releases up to 0.7.0 had no variables, and that they have some now is no change of the user's.
        let had_variables = self.variables.iter().any(|key| old.contains_key(key));
        let is_added = |path: &u64| !old.contains_key(path) && (had_variables || !self.variables.contains(path));
        SnapshotDiff {
            modified: old.keys().copied().filter(is_changed).collect(),
            added: new.keys().copied().filter(is_added).filter(is_changed).collect(),
        }
    }

    /// Some inputs of the `earlier` job that differ for the `new` one, apart from the files that only other jobs name.
    pub(super) fn changed_inputs(&mut self, earlier: &EditJob, new: &EditJob) -> BTreeSet<String> {
        let own = self.compare(&earlier.own_inputs, &new.own_inputs);
        let Some(shared) = self.changes.get(&earlier.run) else {
            return BTreeSet::from(["the shared inputs".to_owned()]);
        };
        let find_unnamed = || shared.paths().filter(|path| !self.named.contains(path)).take(MAX_CHANGES).collect();
        let unnamed = self.unnamed_changes.entry(earlier.run.clone()).or_insert_with(find_unnamed);
        let named = new.named.iter().filter(|path| shared.modified.contains(path) || shared.added.contains(path));
        let name = |path| self.names.get(&path).map_or("a deleted file".to_owned(), |name| format!("{name:?}"));
        named.chain(&*unnamed).copied().chain(own.paths()).take(MAX_CHANGES).map(name).collect()
    }

    /// The variables that have changed since this run, as in a message.
    pub(super) fn changed_variables(&self, run: &EditRun) -> BTreeSet<String> {
        let changed = self.changes.get(&run.id).into_iter().flat_map(SnapshotDiff::paths);
        let name = |key| self.names.get(&key).map_or("a variable".to_owned(), |name| format!("{name:?}"));
        changed.filter(|key| self.variables.contains(key) || run.variables.contains(key)).map(name).collect()
    }

    /// Whether this input is an unedited output of the command.
    pub(super) fn is_output(&self, name: &TreePath) -> bool {
        self.outputs.contains(&digest_of(name))
    }

    /// Whether the inputs differ from those of the `earlier` job of a complete update, apart from the files that any
    /// job has changed. If each job edits its own input, a new shared file is most likely the input of a new job.
    pub(super) fn has_changed_since_update(&self, earlier: &EditJob, new: &EditJob) -> bool {
        let counts = |path: &u64| !self.own_versions.contains_key(path);
        let is_below_value = |edit: &FileEdit| new.targets.iter().any(|it| edit.path.starts_with(&it.0));
        let edits_its_value = earlier.edits().iter().any(|edit| edit.is_in_place && is_below_value(edit));
        let is_changed = |shared: &SnapshotDiff| {
            shared.modified.iter().any(counts) || (!edits_its_value && shared.added.iter().any(counts))
        };
        self.compare(&earlier.own_inputs, &new.own_inputs).paths().any(|path| counts(&path))
            || self.changes.get(&earlier.run).is_some_and(is_changed)
    }

    /// Looks at the files that the `earlier` job has changed. `new` is the job that would replace it.
    pub(super) fn files_of(&mut self, earlier: &EditJob, new: &EditJob) -> JobFiles {
        // A directory that still exists is not "the file that is its input value": a job may just put results there.
        let is_own_value = |edit: &FileEdit| {
            let is_value = |value: &Path| *edit.path == *value || (edit.path.starts_with(value) && !value.is_dir());
            edit.is_in_place && new.targets.iter().any(|target| is_value(target))
        };
        let mut files = JobFiles { effect: JobEffect::WroteOutputs, state: FilesState::AsLeft, changed: Vec::new() };
        let mut has_applied_edit = false;
        for edit in earlier.edits() {
            let found = self.version_after(edit);
            let parts = self.appended.entry(edit.path.0.clone()).or_insert_with_key(|path| AppendedParts::of(path));
            let part = parts.state(&earlier.id, found);
            let is_undone = part.map_or(found.matches(edit.from), |part| part == PartState::Gone);
            let awaits_old_version = earlier.is_taken_back && found == FileVersion::Absent;
            let is_result = matches!(part, Some(PartState::Present(_)))
                || self.results[&*edit.path].iter().any(|result| result.matches(found));
            let is_left = !is_undone && (is_result || awaits_old_version);
            if !is_left {
                files.changed.push(edit.path.0.clone());
            }
            if !edit.is_in_place {
                continue;
            }
            let is_value = is_own_value(edit);
            if is_value && !is_undone {
                files.effect = JobEffect::EditedOwnValue;
            } else if files.effect == JobEffect::WroteOutputs {
                files.effect = JobEffect::ReplacedOtherFiles;
            }
            has_applied_edit |= !is_undone;
            // A result that the user has deleted cannot be edited twice.
            if !is_left && !is_undone && (is_value || found != FileVersion::Absent) {
                files.state = FilesState::EditedSince;
            }
        }
        match files.effect {
            JobEffect::WroteOutputs if files.changed.len() == earlier.edits().len() => {
                files.state = FilesState::EditedSince;
            }
            JobEffect::WroteOutputs => {}
            _ if !has_applied_edit => files.state = FilesState::AsBefore,
            _ => {}
        }
        files
    }

    /// The current version of the file that an edit changed. If the edit deleted the file, the name must match in case
    /// too, because a case-insensitive disk still finds a renamed file under its old name.
    fn version_after(&mut self, edit: &FileEdit) -> FileVersion {
        if edit.to == FileVersion::Absent {
            self.listings.exact_version(&edit.path)
        } else {
            FileVersion::at(&edit.path)
        }
    }
}

pub(super) fn digest_of(name: &TreePath) -> u64 {
    digest([name.to_bytes()])
}

fn content_digest(content: Object) -> u64 {
    digest([content.hash])
}
