//! What all checks of options share.

use std::path::Path;

use mutirao_transport::tls;
use mutirao_wire::text;

/// Why the options cannot be used: names the option and what was expected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct OptionError(pub String);

/// Fails with the text of `otherwise` unless the condition holds.
pub fn check(holds: bool, otherwise: impl FnOnce() -> String) -> Result<(), OptionError> {
    if holds { Ok(()) } else { Err(OptionError(otherwise())) }
}

/// Reads the values of a repeated option. Each may hold several, separated by commas or spaces.
pub fn list<T>(
    option: &str,
    values: Option<Vec<String>>,
    read: impl Fn(&str) -> Option<T>,
    expected: &str,
) -> Result<Vec<T>, OptionError> {
    let words = values.iter().flatten().flat_map(|value| value.split([',', ' '])).filter(|word| !word.is_empty());
    words.map(|word| read(word).ok_or_else(|| OptionError(format!("{option} {word}: expected {expected}")))).collect()
}

/// Reads the text file that an option names. The error names both.
pub fn read_text(option: &str, path: &Path) -> Result<String, OptionError> {
    tls::read(path).and_then(text::decode).map_err(|what| fault(option, path, &what))
}

/// Reads the password in the file that an option names. Only line breaks at its end are not part of it.
pub fn read_password(option: &str, path: &Path) -> Result<String, OptionError> {
    let text = tls::read(path).and_then(text::decode_exactly).map_err(|what| fault(option, path, &what))?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

fn fault(option: &str, path: &Path, what: &str) -> OptionError {
    OptionError(format!("{option} {}: {what}", path.display()))
}
