//! Decides where the inputs of a job arrive when only a script or a wildcard refers to their paths.
//!
//! `runs/a.csv` normally arrives as `a.csv`, and existing scripts rely on that. It keeps its path only if nothing
//! suggests such a script. This is a search for words; an unreadable script counts as empty.

use std::path::{Path, PathBuf};

use mutirao_files::Name;
use mutirao_files::after::Pattern;
use mutirao_os::surroundings::read_script;
use mutirao_wire::{Json, shell};

use super::naming::{named_inputs, naming, nested, paths_in, words};
use crate::files::inputs::Naming;

/// With these, a script can find an input at the top without naming it, or create its directory.
const SEARCHING: [&str; 10] =
    [".", "INPUT", "FILES", "basename", ".name", "listdir", "iterdir", "scandir", "list.files", "os.mkdir"];

/// Where the inputs of a job arrive.
pub struct Placement {
    pub naming: Naming,
    /// An input that arrives at the top, although the job seems to look for it in its directory.
    pub misplaced: Option<Name>,
}

impl Placement {
    /// Reads those of the `inputs` that are scripts and that the command names.
    pub fn of(inputs: &[PathBuf], params: &Json) -> Placement {
        let naming = naming(inputs, params);
        let nested = nested(inputs);
        if naming == Naming::AsTyped || nested.is_empty() {
            return Placement { naming, misplaced: None };
        }
        Placement::by_scripts(inputs, &nested, words(params))
    }

    /// For a job of `submit --file`, which always has its inputs at the top. Returns those that it also gets under
    /// their paths, and one that is [misplaced](Placement::misplaced).
    pub fn copies(inputs: &[PathBuf], params: &Json) -> (Vec<Name>, Option<Name>) {
        let mut others = nested(inputs);
        let mut copies = named_inputs(&others, params);
        others.retain(|path| !copies.contains(path));
        if others.is_empty() {
            return (copies, None);
        }
        // A command that names `runs/a.csv` is not looking for the other inputs in `runs`.
        let without_directory = |word: String| match Name::of_path(Path::new(&word)) {
            Some(name) if copies.iter().any(|copy| name == *copy || name.is_below(copy)) => name.last().to_string(),
            _ => word,
        };
        let words = words(params).into_iter().map(without_directory).collect();
        let Placement { naming, misplaced } = Placement::by_scripts(inputs, &others, words);
        if naming == Naming::AsTyped {
            copies.extend(others);
        }
        (copies, misplaced)
    }

    fn by_scripts(inputs: &[PathBuf], nested: &[Name], mut words: Vec<String>) -> Placement {
        let is_named = |path: &&PathBuf| words.iter().any(|word| Path::new(word).file_name() == path.file_name());
        let scripts = Vec::from_iter(inputs.iter().filter(is_named).filter_map(|path| read_script(path)));
        let lines = scripts.iter().flat_map(|script| script.lines()).filter(|line| !line.trim_start().starts_with('#'));
        words.extend(shell::words(lines.filter_map(|line| line.split(" # ").next())));
        Placement::by_words(nested, &words)
    }

    fn by_words(nested: &[Name], words: &[String]) -> Placement {
        let named = paths_in(words);
        let wildcards = words.iter().filter(|word| word.contains(['*', '?']));
        let patterns = Vec::from_iter(wildcards.filter_map(|word| Pattern::new(word.trim_start_matches("./")).ok()));
        let is_named = |path: &Name| named.iter().any(|word| word == path || word.is_below(path));
        let is_matched = |path: &Name| is_named(path) || patterns.iter().any(|pattern| pattern.matches(path));
        let created = paths_in(&shell::created_directories(words));
        let is_created = |path: &Name| created.iter().any(|dir| dir.first() == path.first());
        let searches = words.iter().any(|word| SEARCHING.iter().any(|end| word.trim_end_matches('}').ends_with(end)));
        if !searches && nested.iter().all(|path| is_matched(path) && !is_matched(&path.last()) && !is_created(path)) {
            return Placement { naming: Naming::AsTyped, misplaced: None };
        }
        let is_missed = |path: &&Name| is_named(&path.parent()) && !is_named(&path.last());
        Placement { naming: Naming::LastPart, misplaced: nested.iter().find(is_missed).cloned() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_of_a_file_gets_the_paths_that_it_looks_for_or_a_warning() {
        for (line, count, warns) in
            [("cat runs/*.csv", 2, false), ("cat runs/a.csv", 1, false), ("cat *.csv", 0, false), ("ls runs", 0, true)]
        {
            let params = Json::of(&serde_json::json!({"line": line}));
            let (copies, misplaced) = Placement::copies(&["runs/a.csv".into(), "runs/b.csv".into()], &params);
            assert_eq!((copies.len(), misplaced.is_some()), (count, warns), "{line}");
        }
    }

    #[test]
    fn an_input_keeps_its_path_unless_the_script_may_look_for_it_at_the_top() {
        for (script, keeps_path, warns) in [
            ("cat runs/a.csv", true, false),
            ("cat ./runs/*.csv | wc -l", true, false),
            ("rows = open('runs/a.csv')", true, false),
            ("cat a.csv", false, false),
            ("mkdir runs; mv a.csv runs/a.csv", false, false),
            ("echo runs/a.csv; cat *.csv", false, true),
            ("cat $(basename runs/a.csv)", false, true),
            ("cat runs/$1.csv", false, true),
        ] {
            let placement = Placement::by_words(&nested(&["runs/a.csv".into()]), &shell::words([script]));
            assert_eq!(placement.naming == Naming::AsTyped, keeps_path, "{script}");
            assert_eq!(placement.misplaced.is_some(), warns, "{script}");
        }
    }
}
