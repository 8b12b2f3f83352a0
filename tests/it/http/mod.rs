//! A node's HTTP interface: routes, metrics and the dashboard.

mod api;
mod board;
#[cfg(unix)]
mod browser;
#[cfg(unix)]
mod browser_driver;
mod metrics;
mod openapi;
mod semantics;
