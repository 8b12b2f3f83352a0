//! The load balancer: a reverse proxy for HTTP/1.1. `docs/proxy.md` describes it for users.

mod admin;
mod backend;
mod balance;
pub(crate) mod checker;
mod config;
pub(crate) mod discovery;
mod forwarding;
mod health;
mod local;
mod relay;
mod shared;
mod sticky;
mod table;
#[cfg(test)]
mod tests;

pub(crate) use admin::Admin;
pub(crate) use backend::{Backend, BackendReport, Lease};
pub(crate) use balance::Algorithm;
pub(crate) use config::{Checks, Config, RouteConfig, Target};
pub(crate) use forwarding::Forwarding;
pub(crate) use local::LocalRoutes;
pub(crate) use relay::Relay;
pub(crate) use shared::{ChangeError, Counters, Shared};
pub(crate) use sticky::stored_key;
pub(crate) use table::{NoBackend, Route, Table};
