//! Support code shared by the test programs: real nodes as processes, a line protocol client, JSON patterns, and the
//! transcript parser. Nothing here depends on a node's internals.
//!
//! Tests wait for conditions, with a deadline. See [`wait`].

// Each test program compiles this module for itself and uses a part of it.
#![allow(dead_code, unused_imports)]

pub(crate) mod account;
pub(crate) mod client;
pub(crate) mod fake_peer;
pub(crate) mod farm;
#[cfg(unix)]
pub(crate) mod file_histories;
pub(crate) mod files;
pub(crate) mod group;
pub(crate) mod keys;
#[cfg(target_os = "linux")]
pub(crate) mod lending;
pub(crate) mod mixed_class;
#[cfg(target_os = "linux")]
pub(crate) mod netns;
pub(crate) mod pages;
pub(crate) mod pattern;
pub(crate) mod ports;
pub(crate) mod process;
pub(crate) mod proxy;
pub(crate) mod screen;
pub(crate) mod server;
pub(crate) mod shell;
pub(crate) mod site;
pub(crate) mod slots;
pub(crate) mod student;
pub(crate) mod tap;
#[cfg(target_os = "linux")]
pub(crate) mod terminal;
pub(crate) mod timeouts;
pub(crate) mod transcript;
pub(crate) mod wait;
pub(crate) mod web;

pub(crate) use client::{LineClient, LineRead};
pub(crate) use fake_peer::{FakePeer, PeerConn};
pub(crate) use pattern::with;
pub(crate) use process::NodeProcess;
pub(crate) use wait::{DEADLINE, wait_for, wait_until, watch};
