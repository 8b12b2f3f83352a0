//! Tests that need root: network namespaces and mounts. They run with `cargo test --test root -- --ignored`.
#![cfg(target_os = "linux")]

mod apps;
mod circles;
mod course;
mod cuts;
mod first_process;
mod four_tasks;
mod full_disk;
mod histories;
#[path = "../support/history/mod.rs"]
mod history;
mod joining;
mod labs;
mod loan_cuts;
mod nat;
mod project;
mod sprints;
#[path = "../support/mod.rs"]
mod support;
mod tokens;
mod tutorial;
mod user_files;
mod year;
