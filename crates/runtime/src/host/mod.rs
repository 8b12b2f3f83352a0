//! Measurements of this machine: its load, its GPUs, the ports on which its programs listen, and whether it may be lent.

pub(crate) mod activity;
mod cores;
pub(crate) mod gpus;
pub mod lending_policy;
pub(crate) mod open_ports;
pub(crate) mod sampler;
mod throttle;
