//! Unifies Cargo features across the workspace. This crate has no code: its manifest enables every feature of the
//! common dependencies that any crate or test needs.
//!
//! Cargo resolves features only for the packages selected by a command. Without this crate, `cargo run`, `cargo test`
//! and each `cargo test -p` would build those dependencies with different features, and then rebuild all our crates.
