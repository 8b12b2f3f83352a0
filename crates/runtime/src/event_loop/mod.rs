//! The event loop: it waits, reads, fires timers, drives the core and writes. Other threads reach it through its mailbox.

pub(crate) mod background;
pub(crate) mod busy_poll;
pub(crate) mod clock;
pub(crate) mod core_io;
pub(crate) mod embedded;
pub(crate) mod incoming;
pub mod inside;
pub(crate) mod links;
pub(crate) mod mailbox;
pub(crate) mod reactor;
pub(crate) mod reading;
pub(crate) mod spin_guard;
pub(crate) mod stopping;
pub(crate) mod timers;
pub(crate) mod tokens;
