//! States the versions in a run's report in terms of its inputs, which the client can compare with its own files.

use std::collections::HashMap;

use mutirao_wire::observation::{Observation, Version, is_module, names_digest};

use super::Checkout;
use crate::{TreeNode, TreePath, listing};

impl Checkout {
    /// Replaces the stamps of inputs with their content, and leaves out of listings what the worker has added.
    pub fn name_inputs(&self, observation: &mut Observation) {
        // The job's setup or an earlier attempt has removed such an input, so the job does not lack it.
        let is_input = |path: &str| name_of(path).is_some_and(|name| self.placed.contains_key(&name));
        observation.inside.retain(|path, used| !used.is_missed() || used.is_output() || !is_input(path));
        let mut listed = HashMap::<TreePath, Vec<&TreePath>>::new();
        for (path, used) in &observation.inside {
            if used.names.is_some() || used.modules.is_some() {
                listed.extend(name_of(path).map(|dir| (dir, Vec::new())));
            }
        }
        for name in self.placed.keys().filter(|name| !listed.is_empty() && !name.is_empty()).collect::<Vec<_>>() {
            listed.entry(name.parent()).and_modify(|entries| entries.push(name));
        }
        for (path, used) in &mut observation.inside {
            let Some(name) = name_of(path) else { continue };
            match self.placed.get(&name).map(|input| &input.node) {
                Some(TreeNode::File(file)) if matches!(used.before, Version::Stamp(..)) => {
                    used.before = Version::Content(file.content.to_string(), file.mode);
                }
                Some(TreeNode::Directory(_)) if let Some(entries) = listed.get(&name) => {
                    let is_package = |dir: &TreePath| self.placed.contains_key(&dir.child("__init__.py".as_ref()));
                    let names = entries.iter().map(|entry| (entry.last().to_bytes(), *entry));
                    let modules = names.clone().filter(|(last, entry)| is_module(last, || is_package(entry)));
                    used.names = used.names.map(|_| names_digest(names.map(|(last, _)| last)));
                    used.modules = used.modules.map(|_| names_digest(modules.map(|(last, _)| last)));
                }
                _ => {}
            }
        }
    }
}

fn name_of(path: &str) -> Option<TreePath> {
    if path.is_empty() { Some(TreePath::default()) } else { listing::unescape(path) }
}
