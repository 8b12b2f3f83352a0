//! The event loop: it waits, reads, fires timers, drives the core and writes. Other threads reach it through its
//! mailbox.
//!
//! The [`reactor::Reactor`] consists of parts, such as the sockets and the stores. Seven modules can access all parts,
//! and route between them:
//!
//! ```text
//!   reactor    one iteration (a "turn"): events, timers and the mailbox, in order
//!   core_io    inputs to the core, and its outputs to the parts
//!   links      opening and closing connections
//!   reading    decodes messages and passes them through access control to the core
//!   requests   queries to the core and other masters, for HTTP and the dashboard
//!   controls   changes that other threads make to a running node
//!   transfers  hands connections to file transfers, and their events to the core
//! ```
//!
//! Only those seven modules pass inputs to the core, because its outputs may need any part. Other handlers return their
//! inputs, or defer them. Such a handler is a method of its part, or of a *subject* (a struct that borrows several
//! parts, see `subjects`) if it needs more than one.

mod busy_poll;
pub(crate) mod clock;
pub(crate) mod controls;
mod core_io;
pub(crate) mod driver;
mod embedded;
pub mod in_process;
mod links;
pub(crate) mod mailbox;
mod member_presence;
mod observers;
mod pending_workers;
mod poller;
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
