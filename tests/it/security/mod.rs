//! Secrets, tokens, permissions, TLS and encryption at rest.

mod commands;
mod expiry;
mod neighbours;
mod permissions;
#[cfg(unix)]
mod sealed;
#[cfg(target_os = "linux")]
mod setup;
mod tls;
mod tokens;
mod users;
