//! HTTP, tokens, TLS, metrics and the cache, with nodes as real processes. Ignored tests need other programs.

mod broadcast;
mod cache;
mod commands;
mod metrics;
#[path = "../support/mod.rs"]
mod support;
mod tls;
mod web;
