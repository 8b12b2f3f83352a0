//! Tells which paths a command *names*: those that are a word of it or match one as a glob, with everything in them.
//!
//! The target of `>` and the operands of `mkdir` are not named, because the command does not use what they held. The
//! directory of such a target is needed, but not its entries. Any doubt counts as named.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use mutirao_files::TreePath;
use mutirao_files::after::TakePattern;
use mutirao_files::project::outermost;
use mutirao_wire::Json;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::shell::possible_paths;

use crate::project::Project;

const WILDCARDS: &[u8] = b"*?[{";

/// The paths that a command names, as they are called in its job's directory.
#[derive(Default)]
pub(crate) struct CommandNames {
    paths: BTreeSet<TreePath>,
    /// Each with the text before its first wildcard.
    globs: Vec<(Vec<u8>, TakePattern)>,
    /// The directories in which the command may create files. Empty if it makes directories itself.
    directories: BTreeSet<TreePath>,
}

impl CommandNames {
    /// The names that all jobs of `each` have, given its command with the placeholders.
    pub(crate) fn of_template(line: &str, project: Option<&Project>) -> CommandNames {
        let words = words_of(line, false).into_iter().filter(|word| !word.contains('{'));
        CommandNames::of_words(words, project)
    }

    pub(super) fn of_job(params: &Json) -> CommandNames {
        let spec = CommandSpec::parse(params);
        let project = spec.project.as_ref().map(Project::of_job);
        CommandNames::of_texts(&spec.strings_without_outputs(), project.as_ref())
    }

    fn of_texts(texts: &[&str], project: Option<&Project>) -> CommandNames {
        let words = |with_overwritten| texts.iter().flat_map(move |text| words_of(text, with_overwritten));
        let mut names = CommandNames::of_words(words(false), project);
        if !texts.iter().any(|text| text.contains("mkdir")) {
            names.directories.extend(words(true).filter_map(|word| Some(name_for(&word, project)?.parent())));
        }
        names
    }

    fn of_words(words: impl Iterator<Item = String>, project: Option<&Project>) -> CommandNames {
        let paths = BTreeSet::from_iter(words.filter_map(|word| name_for(&word, project)).filter(|it| !it.is_empty()));
        let glob = |name: &TreePath| {
            let bytes = name.to_bytes();
            let start = &bytes[..bytes.iter().position(|byte| WILDCARDS.contains(byte))?];
            Some((start.to_vec(), TakePattern::new(str::from_utf8(&bytes).ok()?).ok()?))
        };
        CommandNames { globs: paths.iter().filter_map(glob).collect(), paths, directories: BTreeSet::new() }
    }

    /// The words of the command, as paths.
    pub(super) fn paths(&self) -> impl Iterator<Item = &TreePath> {
        self.paths.iter()
    }

    /// Whether this path is itself a word of the command.
    pub(super) fn has(&self, name: &TreePath) -> bool {
        self.paths.contains(name)
    }

    /// Whether the command names this path through a glob or through a directory above it.
    pub(super) fn includes(&self, name: &TreePath) -> bool {
        let matches = |it: &TreePath| self.globs.iter().any(|(_, glob)| glob.matches(it));
        outermost(name, |it| it != name && self.has(it) || matches(it)).is_some()
    }

    /// The entries that the command names or needs. It looks only at those that begin like a word, because a batch
    /// asks once for each job.
    pub(super) fn select<'a, T>(&self, all: &'a BTreeMap<TreePath, T>) -> BTreeMap<&'a TreePath, &'a T> {
        let mut selected = BTreeMap::from_iter(self.directories.iter().filter_map(|dir| all.get_key_value(dir)));
        for top in &self.paths {
            selected.extend(all.range(top..).take_while(|(name, _)| *name == top || name.is_below(top)));
        }
        for (start, _) in &self.globs {
            let start = start.strip_suffix(b"/").unwrap_or(start);
            let first = TreePath::parse(start).unwrap_or_default();
            let near = all.range(&first..).take_while(|(name, _)| name.to_bytes().starts_with(&first.to_bytes()));
            selected.extend(near.filter(|(name, _)| self.includes(name)));
        }
        selected
    }
}

/// The [`possible_paths`] of a text, apart from the operands of `mkdir`.
fn words_of(text: &str, with_overwritten: bool) -> Vec<String> {
    let commands = text.split_inclusive([';', '&', '|', '(', '`', '\n']);
    let others = String::from_iter(commands.filter(|command| !command.trim_start().starts_with("mkdir ")));
    possible_paths(&others, with_overwritten)
}

/// The name in a job's directory of a path in its command.
pub(super) fn name_for(word: &str, project: Option<&Project>) -> Option<TreePath> {
    project.map_or_else(|| TreePath::from_path(Path::new(word)), |project| project.name_of(Path::new(word)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_globs_and_directories_name_paths_but_what_is_only_created_does_not() {
        let all = ["a.n", "a.sorted", "b c.sorted", "out", "out.txt", "out/x", "out/y", "outer"];
        let all = BTreeMap::from(all.map(|name| (TreePath::parse(name).unwrap(), ())));
        for (line, expected) in [
            ("wc ./a.sorted > a.n", "a.sorted"),
            ("cat *.sorted", "a.sorted,b c.sorted"),
            ("cat 'b c'.* a.{n,o}", "a.n,b c.sorted"),
            ("cat out/[y]", "out,out/y"),
            ("du --from=out/", "out,out/x,out/y"),
            ("du o?t", "out,out/x,out/y"),
            ("date > out/x", "out"),
            ("mkdir -p out && date > out/x; cat a.n", "a.n"),
            ("ls .", ""),
        ] {
            let selected = CommandNames::of_texts(&[line], None).select(&all);
            assert_eq!(Vec::from_iter(selected.keys().map(ToString::to_string)).join(","), expected, "{line}");
        }
    }
}
