//! Conversion between bytes and messages, for TCP connections (`session`) and UDP discovery (`datagram`).

pub(crate) mod datagram;
pub(crate) mod session;
