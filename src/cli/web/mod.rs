//! Commands for the load balancer, and for other load balancers.

pub(super) mod backend;
pub(super) mod export;
pub(super) mod proxy;
