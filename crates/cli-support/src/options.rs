//! Helpers for validating options.

use std::path::Path;

use mutirao_transport::tls;
use mutirao_wire::text;

/// An invalid option. The message names the option and the expected value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct OptionError(pub String);

/// Returns an error built by `message` unless `condition` is true.
pub fn check(condition: bool, message: impl FnOnce() -> String) -> Result<(), OptionError> {
    if condition { Ok(()) } else { Err(OptionError(message())) }
}

/// Parses the values of a repeatable option. Each value may contain several items, separated by commas or spaces.
pub fn list<T>(
    option: &str,
    values: Option<Vec<String>>,
    read: impl Fn(&str) -> Option<T>,
    expected: &str,
) -> Result<Vec<T>, OptionError> {
    let words = values.iter().flatten().flat_map(|value| value.split([',', ' '])).filter(|word| !word.is_empty());
    words.map(|word| read(word).ok_or_else(|| OptionError(format!("{option} {word}: expected {expected}")))).collect()
}

/// Reads the text file given to an option. Errors include the option and the path.
pub fn read_text(option: &str, path: &Path) -> Result<String, OptionError> {
    tls::read(path).and_then(text::decode).map_err(|error| file_error(option, path, error))
}

/// Reads a password from the file given to an option. Only trailing line breaks are stripped.
pub fn read_password(option: &str, path: &Path) -> Result<String, OptionError> {
    let text = tls::read(path).and_then(text::decode_exactly).map_err(|error| file_error(option, path, error))?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

fn file_error(option: &str, path: &Path, error: impl std::fmt::Display) -> OptionError {
    OptionError(format!("{option} {}: {error}", path.display()))
}
