//! The program and the library as their users meet them, by subject. `cargo test` runs these tests.
//!
//! An ignored test says which other program it needs. Tests that take long are in `tests/slow`, and those that need
//! root are in `tests/root`.

mod classroom;
mod cli;
#[cfg(unix)]
mod compatibility;
mod course;
mod documentation;
#[cfg(target_os = "linux")]
mod fleet;
mod group;
mod harness;
mod http;
mod jobs;
mod kit;
mod library;
#[cfg(unix)]
mod mqtt;
mod peers;
mod protocol;
mod proxy;
mod security;
mod services;
#[path = "../support/mod.rs"]
mod support;
