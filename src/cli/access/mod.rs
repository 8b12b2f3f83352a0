//! Who may use a node: secrets, tokens, certificates, and the credentials of a command.

pub(super) mod cert;
pub(super) mod credentials;
pub(super) mod setup;
pub(super) mod token;
