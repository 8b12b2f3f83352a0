//! No code belongs here. The manifest turns on the features of common dependencies that some crate or test needs.
//!
//! Cargo chooses features for the crates that a command names. Without this list, `cargo run`, `cargo test` and each
//! `cargo test -p` would build these dependencies with other features, and then all our crates again.
