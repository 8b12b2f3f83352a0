//! HTTP, tokens, TLS, metrics and the cache, with nodes as real processes. Ignored tests need other programs.

mod api;
#[cfg(unix)]
mod batches;
mod board;
mod broadcast;
#[cfg(unix)]
mod browser;
#[cfg(unix)]
mod browser_driver;
mod cache;
mod commands;
mod control;
mod copies;
mod course_cases;
mod course_commands;
mod course_faults;
mod course_support;
mod course_variants;
mod doctor;
#[cfg(unix)]
mod files;
#[cfg(target_os = "linux")]
mod fleet;
mod gossip;
mod history;
mod kit_check;
mod kit_course;
mod kit_load;
mod kit_partner;
#[cfg(unix)]
mod kit_recorder;
#[cfg(unix)]
mod maintenance;
mod metrics;
#[cfg(unix)]
mod mqtt;
mod openapi;
mod packets;
mod permissions;
mod proxy_admin;
mod proxy_balance;
mod proxy_boundaries;
#[cfg(target_os = "linux")]
mod proxy_cluster;
#[cfg(unix)]
mod proxy_export;
mod proxy_faults;
mod proxy_semantics;
mod proxy_support;
#[cfg(target_os = "linux")]
mod schedules;
#[cfg(unix)]
mod sealed;
mod semantics;
mod supervisor;
#[path = "../support/mod.rs"]
mod support;
mod tap;
mod tls;
mod tokens;
mod top;
mod values;
mod values_cluster;
mod web;
