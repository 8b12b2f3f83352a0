//! mutirão: masters that each own a farm of workers and lend workers to a neighbour whose queue overflows. They talk
//! in lines of JSON that anyone can type into netcat.
//!
//! This is the library behind the command line. A program can run a master or a worker itself, offer services, and give
//! jobs to any master:
//!
//! ```
//! use mutirao::{Client, Failure, Master, Worker, json};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let master = Master::new().port(0).start()?;
//! let worker = Worker::new()
//!     .master(master.address())
//!     .ephemeral()
//!     .method("text.reverse", |params, _| {
//!         let text = params.as_str().ok_or_else(|| Failure::refused("expected a text"))?;
//!         Ok(json!(text.chars().rev().collect::<String>()))
//!     })
//!     .start()?;
//!
//! let mut client = Client::new(master.address())?;
//! let job = client.submit("text.reverse", json!("abc"))?;
//! assert_eq!(client.wait(&job)?, "cba");
//! # worker.stop();
//! # worker.join()?;
//! # Ok(())
//! # }
//! ```
//!
//! [`Master`] and [`Worker`] build nodes, with the defaults of the command line. [`Client`] also calls services, follows
//! what jobs print, reads events and takes locks. [`Member`] joins a cluster only to know its nodes and share values.
//! `docs/library.md` has an example of each.
//!
//! The feature `cli` is the command line with its dependencies. It is on by default; programs that only use the library
//! turn it off.

// The modules, from the outermost to the innermost. A module imports only from those below it:
//
//   cli      one file per subcommand; no node logic
//   proxy    the load balancer                                kit       checker, partner, recorder, load tester
//   api      what programs use that run a node or ask one
//   net      event loop, connections, clock, threads          sim       simulates network, clock and disks for tests
//   store    state on disk that survives a restart            service   services that workers run
//   http     HTTP framing and the routes of the API           auth      secrets, tokens and rights
//   board    the state of a cluster, for the dashboard
//   core     all decisions of a node: pure state machines, (input, now) -> outputs
//   wire     lines, messages, limits, errors, dialects
//   time     the time type that all modules share
//
// Start reading at `wire::Message`, which lists all protocol messages, then `core`, the rules for the state machines.
//
// Programs of version 0.1 use the modules themselves, as the tests, benchmarks and fuzz targets do, so they stay public.
// The documentation shows them with `--cfg internals`.

// Some functions serve only the command line and the simulator. With these two, the compiler finds what nobody uses.
#![cfg_attr(not(feature = "cli"), allow(dead_code, unused_imports))]

mod api;
mod auth;
mod board;
#[cfg(feature = "cli")]
#[cfg_attr(not(internals), doc(hidden))]
pub mod cli;
#[cfg_attr(not(internals), doc(hidden))]
pub mod core;
#[cfg_attr(not(internals), doc(hidden))]
pub mod http;
#[cfg(feature = "cli")]
mod kit;
#[cfg_attr(not(internals), doc(hidden))]
pub mod net;
#[cfg(feature = "cli")]
mod proxy;
#[cfg_attr(not(internals), doc(hidden))]
pub mod service;
#[cfg(feature = "cli")]
#[cfg_attr(not(internals), doc(hidden))]
pub mod sim;
#[cfg_attr(not(internals), doc(hidden))]
pub mod store;
mod text;
#[cfg_attr(not(internals), doc(hidden))]
pub mod time;
#[cfg_attr(not(internals), doc(hidden))]
pub mod wire;

pub use api::{Changes, Client, Error, Events, Lock, Master, Member, Setup, StartError, Worker, errors, settings};
#[doc(no_inline)]
pub use serde_json::{Value, json};

#[doc(inline)]
pub use auth::{Claims, Secret, TokenRequest, TokenRole, inspect};
#[doc(inline)]
pub use net::{Certificates, Running, Stop};
#[doc(inline)]
pub use service::{Context, Failure, JobFiles, Service};
#[doc(inline)]
pub use store::SealKey;
#[doc(inline)]
pub use wire::shared::{Change, Entry, Version};
#[doc(inline)]
pub use wire::{
    Address, Event, EventKind, JobId, JobOutput, JobStatus, JobView, JobsQuery, Json, NodeEntry, ServerId, ServiceName,
    ServiceOffer, Stream, Submit, Token,
};

/// The examples of the page are tests.
#[cfg(doctest)]
#[doc = include_str!("../docs/library.md")]
struct LibraryPage;
