//! Jobs, from their submission to their result, with real masters and workers.

mod attempts;
mod copies;
#[cfg(target_os = "linux")]
mod environment;
mod farm;
#[cfg(target_os = "linux")]
mod inspect;
mod long;
#[cfg(target_os = "linux")]
mod preemption;
#[cfg(unix)]
mod retry;
