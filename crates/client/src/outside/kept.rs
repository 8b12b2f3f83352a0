//! Finds among a finished job's outputs what it has written to an outside path that the user had not named. A worker keeps
//! what lands in the job's private home or beside its directory, so such a job need not run again.

use std::path::{Path, PathBuf};

use mutirao_files::project::PARENT;
use mutirao_files::{Tree, TreeNode, TreePath};
use mutirao_wire::observation::{Observation, Version};
use mutirao_wire::places::outside_name;

use super::UserDisk;
use crate::user_files::FileVersion;

/// An entry of a job's outputs, and the user's path at which it belongs.
#[derive(Clone, Debug)]
pub struct KeptOutput {
    pub(crate) name: TreePath,
    pub(crate) path: PathBuf,
}

impl KeptOutput {
    /// The entry for `path`, if it has all that the job would have returned with `--output PATH`.
    pub(super) fn find(path: &Path, tree: &Tree, report: &Observation, disk: &UserDisk) -> Option<KeptOutput> {
        let beside = disk.root.parent().and_then(|dir| Some(Path::new(PARENT).join(path.strip_prefix(dir).ok()?)));
        let mut names = [Some(outside_name(path)), beside].into_iter().filter_map(|name| TreePath::from_path(&name?));
        let name = names.find(|name| tree.get(name).is_some())?;
        let is_whole = disk.writes(report).all(|(written, used)| {
            let Ok(below) = written.strip_prefix(path) else { return true };
            let node = TreePath::from_path(below).and_then(|below| tree.get(&name.join(&below)));
            let is_kept = match used.after {
                Some(Version::Directory) => node.is_some_and(TreeNode::is_directory),
                Some(Version::Stamp(..)) => matches!(node, Some(TreeNode::File(_))),
                _ => false,
            };
            is_kept && used.before.is_missing() && !used.appended && !used.read
        });
        is_whole.then(|| KeptOutput { name, path: path.to_owned() })
    }

    /// Whether the user has all of it already.
    pub(super) fn is_saved(&self, tree: &Tree) -> bool {
        tree.subtree(&self.name).all(|(name, node)| {
            let Ok(below) = name.relative_to(&self.name).to_path() else { return false };
            let path = PathBuf::from_iter(self.path.iter().chain(&below));
            match node {
                TreeNode::File(file) => FileVersion::at(&path).content() == Some(file.content),
                TreeNode::Directory(_) => path.is_dir(),
                TreeNode::Link(_) => false,
            }
        })
    }
}
