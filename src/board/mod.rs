//! What the dashboard and `node top` show: the [`State`] of a whole cluster. Nothing here does I/O.
//!
//! ```text
//!   answers of masters ──> collector ──> State ──> Feed ──> a snapshot, then a patch each second
//! ```

mod feed;
mod state;

pub(crate) use feed::Feed;
pub(crate) use state::*;
