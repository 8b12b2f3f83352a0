//! From bytes to lines and messages, and back: the session of a connection, and datagrams.

pub(crate) mod datagram;
pub(crate) mod session;
