//! Selects the input files for a per-worker setup command. The selection does not depend on which job runs first, or on
//! that job's checkpoint.

use std::path::PathBuf;
use std::{fs, io};

use mutirao_files::after::TakePattern;
use mutirao_files::{Tree, TreeNode, TreePath, refused};
use mutirao_service::Workspace;
use mutirao_service::setup::SetupJobFiles;
use mutirao_wire::setup::SetupSpec;

use super::RunFiles;
use super::resuming::SavedCheckpoint;

pub(super) fn to_paths<'n, Paths: FromIterator<PathBuf>>(names: impl IntoIterator<Item = &'n TreePath>) -> Paths {
    names.into_iter().filter_map(|name| name.to_path().ok()).collect()
}

/// Selects the inputs of a setup. `all` is the job's inputs without its checkpoint, and `common` the inputs that all
/// jobs share. `saved` is the checkpoint from which the job resumes.
pub(super) fn setup_inputs(
    run_files: &RunFiles,
    workspace: &Workspace,
    setup: &SetupSpec,
    all: &Tree,
    common: &Tree,
    saved: Option<&SavedCheckpoint>,
) -> io::Result<SetupJobFiles> {
    let tree = select_tree(setup, all, common, &run_files.datasets)?;
    let own = all.files().map(|(name, _)| name).filter(|name| common.get(name).or(tree.get(name)).is_none());
    let paths = to_paths(tree.iter().map(|(name, _)| name));
    let mut setup_files =
        SetupJobFiles { paths, digest: tree.digest(), own: to_paths(own), ..SetupJobFiles::default() };
    if let Some(saved) = saved {
        let changed = Vec::from_iter(saved.changes.paths().chain(&run_files.checkpoints));
        setup_files.own.extend(to_paths::<Vec<_>>(changed.iter().copied()));
        if changed.iter().any(|path| tree.get(path).is_some()) {
            let shared = &run_files.shared;
            let checkout =
                shared.spares.check_out(&tree.into(), &[], &shared.store, &workspace.root.join("unpacked"), &|| {
                    run_files.check_running()
                })?;
            fs::rename(checkout.dir(), setup_files.source.insert(workspace.root.join("setup-inputs")))?;
        }
    }
    Ok(setup_files)
}

fn select_tree(setup: &SetupSpec, all: &Tree, common: &Tree, datasets: &[TreePath]) -> io::Result<Tree> {
    let mut tree = Tree::default();
    let mut pending = Vec::new();
    if let Some(paths) = &setup.inputs {
        for path in paths {
            // `mutirao submit` may strip leading components from an input's path, so try each suffix.
            let mut suffixes = TreePath::parse(path).into_iter().flat_map(|path| path.suffixes());
            match suffixes.find(|suffix| all.get(suffix).is_some()) {
                None if datasets.iter().any(|dataset| super::datasets::overlaps(dataset, path)) => {}
                None if setup.once => {
                    return Err(refused(format!(
                        "--setup-input {path:?} is not among the files of the job; send it with --input"
                    )));
                }
                found => pending.extend(found),
            }
        }
    } else {
        tree = common.clone();
        for pattern in setup.take.iter().flatten() {
            let pattern = TakePattern::new(pattern)?;
            pending.extend(all.iter().map(|(name, _)| name).filter(|name| pattern.matches(name)).cloned());
        }
    }
    while let Some(top) = pending.pop() {
        for (name, node) in all.get(&top).map(|node| (&top, node)).into_iter().chain(all.descendants(&top)) {
            if let (TreeNode::Link(text), None) = (node, tree.get(name)) {
                pending.extend(TreeNode::target(name, text));
            }
            // A file taken from a dependency may replace an input.
            if tree.get(name).is_some_and(|other| other != node) {
                tree.remove(name);
            }
            tree.insert(name.clone(), node.clone())?;
        }
    }
    Ok(tree)
}
