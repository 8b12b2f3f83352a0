//! Downloads a run's datasets to its worker. The `shell` service then makes them available to the command.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;
use std::{fmt, io};

use mutirao_files::datasets::{DatasetSpec, ReadyDataset};
use mutirao_files::link::{ObjectSink, TransferPeer};
use mutirao_files::{Object, TreePath, listing, refused};
use mutirao_service::Workspace;
use mutirao_service::setup::{JobCondaEnv, SetupJobFiles};
use mutirao_wire::conda;
use mutirao_wire::setup::SetupSpec;

use super::RunFiles;

/// Parses a command's dataset paths, dropping duplicates and paths nested in another dataset.
pub(super) fn parse_paths(paths: &[String]) -> Vec<TreePath> {
    let mut names = Vec::from_iter(paths.iter().filter_map(|path| listing::unescape(path)));
    names.sort_by(TreePath::cmp);
    names.dedup_by(|name, earlier| name == earlier || name.is_below(earlier));
    names
}

/// If this dataset is the packed conda environment (the bundle), returns the job's environment. The bundle is never
/// shown to the command.
fn environment_of<'w>(spec: &DatasetSpec, workspace: &'w Workspace) -> Option<&'w JobCondaEnv> {
    if spec.name.top_level_name() == Some(conda::BUNDLE) { workspace.environment() } else { None }
}

/// Downloads the missing parts of one dataset.
pub(super) fn fetch(
    run_files: &RunFiles,
    peer: &TransferPeer<'_>,
    spec: &Arc<DatasetSpec>,
) -> io::Result<Arc<ReadyDataset>> {
    let RunFiles { shared, scope, instructions, .. } = run_files;
    let user = scope.record_name(instructions.owner.as_deref().unwrap_or_default());
    let forward = |peer: &TransferPeer<'_>, sink: &mut dyn ObjectSink| run_files.forward(peer, sink, Some(&user));
    let peer = TransferPeer { forwarded: Some(&forward), template: peer.template.clone(), ..*peer };
    shared.datasets.get_or_fetch(&user, spec, &shared.store, &|sink| peer.get(sink), peer.keepalive)
}

/// Downloads the missing parts of these datasets, and adds them to the workspace.
pub(super) fn provide(
    run_files: &RunFiles,
    peer: &TransferPeer<'_>,
    specs: &[Arc<DatasetSpec>],
    workspace: &Workspace,
) -> io::Result<()> {
    if specs.len() < run_files.datasets.len() {
        return Err(refused("PARAMS names a dataset that is not among the inputs"));
    }
    let mut all: Vec<Arc<dyn mutirao_service::LocalDataset>> = Vec::new();
    for specs in specs {
        let dataset: Arc<dyn mutirao_service::LocalDataset> = Arc::new(FetchedDataset(fetch(run_files, peer, specs)?));
        if let Some(environment) = environment_of(specs, workspace) {
            let files = specs.tree.files().map(|(name, file)| (name.to_string(), file.content.to_string()));
            environment.set_bundle(dataset, files);
        } else {
            all.push(dataset);
        }
    }
    workspace.datasets.get_or_init(|| all);
    Ok(())
}

/// Adds datasets to a setup's files. If the setup lists its inputs, it gets the datasets that overlap those paths.
/// Otherwise it gets the datasets that all its jobs share.
pub(super) fn add_to_setup(
    setup: &SetupSpec,
    specs: &[Arc<DatasetSpec>],
    workspace: &Workspace,
    given: &mut SetupJobFiles,
) {
    let shown = specs.iter().filter(|specs| environment_of(specs, workspace).is_none());
    for (specs, dataset) in shown.zip(workspace.datasets.get().into_iter().flatten()) {
        let is_named = |paths: &Vec<String>| paths.iter().any(|path| overlaps(&specs.name, path));
        let is_shared = || setup.datasets.as_ref().is_some_and(|all| all.contains(&listing::escape(&specs.name)));
        if setup.inputs.as_ref().map_or_else(is_shared, is_named) {
            given.digest = Object::of(format!("{}{}", given.digest, specs.digest).as_bytes()).to_string();
            given.datasets.push(Arc::clone(dataset));
        }
    }
}

/// Whether `path` equals the dataset's path, is inside it, or contains it.
pub(super) fn overlaps(dataset: &TreePath, path: &str) -> bool {
    TreePath::parse(path).is_some_and(|path| path == *dataset || path.is_below(dataset) || dataset.is_below(&path))
}

struct FetchedDataset(Arc<ReadyDataset>);

impl fmt::Debug for FetchedDataset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.spec.name.fmt(f)
    }
}

impl mutirao_service::LocalDataset for FetchedDataset {
    fn check(&self) -> io::Result<()> {
        self.0.check(Instant::now())
    }

    fn with_linked_in(&self, dir: &Path, work: &mut dyn FnMut()) -> io::Result<()> {
        self.0.with_view_in(dir, work)
    }
}
