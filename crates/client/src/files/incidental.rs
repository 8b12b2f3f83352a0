//! Handles files that are in an input directory without being meant as inputs.
//!
//! Unchanged outputs of the same batch are not uploaded. Tool caches are uploaded. `--update` ignores both when it
//! checks whether the inputs have changed. A file that an option or the command names always counts as an input.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use mutirao_files::project::{is_cache, outermost};
use mutirao_files::{Object, Tree, TreeNode, TreePath};
use mutirao_wire::Json;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::shell::{appended_paths, possible_paths};

use super::inputs::{Exclusions, InputFiles};
use super::saved::SavedOutputs;
use crate::project::Project;
use crate::user_files::canonical;

/// Files that are not treated as inputs unless a command names them, each with its canonical path.
#[derive(Default)]
pub struct IncidentalFiles(HashMap<TreePath, PathBuf>);

impl InputFiles {
    /// Finds the innermost input path given by the user that contains this entry. Returns its local path, and the
    /// entry's path relative to it.
    pub(super) fn source_of(&self, name: &TreePath) -> Option<(&Path, PathBuf)> {
        let mut top = name.clone();
        while !top.is_empty() && !self.named.contains_key(&top) {
            top = top.parent();
        }
        Some((self.named.get(&top)?, name.relative_to(&top).to_path().ok()?))
    }

    /// The input entries that `--update` checks for changes.
    pub(crate) fn compared(&self) -> Tree {
        let mut tree = self.scan.tree.clone();
        tree.remove(&super::bundle::installer());
        for (name, _) in self.scan.tree.iter() {
            if self.source_of(name).is_some_and(|(_, within)| is_cache(&within))
                && !self.named.keys().any(|named| named.is_below(name))
            {
                tree.remove(name);
            }
        }
        tree
    }

    /// Removes the batch's own unchanged outputs from the inputs, and records the real inputs in `saved`. Returns the
    /// removed files and any tool caches.
    pub fn exclude_saved_outputs(&mut self, saved: &SavedOutputs) -> IncidentalFiles {
        let mut incidental = IncidentalFiles::default();
        if !saved.may_overlap_inputs() {
            return incidental;
        }
        let mut real_dirs = HashMap::new();
        let mut own = Vec::new();
        for (name, node) in self.scan.tree.iter() {
            let Some((input, within)) = self.source_of(name) else { continue };
            let is_named = self.named.contains_key(name);
            let path = match within.parent().zip(within.file_name()) {
                Some((dir, last)) => {
                    real_dirs.entry(input.join(dir)).or_insert_with_key(|dir| canonical(dir)).join(last)
                }
                None => canonical(input),
            };
            let content = match node {
                TreeNode::Directory(_) => None,
                TreeNode::File(file) => Some(file.content),
                TreeNode::Link(text) => Some(Object::of(text)),
            };
            let is_own = !is_named && saved.is_batch_output(&path, content);
            if is_own {
                own.push(name.clone());
            }
            match content {
                Some(_) if is_own || is_cache(&within) => _ = incidental.0.insert(name.clone(), path),
                Some(content) => saved.record_input(path, content, is_named),
                None => {}
            }
        }
        for name in own.iter().rev() {
            if self.scan.tree.descendants(name).next().is_none() {
                self.scan.tree.remove(name);
            }
        }
        let contents: HashSet<_> = self.scan.tree.files().map(|(_, file)| file.content).collect();
        self.scan.local.files.retain(|content, _| contents.contains(content));
        incidental
    }

    /// Adds these directories, empty, unless they are inputs already.
    pub fn add_directories(&mut self, directories: Vec<TreePath>) -> io::Result<()> {
        for name in directories {
            if self.scan.tree.resolve(&name).is_none() {
                self.root = None;
                self.scan.tree.insert(name, TreeNode::DIRECTORY)?;
            }
        }
        Ok(())
    }

    /// Adds the files returned by [`IncidentalFiles::named`] to the inputs.
    pub fn add_named(&mut self, files: Vec<(TreePath, PathBuf)>, saved: &SavedOutputs) -> io::Result<()> {
        for (name, path) in files {
            if !self.named.contains_key(&name) {
                self.root = None;
                self.original_digest = None;
                self.scan.add(name.clone(), Path::new(""), &path, &Exclusions::default())?;
                saved.protect(&path);
                self.named.insert(name, path);
            }
        }
        Ok(())
    }
}

impl IncidentalFiles {
    /// The incidental files that a job's parameters refer to. With `--update`, earlier versions of the job's own
    /// `outputs` are left out, so that the results are the same as in a run from scratch.
    pub fn named(&self, params: &Json, outputs: &[TreePath], saved: &SavedOutputs) -> Vec<(TreePath, PathBuf)> {
        if self.0.is_empty() {
            return Vec::new();
        }
        let mut names = named_paths(params, false);
        if saved.is_update {
            names.retain(|name| !outputs.iter().any(|output| name == output || name.is_below(output)));
        }
        names.iter().filter_map(|name| Some((name.clone(), self.0.get(name)?.clone()))).collect()
    }
}

/// The relative paths that the strings in the parameters may refer to. `with_overwritten` includes the targets of `>`.
pub fn named_paths(params: &Json, with_overwritten: bool) -> Vec<TreePath> {
    let spec = CommandSpec::parse(params);
    let words = spec.strings_without_outputs().into_iter().flat_map(|text| possible_paths(text, with_overwritten));
    let project = spec.project.as_ref().map(Project::of_job);
    words.filter_map(|word| name_for(&word, project.as_ref())).filter(|name| !name.is_empty()).collect()
}

/// The name in a job's directory of a path in its command.
fn name_for(word: &str, project: Option<&Project>) -> Option<TreePath> {
    project.map_or_else(|| TreePath::from_path(Path::new(word)), |project| project.name_of(Path::new(word)))
}

/// The local directories into which a merged job's shell line seems to write: those above a path that is new or an
/// earlier output, and those that it names and that hold nothing else. A job must never see a directory of data as
/// empty.
pub fn output_directories(line: &str, saved: &SavedOutputs) -> Vec<TreePath> {
    if line.contains("mkdir") {
        return Vec::new();
    }
    let named = NamedPaths::of(line, None);
    let has_only_outputs = |dir: &Path| {
        let is_output = |entry: fs::DirEntry| {
            saved.has_created(&entry.path()) || entry.file_name().as_encoded_bytes().starts_with(b".")
        };
        fs::read_dir(dir).is_ok_and(|entries| entries.flatten().all(is_output))
    };
    let directory = |name: &TreePath| {
        let path = name.to_path().ok()?;
        if path.is_dir() {
            return has_only_outputs(&path).then(|| name.clone());
        }
        let is_pattern = name.to_bytes().iter().any(|byte| b"*?[$".contains(byte));
        let is_written = named.overwritten.contains(name) || !path.exists() || saved.has_created(&path);
        (is_written && !is_pattern && path.parent()?.is_dir()).then(|| name.parent())
    };
    named.read.iter().chain(&named.overwritten).filter_map(directory).filter(|name| !name.is_empty()).collect()
}

/// The paths that a shell line names, by how it uses them. A program that it starts may use any others.
pub(super) struct NamedPaths {
    /// The paths that the line may read.
    read: HashSet<TreePath>,
    /// The paths that the line names only after `>`.
    overwritten: HashSet<TreePath>,
    appended: HashSet<TreePath>,
}

impl NamedPaths {
    /// `project` is that of the job, if it has one.
    pub(super) fn of(line: &str, project: Option<&Project>) -> NamedPaths {
        let names = |words: Vec<String>| HashSet::from_iter(words.iter().filter_map(|word| name_for(word, project)));
        let read = names(possible_paths(line, false));
        NamedPaths {
            overwritten: &names(possible_paths(line, true)) - &read,
            read,
            appended: names(appended_paths(line)),
        }
    }

    pub(super) fn read(&self) -> impl Iterator<Item = &TreePath> {
        self.read.iter()
    }

    pub(super) fn reads(&self, name: &TreePath) -> bool {
        self.read.contains(name)
    }

    /// Whether the line names this path or a directory above it, other than `.`.
    pub(super) fn covers(&self, name: &TreePath) -> bool {
        outermost(name, |it| self.read.contains(it) || self.overwritten.contains(it)).is_some()
    }

    pub(super) fn is_only_overwritten(&self, name: &TreePath) -> bool {
        self.overwritten.contains(name)
    }

    pub(super) fn is_appended(&self, name: &TreePath) -> bool {
        self.appended.contains(name)
    }
}
