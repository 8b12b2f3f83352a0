//! Who belongs to a lab, and how members get and renew their credentials. `docs/protocol/joining.md` has the messages.
//!
//! It may use `transport` and `store`. It knows no options, starts no node and prints nothing; `supervisor` and
//! `src/cli/lab` do that.
//!
//! ```text
//!   home        the directory in which a machine keeps all this;  watch: when to read it again
//!   roster      who belongs to the lab;  invitation: the text, and the open ones
//!   admission   answers POST /lab;  card: asks there, with a proof;  renewal: stores what it brings
//!   routes      new addresses of masters;  clones: machines from one image;  neighbours: one pair for two labs
//!   keys        the secret and the authority;  certificates: makes the authority and what it signs
//!   contacts    when each member was last heard, and its version
//!   circles     labs that a founder introduces to each other
//! ```

pub mod admission;
pub mod card;
pub mod certificates;
pub mod circles;
pub mod clones;
pub mod contacts;
pub mod home;
pub mod hosts;
pub mod invitation;
pub mod keys;
pub mod neighbours;
mod proof;
pub mod renewal;
pub mod roster;
pub mod routes;
pub mod watch;

/// The error is a sentence for the user. Where a caller has to decide, it gets a [`CredentialError`] instead.
pub type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

/// Why a member has not got its credentials.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum CredentialError {
    /// The membership has ended for good. Members of version 0.3.0 look for this sentence, so it must not change.
    #[error("the lab has revoked this membership; joining again needs a new invitation")]
    Revoked,
    /// A master of the lab has said no for another reason.
    #[error("{0}")]
    Refused(String),
    /// What has gone wrong at each address. Trying again may help.
    #[error("{0}")]
    Unreached(String),
    /// The member cannot read its card, or cannot store the answer.
    #[error("{0}")]
    Files(String),
}

/// Seconds since 1970.
pub fn now() -> u64 {
    mutirao_os::wall_clock().as_secs()
}
