//! Keeps a job from succeeding without a file that the user has, or with results that stay on its worker.
//!
//! ```text
//!   judge   compares a job's report with the user's disk;  needs: what it finds, and the option that supplies each
//! ```
//!
//! A report is untrusted. Its paths are only looked at, and none is sent or written unless the user has agreed to it.

mod judge;
mod needs;
#[cfg(all(test, unix))]
mod tests;

pub use judge::UserDisk;
pub use needs::{Need, NeedKind};
