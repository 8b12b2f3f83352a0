//! A node's HTTP interface: routes, metrics and the dashboard.

mod api;
#[cfg(unix)]
mod attention;
#[cfg(unix)]
mod browser;
#[cfg(unix)]
mod browser_driver;
#[cfg(unix)]
mod browser_timeline;
#[cfg(unix)]
mod browser_views;
mod dashboard;
mod metrics;
#[cfg(target_os = "linux")]
mod metrics_page;
mod openapi;
#[cfg(unix)]
mod reach;
mod semantics;
