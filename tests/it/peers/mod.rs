//! Nodes that watch each other: heartbeats, gossip and shared values.

#[cfg(unix)]
mod apart;
#[cfg(unix)]
mod gossip;
#[cfg(unix)]
mod liveness;
mod packets;
mod values;
#[cfg(unix)]
mod values_cluster;
