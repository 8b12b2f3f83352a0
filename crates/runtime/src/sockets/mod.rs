//! TCP connections, from accepting or dialling them to closing them.

pub(crate) mod connection;
pub(crate) mod connections;
pub(crate) mod dialer;
pub mod listener;
pub(crate) mod opening;
pub(crate) mod outbox;
pub(crate) mod resolver;

pub(crate) use mutirao_transport::stream as transport;
