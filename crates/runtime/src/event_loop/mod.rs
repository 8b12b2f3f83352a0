//! The event loop: it waits, reads, fires timers, drives the core and writes. Other threads reach it through its
//! mailbox.
//!
//! The [`reactor::Reactor`] consists of parts, each with the state of one subject. Seven modules see all of them, and
//! route:
//!
//! ```text
//!   reactor    one turn: events, timers and the mailbox, in their order
//!   core_io    inputs to the core, and its outputs to the parts
//!   links      opening and closing connections
//!   reading    bytes to messages, and these through the access control to the core
//!   requests   what HTTP requests and the dashboard need from the core and from other masters
//!   controls   what another thread changes in a running node
//!   transfers  connections to the transfers of files, and their news to the core
//! ```
//!
//! Only these pass inputs to the core, because its outputs may need any part. Other handlers return their inputs, or
//! defer them. Such a handler is a method of its part, or of one of the `subjects` if it needs several parts.

mod attendance;
mod busy_poll;
pub(crate) mod clock;
pub(crate) mod controls;
mod core_io;
pub(crate) mod driver;
mod embedded;
pub mod inside;
mod links;
pub(crate) mod mailbox;
mod observers;
mod poller;
mod prospects;
pub(crate) mod reactor;
mod reading;
mod reload;
mod requests;
pub(crate) mod scheduler;
mod shutdown;
mod spin_guard;
pub(crate) mod subjects;
pub(crate) mod timers;
pub(crate) mod tokens;
mod transfers;
