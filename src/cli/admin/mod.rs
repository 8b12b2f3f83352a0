//! `mutirao admin`: secrets, tokens, certificates, the setup of machines, backups, and salvaging jobs.

pub(super) mod backup;
pub(super) mod cert;
pub(super) mod salvage;
pub(super) mod setup;
pub(super) mod token;
