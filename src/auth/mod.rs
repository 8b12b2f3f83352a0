//! Authentication and permissions: who a caller is, and what it may do. Nothing here uses the network.
//!
//! The nodes of a cluster share a [`Secret`]. People and programs get tokens, which are JWTs signed with it. All times are
//! seconds since 1970. Refusals are error answers with the code `UNAUTHORIZED` or `FORBIDDEN`, and never quote a token.
//!
//! ```text
//!   secret       reads and creates the file;  rotation: follows its changes
//!   seal         encrypts datagrams
//!   token        issues and verifies tokens;  hs256: their signatures
//!   ticket       lets a node transfer the files of one job
//!   authority    whether a token is accepted at this moment
//!   rights       what a caller may do
//!   challenge    two nodes prove to each other that they know a key, without sending it
//!   revocations  tokens that are no longer accepted
//! ```

mod authority;
mod challenge;
mod hs256;
mod revocations;
mod rights;
mod rotation;
mod seal;
mod secret;
mod ticket;
mod token;

use crate::wire::{ErrorAnswer, ErrorCode};

pub(crate) use authority::Authority;
pub(crate) use challenge::{Challenge, Side, is_marked, marked_nonce, unsigned};
pub(crate) use revocations::Revocations;
pub(crate) use rights::Rights;
pub(crate) use rotation::read_keys;
pub(crate) use seal::SEAL_BYTES;
pub(crate) use secret::Key;
pub use secret::{Secret, SecretError};
pub use token::{Claims, TokenError, TokenRequest, TokenRole, inspect};

/// The refusal of a caller that has not shown who it is.
pub(crate) fn unauthorized(detail: impl Into<String>) -> ErrorAnswer {
    ErrorAnswer::new("", ErrorCode::Unauthorized, detail)
}

/// The refusal of a caller that lacks a permission.
pub(crate) fn forbidden(detail: impl Into<String>) -> ErrorAnswer {
    ErrorAnswer::new("", ErrorCode::Forbidden, detail)
}

/// 32 random hexadecimal digits.
pub(crate) fn nonce() -> String {
    uuid::Uuid::new_v4().simple().to_string()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
