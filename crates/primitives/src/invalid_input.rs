//! The shared error of parsers and validators.

/// A value, option or file that cannot be used as given. Retrying does not help until the user corrects the input.
///
/// The message says what is wrong or what was expected. The caller adds where the input came from.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidInput(String);

impl From<String> for InvalidInput {
    fn from(message: String) -> InvalidInput {
        InvalidInput(message)
    }
}

impl From<&str> for InvalidInput {
    fn from(message: &str) -> InvalidInput {
        InvalidInput(message.to_owned())
    }
}

/// Extracts the message, for protocol fields and public functions whose error type is a plain string.
impl From<InvalidInput> for String {
    fn from(error: InvalidInput) -> String {
        error.0
    }
}
