//! Hints for users who pass a command to `node submit` as they would to a shell or to `sbatch`. Hints never change what
//! is run.

use std::path::Path;

use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Adds a tip to a `submit` usage error that was probably caused by omitting `--` before the command.
pub(in crate::cli) fn with_separator_tip(mut error: clap::Error, typed: &[String]) -> clap::Error {
    let context = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let is_word_of_command = matches!(error.kind(), ErrorKind::UnknownArgument | ErrorKind::ValueValidation)
        && !context(ContextKind::InvalidArg).starts_with("--")
        && !context(ContextKind::InvalidArg).contains(' ')
        && !context(ContextKind::InvalidValue).starts_with(['{', '[', '"']);
    if is_word_of_command && typed.get(1).is_some_and(|word| word == "submit") && !typed.iter().any(|word| word == "--")
    {
        let tip = "to run a command, put -- before it, as in: submit --wait -- python3 fit.py";
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Returns a note if a command that runs without a shell appears to need one.
pub(super) fn missing_shell(command: &[String]) -> Option<String> {
    let (word, effect) = match command {
        [line] if line.contains(' ') && !Path::new(line).exists() => (line, "is taken as a program name; to split it"),
        _ => (unexpanded_variable(command)?, "is passed literally; to expand it"),
    };
    let word = mutirao_wire::quote(word, 40);
    Some(format!("no shell reads this command, so `{word}` {effect}, use --shell sh -- 'COMMAND'"))
}

/// Programs that interpret `$NAME` themselves, and options whose argument is code.
const VARIABLE_INTERPRETERS: &str =
    "sh bash zsh awk gawk mawk sed grep rg jq perl php ssh make envsubst pwsh powershell -c -e";

/// An argument that seems to be meant for a shell, because it has `$NAME` or `${NAME}`.
fn unexpanded_variable(command: &[String]) -> Option<&String> {
    let is_reader = |word: &str| VARIABLE_INTERPRETERS.split(' ').any(|name| word.rsplit('/').next() == Some(name));
    let is_name = |text: &str| text.trim_start_matches('{').starts_with(|first: char| first.is_ascii_uppercase());
    command.iter().take_while(|word| !is_reader(word)).find(|word| word.split('$').skip(1).any(is_name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::tests::parsed;

    #[test]
    fn only_a_command_without_the_separator_gets_the_tip() {
        let has_tip =
            |line: &str| parsed(&format!("node {line}")).unwrap_err().to_string().contains("put -- before it");
        for line in ["submit echo hi", "submit python3 a.py 3", "submit ls -l", "submit --wait ./run.sh"] {
            assert!(has_tip(line), "{line}");
        }
        for line in ["submit a {x}", "submit --priority 10 a", "submit --wiat a", "submit a.b.c -- ls", "job ls -l"] {
            assert!(!has_tip(line), "{line}");
        }
    }

    #[test]
    fn a_quoted_command_line_needs_a_shell_but_a_path_with_a_space_does_not() {
        assert!(missing_shell(&["echo a | wc".to_owned()]).unwrap().contains("program name"));
        let program = tempfile::NamedTempFile::with_prefix("my program").unwrap();
        assert_eq!(missing_shell(&[program.path().display().to_string()]), None);
        assert_eq!(missing_shell(&["echo".to_owned(), "a b".to_owned()]), None);
    }

    #[test]
    fn a_variable_is_noticed_unless_the_program_may_expand_it() {
        let is_noticed =
            |line: &str| unexpanded_variable(&Vec::from_iter(line.split(' ').map(str::to_owned))).is_some();
        assert_eq!(["echo $X", "cp a --to=${OUT}/a"].map(is_noticed), [true; 2]);
        assert_eq!(["/bin/bash -xc $X", "nice awk $NF", "Rscript -e a$B", "echo $5 a$"].map(is_noticed), [false; 4]);
    }
}
