//! Hints for users who pass a command to `mutirao submit` as they would to a shell or to `sbatch`. Hints never
//! change what is run.

use std::env;
use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::ask::ask;
use mutirao_os::PROGRAM;
use mutirao_wire::shell::shell_word;
use mutirao_wire::text::printable;
use mutirao_wire::{Body, ServiceMethod};

use crate::cli::node_args::ToArgs;

/// Adds a tip to a `submit` usage error that was probably caused by omitting `--` before the command.
pub(in crate::cli) fn with_separator_tip(mut error: clap::Error, typed: &[String]) -> clap::Error {
    let context = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let is_word_of_command = matches!(error.kind(), ErrorKind::UnknownArgument | ErrorKind::ValueValidation)
        && !context(ContextKind::InvalidArg).starts_with("--")
        && !context(ContextKind::InvalidArg).contains(' ')
        && !context(ContextKind::InvalidValue).starts_with(['{', '[', '"']);
    let lacks_command =
        error.kind() == ErrorKind::MissingRequiredArgument && context(ContextKind::InvalidArg).contains("SERVICE");
    let is_submit = typed.get(1).is_some_and(|word| word == "submit");
    if (is_word_of_command || lacks_command) && is_submit && !typed.iter().any(|word| word == "--") {
        let word = context(ContextKind::InvalidValue);
        let is_script = context(ContextKind::InvalidArg).contains("SERVICE") && Path::new(&word).is_file();
        let example = if is_script { script_command(&word) } else { "submit --wait -- python3 fit.py".to_owned() };
        let tip = format!("to run a command, put -- before it, as in: {example}");
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// The arguments that send a local script to a worker, and run it there.
fn script_command(script: &str) -> String {
    let path = Path::new(script);
    let interpreter = match path.extension().and_then(OsStr::to_str) {
        Some("py") => "python3 ",
        Some("R" | "r") => "Rscript ",
        Some("sh" | "bash" | "sbatch" | "slurm" | "pbs") => "bash ",
        _ => "",
    };
    let start = if interpreter.is_empty() && !script.contains('/') { "./" } else { "" };
    printable(&format!("submit --project -- {interpreter}{}", shell_word(&format!("{start}{script}")))).to_string()
}

/// Checks a service that nobody offers and that is named like a local file or program. A script such as `job.sh` is
/// refused. Anything else only gets a note, because jobs may be submitted before their service's first worker connects.
pub(super) fn check_service(to: &ToArgs, target: &ServiceMethod, has_params: bool) -> CliResult<()> {
    let has_method = target.method.as_str() != "run";
    let word = if has_method { format!("{}.{}", target.service, target.method) } else { target.service.to_string() };
    let is_file = Path::new(&word).is_file();
    let is_program = env::split_paths(&env::var_os("PATH").unwrap_or_default()).any(|dir| dir.join(&word).is_file());
    if !is_file && (!is_program || has_params) {
        return Ok(());
    }
    let Ok(Body::CallsAnswer { instances, .. }) =
        ask(&mut to.open(), Body::Calls, Duration::ZERO).map(|it| it.message.body)
    else {
        return Ok(());
    };
    if instances.iter().flat_map(|instance| &instance.services).any(|offer| offer.name == target.service) {
        return Ok(());
    }
    let (kind, command) =
        if is_file { ("file", script_command(&word)) } else { ("program", format!("submit --wait -- {word}")) };
    let text = format!("`{word}` is read as a service, which no worker offers; to run the {kind}: {PROGRAM} {command}");
    if is_file && has_method && !has_params {
        return Err(CommandError::usage(format!("nothing was sent: {text} (for the service, add the PARAMS `null`)")));
    }
    eprintln!("note: {text}");
    Ok(())
}

/// Returns a note if a command that runs without a shell appears to need one.
pub(super) fn missing_shell(command: &[String]) -> Option<String> {
    let (word, effect) = match command {
        [line] if line.contains(' ') && !Path::new(line).exists() => (line, "is taken as a program name; to split it"),
        _ => (unexpanded_variable(command)?, "is passed literally; to expand it"),
    };
    let word = mutirao_wire::quote(word, 40);
    Some(format!("no shell reads this command, so `{word}` {effect}, use --shell bash -- 'COMMAND'"))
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
        for line in ["submit", "submit echo hi", "submit python3 a.py 3", "submit ls -l", "submit --wait ./run.sh"] {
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
