//! The load balancer: a reverse proxy for HTTP/1.1. `docs/proxy.md` describes it for users.

mod admin;
mod backend;
mod balance;
mod checker;
mod config;
mod connection_pressure;
pub mod discovery;
mod forwarding;
mod health;
mod local;
mod relay;
mod shared;
mod sticky;
mod table;
#[cfg(test)]
mod tests;

pub use admin::AdminRoutes;
pub(crate) use backend::{Backend, BackendLease, BackendReport, UnansweredGuard};
pub use balance::Algorithm;
pub use config::{BackendTarget, HealthChecks, ProxyConfig, RouteConfig};
pub use forwarding::ForwardingConfig;
pub(crate) use local::LocalRoutes;
pub use relay::ProxyLoops;
pub use shared::ProxyState;
pub(crate) use shared::{ChangeError, Counters};
pub use sticky::stored_key;
pub(crate) use table::{NoBackend, ProxyRoute, RoutingTable};
