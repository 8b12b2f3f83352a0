//! The client side of the protocol, used by the command line and by other programs that send requests to a node.
//!
//! This crate may use `transport`, `auth` and the crates below them, but no part of a node: not Raft, the store or the
//! core.
//!
//! ```text
//!   client         Client: jobs, calls, events;  values: its shared values;  retry: a job, with changes
//!   engine         runs a batch, however it was submitted;  command_result: parses a command's result
//!   files          uploads the inputs of jobs, and saves their outputs
//!   transaction    owns the local files of a run: decides what is kept, applies results, and reports
//!   user_files     makes every change to the user's files, with a trash and undo;  json_lines: the client's journals
//!   project        the root and the files of the user's project;  project_run: what a run there decides and says
//!   outside        whether a job has lacked a file of the user, or has left one on its worker
//!   own_path       which workers show a job its project at its own path
//!   batches        summaries and updates of whole batches
//!   job_output     writes the output of a running job, each byte once;  write_with: a function as a writer
//!   lock           a lease as a lock
//!   question       typed queries and paginated listings;  gather: asks all masters, and merges their jobs
//!   ask            requests, errors, redirects;  waiting: waits for a job;  event_stream: reconnects
//!   masters        the masters of a cluster;  failover: follows a job from one to another
//!   connection     lines over TCP or TLS;  credentials: its token and certificates
//! ```

pub mod advisor;
pub mod ask;
pub mod batches;
mod client;
pub mod command_result;
pub mod connection;
pub mod credentials;
pub mod engine;
pub mod event_stream;
pub mod failover;
pub mod files;
pub mod gather;
pub mod job_output;
mod json_lines;
mod lock;
pub mod masters;
pub mod outside;
mod own_path;
pub mod project;
pub mod project_run;
pub mod question;
mod read_position;
pub mod retry;
#[cfg(test)]
pub mod scripted;
pub mod stalls;
pub mod traffic;
pub mod transaction;
pub mod user_files;
mod values;
pub mod waiting;
pub mod write_with;

pub use ask::AskError as Error;
pub use client::{Client, Events, Upload};
pub use lock::Lock;
pub use values::Changes;
