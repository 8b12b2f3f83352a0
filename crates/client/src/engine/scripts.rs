//! Decides where a job's inputs are placed in its directory when only a script or a wildcard refers to their paths.
//!
//! `runs/a.csv` is normally placed as `a.csv`, and existing scripts rely on that. An input keeps its full path only if
//! nothing suggests that a script expects it at the top level. This is a word-based heuristic, and an unreadable script
//! is treated as empty.

use std::path::{Path, PathBuf};

use mutirao_files::TreePath;
use mutirao_files::after::TakePattern;
use mutirao_os::fingerprints::read_script;
use mutirao_wire::{Json, shell};

use super::naming::{choose_naming, named_inputs, nested_inputs, paths_in, words};
use crate::files::inputs::InputNaming;
use crate::user_files::links;

/// Words which suggest that a script relies on its inputs being at the top of the job's directory, because it searches
/// for them there or creates their original subdirectory itself.
const SEARCH_HINTS: [&str; 10] =
    [".", "INPUT", "FILES", "basename", ".name", "listdir", "iterdir", "scandir", "list.files", "os.mkdir"];

/// Decides the placement from the command, and from any scripts among the `inputs` that it names.
pub fn input_naming(inputs: &[PathBuf], params: &Json) -> InputNaming {
    let naming = choose_naming(inputs, params);
    let nested = nested_inputs(inputs);
    if naming == InputNaming::AsTyped || nested.is_empty() {
        return naming;
    }
    if keeps_paths(&nested, &with_scripts(inputs, words(params))) {
        InputNaming::AsTyped
    } else {
        InputNaming::LastPart
    }
}

/// The inputs of a `submit --file` job always appear at the top of its directory. Returns those that also need a copy
/// under their full path.
pub(super) fn input_copies(inputs: &[PathBuf], params: &Json) -> Vec<TreePath> {
    let mut others = nested_inputs(inputs);
    let mut copies = named_inputs(&others, params);
    others.retain(|path| !copies.contains(path));
    if others.is_empty() {
        return copies;
    }
    // Strip the directory from paths that already get a copy. Otherwise `runs/a.csv` in the command would be taken as a
    // sign that it also expects other inputs in `runs`.
    let without_directory = |word: String| match TreePath::from_path(Path::new(&word)) {
        Some(name) if copies.iter().any(|copy| name == *copy || name.is_below(copy)) => name.last().to_string(),
        _ => word,
    };
    let words = words(params).into_iter().map(without_directory).collect();
    if keeps_paths(&others, &with_scripts(inputs, words)) {
        copies.extend(others);
    }
    copies
}

/// Adds the words of the scripts among the `inputs` that these `words` name.
fn with_scripts(inputs: &[PathBuf], mut words: Vec<String>) -> Vec<String> {
    let is_named = |path: &&PathBuf| words.iter().any(|word| Path::new(word).file_name() == path.file_name());
    let readable = inputs.iter().filter(is_named).filter(|path| links::follow(path).is_ok());
    let scripts = Vec::from_iter(readable.filter_map(|path| read_script(path)));
    let lines = scripts.iter().flat_map(|script| script.lines()).filter(|line| !line.trim_start().starts_with('#'));
    words.extend(shell::words(lines.filter_map(|line| line.split(" # ").next())));
    words
}

fn keeps_paths(nested: &[TreePath], words: &[String]) -> bool {
    let named = paths_in(words);
    let wildcards = words.iter().filter(|word| word.contains(['*', '?']));
    let patterns = Vec::from_iter(wildcards.filter_map(|word| TakePattern::new(word.trim_start_matches("./")).ok()));
    let is_named = |path: &TreePath| named.iter().any(|word| word == path || word.is_below(path));
    let is_matched = |path: &TreePath| is_named(path) || patterns.iter().any(|pattern| pattern.matches(path));
    let created = paths_in(&shell::created_directories(words));
    let is_created = |path: &TreePath| created.iter().any(|dir| dir.first() == path.first());
    let searches = words.iter().any(|word| SEARCH_HINTS.iter().any(|end| word.trim_end_matches('}').ends_with(end)));
    !searches && nested.iter().all(|path| is_matched(path) && !is_matched(&path.last()) && !is_created(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_from_a_file_gets_the_paths_that_it_expects() {
        for (line, count) in [("cat runs/*.csv", 2), ("cat runs/a.csv", 1), ("cat *.csv", 0), ("ls runs", 0)] {
            let params = Json::of(&serde_json::json!({"line": line}));
            assert_eq!(input_copies(&["runs/a.csv".into(), "runs/b.csv".into()], &params).len(), count, "{line}");
        }
    }

    #[test]
    fn an_input_keeps_its_path_unless_the_script_may_look_for_it_at_the_top() {
        for (script, keeps_path) in [
            ("cat runs/a.csv", true),
            ("cat ./runs/*.csv | wc -l", true),
            ("rows = open('runs/a.csv')", true),
            ("cat a.csv", false),
            ("mkdir runs; mv a.csv runs/a.csv", false),
            ("echo runs/a.csv; cat *.csv", false),
            ("cat $(basename runs/a.csv)", false),
            ("cat runs/$1.csv", false),
        ] {
            let nested = nested_inputs(&["runs/a.csv".into()]);
            assert_eq!(keeps_paths(&nested, &shell::words([script])), keeps_path, "{script}");
        }
    }
}
