//! Keeps a job from succeeding without a file that the user has, or with results that stay on its worker.
//!
//! ```text
//!   judge    compares a job's report with the user's disk;  needs: what it finds, and the option that supplies each
//!   check    the verdict on each result of a command;  running: stops a job early;  origin: where a job came from
//!   kept     finds what a job has written elsewhere among its outputs
//!   answers  what the user has said about the paths of a project;  system: which paths in /etc and /usr are the user's
//! ```
//!
//! A report is untrusted. Its paths are only looked at, and none is sent or written unless the user has agreed to it.

mod answers;
mod check;
mod judge;
mod kept;
mod needs;
mod origin;
mod running;
mod system;
#[cfg(all(test, unix))]
mod tests;

pub use answers::Answers;
pub use check::{Answer, CheckSettings, ResultCheck};
pub use judge::UserDisk;
pub use kept::KeptOutput;
pub use needs::{FileOption, Need, NeedKind, Remedy};
pub use origin::JobOrigin;
pub(crate) use running::RunningJobs;
pub(crate) use system::is_systems;
