//! Messages about jobs: how they are submitted, listed, copied and searched, and their files.

pub(crate) mod after;
pub mod batch;
pub mod checkpoint;
pub mod command;
pub mod conda;
pub(crate) mod copies;
pub mod datasets;
pub mod files;
pub(crate) mod history;
pub(crate) mod job;
pub(crate) mod job_options;
pub mod needs;
mod newer;
pub mod people;
pub mod reader;
pub(crate) mod records;
pub(crate) mod retry;
pub mod schedule;
pub mod setup;
pub mod software;
pub(crate) mod stats;
pub(crate) mod target;
pub mod terminal;
pub mod time_left;
pub mod timeline;
pub mod traffic;
pub mod usage;
