//! Makes each [database](crate::sqlite) an output as a whole, or not at all. It is none if the run has only queried it.

use std::collections::{BTreeSet, HashSet};
use std::io;

use super::{Checkout, PlacedInput, RunOutputs};
use crate::sqlite::{self, INDEX, LOGS, SUFFIXES};
use crate::{Object, TreeNode, TreePath};

/// The hashes of the main file and the logs of a database.
pub(super) type DatabaseFiles = [Option<Object>; 3];

impl Checkout {
    fn placed_database(&self, main: &TreePath) -> DatabaseFiles {
        ["", LOGS[0], LOGS[1]].map(|suffix| match self.placed.get(&sqlite::member_name(main, suffix)) {
            Some(PlacedInput { node: TreeNode::File(file), .. }) if file.content.size > 0 => Some(file.content),
            _ => None,
        })
    }

    /// Records the contents of the databases with a log that these new inputs belong to, before a run can change them.
    pub(super) fn read_databases<'a>(&mut self, added: impl Iterator<Item = &'a TreePath>) {
        for (main, _) in added.map(sqlite::split_name) {
            let files @ ([Some(_), Some(_), _] | [Some(_), _, Some(_)]) = self.placed_database(&main) else { continue };
            if self.databases.get(&main).is_none_or(|(known, _)| *known != files)
                && let Ok(content) = main.to_path().and_then(|path| sqlite::content(&self.dir().join(path)))
            {
                self.databases.insert(main, (files, content));
            }
        }
    }

    /// The content that a database had before the run, if it was an input.
    fn content_before(&self, main: &TreePath) -> Option<Object> {
        match self.placed_database(main) {
            [content, None, None] => content,
            files => self.databases.get(main).filter(|(known, _)| *known == files).map(|(_, content)| *content),
        }
    }

    /// Drops from the outputs the databases whose content is unchanged, and completes the others.
    pub(super) fn settle_databases(&self, outputs: &mut RunOutputs) -> io::Result<()> {
        let names = outputs.tree.files().map(|(name, _)| name).chain(&outputs.deleted).map(sqlite::split_name);
        let has_log = |main: &TreePath| self.databases.contains_key(main);
        let mains = names.filter(|(main, suffix)| !suffix.is_empty() || has_log(main)).map(|(main, _)| main);
        let mut has_dropped = false;
        for main in BTreeSet::from_iter(mains) {
            let dir = self.dir().canonicalize()?;
            let path = dir.join(main.to_path()?);
            // The run may have put a link in place of a directory.
            if path.canonicalize().ok().as_ref() != Some(&path) || !sqlite::is_database(&path) {
                continue;
            }
            let before = self.content_before(&main);
            let is_only_queried =
                before.is_some() && !outputs.with_new_mode.contains(&main) && sqlite::content(&path).ok() == before;
            for suffix in SUFFIXES {
                let name = sqlite::member_name(&main, suffix);
                let path = sqlite::member(&path, suffix);
                if is_only_queried || suffix == INDEX {
                    has_dropped |= outputs.tree.remove(&name).is_some();
                    outputs.deleted.retain(|deleted| *deleted != name);
                } else if outputs.tree.get(&name).is_none()
                    && let Ok(found) = path.symlink_metadata()
                    && found.is_file()
                {
                    outputs.add_file(&name, &path, &found, None);
                }
            }
        }
        if has_dropped {
            let contents = HashSet::<Object>::from_iter(outputs.tree.files().map(|(_, file)| file.content));
            outputs.local.files.retain(|content, _| contents.contains(content));
        }
        Ok(())
    }
}
