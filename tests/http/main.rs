//! HTTP, tokens, TLS, metrics and the cache, with nodes as real processes. Ignored tests need other programs.

mod broadcast;
mod cache;
#[path = "../support/mod.rs"]
mod support;
mod web;
