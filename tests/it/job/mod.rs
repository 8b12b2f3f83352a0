//! Jobs, from their submission to their result, with real masters and workers.

mod attempts;
mod copies;
mod farm;
#[cfg(target_os = "linux")]
mod inspect;
mod long;
#[cfg(unix)]
mod retry;
#[cfg(target_os = "linux")]
mod surroundings;
