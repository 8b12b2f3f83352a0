//! Lab membership: how members join, and how they obtain and renew their credentials. The messages are specified in
//! `docs/protocol/joining.md`.
//!
//! This crate may use `transport` and `store`. Parsing options, starting nodes and printing are left to `supervisor`
//! and `src/cli/lab`.
//!
//! ```text
//!   home        the directory that holds a machine's lab state;  watch: decides when to reread it
//!   roster      the member list;  invitation: the invitation format, and the open invitations
//!   admission   handles POST /lab;  profile: sends that request;  renewal: stores the credentials received
//!   names       the names of new members
//!   routes      masters that change address;  clones: cloned disks;  neighbours: one pairing per two labs
//!   keys        the secret and the CA;  certificates: creates the CA and the certificates that it signs
//!   contacts    when each member was last seen, and its version
//!   circles     labs that a founder introduces to each other
//! ```

pub mod admission;
pub mod certificates;
pub mod circles;
pub mod clones;
pub mod contacts;
pub mod home;
pub mod hosts;
pub mod invitation;
pub mod keys;
mod names;
pub mod neighbours;
pub mod profile;
mod proof;
pub mod renewal;
pub mod roster;
pub mod routes;
pub mod watch;

/// A result whose error is a message for the user. Callers that must tell errors apart get a [`CredentialError`]
/// instead.
pub type LabResult<T> = Result<T, Box<dyn std::error::Error>>;

/// Why a member could not obtain its credentials.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum CredentialError {
    /// The membership is permanently revoked.
    #[error("the lab has revoked this membership; joining again needs a new invitation")]
    Revoked,
    /// A master of the lab refused the request for another reason.
    #[error("{0}")]
    Refused(String),
    /// No master could be reached. Contains the error for each address. A retry may succeed.
    #[error("{0}")]
    Unreachable(String),
    /// The member cannot read its profile or store the answer.
    #[error("{0}")]
    Files(String),
}

/// The current Unix time in seconds.
pub fn now() -> u64 {
    mutirao_os::wall_clock().as_secs()
}
