//! Tests `node lock` and `node schedule`.

#[cfg(target_os = "linux")]
mod run;
#[cfg(target_os = "linux")]
mod schedule;
