//! The UDP sockets: discovery of masters, and gossip.

pub(crate) mod gossip;
pub(crate) mod udp;
