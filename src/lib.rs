//! mutirão is a job scheduler in which each master has its own workers, and lends them to neighbours whose queues
//! overflow. Nodes communicate in lines of JSON, simple enough to type into netcat.
//!
//! This is the library behind the command line. A program can embed a master or a worker, offer services, and submit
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
//! [`Master`] and [`Worker`] build nodes with the same defaults as the command line. [`Client`] can also call services,
//! stream job output, read events and take locks. [`Member`] joins a cluster only to discover its nodes and share
//! values. `docs/library.md` has an example of each.
//!
//! The `cli` feature enables the command line and its dependencies. It is on by default, so turn it off if you only use
//! the library.
//!
//! # Reading the source
//!
//! `src/` has only this facade and the command line. The node is in `crates/`:
//!
//! | Part | File in the repository |
//! |---|---|
//! | the event loop (mio) | `crates/runtime/src/event_loop/reactor.rs` |
//! | the registry of peers, ALIVE or TIMEOUT | `crates/peers/src/registry.rs` |
//! | HEARTBEAT | `crates/core/src/node/tasks/heartbeat.rs` |
//! | LOAD | `crates/core/src/node/tasks/load.rs` |
//! | REDIRECT | `crates/core/src/node/tasks/redirect.rs` |
//! | ELECT | `crates/core/src/node/tasks/elect.rs` |
//! | the masters' agreement (Raft consensus) | `crates/group/src/election/mod.rs` |
//!
//! `docs/contributing/architecture.md` begins by following one HEARTBEAT through them.

#![warn(missing_docs)]

// The public API consists of exactly the items that this facade re-exports. `cli` is public only for `main.rs`.

#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod cli;
pub mod errors;
pub mod service;
pub mod settings;

#[doc(inline)]
pub use mutirao_auth::{Claims, Secret, TokenRequest, TokenRole, inspect};
#[doc(inline)]
pub use mutirao_builders::{Master, Member, Setup, StartError, Worker};
#[doc(inline)]
pub use mutirao_client::batches::UpdateReport;
#[doc(inline)]
pub use mutirao_client::{Changes, Client, Error, Events, Lock, Upload};
#[doc(inline)]
pub use mutirao_runtime::{Running, Stop};
#[doc(inline)]
pub use mutirao_service::{Context, Failure, JobFiles, Service};
#[doc(inline)]
pub use mutirao_store::SealKey;
#[doc(inline)]
pub use mutirao_transport::Certificates;
#[doc(inline)]
pub use mutirao_wire::shared::{Change, Entry, Version};
#[doc(inline)]
pub use mutirao_wire::{
    Address, After, Event, EventKind, JobId, JobOptions, JobOutput, JobStatus, JobView, JobsQuery, Json, Needs,
    NodeEntry, RetryOptions, ServerId, ServiceName, ServiceOffer, Stream, Submit, Token,
};
#[doc(no_inline)]
pub use serde_json::{Value, json};

/// Runs the examples in `docs/library.md` as doctests.
#[cfg(doctest)]
#[doc = include_str!("../docs/library.md")]
struct LibraryPage;
