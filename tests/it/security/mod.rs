//! Secrets, tokens, permissions, TLS and encryption at rest.

mod commands;
mod permissions;
#[cfg(unix)]
mod sealed;
mod tls;
mod tokens;
