//! Integration tests of the program and the library, organised by command. `cargo test` runs them.
//!
//! The reason of each ignored test says why it is ignored, and which step of `.ci/run` runs it.
//! Other slow tests are in `tests/slow`, and tests that need namespaces or mounts are in `tests/root`.

#[cfg(target_os = "linux")]
mod accounts;
mod admin;
mod app;
#[cfg(unix)]
mod batch;
mod batch_control;
mod batch_guards;
mod call;
mod circle_grants;
mod class;
mod cli;
#[cfg(unix)]
mod compatibility;
mod conda;
#[cfg(target_os = "linux")]
mod containment;
#[cfg(target_os = "linux")]
mod demo;
pub(crate) mod doctor;
mod documentation;
#[cfg(unix)]
mod each;
mod each_appends;
mod each_collect;
mod each_databases;
mod each_later;
#[cfg(target_os = "linux")]
mod each_memory;
#[cfg(unix)]
mod each_merge;
mod each_parallel;
mod ends;
mod gpus;
mod harness;
#[cfg(unix)]
mod history;
mod http;
mod interruptions;
mod job;
mod lab;
mod lab_circles;
mod lab_members;
mod lab_people;
mod lab_recovery;
mod lab_revocation;
mod lab_ssh;
mod lab_trust;
mod lab_users;
mod library;
mod loan;
mod lock;
mod make;
mod member;
#[cfg(unix)]
mod mqtt;
mod node;
#[cfg(target_os = "linux")]
mod observer;
#[cfg(target_os = "linux")]
mod outside;
#[cfg(target_os = "linux")]
mod processes;
#[cfg(unix)]
mod project;
mod project_git;
mod protocol;
mod proxy;
mod slurm;
mod snapshots;
mod submit;
#[path = "../support/mod.rs"]
mod support;
mod terminal;
mod tool;
#[cfg(target_os = "linux")]
mod top;
mod upkeep;
mod value;
mod why;
