//! The program and the library as their users meet them, by subject. `cargo test` runs these tests.
//!
//! An ignored test says which other program it needs, or that it is a slow variant of its neighbours. Other slow tests
//! are in `tests/slow`, and those in namespaces or on mounts are in `tests/root`.

mod classroom;
mod cli;
#[cfg(unix)]
mod compatibility;
mod course;
mod documentation;
#[cfg(target_os = "linux")]
mod fleet;
#[cfg(target_os = "linux")]
mod fleet_logs;
mod group;
mod harness;
mod http;
mod jobs;
mod kit;
mod library;
#[cfg(unix)]
mod mqtt;
mod peers;
#[cfg(target_os = "linux")]
mod processes;
#[cfg(target_os = "linux")]
mod programs;
mod protocol;
mod proxy;
mod security;
mod services;
#[path = "../support/mod.rs"]
mod support;
