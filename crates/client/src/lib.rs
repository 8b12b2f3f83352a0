//! What programs use that ask a node. The command line is one of them.
//!
//! It may use `transport`, `auth` and what is below them, but nothing of a node: neither Raft, the store nor the core.
//!
//! ```text
//!   client         Client: jobs, calls, events;  values: its shared values;  retry: a job, with changes
//!   engine         runs a batch, however it was submitted;  command_result: reads what a command has returned
//!   files          uploads the inputs of jobs, and saves their outputs
//!   user_files     makes every change to the user's files, with a trash and undo;  json_lines: the client's records
//!   batches        what a batch lacks, and updates of it
//!   lock           a lease as a lock
//!   question       requests with one kind of answer, and lists in pages
//!   ask            typed requests, errors, redirects;  waiting: for the end of a job;  event_stream: reconnects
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
mod json_lines;
mod lock;
pub mod masters;
pub mod question;
mod reading;
pub mod retry;
pub mod scripted;
pub mod silence;
pub mod traffic;
pub mod user_files;
mod values;
pub mod waiting;

pub use ask::AskError as Error;
pub use client::{Client, Events, Upload};
pub use lock::Lock;
pub use values::Changes;
