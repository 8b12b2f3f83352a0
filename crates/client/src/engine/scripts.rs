//! Decides where the inputs of a single job arrive when only a script or a wildcard refers to their paths.
//!
//! `runs/a.csv` normally arrives as `a.csv`, and existing scripts rely on that. It keeps its path only if nothing
//! suggests such a script. This is a search for words; an unreadable script counts as empty.

use std::fs;
use std::path::{Path, PathBuf};

use mutirao_files::Name;
use mutirao_files::after::Pattern;
use mutirao_wire::{Json, shell};

use super::naming::{naming, nested, paths_in, words};
use crate::files::inputs::Naming;

const EXTENSIONS: [&str; 9] = ["sh", "bash", "py", "r", "pl", "rb", "jl", "js", "m"];

const MAX_SCRIPT_BYTES: u64 = 1 << 20;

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
        let mut words = words(params);
        let is_named = |path: &&PathBuf| words.iter().any(|word| Path::new(word).file_name() == path.file_name());
        let scripts = Vec::from_iter(inputs.iter().filter(is_named).filter_map(|path| read_script(path)));
        let lines = scripts.iter().flat_map(|script| script.lines()).filter(|line| !line.trim_start().starts_with('#'));
        words.extend(shell::words(lines.filter_map(|line| line.split(" # ").next())));
        Placement::by_words(&nested, &words)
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

fn read_script(path: &Path) -> Option<String> {
    // Reading a pipe would consume it.
    path.metadata().ok().filter(|found| found.is_file() && found.len() <= MAX_SCRIPT_BYTES)?;
    let bytes = fs::read(path).ok()?;
    let has_extension = path.extension().is_some_and(|own| EXTENSIONS.iter().any(|it| own.eq_ignore_ascii_case(it)));
    (has_extension || bytes.starts_with(b"#!")).then(|| String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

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
