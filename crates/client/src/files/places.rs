//! Describes the [paths outside a job's directory](mutirao_wire::places) that the user has named, and finds what a job
//! has written there. The paths come from the user's options alone, never from a worker.

use std::collections::HashMap;
use std::path::{Component, Path, PathBuf};
use std::{env, io};

use mutirao_files::attached::requested_output;
use mutirao_files::{Tree, TreeNode, TreePath};
use mutirao_os::fingerprints::directory_id;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::observation::escape_path;
use mutirao_wire::places::{NamedPlace, UserHome, UserPlaces, outside_name};
use mutirao_wire::terminal::DirectoryId;

use super::inputs::InputFiles;
use super::outputs::JobOutputs;
use super::saved::SavedOutputs;
use crate::engine::naming::name_in_job;
use crate::user_files::{FileVersion, canonical};

/// How many directories' ids are remembered.
const MAX_CACHED: usize = 1000;

/// The absolute path at which a job finds a path that leads out of the current directory. Only the part up to the last
/// `..` is resolved, because a command uses the links that the user has typed. `None` for a device or a pipe.
pub(crate) fn place_of(typed: &Path) -> Option<PathBuf> {
    if TreePath::from_path(typed).is_some() {
        return None;
    }
    let parts = Vec::from_iter(typed.components());
    let path = match parts.iter().rposition(|part| *part == Component::ParentDir) {
        Some(last) => canonical(&PathBuf::from_iter(&parts[..=last]))
            .components()
            .chain(parts[last + 1..].iter().copied())
            .collect(),
        None => PathBuf::from_iter(&parts),
    };
    let is_special = ["/dev", "/proc"].iter().any(|dir| path.starts_with(dir)) && !path.starts_with("/dev/shm");
    (!is_special && path.metadata().ok().is_none_or(|found| found.is_file() || found.is_dir())).then_some(path)
}

/// The name that a job's files have for the user's path, if that lies outside the current directory.
pub(crate) fn name_outside(typed: &Path) -> Option<TreePath> {
    TreePath::from_path(&outside_name(&place_of(typed)?))
}

/// The output that `--output PATH` saves. `is_only` says that the user has named no other.
pub(crate) fn named_output(outputs: &JobOutputs, tree: &Tree, path: &Path, is_only: bool) -> Option<TreePath> {
    let at_own_place = name_outside(path).and_then(|name| tree.resolve(&name));
    at_own_place.or_else(|| requested_output(tree, &outputs.result, &name_in_job(path), is_only))
}

/// Fails if saving the output directory `name` at `path` would drop what another job or the user has put into a file.
/// Many jobs may share a directory outside the current one, and none of them gets its files.
pub(crate) fn check_shared_directory(
    outputs: &JobOutputs,
    name: &TreePath,
    path: &Path,
    saved: &SavedOutputs,
) -> io::Result<()> {
    let Some(place) = place_of(path) else { return Ok(()) };
    let used = outputs.observation()?.unwrap_or_default().outside;
    for (below, node) in outputs.tree()?.descendants(name) {
        let TreeNode::File(entry) = node else { continue };
        let file = place.join(below.relative_to(name).to_path()?);
        let is_append =
            used.get(&escape_path(&file)).is_some_and(|it| (it.appended || it.read) && it.before.is_missing());
        let is_clash = !saved.claim(&file, entry.content);
        if is_clash
            || is_append && FileVersion::at(&file).content().is_some_and(|old| old.size > 0 && old != entry.content)
        {
            let what = if is_clash {
                "another job has also written"
            } else {
                "the job has edited a new file in place of your"
            };
            return Err(io::Error::other(format!(
                "{what} {file:?}; give each job its own file, or move that one into the project, where appends are merged"
            )));
        }
    }
    Ok(())
}

pub(crate) fn user_home() -> Option<UserHome> {
    let path = env::home_dir().filter(|home| home.is_absolute())?;
    let real = path.canonicalize().ok()?;
    let id = directory_id(&path)?;
    Some(UserHome { real: (real != path).then(|| escape_path(&real)), path: escape_path(&path), id })
}

/// Describes the places of a run's jobs, and caches the lookups.
pub(crate) struct PlaceFinder {
    dir: Option<String>,
    home: Option<UserHome>,
    parents: HashMap<PathBuf, Option<DirectoryId>>,
}

impl Default for PlaceFinder {
    fn default() -> PlaceFinder {
        let dir = env::current_dir().ok().map(|dir| escape_path(&dir));
        PlaceFinder { dir, home: user_home(), parents: HashMap::new() }
    }
}

impl PlaceFinder {
    /// The places of a command with these inputs and named outputs. `None` if it has no directory of its own.
    pub(crate) fn describe<'a>(
        &mut self,
        spec: &CommandSpec,
        inputs: impl Iterator<Item = &'a InputFiles>,
        outputs: &[PathBuf],
    ) -> Option<UserPlaces> {
        let mut inputs = inputs.peekable();
        if spec.specifies_dir()
            || spec.resident.is_some()
            || inputs.peek().is_none() && outputs.is_empty() && spec.outputs.is_empty()
        {
            return None;
        }
        let inputs = inputs.flat_map(|files| files.named.iter().filter(|(name, _)| files.tree().get(name).is_some()));
        let all = inputs.map(|(name, path)| (Some(name), path)).chain(outputs.iter().map(|path| (None, path)));
        let mut places = UserPlaces::default();
        for (name, typed) in all {
            let Some(path) = place_of(typed) else { continue };
            places.parents.extend(self.parent_of(&path).filter(|id| !places.parents.contains(id)));
            places.named.push(NamedPlace {
                input: name.and_then(|name| name.to_path().ok()).map(|name| escape_path(&name)),
                is_directory: path.is_dir(),
                is_relative: typed.components().any(|part| part == Component::ParentDir),
                path: escape_path(&path),
            });
        }
        places.named.sort_by(|one, other| one.path.cmp(&other.path));
        if spec.project.is_none() {
            places.dir.clone_from(&self.dir);
        }
        if spec.project.is_some() || !places.named.is_empty() {
            places.home.clone_from(&self.home);
        }
        Some(places)
    }

    /// The id of the nearest directory above `path` that exists.
    fn parent_of(&mut self, path: &Path) -> Option<DirectoryId> {
        if self.parents.len() > MAX_CACHED {
            self.parents.clear();
        }
        *self.parents.entry(path.parent()?.to_owned()).or_insert_with_key(|dir| dir.ancestors().find_map(directory_id))
    }
}
