//! The node: joins the state machines of `group`, `farm`, `peers` and `queue`. A decision belongs here if it needs
//! machines of more than one of these crates. Like them, it knows no socket, clock, thread or source of randomness.
//!
//! # How to drive a node
//!
//! A [`Startup`] holds the settings and what was stored, and [`Core::start`] makes a running node of it. From then on
//! there are three calls: [`Core::handle`] takes a [`CoreInput`], [`Core::poll_output`] gives the next [`CoreOutput`],
//! and [`Core::deadline`] says when the next [`Input::Tick`] is due at the latest. Earlier ticks do no harm. `now`
//! never goes backwards. All reading goes through [`Core::view`].
//!
//! ```text
//!   loop {
//!       wait for events, at most until core.deadline()
//!       for each of their inputs, and then for CoreInput::Settle:
//!           core.handle(input, now)
//!           while let Some(output) = core.poll_output() { carry it out }
//!   }
//! ```
//!
//! The same inputs give the same outputs, byte for byte. Read all sockets before you pass [`Input::Tick`], so that an
//! answer that has already arrived counts before its deadline.
//!
//! The event loop in `runtime` and the simulator in `sim` drive nodes in this way. "Event loop" below means either of
//! them. Neither can reach the [`Node`] inside a [`Core`]. That type is exported only for the published library, and
//! never grows.
//!
//! [`Input::Tick`]: mutirao_state_machine::Input::Tick

mod events;
mod load;
mod node;
mod report;
#[cfg(test)]
mod tests;

pub use mutirao_queue::queue::Predecessor;
pub use mutirao_worker::{Adjustment, Ending, Ends, Withheld};
pub use node::{
    Announcement, Backlog, Content, Core, CoreInput, CoreOutput, CoreView, FileNews, FilePush, Forbidden, Node,
    Prospect, SERVICES_LINK, ServiceCall, Startup, Statistics,
};
