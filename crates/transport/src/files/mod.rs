//! The client's side of the files of jobs: `remote` transfers them, and `tree` packs and unpacks directories.

mod remote;
pub mod tree;

pub use remote::{BUFFER, Remote, STALLED, pass_on};
