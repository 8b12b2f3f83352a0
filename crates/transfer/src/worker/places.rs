//! Relates a run's outputs to the [paths outside its directory](mutirao_wire::places) that the user has named.

use std::io;
use std::path::Path;

use mutirao_files::TreePath;
use mutirao_files::project::is_cache;
use mutirao_files::worker::RunOutputs;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::observation::unescape_path;
use mutirao_wire::places::{NamedPlace, outside_name};

fn named(spec: &CommandSpec) -> impl Iterator<Item = &NamedPlace> {
    spec.places().into_iter().flat_map(|places| &places.named)
}

fn name_of(place: &NamedPlace) -> Option<TreePath> {
    TreePath::from_path(&outside_name(&unescape_path(&place.path)))
}

/// Whether the command has written a named output with this last component at its own place.
pub(super) fn has_output(spec: &CommandSpec, outputs: &RunOutputs, last: &TreePath) -> bool {
    let mut wanted = named(spec).filter(|place| place.input.is_none()).filter_map(name_of);
    wanted.any(|name| name.last() == *last && outputs.tree.get(&name).is_some())
}

/// Attributes the changes to an input's copy in the job's directory to the input's own path. They are no changes to a
/// project, so it loses them unless they lie in a named output.
pub(super) fn move_changes(spec: &CommandSpec, outputs: &mut RunOutputs) -> io::Result<()> {
    let wanted = Vec::from_iter(named(spec).filter(|place| place.input.is_none()).filter_map(name_of));
    for place in named(spec) {
        let staged = place.input.as_ref().and_then(|name| TreePath::from_path(&unescape_path(name)));
        let Some((staged, own)) = staged.filter(|name| !name.is_empty()).zip(name_of(place)) else { continue };
        let path = unescape_path(&place.path);
        let changes = outputs.tree.subtree(&staged).map(|(name, node)| (name.relative_to(&staged), node.clone()));
        let changes = Vec::from_iter(changes);
        let mut lost = Vec::new();
        if spec.project.is_some() {
            outputs.tree.remove(&staged);
            let deleted = outputs.deleted.extract_if(.., |name| *name == staged || name.is_below(&staged));
            lost.extend(deleted.map(|name| name.relative_to(&staged)));
        }
        for (below, node) in changes {
            let name = own.join(&below);
            if wanted.iter().any(|output| name == *output || name.is_below(output)) {
                outputs.tree.insert(name, node)?;
            } else if spec.project.is_some() && !node.is_directory() {
                lost.push(below);
            }
        }
        let is_state = |path: &Path| is_cache(path) || path.iter().any(|part| part == ".cache");
        let lost = lost.iter().filter_map(|below| Some(path.iter().chain(&below.to_path().ok()?).collect()));
        let lost = lost.filter(|path: &std::path::PathBuf| !is_state(path));
        outputs.left_behind.extend(lost.map(|path| path.display().to_string()));
    }
    Ok(())
}
