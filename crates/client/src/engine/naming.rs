//! Chooses the paths at which a job's inputs appear in its directory, based on how its command refers to them.

use std::path::{Path, PathBuf};

use mutirao_files::TreePath;
pub(super) use mutirao_files::after::words;
use mutirao_wire::{Json, shell};

use crate::files::inputs::InputNaming;

/// The path in a job's directory that an `--output` path refers to. For a path outside that directory, it is the last
/// component.
pub fn name_in_job(path: &Path) -> TreePath {
    TreePath::from_path(path).unwrap_or_else(|| TreePath::default().child(path.file_name().unwrap_or_default()))
}

/// The inputs whose paths are relative and have several components, such as `runs/a.csv`.
pub fn nested_inputs(inputs: &[PathBuf]) -> Vec<TreePath> {
    inputs.iter().filter_map(|path| TreePath::from_path(path)).filter(|path| path.depth() > 1).collect()
}

pub(super) fn paths_in(words: &[String]) -> Vec<TreePath> {
    words.iter().filter_map(|word| TreePath::from_path(Path::new(word))).collect()
}

fn is_named(path: &TreePath, named: &[TreePath]) -> bool {
    named.iter().any(|word| word == path || word.is_below(path))
}

/// Whether the command may use `$INPUT`, which is set only if the job's only input is a top-level file.
fn uses_input_variable(words: &[String]) -> bool {
    shell::may_use_variable(words, "INPUT")
}

/// Decides whether a single job's inputs keep their relative paths or are placed at the top of its directory.
/// `runs/a.csv` keeps its path if the command mentions that path, unless the command also uses `a.csv` or `$INPUT`.
pub(super) fn choose_naming(inputs: &[PathBuf], params: &Json) -> InputNaming {
    let words = words(params);
    let named = paths_in(&words);
    let nested = nested_inputs(inputs);
    let expects_last_part = uses_input_variable(&words) || nested.iter().any(|path| is_named(&path.last(), &named));
    if nested.iter().any(|path| is_named(path, &named)) && !expects_last_part {
        InputNaming::AsTyped
    } else {
        InputNaming::LastPart
    }
}

/// Selects the [`nested_inputs`] that the job gets under their full paths, in addition to the copy at the top of its
/// directory: those whose full path the command mentions. An input is left out if the command creates its directory or
/// reads `$INPUT`, because the second copy would make the command fail.
pub(super) fn named_inputs(nested: &[TreePath], params: &Json) -> Vec<TreePath> {
    if nested.is_empty() {
        return Vec::new();
    }
    let words = words(params);
    let named = paths_in(&words);
    if nested.len() == 1 && uses_input_variable(&words) {
        return Vec::new();
    }
    let made = paths_in(&shell::created_directories(&words));
    let is_made = |path: &TreePath| made.iter().any(|dir| path == dir || path.is_below(dir));
    nested.iter().filter(|path| is_named(path, &named) && !is_made(path)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inputs_keep_their_paths_only_for_a_command_that_needs_them() {
        let keeps_paths = |line| {
            let inputs = ["fit.py", "runs/a.csv", "data/set/", "/srv/b.csv"].map(PathBuf::from);
            choose_naming(&inputs, &Json::of(&serde_json::json!({"command": ["sh", "-c", line]})))
                == InputNaming::AsTyped
        };
        for line in ["cat runs/a.csv", "python3 fit.py --in='./runs/a.csv'", "ls data/set/x"] {
            assert!(keeps_paths(line), "{line}");
        }
        for line in ["python3 fit.py", "cat set/x", "mv a.csv runs/a.csv", "cp $INPUT runs/a.csv", "cat /srv/b.csv"] {
            assert!(!keeps_paths(line), "{line}");
        }
    }

    #[test]
    fn a_job_from_a_file_gets_a_second_copy_only_of_inputs_that_it_names() {
        let nested = nested_inputs(&["fit.py", "runs/a.csv", "/srv/b.csv"].map(PathBuf::from));
        let count = |line| named_inputs(&nested, &Json::of(&serde_json::json!({"line": line}))).len();
        assert_eq!(["cat runs/a.csv", "cmp a.csv ./runs/a.csv", "mkdir out; cp runs/a.csv out"].map(count), [1; 3]);
        assert_eq!(["cat a.csv", "mkdir runs; mv a.csv runs/a.csv", "wc $INPUT # runs/a.csv"].map(count), [0; 3]);
    }
}
