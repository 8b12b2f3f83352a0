//! Sends the whole project of a relayed program, and merges the changes of its jobs back.
//!
//! The program may change its files between two jobs, so each upload is a *snapshot*, and a job's changes are compared
//! with the snapshot that it got. The job's directory is the root, and the program's own files are in [`KIT`].

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::{env, io, iter};

use mutirao_files::TreePath;
use mutirao_files::attached::WHOLE_DIRECTORY;
use mutirao_files::scan::literal_pattern;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::project::ProjectSpec;
use mutirao_wire::{BatchName, JobId};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::files::datasets::JobDatasets;
use crate::files::inputs::{Exclusions, InputFiles, InputNaming};
use crate::files::note;
use crate::files::outputs::JobOutputs;
use crate::files::places::PlaceFinder;
use crate::project::Project;
use crate::project_run::OwnPathCheck;
use crate::transaction::{Snapshot, Transaction};

/// The directory of a job with a project that has the files of the program, such as its large arguments.
const KIT: &str = ".mutirao-kit";

pub(super) fn kit_dir() -> TreePath {
    TreePath::default().child(KIT.as_ref())
}

/// The request `PROJECT`. Paths are relative to `base`, the program's directory.
#[derive(Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(super) struct ProjectRequest {
    base: PathBuf,
    root: Option<PathBuf>,
    /// Paths that are sent even if they are ignored.
    input: Vec<PathBuf>,
    dataset: Vec<PathBuf>,
    /// The directories outside the project that get what jobs write there.
    output: Vec<PathBuf>,
    /// Paths that are neither sent nor merged, such as the checkpoint that each job has for itself.
    excluded: Vec<PathBuf>,
    update: bool,
}

/// The member `SNAPSHOT` of an `UPLOAD`.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) struct SnapshotRequest {
    has_software: bool,
    /// Whether a worker can show the project at its own path, if that is known.
    has_own_path: Option<bool>,
    /// The local directory that the jobs' software reproduces.
    environment: Option<PathBuf>,
    /// The sets of earlier snapshots that no job needs any more.
    pub(super) unused: Vec<String>,
}

pub(super) struct RelayedProject {
    pub(super) project: Project,
    inputs: Vec<PathBuf>,
    datasets: Vec<PathBuf>,
    outputs: Vec<PathBuf>,
    /// The patterns of what is neither sent nor merged.
    discards: Vec<String>,
    is_update: bool,
    transaction: Transaction,
    /// The snapshots that jobs may still be merged against, by their sets.
    pub(super) snapshots: HashMap<String, Snapshot>,
}

impl RelayedProject {
    /// Finds the root, and makes it the current directory, which is where a merge works.
    pub(super) fn open(request: &ProjectRequest, batch: Option<&BatchName>) -> io::Result<RelayedProject> {
        let project = Project::find(&request.base, request.root.as_deref()).map_err(io::Error::other)?;
        let at_root = |paths: &[PathBuf]| Vec::from_iter(paths.iter().map(|path| project.at_root(path)));
        let inputs = [vec![PathBuf::from(".")], at_root(&request.input)].concat();
        let outputs = at_root(&request.output);
        let locate = |path: &PathBuf| if path.is_absolute() { path.clone() } else { project.at_root(path) };
        let datasets = request.dataset.iter().map(locate).collect();
        let own = request.excluded.iter().filter_map(|path| project.name_of(path)).chain([kit_dir()]);
        let discards = Vec::from_iter(own.map(|name| literal_pattern(&name)));
        env::set_current_dir(&project.root)?;
        let is_update = request.update;
        let transaction = Transaction::of_calls(&project, batch, discards.clone(), is_update);
        let snapshots = HashMap::new();
        Ok(RelayedProject { project, inputs, datasets, outputs, discards, is_update, transaction, snapshots })
    }

    /// Scans the project. Returns its files, their snapshot, and the fields of the answer.
    pub(super) fn snapshot(&self, request: &SnapshotRequest) -> io::Result<(InputFiles, Snapshot, Value)> {
        let mut exclusions = Exclusions::new(&self.discards, None)?;
        exclusions.project = Some(self.project.root.clone());
        self.datasets.iter().filter(|path| path.is_absolute()).for_each(|path| exclusions.leave_out(path));
        let datasets = JobDatasets::default().with(&self.datasets)?;
        let mut inputs = InputFiles::with_datasets(&self.inputs, &self.datasets, InputNaming::AsTyped, &exclusions)?;
        let names = Vec::from_iter(inputs.tree().iter().map(|(name, _)| listed(&name.to_bytes())));
        let snapshot = self.transaction.snapshot(&mut inputs);
        let is_offered = request.has_own_path;
        let mut own_path = OwnPathCheck::new(&self.project, &inputs, move || is_offered);
        if self.snapshots.is_empty() {
            let environments = self.project.environments_note(&inputs, request.has_software);
            [self.project.upload_note(&inputs), environments].iter().flatten().for_each(|it| note(it));
        }
        let needs_own_path = own_path.is_needed(iter::empty()).map_err(io::Error::other)?;
        let mut spec = CommandSpec::default();
        let project = self.project.spec(request.environment.as_deref(), needs_own_path);
        spec.project = Some(ProjectSpec { is_named_from_home: own_path.is_named_from_home(iter::empty()), ..project });
        spec.outputs = vec![WHOLE_DIRECTORY.to_owned()];
        datasets.add_to_spec(&mut spec);
        let mut about = describe(&inputs, &datasets, &spec, self.is_update);
        about["NAMES"] = names.into();
        let places = PlaceFinder::default().describe(&spec, iter::once(&inputs), &self.outputs);
        about["PLACES"] = json!(places.filter(|places| !places.named.is_empty()));
        Ok((inputs, snapshot, about))
    }

    /// Merges a job that got the snapshot `set`. The answer has `NOTES`, and a `DETAIL` if nothing was merged.
    pub(super) fn merge(&self, set: &str, id: &JobId, is_ok: bool, outputs: &JobOutputs) -> io::Result<Value> {
        let unknown = || io::Error::other("`SET` names no snapshot of the project");
        let report = self.transaction.apply_call(self.snapshots.get(set).ok_or_else(unknown)?, id, is_ok, outputs)?;
        if is_ok && report.errors.is_empty() {
            self.transaction.save_outside(&self.outputs, id, outputs)?;
        }
        let notes = [report.warnings, report.notes].concat();
        Ok(json!({"NOTES": notes, "DETAIL": report.errors.join(". ")}))
    }

    /// Call this after the last merge.
    pub(super) fn close(self) {
        self.transaction.close();
    }
}

/// The fields `DIGEST`, `PARAMS` and, for an update, `CONTENTS` of the answer to an upload.
pub(super) fn describe(inputs: &InputFiles, datasets: &JobDatasets, spec: &CommandSpec, is_update: bool) -> Value {
    let mut about = json!({"DIGEST": inputs.digest() + &datasets.fingerprint(), "PARAMS": spec.to_value()});
    if is_update {
        let tree = inputs.compared();
        about["CONTENTS"] =
            tree.iter().map(|(name, node)| (listed(&name.to_bytes()), listed(&node.summary()))).collect();
    }
    about
}

/// A text with one character for each byte, because a name need not be UTF-8.
fn listed(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

/// Given the root of a project and a directory in it, finds the path that describes its software.
pub type SoftwareFinder = fn(&Path, &Path) -> Option<PathBuf>;
