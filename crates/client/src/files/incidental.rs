//! What lies in an input directory without being meant as an input. The unchanged outputs of the batch are neither sent
//! nor compared. The caches of tools are sent, but not compared. A file that an option or the command names always counts.

use std::collections::{HashMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};

use mutirao_files::{Name, Node, Object, Tree};
use mutirao_wire::Json;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::shell::{appended_paths, possible_paths};

use super::inputs::{Exclusions, Inputs};
use super::saved::Saved;
use crate::user_files::real;

/// Tools write these when they only read or run a project.
const CACHES: [&str; 6] =
    ["__pycache__", ".pytest_cache", ".mypy_cache", ".ruff_cache", ".ipynb_checkpoints", ".DS_Store"];

/// The same inside `.git`. The rest counts, because a job may ask for the commit.
const CACHES_OF_GIT: [&str; 2] = ["index", "FETCH_HEAD"];

/// The files that do not count unless a command names them, each with its real path.
#[derive(Default)]
pub struct Incidental(HashMap<Name, PathBuf>);

impl Inputs {
    /// The innermost input that has this entry, and the way from there to the entry.
    pub(super) fn source_of(&self, name: &Name) -> Option<(&Path, PathBuf)> {
        let mut top = name.clone();
        while !top.is_empty() && !self.named.contains_key(&top) {
            top = top.parent();
        }
        Some((self.named.get(&top)?, name.within(&top).to_path().ok()?))
    }

    /// The entries that an update compares.
    pub(super) fn compared(&self) -> Tree {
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

    /// Leaves out the unchanged outputs of the batch, and tells `saved` of the other files.
    pub fn leave_out_saved(&mut self, saved: &Saved) -> Incidental {
        let mut incidental = Incidental::default();
        if !saved.concerns_inputs() {
            return incidental;
        }
        let mut real_dirs = HashMap::new();
        let mut own = Vec::new();
        for (name, node) in self.scan.tree.iter() {
            let Some((input, within)) = self.source_of(name) else { continue };
            let is_named = self.named.contains_key(name);
            let path = match within.parent().zip(within.file_name()) {
                Some((dir, last)) => real_dirs.entry(input.join(dir)).or_insert_with_key(|dir| real(dir)).join(last),
                None => real(input),
            };
            let content = match node {
                Node::Directory => None,
                Node::File(file) => Some(file.content),
                Node::Link(text) => Some(Object::of(text)),
            };
            let is_own = !is_named && saved.is_own(&path, content);
            if is_own {
                own.push(name.clone());
            }
            match content {
                Some(_) if is_own || is_cache(&within) => _ = incidental.0.insert(name.clone(), path),
                Some(content) => saved.note_input(path, content, is_named),
                None => {}
            }
        }
        for name in own.iter().rev() {
            if self.scan.tree.below(name).next().is_none() {
                self.scan.tree.remove(name);
            }
        }
        let contents: HashSet<_> = self.scan.tree.files().map(|(_, file)| file.content).collect();
        self.scan.local.files.retain(|content, _| contents.contains(content));
        incidental
    }

    /// Adds what [`Incidental::named`] has returned.
    pub fn add_named(&mut self, files: Vec<(Name, PathBuf)>, saved: &Saved) -> io::Result<()> {
        for (name, path) in files {
            if !self.named.contains_key(&name) {
                self.root = None;
                self.original_digest = None;
                self.scan.add(name.clone(), Path::new(""), &path, &Exclusions::default())?;
                saved.spare(&path);
                self.named.insert(name, path);
            }
        }
        Ok(())
    }
}

impl Incidental {
    /// Those that the parameters of a job name. An update gives the result of a run from nothing, so there the job
    /// does not get the earlier versions of its own `outputs`.
    pub fn named(&self, params: &Json, outputs: &[Name], saved: &Saved) -> Vec<(Name, PathBuf)> {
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

pub(super) fn is_cache(path: &Path) -> bool {
    let has = |name: &str| path.iter().any(|part| part == name);
    CACHES.into_iter().any(has) || (has(".git") && CACHES_OF_GIT.iter().any(|name| path.ends_with(name)))
}

/// The relative paths that any text in the parameters may stand for. `with_overwritten`: also those behind `>`.
pub fn named_paths(params: &Json, with_overwritten: bool) -> Vec<Name> {
    let spec = CommandSpec::parse(params);
    let words = spec.strings_without_outputs().into_iter().flat_map(|text| possible_paths(text, with_overwritten));
    words.filter_map(|word| Name::of_path(Path::new(&word))).filter(|name| !name.is_empty()).collect()
}

/// What a shell line shows of the files that it uses. A program that it starts may use any others.
pub(super) struct NamedPaths {
    /// Those that it may read.
    read: HashSet<Name>,
    /// Those that it names only behind `>`.
    overwritten: HashSet<Name>,
    appended: HashSet<Name>,
}

impl NamedPaths {
    pub(super) fn of(line: &str) -> NamedPaths {
        let names = |words: Vec<String>| HashSet::from_iter(words.iter().filter_map(|it| Name::of_path(Path::new(it))));
        let read = names(possible_paths(line, false));
        NamedPaths {
            overwritten: &names(possible_paths(line, true)) - &read,
            read,
            appended: names(appended_paths(line)),
        }
    }

    pub(super) fn read(&self) -> impl Iterator<Item = &Name> {
        self.read.iter()
    }

    pub(super) fn is_only_overwritten(&self, name: &Name) -> bool {
        self.overwritten.contains(name)
    }

    pub(super) fn is_appended(&self, name: &Name) -> bool {
        self.appended.contains(name)
    }
}
