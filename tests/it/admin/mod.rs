//! `mutirao admin`: secrets, tokens, permissions, TLS, encryption at rest and backups.

#[cfg(unix)]
mod backup;
mod commands;
#[cfg(unix)]
mod encryption;
mod expiry;
mod neighbours;
mod permissions;
#[cfg(unix)]
mod salvage;
#[cfg(target_os = "linux")]
mod setup;
mod tls;
mod tokens;
mod users;
