//! Handles files that are in an input directory without being meant as inputs.
//!
//! | The file is | Sent | Compared by `--update` |
//! |---|---|---|
//! | a tool's cache | yes | only if the command has its very name |
//! | an unchanged output of the batch | if it is [named](super::naming), or in a directory of `--input` | no, so that a command never outdates itself |
//! | the same, left by another command of the batch | the same | if it is sent, as that command left it |

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use mutirao_files::project::{is_cache, outermost};
use mutirao_files::{FileEntry, Object, Tree, TreeNode, TreePath};
use mutirao_wire::Json;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::shell::{appended_paths, possible_paths};

use super::inputs::{Exclusions, InputFiles};
use super::naming::{CommandNames, name_for};
use super::saved::SavedOutputs;
use crate::project::Project;
use crate::user_files::canonical;

/// Files and directories that are not treated as inputs unless a command names them.
#[derive(Default)]
pub(crate) struct IncidentalFiles {
    caches: HashMap<TreePath, IncidentalFile>,
    outputs: BTreeMap<TreePath, IncidentalFile>,
}

/// An entry of [`IncidentalFiles`].
#[derive(Clone)]
pub(crate) struct IncidentalFile {
    name: TreePath,
    /// The name and the local path of the input that contains it.
    input: (TreePath, PathBuf),
    is_directory: bool,
    /// What stands for it in comparisons. `None` if its content does.
    stand_in: Option<StandIn>,
}

/// What `--update` compares in place of an input that is an output of the same batch.
#[derive(Clone, Copy)]
pub(super) enum StandIn {
    /// A directory still counts if one of its entries does.
    Nothing,
    Content(Object),
}

impl InputFiles {
    /// Finds the innermost input path given by the user that contains this entry. Returns its local path, and the
    /// entry's path relative to it.
    pub(super) fn source_of(&self, name: &TreePath) -> Option<(&Path, PathBuf)> {
        let top = self.input_above(name);
        Some((self.named.get(&top)?, name.relative_to(&top).to_path().ok()?))
    }

    fn input_above(&self, name: &TreePath) -> TreePath {
        let mut top = name.clone();
        while !top.is_empty() && !self.named.contains_key(&top) {
            top = top.parent();
        }
        top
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
        for (name, stand_in) in self.stand_ins.iter().rev() {
            let is_removed = tree.descendants(name).next().is_none() && tree.remove(name).is_some();
            if let (true, StandIn::Content(content)) = (is_removed, stand_in) {
                tree.insert(name.clone(), TreeNode::File(FileEntry::plain(*content))).expect("it had this name");
            }
        }
        tree
    }

    /// The batch's own unchanged outputs, whether they are sent or not.
    pub(crate) fn batch_outputs(&self) -> impl Iterator<Item = &TreePath> {
        self.stand_ins.keys().chain(&self.left_out_outputs)
    }

    /// Removes the batch's own unchanged outputs from the inputs, unless all jobs of an update name them, and records
    /// the real inputs in `saved`. Returns the removed entries and any tool caches.
    pub(crate) fn exclude_saved_outputs(&mut self, saved: &SavedOutputs) -> IncidentalFiles {
        let mut incidental = IncidentalFiles::default();
        if !saved.may_overlap_inputs() {
            return incidental;
        }
        let common_names = saved.common_names();
        let mut real_dirs = HashMap::new();
        let mut stand_ins = BTreeMap::new();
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
            let file = |stand_in| IncidentalFile {
                name: name.clone(),
                input: (self.input_above(name), input.to_owned()),
                is_directory: node.is_directory(),
                stand_in,
            };
            if !is_named && saved.is_batch_output(&path, content) {
                let stand_in = saved.inherited_version(&path).map_or(StandIn::Nothing, StandIn::Content);
                if saved.is_update && (!self.input_above(name).is_empty() || common_names.includes(name)) {
                    stand_ins.insert(name.clone(), stand_in);
                } else {
                    incidental.outputs.insert(name.clone(), file(Some(stand_in)));
                }
            } else if let Some(content) = content {
                if is_cache(&within) {
                    incidental.caches.insert(name.clone(), file(None));
                } else {
                    saved.record_input(path, content, is_named);
                }
            }
        }
        for name in Vec::from_iter(incidental.outputs.keys().rev().cloned()) {
            if self.scan.tree.descendants(&name).next().is_none() {
                self.scan.tree.remove(&name);
            } else {
                incidental.outputs.remove(&name);
                stand_ins.insert(name, StandIn::Nothing);
            }
        }
        self.stand_ins = stand_ins;
        self.left_out_outputs = incidental.outputs.keys().cloned().collect();
        let contents: HashSet<_> = self.scan.tree.files().map(|(_, file)| file.content).collect();
        self.scan.local.files.retain(|content, _| contents.contains(content));
        incidental
    }

    /// Adds these directories, empty, unless they are inputs already.
    pub(crate) fn add_directories(&mut self, directories: Vec<TreePath>) -> io::Result<()> {
        for name in directories {
            if self.scan.tree.resolve(&name).is_none() {
                self.root = None;
                self.scan.tree.insert(name, TreeNode::DIRECTORY)?;
            }
        }
        Ok(())
    }

    /// Adds the files returned by [`IncidentalFiles::named`] to the inputs.
    pub(crate) fn add_named(&mut self, files: Vec<IncidentalFile>) -> io::Result<()> {
        let had_inputs = !self.named.is_empty();
        for IncidentalFile { name, input: (top, input), is_directory, stand_in } in files {
            if self.named.contains_key(&name) {
                continue;
            }
            self.root = None;
            self.original_digest = None;
            self.private.take();
            let above = std::iter::successors(Some(name.parent()), |dir| Some(dir.parent()));
            for dir in above.take_while(|dir| !dir.is_empty() && self.scan.tree.get(dir).is_none()) {
                self.stand_ins.insert(dir, StandIn::Nothing);
            }
            let path = input.join(name.relative_to(&top).to_path()?);
            if is_directory {
                self.scan.tree.insert(name.clone(), TreeNode::DIRECTORY)?;
            } else {
                self.scan.add(name.clone(), Path::new(""), &path, &Exclusions::default())?;
            }
            match stand_in {
                // The file stays an entry of its directory, so that a private one is kept from neighbours.
                Some(stand_in) => {
                    self.stand_ins.insert(name, stand_in);
                    self.named.entry(top).or_insert(input);
                }
                None => _ = self.named.insert(name, path),
            }
        }
        // The first run of the job had no files of its own, and so had no digest.
        if !had_inputs && !self.stand_ins.is_empty() && self.compared().is_empty() {
            self.original_digest = Some(String::new());
        }
        Ok(())
    }
}

impl IncidentalFiles {
    /// The incidental files that a job's parameters name. `outputs` are the paths that the job is known to write, of
    /// which the empty one stands for all.
    pub(crate) fn named(&self, params: &Json, outputs: &[TreePath], saved: &SavedOutputs) -> Vec<IncidentalFile> {
        if self.caches.is_empty() && self.outputs.is_empty() {
            return Vec::new();
        }
        let names = CommandNames::of_job(params);
        let is_written = |name: &TreePath| outputs.iter().any(|output| name == output || name.is_below(output));
        let is_compared = |name: &TreePath| names.has(name) && !(saved.is_update && is_written(name));
        let caches = names.paths().filter(|name| is_compared(name)).filter_map(|name| self.caches.get(name));
        let mut files = Vec::from_iter(caches.cloned());
        for (name, file) in names.select(&self.outputs) {
            let is_output_of_other_job = !file.is_directory && is_compared(name);
            files.push(IncidentalFile {
                stand_in: if is_output_of_other_job { None } else { file.stand_in },
                ..file.clone()
            });
        }
        files
    }
}

/// The relative paths that the strings in the parameters may refer to. `with_overwritten` includes the targets of `>`.
pub(crate) fn named_paths(params: &Json, with_overwritten: bool) -> Vec<TreePath> {
    let spec = CommandSpec::parse(params);
    let words = spec.strings_without_outputs().into_iter().flat_map(|text| possible_paths(text, with_overwritten));
    let project = spec.project.as_ref().map(Project::of_job);
    words.filter_map(|word| name_for(&word, project.as_ref())).filter(|name| !name.is_empty()).collect()
}

/// The local directories into which a merged job's shell line seems to write: those above a path that is new or an
/// earlier output, and those that it names and that hold nothing else. A job must never see a directory of data as
/// empty.
pub(crate) fn output_directories(line: &str, saved: &SavedOutputs) -> Vec<TreePath> {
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
