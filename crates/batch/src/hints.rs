//! Explains what a job's report of its files cannot: a missing package, and a denied access.

use mutirao_client::command_result;
use mutirao_wire::shell::quoted;
use mutirao_wire::text::printable;
use mutirao_wire::{Json, Stream};

const QUOTES: &str = "'\"‘’:";

const DENIED: &str = "Permission denied";

/// The usual causes of [`DENIED`]. A job's result does not show which one applies.
const DENIED_NOTE: &str = "note: a --dataset is read-only, and jobs run in the account of their worker, which may have \
    no access to your files; --project gives each job its own copy, and brings its changes back";

/// Python's and R's messages for a missing module or package, which its quoted name follows.
const NO_MODULE: [&str; 2] = ["ModuleNotFoundError: No module named ", "there is no package called "];

/// Suggests a remedy if a failed command could not find a module, and explains a permission error.
pub fn failure_note(result: Option<&Json>, reason: Option<&str>, has_project: bool) -> Option<String> {
    let (errors, _) = result.and_then(|result| command_result::stream_tail(result, Stream::Err)).unwrap_or_default();
    let error_text = format!("{}\n{}", String::from_utf8_lossy(&errors), reason.unwrap_or_default());
    let Some(module) = missing_module(&error_text) else {
        return (!has_project && error_text.contains(DENIED)).then(|| DENIED_NOTE.to_owned());
    };
    let remedy = if has_project {
        "if it works in your terminal, name that environment with --software"
    } else {
        "--project sends your modules and the packages of your project's environment"
    };
    Some(format!("note: a job could not import {}; {remedy}", quoted(printable(module).as_bytes())))
}

/// The name in the last error about a missing module or package.
fn missing_module(error_text: &str) -> Option<&str> {
    let (_, name) = error_text.lines().rev().find_map(|line| NO_MODULE.iter().find_map(|it| line.split_once(it)))?;
    name.split(|letter: char| QUOTES.contains(letter) || letter == ';').find(|word| !word.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
