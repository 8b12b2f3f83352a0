//! The inputs of a run, as a tree that many runs share and a few entries of its own.
//!
//! What depends on the size of the shared tree is computed once, so that preparing a run costs only its own entries.

use std::borrow::Cow;
use std::iter;
use std::sync::Arc;

use crate::{Tree, TreeNode, TreePath};

/// How many entries of a tree are sampled to estimate how similar a spare is to it.
const SAMPLES: usize = 64;

/// An entry, and the number of entries that it stands for.
type Sample = (TreePath, TreeNode, u64);

/// A tree, with the totals that would take a pass over it.
#[derive(Default)]
struct Layer {
    tree: Tree,
    bytes: u64,
    has_links: bool,
    samples: Vec<Sample>,
}

impl Layer {
    fn new(tree: Tree) -> Arc<Layer> {
        let step = tree.len().div_ceil(SAMPLES).max(1);
        let samples = tree.iter().step_by(step).map(|(name, node)| (name.clone(), node.clone(), step as u64)).collect();
        Arc::new(Layer { bytes: tree.bytes(), has_links: tree.has_links(), samples, tree })
    }
}

/// The files, directories and symlinks that a run finds in its directory. Cloning is cheap.
#[derive(Clone, Default)]
pub struct InputTree {
    shared: Arc<Layer>,
    /// The inputs that this job has in addition to the shared ones, with their parent directories.
    own: Arc<Layer>,
}

impl From<Tree> for InputTree {
    fn from(tree: Tree) -> InputTree {
        InputTree { shared: Layer::new(tree), own: Arc::default() }
    }
}

impl InputTree {
    /// These inputs plus the entries of `more` that do not conflict with them, as in [`Tree::merge_missing`].
    pub fn with(&self, more: &Tree) -> InputTree {
        let mut own = self.own.tree.clone();
        for (name, node) in more.iter().filter(|(name, _)| self.shared.tree.get(name).is_none()) {
            let mut above = iter::successors(Some(name.parent()), |dir| (!dir.is_empty()).then(|| dir.parent()));
            if above.all(|dir| self.shared.tree.get(&dir).is_none_or(|it| it.is_directory())) {
                let _: std::io::Result<()> = own.insert(name.clone(), node.clone());
            }
        }
        InputTree { shared: Arc::clone(&self.shared), own: Layer::new(own) }
    }

    /// All entries as one tree. This copies the shared tree if the run has entries of its own.
    pub fn merged(&self) -> Cow<'_, Tree> {
        let mut tree = Cow::Borrowed(&self.shared.tree);
        if !self.own.tree.is_empty() {
            tree.to_mut().merge_missing(&self.own.tree);
        }
        tree
    }

    pub fn get(&self, name: &TreePath) -> Option<&TreeNode> {
        self.shared.tree.get(name).or_else(|| self.own.tree.get(name))
    }

    /// Whether there are so many entries that a pass over them costs more than avoiding it.
    pub fn is_large(&self) -> bool {
        self.len() >= 64
    }

    /// The number of entries. A directory counts twice if it is shared and has own entries.
    pub(super) fn len(&self) -> usize {
        self.shared.tree.len() + self.own.tree.len()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.shared.bytes.saturating_add(self.own.bytes)
    }

    pub(super) fn has_links(&self) -> bool {
        self.shared.has_links || self.own.has_links
    }

    pub(super) fn samples(&self) -> impl Iterator<Item = &Sample> {
        self.shared.samples.iter().chain(&self.own.samples)
    }

    /// Whether the two differ at most in their [own](Self::own) entries.
    pub(super) fn shares_tree_with(&self, other: &InputTree) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }

    pub(super) fn own(&self) -> &Tree {
        &self.own.tree
    }

    /// The shared entries at and below a path.
    pub(super) fn shared_from<'t>(&'t self, top: &TreePath) -> impl Iterator<Item = (&'t TreePath, &'t TreeNode)> {
        self.shared.tree.subtree(top)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::tests::tree;

    #[test]
    fn own_entries_are_added_as_if_the_trees_were_merged() {
        let shared = tree("a=1 dir/b=1 link>dir");
        let own = tree("a/x=2 dir/b=2 dir/c=2 link/d/e=2 new/f=2");
        let mut merged = shared.clone();
        merged.merge_missing(&own);
        let inputs = InputTree::from(shared).with(&own);
        assert_eq!(*inputs.merged(), merged);
        assert_eq!((inputs.own(), inputs.bytes()), (&tree("dir/c=2 new/f=2"), merged.bytes()));
    }
}
