//! `mutirao class`: checker, partner and recorder.

mod check;
#[cfg(target_os = "linux")]
mod cluster;
mod course;
mod generated;
mod lessons;
mod partner;
#[cfg(unix)]
mod record;
