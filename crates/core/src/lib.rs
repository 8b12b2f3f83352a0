//! The I/O-free core of a node, which connects the state machines in `group`, `farm`, `peers` and `queue`. Logic
//! belongs here if it involves more than one of those crates. Like them, it uses no socket, clock, thread or source of
//! randomness.
//!
//! # How to drive a node
//!
//! [`Core::start`] creates a running node from a [`Startup`], which holds the settings and the persisted state. Three
//! methods then drive it: [`Core::handle`] takes a [`Input`], [`Core::poll_output`] returns the next
//! [`Output`], and [`Core::deadline`] gives the latest time for the next [`Input::Tick`]. Early ticks are harmless.
//! `now` must never go backwards. All reads go through [`Core::view`].
//!
//! ```text
//!   loop {
//!       wait for events, at most until core.deadline()
//!       for each of their inputs, and then for Input::Settle:
//!           core.handle(input, now)
//!           while let Some(output) = core.poll_output() { carry it out }
//!   }
//! ```
//!
//! The core is deterministic: the same inputs produce identical outputs. Read all sockets before passing
//! [`Input::Tick`], so that an answer that has already arrived is not treated as timed out.
//!
//! The event loop in `runtime` and the simulator in `sim` drive nodes in this way, and "event loop" in this crate means
//! either of them.
//!
//! [`Output`]: mutirao_state_machine::Output

mod events;
mod load;
mod node;
mod report;
#[cfg(test)]
mod tests;

pub use mutirao_queue::queue::DependencyJob;
pub use mutirao_worker::{LendingBlock, LifetimeLimits, WorkerAdjustment, WorkerExitReason};
pub use node::{
    AllocationBacklog, Core, CoreView, FileEvent, ForbiddenRequest, Input, InputContent, LoginAnnouncement,
    PendingWorker, SERVICES_LINK, ServiceCall, Startup, Statistics,
};
