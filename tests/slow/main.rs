//! Tests that take too long for `cargo test`. They run with `cargo test --test slow`.

#[cfg(unix)]
mod documentation;
#[cfg(target_os = "linux")]
#[allow(dead_code, reason = "tests/it uses the rest")]
#[path = "../it/call/executor_harness.rs"]
mod executor;
#[cfg(unix)]
mod histories;
#[cfg(unix)]
#[path = "../support/history/mod.rs"]
mod history;
mod job_kills;
mod listing;
#[cfg(target_os = "linux")]
mod loan_kills;
#[cfg(unix)]
mod slot_kills;
mod start_orders;
#[path = "../support/mod.rs"]
mod support;
#[cfg(target_os = "linux")]
mod time_limits;
#[cfg(target_os = "linux")]
mod training;
