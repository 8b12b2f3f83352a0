//! Chooses the inputs of a setup. They do not depend on which job of a run comes first, nor on its checkpoint.

use std::path::PathBuf;
use std::{fs, io, iter};

use mutirao_files::after::Pattern;
use mutirao_files::{Name, Node, Tree, refused};
use mutirao_service::Workspace;
use mutirao_service::setup::Given;
use mutirao_wire::setup::Setup;

use super::Supply;

pub(super) fn paths_of<'n, Paths: FromIterator<PathBuf>>(names: impl IntoIterator<Item = &'n Name>) -> Paths {
    names.into_iter().filter_map(|name| name.to_path().ok()).collect()
}

/// `all`: the inputs of the job without its checkpoint. `common`: those of them that all jobs have. Call it when the
/// directory of the job is complete.
pub(super) fn given(
    supply: &Supply,
    workspace: &Workspace,
    setup: &Setup,
    all: &Tree,
    common: &Tree,
) -> io::Result<Given> {
    let tree = choose(setup, all, common, &supply.datasets)?;
    let own = all.files().map(|(name, _)| name).filter(|name| common.get(name).or(tree.get(name)).is_none());
    let paths = paths_of(tree.iter().map(|(name, _)| name));
    let mut given = Given { paths, digest: tree.digest(), own: paths_of(own), ..Given::default() };
    if workspace.unkept.get().is_some() {
        given.own.extend(paths_of::<Vec<_>>(&supply.checkpoints));
        if supply.checkpoints.iter().any(|path| tree.get(path).is_some()) {
            let shared = &supply.shared;
            let checkout =
                shared
                    .spares
                    .provide(&tree, &[], &shared.store, &workspace.root.join("unpacked"), &|| supply.go_on())?;
            fs::rename(checkout.dir(), given.source.insert(workspace.root.join("setup-inputs")))?;
        }
    }
    Ok(given)
}

fn choose(setup: &Setup, all: &Tree, common: &Tree, datasets: &[Name]) -> io::Result<Tree> {
    let mut tree = Tree::default();
    let mut open = Vec::new();
    if let Some(paths) = &setup.inputs {
        for path in paths {
            // An input of `node submit` may arrive without the first parts of its path.
            let mut ends =
                iter::successors(Name::parse(path), |end| (end.depth() > 1).then(|| end.within(&end.first())));
            match ends.find(|end| all.get(end).is_some()) {
                None if datasets.iter().any(|dataset| super::datasets::overlaps(dataset, path)) => {}
                None if setup.once => {
                    return Err(refused(format!(
                        "--setup-input {path:?} is not among the files of the job; send it with --input"
                    )));
                }
                found => open.extend(found),
            }
        }
    } else {
        tree = common.clone();
        for pattern in setup.take.iter().flatten() {
            let pattern = Pattern::new(pattern)?;
            open.extend(all.iter().map(|(name, _)| name).filter(|name| pattern.matches(name)).cloned());
        }
    }
    while let Some(top) = open.pop() {
        for (name, node) in all.get(&top).map(|node| (&top, node)).into_iter().chain(all.below(&top)) {
            if let (Node::Link(text), None) = (node, tree.get(name)) {
                open.extend(Node::target(name, text));
            }
            // A predecessor's file may be taken in the place of an input.
            if tree.get(name).is_some_and(|other| other != node) {
                tree.remove(name);
            }
            tree.insert(name.clone(), node.clone())?;
        }
    }
    Ok(tree)
}
