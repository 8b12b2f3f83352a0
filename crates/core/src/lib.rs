//! The node: joins the state machines of `agree`, `farm`, `peers` and `queue`. A decision belongs here if it needs machines
//! of more than one of these crates. Like them, it knows no socket, clock, thread or source of randomness.
//!
//! # How to drive a node
//!
//! [`Node`] combines all state machines. Call [`Node::handle`] with one input, then call [`Node::poll_output`] until it
//! returns `None`, then pass the next input. [`Node::deadline`] says when the next [`Input::Tick`] is due at the latest.
//! Earlier ticks do no harm. `now` never goes backwards.
//!
//! ```text
//!   loop {
//!       wait for an event, at most until node.deadline()
//!       node.handle(input, now)
//!       while let Some(output) = node.poll_output() { carry it out }
//!   }
//! ```
//!
//! The same inputs give the same outputs, byte for byte. Read all sockets before you pass [`Input::Tick`], so that an
//! answer that has already arrived counts before its deadline.
//!
//! The event loop in `net` and the simulator in `sim` drive nodes in this way. "Event loop" below means either of them.
//!
//! [`Input::Tick`]: mutirao_machine::Input::Tick

mod events;
mod load;
mod node;
mod report;
#[cfg(test)]
mod tests;

pub use node::{Node, Statistics};
