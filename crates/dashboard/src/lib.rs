//! Builds the [`ClusterState`] of a whole cluster, which the dashboard and `mutirao top` display. Nothing here does
//! I/O.
//!
//! ```text
//!   answers of masters ──> collector, survey ──> compose, work, attention ──> ClusterState
//!   reports to a supervisor ──> class ──> ClusterState
//!   events of one node ──> terminal_events ──> the lines in its terminal
//!   ClusterState ──> StateFeed ──> a snapshot, then a patch each second
//! ```
//!
//! [`health`] has the judgements that the alerts share with `doctor`.

mod attention;
pub mod class;
mod collector;
mod compose;
mod events;
mod feed;
mod gpus;
pub mod health;
mod lost_workers;
mod neighbours;
mod presence;
mod state;
mod summaries;
mod survey;
mod terminal_events;
#[cfg(test)]
mod tests;
mod work;

pub use collector::ClusterCollector;
pub use compose::KnownMaster;
pub use feed::StateFeed;
pub use gpus::GpuOverview;
pub use presence::{LabMember, LabPresence, LabRole};
pub use state::*;
pub use terminal_events::EventFormatter;

/// The key of a master or worker in a [`ClusterState`]: the first eight characters of a UUID, or any other id in full.
fn key_of(id: &str) -> String {
    mutirao_wire::ServerId::new(id).map_or_else(|| id.to_owned(), |id| id.tag().to_owned())
}
