//! Decides what a merge does about the symlinks in the project, so that the result is that of a terminal.
//!
//! A job gets a copy of the target of each link that leads out of its inputs. If it writes into that copy, as `>>`
//! does, the merge writes through the link. If it replaces the copy, as `sed -i` does, the merge replaces the link.

use std::io;
use std::path::Path;

use mutirao_files::{Tree, TreeNode, TreePath};

use super::plan::{MergePlanner, PlannedWrite};
use crate::user_files::links::{self, LinkBounds};
use crate::user_files::{FileVersion, locked};

impl MergePlanner<'_> {
    /// Whether the merge may write through the symlink at this path. The job never received the link itself, at most a
    /// copy of its target. Without that copy, only the user's own links are followed.
    pub(super) fn is_followed(&self, name: &TreePath) -> bool {
        let base = self.base(name);
        if matches!(base, FileVersion::Link(_)) || locked(&self.merge.log).has_changed(name) {
            return false;
        }
        name.to_path().is_ok_and(|path| {
            (base != FileVersion::Absent || !links::is_returned(&path)) && links::follow(&path).is_ok()
        })
    }

    /// The topmost links whose copies the job has replaced.
    pub(super) fn replaced_links(&self, outputs: &Tree) -> io::Result<Vec<TreePath>> {
        let mut replaced: Vec<TreePath> = Vec::new();
        for (name, node) in outputs.iter() {
            let is_replaced = match (self.base(name), node) {
                (FileVersion::File(..), TreeNode::File(_)) | (FileVersion::Directory, TreeNode::Directory(_)) => {
                    self.summary.is_replaced(name, node) == Some(true)
                }
                (base, _) => matches!(base, FileVersion::File(..) | FileVersion::Directory),
            };
            if is_replaced
                && self.job.is_ok
                && replaced.last().is_none_or(|above| !name.is_below(above))
                && name.to_path()?.is_symlink()
                && !self.is_behind_unfollowed_link(name)
                && self.is_followed(name)
            {
                replaced.push(name.clone());
            }
        }
        Ok(replaced)
    }

    /// Whether a directory above this path is a symlink that the merge must not follow.
    pub(super) fn is_behind_unfollowed_link(&self, name: &TreePath) -> bool {
        let is_unfollowed = |dir: &TreePath| dir.to_path().is_ok_and(|it| it.is_symlink()) && !self.is_followed(dir);
        mutirao_files::project::outermost(&name.parent(), is_unfollowed).is_some()
    }

    /// Whether a change at this canonical path must be refused, because it is to one of the user's files outside the
    /// project and the worker cannot tell whether the job has replaced the link that leads there.
    pub(super) fn is_ambiguous_outside(&self, name: &TreePath, path: &Path, found: FileVersion) -> bool {
        let is_own = || self.saved.earlier_output(path, found).is_some_and(|earlier| !earlier.is_edited);
        !path.starts_with(&self.cwd)
            && self.summary.is_replaced(name, &TreeNode::DIRECTORY).is_none()
            && self.base(name) != FileVersion::Absent
            && !is_own()
    }

    /// The places to which a link that the job has returned may lead. `root` is the project, or the directory outside it
    /// that contains the link.
    pub(super) fn bounds_of(&self, link: &PlannedWrite, root: &Path, outputs: &Tree) -> LinkBounds {
        let bounds = LinkBounds::within(root);
        let TreeNode::Link(text) = &link.node else { return bounds };
        let Some(target) = TreeNode::target(&link.name, text) else { return bounds };
        let Ok(path) = target.to_path() else { return bounds };
        let is_created = outputs.get(&target).is_some() && !path.exists();
        if self.base(&target) != FileVersion::Absent || is_created { bounds.and_target_of(&path) } else { bounds }
    }
}
