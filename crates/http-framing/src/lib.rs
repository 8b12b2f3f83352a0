//! Finds where HTTP/1.1 messages begin and end (RFC 9112).
//!
//! [`Head::parse`] and [`BodyDecoder`] borrow from the input and never allocate. [`Reader`] uses them to collect whole
//! requests, and the proxy adds [`ResponseHead`] and [`BodyCopier`].
//! Anything that two parsers could read differently is a [`Violation`], even where the RFC allows leniency.

mod body;
mod copier;
mod head;
pub mod health;
mod reader;
mod response;
#[cfg(test)]
mod tests;

pub use body::{BodyDecoder, Length};
pub use copier::BodyCopier;
pub use head::{FieldSpace, Head, field_space};
pub use reader::{Reader, RequestHandler};
pub use response::ResponseHead;

/// The maximum size of a head, and of a chunked body's extensions and trailers. It allows for other programs' cookies
/// on `localhost`.
pub const MAX_HEAD_BYTES: usize = 16 * 1024;

/// The maximum number of header fields. Browsers send about twenty.
pub const MAX_FIELDS: usize = 100;

/// The maximum size of a body that [`Reader`] collects. A body is converted to a message of the line protocol, so it
/// has the same limit as a line of that protocol.
pub const MAX_BODY_BYTES: usize = mutirao_primitives::limits::MAX_LINE_BYTES;

/// Why a request cannot be read. The connection must be closed, because the start of the next request is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The status of the response.
    pub status: u16,
    /// What is wrong, for display.
    pub detail: &'static str,
}

const fn bad(detail: &'static str) -> Violation {
    Violation { status: 400, detail }
}

/// The comma-separated items of a field's value.
pub fn items(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii)
}

/// Whether a byte may be part of a method or a field name.
fn is_token(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte)
}
