//! `node member`: masters that watch each other, agree, adopt workers and are drained.

mod adoption;
mod agreement;
#[cfg(unix)]
mod apart;
mod control;
#[cfg(unix)]
mod drain;
#[cfg(unix)]
mod gossip;
#[cfg(unix)]
mod liveness;
mod packets;
