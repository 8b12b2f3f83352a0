//! `node admin`: secrets, tokens, certificates, the setup of machines, and backups.

pub(super) mod backup;
pub(super) mod cert;
pub(super) mod setup;
pub(super) mod token;
