//! Suggests `--project` when the error output of a command shows that it cannot reach the user's files or
//! packages.

use std::path::Path;

use mutirao_client::command_result;
use mutirao_client::project::Project;
use mutirao_files::TreePath;
use mutirao_wire::shell::quoted;
use mutirao_wire::terminal::{DIFFERENCES, TerminalDifferences};
use mutirao_wire::text::printable;
use mutirao_wire::{Json, Stream};

/// Error messages for a missing file. The first comes from the C library, via Python, R and most shells, and the second
/// from dash.
const NO_SUCH_FILE: [&str; 2] = ["No such file or directory", "Directory nonexistent"];

const QUOTES: &str = "'\"‘’:";

const DENIED: &str = "Permission denied";

/// The usual causes of [`DENIED`]. A job's result does not show which one applies.
const DENIED_NOTE: &str = "note: a --dataset is read-only, and jobs run in the account of their worker, which may have \
    no access to your files; --project gives each job its own copy, and brings its changes back";

/// Python's and R's messages for a missing module or package, which its quoted name follows.
const NO_MODULE: [&str; 2] = ["ModuleNotFoundError: No module named ", "there is no package called "];

/// Suggests a remedy if a failed command could not find bash, a module, or a file that exists here, and explains a permission
/// error. `moved` lists the inputs that were sent without their directories. `project` is that of the job, if any.
pub fn unsent_note(
    result: Option<&Json>,
    reason: Option<&str>,
    moved: &[TreePath],
    project: Option<&Project>,
) -> Option<String> {
    let differences = result.and_then(|result| result.member(DIFFERENCES));
    if differences
        .is_some_and(|it| serde_json::from_str(it.as_str()).is_ok_and(|it: TerminalDifferences| it.may_be_stale))
    {
        // The job shares the directory, so nothing needs sending. A warning says why it may have missed a file.
        return None;
    }
    let (errors, _) = result.and_then(|result| command_result::stream_tail(result, Stream::Err)).unwrap_or_default();
    let error_text = format!("{}\n{}", String::from_utf8_lossy(&errors), reason.unwrap_or_default());
    let show = |path: &str| quoted(printable(path).as_bytes());
    if let Some(module) = missing_module(&error_text) {
        let remedy = match project {
            None => "--project sends your modules and the packages of your project's environment",
            Some(_) => "if it works in your terminal, name that environment with --software",
        };
        return Some(format!("note: a job could not import {}; {remedy}", show(module)));
    }
    if let Some(project) = project {
        let path = missing_path(&error_text).filter(|path| project.directory().join(path).exists())?;
        let why = match project.name_of(Path::new(path)) {
            None => "it is outside the project; --project=DIR names a larger one, and --dataset an absolute path",
            Some(_) if Path::new(path).is_absolute() => {
                "its worker cannot show the project at that path; use a relative one"
            }
            Some(_) => "environments are not sent, nor is what --exclude or .mutiraoignore lists",
        };
        return Some(format!("note: {} exists here, but a job could not find it: {why}", show(path)));
    }
    let around = Project::find(Path::new("."), None).ok();
    let is_beyond_inputs = |path: &Path| {
        TreePath::from_path(path).is_none() && around.as_ref().is_some_and(|project| project.name_of(path).is_some())
    };
    if let Some(path) = missing_path(&error_text).filter(|it| is_beyond_inputs(it.as_ref()) && Path::new(it).exists()) {
        let remedy = "with --project, jobs see your project as your terminal does";
        return Some(format!("note: {} exists here, but a job could not find it; {remedy}", show(path)));
    }
    let Some(file) = missing_file(&error_text, Path::is_file) else {
        if let Some(dir) = missing_directory(&error_text, Path::is_dir) {
            let dir = show(&dir);
            return Some(format!(
                "note: a job could not find a path in {dir}. --project sends that directory with the rest of your \
                 project; or begin the command with `mkdir -p {dir};`"
            ));
        }
        // A script that starts from its own location looks for the rest of the project around the job's directory.
        let root = around.map(|project| project.root).unwrap_or_default();
        let in_project =
            |path: &Path| path.iter().count() > 1 && path.parent().is_some_and(|dir| root.join(dir).is_dir());
        if let Some(path) = missing_file(&error_text, in_project) {
            return Some(format!(
                "note: a job could not find {}; --project sends the rest of your project",
                show(&path)
            ));
        }
        return error_text.contains(DENIED).then(|| DENIED_NOTE.to_owned());
    };
    let missed = TreePath::from_path(Path::new(&file))?;
    if let Some(input) = moved.iter().find(|input| missed == **input || missed.is_below(input)) {
        return Some(format!("note: {}", flattened_input_note(input)));
    }
    let file = show(&file);
    Some(format!(
        "note: {file} exists here, but a job could not find it; --project sends your whole project, and `--input \
         {file}` only that file"
    ))
}

/// The name in the last error about a missing module or package.
fn missing_module(error_text: &str) -> Option<&str> {
    let (_, name) = error_text.lines().rev().find_map(|line| NO_MODULE.iter().find_map(|it| line.split_once(it)))?;
    name.split(|letter: char| QUOTES.contains(letter) || letter == ';').find(|word| !word.is_empty())
}

/// Explains where a job finds an input that was sent without its parent directories, and how to keep its path.
pub fn flattened_input_note(input: &TreePath) -> String {
    let [path, last, top] =
        [input, &input.last(), &input.first()].map(|name| quoted(printable(&name.to_string()).as_bytes()));
    format!("the job gets {path} as {last}; to keep the path, send its directory with `--input {top}`")
}

/// The path in the last "No such file" error in the output.
fn missing_path(error_text: &str) -> Option<&str> {
    let (before, after) =
        error_text.lines().rev().find_map(|line| NO_SUCH_FILE.iter().find_map(|it| line.split_once(it)))?;
    let word = match after.strip_prefix(": ") {
        Some(word) => word,
        None => before
            .trim_end_matches("[Errno 2] ")
            .trim_end_matches("cannot be started: ")
            .split_whitespace()
            .next_back()?,
    };
    Some(word.trim_matches(|letter| QUOTES.contains(letter)))
}

/// The relative form of the [`missing_path`], if it `exists` locally.
fn missing_file(error_text: &str, exists: impl Fn(&Path) -> bool) -> Option<String> {
    let path = missing_path(error_text)?;
    // Also try each suffix of an absolute path, because Python prefixes a script's name with the job's directory.
    let ends = path.match_indices('/').filter(|_| path.starts_with('/')).map(|(at, _)| &path[at + 1..]);
    let mut relative = [path].into_iter().chain(ends).filter(|path| TreePath::from_path(Path::new(path)).is_some());
    relative.find(|path| exists(Path::new(path))).map(str::to_owned)
}

/// Like [`missing_file`], for the directory of a file that a job could not create.
fn missing_directory(error_text: &str, exists: impl Fn(&Path) -> bool) -> Option<String> {
    let directory_of = |path: &Path| TreePath::from_path(path).filter(|name| name.depth() > 1)?.parent().to_path().ok();
    let file = missing_file(error_text, |path| directory_of(path).is_some_and(|dir| exists(&dir)))?;
    directory_of(Path::new(&file)).map(|dir| dir.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_a_job_cannot_write_to_is_named() {
        let missed = |text| missing_directory(text, |path| path == Path::new("results"));
        for text in
            ["sh: 1: cannot create results/a: Directory nonexistent", "bash: results/a: No such file or directory"]
        {
            assert_eq!(missed(text).as_deref(), Some("results"), "{text}");
        }
        assert_eq!(missed("sh: 1: cannot create other/a: Directory nonexistent"), None);
    }

    #[test]
    fn a_missing_module_is_named_without_the_text_around_it() {
        for text in [
            "ModuleNotFoundError: No module named 'fit.x'; 'fit' is not a package",
            "python: Error while finding module specification (ModuleNotFoundError: No module named 'fit.x')",
            "Error in library(fit.x) : there is no package called ‘fit.x’",
        ] {
            assert_eq!(missing_module(text), Some("fit.x"), "{text}");
        }
    }

    #[test]
    fn only_the_file_in_the_error_message_is_named() {
        let missed = |text| missing_file(text, |path| ["runs/a.csv", "./run.sh"].map(Path::new).contains(&path));
        for text in [
            "cat: runs/a.csv: No such file or directory\n",
            "ls: cannot access 'runs/a.csv': No such file or directory\nfailed\n",
            "runs/a.csv cannot be started: No such file or directory (os error 2)",
            "FileNotFoundError: [Errno 2] No such file or directory: 'runs/a.csv'",
            "python3: can't open file '/work/7/runs/a.csv': [Errno 2] No such file or directory",
        ] {
            assert_eq!(missed(text).as_deref(), Some("runs/a.csv"), "{text}");
        }
        for text in ["./run.sh: line 3: b.csv: No such file or directory", "runs/a.csv is empty", NO_SUCH_FILE[0]] {
            assert_eq!(missed(text), None, "{text}");
        }
    }
}
