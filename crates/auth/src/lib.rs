//! Authentication and permissions: who a caller is, and what it may do. Nothing here uses the network.
//!
//! The nodes of a cluster share a [`Secret`]. Users and programs get tokens, which are JWTs signed with it. All times
//! are seconds since 1970. Refusals are error answers with the code `UNAUTHORIZED` or `FORBIDDEN`, and never quote a
//! token.
//!
//! ```text
//!   secret       reads and creates the secret file;  rotation: reloads it when it changes
//!   seal         encrypts datagrams
//!   token        issues and verifies tokens;  hs256: their signatures
//!   neighbour    tokens for masters of other clusters
//!   user         tokens for individual users, and the names that each user owns
//!   ticket       lets a node transfer the files of one job
//!   authority    decides whether a token is currently accepted
//!   rights       what a caller may do
//!   challenge    two programs prove that they know a key, without sending it
//!   account_key  proves a local account to a node without a secret
//!   revocations  tokens that are no longer accepted
//! ```

mod account_key;
mod authority;
mod challenge;
mod hs256;
mod neighbour;
mod revocations;
mod rights;
mod rotation;
mod seal;
mod secret;
mod ticket;
mod token;
mod user;

pub use account_key::AccountKey;
pub use authority::{REVOKED_TOKEN, TokenAuthority};
pub use challenge::{Challenge, ProofSide};
pub use challenge::{PROOF_SCHEME, check_called, http_proof, is_marked, join_addresses, marked_nonce, unsigned};
use mutirao_wire::{ErrorAnswer, ErrorCode};
pub use neighbour::{AnyClaims, NeighbourClaims};
pub use revocations::Revocations;
pub use rights::{Rights, is_command_service, other_account_error, patterns_allow};
pub use rotation::read_keys;
pub use seal::SEAL_OVERHEAD;
pub use secret::{Secret, SecretError, SecretKey};
pub use token::{Claims, TokenError, TokenRequest, TokenRole, inspect};
pub use user::{MAX_USER_BYTES, UserClaims, is_common_queue, parse_user_name, shown_key};

/// The error for a caller that has not authenticated.
pub fn unauthorized(detail: impl Into<String>) -> ErrorAnswer {
    ErrorAnswer::new("", ErrorCode::Unauthorized, detail)
}

/// The error for a caller that lacks a permission.
pub fn forbidden(detail: impl Into<String>) -> ErrorAnswer {
    ErrorAnswer::new("", ErrorCode::Forbidden, detail)
}

/// 32 random hexadecimal digits.
pub fn nonce() -> String {
    uuid::Uuid::new_v4().simple().to_string()
}

/// The first half of the SHA-256 of these bytes, as 32 hexadecimal digits.
pub fn fingerprint(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(&ring::digest::digest(&ring::digest::SHA256, bytes).as_ref()[..16])
}
