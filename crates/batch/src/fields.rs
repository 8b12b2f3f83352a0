//! Checks and defaults for the fields of a job, which are the same in a file and on the command line.

use mutirao_cli_support::option_types::Bytes;
use mutirao_wire::checkpoint::{MORE_PATHS, NEED_PATHS};
use mutirao_wire::needs::{MAX_MEMORY, MAX_NEEDED, Needs};
use mutirao_wire::setup::{self, Setup};
use mutirao_wire::text::typographic_quote;
use mutirao_wire::{JobOptions, Json, MAX_JSON_BYTES, ServiceName, Submit, is_shell};

/// Longest excerpt on either side of a JSON error, in characters.
const AROUND: usize = 30;

/// Parses a job key.
pub fn parse_key(text: &str) -> Result<String, &'static str> {
    let fits = !text.is_empty() && text.len() <= mutirao_wire::MAX_ID_BYTES && !text.chars().any(char::is_control);
    if fits { Ok(text.to_owned()) } else { Err("expected 1 to 128 bytes without control characters") }
}

/// Parses the name of a queue or of an existing batch.
pub fn parse_name(text: &str) -> Result<ServiceName, &'static str> {
    ServiceName::new(text).ok_or("expected 1 to 64 letters, digits, _ and -")
}

/// Parses the name of a new batch.
pub fn parse_batch(text: &str) -> Result<ServiceName, &'static str> {
    if ["ls", "retry", "cancel", "results"].contains(&text) {
        return Err("this is a command of `node batch`; expected another name");
    }
    parse_name(text)
}

/// Parses `NAME=VALUE`, or `NAME` for the value that the variable has in this process.
pub fn parse_env(text: &str) -> Result<(String, String), String> {
    match text.split_once('=').unwrap_or((text, "")) {
        ("", _) => Err("expected NAME or NAME=VALUE".to_owned()),
        (name, value) if name != text => Ok((name.to_owned(), value.to_owned())),
        (name, _) => match std::env::var(name) {
            Ok(value) => Ok((name.to_owned(), value)),
            Err(std::env::VarError::NotPresent) => {
                Err("this variable is not set; export it, or write NAME=VALUE".to_owned())
            }
            Err(std::env::VarError::NotUnicode(_)) => Err("the value of this variable is not UTF-8".to_owned()),
        },
    }
}

/// Adds variables to the `env` of a command. Those that it already has stay, and otherwise the last of a name counts.
pub fn add_env(submit: &mut Submit, variables: &[(String, String)]) -> Result<(), String> {
    if variables.is_empty() {
        return Ok(());
    }
    if !is_shell(&submit.service, &submit.method) {
        let Submit { service, method, .. } = submit;
        return Err(format!("--env is only for shell.run, not for {service}.{method}; pass the values in PARAMS"));
    }
    let mut params = submit.params.value();
    let env = params.as_object_mut().ok_or("--env needs a command, after `--` or in PARAMS")?.entry("env");
    let env = env.or_insert_with(|| serde_json::json!({})).as_object_mut();
    let env = env.ok_or("--env cannot be added, because `env` in PARAMS is not an object")?;
    for (name, value) in variables.iter().rev() {
        env.entry(name).or_insert_with(|| value.as_str().into());
    }
    submit.params = Json::of(&params);
    match submit.params.as_str().len() {
        length if length > MAX_JSON_BYTES => {
            Err(format!("PARAMS with --env is {length} bytes; expected at most {MAX_JSON_BYTES}"))
        }
        _ => Ok(()),
    }
}

/// Gives a command a setup.
pub fn add_setup(submit: &mut Submit, setup: Option<&Setup>) -> Result<(), String> {
    let Some(setup) = setup else { return Ok(()) };
    if !is_shell(&submit.service, &submit.method) {
        return Err(format!("--setup is only for shell.run, not for {}.{}", submit.service, submit.method));
    }
    let mut params = submit.params.value();
    let members = params.as_object_mut().ok_or("--setup needs a command, after `--` or in PARAMS")?;
    members.insert("setup".to_owned(), serde_json::json!(setup));
    submit.params = Json::of(&params);
    match submit.params.as_str().len() {
        length if length > MAX_JSON_BYTES => {
            Err(format!("PARAMS with --setup is {length} bytes; expected at most {MAX_JSON_BYTES}"))
        }
        _ => Ok(()),
    }
}

/// The needs of a job that has a setup. `once`: see [`Setup::once`].
pub fn needs_with_setup(needs: &Needs, once: bool) -> Result<Needs, String> {
    let names: &[&str] = if once { &[setup::NEED, setup::NEED_ONCE] } else { &[setup::NEED] };
    let too_many = || format!("a job with --setup can need at most {} names", MAX_NEEDED - names.len());
    names.iter().try_fold(needs.clone(), |needs, name| needs.with_name(name)).ok_or_else(too_many)
}

/// Gives a command a checkpoint with these paths, if there are any.
pub fn set_checkpoint(submit: &mut Submit, options: &mut JobOptions, paths: &[String]) -> Result<(), String> {
    let Some((first, more)) = paths.split_first() else { return Ok(()) };
    options.checkpoint = Some(first.clone());
    if more.is_empty() {
        return Ok(());
    }
    options.needs =
        options.needs.with_name(NEED_PATHS).ok_or("the job needs too many names for a second --checkpoint")?;
    let mut params = submit.params.value();
    params
        .as_object_mut()
        .ok_or("--checkpoint needs a command, after `--` or in PARAMS")?
        .insert(MORE_PATHS.to_owned(), more.into());
    submit.params = Json::of(&params);
    Ok(())
}

/// Parses the memory of a job or a worker, in bytes.
pub fn parse_memory(text: &str) -> Result<u64, String> {
    match text.parse::<Bytes>()? {
        // No program runs in less, so the unit was most likely forgotten.
        Bytes(..1_048_576) => Err("expected at least 1M; a number without a unit counts bytes".to_owned()),
        Bytes(bytes) if bytes > MAX_MEMORY => Err("expected less than 8192T".to_owned()),
        Bytes(bytes) => Ok(bytes),
    }
}

/// Reads the path of a checkpoint.
pub fn parse_checkpoint(text: &str) -> Result<String, String> {
    mutirao_wire::checkpoint::parse_path(text).ok_or_else(|| format!("expected {}", mutirao_wire::checkpoint::PATH))
}

/// Describes a JSON error in three lines: the error with its place, the text around it, and a mark below the place.
pub fn json_fault(text: &str, error: &serde_json::Error) -> String {
    let what = error.to_string();
    let what = what.split(" at line ").next().unwrap_or_default().replace("EOF while parsing", "the text ends inside");
    let line = text.lines().nth(error.line().saturating_sub(1)).unwrap_or_default();
    // The parser counts bytes from 1. If the text ends too early, the column is one past the last byte.
    let fault = error.column().saturating_sub(1).min(line.len());
    let quote = typographic_quote(line, fault);
    let what = quote.as_deref().unwrap_or(&what);
    let before = line.char_indices().take_while(|(at, _)| *at < fault).count();
    let first = before.saturating_sub(AROUND);
    let around: String =
        line.chars().skip(first).take(before - first + AROUND).map(|c| if c.is_control() { ' ' } else { c }).collect();
    let at = if error.line() > 1 {
        format!("line {}, column {}", error.line(), before + 1)
    } else {
        format!("column {}", before + 1)
    };
    format!("not JSON: {what} at {at}\n    {around}\n    {blank}^", blank = " ".repeat(before - first))
}
