//! Tests the features that all commands share: their examples, their spellings, and their view of the whole cluster.

mod everywhere;
mod examples;
#[cfg(target_os = "linux")]
mod spellings;
