//! What the dashboard and `node top` show: the [`State`] of a whole cluster. Nothing here does I/O.
//!
//! ```text
//!   answers of masters ──> collector, survey ──> compose, work, attention ──> State
//!   reports to a supervisor ──> class ──> State
//!   events of one node ──> Story ──> the lines in its terminal
//!   State ──> Feed ──> a snapshot, then a patch each second
//! ```

mod attendance;
mod attention;
pub mod class;
mod collector;
mod compose;
mod events;
mod feed;
mod losses;
mod neighbours;
mod sentences;
mod state;
mod story;
mod survey;
#[cfg(test)]
mod tests;
mod work;

pub use attendance::{Attendance, LabMember, LabRole};
pub use collector::Collector;
pub use compose::Known;
pub use feed::Feed;
pub use state::*;
pub use story::Story;

/// The key of a master or worker in a [`State`]: the beginning of a uuid, or any other id whole.
fn key_of(id: &str) -> String {
    mutirao_wire::ServerId::new(id).map_or_else(|| id.to_owned(), |id| id.tag().to_owned())
}
