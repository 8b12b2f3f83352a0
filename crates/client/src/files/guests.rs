//! Collects the changes by guests that the user may not expect, for one warning at the end of a command.
//!
//! A *guest* is a job that ran at a neighbour. Its result is believed but never executed, so the user is told of the
//! files through which it could be: existing ones such as a `Makefile`, and new hidden ones such as `.envrc`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::format_many_paths;

/// The maximum number of paths in each of the warning's two lists.
const MAX_NAMED: usize = 20;

/// The paths to name in the warning, all canonical.
#[derive(Default)]
pub(super) struct GuestChanges {
    /// The user's files that were changed or deleted, although the command does not name them.
    pub changed: BTreeSet<PathBuf>,
    hidden: BTreeSet<PathBuf>,
    /// Whether one of the jobs has a result that does not say where it ran.
    pub is_uncertain: bool,
}

impl GuestChanges {
    /// Records a new file, directory or link, if its name below `root` is hidden. A directory stands for its contents.
    pub(super) fn add_new(&mut self, path: &Path, root: &Path) {
        let below = path.strip_prefix(root).unwrap_or(path);
        let is_hidden = below.iter().any(|part| part.as_encoded_bytes().starts_with(b"."));
        if is_hidden && !path.ancestors().any(|dir| self.hidden.contains(dir)) {
            self.hidden.insert(path.to_owned());
        }
    }

    /// The number of paths.
    pub(super) fn len(&self) -> usize {
        self.changed.len() + self.hidden.len()
    }

    /// The warning, if there is anything to warn about. It ends with `undo`, a clause that says how to undo the changes.
    pub(super) fn warning(&self, undo: &str) -> Option<String> {
        // The files at the top of a project come first, because other programs read those.
        let list = |paths: &BTreeSet<PathBuf>| {
            let mut paths = Vec::from_iter(paths);
            paths.sort_by_key(|path| path.iter().count());
            format_many_paths(paths, MAX_NAMED)
        };
        let changed = (!self.changed.is_empty()).then(|| format!("changed {}", list(&self.changed)));
        let hidden = (!self.hidden.is_empty()).then(|| format!("created the hidden files {}", list(&self.hidden)));
        let deeds = Vec::from_iter(changed.into_iter().chain(hidden)).join(", and ");
        let ran = if self.is_uncertain { "may have run" } else { "ran" };
        (!deeds.is_empty()).then(|| format!("jobs that {ran} at a neighbour {deeds}. Check them before use{undo}"))
    }
}
