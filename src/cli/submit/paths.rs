//! Finds the user's files in a command and in its error output. The paths in the command decide where its inputs
//! arrive. If the error output names a missing file that the user has, the client suggests `--input`.

use std::path::{Path, PathBuf};

use mutirao_batch::inputs::quoted;
use mutirao_client::files::inputs::Naming;
use mutirao_files::Name;
use mutirao_wire::text::printable;
use mutirao_wire::{Json, Stream};

use crate::cli::output::command_output;

/// The C library reports a missing file with this text, and Python, R and the shells pass it on.
const NO_SUCH_FILE: &str = "No such file or directory";

/// Splits the command into words, and drops quotes and operators. `>` is kept, so that callers can recognise outputs.
pub(super) fn words(params: &Json) -> Vec<String> {
    let params = params.value();
    let arguments = params["command"].as_array().into_iter().flatten().chain([&params["line"]]);
    let line = Vec::from_iter(arguments.filter_map(|argument| argument.as_str())).join(" ").replace('>', " > ");
    let words = line.split(|letter: char| letter.is_whitespace() || "'\"`;|&<()=".contains(letter));
    words.filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

/// Decides where the inputs of `node submit` arrive. A command that names `runs/a.csv` gets it under that path,
/// unless it also expects that input as `a.csv` or `$INPUT`.
pub(super) fn naming(inputs: &[PathBuf], params: &Json) -> Naming {
    let words = words(params);
    let named = Vec::from_iter(words.iter().filter_map(|word| Name::of_path(Path::new(word))));
    let is_named = |path: &Name| named.iter().any(|word| word == path || word.is_below(path));
    let nested = Vec::from_iter(inputs.iter().filter_map(|path| Name::of_path(path)).filter(|path| path.depth() > 1));
    let uses_variable = words.iter().any(|word| ["$INPUT", "${INPUT", "%INPUT%"].iter().any(|it| word.contains(it)));
    let expects_last_part = uses_variable || nested.iter().any(|path| is_named(&path.last()));
    if nested.iter().any(is_named) && !expects_last_part { Naming::AsTyped } else { Naming::LastPart }
}

/// Suggests `--input` if a failed command has missed a file that exists in the current directory.
pub(crate) fn unsent_note(result: Option<&Json>, reason: Option<&str>) -> Option<String> {
    let (errors, _) = result.and_then(|result| command_output::stream(result, Stream::Err)).unwrap_or_default();
    let complaints = format!("{}\n{}", String::from_utf8_lossy(&errors), reason.unwrap_or_default());
    let file = quoted(printable(&missed_file(&complaints, Path::is_file)?).as_bytes());
    Some(format!("note: {file} is here, but a job has not found it; `--input {file}` sends it along"))
}

/// Looks for the last "No such file" error in the output. Returns the relative path of that file, if `is_here` says
/// that the user has it.
fn missed_file(complaints: &str, is_here: impl Fn(&Path) -> bool) -> Option<String> {
    let (before, after) = complaints.lines().rev().find_map(|line| line.split_once(NO_SUCH_FILE))?;
    let word = match after.strip_prefix(": ") {
        Some(word) => word,
        None => before
            .trim_end_matches("[Errno 2] ")
            .trim_end_matches("cannot be started: ")
            .split_whitespace()
            .next_back()?,
    };
    let path = word.trim_matches(|letter| "'\"‘’:".contains(letter));
    // Python puts the directory of the job before the name of a script.
    let ends = path.match_indices('/').filter(|_| path.starts_with('/')).map(|(at, _)| &path[at + 1..]);
    let mut relative = [path].into_iter().chain(ends).filter(|path| Name::of_path(Path::new(path)).is_some());
    relative.find(|path| is_here(Path::new(path))).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inputs_keep_their_paths_only_for_a_command_that_needs_them() {
        let keeps_paths = |line| {
            let inputs = ["fit.py", "runs/a.csv", "data/set/", "/srv/b.csv"].map(PathBuf::from);
            naming(&inputs, &Json::of(&serde_json::json!({"command": ["sh", "-c", line]}))) == Naming::AsTyped
        };
        for line in ["cat runs/a.csv", "python3 fit.py --in='./runs/a.csv'", "ls data/set/x"] {
            assert!(keeps_paths(line), "{line}");
        }
        for line in ["python3 fit.py", "cat set/x", "mv a.csv runs/a.csv", "cp $INPUT runs/a.csv", "cat /srv/b.csv"] {
            assert!(!keeps_paths(line), "{line}");
        }
    }

    #[test]
    fn only_the_file_that_a_complaint_is_about_is_named() {
        let missed = |text| missed_file(text, |path| ["runs/a.csv", "./run.sh"].map(Path::new).contains(&path));
        for text in [
            "cat: runs/a.csv: No such file or directory\n",
            "ls: cannot access 'runs/a.csv': No such file or directory\nfailed\n",
            "runs/a.csv cannot be started: No such file or directory (os error 2)",
            "FileNotFoundError: [Errno 2] No such file or directory: 'runs/a.csv'",
            "python3: can't open file '/work/7/runs/a.csv': [Errno 2] No such file or directory",
        ] {
            assert_eq!(missed(text).as_deref(), Some("runs/a.csv"), "{text}");
        }
        for text in ["./run.sh: line 3: b.csv: No such file or directory", "runs/a.csv is empty", NO_SUCH_FILE] {
            assert_eq!(missed(text), None, "{text}");
        }
    }
}
