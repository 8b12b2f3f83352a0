//! `node class`: checker, partner and recorder.

mod check;
mod course;
mod generated;
mod lessons;
mod partner;
#[cfg(unix)]
mod record;
