//! The load balancer: a reverse proxy for HTTP/1.1. `docs/proxy.md` describes it for users.

mod admin;
mod backend;
mod balance;
pub mod checker;
mod config;
pub mod discovery;
mod forwarding;
mod health;
mod local;
mod relay;
mod room;
mod shared;
mod sticky;
mod table;
#[cfg(test)]
mod tests;

pub use admin::Admin;
pub(crate) use backend::{Backend, BackendReport, Lease, Waiting};
pub use balance::Algorithm;
pub use config::{Checks, Config, RouteConfig, Target};
pub use forwarding::Forwarding;
pub(crate) use local::LocalRoutes;
pub use relay::Relay;
pub use shared::Shared;
pub(crate) use shared::{ChangeError, Counters};
pub use sticky::stored_key;
pub(crate) use table::{NoBackend, Route, Table};
