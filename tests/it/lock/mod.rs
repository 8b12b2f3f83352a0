//! Tests `mutirao lock` and `mutirao schedule`.

#[cfg(target_os = "linux")]
mod run;
#[cfg(target_os = "linux")]
mod schedule;
