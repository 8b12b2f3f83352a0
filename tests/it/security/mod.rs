//! Secrets, tokens, permissions, TLS and encryption at rest.

mod commands;
mod neighbours;
mod permissions;
#[cfg(unix)]
mod sealed;
mod tls;
mod tokens;
mod users;
