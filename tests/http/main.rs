//! HTTP, tokens, TLS, metrics and the cache, with nodes as real processes. Ignored tests need other programs.

#[path = "../support/mod.rs"]
mod support;
mod web;
