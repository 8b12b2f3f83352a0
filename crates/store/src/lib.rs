//! The persistent state of a node, which survives restarts.
//!
//! ```text
//!   $XDG_STATE_HOME/mutirao/                  the base directory, or --data-dir
//!     3fa9c1d2-127.0.0.1-9101/                one directory per node; see `dir_names` and `state_dir`
//!       lock                                  locked while the node runs; holds its pid and start time
//!       mark                                  rewritten every second as a heartbeat; see `in_use_mark`
//!       identity.json                         the node's id, written once, and any keyring; see `encryption`
//!       dialects.json                         the dialect of each peer; a cache, rewritten by `Writer`
//!       boot.json                             the number of the last start; part of the job numbers
//!       start-N, catching-up                  empty markers that reveal a restored copy; see `jobs::boot`
//!       session-N-...                         empty markers for a worker's recent starts; see `sessions`
//!       revoked.json                          tokens that are no longer accepted
//!       peers.json                            which master has answered at each address of `--peer`
//!       favours.json                          slot time lent to and borrowed from each other master
//!       guests.json                           guest jobs that keep running across a restart
//!       hook.json                             what `--on-event` watches, and what it has reported
//!       reserve                               disk space reserved for starting on a full disk
//!       converting/                           the temporary copy made by a conversion; see `encryption`
//!       replaced-N/, former/                  the state that a restore has replaced; see `backup`
//!       files/                                inputs and outputs of jobs; see `files`
//!       work/                                 the files of the jobs that a worker is running
//!       group/                                the master's group: log, votes and snapshot
//!         group-00000001.log                  text, one file at a time; see `group`
//!       group.oldN/                           the archived group of an earlier exercise
//!       protected                             empty; the master has run with a secret
//!       history/                              recently finished jobs and events; see `history`
//!       jobs/                                 the jobs that the master accepted
//!         jobs-00000001.log                   an append log in segments; see `jobs`
//!       values/                               shared values, if there are any; see `values`
//! ```
//!
//! Every JSON file is written under a temporary name, synced and renamed, so a reader finds either the old or the new
//! file, complete.
//!
//! To store a new kind of data, read and write it through `json_file` or `DataDir`, and add it to the lists in
//! `encryption::convert`, which backups also use.

pub mod backup;
pub mod course;
pub mod credit;
mod dialects;
mod dir_names;
mod disk;
mod encryption;
mod error;
pub mod files;
pub mod group;
pub mod guests;
pub mod history;
pub mod hook;
mod identity;
mod in_use_mark;
pub mod jobs;
mod json_file;
mod log;
pub mod pause;
pub mod peers;
mod reserve;
pub mod revocations;
pub mod sessions;
mod shared_sync;
mod state_dir;
pub mod transfer_key;
pub mod usage;
pub mod values;
mod writer;

pub use dir_names::Owner;
pub use encryption::keyring::{Keyring, SealError, SealKey};
pub use encryption::leftovers::PlaintextLeftovers;
pub use encryption::{Cipher, DataDir};
pub use error::StateError;
pub use log::writer::LogWriter;
pub use state_dir::{StateDir, age, default_base};
pub use writer::Writer;
