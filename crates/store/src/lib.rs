//! State of a node that survives a restart.
//!
//! ```text
//!   $XDG_STATE_HOME/mutirao/                  the base directory, or --data-dir
//!     3fa9c1d2-127.0.0.1-9101/                one directory per node; `place` names it, `state_dir` finds it
//!       lock                                  locked while the node runs; holds its pid and start time
//!       mark                                  rewritten every second, so that other machines see the node; see `mark`
//!       identity.json                         the node's id; written once. With a key also the keyring; see `seal`
//!       dialects.json                         the dialect of each peer; a cache, rewritten by `Writer`
//!       boot.json                             the number of the last start; part of the job numbers
//!       start-N, catching-up                  empty; they show a restored copy; see `jobs::boot`
//!       session-N-...                         empty; the last starts of a worker; see `sessions`
//!       revoked.json                          tokens that are no longer accepted
//!       peers.json                            which master has answered at each address of `--peer`
//!       favours.json                          slot time lent to and borrowed from each other master
//!       guests.json                           the jobs of other masters that go on through a restart
//!       reserve                               disk space kept for a start on a full disk
//!       converting/                           the copy that a conversion makes; see `seal`
//!       replaced-N/, former/                  what a restore has replaced; see `backup`
//!       files/                                inputs and outputs of jobs; see `files`
//!       work/                                 the files of the jobs that a worker is running
//!       group/                                the master's group: log, votes and snapshot
//!         group-00000001.log                  text, one file at a time; see `group`
//!       group.oldN/                           a group of an earlier exercise that was set aside
//!       protected                             empty; the master has run with a secret
//!       history/                              the last ended jobs and events; see `history`
//!       jobs/                                 the jobs that the master accepted
//!         jobs-00000001.log                   an append log in segments; see `jobs`
//!       values/                               shared values, if there are any; see `values`
//! ```
//!
//! Every JSON file is written under a temporary name, synced and renamed, so a reader finds either the old or the new
//! file, complete.
//!
//! A new kind of data is read and written through `Dir`, and is added to the lists in `seal::convert`, which backups
//! use too.

pub mod backup;
pub mod course;
mod dialects;
mod disk;
mod error;
pub mod favours;
pub mod files;
pub mod group;
pub mod guests;
pub mod history;
mod identity;
pub mod jobs;
mod log;
mod mark;
pub mod passes;
pub mod pause;
pub mod peers;
mod place;
mod reserve;
pub mod revocations;
mod seal;
pub mod sessions;
mod state_dir;
pub mod values;
mod writer;

pub use error::StateError;
pub use log::writer::LogWriter;
pub use place::Owner;
pub use seal::keyring::{Keyring, SealError, SealKey};
pub use seal::{Dir, Seal};
pub use state_dir::{StateDir, age, default_base};
pub use writer::Writer;
