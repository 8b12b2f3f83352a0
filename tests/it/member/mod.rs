//! Tests cluster membership and `mutirao member`: failure detection, consensus, worker adoption and draining.

#[cfg(unix)]
mod address_reuse;
mod adoption;
mod agreement;
mod control;
#[cfg(unix)]
mod drain;
#[cfg(unix)]
mod gossip;
#[cfg(unix)]
mod liveness;
mod packets;
