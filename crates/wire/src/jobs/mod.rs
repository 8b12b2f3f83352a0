//! Messages for submitting, listing, replicating and searching jobs, and for their files.

pub(crate) mod after;
pub mod batch;
pub mod batch_names;
pub mod checkpoint;
pub mod command;
pub mod conda;
pub mod datasets;
pub mod files;
pub(crate) mod history;
pub(crate) mod job;
pub(crate) mod job_options;
pub mod needs;
mod newer_options;
pub mod output_cursor;
pub(crate) mod records;
pub(crate) mod replication;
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
