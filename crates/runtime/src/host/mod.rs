//! Measurements of this machine: its load, and the ports on which its programs listen.

pub(crate) mod open_ports;
pub(crate) mod sampler;
