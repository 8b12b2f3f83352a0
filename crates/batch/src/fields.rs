//! Checks and defaults for the fields of a job, which are the same in a file and on the command line.

use mutirao_cli_support::option_types::ByteSizeArg;
use mutirao_wire::needs::MAX_MEMORY;
use mutirao_wire::text::typographic_quote;
use mutirao_wire::{InvalidInput, ServiceName};

/// Longest excerpt on either side of a JSON error, in characters.
const CONTEXT_CHARS: usize = 30;

/// Parses a job key.
pub fn parse_key(text: &str) -> Result<String, InvalidInput> {
    let fits = !text.is_empty() && text.len() <= mutirao_wire::MAX_ID_BYTES && !text.chars().any(char::is_control);
    if fits { Ok(text.to_owned()) } else { Err("expected 1 to 128 bytes without control characters".into()) }
}

/// Parses the name of a queue or of an existing batch.
pub fn parse_name(text: &str) -> Result<ServiceName, InvalidInput> {
    ServiceName::new(text).ok_or_else(|| "expected 1 to 64 letters, digits, _ and -".into())
}

/// Parses `NAME=VALUE`, or `NAME` for the value that the variable has in this process.
pub fn parse_env(text: &str) -> Result<(String, String), InvalidInput> {
    match text.split_once('=').unwrap_or((text, "")) {
        ("", _) => Err("expected NAME or NAME=VALUE".into()),
        (name, value) if name != text => Ok((name.to_owned(), value.to_owned())),
        (name, _) => match std::env::var(name) {
            Ok(value) => Ok((name.to_owned(), value)),
            Err(_) if std::env::var_os(format!("BASH_FUNC_{name}%%")).is_some() => {
                Err("this name is a shell function, not a variable; jobs get exported functions without --env".into())
            }
            Err(std::env::VarError::NotPresent) => {
                Err("this variable is not set; export it, or write NAME=VALUE".into())
            }
            Err(std::env::VarError::NotUnicode(_)) => Err("the value of this variable is not UTF-8".into()),
        },
    }
}

/// Parses the memory of a job or a worker, in bytes.
pub fn parse_memory(text: &str) -> Result<u64, InvalidInput> {
    match text.parse::<ByteSizeArg>()? {
        // No program runs in less than 1 MiB, so the user probably forgot the unit.
        ByteSizeArg(..1_048_576) => Err("expected at least 1M; a number without a unit counts bytes".into()),
        ByteSizeArg(bytes) if bytes > MAX_MEMORY => Err("expected less than 8192T".into()),
        ByteSizeArg(bytes) => Ok(bytes),
    }
}

/// Reads the path of a checkpoint.
pub fn parse_checkpoint(text: &str) -> Result<String, InvalidInput> {
    mutirao_wire::checkpoint::parse_path(text)
        .ok_or_else(|| format!("expected {}", mutirao_wire::checkpoint::PATH_FORM).into())
}

/// Formats a JSON error in three lines: the message with its position, the surrounding text, and a caret.
pub fn describe_json_error(text: &str, error: &serde_json::Error) -> String {
    let what = error.to_string();
    let what = what.split(" at line ").next().unwrap_or_default().replace("EOF while parsing", "the text ends inside");
    let line = text.lines().nth(error.line().saturating_sub(1)).unwrap_or_default();
    // The parser counts bytes from 1. If the text ends too early, the column is one past the last byte.
    let fault = error.column().saturating_sub(1).min(line.len());
    let quote = typographic_quote(line, fault);
    let what = quote.as_deref().unwrap_or(&what);
    let before = line.char_indices().take_while(|(at, _)| *at < fault).count();
    let first = before.saturating_sub(CONTEXT_CHARS);
    let around: String = line
        .chars()
        .skip(first)
        .take(before - first + CONTEXT_CHARS)
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect();
    let at = if error.line() > 1 {
        format!("line {}, column {}", error.line(), before + 1)
    } else {
        format!("column {}", before + 1)
    };
    format!("not JSON: {what} at {at}\n    {around}\n    {blank}^", blank = " ".repeat(before - first))
}
